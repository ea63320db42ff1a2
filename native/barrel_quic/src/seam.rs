//! The interface between the transport and the layer above it. No QUIC type crosses it.
//!
//! ```text
//!            above (barrel_nif, barrel_gossip)
//!   ─────────────────────────────────────────────────────────────
//!   down     Endpoint:  start  open(peer, tag)  links  shutdown
//!            Stream:    request_write  resume  finish  reset
//!   up       Upper:     secret  incoming  up  down  failed
//!            StreamEvents: want  data  flush  write  closed
//!   ─────────────────────────────────────────────────────────────
//!            below (endpoint, link, stream, engine)
//! ```
//!
//! Data is pulled in both directions. To send, the layer above calls [`Stream::request_write`], and the
//! transport asks it to fill an [`Offer`] when there is room. To receive, the transport calls
//! [`StreamEvents::want`] before it reads. Unread bytes stay in the flow-control window, which
//! stops the peer. This is the only back-pressure mechanism.
//!
//! The first event of a link is `up`, and `down` follows exactly once. The last event of a stream
//! is `closed`, exactly once.
//!
//! [`Stream::request_write`]: crate::stream::Stream::request_write

mod path_report;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

pub use self::path_report::{Balancer, Candidate, PathFailure, PathReport, Unreached};
pub use crate::congestion::rtt::RttStats;
use crate::identity::PublicKey;
use crate::identity::hello::Secret;
use crate::identity::name::{NodeName, PeerName};
use crate::identity::token::TokenRefusal;

/// Identifies one link for the lifetime of the process. A reused slot has a new generation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LinkId {
    /// Slot in the link table.
    pub index: u32,
    /// Counts the uses of the slot.
    pub generation: u32,
}

/// The node at the other end of a link, as authenticated by its hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Node name of a member, host part of a client.
    pub name: PeerName,
    /// The Ed25519 key that signed this session.
    pub key: PublicKey,
    /// Grows with every start of the peer.
    pub incarnation: u64,
    /// The peer's address when the link went up.
    pub address: SocketAddr,
    /// This node is the initiator of the link.
    pub dialled: bool,
    /// Feature bits both sides have.
    pub features: u64,
}

/// Why a link ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkEnd {
    /// The peer closed the link with [`Code::Shutdown`].
    #[error("the peer shut down")]
    PeerShutdown,
    /// The peer closed the link with this code.
    #[error("closed by the peer: {0}")]
    PeerClosed(Code),
    /// No packet arrived within the idle timeout.
    #[error("nothing heard for the idle timeout")]
    Timeout,
    /// The peer has no state for the link. It has restarted, or its close did not arrive here.
    #[error("the peer has no state for this link")]
    Reset,
    /// This side closed it with this code.
    #[error("closed here: {0}")]
    Local(Code),
    /// QUIC or the operating system reported an error.
    #[error("transport error: {0}")]
    Transport(String),
    /// A task that served the link panicked; the message is in the log.
    #[error("a task of the link panicked")]
    Panicked,
}

