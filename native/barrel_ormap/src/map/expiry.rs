// SPDX-License-Identifier: Apache-2.0

//! Time-driven work: activating parked entries and collecting old removals.

use std::sync::Arc;
use std::time::Duration;

use crate::hlc::{Clock, Hlc};

use super::entry::{Birth, ByAge, Entry, LogName};
use super::{LwwMap, PER_TURN};

/// The minimum interval between checks of the waiting removals. An estimate.
const MIN_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

impl LwwMap {
    /// Parks an entry until the clock reaches its stamp.
    pub(super) fn park(&mut self, entry: Entry) {
        let entry = Arc::new(entry);
        self.link(&entry);
        if let Some(log) = self.logs.get_mut(&*entry.log) {
            log.parked += 1;
        }
        // A parked removal has not taken effect yet, so it must not be collected.
        self.drop_removal(&entry);
        let at = (entry.hlc, *entry.log, entry.seq);
        self.parked.insert(at, entry);
        self.stats.ahead += 1;
    }

    /// Takes the entry out of the collection queues, if it is in one.
    pub(super) fn drop_removal(&mut self, entry: &Arc<Entry>) {
        let removal = ByAge(Arc::clone(entry));
        if self.removals.remove(&removal) || self.waiting.remove(&removal) {
            self.removal_bytes -= entry.pair.bytes();
        }
    }

    /// Removes a parked entry from all indexes and returns it.
    pub(super) fn unpark_one(&mut self, at: (Hlc, LogName, u64)) -> Option<Arc<Entry>> {
        let entry = self.parked.remove(&at)?;
        self.unlink(&entry);
        if let Some(log) = self.logs.get_mut(&at.1) {
            log.parked -= 1;
        }
        Some(entry)
    }

    /// Activates the parked entries whose stamps the clock now accepts.
    pub(super) fn unpark(&mut self, clock: &mut Clock) {
        while let Some((&at, _)) = self.parked.first_key_value() {
            if clock.receive(self.now.wall_ms, at.0).is_err() {
                break;
            }
            if let Some(entry) = self.unpark_one(at) {
                let entry = Arc::unwrap_or_clone(entry);
                self.insert_entry(entry.remembered_from(self.now.mono));
            }
        }
    }

    /// Collects removals that are older than the horizon. A removal whose value has not arrived yet
    /// must wait, because this replica's live set could not declare that value dead.
    pub(super) fn collect(&mut self) {
        if self.recheck_at <= self.now.mono {
            self.removals.append(&mut self.waiting);
            let pause = (self.config.horizon / 4).max(MIN_RECHECK_INTERVAL);
            self.recheck_at = self.now.mono.saturating_add(pause);
        }
        for _ in 0..PER_TURN {
            let Some(ByAge(entry)) = self.removals.first().cloned() else {
                break;
            };
            if entry.since().saturating_add(self.config.horizon) > self.now.mono {
                break;
            }
            if self.awaits_value(&entry) {
                continue;
            }
            self.forget(&entry);
            if self.epoch == 0 {
                self.raise_epoch();
            }
        }
    }

    /// Returns true, and moves the removal to `waiting`, if the value that it removed has not arrived.
    fn awaits_value(&mut self, removal: &Arc<Entry>) -> bool {
        let awaits = removal
            .births()
            .iter()
            .any(|birth| !self.has_applied_birth(*birth));
        if awaits && let Some(removal) = self.removals.take(&ByAge(Arc::clone(removal))) {
            self.waiting.insert(removal);
        }
        awaits
    }

    /// Forgets the oldest removals early if there are more than the limits allow.
    ///
    /// A replica that lacks such a removal does a reset, so the removed value does not return. Only
    /// a concurrent value from a partitioned node may. Refusing removals or values instead would
    /// affect every writer.
    ///
    /// A sixteenth of the limit is freed, over several calls. The epoch, which restarts the resets
    /// of peers, changes only once for all of them. Any live set that a peer then relies on was
    /// made after that change, and so reflects these removals.
    pub(super) fn shed_removals(&mut self) {
        let (count, bytes) = (self.config.max_removals, self.config.max_removal_bytes);
        let limit = (count, bytes);
        let target = (count - count / 16, bytes - bytes / 16);
        if self.exceeds(limit) && !std::mem::replace(&mut self.is_shedding, true) {
            self.raise_epoch();
        }
        for turn in 0.. {
            if !self.is_shedding || turn >= PER_TURN && !self.exceeds(limit) {
                return;
            }
            let next = self.removals.first().map(|removal| (removal, false));
            let next = next.or_else(|| Some((self.waiting.first()?, true)));
            let next = next.map(|(ByAge(removal), waits)| (Arc::clone(removal), waits));
            let Some((removal, waits)) = next.filter(|_| self.exceeds(target)) else {
                self.is_shedding = false;
                return;
            };
            if waits || !self.awaits_value(&removal) {
                self.forget(&removal);
                self.stats.shed += 1;
            }
        }
    }

    /// Returns the number of remembered removals.
    pub(super) fn removal_count(&self) -> usize {
        self.removals.len() + self.waiting.len()
    }

    /// Returns true if the removals exceed this count or these key bytes.
    fn exceeds(&self, (count, bytes): (usize, usize)) -> bool {
        self.removal_count() > count || self.removal_bytes > bytes
    }

    /// Returns true if the operation of this birth is applied here.
    pub(super) fn has_applied_birth(&self, birth: Birth) -> bool {
        let log = self.logs.get(&birth.log);
        log.is_some_and(|log| log.applied.contains(birth.seq)) || self.is_closed(birth.log)
    }
}
