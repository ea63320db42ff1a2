// SPDX-License-Identifier: Apache-2.0

//! Connects *islands*: groups of nodes whose only neighbours are each other.
//!
//! In the paper, only a node without any neighbour may force its way into a full view. With views
//! below the default size, evictions also leave several nodes alone together. So such nodes report
//! their view to their neighbours, and the smallest id of an island gets the same right.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::active::pick;
use crate::config::ACTIVE_SIZE;
use crate::request::Purpose;
use crate::{HyParView, Peer};

/// What a node knows of the overlay around its neighbours.
#[derive(Clone, Debug)]
pub(crate) struct Surroundings<P> {
    /// The active view that each neighbour has reported last.
    views: BTreeMap<P, Vec<P>>,
    /// Whether this node's view has changed since it reported that view.
    is_report_due: bool,
    /// The peers that this node has asked for its island in this period. They stay when the view
    /// changes, or a full node would evict one peer for another, and ask both in turn for ever.
    asked: BTreeSet<P>,
}

impl<P: Peer> Surroundings<P> {
    pub(crate) fn new() -> Self {
        Self {
            views: BTreeMap::new(),
            is_report_due: false,
            asked: BTreeSet::new(),
        }
    }

    /// Handles a peer that has entered or left the active view.
    pub(crate) fn handle_change(&mut self, neighbor: P) {
        self.views.remove(&neighbor);
        self.is_report_due = true;
    }

    /// An empty list is no report, because the view of a neighbour has at least this node.
    pub(crate) fn handle_report(&mut self, neighbor: P, view: Vec<P>) {
        if !view.is_empty() {
            self.views.insert(neighbor, view);
        }
    }

    pub(crate) fn forget_requests(&mut self) {
        self.asked.clear();
    }
}

impl<P: Peer> HyParView<P> {
    /// Runs after each input.
    pub(crate) fn prevent_island(&mut self, now: Duration) {
        if self.config.lost_peers.is_none() || self.target() >= ACTIVE_SIZE {
            return;
        }
        if std::mem::take(&mut self.surroundings.is_report_due) {
            self.report_view(now);
        }
        let is_asking = self.requests.iter().any(|request| request.urgent);
        if !is_asking && self.is_first_of_island() {
            self.request_for_island(now);
        }
    }

    fn report_view(&mut self, now: Duration) {
        let view: Vec<P> = self.active.peers().collect();
        for &neighbor in &view {
            let msg = self.one_hop_shuffle(neighbor, view.clone());
            self.relay(now, neighbor, msg);
        }
    }

    fn is_first_of_island(&self) -> bool {
        let is_inside = |peer: &P| *peer == self.me || self.active.contains(*peer);
        let has_closed_view = |neighbor: P| match self.surroundings.views.get(&neighbor) {
            Some(view) => view.iter().all(is_inside),
            None => false,
        };
        !self.active.is_empty()
            && self.active.len() + 1 < self.members
            && self.active.peers().all(|neighbor| self.me < neighbor)
            && self.active.peers().all(has_closed_view)
    }

    fn request_for_island(&mut self, now: Duration) {
        let known = self.passive.peers().chain(self.sampler.peers());
        let candidates: Vec<P> = known
            .filter(|peer| !self.needs(*peer) && !self.surroundings.asked.contains(peer))
            .collect();
        if let Some(peer) = pick(&mut self.rng, candidates.into_iter())
            && self.request(now, peer, Purpose::Merge)
        {
            self.surroundings.asked.insert(peer);
        }
    }
}
