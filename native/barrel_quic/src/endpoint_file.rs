//! Endpoint files: how nodes of one user on one machine find each other.
//!
//! ```text
//! <dir>/<node>.endpoint    {"host", Port}.     one line
//! <dir>/.lock              held briefly while a node publishes
//! ```
//!
//! The file says where a node listens. An exclusive lock on it shows that the node is running,
//! because the operating system releases the lock however the process ends. A file without a lock
//! is stale. Short-lived tools leave one each, so every node removes stale files when it publishes
//! or renews. The lock is an `flock`, which belongs to the open file and is therefore also visible
//! to a lookup from the same process.
//!
//! ```text
//! publish   lock `.lock`; locked file of that name -> duplicate; write a
//!           temporary file, lock it, rename it; remove files without a lock;
//!           unlock `.lock`
//! look up   open, try a shared lock: refused = alive, granted = stale
//! renew     write the file again when it is gone, replaced or overwritten
//! release   remove the file if it is still ours; closing it drops the lock
//! ```
//!
//! The content is only a hint for dialling and authenticates nothing. But node names are claimed
//! here, so other users must not be able to write to the directory.

mod error;

use std::ffi::OsStr;
use std::fs::{self, File, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

pub use self::error::EndpointFileError;
use crate::identity::name::{HostName, NodeName};
use crate::util::fsutil::{self, DirLock, FileFault, LOCK_TIMEOUT, Temporary};

const SUFFIX: &str = ".endpoint";

/// Longest file that is read: a host of 255 bytes, a port and punctuation.
const MAX_FILE: u64 = 512;

/// Age at which [`EndpointFile::renew`] updates the file's modification time. Cleaners of temporary
/// directories remove files that have been unchanged for days.
const MAX_AGE: Duration = Duration::from_secs(3600);

/// How long [`EndpointFile::renew`] waits for the directory lock. It is short, because the renewal is
/// retried later and blocks a release.
const RENEWAL_LOCK_TIMEOUT: Duration = Duration::from_millis(200);

/// Maximum number of lookup attempts while the file keeps being replaced.
const MAX_LOOKUP_ATTEMPTS: usize = 4;

/// A published endpoint file, ours until this is dropped.
#[derive(Debug)]
pub struct EndpointFile {
    /// The open file holds the lock.
    file: File,
    dir: PathBuf,
    path: PathBuf,
    /// The published content.
    content: String,
}

/// What [`EndpointFile::renew`] found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The file was there, as it was published.
    Intact,
    /// The file was gone, or was not as published. It was written again.
    Restored,
}

/// A running node and where it listens.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    /// Its name.
    pub name: NodeName,
    /// Its host, a name or an IP address.
    pub host: String,
    /// Its port.
    pub port: u16,
}

/// Claims the name `node` in `dir` and publishes its host and port. Creates the directory if
/// needed. On an error, no endpoint file has changed.
pub fn publish(
    dir: &Path,
    node: &NodeName,
    host: &str,
    port: u16,
) -> Result<EndpointFile, EndpointFileError> {
    publish_within(dir, node, host, port, LOCK_TIMEOUT)
}

/// Like [`publish`], but waits at most `timeout` for the directory lock.
fn publish_within(
    dir: &Path,
    node: &NodeName,
    host: &str,
    port: u16,
    timeout: Duration,
) -> Result<EndpointFile, EndpointFileError> {
    if HostName::parse(host).is_err() {
        return Err(EndpointFileError::BadHost {
            host: host.to_owned(),
        });
    }
    // Check first, so that nothing is created behind a symbolic link.
    if !check_dir(dir)? {
        fsutil::ensure_dir(dir)?;
        check_dir(dir)?;
    }
    let _lock = DirLock::take_within(dir, timeout)?;
    let path = dir.join(file_name(node));
    if is_held(&path)? {
        return Err(EndpointFileError::DuplicateName { path });
    }
    let content = render(host, port);
    let file = write_locked(dir, &path, &content)?;
    for stale in stale_files(dir) {
        let _ = fs::remove_file(stale);
    }
    Ok(EndpointFile {
        file,
        dir: dir.into(),
        path,
        content,
    })
}

/// Returns the files of nodes that have ended, excluding files with any other fault. The result
/// stays valid only while the caller holds the directory lock.
fn stale_files(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter(|entry| node_of(&entry.file_name()).is_some())
        .map(|entry| entry.path())
        .filter(|path| matches!(read_endpoint(path), Err(EndpointFileError::Stale { .. })))
        .collect()
}

