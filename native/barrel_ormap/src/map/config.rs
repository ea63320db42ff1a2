// SPDX-License-Identifier: Apache-2.0

//! The settings of a map.

use std::time::Duration;

use crate::audit::AuditKey;

/// The settings of one map. They must be equal on all nodes, except for `prune_on_peer_down`,
/// the other flags and the budgets. The defaults are estimates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The least time for which a removal is remembered. The default of an hour outlasts a restart
    /// or a failed switch.
    pub horizon: Duration,
    /// Up to this age a removal also stays while another replica may lack it. With zero, the default,
    /// the other replicas are not tracked.
    pub max_hold: Duration,
    /// Shows only the values of writers that are reachable, on this node.
    pub prune_on_peer_down: bool,
    /// Whether to track changed records for [`LwwMap::poll_record`](super::LwwMap::poll_record).
    pub persist: bool,
    /// The real settings are not known yet, see [`Config::provisional`].
    pub is_provisional: bool,
    /// For the layer that syncs: a replica that begins empty also waits for unreachable replicas.
    pub awaits_keepers: bool,
    /// Maximum number of values, including parked ones. The default is 300 MB at 300 bytes each.
    pub max_entries: usize,
    /// Maximum bytes of keys and values.
    pub max_bytes: usize,
    /// Maximum number of remembered removals. Beyond it the oldest are forgotten, even before the
    /// [`horizon`](Self::horizon). The default allows 280 per second for an hour.
    pub max_removals: usize,
    /// Maximum bytes of the keys of removals.
    pub max_removal_bytes: usize,
    /// Maximum number of parked entries. A node with a correct clock causes none.
    pub max_parked: usize,
    /// Maximum number of parked entries per log, so that one wrong clock cannot use up the total.
    pub max_parked_per_log: usize,
    /// Maximum number of logs, which bounds the memory that peers can fill. The default is 160 MB of
    /// rows, or a thousand starts a day for ten years.
    pub max_logs: usize,
    /// The key of the audit hash.
    pub audit_key: AuditKey,
}

impl Config {
    /// The usual [`max_hold`](Self::max_hold), which outlasts a cut over a long weekend.
    pub const WEEK: Duration = Duration::from_hours(7 * 24);
}

impl Default for Config {
    fn default() -> Self {
        Self {
            horizon: Duration::from_secs(60 * 60),
            max_hold: Duration::ZERO,
            prune_on_peer_down: false,
            persist: false,
            is_provisional: false,
            awaits_keepers: false,
            max_entries: 1_000_000,
            max_bytes: 256 * 1024 * 1024,
            max_removals: 1_000_000,
            max_removal_bytes: 64 * 1024 * 1024,
            max_parked: 1024,
            max_parked_per_log: 64,
            max_logs: 4_000_000,
            audit_key: AuditKey::default(),
        }
    }
}
