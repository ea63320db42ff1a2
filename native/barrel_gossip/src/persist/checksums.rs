//! The checksums of a table, and the records that change them.
//!
//! redb verifies its pages only when it opens a file, and gives a damaged page a new checksum when it
//! changes another row in it. So each entry has a CRC-32 of its own, from its write until its read. A second
//! one tells whether a damaged entry still has its key. The other rows describe this replica alone and
//! cannot be fetched again, so each has a copy.
//!
//! ```text
//! 0 entries   block, items        block: their row keys without the last byte
//!                                 item: that byte, CRC of the row, CRC of the key in the map
//! 1 copy      row key, value
//! 2 removal   row key             each field has its length first, in 4 bytes
//! ```

use std::collections::{BTreeMap, VecDeque};

use barrel_node::{Table, is_entry_key, key_of_entry};
use bytes::{Buf, BufMut, Bytes};

use super::tables::Change;

const ENTRIES: u8 = 0;
const COPY: u8 = 1;
const REMOVAL: u8 = 2;

const ITEM_BYTES: usize = 9;

/// The checksums of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntrySums {
    pub(super) row: u32,
    pub(super) key: u32,
}

impl EntrySums {
    pub(super) fn of(row_key: &[u8], value: &Bytes) -> Self {
        Self {
            row: row_crc(row_key, value),
            key: crc32fast::hash(&key_of_entry(value.clone()).unwrap_or_default()),
        }
    }
}

/// The last byte of a row key, and the checksums of that entry.
type Item = (u8, EntrySums);

/// The checksums of one table. They take about twelve bytes for each entry.
#[derive(Debug)]
pub(super) struct Checksums {
    table: Table,
    /// The items of each block, sorted.
    blocks: BTreeMap<Vec<u8>, VecDeque<Item>>,
    pub(super) copies: BTreeMap<Bytes, Bytes>,
}

impl Checksums {
    pub(super) fn new(table: Table) -> Self {
        Self {
            table,
            blocks: BTreeMap::new(),
            copies: BTreeMap::new(),
        }
    }

    /// Adds or replaces the checksums of an entry.
    pub(super) fn insert(&mut self, block: &[u8], added: impl IntoIterator<Item = Item>) {
        let items = self.blocks.entry(block.into()).or_default();
        for item in added {
            // Most items come in their order.
            if items.back().is_none_or(|(last, _)| *last < item.0) {
                items.push_back(item);
                continue;
            }
            match items.binary_search_by_key(&item.0, |(last, _)| *last) {
                Ok(at) => items[at] = item,
                Err(at) => items.insert(at, item),
            }
        }
    }

    /// Removes and returns the checksums of an entry, if `condition` accepts them.
    pub(super) fn take_if(
        &mut self,
        row_key: &[u8],
        condition: impl FnOnce(EntrySums) -> bool,
    ) -> Option<EntrySums> {
        let (block, last) = locate(self.table, row_key)?;
        let items = self.blocks.get_mut(block)?;
        let at = items.binary_search_by_key(&last, |(last, _)| *last).ok()?;
        let (_, sums) = condition(items[at].1).then(|| items.remove(at))??;
        if items.is_empty() {
            self.blocks.remove(block);
        }
        Some(sums)
    }

    /// Like [`Checksums::take_if`], but faster if this is the first entry, as when a table is read.
    pub(super) fn take_matching(&mut self, row_key: &[u8], crc: u32) -> bool {
        if let Some(mut first) = self.blocks.first_entry()
            && let Some((last, sums)) = first.get().front()
            && row_key.split_last() == Some((last, first.key()))
            && sums.row == crc
        {
            first.get_mut().pop_front();
            if first.get().is_empty() {
                first.remove();
            }
            return true;
        }
        self.take_if(row_key, |sums| sums.row == crc).is_some()
    }

