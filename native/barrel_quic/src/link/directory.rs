//! What the transport needs to know of the cluster to reach a member, and to judge its silence.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use crate::identity::PublicKey;
use crate::identity::name::NodeName;

/// How another member is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The key in its record.
    pub key: PublicKey,
    /// Where it may be dialled.
    pub addresses: Vec<SocketAddr>,
    /// The address of its router among these, if it is behind a NAT.
    pub outside: Option<SocketAddr>,
    /// The cluster considers it alive. No relay is asked for another member.
    pub is_up: bool,
    /// The port at which it accepts TCP, at the same IP addresses.
    pub tcp_port: Option<u16>,
    /// The relays to which it keeps links.
    pub relays: Vec<NodeName>,
    /// It relays, and nothing shows that it cannot be dialled.
    pub is_open_relay: bool,
}

/// The members of the cluster. Called on the I/O thread; no call may block.
pub trait Directory: Send + Sync {
    /// Returns a member other than this node.
    fn member(&self, name: &NodeName) -> Option<Member>;
    /// Returns up to `most` members that may relay to `target`, or to anyone, the most promising
    /// first. Repeated calls return different ones.
    fn relay_candidates(&self, target: Option<&NodeName>, most: usize) -> Vec<NodeName>;
    /// Whether a stream with this tag waits for a search for a relay among all members.
    fn may_search(&self, tag: &[u8]) -> bool;
    /// Whether this node announces an outside address.
    fn is_behind_nat(&self) -> bool;
    /// The result of [`Endpoint::kept_relays`](crate::endpoint::Endpoint::kept_relays) has changed.
    fn handle_relays_changed(&self);
    /// Whether this node has a neighbour, and so learns of the doubts about other members.
    fn has_neighbour(&self) -> bool;
    /// Whether the member with this key is a neighbour of this node.
    fn is_neighbour(&self, key: &PublicKey) -> bool;
    /// Whether another member has announced this address while the named one was alive, which it
    /// was at `heard_at`.
    fn is_shared(&self, name: &NodeName, address: SocketAddr, heard_at: Instant) -> bool;
    /// Tells all members that the port of this one was closed, or that another node has answered there.
    fn report_vacancy(self: Arc<Self>, name: &NodeName);
    /// Asks a member through the cluster to probe this node.
    fn request_probe(self: Arc<Self>, name: &NodeName);
}
