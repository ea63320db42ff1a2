//! Why a node cannot use its `node_dir`.

use std::path::PathBuf;

use barrel_quic::identity::keydir::KeyDirError;
use barrel_quic::identity::name::NodeName;
use barrel_quic::util::fsutil::FileFault;

/// Each text has the cause, a semicolon, and the remedy.
#[derive(Debug, thiserror::Error)]
pub enum NodeDirError {
    /// Another process uses the directory, or the one that it has to take in.
    #[error(
        "{dir} is in use by {}; stop that node, or give each node its own node_dir \
         (BARREL_P2P_NODE_DIR). Start a remote shell with -hidden",
        .holder.as_ref().map_or("another node", NodeName::as_str)
    )]
    InUse {
        /// The directory.
        dir: PathBuf,
        /// The name of the other node.
        holder: Option<NodeName>,
    },
    /// More than one directory may be that of this node.
    #[error(
        "node_dir {dir} is empty, and any of these directories may hold the data of this node: \
         {listing}; keep the right one, usually the first, and move the others elsewhere, or set \
         node_dir to it"
    )]
    Several {
        /// The empty directory.
        dir: PathBuf,
        /// The candidates with their times, newest first.
        listing: String,
    },
    /// The data is behind a symbolic link, as after a move to another `node_dir`.
    #[error(
        "node_dir {dir} is empty, and the link {link} shows that this node has data in {target}; \
         set node_dir to that directory, or remove the link to begin without the data"
    )]
    Elsewhere {
        /// The empty directory.
        dir: PathBuf,
        /// The link with the name of the node.
        link: PathBuf,
        /// Where the data is.
        target: PathBuf,
    },
    /// A move has failed, and its source is unchanged.
    #[error(
        "the data stays in {from}, because it cannot be moved to node_dir: {cause}. \
         Or set node_dir to {from}"
    )]
    NotMoved {
        /// The source.
        from: PathBuf,
        /// The step that failed.
        cause: Box<NodeDirError>,
    },
    /// A move would empty another volume.
    #[error("{0} is a mount point; mount it at its place in node_dir, and move the rest yourself")]
    Mounted(PathBuf),
    /// A move would put a directory into itself.
    #[error("{0} is inside that directory; choose a node_dir outside it")]
    Nested(PathBuf),
    /// A move would replace a file.
    #[error("{0} exists already; remove it")]
    InTheWay(PathBuf),
    /// The file with the name is damaged.
    #[error("{0} holds no node name; write the last name of this node into it")]
    BadName(PathBuf),
    /// The key directory cannot be locked.
    #[error(transparent)]
    Keys(#[from] KeyDirError),
    /// A file or directory cannot be used.
    #[error(transparent)]
    File(#[from] FileFault),
}

impl NodeDirError {
    /// The error code for Erlang.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::InUse { .. } | Self::Keys(KeyDirError::InUse { .. }) => "in_use",
            Self::Several { .. } => "several",
            Self::Elsewhere { .. } => "elsewhere",
            Self::NotMoved { .. } | Self::Mounted(_) | Self::Nested(_) | Self::InTheWay(_) => {
                "not_moved"
            }
            Self::BadName(_) => "bad_name",
            Self::Keys(error) => error.code(),
            Self::File(fault) => fault.code(),
        }
    }
}
