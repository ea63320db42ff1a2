//! Keeps a few blocks and inodes for a change of the name.
//!
//! A container often restarts under another name. The node must store that name before it starts,
//! also if its volume has filled up.

use std::fs;
use std::path::{Path, PathBuf};

use super::NodeDirError;

/// A change creates two directories and a file, and may extend a directory.
const FILES: usize = 4;
/// The block size of common file systems.
const BLOCK: usize = 4096;

/// Runs `change`, and runs it again without the reserve if the disk is full. Then reserves as much
/// as the disk allows.
pub(super) fn with_room<T>(
    dir: &Path,
    change: impl Fn() -> Result<T, NodeDirError>,
) -> Result<T, NodeDirError> {
    let changed = match change() {
        Err(NodeDirError::File(fault)) if fault.is_full() => {
            for path in paths(dir) {
                // The second attempt reports a lack of room.
                let _ = fs::remove_file(path);
            }
            change()?
        }
        result => result?,
    };
    for path in paths(dir).filter(|path| !path.exists()) {
        if fs::write(&path, [0xff; BLOCK]).is_err() {
            // The next start tries again.
            let _ = fs::remove_file(path);
        }
    }
    Ok(changed)
}

fn paths(dir: &Path) -> impl Iterator<Item = PathBuf> {
    (0..FILES).map(|number| dir.join(format!("node.reserve-{number}")))
}
