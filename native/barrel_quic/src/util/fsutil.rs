//! Checked reads, atomic writes and directory locks for small files.
//!
//! Used for keys, pins, certificates and endpoint files. Everything here
//! blocks; callers on an I/O thread hand it to another thread.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use ring::rand::{SecureRandom, SystemRandom};
use time::OffsetDateTime;
use zeroize::Zeroizing;

/// Prefix of files that are being written. A crash may leave one behind; readers ignore it.
const TEMPORARY: &str = ".tmp-";

/// The lock file of a directory that several processes may change.
const LOCK: &str = ".lock";

/// How long to wait for a directory lock. A holder writes a few small files, which can take
/// seconds on a busy disk. A holder that needs longer is stopped or stuck.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause between two attempts to take a directory lock.
const LOCK_RETRY: Duration = Duration::from_millis(2);

/// Maximum size of a file to back up. The largest is a certificate chain.
const MAX_BACKED_UP: usize = 128 << 10;

/// What is wrong with a file or a directory.
#[derive(Debug, thiserror::Error)]
pub enum FileFault {
    /// An operating system error.
    #[error("cannot {action} {path}: {source}; {}", io_remedy(.source.kind()))]
    Io {
        /// The operation, such as "read" or "create".
        action: &'static str,
        /// The path of the operation.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// A symbolic link where none is allowed.
    #[error("{path} is a symbolic link; replace it by what it points to")]
    Symlink {
        /// The link.
        path: PathBuf,
    },
    /// The path is not a regular file.
    #[error("{path} is not a regular file; remove it")]
    NotAFile {
        /// The path.
        path: PathBuf,
    },
    /// The path is not a directory.
    #[error("{path} is not a directory; remove it or configure another path")]
    NotADirectory {
        /// The path.
        path: PathBuf,
    },
    /// The file or directory is world-writable.
    #[error(
        "{path} has mode {mode:04o}: other users may change it; run chmod go-w on it after a look at its content"
    )]
    WritableByOthers {
        /// The file or directory.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// A file of the wrong length.
    #[error(
        "{path} holds {found} bytes instead of {expected}; restore it from a backup or remove it"
    )]
    WrongSize {
        /// The file.
        path: PathBuf,
        /// The actual length. For an oversized file it is a lower bound.
        found: u64,
        /// The required or maximum length.
        expected: u64,
    },
    /// Another process holds the lock of the directory.
    #[error("{path} is locked by another process; end that process or wait for it")]
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// The file system has no file locks.
    #[error(
        "cannot lock {path}: {source}; its file system has no file locks: use a directory on a local disk, or mount \
         NFS with local locks (option nolock on Linux)"
    )]
    NoLocks {
        /// The lock file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The system's random generator failed.
    #[error("the system gives no random bytes; check getrandom(2) and /dev/urandom")]
    Random,
}

/// The remedy for a secret key file that users other than its owner can access.
pub(crate) fn insecure_key_remedy(mode: u32) -> &'static str {
    if mode & 0o007 == 0 {
        // Kubernetes gives the group access to every file of a volume mounted with fsGroup.
        "run chmod 600 on it; on a volume of Kubernetes with fsGroup also set fsGroupChangePolicy: OnRootMismatch, or \
         the next mount undoes that"
    } else {
        "run chmod 600 on it"
    }
}

impl FileFault {
    /// Returns a function that wraps the error of an operation on `path`.
    pub fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io {
            action,
            path,
            source,
        }
    }

    /// Whether the file system is read-only or denies access. Unlike a full disk, that is usually
    /// intended.
    pub fn is_denied(&self) -> bool {
        use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
        matches!(self, Self::Io { source, .. } if matches!(source.kind(), PermissionDenied | ReadOnlyFilesystem))
    }

    /// Whether the disk or the quota has no block or no inode left.
    pub fn is_full(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, Self::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded))
    }

    /// Whether the disk is full or denies writes. A node starts on such a disk.
    pub fn is_unwritable(&self) -> bool {
        self.is_denied() || self.is_full()
    }

    /// The error code for Erlang.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Io { source, .. } => io_code(source.kind()),
            Self::Symlink { .. } => "symlink",
            Self::NotAFile { .. } => "not_a_file",
            Self::NotADirectory { .. } => "not_a_directory",
            Self::WritableByOthers { .. } => "writable_by_others",
            Self::WrongSize { .. } => "wrong_size",
            Self::Locked { .. } => "locked",
            Self::NoLocks { .. } => "no_locks",
            Self::Random => "no_random",
        }
    }
}

