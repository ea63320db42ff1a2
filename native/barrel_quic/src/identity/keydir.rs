//! The key directory, which stores a node's identity across restarts.
//!
//! ```text
//! <dir>/node.pub           32 bytes, the public key
//! <dir>/node.key           32 bytes, the secret seed, mode 0600
//! <dir>/node.incarnation   the last incarnation used, in decimal
//! <dir>/node.voucher       vouchers by earlier keys, see the module `voucher`
//! <dir>/backups/           the files before each change of the key
//! <dir>/trusted/           pins, see the module `trust`
//! <dir>/.gitignore         excludes the directory from git, if this library created it
//! ```
//!
//! The secret seed is the identity. If a crash kept the public key from being written, it is
//! derived again; nothing else is repaired. A node that silently generated a new identity would
//! be refused by every peer that pinned the old one. Any other anomaly is therefore an error that
//! names the file, the cause and the remedy.

mod error;

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use zeroize::Zeroizing;

pub use self::error::KeyDirError;
use crate::identity::voucher::{self, Vouchers};
use crate::identity::{Identity, KEY_SIZE, PublicKey};
use crate::util::fsutil::{self, DirLock, FileFault, Links};

/// File name of the public key.
pub const PUBLIC_FILE: &str = "node.pub";
/// File name of the secret seed.
pub const SECRET_FILE: &str = "node.key";
/// File name of the last incarnation.
pub const INCARNATION_FILE: &str = "node.incarnation";
/// File name of the vouchers.
pub const VOUCHER_FILE: &str = "node.voucher";

/// Twenty digits of a `u64` and a line end.
const MAX_INCARNATION_FILE: usize = 21;

/// The result of [`rotate`].
#[derive(Debug)]
pub struct Rotated {
    /// The new key.
    pub key: PublicKey,
    /// The directory with the backup of the old files.
    pub backup: PathBuf,
}

/// Keeps other processes from using the identity in a key directory until it is dropped. Two
/// nodes with the same name and key would keep replacing each other at their peers.
#[derive(Debug)]
pub struct IdentityLock {
    _locked: File,
}

/// Guards the locks held by this process. They are shared, because a new endpoint opens while
/// its predecessor is still closing.
static LOCKS: Mutex<BTreeMap<PathBuf, Weak<IdentityLock>>> = Mutex::new(BTreeMap::new());

/// Locks an existing key directory for this process.
pub fn lock_identity(dir: &Path) -> Result<Arc<IdentityLock>, KeyDirError> {
    let path = fs::canonicalize(dir).map_err(FileFault::io("look at", dir))?;
    let mut locks = LOCKS.lock();
    locks.retain(|_, identity_lock| identity_lock.strong_count() > 0);
    if let Some(identity_lock) = locks.get(&path).and_then(Weak::upgrade) {
        return Ok(identity_lock);
    }
    // Lock the directory itself: a lock file cannot be created on a read-only mount.
    let locked = File::open(&path).map_err(FileFault::io("open", dir))?;
    match locked.try_lock() {
        // Not every file system has locks.
        Ok(()) | Err(TryLockError::Error(_)) => {}
        Err(TryLockError::WouldBlock) => return Err(KeyDirError::InUse { dir: dir.into() }),
    }
    let identity_lock = Arc::new(IdentityLock { _locked: locked });
    locks.insert(path, Arc::downgrade(&identity_lock));
    Ok(identity_lock)
}

/// Reads and checks the identity in `dir`.
pub fn load(dir: &Path) -> Result<Identity, KeyDirError> {
    read_pair(dir)?.ok_or_else(|| KeyDirError::NotFound { dir: dir.into() })
}

/// Writes an identity to `dir`, replacing any existing one. Creates the directory if needed.
pub fn save(dir: &Path, identity: &Identity) -> Result<(), KeyDirError> {
    fsutil::ensure_key_dir(dir)?;
    let _lock = DirLock::take(dir)?;
    write_pair(dir, identity)
}

