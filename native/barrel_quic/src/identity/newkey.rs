//! Keeps the key of a new node in memory until it has to be written.
//!
//! Short-lived tools that query a node should leave no files. A node without a key directory
//! therefore generates its key in memory. The layer above writes it once the node has proven
//! long-lived, and [`crate::endpoint`] writes it before showing it to a peer that would pin it
//! immediately. A node that cannot write keeps it in memory for good.
//!
//! Two nodes with the same name and directory exclude each other by the directory's lock once
//! the first one has written its key, and until then by the endpoint file ([`crate::endpoint_file`]).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::identity::Identity;
use crate::identity::keydir::{self, IdentityLock, KeyDirError};
use crate::util::fsutil::{self, DirLock};

/// A key generated in memory, and the directory to write it to.
#[derive(Debug)]
pub struct NewKey {
    dir: PathBuf,
    identity: Arc<Identity>,
    /// Guards the incarnation that was used last.
    incarnation: Mutex<u64>,
    /// Serialises [`NewKey::write`], and keeps the directory locked afterwards.
    identity_lock: Mutex<Option<Arc<IdentityLock>>>,
    written: AtomicBool,
}

/// Guards the unwritten keys of this process, so that a reopened endpoint gets the same key.
static UNWRITTEN: Mutex<BTreeMap<PathBuf, Arc<NewKey>>> = Mutex::new(BTreeMap::new());

impl NewKey {
    /// Returns the unwritten key for `dir`, generating it on first use. Returns `None` if the
    /// directory exists.
    pub fn of(dir: &Path) -> Result<Option<Arc<Self>>, KeyDirError> {
        if fsutil::check_dir(dir)? {
            return Ok(None);
        }
        Self::unwritten(dir).map(Some)
    }

    /// Like [`NewKey::of`], for a directory that may exist and has no key.
    pub(crate) fn unwritten(dir: &Path) -> Result<Arc<Self>, KeyDirError> {
        let mut new = UNWRITTEN.lock();
        if let Some(key) = new.get(dir) {
            return Ok(Arc::clone(key));
        }
        let key = Arc::new(Self {
            dir: dir.into(),
            identity: Arc::new(Identity::generate()?),
            incarnation: Mutex::new(0),
            identity_lock: Mutex::new(None),
            written: AtomicBool::new(false),
        });
        new.insert(dir.into(), Arc::clone(&key));
        Ok(key)
    }

    /// The key pair.
    pub fn identity(&self) -> &Arc<Identity> {
        &self.identity
    }

    /// Returns an incarnation that exceeds all earlier ones and is at least `wall_ms`.
    pub fn next_incarnation(&self, wall_ms: u64) -> u64 {
        let mut last = self.incarnation.lock();
        *last = wall_ms.max(*last + 1);
        *last
    }

    /// Whether the key has been written.
    pub fn is_written(&self) -> bool {
        self.written.load(Ordering::Acquire)
    }

    /// Writes the key and the incarnation, and keeps the directory locked. Does nothing if they
    /// are already written.
    ///
    /// # Errors
    /// The key remains in memory. [`KeyDirError::OtherKey`] means that the directory now holds a
    /// different key, which the node uses after its endpoint is reopened.
    pub fn write(&self) -> Result<(), KeyDirError> {
        let mut claimed = self.identity_lock.lock();
        if claimed.is_some() {
            return Ok(());
        }
        fsutil::ensure_key_dir(&self.dir)?;
        let identity_lock = keydir::lock_identity(&self.dir)?;
        {
            let _lock = DirLock::take(&self.dir)?;
            keydir::write_first(&self.dir, &self.identity, *self.incarnation.lock()).inspect_err(
                |error| {
                    if matches!(error, KeyDirError::OtherKey { .. }) {
                        UNWRITTEN.lock().remove(&self.dir);
                    }
                },
            )?;
        }
        *claimed = Some(identity_lock);
        self.written.store(true, Ordering::Release);
        UNWRITTEN.lock().remove(&self.dir);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_key_leaves_no_file_until_it_is_written() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("node/keys");
        let new = NewKey::of(&dir).unwrap().unwrap();
        let (first, second) = (new.next_incarnation(7), new.next_incarnation(3));
        assert_eq!((first, second), (7, 8));
        // A reopened endpoint gets the same key.
        assert!(Arc::ptr_eq(&new, &NewKey::of(&dir).unwrap().unwrap()));
        assert_eq!(std::fs::read_dir(root.path()).unwrap().count(), 0);
        assert!(!new.is_written());
        new.write().unwrap();
        new.write().unwrap();
        assert!(new.is_written());
        assert_eq!(
            keydir::load(&dir).unwrap().public(),
            new.identity().public()
        );
        assert_eq!(keydir::next_incarnation(Some(&dir), 0).unwrap(), 9);
        assert!(NewKey::of(&dir).unwrap().is_none());
    }

    #[test]
    fn a_key_that_was_placed_meanwhile_is_not_replaced() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("keys");
        let new = NewKey::of(&dir).unwrap().unwrap();
        let placed = Identity::generate().unwrap();
        keydir::save(&dir, &placed).unwrap();
        assert_eq!(new.write().unwrap_err().code(), "other_key");
        assert!(!new.is_written());
        assert_eq!(keydir::load(&dir).unwrap().public(), placed.public());
    }

    #[test]
    fn a_directory_that_cannot_be_made_is_an_error_and_the_key_stays() {
        let root = tempfile::tempdir().unwrap();
        let taken = root.path().join("taken");
        let new = NewKey::of(&taken.join("keys")).unwrap().unwrap();
        std::fs::write(&taken, b"a file").unwrap();
        assert!(new.write().is_err());
        std::fs::remove_file(&taken).unwrap();
        new.write().unwrap();
    }

    #[test]
    fn a_file_in_place_of_the_directory_is_refused_at_once() {
        let root = tempfile::tempdir().unwrap();
        let taken = root.path().join("taken");
        std::fs::write(&taken, b"a file").unwrap();
        for dir in [taken.clone(), taken.join("keys")] {
            assert_eq!(NewKey::of(&dir).unwrap_err().code(), "not_a_directory");
        }
    }
}
