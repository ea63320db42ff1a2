// SPDX-License-Identifier: Apache-2.0

//! Entries whose stored records were damaged.
//!
//! An operation that is applied and has no entry counts as replaced, so peers would take the loss of
//! an entry for its removal. The operation of a damaged entry is therefore *reopened*: it no longer
//! counts as applied, and any sync fetches it again. Until then the replica remembers its key.

use std::collections::BTreeMap;

use super::LwwMap;
use super::entry::LogName;
use super::log::MAX_RANGES;
use super::record::RecordId;
use super::restore::Corrupt;

/// The most keys in [`DamagedKeys::Listed`]. The list is reported again after each change.
const MAX_LISTED: usize = 1000;

/// What is known about an entry whose record was damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedEntry {
    /// Its key, unless that was damaged too.
    pub key: Option<Box<[u8]>>,
    /// The record of its log no longer has the operation.
    pub is_reopened: bool,
}

/// The keys that may lack their latest write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DamagedKeys {
    /// Only these. The list is empty for a replica without damage.
    Listed(Vec<Box<[u8]>>),
    /// Any key.
    Unknown,
}

/// The reopened operations that have not arrived again.
#[derive(Clone, Debug, Default)]
pub(super) struct Damage {
    entries: BTreeMap<(LogName, u64), DamagedEntry>,
    has_changed: bool,
}

impl Damage {
    pub(super) fn get(&self, name: LogName, seq: u64) -> Option<&DamagedEntry> {
        self.entries.get(&(name, seq))
    }

    pub(super) fn dots(&self) -> impl Iterator<Item = (LogName, u64)> {
        self.entries.keys().copied()
    }
}

impl LwwMap {
    /// The keys of the damaged entries that no peer has sent again.
    pub fn damaged_keys(&self) -> DamagedKeys {
        if self.damage.entries.len() > MAX_LISTED {
            return DamagedKeys::Unknown;
        }
        let keys = self.damage.entries.values().map(|entry| entry.key.clone());
        let keys: Option<Vec<_>> = keys.collect();
        keys.map_or(DamagedKeys::Unknown, DamagedKeys::Listed)
    }

    /// Returns [`LwwMap::damaged_keys`] if they may have changed since the last call.
    #[must_use]
    pub fn poll_damage(&mut self) -> Option<DamagedKeys> {
        std::mem::take(&mut self.damage.has_changed).then(|| self.damaged_keys())
    }

    /// Stops reporting the damaged entries, and returns their number. A sync can still bring them.
    pub fn give_up_damaged(&mut self) -> usize {
        let dots: Vec<_> = self.damage.dots().collect();
        for (name, seq) in &dots {
            self.remove_damaged(*name, *seq);
        }
        dots.len()
    }

    /// Takes the record of a damaged entry, after all other records.
    pub(super) fn restore_damaged(
        &mut self,
        name: LogName,
        seq: u64,
        entry: DamagedEntry,
    ) -> Result<(), Corrupt> {
        let is_applied = self
            .logs
            .get(name)
            .is_some_and(|log| log.applied.contains(seq));
        let is_live = self.logs.entry(name, seq).is_some();
        match (entry.is_reopened, is_applied) {
            (true, false) => self.insert_damaged(name, seq, entry.key),
            (false, true) if !is_live => {
                self.reopen_operation(name, seq)?;
                self.insert_damaged(name, seq, entry.key);
            }
            // An older version has fetched the entry, or the damage has hit the dot of the record.
            _ => self.unsaved.insert(RecordId::Damaged(name, seq)),
        }
        Ok(())
    }

    /// Takes over the damaged entries of the stored replica that this one lacks too.
    pub(super) fn adopt_damage(&mut self, stored: &Self) {
        for ((name, seq), entry) in &stored.damage.entries {
            if !self.covers(name.origin, name.inc, *seq) {
                self.insert_damaged(*name, *seq, entry.key.clone());
            }
        }
    }

    /// Must be called when the operations `(from, to]` have been applied.
    pub(super) fn end_damage(&mut self, name: LogName, from: u64, to: u64) {
        let fetched = self.damage.entries.range((name, from + 1)..=(name, to));
        let fetched: Vec<u64> = fetched.map(|((_, seq), _)| *seq).collect();
        for seq in fetched {
            self.remove_damaged(name, seq);
        }
    }

    fn reopen_operation(&mut self, name: LogName, seq: u64) -> Result<(), Corrupt> {
        let log = self.open_log(name);
        log.applied.remove(seq);
        log.collected = log.collected.min(log.applied.top());
        if log.applied.cloud.len() > MAX_RANGES {
            return Err(Corrupt::Record(RecordId::Damaged(name, seq)));
        }
        if log.applied.top() == 0 {
            self.forget_log(name);
        }
        Ok(())
    }

    fn insert_damaged(&mut self, name: LogName, seq: u64, key: Option<Box<[u8]>>) {
        let entry = DamagedEntry {
            key,
            is_reopened: true,
        };
        self.damage.entries.insert((name, seq), entry);
        self.damage.has_changed = true;
        self.unsaved.insert(RecordId::Damaged(name, seq));
    }

    fn remove_damaged(&mut self, name: LogName, seq: u64) {
        self.damage.entries.remove(&(name, seq));
        self.damage.has_changed = true;
        self.unsaved.insert(RecordId::Damaged(name, seq));
    }
}
