// SPDX-License-Identifier: Apache-2.0

//! The table of probes in progress: this node's own and those that peers requested.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Duration;

use barrel_base::Pace;
use rand::{Rng, RngExt};

use crate::config::Config;
use crate::probe_order::Round;

/// Maximum number of own probes. One starts per `probe_period`, and more when dials of the overlay
/// fail. Members beyond the limit are left to the periodic probes.
const MAX_PROBES: usize = 32;

/// Maximum number of members that this node probes at the request of peers. A request beyond this
/// limit or the next gets no answer; a live member refutes the suspicion that may follow.
const MAX_REQUESTS: usize = 16;

/// Maximum number of peers that wait for the result of one requested probe.
const MAX_REQUESTERS: usize = 4;

/// If the driver reports no result of a requested dial in this time, the request gets no answer.
const DIAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The stage of a probe.
#[derive(Clone, Debug)]
enum Stage<P> {
    /// The driver is dialling the member.
    Dialling,
    /// The driver is redialling the member after its link failed.
    Redialling,
    /// An indirect probe, with the helpers that have not answered yet.
    Indirect(Vec<P>),
}

/// What the end of the time of a probe means.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Expiry {
    /// The direct probe has neither succeeded nor failed.
    NoResult,
    /// The redial or the indirect probe has not reached the member.
    Failed,
}

#[derive(Clone, Debug)]
struct Probe<P> {
    stage: Stage<P>,
    since: Duration,
    until: Duration,
}

#[derive(Clone, Debug)]
struct Request<P> {
    waiting: Vec<P>,
    until: Duration,
}

/// The probes in progress and the probe schedule. A *slot* is one turn of periodic probing.
#[derive(Clone, Debug)]
pub(crate) struct Probes<P> {
    table: BTreeMap<P, Probe<P>>,
    requests: BTreeMap<P, Request<P>>,
    pub(crate) round: Round,
    /// Number of slots so far.
    pub(crate) slots: u64,
    /// Number of upcoming slots with a shortened period.
    pub(crate) fast_slots: u32,
    /// Members that are probed before all others, whatever the pace.
    pub(crate) first: BTreeSet<P>,
    pub(crate) pace: Pace,
    /// See [`Members::handle_slow_dials`](crate::Members::handle_slow_dials).
    pub(crate) slow_until: Duration,
    probe_at: Option<Duration>,
    expire_at: Option<Duration>,
}

impl<P> Default for Probes<P> {
    fn default() -> Self {
        Self {
            table: BTreeMap::new(),
            requests: BTreeMap::new(),
            round: Round::default(),
            slots: 0,
            fast_slots: 0,
            first: BTreeSet::new(),
            pace: Pace::default(),
            slow_until: Duration::ZERO,
            probe_at: None,
            expire_at: None,
        }
    }
}

impl<P: Copy + Ord + Debug> Probes<P> {
    /// Schedules the first slot at a random time in the period, so that nodes do not synchronise.
    pub(crate) fn start(&mut self, now: Duration, config: &Config, rng: &mut impl Rng) {
        self.pace.restart(now);
        let part = rng.random_range(0..1_000u32);
        self.probe_at = Some(now + config.probe_period * part / 1_000);
    }

    pub(crate) fn probe_at(&self) -> Option<Duration> {
        self.probe_at
    }

    pub(crate) fn probe_by(&mut self, at: Duration) {
        self.probe_at = Some(at);
    }

    /// When the next probe or request expires, at the earliest.
    pub(crate) fn expire_at(&self) -> Option<Duration> {
        self.expire_at
    }

    fn expire_by(&mut self, at: Duration) {
        self.expire_at = Some(self.expire_at.map_or(at, |earlier| earlier.min(at)));
    }

    fn insert(&mut self, member: P, stage: Stage<P>, since: Duration, until: Duration) {
        let probe = Probe {
            stage,
            since,
            until,
        };
        self.table.insert(member, probe);
        self.expire_by(until);
    }

    /// Starts a direct probe. Returns `false` if the table is full or has a probe of this member.
    pub(crate) fn start_dial(&mut self, now: Duration, member: P, until: Duration) -> bool {
        if self.table.contains_key(&member) || self.table.len() >= MAX_PROBES {
            return false;
        }
        self.insert(member, Stage::Dialling, now, until);
        true
    }

