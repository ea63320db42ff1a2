// SPDX-License-Identifier: Apache-2.0

//! Counters for metrics.

/// Counters since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Messages ignored because their link had ended.
    pub stale: u64,
    /// Neighbour requests sent. Each needs a dial unless a link exists.
    pub requests: u64,
    /// Requests whose link failed or that timed out.
    pub failed_requests: u64,
    /// Requests that were refused.
    pub refused_requests: u64,
    /// Neighbours dropped to make room.
    pub evictions: u64,
    /// Forced evictions refused because of the eviction cap.
    pub cap_hits: u64,
    /// Joiners redirected by the anti-hub rule.
    pub declined_joins: u64,
    /// FORWARDJOIN messages handled.
    pub walk_steps: u64,
    /// Walks dropped because of the relay rate limit.
    pub walks_dropped: u64,
    /// Shuffles started.
    pub shuffles: u64,
    /// Shuffles answered.
    pub shuffles_answered: u64,
    /// Probes sent to lost peers and seeds.
    pub probes: u64,
    /// Requests sent to merge with another component.
    pub merges: u64,
    /// Switches started by this node.
    pub switches: u64,
    /// Switches started by this node that completed.
    pub switched: u64,
}
