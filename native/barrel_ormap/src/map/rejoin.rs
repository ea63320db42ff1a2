// SPDX-License-Identifier: Apache-2.0

//! Merges stored records into a running replica.
//!
//! Normally [`LwwMap::restore`] loads the records at start. If the disk was unreadable then, the
//! replica has started empty, synced with peers and accepted writes. The records are then treated
//! as the replica of a peer that is behind, and are merged by the usual sync.

use std::collections::BTreeSet;

use crate::digest::Want;
use crate::hlc::{Clock, Hlc, Now};
use crate::node_id::NodeId;
use crate::pair::Pair;

use crate::ranges::Coverage;

use super::LwwMap;
use super::config::Config;
use super::log::Log;
use super::record::{Record, RecordId};
use super::restore::Corrupt;

/// The incarnation of the temporary replica that holds the records. It is higher than any real one.
const STORED_INCARNATION: u64 = u64::MAX;

/// Bytes per answer. An estimate that needs few rounds and little memory.
const BUDGET: usize = 4 << 20;

/// Rounds without progress after which the sync stops. A reset needs one such round.
const IDLE_ROUNDS: usize = 4;

/// Maximum number of rounds; far more than a full map needs.
const MAX_ROUNDS: usize = 10_000;

/// Why records were not merged. The replica may contain a part of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejoinError {
    /// The records are inconsistent.
    Corrupt(Corrupt),
    /// The replica has refused some of them.
    Refused,
}

impl LwwMap {
    /// Merges the records into this replica. `removed` lists the keys that were removed here while
    /// the records were unreadable; their stored values are removed too.
    ///
    /// As in [`LwwMap::restore`], everything is kept even if it exceeds the limits.
    ///
    /// # Errors
    /// See [`RejoinError`].
    pub fn rejoin(
        &mut self,
        now: Now,
        clock: &mut Clock,
        records: impl IntoIterator<Item = (RecordId, Record)>,
        removed: &BTreeSet<Box<[u8]>>,
    ) -> Result<(), RejoinError> {
        let limits = self.config.clone();
        let config = Config {
            max_entries: usize::MAX / 2,
            max_bytes: usize::MAX / 2,
            max_removals: usize::MAX / 2,
            max_removal_bytes: usize::MAX / 2,
            max_parked: usize::MAX / 2,
            max_parked_per_log: usize::MAX / 2,
            max_logs: usize::MAX / 2,
            ..limits.clone()
        };
        let mut stored = Self::restore(
            self.me().origin,
            STORED_INCARNATION,
            config.clone(),
            now,
            records,
        )
        .map_err(RejoinError::Corrupt)?;
        // The stored replica has no peer to catch up with, so its live sets must count.
        let me = self.me().origin;
        let unsure = stored.epoch.suspend_unsure().is_unsure_of(me) || self.epoch.is_unsure_of(me);
        let rewritten = self.writes_behind_stored(&stored);
        self.config = config;
        self.set_time(now, clock);
        let joined = self.sync_with_stored(now, clock, &mut stored);
        // Redo local writes only if the stored entry won. A newer write of a peer stays.
        let removed = removed.iter().map(|key| (&**key, &[][..]));
        let rewritten = rewritten.iter().map(|pair| (pair.key(), pair.value()));
        for (key, value) in removed.chain(rewritten) {
            if self.stamp(key) != stored.stamp(key) {
                continue;
            }
            if value.is_empty() {
                self.remove(now, clock, key);
            } else {
                // The limits are lifted here.
                let _ = self.put(now, clock, key, value);
            }
        }
        self.config = limits;
        self.adopt_damage(&stored);
        self.absences.merge(now, stored.absences.iter());
        if unsure {
            self.epoch.mark_unsure(self.now, me);
        }
        self.finish_update();
        joined?;
        let latest_inc = stored.logs.latest_incarnation(me);
        if let Some(inc) = latest_inc.filter(|inc| *inc > self.me().inc) {
            self.own.report_clash(inc);
        }
        Ok(())
    }

    /// Returns the stamp of the key's current value or removal.
    pub fn stamp(&self, key: &[u8]) -> Option<(Hlc, NodeId)> {
        let entry = self.index.current(key)?;
        Some((entry.hlc, entry.writer()))
    }

    /// Returns the writes of this incarnation whose stamp is not above the stored write of an
    /// earlier one. This happens if the clock went back while its floor was unreadable.
    fn writes_behind_stored(&self, stored: &Self) -> Vec<Pair> {
        let own = self.logs.entries(self.me());
        // A moved value keeps its old stamp: it is not a new write.
        let own = own.filter(|entry| entry.moved_from().is_none());
        let own = own.filter(|entry| {
            let Some(old) = stored.index.current(entry.key()) else {
                return false;
            };
            let by_us = [entry.writer(), old.writer()] == [self.me().origin; 2];
            let stamp = Some((entry.hlc, entry.writer()));
            let wins = stamp == self.stamp(entry.key());
            by_us && wins && *old.log != self.me() && entry.hlc <= old.hlc
        });
        own.map(|entry| entry.pair.clone()).collect()
    }

    /// Syncs this replica with the stored one.
    fn sync_with_stored(
        &mut self,
        now: Now,
        clock: &mut Clock,
        stored: &mut Self,
    ) -> Result<(), RejoinError> {
        self.pull_from(now, clock, stored);
        // An operation may have arrived without its value because the value was replaced, and the
        // replacement may be lost. The audit finds that only if both replicas have applied the same,
        // so sync in both directions. Pending confirmations of peers do not concern local records.
        let epoch = self.epoch.suspend_unsure();
        stored.pull_from(now, &mut clock.clone(), self);
        self.epoch = epoch;
        // The stored replica has just caught up, and must answer the requests for repairs.
        stored.epoch.suspend_unsure();
        for _ in 0..MAX_ROUNDS {
            let found = self.compare_with(now, clock, stored);
            let wants = self.repairs(&found);
            if !self.apply_answers(now, clock, stored, &wants) {
                break;
            }
        }
        self.resets.discard(self.me().origin);
        let mut logs = stored.logs.names().filter_map(|name| stored.logs.get(name));
        let joined = logs.all(|log| self.has_applied(&log));
        joined.then_some(()).ok_or(RejoinError::Refused)
    }

    fn pull_from(&mut self, now: Now, clock: &mut Clock, other: &Self) {
        let mut idle = 0;
        for _ in 0..MAX_ROUNDS {
            let found = self.compare_with(now, clock, other);
            let wants = self.wants_after(&found);
            let new = self.apply_answers(now, clock, other, &wants);
            idle = if new { 0 } else { idle + 1 };
            if wants.is_empty() || idle >= IDLE_ROUNDS {
                break;
            }
        }
    }

    /// Applies the answers of `other`. Returns true if they contained anything new.
    fn apply_answers(&mut self, now: Now, clock: &mut Clock, other: &Self, wants: &[Want]) -> bool {
        let mut new = false;
        for delta in wants.iter().flat_map(|want| other.answer(want, BUDGET)) {
            let applied = self.apply(now, clock, self.me().origin, delta);
            new |= applied.is_ok_and(|applied| applied.new);
        }
        new
    }

    fn has_applied(&self, theirs: &Log) -> bool {
        let name = *theirs.name;
        let Coverage { base, cloud } = &theirs.applied;
        let ranges = cloud.iter().map(|(first, last)| (first - 1, last));
        let mut ranges = std::iter::once((0, *base)).chain(ranges);
        ranges.all(|(from, to)| from == to || self.covers_all(name.origin, name.inc, from, to))
    }
}
