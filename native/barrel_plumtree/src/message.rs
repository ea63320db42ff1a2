// SPDX-License-Identifier: Apache-2.0

//! Protocol messages and the types of the driver interface.

use bytes::Bytes;

/// The messages that this node already has. The driver implements it with the causal context of
/// replicated state or with an [`IdCache`](crate::IdCache).
pub trait Seen<I> {
    /// Whether the driver has already accepted the message.
    fn seen(&self, id: &I) -> bool;

    /// The body of the message, to answer a GRAFT. `None` if it is no longer stored; the
    /// neighbour then asks another announcer.
    fn body(&self, id: &I) -> Option<Bytes>;

    /// Whether to request the message after two round trips instead of T1, at the risk of a
    /// duplicate. Meant for small, rare messages whose latency matters.
    fn is_urgent(&self, _id: &I) -> bool {
        false
    }
}

/// A protocol message between neighbours.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message<I> {
    /// A full message, pushed to an eager neighbour or sent in answer to a GRAFT.
    Gossip {
        /// Identifies the message; all copies have the same id.
        id: I,
        /// Hops travelled before this one: 0 when the origin sends it.
        round: u16,
        /// The payload.
        body: Bytes,
    },
    /// Announces messages to a lazy neighbour.
    IHave {
        /// Each id with the round that its `Gossip` would have had.
        ids: Vec<(I, u16)>,
    },
    /// Makes the link eager and optionally requests a message.
    Graft {
        /// The missing message, or `None` to only make the link eager.
        id: Option<I>,
        /// The round from the announcement; the answer repeats it.
        round: u16,
    },
    /// Makes the link lazy. Sent after a duplicate, or when another link replaces this one.
    Prune,
}

/// An action for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output<P, I> {
    /// Send a message, preserving order. The driver may drop it if the link is congested.
    Send {
        /// The receiving neighbour.
        to: P,
        /// The message.
        msg: Message<I>,
    },
    /// Deliver a message that is not yet [`Seen`], then call
    /// [`handle_delivery_outcome`](crate::Plumtree::handle_delivery_outcome) before any other
    /// input.
    Deliver {
        /// The neighbour that sent it.
        from: P,
        /// As in [`Message::Gossip`].
        id: I,
        /// As in [`Message::Gossip`]: the message has travelled `round + 1` hops.
        round: u16,
        /// The payload.
        body: Bytes,
    },
    /// An event for logs and metrics. Only [`Event::Lost`] requires action.
    Event(Event<P, I>),
}

/// The driver's answer to an [`Output::Deliver`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryOutcome {
    /// Valid and new: it is forwarded.
    New,
    /// Already known in another form: it is handled as a duplicate.
    Duplicate,
    /// Invalid: it is counted and not forwarded. Another neighbour may still send a valid
    /// message with the same id.
    Rejected,
    /// Handled, but not forwarded. Further copies are duplicates.
    Unwanted,
}

/// A notification for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event<P, I> {
    /// No announcer supplied an announced message in time. The driver should fetch it another
    /// way, although a later announcement restarts the repair.
    Lost {
        /// The id of the message.
        id: I,
        /// Number of unanswered GRAFTs; 0 if all announcers went down before one was sent.
        asked: u32,
    },
    /// A neighbour left several consecutive GRAFTs unanswered.
    Lagging {
        /// The neighbour.
        peer: P,
    },
    /// A neighbour exceeded its announcement limits; the excess is dropped.
    Flooding {
        /// The neighbour.
        peer: P,
    },
    /// A neighbour became eager or lazy.
    TreeChanged {
        /// The neighbour.
        peer: P,
        /// Whether it is eager now.
        eager: bool,
    },
}

/// A protocol violation by a peer. The message had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Misbehaved<P> {
    /// The sender is not, or no longer, a neighbour.
    #[error("{peer:?} is not a neighbour")]
    NotANeighbor {
        /// The sender.
        peer: P,
    },
    /// One announcement held more ids than [`Config::ids_per_message`](crate::Config).
    #[error("{peer:?} announces {ids} messages at once")]
    TooManyIds {
        /// The sender.
        peer: P,
        /// The number of ids.
        ids: usize,
    },
}

impl<P> Misbehaved<P> {
    /// The peer that violated the protocol.
    pub fn peer(&self) -> &P {
        match self {
            Self::NotANeighbor { peer } | Self::TooManyIds { peer, .. } => peer,
        }
    }
}
