//! Tells the directory of a node from a copy that a release has carried to another machine.
//!
//! A directory inside a release records its own time of creation, which no copy shares.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use barrel_quic::util::fsutil::{self, FileFault};

const ORIGIN_FILE: &str = "node.origin";

/// Records that a node uses the directory where it is now.
///
/// # Errors
/// The directory does not exist, or cannot be written.
pub fn record_origin(dir: &Path) -> Result<(), FileFault> {
    let identity = identify(dir).map_err(FileFault::io("look at", dir))?;
    if fs::read_to_string(dir.join(ORIGIN_FILE)).is_ok_and(|recorded| recorded == identity) {
        return Ok(());
    }
    fsutil::write_atomic(dir, ORIGIN_FILE, identity.as_bytes(), 0o600)
}

/// Whether the directory was last used in a release somewhere else.
pub(super) fn is_copy(dir: &Path) -> bool {
    match (fs::read_to_string(dir.join(ORIGIN_FILE)), identify(dir)) {
        (Ok(recorded), Ok(identity)) => recorded != identity,
        _ => false,
    }
}

/// A file system without times of creation gives the inode.
fn identify(dir: &Path) -> std::io::Result<String> {
    let metadata = fs::metadata(dir)?;
    let created = metadata.created().ok();
    Ok(
        match created.and_then(|time| time.duration_since(UNIX_EPOCH).ok()) {
            Some(time) => format!("created {}\n", time.as_nanos()),
            None => format!("inode {}\n", metadata.ino()),
        },
    )
}
