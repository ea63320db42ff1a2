//! The key of a new node, until it is on the disk.
//!
//! Tools that ask a node something and end leave no file behind. So a node without a key directory
//! makes its key in memory. The layer above has it written when the node has shown that it stays, and
//! [`crate::endpoint`] before a peer that would pin it at once gets to know it. A node that has a key
//! directory never comes here.
//!
//! Two nodes of one name and one directory exclude each other by the lock of that directory, as soon as
//! the first of them writes; before that by their endpoint file, see the module `lease`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::identity::Identity;
use crate::identity::keydir::{self, Claim, KeyDirError};
use crate::util::fsutil::{self, DirLock};

/// A key that is in memory alone, and the place where it belongs.
#[derive(Debug)]
pub struct NewKey {
    dir: PathBuf,
    identity: Arc<Identity>,
    /// Guards the incarnation that was used last.
    incarnation: Mutex<u64>,
    /// Guards the writing, and holds the directory afterwards.
    claim: Mutex<Option<Arc<Claim>>>,
    written: AtomicBool,
}

/// Guards the new keys of this process: an endpoint that is opened again keeps its key.
static NEW: Mutex<BTreeMap<PathBuf, Arc<NewKey>>> = Mutex::new(BTreeMap::new());

impl NewKey {
    /// The new key for `dir`; `None` when that directory is there, and with it perhaps a key.
    pub fn of(dir: &Path) -> Result<Option<Arc<Self>>, KeyDirError> {
        if fsutil::check_dir(dir)? {
            return Ok(None);
        }
        let mut new = NEW.lock();
        if let Some(key) = new.get(dir) {
            return Ok(Some(Arc::clone(key)));
        }
        let key = Arc::new(Self {
            dir: dir.into(),
            identity: Arc::new(Identity::generate()?),
            incarnation: Mutex::new(0),
            claim: Mutex::new(None),
            written: AtomicBool::new(false),
        });
        new.insert(dir.into(), Arc::clone(&key));
        Ok(Some(key))
    }

    /// The key pair.
    pub fn identity(&self) -> &Arc<Identity> {
        &self.identity
    }

    /// A number greater than every one given before, at least the wall clock in milliseconds.
    pub fn next_incarnation(&self, wall_ms: u64) -> u64 {
        let mut last = self.incarnation.lock();
        *last = wall_ms.max(*last + 1);
        *last
    }

    /// It is on the disk.
    pub fn is_written(&self) -> bool {
        self.written.load(Ordering::Acquire)
    }

    /// Writes key and incarnation, unless that is done, and holds the directory from then on.
    ///
    /// # Errors
    /// The key is in memory still. [`KeyDirError::OtherKey`]: another one was placed there, which this
    /// node has when its endpoint is opened again.
    pub fn write(&self) -> Result<(), KeyDirError> {
        let mut claimed = self.claim.lock();
        if claimed.is_some() {
            return Ok(());
        }
        fsutil::ensure_dir(&self.dir)?;
        let claim = keydir::claim(&self.dir)?;
        {
            let _lock = DirLock::take(&self.dir)?;
            keydir::write_first(&self.dir, &self.identity, *self.incarnation.lock()).inspect_err(
                |error| {
                    if matches!(error, KeyDirError::OtherKey { .. }) {
                        NEW.lock().remove(&self.dir);
                    }
                },
            )?;
        }
        *claimed = Some(claim);
        self.written.store(true, Ordering::Release);
        NEW.lock().remove(&self.dir);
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
        // an endpoint that is opened again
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
