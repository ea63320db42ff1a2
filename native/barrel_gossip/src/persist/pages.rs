//! Reads a table in pages, so that its rows are never in memory all at once.

use std::ops::{Bound, ControlFlow};

use barrel_node::Table;
use bytes::BytesMut;
use redb::{Database, ReadableDatabase, TableError};

use super::Rows;
use super::file::{ages_name, definition, name};

/// The keys and values of one page. The node thread needs a few milliseconds for them. They share one
/// allocation, because small ones that another thread frees would stay in the heap of the disk thread.
const PAGE_BYTES: usize = 128 << 10;

/// The keys of the entries of a map are below this one.
const AFTER_ENTRIES: &[u8] = &[1];

/// Passes the rows of a table to `take`, until that breaks. The entries of a map come last.
pub(super) fn read_table(
    database: &Database,
    table: Table,
    mut take: impl FnMut(Rows) -> ControlFlow<()>,
) -> Result<(), redb::Error> {
    use Bound::{Excluded, Included, Unbounded};
    let parts = [
        (name(table), (Included(AFTER_ENTRIES), Unbounded)),
        (ages_name(table), (Unbounded, Unbounded)),
        (name(table), (Unbounded, Excluded(AFTER_ENTRIES))),
    ];
    let reading = database.begin_read()?;
    let mut block = BytesMut::new();
    let mut page = Rows::new();
    for (name, keys) in parts {
        let table = match reading.open_table(definition(&name)) {
            Err(TableError::TableDoesNotExist(_)) => continue,
            table => table?,
        };
        for row in table.range::<&[u8]>(keys)? {
            let (key, value) = row?;
            if block.capacity() < key.value().len() + value.value().len() {
                if !page.is_empty() && take(std::mem::take(&mut page)).is_break() {
                    return Ok(());
                }
                block = BytesMut::with_capacity(PAGE_BYTES);
            }
            block.extend_from_slice(key.value());
            let key = block.split().freeze();
            block.extend_from_slice(value.value());
            page.push((key, block.split().freeze()));
        }
    }
    if !page.is_empty() {
        let _ = take(page);
    }
    Ok(())
}
