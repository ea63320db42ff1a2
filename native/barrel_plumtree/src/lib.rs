// SPDX-License-Identifier: Apache-2.0

//! Plumtree broadcast: each node normally receives one copy of a message, and delivery
//! survives the failure of inner nodes of the tree.
//!
//! # Protocol
//!
//! Plumtree (Leitao, Pereira, Rodrigues: "Epidemic Broadcast Trees", SRDS 2007) runs over the
//! few neighbours that a membership protocol such as HyParView selects. Each neighbour is
//! **eager** or **lazy**; normally both ends of a link agree.
//!
//! - An eager neighbour is sent the full message immediately ([`Message::Gossip`]).
//! - A lazy neighbour is sent only the id, in a delayed batch ([`Message::IHave`]). This is
//!   called an *announcement*.
//!
//! Until a tree exists all neighbours are eager, so the first message floods. A node that
//! receives a duplicate makes its sender lazy and replies with [`Message::Prune`]. The remaining
//! eager links form a tree of the fastest paths from the first origin. All origins share it.
//!
//! Lazy links repair the tree. If an announced message does not arrive within the timeout T1,
//! the node requests it from the announcer ([`Message::Graft`]) and that link becomes eager.
//! If no answer arrives within the timeout T2, the node asks the next announcer. When all
//! announcers have failed it emits [`Event::Lost`], and the driver must fetch the message
//! another way. Replicated state uses sync (anti-entropy) for that.
//!
//! # Driver contract
//!
//! [`Plumtree`] has no clock, socket or message store. The driver
//!
//! 1. calls an input method: `handle_neighbor_up`, `handle_neighbor_down`, `handle_message`,
//!    `handle_timeout` or `broadcast`;
//! 2. calls [`Plumtree::poll_output`] until it returns `None`, and answers each
//!    [`Output::Deliver`] with [`Plumtree::handle_delivery_outcome`] before any other input;
//! 3. calls `handle_timeout` at the time that [`Plumtree::poll_timeout`] returns.
//!
//! Time is a monotonic [`Duration`](std::time::Duration) since an arbitrary start.
//! A message from a peer that is not a neighbour returns an error and has no effect.
//!
//! The driver keeps track of the messages already seen ([`Seen`]), because the causal context of
//! replicated state, unlike a cache, never forgets one. Other messages can use the bounded
//! [`IdCache`].
//!
//! # Differences from the paper
//!
//! - T1 is estimated from observed delays (`t1.rs`). If T1 is shorter than delivery along the
//!   tree, every node grafts messages that are still in flight, and the tree falls apart.
//! - While several messages are in flight, only a sample of them may prune links
//!   (`duplicates.rs`).
//! - A message that first arrived by sync is still forwarded when the tree delivers it, and its
//!   sender stays eager (`duplicates.rs`).
//! - Once a tree exists, new links start lazy, unless the node is detached from the tree
//!   (`anchor.rs`). After 80 % of all nodes fail, the second message causes no duplicates.
//! - A message is not pushed to a neighbour that announced it.
//! - The hop-count optimisation of the paper is off by default ([`Config::optimize_at`]). Two
//!   rules based on delay shorten the tree instead (`optimize.rs`).
//! - The memory, work and traffic that one neighbour can cause are bounded, see [`Config`].

#![forbid(unsafe_code)]

mod anchor;
mod cache;
mod config;
mod duplicates;
mod forward;
mod lead;
mod message;
mod missing;
mod neighbor;
mod optimize;
mod plumtree;
mod recent;
mod repair;
mod reshape;
mod stats;
mod t1;

pub use cache::{CacheConfig, IdCache};
pub use config::Config;
pub use message::{DeliveryOutcome, Event, Message, Misbehaved, Output, Seen};
pub use plumtree::Plumtree;
pub use stats::Stats;
