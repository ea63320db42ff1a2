//! Compares the rows of a table with their [checksums](super::checksums).
//!
//! The damage may be in a row, in its checksums, or in the key of either. So a row without matching
//! checksums is kept as a *stray*, and compared at the end with the checksums that no row has matched.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use barrel_node::{Table, damaged_row, key_of_entry};
use bytes::Bytes;
use redb::ReadTransaction;

use super::Rows;
use super::checksums::{EntrySums, Stored, locate, row_crc};
use super::scan::Scan;
use super::tables::Part;

/// A flipped bit in the key of an entry is searched in this many bytes of its row.
const SEARCHED_BYTES: usize = 512;

/// The checksums of one table, and the rows that have not matched them.
pub(super) struct Verifier {
    table: Table,
    /// The checksums that no entry has matched so far.
    blocks: BTreeMap<Bytes, VecDeque<(u8, EntrySums)>>,
    /// The copies whose CRC is right.
    copies: BTreeMap<Bytes, Bytes>,
    /// The key, the value and the CRC of the other ones.
    damaged_copies: Vec<(Bytes, Bytes, u32)>,
    strays: Rows,
    is_broken: bool,
    has_damage: bool,
    has_lost_others: bool,
}

impl Verifier {
    /// Reads the checksums, which take about ten bytes for each entry.
    pub(super) fn new(reading: &ReadTransaction, table: Table) -> Self {
        let mut verifier = Self {
            table,
            blocks: BTreeMap::new(),
            copies: BTreeMap::new(),
            damaged_copies: Vec::new(),
            strays: Rows::new(),
            is_broken: false,
            has_damage: false,
            has_lost_others: false,
        };
        let mut scan = Scan::new(reading, &Part::Checksums.name(table), Bound::Unbounded);
        for (key, value) in &mut scan {
            verifier.add_checksums(Stored::decode(&key, &value));
        }
        verifier.is_broken = scan.is_broken();
        verifier.has_damage |= scan.is_broken();
        verifier
    }

    fn add_checksums(&mut self, stored: Stored) {
        match stored {
            Stored::Block(block, items) => self.blocks.entry(block).or_default().extend(items),
            Stored::Copy { key, value, crc } if row_crc(&key, &value) == crc => {
                self.has_damage |= self.copies.insert(key, value).is_some();
            }
            Stored::Copy { key, value, crc } => {
                self.damaged_copies.push((key, value, crc));
                self.has_damage = true;
            }
            Stored::Malformed => self.has_damage = true,
        }
    }

    /// Whether checksums may have been skipped.
    pub(super) fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Whether anything has not matched. Final after [`Verifier::finish_entries`].
    pub(super) fn has_damage(&self) -> bool {
        self.has_damage
    }

    /// Whether [`Verifier::verify_others`] may have left out a row.
    pub(super) fn has_lost_others(&self) -> bool {
        self.has_lost_others
    }

    /// The verified copy of a row that is no entry.
    pub(super) fn copy_of(&self, key: &[u8]) -> Option<&Bytes> {
        self.copies.get(key)
    }

    /// The stored checksums of an entry.
    pub(super) fn sums_of(&self, key: &[u8]) -> Option<EntrySums> {
        let (block, last) = locate(self.table, key)?;
        let mut items = self.blocks.get(block)?.iter();
        items
            .find(|(other, _)| *other == last)
            .map(|(_, sums)| *sums)
    }

    /// Returns the rows that are no entries, each from its original or its copy. One that is damaged in
    /// both is left out.
    pub(super) fn verify_others(&mut self, originals: Rows) -> Rows {
        self.has_damage |= originals.len() != self.copies.len();
        let expected = originals
            .len()
            .max(self.copies.len() + self.damaged_copies.len());
        for (key, value) in originals {
            if self.copies.get(&key) == Some(&value) {
                continue;
            }
            self.has_damage = true;
            let crc = row_crc(&key, &value);
            let is_confirmed =
                |copy: &(Bytes, Bytes, u32)| copy.2 == crc || (&copy.0, &copy.1) == (&key, &value);
            if self.damaged_copies.iter().any(is_confirmed) {
                self.copies.insert(key, value);
            }
        }
        self.has_lost_others = self.copies.len() < expected;
        std::mem::take(&mut self.copies).into_iter().collect()
    }

