//! Why a peer is refused: the checks in their order, their close codes and their remedies.
//!
//! Before any check, a rate limit ([`gate`](super::gate)) may delay, ignore or abort a connection,
//! and the TLS handshake must succeed. Then the acceptor checks the initiator's hello. If it passes,
//! the acceptor answers and the initiator checks that answer. The first failed check closes the
//! connection with its code. An acceptor that runs out of time closes with `idle_timeout`, which says
//! nothing about the secret, or about which node is at that address.
//!
//! | # | check | code | made in |
//! |---|---|---|---|
//! | 0 | the key exchange is post-quantum | `version` | `link/handshake.rs` |
//! | 1 | the hello arrives whole and within the size limit | `refused` | `link/handshake.rs` |
//! | 2 | it starts with the hello label | `refused` | `identity/hello.rs` |
//! | 3 | its version is supported | `version` | `identity/hello.rs` |
//! | 4 | its fields and names are valid | `refused` | `identity/hello.rs` |
//! | 5 | it was made for this role and TLS session, and is signed by a key other than this node's | `refused` | `identity/hello.rs` |
//! | 6 | the peer does not claim this node's name, and did not mean to dial another node | `refused` | `identity/hello.rs` |
//! | 7 | `net_kernel:allow/1` does not exclude the peer, this node has a secret (cookie or `cluster_secret`) for it, and the peer proves it | `refused` | `link/hub/admission.rs` |
//! | 7a | in place of the secret, if both nodes have a token or this one requires it: the chain admits the peer | `no_token`, `other_authority`, `bad_token`, `token_revoked`, `token_expired`, `client_token`, `token_name` | `identity/token/trust.rs` |
//! | 8 | initiator only: the node that answered is the one that was dialled | `wrong_name` | `link/hub/dial.rs` |
//! | 9 | initiator only: it has the key that the request expects | `changed_key` | `link/hub/dial.rs` |
//! | 9a | the peer is in no other cluster | `other_cluster` | `link/hub/tokens.rs` |
//! | 10 | a peer that has proven only the secret of its sleeping channel is still pinned | `distrusted` | `link/hub/admission.rs` |
//! | 10a | the name is not pinned to another key | `changed_key` | `identity/trust.rs` |
//! | 10b | with strict trust, a key is stored for the name | `unknown_key` | `identity/trust.rs` |
//! | 10c | the key is not pinned to another name | `conflict` | `identity/trust.rs` |
//! | 10d | the trust store is usable, and has room for a new pin | `trust_store` | `identity/trust.rs` |
//! | 11 | no live link that is not silent has this name with another key, or this key with another name | `conflict` | `link/table.rs` |
//! | 12 | no live link is from a later start (incarnation) of the peer | `stale` | `link/table.rs` |
//!
//! Up to check 7 the peer is unauthenticated, so all causes except the version and its own token
//! share one code. A peer that a token admits skips the checks 10. The
//! refusing node logs "a peer was refused", with the code, the cause and a remedy. A refused
//! initiator logs "a peer refused this node". If check 9 fails on a link that already exists, the
//! entry is "no stream is opened to a peer with an unexpected key". A link that is up closes with
//! `distrusted` when its key loses trust.
//!
//! On an admitted link, `barrel_p2p_dist` may still refuse a distribution channel, and logs why: the
//! node is draining, or a client uses a member's name or one that `net_kernel:allow/1` excludes.

use std::fmt;

use crate::identity::PublicKey;
use crate::identity::hello::Reject;
use crate::identity::name::PeerName;
use crate::identity::token::{OtherCluster, TokenRefusal};
use crate::identity::trust::Distrust;
use crate::link::table::TableConflict;
use crate::seam::{Code, LinkEnd};

/// Cause and remedy, in the words of `barrel_p2p_older`.
const OLDER_RELEASE: &str = "it runs a version of barrel_p2p before 0.6.0, which this node refuses as a member; \
    stop all nodes, and then start them all with this version; or pass through 0.6.0: restart each older node \
    with 0.6.0, one at a time. Nodes before 0.5.0 must first pass through 0.5.0. See docs/how-to/upgrade.md";