    /// Starts a redial after a link failure. Returns `false` if the table is full.
    pub(crate) fn start_redial(&mut self, now: Duration, member: P, until: Duration) -> bool {
        if self.table.len() >= MAX_PROBES && !self.table.contains_key(&member) {
            return false;
        }
        self.insert(member, Stage::Redialling, now, until);
        true
    }

    /// Ends the redial of this member and returns whether there was one.
    pub(crate) fn end_redial(&mut self, member: P) -> bool {
        let probe = self.table.get(&member);
        let redialled = probe.is_some_and(|probe| matches!(probe.stage, Stage::Redialling));
        if redialled {
            self.table.remove(&member);
        }
        redialled
    }

    /// After a failed dial: the start time of the probe, if an indirect probe should follow.
    pub(crate) fn indirect_start(&self, now: Duration, member: P) -> Option<Duration> {
        match self.table.get(&member) {
            Some(probe) => matches!(probe.stage, Stage::Dialling).then_some(probe.since),
            None => (self.table.len() < MAX_PROBES).then_some(now),
        }
    }

    /// Starts an indirect probe. Answers count until `until`.
    pub(crate) fn start_indirect(
        &mut self,
        member: P,
        helpers: Vec<P>,
        since: Duration,
        until: Duration,
    ) {
        self.insert(member, Stage::Indirect(helpers), since, until);
    }

    /// Records a helper's answer. An answer from any other peer is ignored: it may be a late one.
    pub(crate) fn record_answer(&mut self, member: P, by: P, reachable: bool) {
        let Some(Probe {
            stage: Stage::Indirect(helpers),
            ..
        }) = self.table.get_mut(&member)
        else {
            return;
        };
        let Some(at) = helpers.iter().position(|&peer| peer == by) else {
            return;
        };
        if reachable {
            self.table.remove(&member);
        } else {
            helpers.swap_remove(at);
        }
    }

    pub(crate) fn remove(&mut self, member: P) {
        self.table.remove(&member);
    }

    /// Records a probe request. Returns whether a new dial is needed, or `None` at a limit.
    pub(crate) fn add_request(&mut self, now: Duration, from: P, member: P) -> Option<bool> {
        if let Some(request) = self.requests.get_mut(&member) {
            if !request.waiting.contains(&from) {
                if request.waiting.len() >= MAX_REQUESTERS {
                    return None;
                }
                request.waiting.push(from);
            }
            return Some(false);
        }
        if self.requests.len() >= MAX_REQUESTS {
            return None;
        }
        let (waiting, until) = (vec![from], now + DIAL_TIMEOUT);
        self.requests.insert(member, Request { waiting, until });
        self.expire_by(until);
        Some(true)
    }

    /// Whether another node has asked for a dial of this member, and this node has no probe of it.
    pub(crate) fn is_only_requested(&self, member: P) -> bool {
        self.requests.contains_key(&member) && !self.table.contains_key(&member)
    }

    /// Removes the request for this member and returns the peers that wait for the result.
    pub(crate) fn take_requesters(&mut self, member: P) -> Vec<P> {
        let request = self.requests.remove(&member);
        request.map(|request| request.waiting).unwrap_or_default()
    }

    /// Removes the expired probes, and returns their members.
    pub(crate) fn expire(&mut self, now: Duration) -> Vec<(P, Expiry)> {
        if self.expire_at.is_none_or(|at| now < at) {
            return Vec::new();
        }
        self.requests.retain(|_, request| request.until > now);
        let expired = self.table.extract_if(.., |_, probe| probe.until <= now);
        let expired = expired
            .map(|(member, probe)| match probe.stage {
                Stage::Dialling => (member, Expiry::NoResult),
                Stage::Redialling | Stage::Indirect(_) => (member, Expiry::Failed),
            })
            .collect();
        let probes = self.table.values().map(|probe| probe.until);
        let requests = self.requests.values().map(|request| request.until);
        self.expire_at = probes.chain(requests).min();
        expired
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(crate) fn check(&self) {
        assert!(self.table.len() <= MAX_PROBES && self.requests.len() <= MAX_REQUESTS);
        let waiting = self.requests.values().map(|request| request.waiting.len());
        assert!(waiting.max().is_none_or(|most| most <= MAX_REQUESTERS));
        let probes = self.table.values().map(|probe| probe.until);
        let requests = self.requests.values().map(|request| request.until);
        let first = probes.chain(requests).min();
        assert!(first.is_none() || self.expire_at.is_some() && self.expire_at <= first);
    }
}
