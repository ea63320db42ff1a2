// SPDX-License-Identifier: Apache-2.0

//! Protocol messages and the types of the driver interface.

use std::sync::Arc;

use crate::status::Claim;

/// A message between two members over a link. Claims for all members use [`Output::Broadcast`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message<P> {
    /// A claim about the receiver, so that it can refute it, or about the sender itself.
    DirectClaim(Claim<P>),
    /// Asks the receiver to probe a member that the sender cannot reach (SWIM's ping-req).
    ProbeRequest {
        /// The member to probe.
        member: P,
    },
    /// The answer to a `ProbeRequest`.
    ProbeAnswer {
        /// The probed member.
        member: P,
        /// Whether the sender reached it.
        reachable: bool,
    },
}

/// An action for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output<P> {
    /// Broadcast the claim to all members.
    Broadcast(Claim<P>),
    /// Send a message, opening a link if there is none.
    Send {
        /// The receiver.
        to: P,
        /// The message.
        msg: Message<P>,
    },
    /// Dial this member and report the result with `handle_link_up`, `handle_dial_answered` or
    /// `handle_dial_failed`. If a link exists already, call `handle_link_up`.
    Probe(P),
    /// Hide the member's entries from readers, but keep them.
    Hide(P),
    /// Show the member's entries.
    Show(P),
    /// An incarnation has ended: delete its entries and remember the departure.
    Depart {
        /// The member.
        member: P,
        /// The incarnation that ended.
        incarnation: u64,
    },
    /// Delete all state of this member, which was evicted from a full directory.
    Forget(P),
    /// The given node's record was refused because its name was taken. The name is now free: pass
    /// the record to `handle_record` again.
    Reconsider(P),
    /// The local node's name belongs to another node: leave the cluster.
    Yield {
        /// The node that keeps the name.
        to: P,
    },
    /// Sign the local record again with the next sequence number, and publish it.
    Refresh,
    /// The local node has a new incarnation: sign a new record and publish all local entries
    /// under it.
    NewIncarnation {
        /// The new incarnation. The driver persists it if it has a disk.
        incarnation: u64,
    },
    /// An event for logs, metrics and subscribers.
    Event(Event<P>),
}

/// A notification for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event<P> {
    /// A member became reachable, for the first time or again.
    NodeUp {
        /// The member.
        member: P,
        /// Its name.
        name: Arc<str>,
        /// Its incarnation.
        incarnation: u64,
    },
    /// A member is no longer reachable. Emitted once per [`NodeUp`](Self::NodeUp).
    NodeDown {
        /// The member.
        member: P,
        /// Its name, which may no longer be in the directory.
        name: Arc<str>,
        /// The incarnation that went down.
        incarnation: u64,
        /// The cause.
        reason: DownReason,
    },
    /// More than half of the members became unreachable in quick succession, which suggests a
    /// partition.
    Partitioned {
        /// Number of members lost.
        lost: usize,
        /// Number of members that were up before.
        of: usize,
    },
    /// After a partition, more than half of the members are up again.
    Healed,
    /// Two keys use the same name.
    NameClash {
        /// The name.
        name: Arc<str>,
        /// The key that keeps the name.
        kept: P,
        /// The key whose record is refused or displaced.
        refused: P,
    },
    /// A peer knows this node's key with the same or a higher incarnation. Either another node
    /// has a copy of the key, or this node lost its stored incarnation.
    IdentityClash {
        /// The incarnation that the peer knows.
        theirs: u64,
    },
    /// A peer claims that this incarnation has left, for example because it was unreachable until
    /// the peer forgot it.
    TakenForLeft,
    /// A peer exceeded its rate limit or sent an invalid claim or message. Emitted once per peer;
    /// further cases are only counted.
    Misbehaves {
        /// The peer.
        peer: P,
    },
}

/// Why a member is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DownReason {
    /// It did not refute a suspicion.
    Unreachable,
    /// It left the cluster.
    Left,
    /// It has a new incarnation.
    Restarted,
    /// Another key took its name or its slot in a full directory.
    Displaced,
    /// The driver removed it with `handle_record_gone`.
    Forgotten,
}

/// The result of handling a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum ClaimOutcome {
    /// The claim was new and is applied. Forward it.
    New,
    /// The claim was already known or superseded. Do not forward it.
    Known,
    /// Do not forward the claim. It is about this node, which refutes it, or about a member whose
    /// record has not arrived.
    Unwanted,
    /// The claim is implausible or exceeds the sender's rate limit. It is counted against the
    /// sender and has no other effect.
    Refused,
}

impl ClaimOutcome {
    /// Whether the claim should be forwarded.
    pub fn is_new(self) -> bool {
        self == Self::New
    }
}

/// Why a record was not accepted. The directory is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordError<P> {
    /// Its name belongs to another key.
    NameTaken {
        /// The holder of the name.
        by: P,
    },
    /// A newer record of the same key is known.
    Stale,
    /// Its incarnation has ended.
    Departed,
    /// The directory has no room.
    Full,
    /// The name is empty or too long.
    BadName,
    /// It is a record of this node with a higher incarnation. This node starts a new incarnation.
    Clash,
}

/// A protocol violation by a peer. It is counted and has no other effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Misbehaved<P> {
    /// The peer.
    pub peer: P,
    /// The kind of violation.
    pub what: Violation,
}

/// See [`Misbehaved`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Violation {
    /// It sent a claim that is about neither the sender nor the receiver.
    WrongAddressee,
    /// Its probe requests exceeded the rate limit.
    Flood,
}

/// Counters since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Direct probes in this node's round-robin order.
    pub probes: u64,
    /// Indirect probes started.
    pub indirect_probes: u64,
    /// Suspicions raised by this node.
    pub suspicions: u64,
    /// Suspicions of other members that were refuted in time.
    pub refuted: u64,
    /// Refutations sent by this node.
    pub refutations: u64,
    /// New incarnations forced by peers.
    pub forced_incarnations: u64,
    /// Claims and requests that were implausible or exceeded a rate limit.
    pub refused: u64,
    /// Claims about unknown members dropped because of a limit.
    pub early_dropped: u64,
    /// Timeouts handled late because the process was suspended or starved.
    pub late: u64,
}
