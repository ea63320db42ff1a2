//! The errors of tokens and authorities, and the reasons for refusing a chain. No text contains a
//! part of a token.

use std::path::PathBuf;

use super::cluster::{ClusterName, MAX_CLUSTER_NAME};
use super::grant::{MAX_LABEL, MAX_PATTERN};
use super::text::Kind;
use super::{KeyId, MAX_CONTACTS, MAX_REVOCATIONS};
use crate::identity::NoRandom;
use crate::util::encoding::NotText;
use crate::util::fsutil::FileFault;

/// Why a node is not admitted by a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenRefusal {
    /// The node shows no chain.
    #[error(
        "the peer has no token; start it with a token of this cluster, or set accept_without_token on this node \
         while the cluster moves to tokens"
    )]
    NoToken,
    /// The chain is malformed, or one of its signatures is wrong.
    #[error(
        "the token is not signed by the authority, or not for this node; make one with barrel_p2p token create"
    )]
    Forged,
    /// The node names another authority.
    #[error(
        "the token is of the authority {0}, which is not that of this node; check the contacts and their ports. \
         Only if both nodes belong to one application, create both tokens with its authority"
    )]
    OtherAuthority(KeyId),
    /// The token has expired by the clock of this node.
    #[error(
        "the token {0} has expired; make a new one with barrel_p2p token create, or correct the clock of this node"
    )]
    Expired(KeyId),
    /// The token is revoked.
    #[error(
        "the token {0} is revoked; if the node belongs to the cluster, give it a new one from barrel_p2p token create"
    )]
    Revoked(KeyId),
    /// The name of a member is outside the pattern.
    #[error(
        "the token {0} does not allow this node name; rename the node, or make a token with another --name"
    )]
    Name(KeyId),
    /// A member shows a token for clients.
    #[error(
        "the token {0} is for clients, and the node listens; start it with -dist_listen false, or make a token \
         without --client"
    )]
    ClientToken(KeyId),
}

impl TokenRefusal {
    /// The error code for Erlang, which is also the name of the close code.
    pub fn code(self) -> &'static str {
        match self {
            Self::NoToken => "no_token",
            Self::Forged => "bad_token",
            Self::OtherAuthority(_) => "other_authority",
            Self::Expired(_) => "token_expired",
            Self::Revoked(_) => "token_revoked",
            Self::Name(_) => "token_name",
            Self::ClientToken(_) => "client_token",
        }
    }
}

