//! Errors of the key directory.

use std::path::PathBuf;

use super::{PUBLIC_FILE, SECRET_FILE};
use crate::identity::{NoRandom, voucher};
use crate::util::encoding::NotText;
use crate::util::fsutil::{self, FileFault};

/// Why a key directory is refused. Nothing was changed on disk, except that a
/// failed [`save`](super::save) or [`rotate`](super::rotate) may have replaced the secret file
/// and not the public one.
#[derive(Debug, thiserror::Error)]
pub enum KeyDirError {
    /// Users other than the owner have access to the secret file.
    #[error(
        "the secret key {path} has mode {mode:04o} and other users may have read it; {}, and make a new identity if \
         they are not trusted",
        fsutil::insecure_key_remedy(*.mode)
    )]
    InsecureKeyFile {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The public key does not match the secret seed.
    #[error(
        "{PUBLIC_FILE} in {dir} is not the public key of {SECRET_FILE}; restore both from one backup, or remove both \
         to make a new identity"
    )]
    KeyMismatch {
        /// The directory.
        dir: PathBuf,
    },
    /// Another process runs with this identity.
    #[error(
        "another process runs with the keys in {dir}; end it, or give each node an auth_key_dir of its own"
    )]
    InUse {
        /// The directory.
        dir: PathBuf,
    },
    /// The node runs with an unwritten key, and its directory now holds a different one.
    #[error(
        "a key was placed in {dir} after this node had made one in memory; start the node again to use it"
    )]
    OtherKey {
        /// The directory.
        dir: PathBuf,
    },
    /// The secret file is missing.
    #[error(
        "{present} is there but {missing} is missing; restore it from a backup, or remove both to make a new identity"
    )]
    HalfPresent {
        /// The file that is there.
        present: PathBuf,
        /// The file that is not.
        missing: PathBuf,
    },
    /// Neither file is there.
    #[error("no key pair in {dir}; start the node once or save one there")]
    NotFound {
        /// The directory.
        dir: PathBuf,
    },
    /// The configured key file does not exist.
    #[error(
        "the auth_key_file {path} does not exist; mount it, or create it with openssl rand -hex 32"
    )]
    NoKeyFile {
        /// The file.
        path: PathBuf,
    },
    /// The configured key file has another content.
    #[error(
        "the auth_key_file {path} is not a key; it must be a file of 64 hexadecimal digits, or a copy of a {SECRET_FILE}"
    )]
    BadKeyFile {
        /// The file.
        path: PathBuf,
    },
    /// The configured key file has neither the size of a key nor a text.
    #[error(
        "the auth_key_file {path} is not a key: it does not have 32 bytes, and {cause}; copy the \
         {SECRET_FILE} again, or save its 64 hexadecimal digits as UTF-8"
    )]
    KeyFileNotText {
        /// The file.
        path: PathBuf,
        /// Why it is no text.
        cause: NotText,
    },
    /// A key in the directory is a symbolic link.
    #[error(
        "{path} is a symbolic link; replace it by what it points to, or set auth_key_file for a key from a mounted secret"
    )]
    LinkedKey {
        /// The link.
        path: PathBuf,
    },
    /// The incarnation file does not hold a number below `u64::MAX`.
    #[error(
        "{path} does not hold a usable incarnation number; remove it once the clock of this machine is right"
    )]
    BadIncarnation {
        /// The file.
        path: PathBuf,
    },
    /// The key was already changed [`voucher::MAX_VOUCHERS`] times within the overlap.
    #[error(
        "the key was changed {} times within rotation_overlap_ms; wait until the oldest change is out of it",
        voucher::MAX_VOUCHERS
    )]
    TooManyChanges,
    /// A file or the directory is faulty.
    #[error(transparent)]
    File(#[from] FileFault),
    /// The system's random generator failed.
    #[error("{NoRandom}")]
    Random,
}

impl KeyDirError {
    /// See [`FileFault::is_unwritable`].
    pub fn is_unwritable(&self) -> bool {
        matches!(self, Self::File(fault) if fault.is_unwritable())
    }

    /// The error code for Erlang.
    pub fn code(&self) -> &'static str {
        match self {
            Self::InsecureKeyFile { .. } => "insecure_key_file",
            Self::KeyMismatch { .. } => "key_mismatch",
            Self::InUse { .. } => "identity_in_use",
            Self::OtherKey { .. } => "other_key",
            Self::HalfPresent { .. } => "key_pair_incomplete",
            Self::NotFound { .. } => "not_found",
            Self::NoKeyFile { .. } => "no_key_file",
            Self::BadKeyFile { .. } | Self::KeyFileNotText { .. } => "bad_key_file",
            Self::LinkedKey { .. } => "symlink",
            Self::BadIncarnation { .. } => "bad_incarnation",
            Self::TooManyChanges => "too_many_changes",
            Self::File(fault) => fault.code(),
            Self::Random => "no_random",
        }
    }
}

impl From<NoRandom> for KeyDirError {
    fn from(_: NoRandom) -> Self {
        Self::Random
    }
}
