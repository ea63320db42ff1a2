// SPDX-License-Identifier: Apache-2.0

//! Inserts and removes live entries, and maintains their indexes.
//!
//! A live entry is in its log and in exactly one of `current`, `parked` and `replaced`. A
//! replaced value is dropped at once. A replaced removal is kept until it is collected, because a
//! peer that has neither the removal nor its replacement may still send the removed value.

use std::sync::Arc;

use super::entry::{ByAge, Entry};
use super::record::RecordId;
use super::{ByKey, LwwMap};

impl LwwMap {
    /// Makes the entry the current one of its key, unless the current one beats it. Returns true if
    /// it won.
    pub(super) fn insert_entry(&mut self, entry: Entry) -> bool {
        let old = self.current.get(entry.key());
        if old.is_some_and(|old| !entry.beats(&old.0)) {
            if entry.is_removal() {
                let entry = Arc::new(entry);
                self.link(&entry);
                self.keep_replaced(entry);
            }
            return false;
        }
        self.track_change(entry.key());
        let entry = Arc::new(entry);
        self.link(&entry);
        if let Some(ByKey(old)) = self.current.replace(ByKey(entry)) {
            if old.is_removal() {
                self.keep_replaced(old);
            } else {
                self.unlink(&old);
            }
        }
        true
    }

    /// Keeps a removal that has been replaced.
    fn keep_replaced(&mut self, entry: Arc<Entry>) {
        let removals = self.replaced.entry(entry.key().into()).or_default();
        removals.push_back(entry);
        self.replaced_count += 1;
    }

    /// Drops a removal and records in its log that it was collected.
    pub(super) fn forget(&mut self, removal: &Arc<Entry>) {
        self.drop_live(removal);
        self.raise_collected(*removal.log, removal.seq);
    }

    /// Drops a live entry from all indexes and updates the visible value.
    pub(super) fn drop_live(&mut self, entry: &Arc<Entry>) {
        let at = (entry.hlc, *entry.log, entry.seq);
        if self.unpark_one(at).is_some() {
            return;
        }
        let is_it = |other: &Arc<Entry>| other.seq == entry.seq && other.log == entry.log;
        let current = self.current.get(entry.key());
        if current.is_some_and(|current| is_it(&current.0)) {
            self.track_change(entry.key());
            self.current.remove(entry.key());
            self.promote(entry.key());
        } else if let Some(removals) = self.replaced.get_mut(entry.key()) {
            // Usually the first, because the oldest removal is collected first.
            if let Some(at) = removals.iter().position(is_it) {
                removals.remove(at);
                self.replaced_count -= 1;
            }
            if removals.is_empty() {
                self.replaced.remove(entry.key());
            }
        }
        self.unlink(entry);
    }

    /// Makes the highest-ranked replaced removal of the key its current entry.
    fn promote(&mut self, key: &[u8]) {
        let Some(removals) = self.replaced.get_mut(key) else {
            return;
        };
        let best = (1..removals.len()).fold(0, |best, at| {
            if removals[at].beats(&removals[best]) {
                at
            } else {
                best
            }
        });
        let best = removals.remove(best);
        if removals.is_empty() {
            self.replaced.remove(key);
        }
        if let Some(best) = best {
            self.replaced_count -= 1;
            self.current.insert(ByKey(best));
        }
    }

    /// Adds a live entry to its log, the counters and the secondary indexes.
    pub(super) fn link(&mut self, entry: &Arc<Entry>) {
        let name = *entry.log;
        if let Some(log) = self.logs.get_mut(&name) {
            log.link(entry, &self.config.audit_key);
        }
        self.entries += 1;
        self.bytes += entry.pair.bytes();
        if entry.is_removal() {
            self.removal_bytes += entry.pair.bytes();
            self.removals.insert(ByAge(Arc::clone(entry)));
        }
        if entry.moved_from().is_some() {
            let birth = entry.birth();
            let at = (birth.log, birth.seq, name, entry.seq);
            self.moved.insert(at, Arc::clone(entry));
        }
        self.mark_unsaved(RecordId::Entry(name, entry.seq));
        self.touched.insert(name);
    }

    pub(super) fn unlink(&mut self, entry: &Arc<Entry>) {
        let name = *entry.log;
        if let Some(log) = self.logs.get_mut(&name) {
            log.unlink(entry, &self.config.audit_key);
        }
        self.entries -= 1;
        self.bytes -= entry.pair.bytes();
        if entry.is_removal() {
            self.drop_removal(entry);
        }
        if entry.moved_from().is_some() {
            let birth = entry.birth();
            self.moved.remove(&(birth.log, birth.seq, name, entry.seq));
        }
        self.view.forget(name, entry.seq);
        self.mark_unsaved(RecordId::Entry(name, entry.seq));
        self.touched.insert(name);
    }
}
