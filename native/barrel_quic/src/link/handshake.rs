//! The exchange of hellos over a fresh QUIC connection.
//!
//! ```text
//! initiator                       acceptor
//!    │── stream 0: length, hello ──►│  runs all checks,
//!    │◄── length, hello ────────────│  and only then answers
//!    │  runs the same checks        │
//! ```
//!
//! [`refusal`](super::refusal) lists the checks. The stream stays open as the control stream of the
//! link. No other stream is read until both hellos are accepted.

use std::fmt;

use crate::engine::{Connection, SendStream};
use crate::identity::PublicKey;
use crate::identity::hello::{
    Context, EXPORTER_SIZE, Hello, MAX_HELLO, Proven, Reject, Role, Secret, SignedHello, Verified,
};
use crate::identity::name::{NodeName, PeerName};
use crate::identity::tls;
use crate::identity::trust::Distrust;
use crate::link::table::TableConflict;
use crate::seam::{Code, LinkEnd, StreamEnd};
use crate::stream::Source;

/// Why a handshake failed.
#[derive(Debug)]
pub(crate) enum HandshakeFailure {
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
    /// The key is not trusted under that name.
    Distrusted(Box<Distrust>, PeerName, PublicKey),
    /// The link table has a conflicting live link.
    Table(TableConflict, PeerName, PublicKey),
    /// This node has no secret for that name, or the request for it was dropped.
    NoSecret(PeerName),
    /// The peer closed the connection, or it broke.
    Ended(LinkEnd),
    /// The hello was incomplete, too long or late, or a local step failed. The text says which.
    Malformed(&'static str),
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

    /// The close code that is sent to the peer.
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::Rejected(Reject::Version { .. }, _) => Code::Version,
            // The only rejection that comes after the proof of the secret.
            Self::Rejected(Reject::NotDialled, _) => Code::WrongName,
            Self::Rejected(..) | Self::NoSecret(_) | Self::Malformed(_) => Code::Refused,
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
            Self::Rejected(reject, ..) => write!(f, "{reject}"),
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
            Self::NoSecret(_) => f.write_str(
                "this node has no secret for that name; set a cookie, or cluster_secret",
            ),
            Self::Ended(LinkEnd::PeerClosed(code)) => write!(f, "{code}; {}", remedy(*code)),
            Self::Ended(end) => write!(f, "{end}; see the log of the peer"),
            Self::Malformed(what) => write!(f, "{what}; check what listens on that port"),
        }
    }
}

/// The remedy for a node that a peer has refused with this code.
fn remedy(code: Code) -> &'static str {
    match code {
        Code::Refused => {
            "give both nodes the same cookie (or cluster_secret), and check that the address is that of the dialled \
             node; the log of the peer names the cause"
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
        _ => "see the log of the peer",
    }
}

/// The local values that go into a hello.
pub(crate) struct LocalNode<'a> {
    pub(crate) identity: &'a crate::identity::Identity,
    pub(crate) name: &'a PeerName,
    pub(crate) incarnation: u64,
    pub(crate) features: u64,
}

impl LocalNode<'_> {
    /// This side's hello for a connection.
    pub(crate) fn seal(
        &self,
        role: Role,
        exporter: [u8; EXPORTER_SIZE],
        expected: Option<&NodeName>,
        secret: &Secret,
    ) -> Vec<u8> {
        let hello = Hello {
            features: self.features,
            role,
            exporter,
            incarnation: self.incarnation,
            name: self.name.clone(),
            expected: expected.cloned(),
        };
        hello.seal(self.identity, secret)
    }

    /// Decodes and verifies the peer's hello, up to its signature.
    pub(crate) fn verify(
        &self,
        bytes: &[u8],
        expected_role: Role,
        exporter: &[u8; EXPORTER_SIZE],
    ) -> Result<Verified, HandshakeFailure> {
        let claim = SignedHello::decode(bytes)
            .map_err(|reject| HandshakeFailure::Rejected(reject, None))?;
        let (name, key) = claim.unproven();
        let claimed = (name.clone(), *key);
        let own_key = self.identity.public();
        let context = Context {
            expected_role,
            exporter,
            own_key: &own_key,
            own_name: self.name,
        };
        claim
            .verify(&context)
            .map_err(|reject| HandshakeFailure::Rejected(reject, Some(claimed)))
    }
}

/// Checks that the sender of a verified hello holds one of these secrets, and returns that secret.
pub(crate) fn prove(
    verified: Verified,
    secrets: &[Secret],
) -> Result<(Proven, &Secret), HandshakeFailure> {
    let claimed = (verified.name().clone(), *verified.key());
    verified
        .prove_any(secrets)
        .map_err(|reject| HandshakeFailure::Rejected(reject, Some(claimed)))
}

/// The keying material that binds a hello to this connection.
pub(crate) fn exporter(conn: &Connection) -> Result<[u8; EXPORTER_SIZE], HandshakeFailure> {
    tls::exporter(conn).map_err(|_| HandshakeFailure::Malformed("TLS gave no keying material"))
}

/// Writes one hello.
pub(crate) async fn write_hello(
    send: &mut SendStream,
    hello: &[u8],
) -> Result<(), HandshakeFailure> {
    let mut message = Vec::with_capacity(2 + hello.len());
    message.extend_from_slice(&(hello.len() as u16).to_be_bytes());
    message.extend_from_slice(hello);
    send.write_all(message).await.map_err(|error| match error {
        StreamEnd::Link(end) => HandshakeFailure::Ended(end),
        _ => HandshakeFailure::Malformed("the peer stopped the hello stream"),
    })
}

/// Reads one hello.
pub(crate) async fn read_hello(recv: &mut impl Source) -> Result<Vec<u8>, HandshakeFailure> {
    let mut len = [0; 2];
    read(recv, &mut len).await?;
    let len = usize::from(u16::from_be_bytes(len));
    if len > MAX_HELLO {
        return Err(HandshakeFailure::Malformed("the hello is too long"));
    }
    let mut hello = vec![0; len];
    read(recv, &mut hello).await?;
    Ok(hello)
}

async fn read(recv: &mut impl Source, target: &mut [u8]) -> Result<(), HandshakeFailure> {
    recv.fill(target).await.map_err(|end| match end {
        StreamEnd::Link(end) => HandshakeFailure::Ended(end),
        _ => HandshakeFailure::Malformed("the peer ended the hello stream"),
    })
}
