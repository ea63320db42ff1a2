// SPDX-License-Identifier: Apache-2.0

//! Hiding and dropping the logs of unreachable or departed origins.
//!
//! Hiding is a local filter for this replica's readers and does not change the log. When the
//! origin returns, its entries are shown again without any traffic.
//!
//! After a long absence the log is given up in two steps, as in Scuttlebutt's descendants. First
//! it is no longer advertised to peers. Later, when all replicas have stopped advertising it, it
//! is dropped. With one step, a replica that had dropped the log would fetch it back from a peer.

use std::time::Duration;

use super::{Registry, RegistryError, RemovalCause};
use crate::node_id::NodeId;
use crate::origin::Slot;

/// The state of a hidden origin.
#[derive(Clone, Copy, Debug)]
pub(super) struct Absence {
    since: Duration,
    phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Its log is kept and advertised.
    Hidden,
    /// Its log is kept but not advertised.
    Quiet,
    /// Its log is dropped.
    GivenUp,
}

impl Registry {
    /// Hides the entries of an origin that has become unreachable.
    pub fn hide(&mut self, now: Duration, origin: NodeId) {
        let full = self.absent.len() >= self.config.limits.max_origins;
        if origin == self.me || full || !self.shows(origin) {
            return;
        }
        if let Some(slot) = self.slots.slot(origin) {
            self.changes
                .push_all(origin, slot.share(), Some(RemovalCause::Hidden));
        }
        let (since, phase) = (now, Phase::Hidden);
        self.schedule_timeout(Absence { since, phase });
        self.absent.insert(origin, Absence { since, phase });
        self.bound_changes();
    }

    /// Shows the entries of an origin that is reachable again. If its log was given up, it may be
    /// fetched again.
    pub fn show(&mut self, origin: NodeId) {
        if self.shows(origin) {
            return;
        }
        let was_advertised = self.is_advertised(origin);
        self.absent.remove(&origin);
        self.departed.readmit(origin);
        if let Some(slot) = self.slots.slot(origin) {
            if !was_advertised {
                self.digest
                    .add(origin.bucket(), slot.summary().hash(&self.config.audit));
            }
            self.changes.push_all(origin, slot.share(), None);
        }
        self.bound_changes();
    }

    /// Starts a new incarnation of the origin, as announced by its signed record. The entries of
    /// earlier incarnations are removed.
    ///
    /// # Errors
    /// The same as for an empty delta of that incarnation; see [`RegistryError`].
    pub fn start_incarnation(&mut self, origin: NodeId, inc: u64) -> Result<(), RegistryError> {
        let delta = Slot::new(origin, inc).empty_delta();
        self.apply(origin, &delta).map(|_| ())
    }

    /// Records that this incarnation of the origin has announced its departure. Its entries are
    /// removed, and its deltas are refused from now on.
    pub fn depart(&mut self, origin: NodeId, inc: u64) {
        if origin == self.me {
            return;
        }
        self.departed
            .insert(origin, inc, true, self.config.limits.max_departed);
        if self.slots.slot(origin).is_some_and(|slot| slot.inc <= inc) {
            self.drop_log(origin, RemovalCause::Departed);
        }
        if self.slots.slot(origin).is_none() {
            self.absent.remove(&origin);
        }
    }

    /// Drops the origin's log without recording a departure. A sync may bring it back.
    pub fn forget(&mut self, origin: NodeId) {
        if origin == self.me {
            return;
        }
        self.drop_log(origin, RemovalCause::Forgotten);
        self.absent.remove(&origin);
        self.departed.readmit(origin);
    }

    /// Drops a log and queues the removal of its entries.
    fn drop_log(&mut self, origin: NodeId, gone: RemovalCause) {
        if let Some(slot) = self.remove_slot(origin) {
            self.queue_log_removal(&slot, gone);
            self.bound_changes();
        }
    }

    /// Gives up origins that have been unreachable for too long.
    pub fn handle_timeout(&mut self, now: Duration) {
        if self.absent_at.is_none_or(|at| now < at) {
            return;
        }
        let (quiet_after, give_up_after) = self.absence_timeouts();
        let due: Vec<(NodeId, Phase, Duration)> = self
            .absent
            .iter()
            .map(|(origin, absence)| (*origin, absence.phase, now.saturating_sub(absence.since)))
            .collect();
        for (origin, phase, absent_for) in due {
            if phase == Phase::Hidden && absent_for >= quiet_after {
                self.stop_advertising(origin);
            }
            if phase != Phase::GivenUp && absent_for >= give_up_after {
                self.give_up(origin);
            }
        }
        let absent = self.absent.values();
        self.absent_at = absent.filter_map(|absence| self.due_at(*absence)).min();
    }

    /// Returns when [`Registry::handle_timeout`] should be called. The value is cached, because
    /// the caller polls it after each message.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Duration> {
        self.absent_at
    }

    fn due_at(&self, absence: Absence) -> Option<Duration> {
        let (quiet_after, give_up_after) = self.absence_timeouts();
        match absence.phase {
            Phase::Hidden => Some(absence.since.saturating_add(quiet_after)),
            Phase::Quiet => Some(absence.since.saturating_add(give_up_after)),
            Phase::GivenUp => None,
        }
    }

    /// Brings the next timeout forward if this absence needs an earlier one.
    fn schedule_timeout(&mut self, absence: Absence) {
        let due = [self.absent_at, self.due_at(absence)];
        self.absent_at = due.into_iter().flatten().min();
    }

    /// Returns true if the origin's log is included in digests and answers.
    pub(super) fn is_advertised(&self, origin: NodeId) -> bool {
        let absence = self.absent.get(&origin);
        absence.is_none_or(|absence| absence.phase == Phase::Hidden)
    }

    /// Advertises a given-up origin again after it has started a new incarnation. It stays hidden
    /// until [`Registry::show`] is called.
    pub(super) fn resume_advertising(&mut self, origin: NodeId) {
        if let Some(absence) = self.absent.get_mut(&origin)
            && absence.phase == Phase::GivenUp
        {
            let advertised = Absence {
                phase: Phase::Hidden,
                ..*absence
            };
            *absence = advertised;
            self.schedule_timeout(advertised);
        }
    }

    fn absence_timeouts(&self) -> (Duration, Duration) {
        let give_up_after = self.config.give_up_after;
        (give_up_after / 2, give_up_after)
    }

    fn stop_advertising(&mut self, origin: NodeId) {
        if let Some(slot) = self.slots.slot(origin) {
            self.digest
                .remove(origin.bucket(), slot.summary().hash(&self.config.audit));
        }
        self.set_phase(origin, Phase::Quiet);
    }

    fn give_up(&mut self, origin: NodeId) {
        if let Some(slot) = self.remove_slot(origin) {
            self.departed
                .insert(origin, slot.inc, false, self.config.limits.max_departed);
        }
        self.set_phase(origin, Phase::GivenUp);
    }

    fn set_phase(&mut self, origin: NodeId, phase: Phase) {
        if let Some(absence) = self.absent.get_mut(&origin) {
            absence.phase = phase;
        }
    }
}
