//! Errors of endpoint files.

use std::fmt;
use std::path::PathBuf;

use crate::util::fsutil::FileFault;

/// Why an endpoint file cannot be published or used.
#[derive(Debug)]
pub enum LeaseError {
    /// A running process holds the name.
    DuplicateName {
        /// Its file.
        path: PathBuf,
    },
    /// No such file.
    NotFound,
    /// The file was left by a node that has ended.
    Stale {
        /// The file.
        path: PathBuf,
    },
    /// The file is locked, but its content is invalid.
    Malformed {
        /// The file.
        path: PathBuf,
    },
    /// The host to publish is not a valid host name or IP address.
    BadHost {
        /// The invalid host.
        host: String,
    },
    /// The directory belongs to another user.
    ForeignDirectory {
        /// The directory.
        dir: PathBuf,
        /// Its owner.
        owner: u32,
        /// The user that this node runs as.
        own: u32,
    },
    /// Users other than its owner may write into the directory.
    OpenDirectory {
        /// The directory.
        dir: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The directory is a symbolic link.
    LinkedDirectory {
        /// The link.
        dir: PathBuf,
    },
    /// A file or the directory is faulty.
    File(FileFault),
}

impl LeaseError {
    /// The error code for Erlang.
    pub fn code(&self) -> &'static str {
        match self {
            Self::DuplicateName { .. } => "duplicate_name",
            Self::NotFound => "not_found",
            Self::Stale { .. } => "stale",
            Self::Malformed { .. } => "malformed",
            Self::BadHost { .. } => "bad_host",
            Self::ForeignDirectory { .. } => "foreign_directory",
            Self::OpenDirectory { .. } => "insecure_directory",
            Self::LinkedDirectory { .. } => "linked_directory",
            Self::File(fault) => fault.code(),
        }
    }
}

impl fmt::Display for LeaseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DuplicateName { path } => {
                write!(
                    f,
                    "{} is held by a living node of that name; stop it or take another name",
                    path.display()
                )
            }
            Self::NotFound => f.write_str(
                "no node of that name has published an endpoint; start it or name its port",
            ),
            Self::Stale { path } => {
                write!(
                    f,
                    "{} was left by a node that has ended; start that node again",
                    path.display()
                )
            }
            Self::Malformed { path } => {
                write!(
                    f,
                    "{} is locked but holds no endpoint; end the process that holds it",
                    path.display()
                )
            }
            Self::BadHost { host } => {
                write!(f, "{host:?} is no host; give a host name or an IP address")
            }
            Self::ForeignDirectory { dir, owner, own } => write!(
                f,
                "{} belongs to user {owner} and this node runs as user {own}; set discovery_dir to a directory of \
                 its own user",
                dir.display()
            ),
            Self::OpenDirectory { dir, mode } => write!(
                f,
                "{} has mode {mode:04o} and other users may write there; run chmod 700 on it or set discovery_dir to \
                 another directory",
                dir.display()
            ),
            Self::LinkedDirectory { dir } => write!(
                f,
                "{} is a symbolic link, which another user may have made; set discovery_dir to the real directory",
                dir.display()
            ),
            Self::File(fault) => fault.fmt(f),
        }
    }
}

impl std::error::Error for LeaseError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::File(fault) => Some(fault),
            _ => None,
        }
    }
}

impl From<FileFault> for LeaseError {
    fn from(fault: FileFault) -> Self {
        Self::File(fault)
    }
}
