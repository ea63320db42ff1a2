// SPDX-License-Identifier: Apache-2.0

//! Enforces the limits on entries and logs, and opens and closes logs.

use std::collections::BTreeSet;

use barrel_base::mutant;

use crate::node_id::NodeId;

use super::LwwMap;
use super::entry::LogName;
use super::log::Log;
use super::record::RecordId;

/// The sizes at restore. If the limits were lowered since the records were saved, everything is
/// kept and only new items are refused.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Restored {
    pub(super) logs: usize,
    pub(super) floors: usize,
    pub(super) parked: usize,
}

impl LwwMap {
    /// Returns true if these entries fit within the limits.
    ///
    /// Each item is the key, the size (`None` for a removal), and whether the entry replaces the
    /// key's current value at once. Removals always fit; see [`LwwMap::shed_removals`].
    pub(super) fn has_room<'a>(
        &self,
        new: impl Iterator<Item = (&'a [u8], Option<usize>, bool)> + Clone,
    ) -> bool {
        let mut entries = self.entries - self.removal_count();
        let mut bytes = self.bytes - self.removal_bytes;
        for size in new.clone().filter_map(|(_, size, _)| size) {
            entries += 1;
            bytes += size;
        }
        // Count the replaced values only if the map is nearly full.
        if entries > self.config.max_entries || bytes > self.config.max_bytes {
            let mut seen = BTreeSet::new();
            for (key, ..) in new.filter(|(key, _, counts)| *counts && seen.insert(*key)) {
                let old = self.current.get(key).map(|old| &old.0);
                if let Some(old) = old.filter(|old| !old.is_removal()) {
                    entries -= 1;
                    bytes -= old.pair.bytes();
                }
            }
        }
        entries <= self.config.max_entries && bytes <= self.config.max_bytes
    }

    /// Whether [`LwwMap::open`] may be called.
    pub(super) fn has_room_for_log(&mut self, name: LogName) -> bool {
        if self.logs.contains_key(&name) {
            return true;
        }
        let writer_fits = self.make_room_for_incarnation(name);
        if self.logs.len() >= self.config.max_logs {
            self.close_departed();
        }
        // This node's log is always allowed: without it, not even a removal could be written.
        writer_fits && self.logs.len() < self.config.max_logs || name == self.me
    }

    /// Returns the log, creating it if needed. That seals the writer's older logs: they get no new
    /// operations, except those that this replica has missed.
    pub(super) fn open(&mut self, name: LogName) -> &mut Log {
        mutant!(NoSealedLog if !self.logs.contains_key(&name) => self.drop_older_logs(name));
        self.logs.entry(name).or_insert_with(|| Log::new(name))
    }

    /// The logs of one writer, the oldest first.
    pub(super) fn logs_of(&self, origin: NodeId) -> impl Iterator<Item = LogName> {
        let first = LogName { origin, inc: 0 };
        let last = LogName {
            origin,
            inc: u64::MAX,
        };
        self.logs.range(first..=last).map(|(name, _)| *name)
    }

    /// Returns true if the log is closed: it is fully applied and has no live entries.
    pub(super) fn is_closed(&self, name: LogName) -> bool {
        let floor = self.floors.get(&name.origin);
        floor.is_some_and(|floor| name.inc <= *floor) && !self.logs.contains_key(&name)
    }

    pub(super) fn is_empty_log(&self, name: LogName) -> bool {
        self.logs.get(&name).is_some_and(|log| log.live.is_empty())
    }

    /// Closes the empty logs of departed writers.
    fn close_departed(&mut self) {
        let departed: Vec<_> = self.departed.keys().copied().collect();
        for origin in departed {
            let logs: Vec<_> = self.logs_of(origin).collect();
            for name in logs {
                self.close_if_empty(name);
            }
        }
    }

    /// Closes a sealed log if it has no live entries. Returns true if it was closed.
    pub(super) fn close_if_empty(&mut self, name: LogName) -> bool {
        let newest = self.logs_of(name.origin).last() == Some(name);
        let sealed = !newest || self.departed.contains_key(&name.origin);
        let closes = sealed && self.is_empty_log(name) && name != self.me;
        if closes {
            self.close(name);
        }
        closes
    }

    /// Removes an empty log without marking it as closed.
    pub(super) fn forget_log(&mut self, name: LogName) {
        if let Some(log) = self.logs.remove(&name) {
            if let Some(hash) = log.hash {
                self.digest.remove(name.origin.bucket(), hash);
            }
            self.touched.remove(&name);
            self.repaired.remove(&name);
            self.stranded.remove(&name);
            self.mark_unsaved(RecordId::Log(name));
        }
    }

    fn close(&mut self, name: LogName) {
        self.forget_log(name);
        self.raise_floor(name);
    }

    pub(super) fn raise_floor(&mut self, name: LogName) {
        // The floors are bounded by the maximum number of logs. Evict an arbitrary one.
        let known = self.floors.contains_key(&name.origin);
        if !known
            && self.floors.len() >= self.config.max_logs
            && let Some((origin, _)) = self.floors.pop_first()
        {
            self.mark_unsaved(RecordId::Floor(origin));
        }
        let floor = self.floors.entry(name.origin).or_default();
        *floor = name.inc.max(*floor);
        self.mark_unsaved(RecordId::Floor(name.origin));
    }

    #[cfg(feature = "mutants")]
    fn drop_older_logs(&mut self, name: LogName) {
        let logs = self.logs_of(name.origin).filter(|log| *log < name);
        let logs: Vec<_> = logs.collect();
        for log in logs {
            let live: Vec<_> = self.logs[&log].live.values().cloned().collect();
            live.iter().for_each(|entry| self.drop_live(entry));
        }
    }
}
