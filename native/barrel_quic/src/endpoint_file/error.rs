//! Errors of endpoint files.

use std::path::PathBuf;

use crate::util::fsutil::FileFault;

/// Why an endpoint file cannot be published or used.
#[derive(Debug, thiserror::Error)]
pub enum EndpointFileError {
    /// A running process holds the name.
    #[error("{path} is held by a living node of that name; stop it or take another name")]
    DuplicateName {
        /// Its file.
        path: PathBuf,
    },
    /// No such file.
    #[error("no node of that name has published an endpoint; start it or name its port")]
    NotFound,
    /// The file was left by a node that has ended.
    #[error("{path} was left by a node that has ended; start that node again")]
    Stale {
        /// The file.
        path: PathBuf,
    },
    /// The file is locked, but its content is invalid.
    #[error("{path} is locked but holds no endpoint; end the process that holds it")]
    Malformed {
        /// The file.
        path: PathBuf,
    },
    /// The host to publish is not a valid host name or IP address.
    #[error("{host:?} is no host; give a host name or an IP address")]
    BadHost {
        /// The invalid host.
        host: String,
    },
    /// The directory belongs to another user.
    #[error(
        "{dir} belongs to user {owner} and this node runs as user {own}; set discovery_dir to a directory of its own \
         user"
    )]
    ForeignDirectory {
        /// The directory.
        dir: PathBuf,
        /// Its owner.
        owner: u32,
        /// The user that this node runs as.
        own: u32,
    },
    /// Users other than its owner may write into the directory.
    #[error(
        "{dir} has mode {mode:04o} and other users may write there; run chmod 700 on it or set discovery_dir to \
         another directory"
    )]
    OpenDirectory {
        /// The directory.
        dir: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The directory is a symbolic link.
    #[error(
        "{dir} is a symbolic link, which another user may have made; set discovery_dir to the real directory"
    )]
    LinkedDirectory {
        /// The link.
        dir: PathBuf,
    },
    /// A file or the directory is faulty.
    #[error(transparent)]
    File(#[from] FileFault),
}

impl EndpointFileError {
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