/// Application error codes of CONNECTION_CLOSE.
///
/// A peer that has not proven the cluster secret gets only [`Code::Shutdown`], [`Code::Refused`]
/// or [`Code::Version`], or what is wrong with its own token, so that a scanner learns nothing.
/// `link/refusal.rs` lists the check behind each refusal code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// The node or its endpoint stops.
    Shutdown,
    /// Both sides agreed that nothing needs this link any more.
    Drained,
    /// A newer link to the same peer has replaced this one.
    Superseded,
    /// The hello was not acceptable. An unauthenticated peer gets no further reason.
    Refused,
    /// The hello has an unsupported version.
    Version,
    /// The name is pinned to another key.
    ChangedKey,
    /// The trust mode is strict, and no key is stored for this name.
    UnknownKey,
    /// The key is in use under another name, or the name by another key.
    Conflict,
    /// A newer incarnation of this peer is known.
    Stale,
    /// The dialled name is not the name of this node.
    WrongName,
    /// The trust store is full or cannot be written.
    TrustStore,
    /// A task panicked.
    Internal,
    /// The peer broke the protocol above QUIC.
    Protocol,
    /// The peer's port is closed, and the peer did not answer PINGs.
    Unanswered,
    /// The operator does not trust the key of the peer any more.
    Distrusted,
    /// Nothing has arrived from the peer for the idle timeout.
    IdleTimeout,
    /// A token is required, and the peer has none.
    NoToken,
    /// A signature in the chain of the peer is wrong.
    BadToken,
    /// The token of the peer is of another authority.
    OtherAuthority,
    /// The token of the peer has expired.
    TokenExpired,
    /// The token of the peer is revoked.
    TokenRevoked,
    /// The token of the peer does not allow its name.
    TokenName,
    /// The peer listens, and its token is for clients.
    ClientToken,
    /// The peer is in a cluster with another name.
    OtherCluster,
    /// A member reported the peer as dead, and the peer did not answer PINGs.
    ReportedDead,
    /// A code this version does not know.
    Other(u64),
}

const CODES: &[(u64, Code, &str)] = &[
    (0, Code::Shutdown, "shutdown"),
    (1, Code::Drained, "drained"),
    (2, Code::Superseded, "superseded"),
    (3, Code::Refused, "refused"),
    (4, Code::Version, "version"),
    (5, Code::ChangedKey, "changed_key"),
    (6, Code::UnknownKey, "unknown_key"),
    (7, Code::Conflict, "conflict"),
    (8, Code::Stale, "stale"),
    (9, Code::WrongName, "wrong_name"),
    (10, Code::TrustStore, "trust_store"),
    (11, Code::Internal, "internal"),
    (12, Code::Protocol, "protocol"),
    (13, Code::Unanswered, "unanswered"),
    (14, Code::Distrusted, "distrusted"),
    (15, Code::IdleTimeout, "idle_timeout"),
    (16, Code::NoToken, "no_token"),
    (17, Code::BadToken, "bad_token"),
    (18, Code::OtherAuthority, "other_authority"),
    (19, Code::TokenExpired, "token_expired"),
    (20, Code::TokenRevoked, "token_revoked"),
    (21, Code::TokenName, "token_name"),
    (22, Code::ClientToken, "client_token"),
    (23, Code::OtherCluster, "other_cluster"),
    (24, Code::ReportedDead, "reported_dead"),
];

impl Code {
    /// The number on the wire.
    pub fn to_wire(self) -> u64 {
        match self {
            Self::Other(n) => n,
            known => CODES
                .iter()
                .find(|row| row.1 == known)
                .map_or(0, |row| row.0),
        }
    }

    /// The code for a number on the wire.
    pub fn from_wire(n: u64) -> Self {
        CODES
            .iter()
            .find(|row| row.0 == n)
            .map_or(Self::Other(n), |row| row.1)
    }

    /// A short name, an atom in Erlang.
    pub fn as_str(self) -> &'static str {
        CODES
            .iter()
            .find(|row| row.1 == self)
            .map_or("unknown", |row| row.2)
    }

    /// Whether the code says that one node does not admit the other.
    pub(crate) fn is_refusal(self) -> bool {
        !matches!(
            self,
            Self::Shutdown
                | Self::Drained
                | Self::Superseded
                | Self::Internal
                | Self::Protocol
                | Self::Unanswered
                | Self::ReportedDead
                | Self::IdleTimeout
                | Self::Other(_)
        )
    }

    /// Whether the code refuses a token that was shown.
    pub(crate) fn is_about_token(self) -> bool {
        (Self::BadToken.to_wire()..=Self::OtherCluster.to_wire()).contains(&self.to_wire())
    }
}

