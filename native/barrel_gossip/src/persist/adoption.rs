//! Gives checksums to the rows that a version without checksums has written. This is the step of the
//! migration that runs when the file is opened, because a backup can replace it at any time.
//!
//! Every version writes its incarnation before anything else. So if that row differs from its copy, such
//! a version has had the file last.

use std::ops::Bound;

use barrel_node::{Table, as_parked};
use bytes::Bytes;
use redb::{Database, ReadTransaction, ReadableDatabase, TableHandle, WriteTransaction};

use super::checksums::{Checksums, EntrySums, locate, row_crc};
use super::journal;
use super::pages::read_others;
use super::peers::INCARNATION;
use super::scan::Scan;
use super::tables::{self, Part};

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
    let suffix = Part::Tail.suffix();
    if !names.iter().any(|table| table.name().ends_with(suffix)) {
        return Ok(!names.is_empty());
    }
    let rows = read_others(reading, Table::Node);
    let (checksums, _) = journal::read(reading, Table::Node);
    let incarnation = rows.iter().find(|(key, _)| key == INCARNATION);
    Ok(incarnation.is_some_and(|(key, value)| checksums.copies.get(key) != Some(value)))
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
    let (mut earlier, _) = journal::read(reading, table);
    let mut checksums = Checksums::new(table);
    for part in Part::WITH_ROWS {
        let mut scan = Scan::new(reading, &part.name(table), Bound::Unbounded);
        for (key, value) in &mut scan {
            if let Some((block, last)) = locate(table, &key) {
                let sums = choose_sums(earlier.take_if(&key, |_| true), &key, &value);
                checksums.insert(block, [(last, sums)]);
            } else {
                checksums.copies.insert(key, value);
            }
        }
        if scan.is_broken() {
            return Err(redb::Error::Corrupted(format!(
                "the table {main} is incomplete"
            )));
        }
    }
    journal::rewrite(writing, table, &checksums)
}

/// No version changes the row of an entry, except when it ends its parking. So one that differs from
/// its earlier checksums is damaged, and keeps them.
fn choose_sums(earlier: Option<EntrySums>, key: &[u8], value: &Bytes) -> EntrySums {
    match earlier {
        Some(earlier) if earlier.row != row_crc(key, &as_parked(value)) => earlier,
        _ => EntrySums::of(key, value),
    }
}