    /// Iterates over the row keys of the entries, with their checksums.
    pub(super) fn entries(&self) -> impl Iterator<Item = (Bytes, EntrySums)> {
        self.blocks.iter().flat_map(|(block, items)| {
            let with_key = |(last, sums): &Item| ([&block[..], &[*last]].concat().into(), *sums);
            items.iter().map(with_key)
        })
    }

    /// Applies records. Returns `None` at the first malformed one.
    pub(super) fn apply(&mut self, mut records: Bytes) -> Option<()> {
        while let Ok(kind) = records.try_get_u8() {
            let key = take_field(&mut records)?;
            match kind {
                ENTRIES => {
                    let items = take_field(&mut records)?;
                    self.insert(&key, items.as_chunks().0.iter().map(decode_item));
                }
                COPY => {
                    self.copies.insert(key, take_field(&mut records)?);
                }
                REMOVAL => {
                    self.take_if(&key, |_| true);
                    self.copies.remove(&key);
                }
                _ => return None,
            }
        }
        Some(())
    }

    /// Returns the records that build these checksums.
    pub(super) fn to_records(&self) -> impl Iterator<Item = Vec<u8>> {
        let blocks = self.blocks.iter();
        let entries = blocks.map(|(block, items)| encode_entries(block, items.iter().copied()));
        let copies = self.copies.iter();
        entries.chain(copies.map(|(key, value)| encode(COPY, &[key, value])))
    }
}

/// Returns the records for changed rows.
pub(super) fn to_records<'a>(
    table: Table,
    changes: &'a [Change<'a>],
) -> impl Iterator<Item = Vec<u8>> {
    let block_of =
        move |(key, value): &Change<'a>| value.and(locate(table, key)).map(|(block, _)| block);
    let runs = changes
        .chunk_by(move |one, other| block_of(one).is_some() && block_of(one) == block_of(other));
    runs.map(move |run| match (block_of(&run[0]), run[0]) {
        (Some(block), _) => {
            let to_item =
                |(key, value): &Change| Some((key[block.len()], EntrySums::of(key, (*value)?)));
            encode_entries(block, run.iter().filter_map(to_item))
        }
        (None, (key, Some(value))) => encode(COPY, &[key, value]),
        (None, (key, None)) => encode(REMOVAL, &[key]),
    })
}

pub(super) fn row_crc(key: &[u8], value: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(value);
    hasher.finalize()
}

/// Splits the row key of an entry into its block and its last byte. Returns `None` for other rows.
pub(super) fn locate(table: Table, key: &[u8]) -> Option<(&[u8], u8)> {
    let (last, block) = key.split_last()?;
    (matches!(table, Table::Map(_)) && is_entry_key(key)).then_some((block, *last))
}

/// Iterates over the variants of `bytes` that differ in one bit.
pub(super) fn flip_each_bit(bytes: &[u8]) -> impl Iterator<Item = Bytes> {
    (0..8 * bytes.len()).map(|bit| {
        let mut variant = bytes.to_vec();
        variant[bit / 8] ^= 1 << (bit % 8);
        variant.into()
    })
}

fn encode(kind: u8, fields: &[&[u8]]) -> Vec<u8> {
    let mut record = vec![kind];
    for field in fields {
        // redb has no row above 3 GiB.
        record.put_u32(field.len() as u32);
        record.put_slice(field);
    }
    record
}

fn encode_entries(block: &[u8], items: impl Iterator<Item = Item>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (last, sums) in items {
        bytes.put_u8(last);
        bytes.put_u32(sums.row);
        bytes.put_u32(sums.key);
    }
    encode(ENTRIES, &[block, &bytes])
}

fn decode_item(item: &[u8; ITEM_BYTES]) -> Item {
    let mut crcs = &item[1..];
    let sums = EntrySums {
        row: crcs.get_u32(),
        key: crcs.get_u32(),
    };
    (item[0], sums)
}

fn take_field(records: &mut Bytes) -> Option<Bytes> {
    let length = usize::try_from(records.try_get_u32().ok()?).ok()?;
    (length <= records.len()).then(|| records.split_to(length))
}