impl From<TokenRefusal> for Code {
    fn from(refusal: TokenRefusal) -> Self {
        match refusal {
            TokenRefusal::NoToken => Self::NoToken,
            TokenRefusal::Forged => Self::BadToken,
            TokenRefusal::OtherAuthority(_) => Self::OtherAuthority,
            TokenRefusal::Expired(_) => Self::TokenExpired,
            TokenRefusal::Revoked(_) => Self::TokenRevoked,
            TokenRefusal::Name(_) => Self::TokenName,
            TokenRefusal::ClientToken(_) => Self::ClientToken,
        }
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Other(n) => write!(f, "code {n}"),
            known => f.write_str(known.as_str()),
        }
    }
}

/// Why a stream ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamEnd {
    /// The peer finished its side; everything it sent was delivered.
    Finished,
    /// The peer finished its side before it had read everything that was sent to it.
    Unread,
    /// The peer reset the stream.
    Reset(u64),
    /// This side closed the stream.
    Local,
    /// The link below ended.
    Link(LinkEnd),
    /// The peer broke the framing of the stream; the text says how.
    Protocol(&'static str),
    /// A task that served the stream panicked.
    Panicked,
}

/// Offset of the application's reset codes. Lower codes belong to the transport.
pub const APPLICATION_CODE_BASE: u64 = 1 << 16;

/// Why a stream could not be opened. The state of this side did not change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// No address to dial.
    #[error("no address is known")]
    NoAddress,
    /// The secret given is empty.
    #[error("no cookie and no cluster_secret")]
    NoSecret,
    /// No answer from any address in time.
    #[error("no answer from {0:?}")]
    Unreachable(Vec<SocketAddr>),
    /// The host reports that the port is closed.
    #[error("no process listens at {0}")]
    ClosedPort(SocketAddr),
    /// This system or a router reports that there is no route, or that the route is prohibited.
    #[error("no route to {0}")]
    NoRoute(SocketAddr),
    /// The address belongs to this endpoint.
    #[error("{0} is this node")]
    OwnAddress(SocketAddr),
    /// A connection over TCP has failed, or its member does not relay. The text has the address.
    #[error("TCP: {0}")]
    Tcp(String),
    /// The peer closed the connection with this code during the handshake.
    #[error("the peer refused: {0}")]
    RefusedByPeer(Code),
    /// This node refused the peer with this code.
    #[error("the peer was refused here: {0}")]
    RefusedHere(Code),
    /// This node refused the peer before the hellos, because its release is too old.
    #[error("the peer runs an older release")]
    OlderRelease,
    /// The link ended before the peer accepted the stream.
    #[error("the link ended: {0}")]
    Link(LinkEnd),
    /// The peer has no acceptor for this tag.
    #[error("the peer accepts no such stream now")]
    NoAcceptor,
    /// This node has opened as many application streams as a link allows.
    #[error("too many streams are open")]
    TooManyStreams,
    /// [`OpenRequest::timeout`] has expired.
    #[error("timeout")]
    Timeout,
    /// The peer does not speak our protocol, or TLS failed.
    #[error("handshake failed: {0}")]
    Handshake(String),
    /// This endpoint is closing.
    #[error("the endpoint is closed")]
    Closed,
}

impl OpenError {
    /// Whether the error concerns only the address, so that another address may work.
    pub fn is_address_error(&self) -> bool {
        matches!(
            self,
            Self::Unreachable(_) | Self::ClosedPort(_) | Self::NoRoute(_) | Self::OwnAddress(_)
        )
    }
}

/// Why a migration failed. The link stays on its path.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MigrateError {
    /// There is no link to that member.
    #[error("there is no link")]
    NotConnected,
    /// Migration is disabled on this node.
    #[error("migration is disabled here")]
    Disabled,
    /// The peer has disabled migration.
    #[error("the peer does not let links move")]
    Unsupported,
    /// The link uses TCP or a relay, and moves by itself.
    #[error("the link has no direct path")]
    Tunnelled,
    /// The local address cannot be bound. Holds the system's error text.
    #[error("no socket there: {0}")]
    Bind(String),
    /// The new path did not work in both directions within the time limit.
    #[error("the peer does not answer there")]
    Timeout,
}

