// SPDX-License-Identifier: Apache-2.0

//! Probes lost peers and seeds, and merges with other components.

use std::time::Duration;

use rand::RngExt;

use crate::active::{pick, sample};
use crate::message::{Component, Message};
use crate::output::Event;
use crate::request::Purpose;
use crate::routine::Period;
use crate::{HyParView, Peer};

/// Probability of a probe per period while the cluster size is unknown: that for 1,000 nodes.
const DEFAULT_PROBABILITY: (u32, u32) = (5, 100);

/// Maximum probability of a probe per period, reached in small clusters.
const MAX_PROBABILITY: (u32, u32) = (1, 4);

/// With this many lost peers, a quiet node probes as often as at the quick pace.
const NETSPLIT_LOSSES: u32 = 5;

/// Shuffle periods in which a component's id reaches all its nodes.
const SPREAD_PERIODS: u32 = 3;

/// Shuffle periods for which missing members are searched. Two components differ after five.
const SEARCH_PERIODS: u32 = 30;

impl<P: Peer> HyParView<P> {
    /// Probes with a probability that keeps the cluster-wide rate independent of the cluster size.
    /// A node without neighbours probes in every period.
    pub(crate) fn maybe_probe(&mut self, now: Duration) {
        let Some(config) = &self.config.lost_peers else {
            return;
        };
        if self.active.is_empty() {
            return self.probe_several(now);
        }
        let (probes, members) = (
            config.probes_per_period,
            u32::try_from(self.members).unwrap_or(u32::MAX),
        );
        let (numerator, denominator) = match members {
            0 => DEFAULT_PROBABILITY,
            _ if probes >= members / MAX_PROBABILITY.1 => MAX_PROBABILITY,
            _ => (probes, members),
        };
        if self.rng.random_ratio(numerator, denominator) {
            let candidates = self.probe_candidates();
            if self.period == Period::Quiet && !self.suggests_netsplit(candidates.len()) {
                return;
            }
            let peer = pick(&mut self.rng, candidates.into_iter());
            peer.into_iter().for_each(|peer| self.probe(now, peer));
        }
    }

    /// Decides at random. A single lost peer has died, or has no neighbour and probes by itself.
    fn suggests_netsplit(&mut self, lost: usize) -> bool {
        lost > 1 && (self.rng.random_range(1..NETSPLIT_LOSSES) as usize) < lost
    }

    /// Probes peers that have not failed, if the overlay may have split without a lost peer.
    ///
    /// - If a gateway loses its last neighbour in one of two sites, only a link to the gateway can
    ///   merge them again. The sign is that many members are missing.
    /// - Evictions and switches can remove the last links between two groups. The sign is that the
    ///   epoch stands still in one of them.
    pub(crate) fn search_other_components(&mut self, now: Duration) {
        let misses_members = self.track_missing_members();
        let Some(config) = &self.config.lost_peers else {
            return;
        };
        if !misses_members && !self.component_tracker.is_overdue() {
            return;
        }
        let members = u32::try_from(self.members).unwrap_or(u32::MAX).max(1);
        let probes = config.probes_per_period.min(members);
        if self.rng.random_ratio(probes, members) {
            let known = self.passive.peers().chain(self.sampler.peers());
            let candidates: Vec<P> = known.filter(|peer| !self.needs(*peer)).collect();
            let peer = pick(&mut self.rng, candidates.into_iter());
            peer.into_iter().for_each(|peer| self.probe(now, peer));
        }
    }

    /// Counts a period, and returns whether the cluster has recently shrunk by more than a quarter.
    fn track_missing_members(&mut self) -> bool {
        if self.search_periods == SEARCH_PERIODS {
            self.most_members = self.members;
        }
        if self.members >= self.most_members - self.most_members / 4 {
            self.search_periods = 0;
            return false;
        }
        self.search_periods += 1;
        true
    }

    /// Probes up to `dials_at_once` peers.
    pub(crate) fn probe_several(&mut self, now: Duration) {
        let several = self.config.dials_at_once.max(1);
        let candidates = self.probe_candidates();
        let peers = sample(&mut self.rng, candidates.into_iter(), several);
        peers.into_iter().for_each(|peer| self.probe(now, peer));
    }

    /// Lost peers and seeds that are not neighbours and have no pending request or probe.
    fn probe_candidates(&self) -> Vec<P> {
        let seeds = self.lost.seeds().filter(|seed| !self.lost.contains(*seed));
        seeds
            .filter(|seed| self.period == Period::Full || !self.lost.is_found(*seed))
            .chain(self.lost.peers())
            .filter(|peer| !self.active.contains(*peer))
            .filter(|peer| !self.requests.contains(*peer) && !self.probing.contains_key(peer))
            .collect()
    }

    fn probe(&mut self, now: Duration, peer: P) {
        self.stats.probes += 1;
        self.lost.mark_probed(peer);
        let until = now.saturating_add(self.config.neighbor_timeout);
        self.probing.insert(peer, until);
        let component = self.component();
        self.send(peer, Message::Probe { component });
    }

    pub(crate) fn handle_probe(&mut self, from: P) {
        let component = self.component();
        self.send(from, Message::ProbeReply { component });
        self.release(from);
    }

    /// Merges with a peer in another component. A peer in the same component is no longer lost.
    pub(crate) fn handle_probe_reply(
        &mut self,
        now: Duration,
        from: P,
        component: Option<Component<P>>,
    ) {
        if self.probing.remove(&from).is_none() {
            return;
        }
        let other_component =
            component.is_some_and(|theirs| self.component_tracker.differs(theirs));
        if self.active.contains(from) || self.requests.contains(from) {
            return;
        }
        if other_component {
            self.merge(now, from);
        } else {
            self.handle_found(now, from);
        }
        self.release(from);
        self.fill_active_view(now);
    }

    fn handle_found(&mut self, now: Duration, peer: P) {
        let was_lost = self.lost.contains(peer);
        self.lost.mark_found(peer);
        // Not for seeds: all nodes probe them, so they would end up in all passive views.
        if was_lost {
            self.add_to_passive(peer, peer);
            // After a partition, this restores links between its sides.
            self.start_switch(now, peer);
        }
    }

    /// Whether a refusal comes from another component. All views there may be full, so that no
    /// ordinary request can succeed. While nodes join, their component ids differ anyway.
    pub(crate) fn is_shut_out(&self, now: Duration, theirs: Option<Component<P>>) -> bool {
        let (Some(since), Some(theirs)) = (self.under_filled_since, theirs) else {
            return false;
        };
        let spread_time = self.config.shuffle_period.saturating_mul(SPREAD_PERIODS);
        now.saturating_sub(since) >= spread_time && self.component_tracker.differs(theirs)
    }

    /// Sends a forced request to a peer in another component. Further merges then pause until the
    /// component id has spread through both sides, because many at once would break up both.
    pub(crate) fn merge(&mut self, now: Duration, peer: P) {
        let Some(config) = &self.config.lost_peers else {
            return;
        };
        let pause = config.stale_after;
        let may_merge = self.merge_pause == 0 || self.active.is_empty();
        if may_merge && self.request(now, peer, Purpose::Merge) {
            self.merge_pause = pause;
            self.stats.merges += 1;
            self.emit(Event::Merging { with: peer });
        }
    }
}
