//! The directory of the setting `node_dir`, which holds the files of a node under any name.
//!
//! ```text
//! <dir>/keys, quic, maps   as in data/<node>
//! <dir>/node.name          the name under which the directory was last opened, as one line
//! <dir>/node.lock          locked by the process that has opened the directory
//! <dir>/node.reserve-<n>   room for a change of the name on a full disk
//! ```
//!
//! `survey` finds the directories of other names, `origin` rules out those that came with a release,
//! `intake` moves one of them here, and `naming` handles a change of the name. All functions block on the disk.

mod error;
mod intake;
mod naming;
mod origin;
mod reserve;
mod survey;
#[cfg(test)]
mod tests;

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use barrel_quic::identity::name::NodeName;
use barrel_quic::util::fsutil::{DirLock, FileFault};
use parking_lot::Mutex;

pub use self::error::NodeDirError;
pub use self::origin::record_origin;
pub use self::survey::{Unused, find_unused};
pub use crate::persist::inspect::has_entries;

const KEYS: &str = "keys";
const MAPS: &str = "maps";
const NAME_FILE: &str = "node.name";
const LOCK_FILE: &str = "node.lock";

/// Guards the directory that this process has opened. The lock outlives an endpoint, because the
/// application keeps using the directory while its endpoint is reopened.
static LOCKED: Mutex<Option<(PathBuf, DirLock)>> = Mutex::new(None);

/// The arguments of [`open`].
#[derive(Clone, Copy, Debug)]
pub struct Settings<'a> {
    /// The value of `node_dir`.
    pub dir: &'a Path,
    /// The parent of the directories that are named after their nodes.
    pub data_dir: &'a Path,
    /// The present name of the node.
    pub name: &'a NodeName,
    /// The node uses the key in the directory, and none of the operator.
    pub owns_key: bool,
    /// Peers may have pinned the key of this node.
    pub is_pinned: bool,
}

/// What [`open`] has changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Opened {
    /// The directory that was taken in.
    pub moved_from: Option<PathBuf>,
    /// The name at the previous start, if it differs.
    pub former_name: Option<NodeName>,
}

/// Creates the directory and locks it, until this process ends or opens another one. An empty
/// directory takes in the earlier directory of the node. A directory that denies writes is no error
/// unless it needs a change, because containers often have a read-only root.
///
/// # Errors
/// The node must not start. No data is lost, and the call can be repeated.
pub fn open(settings: Settings<'_>) -> Result<Opened, NodeDirError> {
    let mut locked = LOCKED.lock();
    match lock(settings.dir, &mut locked) {
        Err(FileFault::Locked { .. }) => {
            let holder = naming::stored_name(settings.dir).ok().flatten();
            let dir = settings.dir.into();
            return Err(NodeDirError::InUse { dir, holder });
        }
        Err(fault) if !fault.is_denied() => return Err(fault.into()),
        _ => {}
    }
    let mut moved_from = intake::resume(settings.dir)?;
    if let Some(source) = survey::choose_source(settings)? {
        intake::take_in(&source, settings.dir)?;
        moved_from = Some(source);
    }
    let former_name = reserve::with_room(settings.dir, || naming::apply_name(settings))?;
    Ok(Opened {
        moved_from,
        former_name,
    })
}

/// The mode of an existing directory is not checked: the root of a volume often has 0777.
fn lock(dir: &Path, locked: &mut Option<(PathBuf, DirLock)>) -> Result<(), FileFault> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(FileFault::io("create directory", dir))?;
    let path = fs::canonicalize(dir).map_err(FileFault::io("look at", dir))?;
    if locked.as_ref().is_none_or(|(held, _)| *held != path) {
        let lock = DirLock::take_file(path.join(LOCK_FILE), Duration::ZERO)?;
        *locked = Some((path, lock));
    }
    Ok(())
}

/// The paths in a directory, sorted.
fn list(dir: &Path) -> Result<Vec<PathBuf>, FileFault> {
    let entries = fs::read_dir(dir).map_err(FileFault::io("read", dir))?;
    let paths: Result<Vec<_>, _> = entries.map(|entry| Ok(entry?.path())).collect();
    let mut paths = paths.map_err(FileFault::io("read", dir))?;
    paths.sort();
    Ok(paths)
}

/// The node that a directory is named after. A VM without a name is no node.
fn name_in_path(dir: &Path) -> Option<NodeName> {
    let name = NodeName::parse(dir.file_name()?.to_str()?).ok()?;
    (name.as_str() != "nonode@nohost").then_some(name)
}