impl MigrateError {
    /// A short name, an atom in Erlang.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::NotConnected => "not_connected",
            Self::Disabled => "migration_disabled",
            Self::Unsupported => "peer_migration_disabled",
            Self::Tunnelled => "tunnelled",
            Self::Bind(_) => "bind",
            Self::Timeout => "timeout",
        }
    }
}

/// How an address is dialled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// At the port of an endpoint.
    Udp,
    /// At a `tcp_port`, or at a port that is forwarded to one.
    Tcp,
}

/// A request to open a tagged stream to a member.
pub struct OpenRequest {
    /// The member to reach; a peer that proves another name is refused.
    pub name: NodeName,
    /// The member's key, if known. A peer with another key is refused unless this key vouches for
    /// it. This also holds for an existing link, whichever side dialled it.
    pub key: Option<PublicKey>,
    /// Addresses to dial, in parallel, when no link exists.
    pub addresses: Vec<SocketAddr>,
    /// The cluster secret this node shares with that member.
    pub secret: Vec<u8>,
    /// What the stream is for: 1 to 255 bytes.
    pub tag: Vec<u8>,
    /// Time limit for dialling and opening together.
    pub timeout: Duration,
    /// The layer above, which will serve the stream.
    pub events: Arc<dyn StreamEvents>,
}

/// A buffer that the transport asks the layer above to fill with bytes to send.
#[derive(Debug)]
pub struct Offer {
    room: usize,
    chunks: Vec<Bytes>,
}

impl Offer {
    /// An offer of `room` bytes; the last chunk may exceed it.
    pub fn new(room: usize) -> Self {
        Self {
            room,
            chunks: Vec::new(),
        }
    }

    /// Bytes that may still be added.
    pub fn room(&self) -> usize {
        self.room
    }

    pub(crate) fn set_room(&mut self, room: usize) {
        self.room = room;
    }

    /// Removes the first `count` chunks.
    pub(crate) fn discard(&mut self, count: usize) {
        self.chunks.drain(..count);
    }

    /// Adds the next bytes of the stream.
    pub fn put(&mut self, chunk: Bytes) {
        self.room = self.room.saturating_sub(chunk.len());
        if !chunk.is_empty() {
            self.chunks.push(chunk);
        }
    }

    /// The added chunks, in order.
    pub fn chunks_mut(&mut self) -> &mut [Bytes] {
        &mut self.chunks
    }

    /// Whether the offer holds no bytes.
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }
}

/// What the layer above does for one stream. Called under the lock of the link, on the I/O thread, a worker
/// or, for a [direct](crate::stream::Stream::set_direct) stream, on a scheduler. No call may block or take longer
/// than some microseconds.
pub trait StreamEvents: Send + Sync + 'static {
    /// How many bytes may be delivered now; 0 stops reading until
    /// [`Stream::resume`](crate::stream::Stream::resume). A few more chunks may still arrive.
    fn want(&self) -> usize;
    /// The next bytes, in order.
    fn data(&self, bytes: Bytes);
    /// Ends a burst of [`data`](Self::data) calls. The implementation should notify its reader now.
    fn flush(&self);
    /// Fills the offer with the few bytes that the peer needs to go on sending. They bypass the
    /// write order of the streams.
    fn write_urgent(&self, _offer: &mut Offer) {}
    /// Fills the offer with the next bytes to send, or leaves it empty. The transport has accepted
    /// all bytes of earlier offers.
    fn write(&self, offer: &mut Offer);
    /// Whether queued bytes wait for credit from the peer. If so, an empty offer does not end the stream.
    fn is_held_back(&self) -> bool {
        false
    }
    /// Whether the local user has closed the stream. It is then reset if the peer stops reading for long.
    fn is_abandoned(&self) -> bool {
        false
    }
    /// The stream ends after the bytes that are queued now. No more may be queued.
    fn ending(&self) {}
    /// The stream has ended. Exactly once, and last.
    fn closed(&self, end: StreamEnd);
}

