// SPDX-License-Identifier: Apache-2.0

//! The settings of a map.

use std::time::Duration;

use crate::audit::AuditKey;

/// How a conflict between a removal and a concurrent value is resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Mode {
    /// A removal is a write like any other: the greater stamp wins.
    #[default]
    LastWrite,
    /// A removal wins against the value that it observed, and against values with lower stamps. A
    /// later value that it did not observe stays. This is the observed-remove set (Shapiro,
    /// Preguica, Baquero and Zawirski 2011) on top of a register.
    ObservedRemove,
}

/// The settings of one map. They must be equal on all nodes, except for `prune_on_peer_down`,
/// `persist` and the budgets. The defaults are estimates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// How a conflict between a removal and a concurrent value is resolved.
    pub mode: Mode,
    /// How long a removal is remembered after it arrives. The default of an hour outlasts a restart
    /// or a failed switch.
    pub horizon: Duration,
    /// How long after a writer's departure its values are moved. The default is a day; until then
    /// the writer is likely to return.
    pub departed_after: Duration,
    /// Hides the values of writers that are not reachable, on this node.
    pub prune_on_peer_down: bool,
    /// Whether to track changed records for [`LwwMap::poll_record`](super::LwwMap::poll_record).
    pub persist: bool,
    /// Maximum number of values, including parked ones. The default is 300 MB at 300 bytes each.
    pub max_entries: usize,
    /// Maximum bytes of keys and values.
    pub max_bytes: usize,
    /// Maximum number of remembered removals. Beyond it the oldest are forgotten before the
    /// [`horizon`](Self::horizon). The default allows 280 per second for an hour.
    pub max_removals: usize,
    /// Maximum bytes of the keys of removals.
    pub max_removal_bytes: usize,
    /// Maximum number of parked entries. A node with a correct clock causes none.
    pub max_parked: usize,
    /// Maximum number of parked entries per log, so that one wrong clock cannot use up the total.
    pub max_parked_per_log: usize,
    /// Maximum number of logs. The default suits 16,384 members, most of which have one log.
    pub max_logs: usize,
    /// Logs of one writer above which it closes its empty logs. From half of this number on,
    /// the writer moves its old values to its current log. The hard limit is 16 times as high.
    pub max_logs_per_origin: usize,
    /// How long a surplus log with collected removals stays open after a peer had it too. Replicas
    /// that return from a partition learn of those removals from it. Four periodic syncs.
    pub close_after: Duration,
    /// The key of the audit hash.
    pub audit_key: AuditKey,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            mode: Mode::default(),
            horizon: Duration::from_secs(60 * 60),
            departed_after: Duration::from_secs(24 * 60 * 60),
            prune_on_peer_down: false,
            persist: false,
            max_entries: 1_000_000,
            max_bytes: 256 * 1024 * 1024,
            max_removals: 1_000_000,
            max_removal_bytes: 64 * 1024 * 1024,
            max_parked: 1024,
            max_parked_per_log: 64,
            max_logs: 32_768,
            max_logs_per_origin: 16,
            close_after: Duration::from_secs(60),
            audit_key: AuditKey::default(),
        }
    }
}
