//! Stores the [checksums](super::checksums) of a table as a journal of records.
//!
//! The time of a transaction follows the number of pages that it changes. So new records go to the *tail*,
//! which is a table of one page. A full tail becomes a numbered *chunk*. The chunks are written anew when
//! their number has doubled. The tail and each chunk begin with a CRC-32 of their records.

use std::ops::Bound;

use barrel_node::Table;
use bytes::Bytes;
use redb::{ReadTransaction, ReadableTable, ReadableTableMetadata, WriteTransaction};

use super::checksums::{Checksums, flip_each_bit};
use super::pages::Condition;
use super::scan::Scan;
use super::tables::{Part, definition};

/// The rows of the table of the tail: its records, and the number of chunks after the last rewrite.
const TAIL: &[u8] = b"records";
const REWRITTEN: &[u8] = b"rewritten";

/// A chunk with this many bytes of records fits into one page of redb.
const CHUNK_BYTES: usize = 4000;

/// So that a small table is not written anew all the time.
const MIN_CHUNKS: u64 = 16;

/// A flipped bit is searched only in a chunk of this size, which takes up to a second.
const MAX_SEARCHED: usize = 4 * CHUNK_BYTES;

/// The most chunks that are looked up behind a damaged page, because their number may be damaged too.
/// A million entries have fewer than 5,000.
const MAX_LOOKED_UP: usize = 1 << 16;

/// Adds records.
///
/// # Errors
/// Also if the stored records are damaged, so that no write gives them a new CRC.
pub(super) fn append(
    writing: &WriteTransaction,
    table: Table,
    records: impl Iterator<Item = Vec<u8>>,
) -> Result<(), redb::Error> {
    let mut tail_table = writing.open_table(definition(&Part::Tail.name(table)))?;
    let tail = match tail_table.get(TAIL)? {
        Some(stored) => unseal(stored.value())
            .ok_or_else(|| damaged(table))?
            .to_vec(),
        None => Vec::new(),
    };
    let (chunks, tail) = pack(tail, records);
    tail_table.insert(TAIL, &*seal(&tail))?;
    if chunks.is_empty() {
        return Ok(());
    }
    let stored = tail_table.get(REWRITTEN)?;
    let rewritten = stored.and_then(|stored| stored.value().try_into().ok());
    let rewritten = rewritten.map_or(0, u64::from_be_bytes);
    drop(tail_table);
    let count = add_chunks(writing, table, &chunks)?;
    if count / 2 > rewritten.max(MIN_CHUNKS) {
        let mut checksums = replay_chunks(writing, table)?;
        checksums.apply(tail.into()).ok_or_else(|| damaged(table))?;
        rewrite(writing, table, &checksums)?;
    }
    Ok(())
}

/// Replaces all records.
pub(super) fn rewrite(
    writing: &WriteTransaction,
    table: Table,
    checksums: &Checksums,
) -> Result<(), redb::Error> {
    writing.delete_table(definition(&Part::Chunks.name(table)))?;
    let (chunks, tail) = pack(Vec::new(), checksums.to_records());
    let count = add_chunks(writing, table, &chunks)?;
    let mut tail_table = writing.open_table(definition(&Part::Tail.name(table)))?;
    tail_table.insert(TAIL, &*seal(&tail))?;
    tail_table.insert(REWRITTEN, &count.to_be_bytes()[..])?;
    Ok(())
}

/// Applies all records that can be read or repaired. [`Condition::Incomplete`] means that some are lost.
pub(super) fn read(reading: &ReadTransaction, table: Table) -> (Checksums, Condition) {
    let [mut chunks, mut tail] = [Part::Chunks, Part::Tail]
        .map(|part| Scan::new(reading, &part.name(table), Bound::Unbounded));
    let mut rows: Vec<Bytes> = (&mut chunks).map(|(_, stored)| stored).collect();
    if chunks.is_broken() {
        let later = (rows.len() as u64..chunks.claimed_len()).take(MAX_LOOKED_UP);
        rows.extend(later.filter_map(|number| chunks.get(&number.to_be_bytes())));
    }
    // The key of the tail may be damaged. It is the first row.
    rows.extend(tail.next().map(|(_, stored)| stored));
    let mut checksums = Checksums::new(table);
    let mut condition = Condition::Intact;
    if chunks.is_broken() || tail.is_broken() {
        condition = Condition::Incomplete;
    }
    for stored in rows {
        let (records, found) = match unseal(&stored) {
            Some(records) => (Some(stored.slice_ref(records)), Condition::Intact),
            None => (repair(&stored), Condition::Damaged),
        };
        let applied = records.and_then(|records| checksums.apply(records));
        condition = condition.max(applied.map_or(Condition::Incomplete, |()| found));
    }
    (checksums, condition)
}

/// Fills chunks with records, beginning with `tail`. Returns the full ones, and the rest.
fn pack(mut tail: Vec<u8>, records: impl Iterator<Item = Vec<u8>>) -> (Vec<Vec<u8>>, Vec<u8>) {
    let mut chunks = Vec::new();
    for record in records {
        if !tail.is_empty() && tail.len() + record.len() > CHUNK_BYTES {
            chunks.push(std::mem::take(&mut tail));
        }
        tail.extend(record);
    }
    (chunks, tail)
}

/// Returns the number of all chunks.
fn add_chunks(
    writing: &WriteTransaction,
    table: Table,
    chunks: &[Vec<u8>],
) -> Result<u64, redb::Error> {
    let mut stored = writing.open_table(definition(&Part::Chunks.name(table)))?;
    for chunk in chunks {
        let number = stored.len()?;
        stored.insert(&number.to_be_bytes()[..], &*seal(chunk))?;
    }
    Ok(stored.len()?)
}

fn replay_chunks(writing: &WriteTransaction, table: Table) -> Result<Checksums, redb::Error> {
    let mut checksums = Checksums::new(table);
    for row in writing
        .open_table(definition(&Part::Chunks.name(table)))?
        .iter()?
    {
        let records = unseal(row?.1.value()).map(Bytes::copy_from_slice);
        let applied = records.and_then(|records| checksums.apply(records));
        applied.ok_or_else(|| damaged(table))?;
    }
    Ok(checksums)
}

fn seal(records: &[u8]) -> Vec<u8> {
    [&crc32fast::hash(records).to_be_bytes(), records].concat()
}

fn unseal(stored: &[u8]) -> Option<&[u8]> {
    let (crc, records) = stored.split_first_chunk()?;
    (*crc == crc32fast::hash(records).to_be_bytes()).then_some(records)
}

/// Returns the records if a single bit has flipped. That would otherwise cost hundreds of entries.
fn repair(stored: &[u8]) -> Option<Bytes> {
    let searched = (stored.len() <= MAX_SEARCHED).then_some(stored)?;
    flip_each_bit(searched).find_map(|variant| unseal(&variant).map(Bytes::copy_from_slice))
}

fn damaged(table: Table) -> redb::Error {
    let name = Part::Main.name(table);
    redb::Error::Corrupted(format!("the checksums of the table {name} are damaged"))
}
