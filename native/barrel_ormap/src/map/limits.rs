// SPDX-License-Identifier: Apache-2.0

//! Enforces the limits on entries and logs, and reports which one has refused a peer's operations.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::hlc::DRIFT_CAP_MS;

use super::entry::LogName;
use super::{ApplyError, LwwMap};

/// The most ranges beyond the base in all logs: 64 MB. A writer that is killed leaves a few at most.
const MAX_HOLES: usize = 4_000_000;

/// A refusal counts for this long. Syncs repeat it while a reachable peer has the operations.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(120);

/// A limit for which a replica refuses operations of its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// The number of values, or their bytes.
    Full,
    /// The number of logs.
    Logs,
    /// The number of parked entries: a writer's clock is ahead, or this node's is behind.
    ClockAhead,
    /// The time for a reset, which is half the horizon.
    SlowReset,
}

/// The last refusal of the operations `(from, to]`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Refusal {
    limit: Limit,
    log: LogName,
    range: (u64, u64),
    at: Duration,
}

impl LwwMap {
    /// Returns the limit because of which this replica lacks operations, if there is one.
    pub fn limit(&self) -> Option<Limit> {
        let refusal = self.refusal?;
        let (from, to) = refusal.range;
        let is_missing = !self.covers_all(refusal.log.origin, refusal.log.inc, from, to);
        let is_recent = self.now.mono < refusal.at + REFUSAL_LIFETIME;
        let has_ended = refusal.limit == Limit::ClockAhead && !self.is_parking_for(refusal.log);
        (is_missing && is_recent && !has_ended).then_some(refusal.limit)
    }

    /// Whether parked entries may still keep out those of this log.
    fn is_parking_for(&self, log: LogName) -> bool {
        let mut parked = self.index.parked();
        parked.len() >= self.config.max_parked || parked.any(|entry| *entry.log == log)
    }

    /// Returns the logs with entries that stay parked for more than a minute. Each has their number,
    /// and the milliseconds until the last of them is due.
    pub fn far_ahead(&self, wall_ms: u64) -> BTreeMap<LogName, (usize, u64)> {
        let mut logs = BTreeMap::new();
        for entry in self.index.parked() {
            let ahead_ms = entry.hlc.wall_time().saturating_sub(wall_ms);
            if ahead_ms > DRIFT_CAP_MS {
                let (count, last_ms) = logs.entry(*entry.log).or_default();
                *count += 1;
                *last_ms = ahead_ms;
            }
        }
        logs
    }

    /// Returns the logs of [`LwwMap::far_ahead`] that can park no more. No sync completes them soon.
    pub fn blocked_logs(&self, wall_ms: u64) -> BTreeSet<LogName> {
        let is_full = self.index.parked().len() >= self.config.max_parked;
        let mut logs = self.far_ahead(wall_ms);
        logs.retain(|_, (count, _)| is_full || *count >= self.config.max_parked_per_log);
        logs.into_keys().collect()
    }

    pub(super) fn note_refusal(&mut self, log: LogName, range: (u64, u64), error: ApplyError) {
        let limit = match error {
            ApplyError::Full => Limit::Full,
            ApplyError::TooManyLogs => Limit::Logs,
            ApplyError::TooFarAhead => Limit::ClockAhead,
            ApplyError::ResetTooSlow => Limit::SlowReset,
            _ => return,
        };
        // A caller may disregard this limit, so it must not hide another.
        if limit == Limit::ClockAhead && self.limit().is_some_and(|known| known != limit) {
            return;
        }
        let at = self.now.mono;
        self.refusal = Some(Refusal {
            limit,
            log,
            range,
            at,
        });
    }

    /// Whether this many further values, with these bytes in all, fit within the limits.
    pub fn has_room_for(&self, entries: usize, bytes: usize) -> bool {
        self.index.len() - self.removals.len() + entries <= self.config.max_entries
            && self.index.bytes() - self.removals.bytes() + bytes <= self.config.max_bytes
    }

    /// Returns true if these entries fit within the limits.
    ///
    /// Each item is the key, the size (`None` for a removal), and whether the entry replaces the
    /// key's current value at once. Removals always fit; see [`LwwMap::shed_removals`].
    pub(super) fn has_room<'a>(
        &self,
        new: impl Iterator<Item = (&'a [u8], Option<usize>, bool)> + Clone,
    ) -> bool {
        let mut entries = self.index.len() - self.removals.len();
        let mut bytes = self.index.bytes() - self.removals.bytes();
        // A map that was restored above its limits must still receive the removals that make room.
        if new.clone().all(|(_, size, _)| size.is_none()) {
            return true;
        }
        for size in new.clone().filter_map(|(_, size, _)| size) {
            entries += 1;
            bytes += size;
        }
        // Count the replaced values only if the map is nearly full.
        if entries > self.config.max_entries || bytes > self.config.max_bytes {
            let mut seen = BTreeSet::new();
            for (key, ..) in new.filter(|(key, _, counts)| *counts && seen.insert(*key)) {
                let old = self.index.current(key);
                if let Some(old) = old.filter(|old| !old.is_removal()) {
                    entries -= 1;
                    bytes -= old.pair.bytes();
                }
            }
        }
        entries <= self.config.max_entries && bytes <= self.config.max_bytes
    }

    /// This node's log is always allowed: without it, not even a removal could be written.
    pub(super) fn has_room_for_log(&self, name: LogName) -> bool {
        self.logs.len() < self.config.max_logs || name == self.me() || self.logs.contains(name)
    }

    pub(super) fn has_room_for_holes(&self) -> bool {
        self.logs.holes() < MAX_HOLES
    }
}