/// A request for the secrets that are accepted from a peer. Dropping it refuses the peer.
pub struct SecretRequest {
    /// The name in the hello. The signature is verified, the secret not yet.
    pub name: PeerName,
    /// Receives the secrets. An empty list excludes the peer.
    pub answer: SecretAnswer,
}

/// Receives the answer to a [`SecretRequest`].
pub type SecretAnswer = tokio::sync::oneshot::Sender<Vec<Secret>>;

/// Receives the confirmation that the VM of this node runs.
pub type VmAnswer = tokio::sync::oneshot::Sender<()>;

/// What carries the datagrams of a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkPath {
    /// UDP between the two nodes.
    Direct,
    /// A TCP connection between the two nodes.
    Tcp,
    /// This member forwards them. `None` after it has stopped, until the link moves or ends.
    Relay(Option<NodeName>),
}

impl LinkPath {
    /// A short name, an atom in Erlang.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Tcp => "tcp",
            Self::Relay(_) => "relay",
        }
    }
}

impl fmt::Display for LinkPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Relay(Some(relay)) => write!(f, "relay {relay}"),
            other => f.write_str(other.as_str()),
        }
    }
}

/// What an endpoint does for other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TunnelStats {
    /// The circuits that pass through this node.
    pub circuits: usize,
    /// Bytes that were forwarded.
    pub relayed_bytes: u64,
    /// Datagrams that exceeded the rate or the socket's buffer, or had a wrong ticket or sender.
    pub relay_drops: u64,
    /// TCP connections that this node closed before a link used them.
    pub tcp_refused: u64,
}

/// Statistics of one link.
#[derive(Clone, Debug)]
pub struct LinkStats {
    /// The peer.
    pub peer: Peer,
    /// Where the peer is now (a path may migrate).
    pub remote: SocketAddr,
    /// What carries its datagrams now.
    pub path: LinkPath,
    /// The current local socket address.
    pub local: SocketAddr,
    /// Streams open now, either side's.
    pub streams: usize,
    /// The link is draining and opens no new streams.
    pub draining: bool,
    /// Smoothed round-trip time.
    pub rtt: Duration,
    /// Further round-trip statistics.
    pub rtt_stats: RttStats,
    /// Datagram size in use, bytes.
    pub mtu: u16,
    /// The key exchange of the TLS handshake, `x25519mlkem768`. `None` after a panic.
    pub key_exchange: Option<&'static str>,
    /// Congestion window, bytes.
    pub cwnd: u64,
    /// UDP bytes sent.
    pub sent_bytes: u64,
    /// UDP bytes received.
    pub received_bytes: u64,
    /// Packets sent.
    pub sent_packets: u64,
    /// Packets declared lost.
    pub lost_packets: u64,
    /// Liveness checks started because ICMP reported the peer's port as closed.
    pub doubts: u64,
    /// The time since the peer's latest frame, if the link counts as silent.
    pub silent_for: Option<Duration>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_survives_the_wire() {
        for (n, code, _) in CODES {
            assert_eq!(code.to_wire(), *n);
            assert_eq!(Code::from_wire(*n), *code);
        }
        assert_eq!(Code::from_wire(77), Code::Other(77));
        assert_eq!(Code::Other(77).to_wire(), 77);
    }

    #[test]
    fn an_offer_counts_its_room_and_skips_empty_chunks() {
        let mut offer = Offer::new(3);
        offer.put(Bytes::new());
        assert!(offer.is_empty());
        offer.put(Bytes::from_static(b"abcd"));
        assert_eq!(offer.room(), 0);
        assert_eq!(offer.chunks_mut().len(), 1);
    }
}
