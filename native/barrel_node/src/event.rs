// SPDX-License-Identifier: Apache-2.0

//! The outputs of a node: commands for the driver, and events.

use std::sync::Arc;

use barrel_ormap::map::DamagedKeys;
use barrel_ormap::{Pair, RemovalCause};
use bytes::Bytes;

use crate::mode::Mode;
use crate::record::Record;
use crate::topic::{MessageId, Topic};
use crate::{Link, NodeId};

/// The target of a dial.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Contact {
    /// A node whose key is known.
    Peer(NodeId),
    /// An address from the operator. The node behind it is known only after the handshake.
    Seed(Bytes),
}

/// A command for the driver, or an event.
#[derive(Clone, Debug)]
pub enum Output {
    /// Open a link. The driver must report the outcome, with `handle_link_up`,
    /// `handle_dial_failed` or `handle_dial_answered`.
    Dial {
        /// The node to dial.
        contact: Contact,
        /// The peer's record, if `contact` is a peer and its record is known.
        record: Option<Record>,
    },
    /// The link has frames to send: call `poll_send` until it returns `None`. Not emitted again
    /// for this link before that.
    Ready(Link),
    /// The gossip node no longer uses this link.
    Close {
        /// The link to close.
        link: Link,
        /// The reason.
        reason: CloseReason,
    },
    /// Write a batch to disk, in order, then call `handle_persisted`.
    Persist {
        /// The argument for `handle_persisted`. Tokens ascend.
        token: u64,
        /// The writes.
        batch: Vec<Write>,
    },
    /// An event for the application or the log.
    Event(Event),
}

/// One change to the persistent state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The table.
    pub table: Table,
    /// Unique within the table.
    pub key: Bytes,
    /// `None` deletes.
    pub value: Option<Bytes>,
}

/// A table of the persistent state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    /// Incarnation and clock.
    Node,
    /// Peers lost to failure, and seeds.
    Peers,
    /// The entries of one map.
    Map(Topic),
}

/// Why the node closes a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The link is idle and does not lead to a neighbour, or the peer is not usable.
    Unneeded,
    /// The peer has violated the protocol.
    Misbehaved,
    /// The peer does not read.
    TooSlow,
    /// No common version of the wire format.
    Version,
}

