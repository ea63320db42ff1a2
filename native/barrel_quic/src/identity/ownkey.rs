//! Chooses the key and the incarnation with which an endpoint opens.
//!
//! The key comes from a [`keyfile`], from the [`keydir`], or is a [`NewKey`] in memory. A directory
//! that denies writes is no error, because containers often have a read-only root. Neither is a full
//! disk. A key that exists and cannot be read is an error.

use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::identity::keydir::{self, IdentityLock, KeyDirError};
use crate::identity::newkey::NewKey;
use crate::identity::{Identity, keyfile};
use crate::util::fsutil;

/// Where the key of a node may come from.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeySource<'a> {
    /// A key that is only read. It takes the place of the key in `dir`.
    pub file: Option<&'a Path>,
    /// The key directory.
    pub dir: Option<&'a Path>,
    /// Only a member locks the directory. Clients, such as remote shells, may share one.
    pub member: bool,
    /// A new key must be written at once, because an operator has to place it on other nodes.
    pub write_now: bool,
}

/// The key of this node and the state that comes with it.
#[derive(Debug)]
pub struct OwnKey {
    /// The key pair.
    pub identity: Arc<Identity>,
    /// Keeps other members out of the key directory.
    pub claim: Option<Arc<IdentityLock>>,
    /// The number of this start.
    pub incarnation: u64,
    /// Set while the key is only in memory.
    pub new_key: Option<Arc<NewKey>>,
}

/// Guards the last incarnation of this process that could not be stored.
static UNSTORED: Mutex<u64> = Mutex::new(0);

impl OwnKey {
    /// Loads or generates the key. The incarnation is at least `wall_ms`.
    pub fn load(source: KeySource<'_>, wall_ms: u64) -> Result<Self, KeyDirError> {
        let may_defer = source.member && !source.write_now;
        let identity = match (source.file, source.dir) {
            (Some(file), _) => keyfile::load(file)?,
            (None, None) => Identity::generate()?,
            (None, Some(dir)) => {
                if may_defer && let Some(new) = NewKey::of(dir)? {
                    return Ok(Self::in_memory(new, wall_ms));
                }
                match keydir::load_or_generate(dir) {
                    Err(error) if may_defer && error.is_unwritable() && has_no_key(dir) => {
                        return Ok(Self::in_memory(NewKey::unwritten(dir)?, wall_ms));
                    }
                    loaded => loaded?,
                }
            }
        };
        let claim = source.dir.filter(|_| source.member).map(claim_dir);
        Ok(Self {
            identity: Arc::new(identity),
            claim: claim.transpose()?.flatten(),
            incarnation: next_incarnation(source.dir, wall_ms)?,
            new_key: None,
        })
    }

    fn in_memory(new: Arc<NewKey>, wall_ms: u64) -> Self {
        Self {
            identity: Arc::clone(new.identity()),
            claim: None,
            incarnation: new.next_incarnation(wall_ms),
            new_key: Some(new),
        }
    }
}

fn has_no_key(dir: &Path) -> bool {
    matches!(keydir::load(dir), Err(KeyDirError::NotFound { .. }))
}

/// Creates and locks the directory. Returns `None` if it is missing and cannot be created.
fn claim_dir(dir: &Path) -> Result<Option<Arc<IdentityLock>>, KeyDirError> {
    match fsutil::ensure_key_dir(dir) {
        Ok(()) => keydir::lock_identity(dir).map(Some),
        Err(fault) if fault.is_unwritable() => Ok(None),
        Err(fault) => Err(fault.into()),
    }
}

/// If the incarnation cannot be stored, only the clock orders two starts of the node.
fn next_incarnation(dir: Option<&Path>, wall_ms: u64) -> Result<u64, KeyDirError> {
    match (keydir::next_incarnation(dir, wall_ms), dir) {
        (Err(error), Some(dir)) if error.is_unwritable() => {
            let next = keydir::incarnation_after_stored(dir, wall_ms)?;
            let mut last = UNSTORED.lock();
            *last = next.max(last.saturating_add(1));
            Ok(*last)
        }
        (next, _) => next,
    }
}
