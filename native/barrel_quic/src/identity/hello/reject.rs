//! The reasons for refusing a hello.

use std::fmt;

use super::version;
use crate::identity::BadKey;
use crate::identity::name::NameError;

/// Why a hello is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reject {
    /// The label is wrong.
    NotAHello,
    /// It is of a version that this node does not speak.
    Version {
        /// The peer's version.
        theirs: u8,
    },
    /// It ends before it is complete.
    Truncated,
    /// There are extra bytes.
    Trailing,
    /// The named field has an invalid value.
    Field(&'static str),
    /// The sender's name breaks a rule.
    Name(NameError),
    /// The expected name breaks a rule.
    Expected(NameError),
    /// The sender claims the wrong end of the connection.
    Role,
    /// It was made for another connection.
    Exporter,
    /// The sender shows our own key.
    OwnKey,
    /// The sender's key is invalid.
    BadKey(BadKey),
    /// The signature was not made by the sender's key.
    Signature,
    /// The sender claims our own name.
    OwnName,
    /// The sender dialled another node than this one.
    NotMe,
    /// The sender does not hold our cluster secret.
    Secret,
    /// The node that answered is not the one that was dialled.
    NotDialled,
}

impl Reject {
    /// The error code for Erlang.
    pub fn code(self) -> &'static str {
        match self {
            Self::NotAHello => "not_a_hello",
            Self::Version { .. } => "version",
            Self::Truncated => "truncated_hello",
            Self::Trailing => "trailing_bytes",
            Self::Field(_) => "bad_field",
            Self::Name(_) => "bad_name",
            Self::Expected(_) => "bad_expected_name",
            Self::Role => "wrong_role",
            Self::Exporter => "wrong_connection",
            Self::OwnKey => "own_key",
            Self::BadKey(_) => "bad_key",
            Self::Signature => "bad_signature",
            Self::OwnName => "own_name",
            Self::NotMe => "not_me",
            Self::Secret => "wrong_secret",
            Self::NotDialled => "wrong_name",
        }
    }
}

impl fmt::Display for Reject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotAHello => f.write_str("the peer speaks another protocol; check the address and port"),
            Self::Version { theirs } => write!(
                f,
                "the peer speaks version {theirs} of the hello and this node version {}; run versions of \
                 barrel_p2p that can talk to each other",
                version()
            ),
            Self::Truncated => f.write_str("the hello ends too early; check what listens on that port"),
            Self::Trailing => f.write_str("bytes follow the hello; check what listens on that port"),
            Self::Field(field) => write!(f, "the field {field} of the hello is invalid; check the peer's version"),
            Self::Name(error) => write!(f, "the peer's name is refused: {error}; rename the peer"),
            Self::Expected(error) => write!(f, "the name that the peer dialled is refused: {error}; dial another one"),
            Self::Role => f.write_str("the peer speaks for our end of the connection; an attacker may reflect messages"),
            Self::Exporter => {
                f.write_str("the hello belongs to another connection; an attacker may replay or relay messages")
            }
            Self::OwnKey => f.write_str(
                "the peer shows our own key: the node dialled itself, or a key directory was copied; give each node a \
                 key directory of its own",
            ),
            Self::BadKey(bad) => write!(f, "{bad}; make a new identity for the peer"),
            Self::Signature => f.write_str("the signature is not by the key shown; the peer does not hold that key"),
            Self::OwnName => f.write_str("the peer claims our own node name; rename one of the two nodes"),
            Self::NotMe => f.write_str(
                "the peer dialled another node at our address; check where its discovery says that node listens",
            ),
            Self::Secret => f.write_str(
                "the peer does not hold our cluster secret; set the same cookie or cluster_secret on both nodes",
            ),
            Self::NotDialled => f.write_str(
                "another node answered than the one that was dialled; check where discovery says that node listens",
            ),
        }
    }
}

impl std::error::Error for Reject {}
