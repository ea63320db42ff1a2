//! Reads all maps of the file, also if it cannot be written.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::Path;

use barrel_node::{Table, Topic};
use barrel_quic::util::panics::catch_panic;
use redb::backends::InMemoryBackend;
use redb::{ReadTransaction, ReadableDatabase, StorageBackend};

use super::file::{WRONG_CHECKSUM, open_database};
use super::pages::{Condition, read_table};
use super::{DiskError, PageSink, tables};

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

/// Adds each map to `maps` when all its pages are read.
pub(super) fn read_maps(
    reading: &ReadTransaction,
    skipped: &BTreeSet<Topic>,
    sink: &mut PageSink,
    maps: &mut Vec<Topic>,
) -> Result<Condition, redb::Error> {
    let mut worst = Condition::Intact;
    for table in tables::list(reading)? {
        if let Table::Map(map) = table
            && map.is_map()
            && !skipped.contains(&map)
        {
            worst = worst.max(read_table(reading, table, |rows| sink(map, rows))?);
            maps.push(map);
        }
    }
    Ok(worst)
}

/// Reads the maps from a copy in memory, because redb writes when it verifies or repairs a file.
pub(super) fn read_copy(
    path: &Path,
    skipped: &BTreeSet<Topic>,
    sink: &mut PageSink,
    maps: &mut Vec<Topic>,
) -> Result<(), DiskError> {
    let copy = match copy_into_memory(path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(());
        }
        copy => copy.map_err(|error| DiskError::io(path, &error))?,
    };
    let read = || {
        let database = open_database(copy)?;
        read_maps(&database.begin_read()?, skipped, sink, maps)
    };
    match catch_panic("disk", read) {
        Ok(Ok(Condition::Intact | Condition::Damaged)) => Ok(()),
        Ok(Ok(Condition::Incomplete)) => {
            Err(DiskError::Corrupt(path.into(), WRONG_CHECKSUM.into()))
        }
        Ok(Err(error)) => Err(DiskError::from_redb(path, &error)),
        Err(_) => Err(DiskError::Corrupt(path.into(), "it made redb panic".into())),
    }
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