fn io_code(kind: io::ErrorKind) -> &'static str {
    match kind {
        io::ErrorKind::NotFound => "not_found",
        io::ErrorKind::PermissionDenied => "permission_denied",
        io::ErrorKind::ReadOnlyFilesystem => "read_only",
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "disk_full",
        io::ErrorKind::NotADirectory => "not_a_directory",
        io::ErrorKind::InvalidFilename => "name_too_long",
        _ => "io_error",
    }
}

fn io_remedy(kind: io::ErrorKind) -> &'static str {
    match kind {
        io::ErrorKind::NotFound => "create it or configure another path",
        io::ErrorKind::PermissionDenied => {
            "give the user of this node access, or configure another directory"
        }
        io::ErrorKind::ReadOnlyFilesystem => "configure a directory on a writable file system",
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "free some space",
        io::ErrorKind::NotADirectory => "a part of the path is a file: configure another path",
        io::ErrorKind::InvalidFilename => {
            "the file system takes no name of this length: use a shorter node name"
        }
        _ => "check the disk and the path",
    }
}

/// A file's content with its permission bits.
pub struct Content {
    /// The whole file.
    pub bytes: Vec<u8>,
    pub(crate) mode: u32,
    pub(crate) modified_secs: u64,
}

/// Whether symbolic links are followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Links {
    /// The target of a link is read.
    Follow,
    /// A link is an error.
    Refuse,
}

/// Reads a regular file of at most `limit` bytes. Returns `None` if it does not exist.
pub fn read(path: &Path, limit: usize, links: Links) -> Result<Option<Content>, FileFault> {
    // Check the type before opening: opening a FIFO would block.
    let seen = match links {
        Links::Refuse => fs::symlink_metadata(path),
        Links::Follow => fs::metadata(path),
    };
    let seen = match seen {
        Ok(seen) => seen,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(FileFault::io("look at", path)(e)),
    };
    if seen.is_symlink() {
        return Err(FileFault::Symlink { path: path.into() });
    }
    if !seen.is_file() {
        return Err(FileFault::NotAFile { path: path.into() });
    }
    let mut file = File::open(path).map_err(FileFault::io("open", path))?;
    let meta = file.metadata().map_err(FileFault::io("look at", path))?;
    let mut bytes = Vec::new();
    let most = limit as u64 + 1;
    Read::by_ref(&mut file)
        .take(most)
        .read_to_end(&mut bytes)
        .map_err(FileFault::io("read", path))?;
    if bytes.len() > limit {
        let found = meta.size().max(most);
        return Err(FileFault::WrongSize {
            path: path.into(),
            found,
            expected: limit as u64,
        });
    }
    let modified_secs = u64::try_from(meta.mtime()).unwrap_or(0);
    Ok(Some(Content {
        bytes,
        mode: meta.mode() & 0o7777,
        modified_secs,
    }))
}

/// Creates a directory and its missing parents with mode 0700. An existing directory is only
/// checked, by `check_dir`.
pub fn ensure_dir(dir: &Path) -> Result<(), FileFault> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|e| match e.kind() {
            io::ErrorKind::AlreadyExists => FileFault::NotADirectory { path: dir.into() },
            _ => FileFault::io("create directory", dir)(e),
        })?;
    check_dir(dir).map(|_| ())
}

/// Like [`ensure_dir`], for a directory of keys. A new one gets a `.gitignore` that excludes all of
/// it, because the default directories are in the working directory of a project. An existing one
/// may hold files of the operator, and is left as it is.
pub(crate) fn ensure_key_dir(dir: &Path) -> Result<(), FileFault> {
    let existed = dir.exists();
    ensure_dir(dir)?;
    if existed {
        return Ok(());
    }
    let path = dir.join(".gitignore");
    fs::write(&path, "*\n").map_err(|error| {
        // The next attempt must create the directory again. It stays if it has other files by now.
        let _ = fs::remove_file(&path);
        let _ = fs::remove_dir(dir);
        FileFault::io("write", &path)(error)
    })
}

