// SPDX-License-Identifier: Apache-2.0

//! Whether peers can rely on the live sets of this replica.
//!
//! ```text
//!          takes over collected removals             a horizon passes
//!   sure  ------------------------------>  unsure  ------------------>  unconfirmed
//!    ^                                       |                              |
//!    +------ has caught up with that peer ---+---- a peer confirms all -----+
//! ```
//!
//! An *unsure* replica advertises epoch 0: it has applied operations, but not yet all their removals.
//! A third node or its own file can still give it a value that one of those removals removed. In an
//! audit that value looks like one that the peer has lost. So only a sure replica sends repairs.
//!
//! Peers refuse the collected removals of an unsure replica, and fetch them from a better informed
//! one. There may be none, or two replicas may each have partly caught up with the other. So in a
//! [full comparison](super::LwwMap::begin_full_comparison) a replica accepts epoch 0. It cannot tell
//! whose removals it has taken over, and stays unsure for the rest of the peer's horizon.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::hlc::Now;
use crate::node_id::NodeId;

use super::entry::millis;

/// The most peers in `Epoch::unsure`. A replica catches up with few peers at a time.
const MAX_UNSURE: usize = 64;

#[derive(Clone, Debug, Default)]
pub(super) struct Epoch {
    horizon: Duration,
    /// See [`Collected`](super::Collected::epoch).
    number: u64,
    /// The peers with which this replica has yet to catch up, each with the end of its horizon. The
    /// replica's own id stands for unknown peers.
    unsure: BTreeMap<NodeId, Duration>,
    /// An entry of `unsure` was dropped without a confirmation.
    is_unconfirmed: bool,
    has_changed: bool,
}

impl Epoch {
    pub(super) fn new(horizon: Duration, number: u64) -> Self {
        Self {
            horizon,
            number,
            ..Self::default()
        }
    }

    pub(super) fn set_horizon(&mut self, horizon: Duration) {
        for until in self.unsure.values_mut() {
            *until = until.saturating_add(horizon).saturating_sub(self.horizon);
        }
        self.horizon = horizon;
    }

    pub(super) fn is_unset(&self) -> bool {
        self.number == 0
    }

    /// Changes the epoch, which invalidates this replica's confirmations at its peers. Using the wall
    /// clock keeps epochs distinct if the replica is restored from older records.
    pub(super) fn raise(&mut self, now: Now) {
        self.number = now.wall_ms.max(self.number.saturating_add(1));
        self.has_changed = true;
    }

    /// The incarnation goes into the bits above the wall clock, so that a replica that restarts from
    /// older records does not repeat an epoch even if its clock was set back.
    pub(super) fn advertised(&self, inc: u64) -> u64 {
        if self.unsure.is_empty() && self.number > 0 {
            self.number | (inc % 128) << 42
        } else {
            0
        }
    }

    pub(super) fn stored(&self) -> u64 {
        if self.may_hold_removed_values() {
            0
        } else {
            self.number
        }
    }

    /// Returns whether [`Epoch::stored`] or the age may have changed since the last call.
    pub(super) fn take_change(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Returns true if this replica may hold a value although it has applied the removal of it.
    pub(super) fn may_hold_removed_values(&self) -> bool {
        !self.unsure.is_empty() || self.is_unconfirmed
    }

    pub(super) fn is_unsure_of(&self, peer: NodeId) -> bool {
        self.unsure.contains_key(&peer)
    }

    pub(super) fn may_be_informed_by(&self, peer: NodeId) -> bool {
        self.is_unconfirmed || self.is_unsure_of(peer)
    }

    pub(super) fn unsure_peers(&self) -> impl Iterator<Item = NodeId> {
        self.unsure.keys().copied()
    }

    /// The time since the last reason to be unsure, or 0 if there is none.
    pub(super) fn unsure_ms(&self, now: Now) -> u64 {
        let Some(until) = self.unsure.values().max() else {
            return 0;
        };
        millis(self.horizon.saturating_sub(until.saturating_sub(now.mono)))
    }

    /// Records that this replica has taken over collected removals from `peer`.
    pub(super) fn mark_unsure(&mut self, now: Now, peer: NodeId) {
        self.continue_unsure(now, peer, 0);
    }

    /// Like [`Epoch::mark_unsure`], for a reason that is `age_ms` old.
    pub(super) fn continue_unsure(&mut self, now: Now, peer: NodeId, age_ms: u64) {
        if self.unsure.len() >= MAX_UNSURE && !self.is_unsure_of(peer) {
            self.unsure.pop_first();
            self.is_unconfirmed = true;
        }
        let left = self.horizon.saturating_sub(Duration::from_millis(age_ms));
        let until = self.unsure.entry(peer).or_default();
        *until = now.mono.saturating_add(left).max(*until);
        self.has_changed = true;
    }

    pub(super) fn handle_caught_up(&mut self, peer: NodeId) {
        self.has_changed |= self.unsure.remove(&peer).is_some();
    }

    /// Called when a peer has confirmed all values.
    pub(super) fn handle_confirmed(&mut self) {
        self.has_changed |= std::mem::take(&mut self.is_unconfirmed);
    }

    /// Makes the live sets count, for a sync with this node's own records. Returns the state before.
    pub(super) fn suspend_unsure(&mut self) -> Self {
        let before = self.clone();
        self.unsure.clear();
        before
    }

    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        self.unsure.values().min().copied()
    }

    pub(super) fn handle_timeout(&mut self, now: Now) {
        let before = self.unsure.len();
        self.unsure.retain(|_, until| *until > now.mono);
        self.is_unconfirmed |= self.unsure.len() < before;
    }
}