/// Reads the identity in `dir`, or makes one when there is none. Two nodes
/// that start at once with the same directory get the same identity.
pub fn load_or_generate(dir: &Path) -> Result<Identity, KeyDirError> {
    // Without the lock first: the directory may be mounted read-only.
    match read_pair(dir) {
        Ok(None) => fsutil::ensure_key_dir(dir)?,
        Ok(Some(identity)) => return Ok(identity),
        // Another process may be between writing the two files. Retry under the lock.
        Err(KeyDirError::HalfPresent { .. } | KeyDirError::KeyMismatch { .. }) => {}
        Err(error) => return Err(error),
    }
    let _lock = DirLock::take(dir)?;
    if let Some(identity) = read_pair(dir)? {
        return Ok(identity);
    }
    let identity = Identity::generate()?;
    write_pair(dir, &identity)?;
    Ok(identity)
}

/// Generates a new key, for which the old key vouches during `overlap`. A node in this process
/// keeps the old key until its endpoint is reopened. Fails if another process uses the directory,
/// because that node would never notice the change.
pub fn rotate(dir: &Path, overlap: Duration, now: SystemTime) -> Result<Rotated, KeyDirError> {
    load(dir)?; // fail before a lock file is created
    let _identity_lock = lock_identity(dir)?;
    let _lock = DirLock::take(dir)?;
    let (old, new) = (load(dir)?, Identity::generate()?);
    let vouchers = old
        .vouchers()
        .with_successor(&old, &new.public(), now + overlap)
        .ok_or(KeyDirError::TooManyChanges)?;
    let backup = fsutil::back_up(dir, &[SECRET_FILE, PUBLIC_FILE, VOUCHER_FILE], now)?;
    // Write the voucher first: after a crash, a voucher for an unwritten key is skipped.
    fsutil::write_atomic(dir, VOUCHER_FILE, &vouchers.encode(), 0o644)?;
    write_pair(dir, &new)?;
    let key = new.public();
    Ok(Rotated { key, backup })
}

/// Writes a [new key](crate::identity::newkey) and its incarnation, unless the directory already
/// has a key. The caller holds the directory lock.
pub(crate) fn write_first(
    dir: &Path,
    identity: &Identity,
    incarnation: u64,
) -> Result<(), KeyDirError> {
    match read_pair(dir)? {
        None => {}
        Some(found) if found.public() == identity.public() => return Ok(()),
        Some(_) => return Err(KeyDirError::OtherKey { dir: dir.into() }),
    }
    // Write the key last, so that a key on disk always has its incarnation.
    write_incarnation(dir, incarnation)?;
    write_pair(dir, identity)
}

/// Returns an incarnation that exceeds all earlier ones of this directory and is at least
/// `wall_ms`. Peers can thus order the starts of a node even if its clock was set back. Without a
/// directory, returns `wall_ms`.
pub fn next_incarnation(dir: Option<&Path>, wall_ms: u64) -> Result<u64, KeyDirError> {
    let Some(dir) = dir else { return Ok(wall_ms) };
    fsutil::ensure_key_dir(dir)?;
    let _lock = DirLock::take(dir)?;
    let next = incarnation_after_stored(dir, wall_ms)?;
    write_incarnation(dir, next)?;
    Ok(next)
}

/// Like [`next_incarnation`], but writes nothing.
pub(crate) fn incarnation_after_stored(dir: &Path, wall_ms: u64) -> Result<u64, KeyDirError> {
    let path = dir.join(INCARNATION_FILE);
    let next = match fsutil::read(&path, MAX_INCARNATION_FILE, Links::Refuse)? {
        None => wall_ms,
        Some(content) => {
            let last = parse_incarnation(&content.bytes);
            let after = last.and_then(|n| n.checked_add(1));
            after
                .ok_or(KeyDirError::BadIncarnation { path })?
                .max(wall_ms)
        }
    };
    Ok(next)
}

fn write_incarnation(dir: &Path, incarnation: u64) -> Result<(), KeyDirError> {
    let text = format!("{incarnation}\n");
    Ok(fsutil::write_atomic(
        dir,
        INCARNATION_FILE,
        text.as_bytes(),
        0o600,
    )?)
}