/// Returns whether `dir` exists. Fails if it is not a directory or is world-writable. The mode
/// does not count on a read-only mount: Kubernetes gives a Secret or ConfigMap mode 0777.
pub(crate) fn check_dir(dir: &Path) -> Result<bool, FileFault> {
    match fs::metadata(dir) {
        Ok(meta) if !meta.is_dir() => Err(FileFault::NotADirectory { path: dir.into() }),
        Ok(meta) if meta.mode() & 0o002 != 0 && !is_mounted_read_only(dir) => {
            Err(FileFault::WritableByOthers {
                path: dir.into(),
                mode: meta.mode() & 0o7777,
            })
        }
        Ok(_) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(FileFault::io("look at", dir)(e)),
    }
}

/// Tries to create a file, because the standard library has no `statvfs`.
fn is_mounted_read_only(dir: &Path) -> bool {
    matches!(
        Temporary::write(dir, &[], 0o600),
        Err(FileFault::Io { source, .. }) if source.kind() == io::ErrorKind::ReadOnlyFilesystem
    )
}

/// A file under a temporary name, removed again unless it is renamed.
pub(crate) struct Temporary {
    path: PathBuf,
    pub(crate) file: File,
    renamed: bool,
}

impl Temporary {
    /// Writes `bytes` into a new file of `dir`.
    pub(crate) fn write(dir: &Path, bytes: &[u8], mode: u32) -> Result<Self, FileFault> {
        let path = dir.join(format!("{TEMPORARY}{:016x}", random_u64()?));
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&path)
            .map_err(FileFault::io("create", &path))?;
        let mut temporary = Self {
            path,
            file,
            renamed: false,
        };
        temporary
            .file
            .write_all(bytes)
            .map_err(FileFault::io("write", &temporary.path))?;
        Ok(temporary)
    }

    /// Waits until the content is on the disk.
    pub(crate) fn sync(&self) -> Result<(), FileFault> {
        self.file
            .sync_all()
            .map_err(FileFault::io("write", &self.path))
    }

    /// Renames the file, replacing any file at `to`.
    pub(crate) fn rename(mut self, to: &Path) -> Result<File, FileFault> {
        fs::rename(&self.path, to).map_err(FileFault::io("create", to))?;
        self.renamed = true;
        self.file.try_clone().map_err(FileFault::io("open", to))
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if !self.renamed {
            // A leftover file is harmless: readers ignore it.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Replaces `dir/name` atomically and durably: even after a crash it has either the old or the
/// new content.
pub fn write_atomic(dir: &Path, name: &str, bytes: &[u8], mode: u32) -> Result<(), FileFault> {
    let temporary = Temporary::write(dir, bytes, mode)?;
    temporary.sync()?;
    temporary.rename(&dir.join(name))?;
    sync_dir(dir)
}

/// Removes a file durably. Succeeds if it does not exist.
pub fn remove(dir: &Path, name: &str) -> Result<(), FileFault> {
    let path = dir.join(name);
    match fs::remove_file(&path) {
        Ok(()) => sync_dir(dir),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(FileFault::io("remove", &path)(e)),
    }
}

/// Copies the named files of `dir` to the private directory `dir/backups/<time>`, and returns its
/// path. Skips missing files.
pub(crate) fn back_up(dir: &Path, names: &[&str], now: SystemTime) -> Result<PathBuf, FileFault> {
    let backups = dir.join("backups");
    ensure_dir(&backups)?;
    // If this second's name is taken, use the next second.
    let later = (0..).map(|seconds| now + Duration::from_secs(seconds));
    let backup = later
        .map(|time| backups.join(stamp(time)))
        .find(|path| !path.exists())
        .expect("the sequence of names is infinite");
    ensure_dir(&backup)?;
    for name in names {
        if let Some(content) = read(&dir.join(name), MAX_BACKED_UP, Links::Follow)? {
            let bytes = Zeroizing::new(content.bytes);
            write_atomic(&backup, name, &bytes, 0o600)?;
        }
    }
    Ok(backup)
}

/// `YYYYMMDDTHHMMSSZ`.
fn stamp(time: SystemTime) -> String {
    let time = OffsetDateTime::from(time);
    let (date, (hour, minute, second)) = (time.date(), time.to_hms());
    let (year, month, day) = (date.year(), u8::from(date.month()), date.day());
    format!("{year:04}{month:02}{day:02}T{hour:02}{minute:02}{second:02}Z")
}

/// Waits until the entries of a directory are on the disk.
pub fn sync_dir(dir: &Path) -> Result<(), FileFault> {
    File::open(dir)
        .and_then(|d| d.sync_all())
        .map_err(FileFault::io("write", dir))
}

/// An exclusive lock on a directory, released on drop. It excludes other processes and other
/// handles in this process.
#[derive(Debug)]
pub struct DirLock {
    _file: File,
}

impl DirLock {
    /// Waits at most [`LOCK_TIMEOUT`].
    pub(crate) fn take(dir: &Path) -> Result<Self, FileFault> {
        Self::take_within(dir, LOCK_TIMEOUT)
    }

    /// Waits at most `timeout`.
    pub(crate) fn take_within(dir: &Path, timeout: Duration) -> Result<Self, FileFault> {
        Self::take_file(dir.join(LOCK), timeout)
    }

    /// Takes the lock that has this file, and waits at most `timeout`.
    pub fn take_file(path: PathBuf, timeout: Duration) -> Result<Self, FileFault> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .map_err(FileFault::io("open", &path))?;
        let deadline = Instant::now() + timeout;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(Self { _file: file }),
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                    thread::sleep(LOCK_RETRY)
                }
                Err(TryLockError::WouldBlock) => return Err(FileFault::Locked { path }),
                Err(TryLockError::Error(source)) => {
                    return Err(FileFault::NoLocks { path, source });
                }
            }
        }
    }
}

