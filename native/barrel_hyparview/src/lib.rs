// SPDX-License-Identifier: Apache-2.0

//! Neighbour selection with HyParView (Leitao, Pereira and Rodrigues, DSN 2007).
//!
//! A node in a large cluster cannot keep a link to every other node. It keeps links to a few
//! neighbours, its *active view*, and knows some more peers as replacements, its *passive view*.
//! Together the active views form a connected random graph, even after most nodes have failed.
//!
//! - A new node sends JOIN to a contact. The contact adds it as a neighbour and starts a random
//!   walk (FORWARDJOIN) on each of its other links. The node where a walk ends, six hops later,
//!   also becomes a neighbour. The node halfway adds the joiner to its passive view.
//! - Active views are symmetric. A node that adds a neighbour to a full view evicts another one
//!   and sends it DISCONNECT.
//! - To replace a lost neighbour, a node sends NEIGHBOR requests to peers of its passive view. A
//!   peer with a full view refuses, unless the requester has no neighbour at all.
//! - Periodically a node sends a sample of its views on a random walk (SHUFFLE) and gets a sample
//!   of the same size back. This gradually removes failed nodes from the passive views.
//!
//! # Driver contract
//!
//! [`HyParView`] is the state of one node. It has no socket and no clock.
//!
//! ```text
//! handle_message(now, from, link, msg)   a message arrived
//! handle_timeout(now)                    the deadline of poll_timeout expired
//! poll_timeout() -> Option<Duration>     the next deadline
//! poll_output() -> Option<Output>        the next action; take all after every input
//! ```
//!
//! Other `handle_*` methods report ended links, failed dials and the cluster size. Time is a
//! monotonic [`std::time::Duration`] since the start. The driver must report the end of a link
//! before any message that arrived later, or a view full of failed neighbours would refuse live
//! peers.
//!
//! # Symmetry
//!
//! Two nodes may decide at the same time, so that their messages cross. If each link delivers in
//! order, three rules make the views symmetric whenever no message is in flight:
//!
//! 1. A node adds a peer only when it accepts that peer's request, or when the peer accepts its
//!    own pending request.
//! 2. A node sends DISCONNECT when it drops a neighbour, and when a peer accepts a request that
//!    is no longer pending. The receiver drops the sender, but keeps any pending request to it.
//! 3. A refusal from a neighbour ends the relationship on both sides.
//!
//! When a link ends, both ends drop each other.
//!
//! # Additions to the paper
//!
//! Each can be turned off in [`Config`]:
//!
//! - `lost_peers`: the sides of a partition would forget each other and never merge. So nodes
//!   remember lost peers and occasionally probe one. If the reply names a different
//!   [`Component`], the node links to that peer. For a while after many members have gone, it
//!   also probes other peers. A few nodes with small views that have only each other as neighbours
//!   link to another peer at once.
//! - `switch`: four nodes swap two links, as in X-BOT (Leitao et al., SRDS 2009) but at random.
//!   This mixes two sides that merged over only a few links. A lost peer that answers again is
//!   offered a switch at once.
//! - `introducer_share`, `sampler`: no single peer can fill the passive view, and a reserve of
//!   peers is sampled by min-wise hashing, as in Brahms (Bortnikov et al., 2009).
//! - `eviction_cap`, `rate_limit`: limits on what peers can force.
//! - `seekers`: a refusal names other peers that were recently refused. When thousands of nodes
//!   join at once, a tenth of them lack a neighbour while the rest are full. With this they find
//!   each other in one shuffle period instead of many.
//! - `repair_pause`: after a refusal, a node that has a neighbour backs off before it asks the
//!   next random peer. When a hundred nodes join at once, most views are full and each request
//!   costs a handshake.
//! - `mass_join_quiet`: a joiner that its contact refused takes only two neighbours until the
//!   cluster stops growing.
//! - `anti_hub`: a contact that many nodes join through redirects them.
//! - `slowdown`: work that needs a dial becomes rare while nothing changes.
//! - `small_cluster_size`: a small cluster is fully meshed.

#![forbid(unsafe_code)]

mod active;
mod backoff;
mod check;
mod component;
mod config;
mod ended_links;
mod hyparview;
mod island;
mod join;
mod lost;
mod mass_join;
mod message;
mod neighbor;
mod output;
mod passive;
mod probe;
mod rate_limit;
mod receive;
mod repair;
mod request;
mod routine;
mod sampler;
mod seekers;
mod shuffle;
mod stats;
mod switch;

pub use config::{
    ACTIVE_SIZE, AntiHub, Config, EvictionCap, LostPeersConfig, MAX_VIEW, RateLimit, RepairPause,
    Switch,
};
pub use hyparview::{HyParView, Saved};
pub use message::{Component, DisconnectReason, MAX_PEERS, MAX_TTL, Message, Priority};
pub use output::{DownReason, Event, Link, LinkDown, Misbehaved, Offence, Output};
pub use stats::Stats;

/// A node id.
///
/// The sampler uses `Hash`, which must be platform-independent. With this crate's hasher that
/// holds for byte arrays and fixed-size integers.
pub trait Peer: Copy + Ord + std::fmt::Debug + std::hash::Hash {}

impl<P: Copy + Ord + std::fmt::Debug + std::hash::Hash> Peer for P {}
