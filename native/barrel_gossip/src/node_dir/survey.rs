//! Finds the directories that stopped nodes have left. Nothing here writes to the disk.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use barrel_node::Topic;
use barrel_quic::identity::keydir::{self, INCARNATION_FILE, KeyDirError, SECRET_FILE};
use barrel_quic::util::fsutil::FileFault;
use time::OffsetDateTime;

use super::{KEYS, MAPS, NAME_FILE, NodeDirError, Settings, list, name_in_path, origin};
use crate::persist::{self, inspect};

/// A volume gains a directory with each deploy, and an error must stay readable.
const MAX_LISTED: usize = 10;

/// The directory of a node that does not run.
#[derive(Debug, PartialEq, Eq)]
pub struct Unused {
    /// The directory, without symbolic links.
    pub dir: PathBuf,
    /// It has been the `node_dir` of a node.
    pub is_node_dir: bool,
    /// A map in it has entries, or its file cannot be read.
    pub has_entries: bool,
}

/// Returns the unused directories in `parents` apart from `own`, newest first. The entries of the
/// map `ignored` do not count. A parent that cannot be read is skipped.
#[must_use]
pub fn find_unused(parents: &[PathBuf], own: &Path, ignored: Topic) -> Vec<Unused> {
    let children = parents.iter().flat_map(|parent| list(parent)).flatten();
    let mut dirs: BTreeSet<PathBuf> = children
        .chain(parents.iter().cloned())
        .filter(|dir| name_in_path(dir).is_some() || is_node_dir(dir))
        .flat_map(fs::canonicalize)
        .collect();
    if let Ok(own) = fs::canonicalize(own) {
        dirs.remove(&own);
    }
    let describe = |dir: PathBuf| Unused {
        is_node_dir: is_node_dir(&dir),
        has_entries: inspect::may_have_entries(&stores(&dir), ignored),
        dir,
    };
    select_unused(dirs).into_iter().map(describe).collect()
}

/// Returns the directory that `node_dir` must take in, if it is empty.
pub(super) fn choose_source(settings: Settings<'_>) -> Result<Option<PathBuf>, NodeDirError> {
    if has_files(settings.dir) {
        return Ok(None);
    }
    let mut named = list_named(settings)?;
    let is_own = |dir: &&PathBuf| name_in_path(dir).as_ref() == Some(settings.name);
    let own = named.iter().filter(is_own).filter(|dir| has_files(dir));
    let own = own.max_by_key(|dir| last_write(&stores(dir))).cloned();

    named.retain(|dir| !dir.is_symlink() && !is_node_dir(dir) && !origin::is_copy(dir));
    let mut unused = select_unused(named);
    // A remote shell leaves a directory that has only keys. So does this node, if it gets its
    // `node_dir` after the boot. Such a key matters only if peers may have pinned it.
    let are_stores_unused = unused.iter().any(|dir| has_stores(dir));
    if are_stores_unused {
        unused.retain(|dir| has_stores(dir));
    }
    if let Some(own) = own
        && (has_stores(&own) || settings.is_pinned || !are_stores_unused)
    {
        return check_own(own, settings).map(Some);
    }
    if unused.len() > 1 {
        let (dir, listing) = (settings.dir.into(), format_listing(&unused));
        return Err(NodeDirError::Several { dir, listing });
    }
    Ok(unused.pop())
}

/// The directories that are named after nodes. They are in `node_dir` itself if that has replaced
/// a `data_dir` with the same value.
fn list_named(settings: Settings<'_>) -> Result<BTreeSet<PathBuf>, FileFault> {
    let mut named = BTreeSet::new();
    for parent in [settings.data_dir, settings.dir] {
        if parent.is_dir() {
            let parent = fs::canonicalize(parent).map_err(FileFault::io("look at", parent))?;
            named.extend(list(&parent)?);
        }
    }
    named.retain(|dir| name_in_path(dir).is_some() && dir.is_dir());
    for dir in &named {
        // The directory of another user would look empty, though it may hold the data of this node.
        list(dir)?;
    }
    Ok(named)
}

fn check_own(own: PathBuf, settings: Settings<'_>) -> Result<PathBuf, NodeDirError> {
    if own.is_symlink() {
        let target = fs::canonicalize(&own).map_err(FileFault::io("look at", &own))?;
        let (dir, link) = (settings.dir.into(), own);
        return Err(NodeDirError::Elsewhere { dir, link, target });
    }
    if is_in_use(&own) {
        let holder = Some(settings.name.clone());
        return Err(NodeDirError::InUse { dir: own, holder });
    }
    Ok(own)
}

/// Keeps the directories of stopped nodes, and sorts them with the newest first.
fn select_unused(dirs: BTreeSet<PathBuf>) -> Vec<PathBuf> {
    // A node locks its keys before it writes these files, so a probe cannot take the lock from it.
    let has_run = |dir: &Path| {
        let has_file = |file| dir.join(KEYS).join(file).exists();
        has_stores(dir) || has_file(SECRET_FILE) || has_file(INCARNATION_FILE)
    };
    let mut unused = Vec::from_iter(dirs);
    unused.retain(|dir| has_run(dir) && !is_in_use(dir));
    unused.sort_by_cached_key(|dir| Reverse(last_use(dir)));
    unused
}

/// Every released version holds at least one of these two locks while it runs.
fn is_in_use(dir: &Path) -> bool {
    let keys = keydir::lock_identity(&dir.join(KEYS));
    matches!(keys, Err(KeyDirError::InUse { .. })) || inspect::is_open(&stores(dir))
}

/// Other files do not count, such as the `lost+found` of a volume.
fn has_files(dir: &Path) -> bool {
    let is_filled = |leaf| list(&dir.join(leaf)).is_ok_and(|paths| !paths.is_empty());
    is_filled(KEYS) || is_filled(MAPS)
}

fn is_node_dir(dir: &Path) -> bool {
    dir.join(NAME_FILE).exists()
}

fn has_stores(dir: &Path) -> bool {
    stores(dir).exists()
}

fn stores(dir: &Path) -> PathBuf {
    dir.join(MAPS).join(persist::FILE)
}

fn last_use(dir: &Path) -> SystemTime {
    let start = last_write(&dir.join(KEYS).join(INCARNATION_FILE));
    start.max(last_write(&stores(dir)))
}

fn last_write(file: &Path) -> SystemTime {
    let modified = fs::metadata(file).and_then(|meta| meta.modified());
    modified.unwrap_or(UNIX_EPOCH)
}

fn format_listing(dirs: &[PathBuf]) -> String {
    let describe = |dir: &PathBuf| {
        let time = OffsetDateTime::from(last_use(dir));
        let (date, hour, minute) = (time.date(), time.hour(), time.minute());
        format!(
            "{} (written {date} {hour:02}:{minute:02} UTC)",
            dir.display()
        )
    };
    let mut items: Vec<String> = dirs.iter().take(MAX_LISTED).map(describe).collect();
    if dirs.len() > MAX_LISTED {
        items.push(format!("and {} older ones", dirs.len() - MAX_LISTED));
    }
    items.join(", ")
}
