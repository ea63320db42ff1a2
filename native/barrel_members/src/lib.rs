// SPDX-License-Identifier: Apache-2.0

//! The cluster directory and failure detector.
//!
//! An overlay such as HyParView knows only a few neighbours, and a node that drops out of its
//! views may well be alive. This crate keeps the *directory*: every member of the cluster with
//! its name, incarnation and status. It is a sans-IO state machine: it has no socket, no clock
//! and no unseeded randomness. The driver supplies inputs and carries out outputs.
//!
//! ```text
//!  handle_record   a verified signed record         Broadcast   send a claim to all members
//!  handle_claim    a claim about a member's status  Send        send a message to one member
//!  handle_link_..  a link came up or was lost       Probe       dial a member
//!  handle_dial_..  the result of a dial             Hide, Show  hide or show its entries
//!  handle_message  a message from a peer            Depart      its incarnation has ended
//!  handle_timeout  a deadline expired               Refresh     re-sign the local record
//!                         |                         Event       node up, node down, ...
//!                         v                                      ^
//!                  [   Members   ] -- poll_output ---------------'
//!                         `---------- poll_timeout: when to call handle_timeout
//! ```
//!
//! Driver contract: `now` is the monotonic time since a fixed start. After each input the driver
//! empties `poll_output` and `poll_questioned`, and then calls `poll_timeout`. It answers each [`Output::Probe`] with
//! [`Members::handle_link_up`], [`Members::handle_dial_answered`] or
//! [`Members::handle_dial_failed`].
//!
//! # Claims
//!
//! A [`Claim`] states the [`Status`] of a member. It carries two numbers, which only that member
//! may raise:
//!
//! - The **incarnation** rises when the member starts, or leaves and rejoins. Everything that
//!   the previous incarnation registered is then deleted. It also rises when other nodes have
//!   forgotten a running member, which stays up on the rest (`forgotten.rs`).
//! - The **refutation number** (`refutation_seq`) rises when the member refutes a suspicion within
//!   one incarnation. It plays the role of SWIM's incarnation number. With a single number, a false
//!   suspicion would delete all registrations of the member.
//!
//! Claims are ordered by incarnation, then refutation number, then status (unreachable over
//! suspect over alive). A `Left` claim is final for its incarnation, whatever the refutation
//! number.
//!
//! The default status of a member is alive with refutation number 0. Only other claims, called
//! *exceptions*, are stored, and exchanged when two nodes sync.
//!
//! # Failure detection
//!
//! The design follows SWIM (Das, Gupta, Motivala 2002): suspicion before confirmation, refutation
//! by the suspect only, probes in shuffled round-robin order, and indirect probes. Unlike in SWIM,
//! the first sign of a failure is usually a link that times out. Below, `i` is the incarnation
//! and `r` the refutation number.
//!
//! 1. When a link fails, the node redials the peer. Without a new link after
//!    [`Config::redial_wait`] it broadcasts `suspect(i, r)`, at most once per `(i, r)`. A node
//!    with a working link to the suspect forwards the claim to it, but never refutes for it.
//! 2. A live suspect broadcasts `alive(i, r + 1)`. No store changes.
//! 3. Without a refutation within [`Members::suspect_timeout`], the node that raised the
//!    suspicion, or another whose own link or probe has failed,
//!    broadcasts `unreachable(i, r)`. Each node hides the member's entries, without deleting them,
//!    and emits one node-down event. The timeout grows with the logarithm of the cluster size and
//!    with the observed delay of refutations.
//! 4. Probing finds a member that failed together with all its neighbours. Once per
//!    `probe_period`, a node dials the next member to which it has no link. If the dial fails or
//!    has no answer within the link timeout, two helpers repeat it before the member is suspected.
//!    Probing speeds up after each failure, because failures are correlated. While no member
//!    changes it slows down: any group of members has a link to the others, whose failure restores
//!    the pace on all nodes.
//! 5. A member that returns from a partition receives `unreachable(i, r)` about itself,
//!    broadcasts `alive(i, r + 1)`, and is shown again everywhere.
//!
//! If a neighbour survives, all nodes know of a failure within the link timeout plus the suspect
//! timeout plus about a second. Otherwise it takes a few probe periods more. A node that freezes
//! for less than the link timeout is never reported, because a failed probe also waits for the
//! link timeout before it becomes a suspicion. A freeze of this node is not counted against others:
//! see [`Members::handle_pause`].
//!
//! # Records
//!
//! A node is a member if its signed record is known. The driver verifies the record and passes a
//! [`RecordSummary`]. The time to live starts when this node first sees that version of the record,
//! so clocks of different nodes are never compared. When a record expires its member becomes
//! unreachable, and is dropped after [`Config::drop_after`]. That time includes the
//! [`RecordAge`] that the record had on other nodes (`ages.rs`). `name_conflicts.rs` has the rules
//! for two keys with the same name.
//!
//! # Malicious members
//!
//! Members are authenticated, but claims are not signed. A member can therefore get another one
//! suspected, briefly hidden, or forced into a new incarnation. The damage is limited:
//!
//! - Claims are rate-limited per peer.
//! - Refutations, record renewals and new incarnations have minimum intervals.
//! - Claims about unknown nodes have a small buffer and are not forwarded.
//! - Implausibly high numbers are refused.
//!
//! A refused claim is counted against the peer that delivered it.
//!
//! # Memory
//!
//! With 16-byte ids, a member takes 48 bytes besides its [`RecordSummary`], and an exception 32
//! more. Including unused capacity and allocator overhead, 70 bytes per member were measured.
//! Clones share the chunks of the tables: a clone of a node with 10,000 members takes 6 kB.

#![forbid(unsafe_code)]

mod ages;
mod capacity;
mod claims;
mod closed_ports;
mod config;
mod departed;
mod directory;
mod early_claims;
mod exceptions;
mod forgotten;
mod local;
mod members;
mod message;
mod name_conflicts;
mod partition;
mod probe_order;
mod probe_slots;
mod probe_table;
mod probing;
mod queries;
mod rate_limit;
mod records;
mod sorted;
mod status;
mod summary;
mod suspicion;

pub use ages::RecordAge;
pub use config::Config;
pub use directory::Directory;
pub use members::Members;
pub use message::{
    ClaimOutcome, DownReason, Event, Message, Misbehaved, Output, RecordError, Stats, Violation,
};
pub use status::{Claim, MAX_REFUTATION_SEQ, Status};
pub use summary::{MAX_NAME, RecordSummary};
