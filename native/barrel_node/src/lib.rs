// SPDX-License-Identifier: Apache-2.0

//! The gossip node: a sans-IO state machine that holds members, services and maps.
//!
//! # Parts
//!
//! - The **overlay** ([`barrel_hyparview`]) gives each node a few neighbours.
//! - The **tree** ([`barrel_plumtree`]) broadcasts a message to all nodes over the links
//!   between neighbours.
//! - The **stores** ([`barrel_ormap`]) hold the replicated state: the member directory, the
//!   service registry and the maps. Each write is broadcast. A periodic sync with another
//!   node repairs what the broadcasts missed.
//! - **Membership** ([`barrel_members`]) tracks the liveness of the nodes in the directory.
//!
//! The four parts do not depend on each other. `pump.rs` connects them, and `wire.rs` encodes
//! their messages. `services.rs` describes the path of a registration from node to node.
//!
//! # Driving a node
//!
//! [`Node`] has no socket, clock or thread. The driver repeats these steps:
//!
//! ```text
//! 1. pass an input:     handle_link_up, handle_link_down, handle_dial_failed,
//!                       handle_message, handle_persisted, handle_timeout,
//!                       or an application request: join, leave, register, ...
//! 2. execute outputs:   poll_output until None; then confirm_copies, and poll_output again
//! 3. send frames:       after Output::Ready, poll_send for that link until None
//! 4. set the timer:     poll_timeout
//! ```
//!
//! A [`Link`] carries frames to one peer, reliably and in order. The driver has authenticated
//! the peer's key, and numbers links in ascending order. A peer has at most one link; a newer
//! link replaces an older one.
//!
//! [`Now`] holds the monotonic time since the node started, for timers, and the wall clock, for
//! the timestamps of writes. All random numbers come from one seed, so the same seed and the
//! same inputs produce the same outputs.
//!
//! # Hostile peers
//!
//! No input from a peer causes a panic. A protocol violation is reported as
//! [`Event::Misbehaved`]; after repeated violations the peer is banned for a minute. The memory,
//! traffic and computation that a peer can cause are bounded (see [`Usage`]).
//! Members are authenticated, and are trusted not to forge the services of other members.
//! A node's record is signed by that node.

#![forbid(unsafe_code)]

mod admission;
mod ages;
mod batch;
mod config;
mod contacts;
mod copies;
mod deliver;
mod dial_back;
mod early_writes;
mod entries;
mod event;
mod exchange;
mod frames;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod group;
mod inputs;
mod keys;
mod links;
mod map_history;
mod maps;
mod node;
mod pump;
mod queue;
mod record;
mod record_cache;
mod refusals;
mod room;
mod saved;
mod services;
mod simulated;
mod stores;
mod sync;
mod topic;
mod trust;
mod unread;
mod usage;
mod wire;

pub use barrel_hyparview::{DownReason as PeerDownReason, Link, LinkDown, Saved as SavedPeers};
pub use barrel_members::Status;
pub use barrel_ormap::map::{Config as MapConfig, Limit, Mark};
pub use barrel_ormap::{LwwMap, NodeId, Now, Pair, RemovalCause, hlc};
pub use batch::{BatchOutcome, Request};
pub use config::{Config, Dialect};
pub use copies::CopiesError;
pub use dial_back::{DIAL_BACK_REPEAT, DialPurpose};
pub use event::{CloseReason, Contact, Event, Output, Table, Violation, Write};
pub use keys::{KeyTrust, Keys, PublicKey, Signature};
pub use map_history::MapHistory;
pub use maps::CorruptMap;
pub use node::{BroadcastError, ForgetError, Identity, Node};
pub use record::{
    BadRecord, MAX_ADDRESS, MAX_ADDRESSES, MAX_NAME, MAX_VOUCHERS, Record, RecordClaims,
};
pub use refusals::Refusal;
pub use saved::Saved;
pub use simulated::Pool;
pub use stores::WriteError;
pub use sync::{Goal, Progress};
pub use topic::{MessageId, Topic};
pub use usage::Usage;
pub use wire::{FEATURES, MAX_BODY, MAX_FRAME, VERSIONS, is_age_key, is_entry_key};