/// Why a handshake failed.
#[derive(Debug)]
pub(crate) enum HandshakeFailure {
    /// The peer lacks the post-quantum key exchange, so its release is too old.
    OlderRelease,
    /// The hello is not acceptable. Name and key are as claimed.
    Rejected(Reject, Option<(PeerName, PublicKey)>),
    /// The dialled name is known by another key.
    UnexpectedKey {
        /// The expected key.
        known: PublicKey,
        /// The authenticated name of the peer.
        name: PeerName,
        /// The peer's key.
        key: PublicKey,
    },
    /// The two nodes are in clusters with different names.
    OtherCluster(OtherCluster, PeerName, PublicKey),
    /// The key is not trusted under that name.
    Distrusted(Box<Distrust>, PeerName, PublicKey),
    /// The peer of a sleeping channel is no longer trusted, and has only the secret of its former link.
    Withdrawn(PeerName, PublicKey),
    /// The link table has a conflicting live link.
    Table(TableConflict, PeerName, PublicKey),
    /// This node has no secret for that name, or the request for it was dropped.
    NoSecret(PeerName),
    /// The layer above accepts no secret from that name.
    NotAllowed(PeerName),
    /// The peer closed the connection, or it broke.
    Ended(LinkEnd),
    /// The hello has not arrived in time, or its checks have not ended in time.
    Late,
    /// The hello was incomplete or too long. The text says which.
    Malformed(&'static str),
    /// A step on this node failed that should never fail. The text says which.
    Internal(&'static str),
}

impl HandshakeFailure {
    /// The name and key to offer to the operator for acceptance. Set if the peer has proven the
    /// secret and was refused only because its key is not accepted under its name.
    pub(crate) fn refused_key(&self) -> Option<(&PeerName, &PublicKey)> {
        match self {
            Self::Distrusted(distrust, name, key)
                if !matches!(**distrust, Distrust::Storage(_)) =>
            {
                Some((name, key))
            }
            Self::UnexpectedKey { name, key, .. }
            | Self::Table(TableConflict::NameHeld { .. }, name, key) => Some((name, key)),
            _ => None,
        }
    }

    /// The peer that has proven its key, and that its token or its pin no longer admits.
    pub(crate) fn distrusted_peer(&self) -> Option<(&PeerName, &PublicKey)> {
        match self {
            // This one may precede the check of the signature.
            Self::Rejected(Reject::Token(TokenRefusal::NoToken), _) => None,
            Self::Rejected(Reject::Token(_), Some((name, key)))
            | Self::OtherCluster(_, name, key)
            | Self::Withdrawn(name, key) => Some((name, key)),
            _ => None,
        }
    }

    /// The close code that is sent to the peer.
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::OlderRelease | Self::Rejected(Reject::Version { .. }, _) => Code::Version,
            Self::Rejected(Reject::Token(refusal), _) => (*refusal).into(),
            // The only rejection that comes after the proof of the secret.
            Self::Rejected(Reject::NotDialled, _) => Code::WrongName,
            Self::Rejected(..)
            | Self::NoSecret(_)
            | Self::NotAllowed(_)
            | Self::Malformed(_)
            | Self::Internal(_) => Code::Refused,
            Self::Late => Code::IdleTimeout,
            Self::Withdrawn(..) => Code::Distrusted,
            Self::OtherCluster(..) => Code::OtherCluster,
            Self::UnexpectedKey { .. } => Code::ChangedKey,
            Self::Distrusted(distrust, ..) => match **distrust {
                Distrust::Changed { .. } => Code::ChangedKey,
                Distrust::Unknown => Code::UnknownKey,
                Distrust::PinnedElsewhere(_) => Code::Conflict,
                Distrust::TooManyPins { .. } | Distrust::Storage(_) => Code::TrustStore,
            },
            Self::Table(TableConflict::Stale { .. }, ..) => Code::Stale,
            Self::Table(..) => Code::Conflict,
            Self::Ended(_) => Code::Protocol,
        }
    }
}

