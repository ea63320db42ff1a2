// SPDX-License-Identifier: Apache-2.0

//! The types of the driver interface.

use std::time::Duration;

use crate::message::Message;

/// Identifies a link. The driver gives a newer link to the same peer a larger number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link(pub u64);

/// How a link ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkDown {
    /// It timed out or was reset: the peer may have failed.
    Failed,
    /// The peer closed it.
    Closed,
    /// This node closed it, or a newer link replaced it.
    Local,
}

/// An action for the driver, to be carried out in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output<P> {
    /// Send a message. Without a link, the driver dials and queues messages in order, and calls
    /// [`crate::HyParView::handle_dial_failed`] if the dial fails. The link is needed until it
    /// ends, the dial fails or [`Output::Release`] follows.
    Send {
        /// The receiver.
        to: P,
        /// The message.
        msg: Message<P>,
    },
    /// The overlay no longer needs the link to this peer. Its initiator closes it once all
    /// messages are sent and no other component needs it.
    Release {
        /// The peer.
        peer: P,
    },
    /// A peer became a neighbour. It knows that already, or learns it from an earlier `Send`.
    Up {
        /// The new neighbour.
        peer: P,
        /// The link that its message arrived on.
        link: Link,
    },
    /// A peer is no longer a neighbour. Emitted once per [`Output::Up`].
    Down {
        /// The former neighbour.
        peer: P,
        /// The cause.
        reason: DownReason,
    },
    /// An event for logs and counters.
    Event(Event<P>),
}

/// Why a peer is no longer a neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DownReason {
    /// This node needed the slot.
    Evicted,
    /// The peer needed the slot, or had none.
    Disconnected,
    /// The link was replaced in a switch.
    Switched,
    /// The link failed. This is the only reason that suggests that the peer has failed.
    LinkFailed,
    /// The link was closed.
    LinkClosed,
    /// The peer leaves the cluster.
    PeerLeft,
    /// This node leaves the cluster.
    Leaving,
    /// The driver called `handle_forget`.
    Forgotten,
}

/// A notification for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event<P> {
    /// The JOIN was not answered or could not be sent.
    JoinFailed {
        /// The contact.
        contact: P,
    },
    /// The contact has left its cluster and accepts no joins.
    ContactLeft {
        /// The contact.
        contact: P,
    },
    /// A repair ran out of candidates.
    UnderFilled {
        /// Since when the active view has been too small.
        since: Duration,
        /// The current number of neighbours.
        active: usize,
    },
    /// A lost peer is in another component, and is asked to become a neighbour.
    Merging {
        /// The peer.
        with: P,
    },
    /// A forced eviction was refused because of the eviction cap.
    CapHit {
        /// The peer that tried to force it.
        by: P,
    },
    /// A joiner was redirected, to keep this node out of too many passive views.
    HubDeclined {
        /// The joiner.
        joiner: P,
    },
}

/// A protocol violation by a peer. The message had no effect. The driver counts violations and
/// closes the link if they continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{peer:?} misbehaved: {offence:?}")]
pub struct Misbehaved<P> {
    /// The peer.
    pub peer: P,
    /// The kind of violation.
    pub offence: Offence,
}

/// A kind of protocol violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Offence {
    /// The sender uses this node's id.
    OwnId,
    /// More ids in one message than [`crate::MAX_PEERS`].
    TooManyPeers,
    /// A TTL above [`crate::MAX_TTL`].
    LongWalk,
    /// JOINs and high-priority NEIGHBORs above their rate limit, which a correct peer can reach.
    UrgentFlood,
    /// Other messages, and those refused ones, above their common rate limit.
    Flood,
    /// An impossible id, such as a node that switches a link with itself.
    InvalidId,
}
