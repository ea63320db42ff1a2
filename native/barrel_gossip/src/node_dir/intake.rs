//! Moves a directory into `node_dir`, so that a kill at any moment loses nothing.
//!
//! One rename would not do: `node_dir` may be a mount point, on another file system, or the parent
//! of the source.
//!
//! ```text
//! stage     <dir>/.incoming gets hard links to the files, or copies     a restart discards these
//! record    <dir>/.moving gets the path of the source                   and begins again
//! commit    the source is renamed to .moved-<name>                  ---------------------------
//! install   the staged files move up into <dir>                         a restart continues
//! link      a symbolic link takes the place of the source
//! clean_up  .moved-<name> and .moving are removed
//! ```

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use barrel_quic::identity::keydir;
use barrel_quic::util::fsutil::{self, FileFault, Links};

use super::{KEYS, LOCK_FILE, NAME_FILE, NodeDirError, list, naming};

/// `barrel_p2p_node_dir` also knows this name.
const STAGED: &str = ".incoming";
const JOURNAL: &str = ".moving";
/// The limit of Linux for a path.
const MAX_JOURNAL: usize = 4096;

type Step = fn(&Move) -> Result<(), NodeDirError>;

/// After a failure in these steps, the source is unchanged.
pub(super) const UNTIL_COMMIT: [Step; 3] = [Move::stage, Move::record, Move::commit];
/// Each of these steps can be repeated.
pub(super) const AFTER_COMMIT: [Step; 3] = [Move::install, Move::link, Move::clean_up];

/// Moves `source`, whose path has no symbolic links, into `dir`.
pub(super) fn take_in(source: &Path, dir: &Path) -> Result<(), NodeDirError> {
    let keys = source.join(KEYS);
    let lock = keys.exists().then(|| keydir::lock_identity(&keys));
    let _lock = lock.transpose()?;
    let moving = Move::new(source, dir);
    if let Err(cause) = moving.run(&UNTIL_COMMIT) {
        // Frees a full disk. If it fails, the next start discards the files.
        let _ = discard(dir);
        let (from, cause) = (source.into(), Box::new(cause));
        return Err(NodeDirError::NotMoved { from, cause });
    }
    moving.run(&AFTER_COMMIT)
}

/// Completes or discards an interrupted move. Returns the source of a completed one.
pub(super) fn resume(dir: &Path) -> Result<Option<PathBuf>, NodeDirError> {
    if let Some(journal) = fsutil::read(&dir.join(JOURNAL), MAX_JOURNAL, Links::Refuse)? {
        let source = PathBuf::from(OsString::from_vec(journal.bytes));
        let moving = Move::new(&source, dir);
        if moving.is_committed() {
            moving.run(&AFTER_COMMIT)?;
            return Ok(Some(source));
        }
    }
    discard(dir)?;
    Ok(None)
}

/// The journal goes first, because it says that the staged files are complete.
fn discard(dir: &Path) -> Result<(), FileFault> {
    if dir.join(JOURNAL).exists() {
        fsutil::remove(dir, JOURNAL)?;
    }
    remove_tree(&dir.join(STAGED))
}

/// The paths of one move.
pub(super) struct Move {
    source: PathBuf,
    aside: PathBuf,
    staged: PathBuf,
    dir: PathBuf,
}

impl Move {
    pub(super) fn new(source: &Path, dir: &Path) -> Self {
        // Without the `@`, no node takes it for the directory of a node.
        let name = file_name(source).to_string_lossy().replace('@', "_at_");
        Self {
            source: source.into(),
            aside: source.with_file_name(format!(".moved-{name}")),
            staged: dir.join(STAGED),
            dir: dir.into(),
        }
    }

    pub(super) fn run(&self, steps: &[Step]) -> Result<(), NodeDirError> {
        steps.iter().try_for_each(|step| step(self))
    }

    /// The source can also be gone with its container. The staged files are then the only copy.
    fn is_committed(&self) -> bool {
        self.aside.exists() || self.source.is_symlink() || !self.source.exists()
    }

    fn stage(&self) -> Result<(), NodeDirError> {
        if self.aside.exists() {
            return Err(NodeDirError::InTheWay(self.aside.clone()));
        }
        let is_inside = fs::canonicalize(&self.dir).is_ok_and(|dir| dir.starts_with(&self.source));
        if is_inside {
            return Err(NodeDirError::Nested(self.dir.clone()));
        }
        if let Some(mount) = find_mount(&self.source) {
            return Err(NodeDirError::Mounted(mount));
        }
        self.copy_tree(&self.source, &self.staged)?;
        fsutil::remove(&self.staged, LOCK_FILE)?;
        fsutil::remove(&self.staged, NAME_FILE)?;
        for path in list(&self.staged)? {
            let target = self.dir.join(file_name(&path));
            // An empty directory makes way.
            if target.symlink_metadata().is_ok() && fs::remove_dir(&target).is_err() {
                return Err(NodeDirError::InTheWay(target));
            }
        }
        if let Some(name) = naming::stored_name(&self.source)? {
            naming::store_name(&self.staged, &name)?;
        }
        Ok(())
    }

