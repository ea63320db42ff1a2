//! Copies the verified rows of a damaged file into a new one.

use std::ops::ControlFlow;
use std::path::Path;

use barrel_node::Table;
use redb::{Builder, ConcurrencyMode, Database, ReadOnlyDatabase, ReadableDatabase};

use super::pages::{Condition, read_table};
use super::scan::attempt;
use super::storage::FileMonitor;
use super::tables::{self, Change};

/// Copies each table as [`read_table`] gives it, and leaves out one that cannot be read. Returns the
/// condition of the worst one.
///
/// # Errors
/// An error of the operating system, in either file.
pub(super) fn copy_verified(damaged: &Path, new: &Database) -> Result<Condition, redb::Error> {
    let Some(listed) = read_unverified(damaged, |old| tables::list(&old.begin_read()?))? else {
        return Ok(Condition::Incomplete);
    };
    let mut worst = Condition::Intact;
    for table in listed {
        worst = worst.max(copy_table(damaged, new, table)?);
    }
    Ok(worst)
}

/// Opens the damaged file anew, because redb refuses all reads after some errors.
fn copy_table(damaged: &Path, new: &Database, table: Table) -> Result<Condition, redb::Error> {
    let writing = tables::begin_write(new)?;
    let mut written = Ok(());
    let read = read_unverified(damaged, |old| {
        read_table(&old.begin_read()?, table, |rows| {
            let changes: Vec<Change> = rows.iter().map(|(key, value)| (key, Some(value))).collect();
            written = tables::write(&writing, table, &changes);
            match written {
                Ok(()) => ControlFlow::Continue(()),
                Err(_) => ControlFlow::Break(()),
            }
        })
    })?;
    written?;
    match read {
        Some(_) => writing.commit()?,
        None => writing.abort()?,
    }
    Ok(read.unwrap_or(Condition::Incomplete))
}

/// Returns `None` if the content of the file makes `reader` fail.
///
/// Only in this mode redb opens a file without verifying or repairing it.
fn read_unverified<T>(
    path: &Path,
    reader: impl FnOnce(&ReadOnlyDatabase) -> Result<T, redb::Error>,
) -> Result<Option<T>, redb::Error> {
    let (monitor, storage) = FileMonitor::open(path)?;
    let read = attempt(|| {
        let mut builder = Builder::new();
        builder.set_cache_size(super::file::CACHE);
        builder.set_concurrency_mode(ConcurrencyMode::SingleWriter);
        reader(&builder.open_read_only_with_backend(storage.without_recovery())?)
    });
    match monitor.system_error() {
        Some(error) => Err(error.into()),
        None => Ok(read),
    }
}
