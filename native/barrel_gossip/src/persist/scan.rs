//! Reads the rows of a table of redb, also if some of its pages are damaged.

use std::cell::Cell;
use std::ops::Bound;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

use bytes::{Bytes, BytesMut};
use redb::{OwnedRange, ReadOnlyTable, ReadTransaction, ReadableTableMetadata, TableError};

use super::pages::PAGE_BYTES;
use super::tables::definition;

type Key = &'static [u8];

/// The rows up to the first page that cannot be read. The caller finds later rows by their keys.
/// An error of the operating system counts as such a page, so the caller must ask the file for one.
pub(super) struct Scan {
    table: Option<ReadOnlyTable<Key, Key>>,
    range: Option<OwnedRange<Key, Key>>,
    /// Set by the first error.
    is_broken: bool,
    /// The rows share allocations, because small ones that another thread frees would stay in the heap
    /// of the disk thread.
    buffer: BytesMut,
}

impl Scan {
    /// Begins at `from`. A table that does not exist has no rows.
    pub(super) fn new(reading: &ReadTransaction, name: &str, from: Bound<&'static [u8]>) -> Self {
        let table = attempt(|| match reading.open_table(definition(name)) {
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            table => Ok(Some(table?)),
        });
        let mut scan = Self {
            is_broken: table.is_none(),
            table: table.flatten(),
            range: None,
            buffer: BytesMut::new(),
        };
        if let Some(table) = &scan.table {
            scan.range = attempt(|| Ok(table.range_owned((from, Bound::Unbounded))?));
            scan.is_broken = scan.range.is_none();
        }
        scan
    }

    /// Whether rows may have been skipped.
    pub(super) fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// The number of rows that the table claims to have.
    pub(super) fn claimed_len(&self) -> u64 {
        let len = attempt(|| Ok(self.table.as_ref().map(ReadOnlyTable::len).transpose()?));
        len.flatten().unwrap_or(0)
    }

    /// Returns the value of a row, unless it is missing or its page cannot be read.
    pub(super) fn get(&self, key: &[u8]) -> Option<Bytes> {
        let table = self.table.as_ref()?;
        attempt(|| {
            let row = table.get_owned(key)?;
            Ok(row.map(|value| Bytes::copy_from_slice(value.value())))
        })?
    }

    fn read_row(&mut self) -> Result<Option<(Bytes, Bytes)>, redb::Error> {
        let row = self.range.as_mut().and_then(Iterator::next);
        let Some((key, value)) = row.transpose()? else {
            return Ok(None);
        };
        let (key, value) = (key.value(), value.value());
        if self.buffer.capacity() < key.len() + value.len() {
            self.buffer = BytesMut::with_capacity(PAGE_BYTES);
        }
        self.buffer.extend_from_slice(key);
        let key = self.buffer.split().freeze();
        self.buffer.extend_from_slice(value);
        Ok(Some((key, self.buffer.split().freeze())))
    }
}

impl Iterator for Scan {
    type Item = (Bytes, Bytes);

    fn next(&mut self) -> Option<Self::Item> {
        let row = attempt(|| self.read_row());
        if row.is_none() {
            self.is_broken = true;
            self.range = None;
        }
        row.flatten()
    }
}

thread_local! {
    static IS_ATTEMPTING: Cell<bool> = const { Cell::new(false) };
}

/// redb may panic on a damaged page, once for each key in it. That is no bug, so it is neither logged
/// nor printed.
pub(super) fn attempt<T>(read: impl FnOnce() -> Result<T, redb::Error>) -> Option<T> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !IS_ATTEMPTING.get() {
                print(info);
            }
        }));
    });
    let was_attempting = IS_ATTEMPTING.replace(true);
    let result = panic::catch_unwind(AssertUnwindSafe(read));
    IS_ATTEMPTING.set(was_attempting);
    result.ok()?.ok()
}
