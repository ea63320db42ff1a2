// SPDX-License-Identifier: Apache-2.0

//! The state machine: its fields, construction, leaving and rejoining, and timers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::ages::Ages;
use crate::closed_ports::Evidence;
use crate::config::Config;
use crate::departed::Departed;
use crate::directory::{Directory, Entry};
use crate::early_claims::EarlyClaims;
use crate::exceptions::Exceptions;
use crate::forgotten::Forgotten;
use crate::local::LocalState;
use crate::message::{Event, Output, Stats};
use crate::name_conflicts::Contenders;
use crate::partition::Partition;
use crate::probe_table::Probes;
use crate::rate_limit::Senders;
use crate::status::{Claim, Status};
use crate::summary::RecordSummary;

/// A timeout handled later than this means that the process was suspended or starved. It is half
/// of the one second that detection may take beyond its timeouts.
const LATE: Duration = Duration::from_millis(500);

/// After a late timeout, no suspicion or probe ends for this long: answers may be waiting unread.
const GRACE: Duration = Duration::from_secs(1);

/// The directory and failure detector of one node. The crate documentation has the rules.
///
/// After each `handle_*` call, empty `poll_output`. `poll_timeout` then returns when to call
/// `handle_timeout`.
#[derive(Clone, Debug)]
pub struct Members<P> {
    pub(crate) me: P,
    pub(crate) config: Config,
    pub(crate) rng: ChaCha8Rng,
    pub(crate) own: LocalState,
    pub(crate) directory: Directory<P>,
    pub(crate) exceptions: Exceptions<P>,
    pub(crate) departed: Departed<P>,
    /// Deferred departures, at most one for each member.
    pub(crate) forgotten: BTreeMap<P, Forgotten<P>>,
    pub(crate) ages: Ages<P>,
    pub(crate) early: EarlyClaims<P>,
    pub(crate) senders: Senders<P>,
    /// The peers with a working link. The driver bounds them.
    pub(crate) linked: BTreeSet<P>,
    /// The peers that have answered a dial which has no result yet. The driver bounds them.
    pub(crate) answering: BTreeSet<P>,
    pub(crate) probes: Probes<P>,
    pub(crate) closed_ports: BTreeMap<P, Evidence<P>>,
    /// See [`poll_questioned`](Self::poll_questioned).
    pub(crate) questioned: BTreeSet<P>,
    pub(crate) partition: Partition,
    /// When an unreachable member has last returned.
    pub(crate) returned_at: Option<Duration>,
    /// When the first record of an incarnation has last arrived.
    pub(crate) learned_at: Duration,
    /// The decaying maximum of the time from a suspicion to its refutation.
    pub(crate) refutation_delay: Duration,
    /// When that maximum is forgotten.
    pub(crate) refutation_delay_until: Option<Duration>,
    /// Nodes whose record was refused because of its name.
    pub(crate) contenders: Contenders<P>,
    /// Keys refused in favour of a pinned key, with the incarnation for which that was reported.
    pub(crate) clashes: BTreeMap<P, u64>,
    /// Lower bounds of when the next suspicion is confirmed and the next record expires.
    pub(crate) confirm_at: Option<Duration>,
    pub(crate) sweep_at: Option<Duration>,
    grace_until: Duration,
    /// Whether the initial deadlines are set, which the first input does.
    started: bool,
    /// The driver empties this after each input. One input adds at most a few entries per member.
    outbox: VecDeque<Output<P>>,
    pub(crate) stats: Stats,
}

impl<P: Copy + Ord + Debug + Hash> Members<P> {
    /// Creates a node whose directory holds only itself. `seed` is its only source of randomness.
    pub fn new(
        me: P,
        name: impl Into<Arc<str>>,
        incarnation: u64,
        config: Config,
        seed: u64,
    ) -> Self {
        Self::with_directory(me, name, incarnation, config, seed, Directory::new())
    }

    /// Creates a node that starts with another node's directory and shares its memory.
    ///
    /// For simulations: both nodes must use the same clock, and no events are emitted for the
    /// members already in the directory.
    pub fn with_directory(
        me: P,
        name: impl Into<Arc<str>>,
        incarnation: u64,
        config: Config,
        seed: u64,
        directory: Directory<P>,
    ) -> Self {
        let mut members = Self {
            me,
            rng: ChaCha8Rng::seed_from_u64(seed),
            own: LocalState::new(incarnation, config.record_ttl),
            directory,
            exceptions: Exceptions::new(),
            departed: Departed::new(),
            forgotten: BTreeMap::new(),
            ages: Ages::new(config.max_members),
            early: EarlyClaims::new(),
            senders: Senders::new(),
            linked: BTreeSet::new(),
            answering: BTreeSet::new(),
            probes: Probes::default(),
            closed_ports: BTreeMap::new(),
            questioned: BTreeSet::new(),
            partition: Partition::default(),
            returned_at: None,
            learned_at: Duration::ZERO,
            refutation_delay: Duration::ZERO,
            refutation_delay_until: None,
            contenders: Contenders::new(),
            clashes: BTreeMap::new(),
            confirm_at: None,
            sweep_at: None,
            grace_until: Duration::ZERO,
            started: false,
            outbox: VecDeque::new(),
            stats: Stats::default(),
            config,
        };
        members.insert_self(name.into());
        members
    }

