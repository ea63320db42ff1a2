// SPDX-License-Identifier: Apache-2.0

//! Changes an entry or a log in all parts of a replica.

use std::sync::Arc;

use barrel_base::mutant;

use super::LwwMap;
use super::entry::{Entry, LogName};
use super::log::Log;
use super::record::RecordId;

impl LwwMap {
    /// Makes the entry the current one of its key, unless the current one beats it. Returns true if
    /// it won.
    pub(super) fn insert_entry(&mut self, entry: Entry) -> bool {
        let current = self.index.current(entry.key());
        let wins = current.is_none_or(|current| entry.beats(current));
        if !wins && !entry.is_removal() {
            return false;
        }
        let entry = Arc::new(entry);
        self.link(&entry);
        if entry.is_removal() {
            self.removals.insert(&entry);
            self.ages.insert(&entry, &mut self.unsaved);
        }
        if wins {
            self.view.track_change(&self.index, entry.key());
            self.view.awaited.handle_winner(&entry);
            if let Some(replaced) = self.index.insert_winner(entry) {
                self.unlink(&replaced);
            }
        } else {
            self.index.insert_replaced(entry);
        }
        wins
    }

    /// Parks an entry until the clock reaches its stamp. A parked removal is not collected.
    pub(super) fn park(&mut self, entry: Entry) {
        let entry = Arc::new(entry);
        self.link(&entry);
        self.index.insert_parked(entry);
        self.stats.ahead += 1;
    }

    /// Drops a removal and records in its log that it was collected.
    pub(super) fn forget(&mut self, removal: &Arc<Entry>) {
        self.absences.handle_collected(removal);
        self.drop_live(removal);
        self.raise_collected(*removal.log, removal.seq);
    }

    /// Drops an entry, if it is still live, and updates the visible value.
    pub(super) fn drop_live(&mut self, entry: &Arc<Entry>) {
        if self.logs.entry(*entry.log, entry.seq).is_none() {
            return;
        }
        if self.index.is_current(entry) {
            self.view.track_change(&self.index, entry.key());
        }
        self.index.remove(entry);
        if entry.is_removal() {
            self.removals.remove(entry);
            self.ages.remove(entry, &mut self.unsaved);
        }
        self.unlink(entry);
    }

    /// Returns a log for a change of its record. Creates it if needed.
    pub(super) fn open_log(&mut self, name: LogName) -> &mut Log {
        mutant!(NoSealedLog if !self.logs.contains(name) => self.drop_older_logs(name));
        self.unsaved.insert(RecordId::Log(name));
        if self.floors.is_below_seen(name) && !self.logs.contains(name) {
            self.floors.note_late_log(name.origin);
        }
        self.logs.open(name)
    }

    /// Records that the log no longer knows what the operation `seq` removed.
    pub(super) fn raise_collected(&mut self, name: LogName, seq: u64) {
        let log = self.open_log(name);
        log.collected = log.collected.max(seq);
    }

    /// Removes a log without live entries, so that none of its operations counts as applied.
    pub(super) fn forget_log(&mut self, name: LogName) {
        if self.logs.contains(name) {
            self.logs.remove(name);
            self.repairs.end(name);
            self.unsaved.insert(RecordId::Log(name));
        }
    }

    #[cfg(feature = "mutants")]
    fn drop_older_logs(&mut self, name: LogName) {
        let is_older = |entry: &&Arc<Entry>| entry.log.origin == name.origin && *entry.log < name;
        let older: Vec<_> = self.index.iter().filter(is_older).cloned().collect();
        for entry in older {
            self.drop_live(&entry);
        }
    }

    fn link(&mut self, entry: &Arc<Entry>) {
        let (name, seq) = entry.dot();
        self.logs.open(name).link(entry, &self.config.audit_key);
        self.moved.insert(entry);
        self.unsaved.insert(RecordId::Entry(name, seq));
    }

    fn unlink(&mut self, entry: &Entry) {
        let (name, seq) = entry.dot();
        self.logs.open(name).unlink(entry, &self.config.audit_key);
        self.moved.remove(entry);
        self.view.forget(entry);
        self.unsaved.insert(RecordId::Entry(name, seq));
    }
}
