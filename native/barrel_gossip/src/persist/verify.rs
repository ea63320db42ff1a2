//! Compares the rows of a table with their [checksums](super::checksums).

use std::collections::{BTreeMap, BTreeSet};

use barrel_node::{Table, damaged_row, key_of_entry};
use bytes::Bytes;
use redb::ReadTransaction;

use super::checksums::{Checksums, flip_each_bit, locate, row_crc};
use super::pages::Condition;
use super::{Rows, journal};

/// A flipped bit in the key of an entry is searched in this many bytes of its row.
const SEARCHED_BYTES: usize = 512;

/// Takes the rows of one table.
pub(super) struct Verifier {
    table: Table,
    /// Those that no row has matched so far.
    checksums: Checksums,
    /// The entries that have matched none.
    damaged: BTreeMap<Bytes, Bytes>,
    condition: Condition,
}

impl Verifier {
    pub(super) fn new(reading: &ReadTransaction, table: Table) -> Self {
        let (checksums, condition) = journal::read(reading, table);
        Self {
            table,
            checksums,
            damaged: BTreeMap::new(),
            condition,
        }
    }

    /// What was found so far.
    pub(super) fn condition(&self) -> Condition {
        self.condition
    }

    /// Returns the rows that are no entries. A damaged one is replaced by its copy.
    pub(super) fn verify_others(&mut self, originals: Rows) -> Rows {
        let mut copies = std::mem::take(&mut self.checksums.copies);
        let originals: BTreeMap<Bytes, Bytes> = originals.into_iter().collect();
        if self.condition == Condition::Incomplete {
            // A later copy may be lost.
            copies.retain(|key, value| originals.get(key) == Some(value));
        } else if copies.len() < originals.len() {
            self.condition = Condition::Incomplete;
        } else if copies != originals {
            self.condition = Condition::Damaged;
        }
        copies.into_iter().collect()
    }

    /// Returns the row if it is an entry that matches its checksum.
    pub(super) fn verify_entry(&mut self, key: Bytes, value: Bytes) -> Option<(Bytes, Bytes)> {
        locate(self.table, &key)?;
        let crc = row_crc(&key, &value);
        if self.checksums.take_matching(&key, crc) {
            return Some((key, value));
        }
        self.damaged.insert(key, value);
        None
    }

    /// Returns the row keys of the entries that have a checksum, and no matching row so far.
    pub(super) fn list_missed(&self) -> Vec<Bytes> {
        self.checksums.entries().map(|(key, _)| key).collect()
    }

    /// Returns [a row](damaged_row) for each entry that is lost, with its key if a checksum confirms that.
    /// An entry with a damaged row key is listed under both; the map knows which one it has.
    pub(super) fn list_lost(&mut self) -> Rows {
        let expected: BTreeSet<u32> = self.checksums.entries().map(|(_, sums)| sums.key).collect();
        let mut lost = BTreeMap::new();
        let mut confirmed = BTreeMap::new();
        for (row_key, value) in &self.damaged {
            let key = key_of_entry(value.clone());
            let key = key.filter(|key| expected.contains(&crc32fast::hash(key)));
            confirmed.extend(key.clone().map(|key| (crc32fast::hash(&key), key)));
            lost.insert(row_key.clone(), key);
        }
        for (row_key, sums) in self.checksums.entries() {
            let search = || search_key(self.damaged.get(&row_key)?, sums.key);
            let key = confirmed.get(&sums.key).cloned().or_else(search);
            lost.insert(row_key, key);
        }
        if !lost.is_empty() {
            self.condition = self.condition.max(Condition::Damaged);
        }
        let to_row = |(row_key, key): (Bytes, Option<Bytes>)| damaged_row(row_key, key.as_deref());
        lost.into_iter().filter_map(to_row).collect()
    }
}

/// Returns the key with this CRC, if it differs from the one in the row by a single bit.
fn search_key(value: &[u8], crc: u32) -> Option<Bytes> {
    let head = &value[..value.len().min(SEARCHED_BYTES)];
    let mut keys = flip_each_bit(head).filter_map(key_of_entry);
    keys.find(|key| crc32fast::hash(key) == crc)
}
