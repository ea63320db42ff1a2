//! The stored form of the checksums of a table.
//!
//! redb verifies its pages only when it opens a file, and gives a damaged page a new checksum when it
//! changes another row in it. So each row has a CRC-32 of its own, from its write until its read.
//!
//! ```text
//! key                                  value
//! 0x00, an entry's row key but its     for each entry of this block: the last byte of its row key,
//!       last byte                      the CRC of its row, the CRC of its key in the map
//! 0xff, the key of any other row       the CRC of that row, and a copy of its value
//! ```
//!
//! An entry can be fetched again, and the second CRC tells whether its key is still known. The other
//! rows describe this replica alone, and are few, so each has a copy.

use barrel_node::{Table, is_entry_key, key_of_entry};
use bytes::Bytes;
use redb::{ReadableTable, WriteTransaction};

use super::tables::{Change, Part, definition};

const BLOCK: u8 = 0x00;
const COPY: u8 = 0xff;

const CRC_BYTES: usize = 4;
const ITEM_BYTES: usize = 1 + 2 * CRC_BYTES;

type Checksums<'a> = redb::Table<'a, &'static [u8], &'static [u8]>;

/// The checksums of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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

/// A row of the table of checksums.
pub(super) enum Stored {
    /// The common part of the row keys, and the last byte and the checksums of each entry.
    Block(Bytes, Vec<(u8, EntrySums)>),
    /// A row that is no entry, and its CRC.
    Copy {
        key: Bytes,
        value: Bytes,
        crc: u32,
    },
    Malformed,
}

impl Stored {
    pub(super) fn decode(key: &Bytes, value: &Bytes) -> Self {
        match (key.first(), value.first_chunk()) {
            (Some(&BLOCK), _) => Self::Block(key.slice(1..), decode_block(value)),
            (Some(_), Some(crc)) => Self::Copy {
                key: key.slice(1..),
                value: value.slice(CRC_BYTES..),
                crc: u32::from_be_bytes(*crc),
            },
            _ => Self::Malformed,
        }
    }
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

/// Writes the checksums of changed rows.
pub(super) fn write(
    writing: &WriteTransaction,
    table: Table,
    changes: &[Change],
) -> Result<(), redb::Error> {
    write_with(writing, table, changes, EntrySums::of)
}

/// Like [`write`], with a function that gives the checksums of an entry.
pub(super) fn write_with(
    writing: &WriteTransaction,
    table: Table,
    changes: &[Change],
    mut sums_of: impl FnMut(&[u8], &Bytes) -> EntrySums,
) -> Result<(), redb::Error> {
    let mut checksums = writing.open_table(definition(&Part::Checksums.name(table)))?;
    let block_of =
        |(key, _): &Change<'_>| locate(table, key).map(|(block, _)| key.slice_ref(block));
    for run in changes.chunk_by(|one, other| block_of(one) == block_of(other)) {
        match block_of(&run[0]) {
            Some(block) => write_block(&mut checksums, &block, run, &mut sums_of)?,
            None => write_copies(&mut checksums, run)?,
        }
    }
    Ok(())
}

fn write_block(
    checksums: &mut Checksums,
    block: &[u8],
    changes: &[Change],
    sums_of: &mut impl FnMut(&[u8], &Bytes) -> EntrySums,
) -> Result<(), redb::Error> {
    let block_key = [&[BLOCK], block].concat();
    let stored = checksums.get(&*block_key)?;
    let mut items = stored.map_or_else(Vec::new, |stored| decode_block(stored.value()));
    for (key, value) in changes {
        let last = key[block.len()];
        let at = items.partition_point(|(other, _)| *other < last);
        let is_there = items.get(at).is_some_and(|(other, _)| *other == last);
        let replaced = at..at + usize::from(is_there);
        items.splice(replaced, value.map(|value| (last, sums_of(key, value))));
    }
    if items.is_empty() {
        checksums.remove(&*block_key)?;
    } else {
        checksums.insert(&*block_key, &*encode_block(&items))?;
    }
    Ok(())
}

fn write_copies(checksums: &mut Checksums, changes: &[Change]) -> Result<(), redb::Error> {
    for (key, value) in changes {
        let copy_key = [&[COPY], &key[..]].concat();
        match value {
            Some(value) => {
                let copy = [&row_crc(key, value).to_be_bytes(), &value[..]].concat();
                checksums.insert(&*copy_key, &*copy)?
            }
            None => checksums.remove(&*copy_key)?,
        };
    }
    Ok(())
}

fn encode_block(items: &[(u8, EntrySums)]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(items.len() * ITEM_BYTES);
    for (last, sums) in items {
        bytes.push(*last);
        bytes.extend_from_slice(&sums.row.to_be_bytes());
        bytes.extend_from_slice(&sums.key.to_be_bytes());
    }
    bytes
}

fn decode_block(bytes: &[u8]) -> Vec<(u8, EntrySums)> {
    let decode = |item: &[u8; ITEM_BYTES]| {
        let crc = |at: usize| u32::from_be_bytes(std::array::from_fn(|byte| item[at + byte]));
        let sums = EntrySums {
            row: crc(1),
            key: crc(1 + CRC_BYTES),
        };
        (item[0], sums)
    };
    bytes.as_chunks().0.iter().map(decode).collect()
}
