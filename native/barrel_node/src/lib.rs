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
//! The four parts do not depend on each other. `node/pump.rs` connects them, and `wire.rs` encodes
//! their messages. `node/services.rs` describes the path of a registration from node to node.
//!
//! # Order of the modules
//!
//! A module imports only those that this table names before it. `tests/node/layers.rs` checks that.
//!
//! | modules | subject |
//! |---|---|
//! | `topic`, `registry_keys`, `wire` | names, messages and their encoding |
//! | `keys`, `mode`, `rejoin`, `record`, `config`, `event`, `saved` | the types that the driver sees |
//! | `group`, `record_cache`, `older`, `contacts`, `queue`, `links` | peers, and the links to them |
//! | `refusals`, `overdue`, `room`, `stores` | the replicated state and its limits |
//! | `clock_steps`, `sync`, `copies`, `exchange` | protocols that own their state, borrow the rest and return outputs |
//! | `node`, `fuzzing` | [`Node`], which owns all parts and executes their outputs, and its fuzz targets |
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
//! [`Now`] holds the monotonic time since the node started, for timers, and the [`NodeTime`], for
//! the timestamps of writes. [`Node::handle_clock_step`] decides whether that time follows a step of
//! the wall clock. All random numbers come from one seed, so the same seed and the same inputs
//! produce the same outputs.
//!
//! # Hostile peers
//!
//! No input from a peer causes a panic. A protocol violation is reported as
//! [`Event::Misbehaved`]; after repeated violations the peer is banned for a minute. The memory,
//! traffic and computation that a peer can cause are bounded (see [`Usage`]).
//! Members are authenticated, and are trusted not to forge the services of other members.
//! A node's record is signed by that node.

#![forbid(unsafe_code)]

mod clock_steps;
mod config;
mod contacts;
mod copies;
mod event;
mod exchange;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod group;
mod keys;
mod links;
mod mode;
mod node;
mod older;
mod overdue;
mod queue;
mod record;
mod record_cache;
mod refusals;
mod registry_keys;
mod rejoin;
mod room;
mod saved;
mod stores;
mod sync;
mod topic;
mod wire;

pub use barrel_hyparview::{DownReason as PeerDownReason, Link, LinkDown, Saved as SavedPeers};
pub use barrel_members::Status;
pub use barrel_ormap::map::{Config as MapConfig, DamagedKeys, Limit, Mark};
pub use barrel_ormap::{LwwMap, NodeId, Now, Pair, RemovalCause, hlc};
pub use clock_steps::NodeTime;
pub use config::Config;
pub use event::{
    CloseReason, Contact, CopiesError, Event, Output, Refusal, Standing, Table, Violation, Write,
};
pub use keys::{KeyTrust, Keys};
pub use mode::Mode;
pub use node::{
    BatchOutcome, BroadcastError, CorruptMap, DIAL_BACK_REPEAT, DialPurpose, ForgetError, Identity,
    MapLoader, Node, Request, Usage,
};
pub use record::{BadRecord, Record};
pub use saved::Saved;
pub use stores::{Pool, WriteError};
pub use sync::{Goal, Progress};
pub use topic::{MessageId, Topic};
pub use wire::{
    MAX_ADDRESS, MAX_ADDRESSES, MAX_BODY, MAX_FRAME, MAX_NAME, MAX_VOUCHERS, PublicKey,
    RecordClaims, Signature, VERSIONS, as_parked, damaged_row, is_age_key, is_damaged_key,
    is_entry_key, key_of_entry,
};
