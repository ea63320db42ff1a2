// SPDX-License-Identifier: Apache-2.0

//! Counters and gauges for metrics.

use std::time::Duration;

/// Counters since the start. The fields from `eager` on are gauges.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Messages broadcast by this node.
    pub broadcasts: u64,
    /// Full messages sent.
    pub payload_sent: u64,
    /// Full messages received.
    pub payload_received: u64,
    /// Received messages that were duplicates.
    pub duplicates: u64,
    /// Received messages that the driver rejected.
    pub rejected: u64,
    /// IHAVEs sent.
    pub ihave_sent: u64,
    /// Ids in the IHAVEs sent.
    pub ihave_ids_sent: u64,
    /// Ids in the IHAVEs received.
    pub ihave_ids_received: u64,
    /// Received ids dropped because of a limit.
    pub ihave_ids_dropped: u64,
    /// GRAFTs sent.
    pub graft_sent: u64,
    /// Sent GRAFTs that timed out.
    pub graft_unanswered: u64,
    /// GRAFTs received.
    pub graft_received: u64,
    /// Received GRAFTs not answered because of a rate limit.
    pub graft_refused: u64,
    /// Received GRAFTs for a message that is not stored here.
    pub graft_unknown: u64,
    /// PRUNEs sent, after a duplicate or to shorten the tree.
    pub prune_sent: u64,
    /// PRUNEs received.
    pub prune_received: u64,
    /// Changes of an existing neighbour between eager and lazy.
    pub tree_changes: u64,
    /// Announced messages that no announcer supplied.
    pub lost: u64,
    /// Protocol violations: messages from non-neighbours and oversized IHAVEs.
    pub misbehaved: u64,
    /// Eager neighbours.
    pub eager: usize,
    /// Lazy neighbours.
    pub lazy: usize,
    /// Announced messages that have not arrived yet.
    pub pending: usize,
    /// Ids kept of recent messages.
    pub cached: usize,
    /// The current T1.
    pub t1: Duration,
}
