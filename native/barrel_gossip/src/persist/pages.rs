//! Reads the verified rows of a table in pages, so that they are never in memory all at once.

use std::ops::{Bound, ControlFlow};

use barrel_node::Table;
use bytes::Bytes;
use redb::ReadTransaction;

use super::Rows;
use super::checksums::locate;
use super::scan::Scan;
use super::tables::Part;
use super::verify::Verifier;

/// The keys and values of one page. The node thread needs a few milliseconds for them.
pub(super) const PAGE_BYTES: usize = 128 << 10;

/// The keys of the entries of a map are below this one.
const AFTER_ENTRIES: &[u8] = &[1];

/// What a read has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Condition {
    Intact,
    /// The file must be [salvaged](super::salvage). The rows name each entry that is lost.
    Damaged,
    /// Likewise, but a map has also lost other rows.
    Incomplete,
}

/// Passes the rows of a table to `take`, until that breaks. The entries of a map come after its logs.
/// A damaged entry is replaced by [a row that says so](barrel_node::damaged_row).
///
/// # Errors
/// Neither the entries nor their checksums are complete, so it is unknown what is missing.
pub(super) fn read_table(
    reading: &ReadTransaction,
    table: Table,
    take: impl FnMut(Rows) -> ControlFlow<()>,
) -> Result<Condition, redb::Error> {
    let mut verifier = Verifier::new(reading, table);
    let others = verifier.verify_others(read_others(reading, table));
    let mut scan = Scan::new(reading, &Part::Main.name(table), Bound::Unbounded);
    let entries = (&mut scan).filter_map(|(key, value)| verifier.verify_entry(key, value));
    let mut pages = Pages::new(take);
    if pages.add(others.into_iter().chain(entries)).is_break() {
        return Ok(Condition::Intact);
    }
    if scan.is_broken() && verifier.condition() == Condition::Incomplete {
        let name = Part::Main.name(table);
        return Err(redb::Error::Corrupted(format!(
            "the table {name} is incomplete"
        )));
    }
    let missed = verifier.list_missed();
    let is_short = scan.is_broken() || !missed.is_empty();
    let found = missed.into_iter().filter_map(|key| {
        let value = scan.get(&key)?;
        verifier.verify_entry(key, value)
    });
    if pages.add(found).is_continue() && pages.add(verifier.list_lost()).is_continue() {
        let _ = pages.flush();
    }
    Ok(match (verifier.condition(), table) {
        (Condition::Intact, _) if is_short => Condition::Damaged,
        (Condition::Incomplete, Table::Node | Table::Peers) => Condition::Damaged,
        (condition, _) => condition,
    })
}

/// Returns the unverified rows that are no entries.
pub(super) fn read_others(reading: &ReadTransaction, table: Table) -> Rows {
    let from = match table {
        Table::Map(_) => Bound::Included(AFTER_ENTRIES),
        Table::Node | Table::Peers => Bound::Unbounded,
    };
    let scans = Part::WITH_ROWS.map(|part| Scan::new(reading, &part.name(table), from));
    let rows = scans.into_iter().flatten();
    rows.filter(|(key, _)| locate(table, key).is_none())
        .collect()
}

/// Groups rows into pages of about [`PAGE_BYTES`].
struct Pages<F> {
    take: F,
    page: Rows,
    bytes: usize,
}

impl<F: FnMut(Rows) -> ControlFlow<()>> Pages<F> {
    fn new(take: F) -> Self {
        Self {
            take,
            page: Rows::new(),
            bytes: 0,
        }
    }

    fn add(&mut self, rows: impl IntoIterator<Item = (Bytes, Bytes)>) -> ControlFlow<()> {
        for (key, value) in rows {
            self.bytes += key.len() + value.len();
            self.page.push((key, value));
            if self.bytes >= PAGE_BYTES {
                self.flush()?;
            }
        }
        ControlFlow::Continue(())
    }

    fn flush(&mut self) -> ControlFlow<()> {
        self.bytes = 0;
        if self.page.is_empty() {
            return ControlFlow::Continue(());
        }
        (self.take)(std::mem::take(&mut self.page))
    }
}
