//! Looks into a store file that this node does not have open, without changing it.

use std::fs;
use std::path::Path;

use barrel_node::{Table, Topic, is_entry_key};
use barrel_quic::util::panics::catch_panic;
use redb::backends::InMemoryBackend;
use redb::{Builder, DatabaseError, ReadableDatabase, ReadableTable, StorageBackend, TableError};

use super::FILE;
use super::tables::{self, Part, definition};

/// The file of a killed node needs a repair, which is made on a copy in memory. A file without
/// entries is far smaller than this.
const MAX_REPAIRED: u64 = 32 << 20;

/// Whether a node has the file open.
pub(crate) fn is_open(path: &Path) -> bool {
    let opened = catch_panic("disk", || Builder::new().open_read_only(path));
    matches!(opened, Ok(Err(DatabaseError::DatabaseAlreadyOpen)))
}

/// Whether a map other than `ignored` has entries. A file that cannot be read may have some.
pub(crate) fn may_have_entries(path: &Path, ignored: Topic) -> bool {
    if !path.exists() {
        return false;
    }
    let found = catch_panic("disk", || search_file(path, |map| map != ignored));
    !matches!(found, Ok(Ok(false)))
}

/// Whether a map is known to have entries in the store file of `dir`.
#[must_use]
pub fn has_entries(dir: &Path, map: Topic) -> bool {
    let path = dir.join(FILE);
    let found = catch_panic("disk", || search_file(&path, |other| other == map));
    matches!(found, Ok(Ok(true)))
}

fn search_file(path: &Path, is_wanted: impl Fn(Topic) -> bool) -> Result<bool, redb::Error> {
    match Builder::new().open_read_only(path) {
        Err(DatabaseError::RepairAborted) if fs::metadata(path)?.len() <= MAX_REPAIRED => {
            let (bytes, copy) = (fs::read(path)?, InMemoryBackend::new());
            copy.set_len(bytes.len() as u64)?;
            copy.write(0, &bytes)?;
            search_tables(&Builder::new().create_with_backend(copy)?, is_wanted)
        }
        opened => search_tables(&opened?, is_wanted),
    }
}

fn search_tables(
    database: &impl ReadableDatabase,
    is_wanted: impl Fn(Topic) -> bool,
) -> Result<bool, redb::Error> {
    let reading = database.begin_read()?;
    for table in tables::list(&reading)? {
        if !matches!(table, Table::Map(map) if is_wanted(map)) {
            continue;
        }
        let rows = match reading.open_table(definition(&Part::Main.name(table))) {
            Err(TableError::TableDoesNotExist(_)) => continue,
            rows => rows?,
        };
        let first = rows.first()?;
        if first.is_some_and(|(key, _)| is_entry_key(key.value())) {
            return Ok(true);
        }
    }
    Ok(false)
}