impl fmt::Display for HandshakeFailure {
    /// The cause, then the remedy.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OlderRelease => f.write_str(OLDER_RELEASE),
            Self::Rejected(reject, ..) => write!(f, "{reject}"),
            Self::OtherCluster(other, ..) => write!(f, "{other}"),
            Self::UnexpectedKey { known, .. } => write!(
                f,
                "the cluster knows this node by the key {}; another node is at its address. If the node was set up \
                 anew, place its new key with barrel_p2p_dist_keys:store_key/2",
                known.fingerprint()
            ),
            Self::Distrusted(distrust, name, key) => match **distrust {
                Distrust::Changed { .. } => write!(
                    f,
                    "{distrust}; if the change is wanted, accept the new one with \
                     barrel_p2p_dist_keys:store_key('{name}', binary:decode_hex(<<\"{key}\">>)), on all members with \
                     barrel_p2p trust accept {name} {key} --all; else another node uses its name",
                    key = key.hex()
                ),
                _ => write!(f, "{distrust}"),
            },
            Self::Table(TableConflict::Stale { known }, ..) => write!(
                f,
                "a newer incarnation ({known}) of this node is connected; stop the older process, or restore its \
                 node.incarnation file"
            ),
            Self::Table(TableConflict::NameHeld { by }, ..) => write!(
                f,
                "its name is held by a live node with key {}; rename one of the two nodes",
                by.fingerprint()
            ),
            Self::Table(TableConflict::KeyHeld { by }, ..) => {
                write!(
                    f,
                    "its key is in use by the live node {by}; give each node a key directory of its own"
                )
            }
            Self::Withdrawn(..) => f.write_str(
                "its pin was removed, and its secret is outdated; if it belongs to the cluster, give \
                 it the current secret",
            ),
            Self::NoSecret(_) => f.write_str(
                "this node has no secret for that name; set a cookie, or cluster_secret",
            ),
            Self::NotAllowed(_) => f.write_str(
                "net_kernel:allow/1 excludes it; if it belongs to the cluster, allow its name on this node",
            ),
            Self::Ended(LinkEnd::PeerClosed(code)) => write!(f, "{code}; {}", remedy(*code)),
            Self::Ended(end) => write!(f, "{end}; see the log of the peer"),
            Self::Late => write!(f, "no hello in time; {}", remedy(Code::IdleTimeout)),
            Self::Malformed(what) => write!(f, "{what}; check what listens on that port"),
            Self::Internal(what) => write!(
                f,
                "{what}; this is a bug on this node: report it with the log"
            ),
        }
    }
}

/// The remedy for a node that a peer has refused with this code.
pub(super) fn remedy(code: Code) -> &'static str {
    match code {
        Code::Refused => {
            "give both nodes the same cookie (or cluster_secret), and check that the address is that of the dialled \
             node; the log of the peer names the cause"
        }
        Code::IdleTimeout => {
            "check whether one of the two nodes is overloaded, or raise auth_handshake_timeout"
        }
        Code::Version => "one of the two runs another barrel_p2p: update it",
        Code::ChangedKey => {
            "the peer has another key pinned for this node: its log shows how to accept this one, or restore the old \
             key here"
        }
        Code::UnknownKey => "the peer is strict: place the public key of this node there",
        Code::Conflict => "another live node uses this name or this key: give each its own",
        Code::Stale => "the peer knows a newer process of this node: is it started twice?",
        Code::WrongName => "this is not the node that the peer dialled: check its discovery entry",
        Code::TrustStore => "the peer cannot write its trust store, or it is full",
        Code::NoToken => {
            "one of the two nodes requires a token, and the other has none: check the contacts and their \
             ports. Only if both belong to one application, give both its tokens"
        }
        Code::BadToken | Code::OtherAuthority => {
            "the token of this node is not of the peer's authority: check the contacts and their ports. \
             Only if both belong to one application, make one there with barrel_p2p token create"
        }
        Code::OtherCluster => {
            "the peer is in another cluster, which its log names: correct the contacts. Only if both \
             belong to one application, give them tokens with the same --cluster"
        }
        Code::TokenExpired => {
            "the token of this node has expired by the peer's clock: make a new one with barrel_p2p token create"
        }
        Code::TokenRevoked => {
            "the token of this node is revoked: make a new one with barrel_p2p token create"
        }
        Code::TokenName | Code::ClientToken => {
            "the token of this node does not allow a member of this name: make another with barrel_p2p token create"
        }
        _ => "see the log of the peer",
    }
}
