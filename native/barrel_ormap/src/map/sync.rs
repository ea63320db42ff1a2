// SPDX-License-Identifier: Apache-2.0

//! The requests that follow from a [comparison](super::compare) with a peer.
//!
//! The audit hash of a log also depends on other logs, whose operations replace its values. So it
//! is compared only with a peer that has applied exactly the same operations in all logs
//! ([`LwwMap::repairs`]). A difference then means that one replica has lost a value. For example,
//! a node may have sent a log without a replaced value, and died before sending the replacement.
//! The replica that lacks the value copies it from the other, unless the other may hold removed
//! values; see [`epoch`](super::epoch).

use std::collections::{BTreeMap, BTreeSet};

use crate::delta::LiveSet;
use crate::digest::{Summary, Want};
use crate::node_id::NodeId;

use super::entry::LogName;
use super::log::has_more;
use super::older::is_floor;
use super::{Comparison, LwwMap, Span};

/// The most peers in a full comparison. A replica that stays different from many needs only one.
const MAX_COMPARING: usize = 16;

/// The most logs that are offered to a peer. A peer that has fetched any begins a sync of its own.
const MAX_OFFERED: usize = 128;

/// The progress of repairs and full comparisons.
#[derive(Clone, Debug, Default)]
pub(super) struct Repairs {
    /// The logs whose repair has reached this operation, and goes on.
    progress: BTreeMap<LogName, u64>,
    /// Peers with which a full comparison has begun, until this replica has caught up with them.
    comparing: BTreeSet<NodeId>,
}

impl Repairs {
    pub(super) fn is_comparing(&self, peer: NodeId) -> bool {
        self.comparing.contains(&peer)
    }

    pub(super) fn advance(&mut self, name: LogName, set: &LiveSet) {
        if set.until < set.complete {
            self.progress.insert(name, set.until);
        } else {
            self.end(name);
        }
    }

    pub(super) fn end(&mut self, name: LogName) {
        self.progress.remove(&name);
    }
}

impl LwwMap {
    /// Returns the sum over all summaries. It is equal on replicas with the same operations and
    /// values.
    pub fn root(&self) -> u128 {
        self.logs.digest().root()
    }

    /// Returns the sums by the first byte of the writer.
    pub fn buckets(&self) -> &[u64; 256] {
        self.logs.digest().buckets()
    }

    /// Returns requests for what this replica lacks of some logs of a peer, and for the live sets
    /// that a reset with this peer needs.
    pub fn wants(&mut self, from: NodeId, summaries: &[Summary]) -> Vec<Want> {
        self.renew_resets();
        let mut wants = self.resets.requests(from);
        for theirs in summaries {
            if is_floor(theirs) {
                self.handle_floor(from, LogName::of(theirs));
            } else if self.lacks(theirs) {
                wants.push(self.request_rest(LogName::of(theirs)));
            }
        }
        self.finish_update();
        wants
    }

    /// Like [`LwwMap::wants`], for a finished comparison.
    pub fn wants_after(&mut self, found: &Comparison) -> Vec<Want> {
        let mut wants = self.wants(found.peer(), &found.behind);
        self.follow_closed_logs(found, &mut wants);
        self.finish_update();
        wants
    }

    /// Returns summaries of logs in which the peer is behind, for its [`LwwMap::wants`].
    pub fn offers(&self, found: &Comparison) -> Vec<Summary> {
        let mut offers = Vec::new();
        for ours in self.lacked_by_peer(found).take(MAX_OFFERED) {
            offers.push(ours);
            offers.extend(self.floors.summaries(Span::of_writer(ours.origin)));
        }
        offers
    }

    /// Iterates over the summaries of the logs of which the peer may lack operations.
    pub(super) fn lacked_by_peer(&self, found: &Comparison) -> impl Iterator<Item = Summary> {
        let different = found.behind.iter().chain(&found.ahead);
        different.filter_map(|theirs| {
            let ours = self.logs.summary(LogName::of(theirs));
            has_more(&ours, theirs).then_some(ours)
        })
    }

    /// Ends a sync in which the roots were equal.
    pub fn handle_equal_root(&mut self, peer: NodeId) {
        let found = self.begin_comparison(peer, self.buckets());
        let wants = self.repairs(&found);
        debug_assert!(wants.is_empty(), "equal roots, and repairs: {wants:?}");
    }

    /// Ends a sync that produced no wants. Returns requests for values that this replica may have
    /// lost, provided that both replicas have applied the same operations.
    pub fn repairs(&mut self, found: &Comparison) -> Vec<Want> {
        if found.is_cut() || found.behind.iter().any(|theirs| self.lacks(theirs)) {
            return Vec::new();
        }
        let peer = found.peer();
        self.adopt_floors(found);
        let mut wants = self.audit(found);
        // This node's own records, which `rejoin` merges, cannot confirm its values.
        let is_peer = peer != self.me().origin;
        if is_peer && *found.buckets == *self.buckets() {
            self.confirm_all(peer);
        } else if is_peer && self.epoch.may_hold_removed_values() {
            // The peer may know the removals although the audit could not compare the values.
            let may_know = self.epoch.may_be_informed_by(peer);
            let state = found.buckets.iter().copied().fold(0, u64::wrapping_add);
            if (may_know || !wants.is_empty()) && self.begin_final_reset(peer, state) {
                wants.extend(self.resets.requests(peer));
            } else if !wants.is_empty() {
                self.handle_equal_operations(peer, state);
            }
        }
        self.repairs.comparing.remove(&peer);
        self.handle_caught_up(peer);
        self.finish_update();
        wants
    }

    /// Asks for the logs whose live entries differ although the peer has applied the same.
    fn audit(&mut self, found: &Comparison) -> Vec<Want> {
        // An empty log that the peer has closed may be waiting for these repairs.
        let is_empty = |name: &LogName| self.logs.entries(*name).next().is_none();
        let has_same_operations = found.root == self.root()
            && found.has_all_operations()
            && self.lacked_by_peer(found).next().is_none()
            && found.closed.iter().all(is_empty);
        if !has_same_operations {
            return Vec::new();
        }
        self.stats.audit_mismatches += found.unequal.len() as u64;
        // The request lists the applied operations, so that the answer contains only the repair.
        let repair = |name: LogName| Want {
            repair: Some(self.repairs.progress.get(&name).copied().unwrap_or(0)),
            ..self.request_rest(name)
        };
        found.unequal.iter().map(LogName::of).map(repair).collect()
    }

    /// Builds a request for the operations of a log that are not applied here.
    fn request_rest(&self, name: LogName) -> Want {
        match self.logs.get(name) {
            Some(log) => Want {
                have: log.applied.cloud.iter().collect(),
                ..Want::after(name.origin, name.inc, log.applied.base)
            },
            None => Want::after(name.origin, name.inc, 0),
        }
    }

    /// Begins a full comparison with a peer from which syncs have left this replica different.
    ///
    /// Nothing that the peer has confirmed or repaired counts any longer, so the next syncs request
    /// its live sets and its values from the start. Its operations are accepted even if it has only
    /// partly caught up itself.
    pub fn begin_full_comparison(&mut self, peer: NodeId) {
        self.resets.discard(peer);
        self.repairs.progress.clear();
        if self.repairs.comparing.len() >= MAX_COMPARING {
            self.repairs.comparing.pop_first();
        }
        self.repairs.comparing.insert(peer);
        self.stats.full_comparisons += 1;
    }
}
