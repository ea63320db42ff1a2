//! Reads all maps of the file, also if it cannot be written.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::Path;

use barrel_node::{Table, Topic};
use barrel_quic::util::panics::catch_panic;
use redb::backends::InMemoryBackend;
use redb::{Database, ReadableDatabase, StorageBackend, TableHandle};

use super::file::builder;
use super::{DiskError, PageSink, pages};

/// A file is copied into memory in blocks of this size.
const READ_BLOCK: usize = 1 << 20;

/// The maps that are not to be read.
pub(crate) struct Skipped {
    pub(crate) always: BTreeSet<Topic>,
    /// Earlier jobs read these, unless the file cannot be written.
    pub(crate) loading: BTreeSet<Topic>,
}

/// The maps of the file.
pub(crate) struct StoredMaps {
    /// All their pages were read.
    pub(crate) maps: Vec<Topic>,
    /// The disk thread accepts writes to these maps.
    pub(crate) is_writable: bool,
    /// Why entries may be missing.
    pub(crate) error: Option<DiskError>,
}

pub(super) fn read_maps(
    database: &Database,
    skipped: &BTreeSet<Topic>,
    sink: &mut PageSink,
) -> Result<Vec<Topic>, redb::Error> {
    let reading = database.begin_read()?;
    let maps = reading
        .list_tables()?
        .filter_map(|table| map_of(table.name()));
    let maps: Vec<Topic> = maps.filter(|map| !skipped.contains(map)).collect();
    for map in &maps {
        pages::read_table(database, Table::Map(*map), |rows| sink(*map, rows))?;
    }
    Ok(maps)
}

fn map_of(table: &str) -> Option<Topic> {
    let topic = Topic(u64::from_str_radix(table.strip_prefix("map ")?, 16).ok()?);
    topic.is_map().then_some(topic)
}

/// Reads the maps from a copy in memory, because redb writes when it verifies or repairs a file.
pub(super) fn read_copy(
    path: &Path,
    skipped: &BTreeSet<Topic>,
    sink: &mut PageSink,
) -> Result<Vec<Topic>, DiskError> {
    let copy = match copy_into_memory(path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(Vec::new());
        }
        copy => copy.map_err(|error| DiskError::io(path, &error))?,
    };
    let read = || read_maps(&builder().create_with_backend(copy)?, skipped, sink);
    catch_panic("disk", read)
        .map_err(|_| DiskError::Corrupt(path.into(), "it made redb panic".into()))?
        .map_err(|error| DiskError::from_redb(path, &error))
}

fn copy_into_memory(path: &Path) -> std::io::Result<InMemoryBackend> {
    let (mut file, copy) = (File::open(path)?, InMemoryBackend::new());
    copy.set_len(file.metadata()?.len())?;
    let (mut block, mut offset) = (vec![0; READ_BLOCK], 0);
    loop {
        let count = file.read(&mut block)?;
        if count == 0 {
            return Ok(copy);
        }
        copy.write(offset, &block[..count])?;
        offset += count as u64;
    }
}