/// Atomically replaces `path` with a locked file. The caller holds the directory lock.
fn write_locked(dir: &Path, path: &Path, content: &str) -> Result<File, EndpointFileError> {
    let temporary = Temporary::write(dir, content.as_bytes(), 0o600)?;
    match temporary.file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            return Err(EndpointFileError::DuplicateName { path: path.into() });
        }
        Err(TryLockError::Error(e)) => return Err(FileFault::io("lock", path)(e).into()),
    }
    // No fsync: the file is stale after a power failure anyway.
    Ok(temporary.rename(path)?)
}

/// Returns the host and port of a running node.
pub fn lookup(dir: &Path, node: &NodeName) -> Result<(String, u16), EndpointFileError> {
    if !check_dir(dir)? {
        return Err(EndpointFileError::NotFound);
    }
    read_endpoint(&dir.join(file_name(node)))
}

/// Lists the running nodes, sorted by name. Skips stale, malformed and unrelated files.
pub fn list(dir: &Path) -> Result<Vec<Endpoint>, EndpointFileError> {
    if !check_dir(dir)? {
        return Ok(Vec::new());
    }
    let mut running = Vec::new();
    for entry in fs::read_dir(dir).map_err(FileFault::io("read", dir))? {
        let entry = entry.map_err(FileFault::io("read", dir))?;
        let Some(name) = node_of(&entry.file_name()) else {
            continue;
        };
        if let Ok((host, port)) = read_endpoint(&entry.path()) {
            running.push(Endpoint { name, host, port });
        }
    }
    running.sort();
    Ok(running)
}

impl EndpointFile {
    /// The published file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Restores the file if it or its directory was removed, replaced or overwritten. After an
    /// error the handle is unchanged and can be renewed later. [`EndpointFileError::DuplicateName`] means
    /// that another running process has taken the name.
    pub fn renew(&mut self) -> Result<Renewal, EndpointFileError> {
        if self.is_intact() {
            self.touch_if_old();
            self.remove_stale_files();
            return Ok(Renewal::Intact);
        }
        if !check_dir(&self.dir)? {
            fsutil::ensure_dir(&self.dir)?;
            check_dir(&self.dir)?;
        }
        let _lock = DirLock::take_within(&self.dir, RENEWAL_LOCK_TIMEOUT)?;
        // Ignore our own lock: the file may still be ours, but overwritten.
        if !self.is_ours() && is_held(&self.path)? {
            return Err(EndpointFileError::DuplicateName {
                path: self.path.clone(),
            });
        }
        self.file = write_locked(&self.dir, &self.path, &self.content)?;
        Ok(Renewal::Restored)
    }

    fn is_intact(&self) -> bool {
        self.is_ours()
            && read_endpoint(&self.path)
                .is_ok_and(|(host, port)| render(&host, port) == self.content)
    }

    /// Whether the name still leads to the file that this handle has locked.
    fn is_ours(&self) -> bool {
        let ours = self.file.metadata().map(|meta| (meta.dev(), meta.ino()));
        let there = fs::symlink_metadata(&self.path).map(|meta| (meta.dev(), meta.ino()));
        matches!((ours, there), (Ok(ours), Ok(there)) if ours == there)
    }

    fn touch_if_old(&self) {
        let now = SystemTime::now();
        let modified = self.file.metadata().and_then(|meta| meta.modified());
        let age = modified.map(|modified| now.duration_since(modified).unwrap_or_default());
        if age.is_ok_and(|age| age > MAX_AGE) {
            // If this fails, a cleaner may remove the file, and a later renewal restores it.
            let _ = self.file.set_modified(now);
        }
    }

    fn remove_stale_files(&self) {
        if stale_files(&self.dir).is_empty() {
            return;
        }
        // Scan again under the lock: a node may have published one of these names since.
        if let Ok(_lock) = DirLock::take_within(&self.dir, Duration::ZERO) {
            for stale in stale_files(&self.dir) {
                let _ = fs::remove_file(stale);
            }
        }
    }

    /// Withdraws the file. The same as dropping the handle.
    pub fn release(self) {}
}

