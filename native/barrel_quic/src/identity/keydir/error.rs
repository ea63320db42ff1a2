//! Errors of the key directory.

use std::fmt;
use std::path::PathBuf;

use super::{PUBLIC_FILE, SECRET_FILE};
use crate::identity::{NoRandom, voucher};
use crate::util::fsutil::{self, FileFault};

/// Why a key directory is refused. Nothing was changed on disk, except that a
/// failed [`save`](super::save) or [`rotate`](super::rotate) may have replaced the secret file
/// and not the public one.
#[derive(Debug)]
pub enum KeyDirError {
    /// Users other than the owner have access to the secret file.
    InsecureKeyFile {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The public key does not match the secret seed.
    KeyMismatch {
        /// The directory.
        dir: PathBuf,
    },
    /// Another process runs with this identity.
    InUse {
        /// The directory.
        dir: PathBuf,
    },
    /// The node runs with an unwritten key, and its directory now holds a different one.
    OtherKey {
        /// The directory.
        dir: PathBuf,
    },
    /// The secret file is missing.
    HalfPresent {
        /// The file that is there.
        present: PathBuf,
        /// The file that is not.
        missing: PathBuf,
    },
    /// Neither file is there.
    NotFound {
        /// The directory.
        dir: PathBuf,
    },
    /// The incarnation file does not hold a number below `u64::MAX`.
    BadIncarnation {
        /// The file.
        path: PathBuf,
    },
    /// The key was already changed [`voucher::MAX_VOUCHERS`] times within the overlap.
    TooManyChanges,
    /// A file or the directory is faulty.
    File(FileFault),
    /// The system's random generator failed.
    Random,
}

impl KeyDirError {
    /// The error code for Erlang.
    pub fn code(&self) -> &'static str {
        match self {
            Self::InsecureKeyFile { .. } => "insecure_key_file",
            Self::KeyMismatch { .. } => "key_mismatch",
            Self::InUse { .. } => "identity_in_use",
            Self::OtherKey { .. } => "other_key",
            Self::HalfPresent { .. } => "key_pair_incomplete",
            Self::NotFound { .. } => "not_found",
            Self::BadIncarnation { .. } => "bad_incarnation",
            Self::TooManyChanges => "too_many_changes",
            Self::File(fault) => fault.code(),
            Self::Random => "no_random",
        }
    }
}

impl fmt::Display for KeyDirError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InsecureKeyFile { path, mode } => write!(
                f,
                "the secret key {} has mode {mode:04o} and other users may have read it; {}, and make a new identity if \
                 they are not trusted",
                path.display(),
                fsutil::insecure_key_remedy(*mode)
            ),
            Self::KeyMismatch { dir } => write!(
                f,
                "{PUBLIC_FILE} in {} is not the public key of {SECRET_FILE}; restore both from one backup, or remove \
                 both to make a new identity",
                dir.display()
            ),
            Self::InUse { dir } => write!(
                f,
                "another process runs with the keys in {}; end it, or give each node an auth_key_dir of its own",
                dir.display()
            ),
            Self::OtherKey { dir } => write!(
                f,
                "a key was placed in {} after this node had made one in memory; start the node again to use it",
                dir.display()
            ),
            Self::HalfPresent { present, missing } => write!(
                f,
                "{} is there but {} is missing; restore it from a backup, or remove both to make a new identity",
                present.display(),
                missing.display()
            ),
            Self::NotFound { dir } => {
                write!(
                    f,
                    "no key pair in {}; start the node once or save one there",
                    dir.display()
                )
            }
            Self::BadIncarnation { path } => write!(
                f,
                "{} does not hold a usable incarnation number; remove it once the clock of this machine is right",
                path.display()
            ),
            Self::TooManyChanges => write!(
                f,
                "the key was changed {} times within rotation_overlap_ms; wait until the oldest change is out of it",
                voucher::MAX_VOUCHERS
            ),
            Self::File(fault) => fault.fmt(f),
            Self::Random => NoRandom.fmt(f),
        }
    }
}

impl std::error::Error for KeyDirError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::File(fault) => Some(fault),
            _ => None,
        }
    }
}

impl From<FileFault> for KeyDirError {
    fn from(fault: FileFault) -> Self {
        Self::File(fault)
    }
}

impl From<NoRandom> for KeyDirError {
    fn from(_: NoRandom) -> Self {
        Self::Random
    }
}