/// Why a token, a statement or an authority cannot be used. Nothing has changed.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// The text is something else.
    #[error("the text is no {0}, which begins with {prefix}; use the line that barrel_p2p printed", prefix = .0.prefix())]
    NoPrefix(Kind),
    /// The bytes are no text.
    #[error("the {0} {1}; give it as UTF-8")]
    NotText(Kind, NotText),
    /// The text has no value.
    #[error(
        "the text is empty or only a comment, and holds no {0}; check the command that wrote it"
    )]
    Empty(Kind),
    /// The text has different values of the wanted kind.
    #[error("the text holds more than one {0}; keep one")]
    Several(Kind),
    /// The name of a file stands in place of a token.
    #[error("the name of a file is given as a token; put it into BARREL_P2P_TOKEN_FILE instead")]
    PathAsToken,
    /// The end of the text is missing.
    #[error("the {0} is cut: its end is missing; copy the whole line again")]
    Cut(Kind),
    /// The checksum or a signature is wrong.
    #[error("the {0} is damaged or was changed; copy it again")]
    Damaged(Kind),
    /// The text has an unknown version.
    #[error(
        "the {0} has a format that this version does not know; copy it again, or update barrel_p2p"
    )]
    Version(Kind),
    /// The token file does not exist.
    #[error("the token file {0} does not exist; create it, or correct BARREL_P2P_TOKEN_FILE")]
    NoFile(PathBuf),
    /// A token stands in place of the name of its file.
    #[error("a token is given as the name of a file; put it into BARREL_P2P_TOKEN instead")]
    TokenAsPath,
    /// The token file cannot be read.
    #[error("the token file is not usable: {0}")]
    File(FileFault),
    /// The token file is no text.
    #[error("the token file {0} {1}; save it as UTF-8")]
    FileNotText(PathBuf, NotText),
    /// A statement, or a new token file, is of another authority.
    #[error(
        "it is of the authority {theirs}, and the token of this node of {ours}; use one of that authority, or restart \
         all nodes with new tokens"
    )]
    OtherAuthority {
        /// The authority of the statement or the new token.
        theirs: KeyId,
        /// The authority of this node.
        ours: KeyId,
    },
    /// A new token of a running node names another cluster.
    #[error(
        "the token is for the cluster {theirs}, and this node runs in {ours}; use a token with \
         --cluster {ours}, or restart the node to move it"
    )]
    OtherCluster {
        /// The name in the new token.
        theirs: ClusterName,
        /// The name of the running node.
        ours: ClusterName,
    },
    /// The data directory remembers another name.
    #[error(
        "the token is for the cluster {own}, but the data in {dir} is of the cluster {stored}; use a \
         token with --cluster {stored}. To move this node to {own}, remove that directory to drop \
         the data, or only the file {dir}/cluster to keep the data and merge it into {own}"
    )]
    DataOfOtherCluster {
        /// The directory.
        dir: PathBuf,
        /// The name that it remembers.
        stored: ClusterName,
        /// The name of this node.
        own: ClusterName,
    },
    /// The stored name is invalid.
    #[error(
        "{0} is unreadable or holds no name of a cluster in UTF-8; remove it if the data beside it belongs \
         to the cluster of the token"
    )]
    BadClusterFile(PathBuf),
    /// The name for a new token is invalid.
    #[error(
        "the name of the cluster is invalid; use 1 to {MAX_CLUSTER_NAME} ASCII letters, digits, dots, \
         hyphens and underscores, and begin with a letter or digit"
    )]
    BadCluster,
    /// The token does not admit this node.
    #[error(transparent)]
    Refused(#[from] TokenRefusal),
    /// The value of `BARREL_P2P_REVOKED` is invalid.
    #[error("BARREL_P2P_REVOKED is not usable: {0}")]
    BadVariable(Box<TokenError>),
    /// The value of `BARREL_P2P_REVOKED` is of this authority, and the token of another.
    #[error(
        "BARREL_P2P_REVOKED is of the authority {0}, which is not that of the token; unset the variable"
    )]
    StaleVariable(KeyId),
    /// The stored revocations are invalid.
    #[error(
        "the revocations in {0} are damaged; put the value that barrel_p2p token revoke prints for \
         BARREL_P2P_REVOKED into the file"
    )]
    BadStore(PathBuf),
    /// The stored revocations are no text. That may also be the damage of a disk.
    #[error(
        "the file of revocations {0} {1}; save the value that barrel_p2p token revoke prints for \
         BARREL_P2P_REVOKED in it, as UTF-8"
    )]
    StoreNotText(PathBuf, NotText),
    /// The set of revocations is full.
    #[error("an authority can revoke at most {MAX_REVOCATIONS} tokens; make a new authority")]
    TooManyRevocations,
    /// The directory already has an authority.
    #[error("{0} already holds an authority; use it, or choose another directory")]
    AuthorityExists(PathBuf),
    /// The directory has no authority.
    #[error("{0} holds no authority; correct the path, or run barrel_p2p authority init")]
    NoAuthority(PathBuf),
    /// A file of the authority is invalid.
    #[error("{0} is damaged, or of another authority; restore it from a backup")]
    BadAuthority(PathBuf),
    /// The revocations of the authority are no text.
    #[error("{0} {1}; save it as UTF-8, or restore it from a backup")]
    AuthorityNotText(PathBuf, NotText),
    /// Other users can access the key of the authority.
    #[error("other users have access to {0}; run chmod 600 on it")]
    ExposedAuthority(PathBuf),
    /// The cookie file is missing or invalid.
    #[error("{0} is missing or holds no cookie; it must have 1 to 255 printable ASCII characters")]
    BadCookie(PathBuf),
    /// The cookie file is no text.
    #[error("the cookie file {0} {1}; save the cookie as 1 to 255 printable ASCII characters")]
    CookieNotText(PathBuf, NotText),
    /// The contacts are invalid.
    #[error(
        "a token holds at most {MAX_CONTACTS} contacts of at most 255 characters, and one fewer \
         with --cluster; use dns:NAME for more"
    )]
    BadContact,
    /// The pattern is invalid.
    #[error(
        "the pattern of names is invalid; write NAME@HOST with at most {MAX_PATTERN} characters, where * matches \
         any text"
    )]
    BadPattern,
    /// The label is invalid.
    #[error("the label is invalid; use at most {MAX_LABEL} bytes without control characters")]
    BadLabel,
    /// The lifetime is invalid.
    #[error("the lifetime is invalid; give one from a second to 100 years")]
    BadTtl,
    /// The authority knows no token with this id.
    #[error(
        "this authority knows no token with that id; barrel_p2p token list shows the ids. If its \
         directory is older than the token, give --node with a member that lists it, or --token-file"
    )]
    UnknownToken,
    /// A file cannot be read or written.
    #[error(transparent)]
    Storage(#[from] FileFault),
    /// The system's random generator failed.
    #[error(transparent)]
    Random(#[from] NoRandom),
}

impl TokenError {
    /// The error code for Erlang.
    pub fn code(&self) -> &'static str {
        match self {
            Self::NoPrefix(kind) | Self::Empty(kind) | Self::NotText(kind, _) => match kind {
                Kind::Token => "not_a_token",
                Kind::Statement => "not_a_statement",
            },
            Self::PathAsToken => "not_a_token",
            Self::Cut(Kind::Token) => "token_cut",
            Self::Cut(Kind::Statement) => "statement_cut",
            Self::Damaged(Kind::Token) | Self::Several(Kind::Token) => "token_damaged",
            Self::Version(Kind::Token) => "token_version",
            Self::Damaged(Kind::Statement)
            | Self::Version(Kind::Statement)
            | Self::Several(Kind::Statement) => "statement_damaged",
            Self::NoFile(_) | Self::TokenAsPath | Self::File(_) | Self::FileNotText(..) => {
                "token_file"
            }
            Self::OtherAuthority { .. } => "other_authority",
            Self::OtherCluster { .. } | Self::DataOfOtherCluster { .. } => "other_cluster",
            Self::BadCluster | Self::BadClusterFile(_) => "bad_cluster",
            Self::Refused(refusal) => refusal.code(),
            Self::BadVariable(_)
            | Self::StaleVariable(_)
            | Self::BadStore(_)
            | Self::StoreNotText(..) => "bad_revocations",
            Self::TooManyRevocations => "too_many_revocations",
            Self::AuthorityExists(_) => "authority_exists",
            Self::NoAuthority(_) => "no_authority",
            Self::BadAuthority(_) | Self::AuthorityNotText(..) | Self::ExposedAuthority(_) => {
                "bad_authority"
            }
            Self::BadCookie(_) | Self::CookieNotText(..) => "bad_cookie",
            Self::BadContact => "bad_contact",
            Self::BadPattern => "bad_pattern",
            Self::BadLabel => "bad_label",
            Self::BadTtl => "bad_ttl",
            Self::UnknownToken => "unknown_token",
            Self::Storage(_) | Self::Random(_) => "storage",
        }
    }
}