    /// Adds this node to the directory, displacing any other holder of its name.
    fn insert_self(&mut self, name: Arc<str>) {
        let incarnation = self.own.incarnation;
        let known = self.directory.get(self.me).map(|entry| &entry.summary);
        if known.is_some_and(|summary| summary.incarnation == incarnation && summary.name == name) {
            return;
        }
        if let Some(other) = self.directory.holder(&name) {
            self.directory.remove(other);
        }
        self.insert_own_record(name, incarnation);
    }

    pub(crate) fn insert_own_record(&mut self, name: Arc<str>, incarnation: u64) {
        let summary = RecordSummary {
            name,
            incarnation,
            seq: 0,
            ttl: self.record_ttl(),
            pinned: true,
        };
        self.directory.insert(Entry {
            member: self.me,
            summary: Arc::new(summary),
            expires: u32::MAX,
            inherited: 0,
        });
    }

    /// Broadcasts that this node leaves. It still accepts records and claims afterwards, but no
    /// longer probes, suspects or refutes.
    pub fn leave(&mut self, now: Duration) {
        self.start_timers(now);
        if self.own.left {
            return;
        }
        self.own.left = true;
        let left = Claim {
            member: self.me,
            incarnation: self.own.incarnation,
            refutation_seq: self.own.refutation_seq,
            status: Status::Left,
        };
        self.exceptions.clear(self.me);
        let until = now + self.config.left_claim_ttl;
        self.departed.insert(left, Some(until));
        self.probes.clear();
        self.push(Output::Broadcast(left));
        self.debug_check();
    }

    /// Rejoins with a new incarnation after [`leave`](Self::leave).
    pub fn rejoin(&mut self, now: Duration) {
        self.start_timers(now);
        // With the highest possible incarnation, the node can only rejoin with a new key.
        if self.own.left && self.own.incarnation < u64::MAX {
            self.own.left = false;
            self.start_incarnation(now, self.own.incarnation);
            self.probes.start(now, &self.config, &mut self.rng);
        }
        self.debug_check();
    }

    /// Reports that this process has not run for up to `pause`. Suspects and probed members get that
    /// time back, up to a whole suspect timeout: they may have paused too.
    pub fn handle_pause(&mut self, now: Duration, pause: Duration) {
        let until = now + pause.min(self.suspect_timeout());
        self.grace_until = self.grace_until.max(until);
    }

    /// Handles expired deadlines.
    pub fn handle_timeout(&mut self, now: Duration) {
        self.start_timers(now);
        let due = self.poll_timeout();
        if due.is_some_and(|due| now > due + LATE) {
            self.stats.late += 1;
            self.grace_until = self.grace_until.max(now + GRACE);
            // Records may have been renewed meanwhile. Give sync time to deliver them.
            let later = now + self.config.early_claim_ttl;
            self.sweep_at = self.sweep_at.map(|at| at.max(later));
        }
        self.handle_local_timeout(now);
        self.departed.handle_timeout(now);
        self.early.handle_timeout(now);
        self.expire_refutation_delay(now);
        if now >= self.grace_until {
            self.confirm_suspicions(now);
            self.finish_due_departures(now);
            self.expire_probes(now);
        }
        self.expire_records(now);
        self.expire_ages(now);
        self.resolve_names(now);
        self.run_probe_slot(now);
        self.debug_check();
    }

    /// When to call [`handle_timeout`](Self::handle_timeout), at the latest.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Duration> {
        if !self.started {
            return Some(Duration::ZERO);
        }
        let depart_at = self.forgotten.values().map(|one| one.until).min();
        let graced = [self.confirm_at, depart_at, self.probes.expire_at()];
        let graced = graced.map(|at| at.map(|at| at.max(self.grace_until)));
        let others = [
            self.sweep_at,
            self.refutation_delay_until,
            self.departed.poll_timeout(),
            self.ages.poll_timeout(),
            self.early.poll_timeout(),
            self.contenders.poll_timeout(),
            self.own.poll_timeout(),
            self.probes.probe_at().filter(|_| !self.own.left),
        ];
        graced.into_iter().chain(others).flatten().min()
    }

    /// Returns the next action for the driver.
    #[must_use]
    pub fn poll_output(&mut self) -> Option<Output<P>> {
        self.outbox.pop_front()
    }

    /// Sets the initial deadlines on the first input, when the time is first known.
    pub(crate) fn start_timers(&mut self, now: Duration) {
        if self.started {
            return;
        }
        self.started = true;
        self.renew_later(now);
        self.probes.start(now, &self.config, &mut self.rng);
        let first = self.directory.iter().map(|entry| entry.expires).min();
        self.sweep_at = first
            .filter(|&at| at < u32::MAX)
            .map(|at| Duration::from_secs(at.into()));
    }

    pub(crate) fn push(&mut self, output: Output<P>) {
        self.outbox.push_back(output);
    }

    pub(crate) fn emit(&mut self, event: Event<P>) {
        self.outbox.push_back(Output::Event(event));
    }

    /// Varies the duration by up to 10 % either way, so that nodes do not synchronise.
    pub(crate) fn jitter(&mut self, duration: Duration) -> Duration {
        duration * self.rng.random_range(900..=1_100) / 1_000
    }
}
