//! Gives checksums to the rows that a version without checksums has written, before an upgrade or
//! during a rollback.
//!
//! Every version writes its incarnation before anything else. So if that row differs from its copy, such
//! a version has had the file last.

use std::ops::Bound;

use barrel_node::{Table, as_parked};
use bytes::Bytes;
use redb::{Database, ReadTransaction, ReadableDatabase, TableHandle, WriteTransaction};

use super::checksums::{self, EntrySums, row_crc};
use super::pages::read_others;
use super::peers::INCARNATION;
use super::scan::Scan;
use super::tables::{self, Change, Part, definition};
use super::verify::Verifier;

/// The rows that are in memory at once.
const BATCH: usize = 1024;

/// Writes all checksums anew if the file needs that. redb must have verified its pages.
pub(super) fn adopt_rows(database: &Database) -> Result<(), redb::Error> {
    let reading = database.begin_read()?;
    if !lacks_checksums(&reading)? {
        return Ok(());
    }
    let writing = tables::begin_write(database)?;
    for table in tables::list(&reading)? {
        adopt_table(&reading, &writing, table)?;
    }
    writing.commit()?;
    Ok(())
}

fn lacks_checksums(reading: &ReadTransaction) -> Result<bool, redb::Error> {
    let names: Vec<_> = reading.list_tables()?.collect();
    let suffix = Part::Checksums.suffix();
    if !names.iter().any(|table| table.name().ends_with(suffix)) {
        return Ok(!names.is_empty());
    }
    let rows = read_others(reading, Table::Node);
    let verifier = Verifier::new(reading, Table::Node);
    let incarnation = rows.iter().find(|(key, _)| key == INCARNATION);
    Ok(incarnation.is_some_and(|(key, value)| verifier.copy_of(key) != Some(value)))
}

fn adopt_table(
    reading: &ReadTransaction,
    writing: &WriteTransaction,
    table: Table,
) -> Result<(), redb::Error> {
    let main = Part::Main.name(table);
    if !reading.list_tables()?.any(|other| other.name() == main) {
        // The other version has deleted the parts that it knows.
        return tables::delete(writing, table);
    }
    let earlier = Verifier::new(reading, table);
    writing.delete_table(definition(&Part::Checksums.name(table)))?;
    for part in Part::WITH_ROWS {
        let mut scan = Scan::new(reading, &part.name(table), Bound::Unbounded);
        loop {
            let rows: Vec<_> = (&mut scan).take(BATCH).collect();
            let changes: Vec<Change> = rows.iter().map(|(key, value)| (key, Some(value))).collect();
            let sums_of = |key: &[u8], value: &Bytes| choose_sums(earlier.sums_of(key), key, value);
            checksums::write_with(writing, table, &changes, sums_of)?;
            if rows.len() < BATCH {
                break;
            }
        }
        if scan.is_broken() {
            return Err(redb::Error::Corrupted(format!(
                "the table {main} is incomplete"
            )));
        }
    }
    Ok(())
}

/// No version changes the row of an entry, except when it ends its parking. So one that differs from
/// its earlier checksums is damaged, and keeps them.
fn choose_sums(earlier: Option<EntrySums>, key: &[u8], value: &Bytes) -> EntrySums {
    match earlier {
        Some(earlier) if earlier.row != row_crc(key, &as_parked(value)) => earlier,
        _ => EntrySums::of(key, value),
    }
}