impl Drop for EndpointFile {
    fn drop(&mut self) {
        // The directory lock prevents a publication between the check and the removal. Do not wait
        // for it, because this may run on a BEAM scheduler. That is safe: no other process
        // replaces our file while it exists and is locked.
        let _lock = DirLock::take_within(&self.dir, Duration::ZERO);
        if self.is_ours() {
            // If the removal fails, the file becomes stale when it is closed.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Checks the type, owner and mode of the directory. Returns `false` if it does not exist.
fn check_dir(dir: &Path) -> Result<bool, EndpointFileError> {
    let meta = match fs::symlink_metadata(dir) {
        Ok(meta) => meta,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(e) => return Err(FileFault::io("look at", dir)(e).into()),
    };
    if meta.is_symlink() {
        return Err(EndpointFileError::LinkedDirectory { dir: dir.into() });
    }
    if !meta.is_dir() {
        return Err(FileFault::NotADirectory { path: dir.into() }.into());
    }
    let own = fsutil::own_uid().map_err(FileFault::io("ask for the owner of", dir))?;
    if meta.uid() != own {
        return Err(EndpointFileError::ForeignDirectory {
            dir: dir.into(),
            owner: meta.uid(),
            own,
        });
    }
    if meta.mode() & 0o022 != 0 {
        return Err(EndpointFileError::OpenDirectory {
            dir: dir.into(),
            mode: meta.mode() & 0o7777,
        });
    }
    Ok(true)
}

/// Whether a running process holds the file. Uses a shared lock, so that concurrent lookups do
/// not mistake each other for the owner.
fn is_held(path: &Path) -> Result<bool, EndpointFileError> {
    match open(path)? {
        Some(file) => is_locked(&file, path),
        None => Ok(false),
    }
}

fn read_endpoint(path: &Path) -> Result<(String, u16), EndpointFileError> {
    for _ in 0..MAX_LOOKUP_ATTEMPTS {
        let Some(file) = open(path)? else {
            return Err(EndpointFileError::NotFound);
        };
        if is_locked(&file, path)? {
            let mut bytes = Vec::new();
            file.take(MAX_FILE)
                .read_to_end(&mut bytes)
                .map_err(FileFault::io("read", path))?;
            return parse(&bytes).ok_or_else(|| EndpointFileError::Malformed { path: path.into() });
        }
        // A new owner may have put its own file there since.
        let opened = file.metadata().map_err(FileFault::io("look at", path))?;
        match fs::symlink_metadata(path) {
            Ok(there) if (there.dev(), there.ino()) == (opened.dev(), opened.ino()) => break,
            Ok(_) => {}
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                return Err(EndpointFileError::NotFound);
            }
            Err(e) => return Err(FileFault::io("look at", path)(e).into()),
        }
    }
    Err(EndpointFileError::Stale { path: path.into() })
}

fn open(path: &Path) -> Result<Option<File>, EndpointFileError> {
    match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_symlink() => {
            return Err(FileFault::Symlink { path: path.into() }.into());
        }
        Ok(meta) if !meta.is_file() => return Err(FileFault::NotAFile { path: path.into() }.into()),
        Ok(_) => {}
        // A name that is too long for a file cannot have been published.
        Err(e)
            if matches!(
                e.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::InvalidFilename
            ) =>
        {
            return Ok(None);
        }
        Err(e) => return Err(FileFault::io("look at", path)(e).into()),
    }
    match File::open(path) {
        Ok(file) => Ok(Some(file)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(FileFault::io("open", path)(e).into()),
    }
}

fn is_locked(file: &File, path: &Path) -> Result<bool, EndpointFileError> {
    match file.try_lock_shared() {
        Ok(()) => {
            file.unlock().map_err(FileFault::io("unlock", path))?;
            Ok(false)
        }
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(e)) => Err(FileFault::io("lock", path)(e).into()),
    }
}

fn file_name(node: &NodeName) -> String {
    format!("{node}{SUFFIX}")
}

/// The node whose endpoint file has this name.
fn node_of(file_name: &OsStr) -> Option<NodeName> {
    NodeName::parse(file_name.to_str()?.strip_suffix(SUFFIX)?).ok()
}

fn render(host: &str, port: u16) -> String {
    format!("{{\"{host}\", {port}}}.\n")
}

/// Accepts only the exact output of [`render`].
fn parse(bytes: &[u8]) -> Option<(String, u16)> {
    let text = std::str::from_utf8(bytes).ok()?;
    let inside = text.strip_prefix("{\"")?.strip_suffix("}.\n")?;
    let (host, port) = inside.split_once("\", ")?;
    let host = HostName::parse(host).ok()?;
    let port: u16 = port.parse().ok()?;
    let exact = render(host.as_str(), port) == text;
    exact.then(|| (host.as_str().to_owned(), port))
}

#[cfg(test)]
mod tests;