    /// Returns the row if it is an entry that matches its checksum.
    pub(super) fn verify_entry(&mut self, key: Bytes, value: Bytes) -> Option<(Bytes, Bytes)> {
        let (block, last) = locate(self.table, &key)?;
        let wanted = (last, row_crc(&key, &value));
        // The entries come in the order of their checksums, so this is the first item.
        let matched = self.blocks.get_mut(block).and_then(|items| {
            let at = items
                .iter()
                .position(|(last, sums)| (*last, sums.row) == wanted)?;
            items.remove(at)
        });
        if matched.is_some() {
            return Some((key, value));
        }
        self.strays.push((key, value));
        None
    }

    /// Returns the strays that are intact, and [a row](damaged_row) for each entry that is lost.
    pub(super) fn finish_entries(&mut self) -> Rows {
        let mut unmatched = self.take_unmatched();
        let strays = std::mem::take(&mut self.strays);
        self.has_damage |= !unmatched.is_empty() || !strays.is_empty();
        let mut rows = Rows::new();
        let mut damaged = BTreeMap::new();
        for (row_key, value) in strays {
            if unmatched.remove(&EntrySums::of(&row_key, &value)).is_some() {
                rows.push((row_key, value));
            } else {
                damaged.insert(row_key, value);
            }
        }
        let lost = identify_lost(&unmatched, &damaged).into_iter();
        rows.extend(lost.filter_map(|(row_key, key)| damaged_row(row_key, key.as_deref())));
        rows
    }

    /// Returns the row key for each of the checksums that are left.
    fn take_unmatched(&mut self) -> BTreeMap<EntrySums, Bytes> {
        let mut unmatched = BTreeMap::new();
        for (block, items) in std::mem::take(&mut self.blocks) {
            for (last, sums) in items {
                unmatched.insert(sums, [&block[..], &[last]].concat().into());
            }
        }
        unmatched
    }
}

/// Returns the row key of each lost entry, with its key in the map if a checksum confirms that. If a row
/// and its checksums have different row keys, both are listed; the map knows which one it has.
fn identify_lost(
    unmatched: &BTreeMap<EntrySums, Bytes>,
    damaged: &BTreeMap<Bytes, Bytes>,
) -> BTreeMap<Bytes, Option<Bytes>> {
    let expected: BTreeSet<u32> = unmatched.keys().map(|sums| sums.key).collect();
    let mut lost = BTreeMap::new();
    let mut confirmed = BTreeMap::new();
    for (row_key, value) in damaged {
        let key = key_of_entry(value.clone());
        let key = key.filter(|key| expected.contains(&crc32fast::hash(key)));
        confirmed.extend(key.clone().map(|key| (crc32fast::hash(&key), key)));
        lost.insert(row_key.clone(), key);
    }
    for (sums, row_key) in unmatched {
        let search = || search_key(damaged.get(row_key)?, sums.key);
        let key = confirmed.get(&sums.key).cloned().or_else(search);
        lost.insert(row_key.clone(), key);
    }
    lost
}

/// Returns the key with this CRC, if it differs from the one in the row by a single bit.
fn search_key(value: &[u8], crc: u32) -> Option<Bytes> {
    let head = &value[..value.len().min(SEARCHED_BYTES)];
    (0..8 * head.len()).find_map(|bit| {
        let mut candidate = head.to_vec();
        candidate[bit / 8] ^= 1 << (bit % 8);
        key_of_entry(candidate.into()).filter(|key| crc32fast::hash(key) == crc)
    })
}