/// An event for the application or the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The first neighbour is up.
    Joined,
    /// The views are empty because this node left.
    Left,
    /// The members and services that a contact knew at the join have been applied. Holds the
    /// name that was passed to `join`.
    ContactJoined(Bytes),
    /// A contact did not answer, or its link was lost during the first exchange.
    JoinFailed(Contact),
    /// A contact refused the join because it has left the cluster.
    ContactLeft(NodeId),
    /// A contact was refused, because it runs a release before 0.6.0. Holds the name that was passed
    /// to `join`.
    ContactOlder(Bytes),
    /// A contact was refused, because it is in this mode. Holds the name that was passed to `join`.
    ContactInOtherMode(Bytes, Mode),
    /// The active view gained a peer.
    PeerUp(NodeId),
    /// The active view lost a peer.
    PeerDown {
        /// The former neighbour.
        peer: NodeId,
        /// Its name, if known. The node may have forgotten the name when the event is read.
        name: Option<Arc<str>>,
        /// The reason.
        reason: barrel_hyparview::DownReason,
    },
    /// A member is up.
    NodeUp {
        /// The member.
        node: NodeId,
        /// Its name.
        name: Arc<str>,
    },
    /// A member has stopped or is unreachable.
    NodeDown {
        /// The member.
        node: NodeId,
        /// Its name.
        name: Arc<str>,
        /// Whether it left deliberately.
        left: bool,
    },
    /// A member's record or status has changed, or it is no longer a member.
    /// [`Node::member`](crate::Node::member) returns the current state.
    Member {
        /// The member.
        node: NodeId,
        /// Its name.
        name: Arc<str>,
    },
    /// `true`: most members became unreachable at once, so this node is probably cut off.
    /// `false`: that partition has healed.
    Partitioned(bool),
    /// Two keys claim the same name.
    NameClash {
        /// The name.
        name: Arc<str>,
        /// The node that keeps the name.
        keeps: NodeId,
        /// The node that is refused.
        refused: NodeId,
    },
    /// Another node has won this node's name, so this node has left its cluster.
    NameLost {
        /// The node that keeps the name.
        to: NodeId,
    },
    /// A service became visible, or its value changed.
    ServiceUp {
        /// The node that registered it.
        origin: NodeId,
        /// Its key and value.
        pair: Pair,
    },
    /// A service is no longer visible.
    ServiceDown {
        /// The node that registered it.
        origin: NodeId,
        /// Its key and last value.
        pair: Pair,
        /// The reason.
        gone: RemovalCause,
    },
    /// An internal entry of another node became visible, or its value changed.
    EntryUp {
        /// The node that wrote it.
        origin: NodeId,
        /// Its key and value.
        pair: Pair,
    },
    /// An internal entry of another node is no longer visible.
    EntryDown {
        /// The node that wrote it.
        origin: NodeId,
        /// Its key and last value.
        pair: Pair,
    },
    /// Too many changes were pending. The following events replay the whole registry: services
    /// and internal entries.
    ServicesReset,
    /// All known services have been reported. Emitted at the end of the replay that follows
    /// [`ServicesReset`](Self::ServicesReset), and after the first sync of the registry.
    ServicesComplete,
    /// A key of a map has a new value.
    MapPut {
        /// The map.
        map: Topic,
        /// Key and value.
        pair: Pair,
    },
    /// A key of a map no longer has a value.
    MapRemoved {
        /// The map.
        map: Topic,
        /// The key.
        key: Box<[u8]>,
    },
    /// The first sync of an opened map is over, so writes may be acknowledged.
    MapReady(Topic),
    /// The keys of a map whose stored entries are damaged have changed. The events for the entries
    /// that have arrived again precede this one.
    MapDamage {
        /// The map.
        map: Topic,
        /// All such keys.
        keys: DamagedKeys,
    },
    /// A sync has brought a goal of this map forward, so its caller should pursue it again.
    GoalProgress(Topic),
    /// The result of [`Node::await_copies`](crate::Node::await_copies).
    Copied {
        /// The id of the wait.
        id: u64,
        /// Whether enough replicas have the write.
        result: Result<(), CopiesError>,
    },
    /// A broadcast of an application.
    Broadcast {
        /// The message id.
        id: MessageId,
        /// The payload.
        body: Bytes,
    },
    /// The payload of a broadcast from [`Node::apply_batch`](crate::Node::apply_batch).
    InternalBroadcast(Bytes),
    /// All batches up to this token are durable.
    Durable(u64),
    /// Some node has doubted that this member is alive. It may be the local node.
    Questioned(NodeId),
    /// Since the latest refutation of this member, some node has found its port closed, or another
    /// node at its address.
    Vacancy {
        /// The member.
        node: NodeId,
        /// The start of that member.
        incarnation: u64,
    },
    /// Another member has lost its link to this member because of a closed port or a shutdown.
    ClosedPort {
        /// The member whose port is closed.
        node: NodeId,
        /// The start of that member.
        incarnation: u64,
    },
    /// A peer has violated the protocol.
    Misbehaved {
        /// The peer.
        peer: NodeId,
        /// The violation.
        what: Violation,
    },
    /// A limit has refused or dropped data. Repeated at most every ten minutes.
    Refused(Refusal),
    /// A node of a release before 0.6.0 was found, has another standing, or has gone.
    OlderNode {
        /// Its name.
        name: Arc<str>,
        /// `None` if it has stopped, has left or was upgraded.
        standing: Option<Standing>,
    },
    /// A node that is no contact was refused as a member, because of its mode.
    OtherMode {
        /// Its name.
        name: Arc<str>,
        /// Its mode.
        mode: Mode,
    },
    /// This node is in development, and has left its cluster because a member is in production.
    LeftProduction,
    /// A peer has no wire format version in common with this node.
    Incompatible {
        /// The peer.
        peer: NodeId,
        /// The peer's oldest and newest version.
        theirs: (u16, u16),
        /// This node's oldest and newest version.
        ours: (u16, u16),
    },
    /// A peer reports that this node's timestamps are too far ahead of its clock to be accepted
    /// yet. One of the two clocks is wrong.
    ClockAhead {
        /// The reporting peer.
        peer: NodeId,
        /// The difference, in milliseconds.
        ahead_ms: u64,
    },
    /// An event of the overlay, for logs and metrics.
    Overlay(barrel_hyparview::Event<NodeId>),
    /// No peer delivered an announced broadcast in time. It may still arrive, and if it belongs to a
    /// store, a sync fetches it.
    Lost(MessageId),
    /// Another node uses this node's key, or this node has lost its saved incarnation. It
    /// continues with a higher incarnation.
    Clash {
        /// The incarnation that was seen in the cluster.
        incarnation: u64,
    },
    /// The members have dropped this incarnation. The node continues with a higher one.
    TakenForLeft,
}

/// How a node of an older release is related to the cluster of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Other members have accepted it.
    Member,
    /// It has only greeted this node.
    Stranger,
}

/// How a peer violated the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Violation {
    /// A frame that cannot be decoded.
    #[error("a frame that cannot be read")]
    Malformed,
    /// A frame before the greeting, or a second greeting.
    #[error("a frame before the greeting, or a second greeting")]
    Ungreeted,
    /// A record with an invalid signature, or a greeting with another node's record.
    #[error("a record that is not by its key")]
    Forged,
    /// A forbidden overlay message, or too many.
    #[error("a forbidden or too frequent overlay message")]
    Overlay,
    /// A forbidden tree message, or too many.
    #[error("a forbidden or too frequent broadcast message")]
    Tree,
    /// A delta that its store refused.
    #[error("a delta that the store refused")]
    Store,
    /// A timestamp too far in the future.
    #[error("a timestamp from the future")]
    Clock,
    /// Forbidden liveness claims, or too many.
    #[error("forbidden or too frequent liveness claims")]
    Claims,
    /// A sync chunk that this node did not request.
    #[error("an answer that was not requested")]
    Unasked,
}

/// What a limit has refused or dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// The full directory refused or evicted a member.
    Member,
    /// A record whose name is taken, because there are too many of those.
    Contender,
    /// A service of this node.
    OwnName,
    /// Entries of another node, which the registry has no room for.
    RemoteNames,
    /// A broadcast that belongs to no store was announced to this node, and has never arrived.
    Broadcast,
    /// Such a broadcast was not forwarded to a slow neighbour, which may get it from another node.
    Forward,
}

/// Why a write was not confirmed. The write itself stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopiesError {
    /// Too few replicas have confirmed it in time.
    Timeout,
    /// Too many writes are waiting.
    Busy,
    /// The map is not open.
    NoSuchMap,
    /// The key's removal has been collected.
    NoEntry,
    /// Too few replicas are reachable, and the caller does not wait for more.
    TooFewReplicas,
}