fn parse_incarnation(bytes: &[u8]) -> Option<u64> {
    std::str::from_utf8(bytes)
        .ok()?
        .strip_suffix('\n')?
        .parse()
        .ok()
}

/// `None` when neither file is there.
fn read_pair(dir: &Path) -> Result<Option<Identity>, KeyDirError> {
    fsutil::check_dir(dir)?;
    let (secret_path, public_path) = (dir.join(SECRET_FILE), dir.join(PUBLIC_FILE));
    let secret = read_secret(&secret_path)?;
    let public = read_key(&public_path)?;
    match (secret, public) {
        (None, None) => Ok(None),
        (None, Some(_)) => Err(KeyDirError::HalfPresent {
            present: public_path,
            missing: secret_path,
        }),
        (Some(secret), public) => {
            let identity = Identity::from_seed(&secret);
            let (key, vouchers) = (identity.public(), read_vouchers(dir)?);
            let public = public.map(|(public, _)| *public);
            if public != Some(key.0) {
                // A first start or a key change may have been interrupted between the two files.
                let before = vouchers
                    .valid_for(&key, UNIX_EPOCH)
                    .predecessors(&key, UNIX_EPOCH);
                let before = before.first().map(|before| before.0);
                if public.is_some() && public != before {
                    return Err(KeyDirError::KeyMismatch { dir: dir.into() });
                }
                match fsutil::write_atomic(dir, PUBLIC_FILE, &key.0, 0o644) {
                    Err(fault) if !fault.is_unwritable() => return Err(fault.into()),
                    _ => {}
                }
            }
            let vouchers = vouchers.valid_for(&key, SystemTime::now());
            Ok(Some(identity.with_vouchers(vouchers)))
        }
    }
}

fn read_secret(path: &Path) -> Result<Option<Zeroizing<[u8; KEY_SIZE]>>, KeyDirError> {
    match read_key(path)? {
        Some((_, mode)) if mode & 0o077 != 0 => Err(KeyDirError::InsecureKeyFile {
            path: path.into(),
            mode,
        }),
        Some((secret, _)) => Ok(Some(secret)),
        None => Ok(None),
    }
}

fn read_vouchers(dir: &Path) -> Result<Vouchers, KeyDirError> {
    let path = dir.join(VOUCHER_FILE);
    let Some(content) = fsutil::read(&path, voucher::MAX_SIZE, Links::Refuse)? else {
        return Ok(Vouchers::default());
    };
    let (found, expected) = (content.bytes.len() as u64, voucher::MAX_SIZE as u64);
    let cut_short = FileFault::WrongSize {
        path,
        found,
        expected,
    };
    Ok(Vouchers::decode(&content.bytes).ok_or(cut_short)?)
}

/// The 32 bytes of a file, wiped when dropped, and its permission bits.
type KeyFile = (Zeroizing<[u8; KEY_SIZE]>, u32);

fn read_key(path: &Path) -> Result<Option<KeyFile>, KeyDirError> {
    let content = match fsutil::read(path, KEY_SIZE, Links::Refuse) {
        Ok(Some(content)) => content,
        Ok(None) => return Ok(None),
        Err(FileFault::Symlink { path }) => return Err(KeyDirError::LinkedKey { path }),
        Err(fault) => return Err(fault.into()),
    };
    let bytes = Zeroizing::new(content.bytes);
    let mut key = Zeroizing::new([0; KEY_SIZE]);
    if bytes.len() != KEY_SIZE {
        let (found, expected) = (bytes.len() as u64, KEY_SIZE as u64);
        return Err(FileFault::WrongSize {
            path: path.into(),
            found,
            expected,
        }
        .into());
    }
    key.copy_from_slice(&bytes);
    Ok(Some((key, content.mode)))
}

fn write_pair(dir: &Path, identity: &Identity) -> Result<(), KeyDirError> {
    // Write the secret first: a public key without it is reported as a lost secret.
    fsutil::write_atomic(dir, SECRET_FILE, identity.secret_seed().as_slice(), 0o600)?;
    fsutil::write_atomic(dir, PUBLIC_FILE, &identity.public().0, 0o644)?;
    Ok(())
}

#[cfg(test)]
mod tests;
