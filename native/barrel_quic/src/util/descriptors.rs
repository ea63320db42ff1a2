//! Leaves the last file descriptors of the process to the application.

use std::io;

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, rlim_t};

/// Half of these may still go to the watches of own sockets that are open already.
const RESERVE: rlim_t = 128;

/// Call it before opening descriptors that only make the node faster.
///
/// # Errors
/// `EMFILE` if the process is near its limit. Without `/proc`, only if the limit itself is tiny.
pub(crate) fn check_reserve() -> io::Result<()> {
    let (limit, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
    // The system assigns the lowest free number, so it has used all below one that is open.
    let is_open = |number| std::fs::symlink_metadata(format!("/proc/self/fd/{number}")).is_ok();
    if limit <= RESERVE || is_open(limit - RESERVE) {
        return Err(Errno::EMFILE.into());
    }
    Ok(())
}