    fn record(&self) -> Result<(), NodeDirError> {
        let path = self.source.as_os_str().as_bytes();
        fsutil::write_atomic(&self.dir, JOURNAL, path, 0o600)?;
        // `node_dir` and its parents may be new. A parent that cannot be opened is not.
        for ancestor in self.dir.ancestors().skip(1) {
            let _ = fsutil::sync_dir(ancestor);
        }
        Ok(())
    }

    fn commit(&self) -> Result<(), NodeDirError> {
        fs::rename(&self.source, &self.aside).map_err(FileFault::io("rename", &self.source))?;
        Ok(())
    }

    fn install(&self) -> Result<(), NodeDirError> {
        if self.aside.exists() {
            fsutil::sync_dir(parent(&self.aside))?;
        }
        if self.staged.exists() {
            for path in list(&self.staged)? {
                let target = self.dir.join(file_name(&path));
                fs::rename(&path, &target).map_err(FileFault::io("create", &target))?;
            }
        }
        Ok(fsutil::sync_dir(&self.dir)?)
    }

    /// Within one volume the link is relative, so that the volume can be mounted elsewhere.
    fn link(&self) -> Result<(), NodeDirError> {
        let data_dir = parent(&self.source);
        if !data_dir.exists() || self.source.symlink_metadata().is_ok() {
            return Ok(());
        }
        let dir = fs::canonicalize(&self.dir).map_err(FileFault::io("look at", &self.dir))?;
        let target = match dir.strip_prefix(data_dir) {
            Ok(below) => Path::new(".").join(below),
            Err(_) => dir,
        };
        symlink(target, &self.source).map_err(FileFault::io("create", &self.source))?;
        Ok(fsutil::sync_dir(data_dir)?)
    }

    fn clean_up(&self) -> Result<(), NodeDirError> {
        remove_tree(&self.aside)?;
        Ok(discard(&self.dir)?)
    }

    fn copy_tree(&self, from: &Path, to: &Path) -> Result<(), NodeDirError> {
        if device(from)? != device(parent(from))? {
            return Err(NodeDirError::Mounted(from.into()));
        }
        fsutil::ensure_dir(to)?;
        for path in list(from)? {
            let target = to.join(file_name(&path));
            if path.is_symlink() {
                let copied = self.copy_link(&path, &target);
                copied.map_err(FileFault::io("copy", &path))?;
            } else if path.is_dir() {
                self.copy_tree(&path, &target)?;
            } else if path.is_file() {
                copy_file(&path, &target).map_err(FileFault::io("copy", &path))?;
            } else {
                return Err(FileFault::NotAFile { path }.into());
            }
        }
        Ok(fsutil::sync_dir(to)?)
    }

    /// A relative link that leaves the source would point elsewhere after the move.
    fn copy_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let target = fs::read_link(from)?;
        match fs::canonicalize(from) {
            Ok(real) if target.is_relative() && !real.starts_with(&self.source) => {
                symlink(real, to)
            }
            _ => symlink(target, to),
        }
    }
}

/// A hard link needs neither time nor space. A copy is created with the mode of its original.
fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    if fs::hard_link(from, to).is_ok() {
        return Ok(());
    }
    fs::copy(from, to)?;
    let copy = File::open(to)?;
    // The time of a key's file says when the key was pinned.
    copy.set_modified(fs::metadata(from)?.modified()?)?;
    copy.sync_all()
}

fn remove_tree(dir: &Path) -> Result<(), FileFault> {
    if !dir.exists() {
        return Ok(());
    }
    fs::remove_dir_all(dir).map_err(FileFault::io("remove", dir))
}

/// A bind mount has the device of its parent, so only the table of Linux shows it.
fn find_mount(dir: &Path) -> Option<PathBuf> {
    let table = fs::read("/proc/self/mounts").ok()?;
    let table = String::from_utf8_lossy(&table);
    let points = table.lines().filter_map(|line| line.split(' ').nth(1));
    points
        .map(|point| PathBuf::from(point.replace("\\040", " ")))
        .find(|point| point.starts_with(dir))
}

fn device(dir: &Path) -> Result<u64, FileFault> {
    let meta = fs::metadata(dir).map_err(FileFault::io("look at", dir))?;
    Ok(meta.dev())
}

fn file_name(path: &Path) -> &OsStr {
    path.file_name().unwrap_or_default()
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}
