// SPDX-License-Identifier: Apache-2.0

//! Protocol messages. They hold only ids; the wire encoding adds addresses and signatures.

/// Maximum number of ids in one message. A longer shuffle is cut, and is only a sample.
pub const MAX_PEERS: usize = 64;

/// Maximum TTL of a random walk. A longer configured walk is shortened to it.
pub const MAX_TTL: u8 = 16;

/// A message between two nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message<P> {
    /// Asks a contact to add the sender and start walks for it. Answered with
    /// [`Message::NeighborReply`].
    Join,
    /// A random walk that finds a neighbour for a joiner.
    ForwardJoin {
        /// The joining node.
        joiner: P,
        /// Hops left.
        ttl: u8,
    },
    /// Asks the receiver to become a neighbour. Answered with [`Message::NeighborReply`].
    Neighbor {
        /// Whether the receiver should evict a neighbour if necessary.
        priority: Priority,
        /// The sender's component.
        component: Option<Component<P>>,
    },
    /// The answer to [`Message::Join`], [`Message::Neighbor`], [`Message::SwitchAsk`] and
    /// [`Message::SwitchLink`].
    NeighborReply {
        /// Whether the sender has added the receiver to its active view.
        accepted: bool,
        /// Other peers to try after a refusal: a sample of the passive view for a JOIN or a
        /// high-priority request, recently refused peers for a low-priority one.
        peers: Vec<P>,
        /// The sender's component.
        component: Option<Component<P>>,
    },
    /// The sender does not have the receiver as a neighbour and has no pending request to it.
    Disconnect {
        /// The reason.
        disconnect_reason: DisconnectReason,
    },
    /// A random walk that carries a sample of the origin's views.
    Shuffle {
        /// The node that started the shuffle.
        origin: P,
        /// Hops left.
        ttl: u8,
        /// The sample.
        peers: Vec<P>,
        /// The component of the last sender.
        component: Option<Component<P>>,
    },
    /// The answer to a shuffle, sent directly to its origin.
    ShuffleReply {
        /// A sample of the sender's passive view, as large as the one received.
        peers: Vec<P>,
        /// The sender's component.
        component: Option<Component<P>>,
    },
    /// Asks a lost peer or a seed for its component. Answered with [`Message::ProbeReply`].
    Probe {
        /// The sender's component.
        component: Option<Component<P>>,
    },
    /// The answer to [`Message::Probe`].
    ProbeReply {
        /// The sender's component.
        component: Option<Component<P>>,
    },
    /// Step 1 of a link switch: asks the receiver to replace one of its neighbours with the
    /// sender. That neighbour would link to `old`. Answered with [`Message::NeighborReply`].
    SwitchAsk {
        /// The neighbour the sender would give up.
        old: P,
    },
    /// Step 2: asks the receiver to replace the sender with `old`.
    SwitchReplace {
        /// The node that started the switch.
        initiator: P,
        /// The neighbour the initiator gives up.
        old: P,
    },
    /// Refuses a [`Message::SwitchReplace`]. Success is signalled by [`Message::Disconnect`].
    SwitchRefuse,
    /// Step 3: asks the receiver to replace `initiator` with the sender. Answered with
    /// [`Message::NeighborReply`].
    SwitchLink {
        /// The node that started the switch, a neighbour of the receiver.
        initiator: P,
    },
}

/// The priority of a [`Message::Neighbor`] request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Accept only if there is a free slot.
    Low,
    /// Evict a neighbour if necessary. Used by a node without neighbours, at the end of a join
    /// walk, and to merge components.
    High,
}

/// The reason in a [`Message::Disconnect`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DisconnectReason {
    /// The slot was needed for another peer.
    Evicted,
    /// There is no free slot, or no request was pending.
    Unwanted,
    /// The slot went to another peer in a link switch.
    Switched,
    /// The sender leaves the cluster.
    Leaving,
}

/// Identifies a connected component of the overlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Component<P> {
    /// The smallest id in the component.
    pub min: P,
    /// A counter that the node `min` raises once per shuffle period while it is alive.
    pub epoch: u64,
}
