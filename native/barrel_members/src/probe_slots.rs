// SPDX-License-Identifier: Apache-2.0

//! Chooses when to probe, and which member.
//!
//! There is one slot in each probe period. While no member changes, ever more slots dial no member
//! that is up. Unreachable members are dialled all the same, to find the end of a partition.

use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use rand::RngExt;

use crate::members::Members;
use crate::message::Output;
use crate::probe_order::Round;
use crate::probing::MAX_CANDIDATES;
use crate::status::Status;

/// At the quick pace, every this many slots also dial an unreachable member, to rediscover members
/// that the overlay has forgotten. The value is an estimate.
const UNREACHABLE_PROBE_INTERVAL: u64 = 4;

/// After a failure, this many slots take a quarter of the period, because failures are correlated.
/// A member that failed with all its neighbours is then almost surely found within two periods.
/// At the normal rate, each member is probed once per period on average, and one in twenty is not
/// probed for three periods.
const FAST_SLOTS: u32 = 8;

/// The probes in such a slot on a node that has lost all its links. No other node shares the search
/// with it. A probe lasts four such slots, so these fill the table of probes.
const LONE_PROBES: usize = 8;

impl<P: Copy + Ord + Debug + Hash> Members<P> {
    /// Uses the next slot for a neighbour that has closed its link without a reason. If it has
    /// stopped without leaving, no link will fail.
    pub fn probe_next(&mut self, member: P) {
        if self.can_suspect(member) {
            self.probes.first.insert(member);
        }
    }

    /// Reports that dials are slow. Until this time, no periodic probe dials a member that is up, and
    /// suspects get longer to refute. The time replaces that of an earlier report.
    pub fn handle_slow_dials(&mut self, until: Duration) {
        self.probes.slow_until = until;
    }

    /// Runs the next slot if it is due.
    pub(crate) fn run_probe_slot(&mut self, now: Duration) {
        if self.own.left || self.probes.probe_at().is_none_or(|at| now < at) {
            return;
        }
        self.probes.slots += 1;
        for _ in 0..self.probes_per_slot() {
            if let Some(member) = self.slot_target(now) {
                self.start_probe(now, member);
            }
        }
        if self.dials_unreachable(now)
            && let Some(member) = self.random_unreachable()
        {
            self.push(Output::Probe(member));
        }
        self.schedule_next_slot(now);
    }

    fn probes_per_slot(&self) -> usize {
        if self.probes.fast_slots > 0 && self.linked.is_empty() {
            LONE_PROBES
        } else {
            1
        }
    }

    fn start_probe(&mut self, now: Duration, member: P) {
        let until = now + self.config.link_timeout;
        if self.probes.start_dial(now, member, until) {
            self.stats.probes += 1;
            self.push(Output::Probe(member));
        }
    }

    fn slot_target(&mut self, now: Duration) -> Option<P> {
        while let Some(member) = self.probes.first.pop_first() {
            if self.is_up(member) && !self.linked.contains(&member) {
                return Some(member);
            }
        }
        if now < self.probes.slow_until {
            return None;
        }
        // Slots are skipped at random, so that nodes that saw the same change do not dial together.
        let (period, interval) = (self.config.probe_period, self.probe_interval(now));
        if interval > period && self.rng.random_range(Duration::ZERO..interval) >= period {
            return None;
        }
        self.next_probe_target()
    }

    /// A quiet node dials in proportion to the size of the smaller side. So the whole cluster dials a
    /// dead member once in a period, and still finds the end of a netsplit within one.
    fn dials_unreachable(&mut self, now: Duration) -> bool {
        if !self.is_quiet(now) {
            return self.probes.slots.is_multiple_of(UNREACHABLE_PROBE_INTERVAL);
        }
        let smaller_side = self.up().min(self.exceptions.unreachable());
        self.random_below(self.len()) < smaller_side
    }

    /// The mean time between two probes of members that are up.
    fn probe_interval(&self, now: Duration) -> Duration {
        let (period, slowdown) = (self.config.probe_period, self.config.slowdown);
        self.probes.pace.interval(now, period, slowdown)
    }

    /// Whether most slots are skipped.
    fn is_quiet(&self, now: Duration) -> bool {
        self.probe_interval(now) / 2 > self.config.probe_period
    }

    /// Handles the first suspicion after a quiet time. At the quick pace, a probe would have begun
    /// while the suspect's link timed out. This one makes up that time: it asks its helpers at once.
    pub(crate) fn resume_probing(&mut self, now: Duration) {
        if !self.own.left
            && self.is_quiet(now)
            && let Some(member) = self.next_probe_target()
        {
            self.start_probe(now, member);
            self.start_indirect_probe(now, member);
        }
    }

    fn schedule_next_slot(&mut self, now: Duration) {
        let mut period = self.config.probe_period;
        if self.probes.fast_slots > 0 {
            self.probes.fast_slots -= 1;
            period /= 4;
        }
        let period = self.jitter(period);
        self.probes.probe_by(now + period);
    }

    /// Speeds up probing after a failure, because other members may have failed too.
    pub(crate) fn speed_up_probing(&mut self, now: Duration) {
        if self.own.left {
            return;
        }
        let idle = self.probes.fast_slots == 0;
        self.probes.fast_slots = FAST_SLOTS;
        self.probes.pace.restart(now);
        if idle {
            let part = self.rng.random_range(0..1_000u32);
            let soon = now + self.config.probe_period / 4 * part / 1_000;
            let at = self.probes.probe_at().map_or(soon, |at| at.min(soon));
            self.probes.probe_by(at);
        }
    }

    /// The next member in probe order that is up and has no link. A link makes a probe needless.
    fn next_probe_target(&mut self) -> Option<P> {
        let members = self.len();
        for _ in 0..MAX_CANDIDATES {
            let Some(index) = self.probes.round.next(members) else {
                self.probes.round = Round::new(members, self.rng.random());
                continue;
            };
            let member = self.directory.nth(index)?.member;
            let unlinked = member != self.me && !self.linked.contains(&member);
            if unlinked && self.is_up(member) {
                return Some(member);
            }
        }
        None
    }

    fn random_unreachable(&mut self) -> Option<P> {
        if self.exceptions.unreachable() == 0 {
            return None;
        }
        for _ in 0..MAX_CANDIDATES {
            let at = self.random_below(self.exceptions.len());
            let claim = self.exceptions.nth(at)?;
            if claim.status == Status::Unreachable && !self.linked.contains(&claim.member) {
                return Some(claim.member);
            }
        }
        None
    }
}
