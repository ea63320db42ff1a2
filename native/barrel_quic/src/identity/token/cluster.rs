//! The name of a cluster. No signature covers it: it guards against mistakes, not attacks.

use std::fmt;

/// The most bytes of a name, as of a DNS label.
pub(super) const MAX_CLUSTER_NAME: usize = 63;

/// The most bytes of an encoded [`Affiliation`].
pub const MAX_AFFILIATION: usize = 1 + MAX_CLUSTER_NAME;

/// ASCII letters, digits and `. _ -`, beginning with a letter or digit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterName(Box<str>);

impl ClusterName {
    /// Checks a name.
    pub fn parse(text: &[u8]) -> Option<Self> {
        let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"._-".contains(byte);
        let is_valid = text.len() <= MAX_CLUSTER_NAME
            && text.first()?.is_ascii_alphanumeric()
            && text.iter().all(is_allowed);
        is_valid.then(|| Self(String::from_utf8_lossy(text).into()))
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The cluster that a node belongs to.
///
/// ```text
/// Unnamed ── a link to a named member ──► Adopted ── its token or disk ──► Named
///    └───────────────────── its token or disk ───────────────────────────────┘
/// ```
///
/// Adopting keeps a member without a name from connecting two clusters. An adopted name is neither
/// stored nor adopted by other nodes, so a rolling restart removes a mistyped one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Affiliation {
    /// The node links to every cluster.
    Unnamed,
    /// The name is that of a peer.
    Adopted(ClusterName),
    /// The name is in the token or on the disk.
    Named(ClusterName),
}

/// A peer belongs to another cluster.
#[derive(Debug, thiserror::Error)]
#[error(
    "the peer is in the cluster {theirs}, and this node in {ours}; correct the contacts, or give \
     both nodes tokens with the same --cluster"
)]
pub struct OtherCluster {
    theirs: ClusterName,
    ours: ClusterName,
}

impl Affiliation {
    /// The name, whether adopted or not.
    pub fn name(&self) -> Option<&ClusterName> {
        match self {
            Self::Unnamed => None,
            Self::Adopted(name) | Self::Named(name) => Some(name),
        }
    }

    pub(super) fn check_peer(&self, peer: &Self) -> Result<(), OtherCluster> {
        match (self.name(), peer.name()) {
            (Some(ours), Some(theirs)) if ours != theirs => Err(OtherCluster {
                theirs: theirs.clone(),
                ours: ours.clone(),
            }),
            _ => Ok(()),
        }
    }

    /// One byte for the variant, and then the name.
    pub(crate) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Unnamed => vec![0],
            Self::Adopted(name) => [&[1], name.0.as_bytes()].concat(),
            Self::Named(name) => [&[2], name.0.as_bytes()].concat(),
        }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes {
            [0] => Some(Self::Unnamed),
            [1, name @ ..] => ClusterName::parse(name).map(Self::Adopted),
            [2, name @ ..] => ClusterName::parse(name).map(Self::Named),
            _ => None,
        }
    }
}