/// The user that this process runs as: the owner of a pipe it makes. The
/// standard library has no `geteuid`, and no file is touched this way.
pub(crate) fn own_uid() -> io::Result<u32> {
    let (reader, _writer) = io::pipe()?;
    Ok(File::from(OwnedFd::from(reader)).metadata()?.uid())
}

fn random_u64() -> Result<u64, FileFault> {
    let mut bytes = [0; 8];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| FileFault::Random)?;
    Ok(u64::from_le_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn a_full_disk_and_a_used_quota_are_unwritable_and_a_broken_disk_is_not() {
        let fault = |kind: io::ErrorKind| FileFault::io("write", Path::new("f"))(kind.into());
        for kind in [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded] {
            assert!(fault(kind).is_unwritable() && !fault(kind).is_denied());
        }
        assert!(!fault(io::ErrorKind::Other).is_unwritable());
    }

    #[test]
    fn a_backup_is_named_by_its_time() {
        let day = Duration::from_secs(24 * 3600);
        let time = SystemTime::UNIX_EPOCH + day * 59 + Duration::from_secs(3723);
        assert_eq!(stamp(time), "19700301T010203Z");
    }

    fn files(dir: &Path) -> Vec<String> {
        let mut names: Vec<_> = fs::read_dir(dir)
            .unwrap()
            .map(|e| e.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn an_atomic_write_leaves_one_file_with_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        write_atomic(dir.path(), "f", b"one", 0o600).unwrap();
        write_atomic(dir.path(), "f", b"two", 0o600).unwrap();
        let content = read(&dir.path().join("f"), 10, Links::Refuse)
            .unwrap()
            .unwrap();
        assert_eq!(
            (content.bytes.as_slice(), content.mode),
            (b"two".as_slice(), 0o600)
        );
        assert_eq!(files(dir.path()), ["f"]);
    }

    #[test]
    fn a_write_that_fails_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("f")).unwrap();
        assert!(write_atomic(dir.path(), "f", b"x", 0o600).is_err());
        assert_eq!(files(dir.path()), ["f"]);
        let long = "x".repeat(300);
        assert_eq!(
            write_atomic(dir.path(), &long, b"x", 0o600)
                .unwrap_err()
                .code(),
            "name_too_long"
        );
        assert_eq!(files(dir.path()), ["f"]);
    }

    #[test]
    fn a_missing_file_is_no_error_and_a_long_one_is() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        assert!(read(&path, 3, Links::Refuse).unwrap().is_none());
        fs::write(&path, b"abc").unwrap();
        assert_eq!(
            read(&path, 3, Links::Refuse).unwrap().unwrap().bytes,
            b"abc"
        );
        fs::write(&path, b"abcd").unwrap();
        let fault = read(&path, 3, Links::Refuse).err().unwrap();
        assert!(
            matches!(
                fault,
                FileFault::WrongSize {
                    found: 4,
                    expected: 3,
                    ..
                }
            ),
            "{fault}"
        );
    }

    #[test]
    fn links_are_followed_only_where_asked_and_directories_never() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("f"), dir.path().join("l"));
        fs::write(&path, b"abc").unwrap();
        symlink(&path, &link).unwrap();
        assert_eq!(
            read(&link, 3, Links::Refuse).err().unwrap().code(),
            "symlink"
        );
        assert_eq!(
            read(&link, 3, Links::Follow).unwrap().unwrap().bytes,
            b"abc"
        );
        assert_eq!(
            read(dir.path(), 3, Links::Follow).err().unwrap().code(),
            "not_a_file"
        );
    }

    #[test]
    fn a_new_directory_is_private_and_a_file_in_its_place_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("a/b");
        assert!(!check_dir(&deep).unwrap());
        ensure_dir(&deep).unwrap();
        assert_eq!(fs::metadata(&deep).unwrap().mode() & 0o777, 0o700);
        assert_eq!(
            fs::metadata(dir.path().join("a")).unwrap().mode() & 0o777,
            0o700
        );
        fs::write(dir.path().join("f"), b"").unwrap();
        let fault = ensure_dir(&dir.path().join("f")).unwrap_err();
        assert_eq!(fault.code(), "not_a_directory");
        assert!(fault.to_string().contains("configure another path"));
    }

    #[test]
    fn a_directory_open_to_everybody_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
        assert_eq!(
            ensure_dir(dir.path()).unwrap_err().code(),
            "writable_by_others"
        );
    }

    #[test]
    fn a_directory_lock_excludes_a_second_holder_in_the_same_process() {
        let dir = tempfile::tempdir().unwrap();
        let held = DirLock::take(dir.path()).unwrap();
        assert_eq!(
            DirLock::take_within(dir.path(), Duration::ZERO)
                .err()
                .unwrap()
                .code(),
            "locked"
        );
        drop(held);
        assert!(DirLock::take(dir.path()).is_ok());
    }

    /// NFS returns this error when its lock service is not running.
    #[test]
    fn a_file_system_without_locks_is_named_with_its_remedy() {
        let (path, source) = (
            "/x/.lock".into(),
            io::Error::from(nix::errno::Errno::ENOLCK),
        );
        let fault = FileFault::NoLocks { path, source };
        assert_eq!(fault.code(), "no_locks");
        let text = fault.to_string();
        for part in ["/x/.lock", "No locks available", "local disk", "nolock"] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn a_file_made_here_belongs_to_us() {
        let file = tempfile::tempfile().unwrap();
        assert_eq!(own_uid().unwrap(), file.metadata().unwrap().uid());
    }

    #[test]
    fn each_system_error_has_a_code_and_a_remedy() {
        let kinds = [
            (
                io::ErrorKind::PermissionDenied,
                "permission_denied",
                "access",
            ),
            (io::ErrorKind::ReadOnlyFilesystem, "read_only", "writable"),
            (io::ErrorKind::StorageFull, "disk_full", "space"),
            (io::ErrorKind::NotFound, "not_found", "create"),
            (io::ErrorKind::Other, "io_error", "check"),
        ];
        for (kind, code, remedy) in kinds {
            let fault = FileFault::io("read", Path::new("/x/y"))(kind.into());
            assert_eq!(fault.code(), code);
            let text = fault.to_string();
            assert!(
                text.contains("cannot read /x/y") && text.contains(remedy),
                "{text}"
            );
        }
    }
}
