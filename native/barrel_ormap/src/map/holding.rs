// SPDX-License-Identifier: Apache-2.0

//! Applies the record of the [other replicas](super::absences) to the removals and to the disk.

use std::time::Duration;

use crate::hlc::Now;
use crate::node_id::NodeId;

use super::LwwMap;
use super::absences::{Absences, Return};
use super::entry::millis;
use super::record::RecordId;

impl LwwMap {
    /// The other replicas, and which of them are away.
    pub fn absences(&self) -> &Absences {
        &self.absences
    }

    /// Changes the record of the other replicas.
    pub fn update_absences(&mut self, change: impl FnOnce(&mut Absences)) {
        change(&mut self.absences);
        self.follow_absences();
    }

    /// Iterates over the reachable replicas for whose confirmation a removal past the horizon waits.
    pub fn awaited_replicas(&self, now: Now) -> impl Iterator<Item = NodeId> {
        let arrival = self.removals.overdue_arrival(now.mono).into_iter();
        arrival.flat_map(|arrival| self.absences.lacking(arrival))
    }

    /// Returns the time of the wall clock since which some replica may lack changes. It is at most
    /// [`max_hold`](super::Config::max_hold) ago.
    pub fn needed_since_ms(&self, now: Now) -> u64 {
        let needed_for = match self.absences.needed_from() {
            None => Duration::ZERO,
            Some(Duration::ZERO) => self.config.max_hold,
            Some(from) => now.mono.saturating_sub(from).min(self.config.max_hold),
        };
        now.wall_ms.saturating_sub(millis(needed_for))
    }

    /// Iterates over the keys whose value a replica has written before its return, while it was away.
    pub fn keys_written_away(&self, of: Return) -> impl Iterator<Item = &[u8]> {
        let logs = self.logs.open_logs();
        let own = logs.filter(move |log| log.name.origin == of.member);
        let values = own.flat_map(|log| log.live.values()).filter(move |entry| {
            let was_away = (of.since_ms..=of.at_ms).contains(&entry.hlc.wall_time());
            was_away && !entry.is_removal()
        });
        values.map(|entry| entry.key())
    }

    /// Called when this replica takes over collected removals. If it has been alone, those may have
    /// removed keys that it has written meanwhile.
    pub(super) fn report_own_return(&mut self) {
        let Some(alone_ms) = self.absences.take_alone_ms() else {
            return;
        };
        let returned = Return {
            member: self.me().origin,
            since_ms: alone_ms.start,
            at_ms: alone_ms.end,
        };
        // The removal of a later write would still be remembered.
        let at_risk = Return {
            at_ms: alone_ms.end.saturating_sub(millis(self.config.horizon)),
            ..returned
        };
        if !self.config.max_hold.is_zero() && self.keys_written_away(at_risk).next().is_some() {
            self.absences.add_return(returned);
        }
    }

    /// A replica without operations stores nothing, so that it is still blank after a restart.
    pub(super) fn follow_absences(&mut self) {
        self.removals.set_needed_from(self.absences.needed_from());
        let mut changed = self.absences.take_changed();
        if self.logs.len() == 0 {
            return;
        }
        if !std::mem::replace(&mut self.are_absences_stored, true) {
            changed.extend(self.absences.members());
        }
        for member in changed {
            self.unsaved.insert(RecordId::Replica(member));
        }
    }
}
