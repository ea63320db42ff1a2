// SPDX-License-Identifier: Apache-2.0

//! Chooses the partners of a periodic sync.
//!
//! In each period a node compares its stores with a neighbour, and with a replica of each map. It
//! uses *lasting* links, which stay open anyway. It dials only a replica of a sparse map
//! (`sync/sparse.rs`), a replica with which a sync is unfinished, and rarely a random member.

use std::collections::BTreeSet;

use rand::RngExt;
use rand::seq::{IteratorRandom, SliceRandom};

use super::{Context, Syncs};
use crate::NodeId;
use crate::topic::Topic;

/// Failures can split the overlay into parts that no broadcast crosses. So after a change of the
/// members, one periodic sync in this many includes a random member.
const MEMBER_ODDS: u32 = 4;

/// The periods for which that lasts.
const PERIODS_AFTER_CHANGE: u32 = 8;

/// Afterwards only one of this many random members is dialled: one in an hour by default.
const QUIET_ODDS: u32 = 60;

/// Decides when to sync with a random member.
#[derive(Clone, Debug, Default)]
pub(super) struct RandomMembers {
    /// The number of all members, and of those that are up, at the last periodic sync.
    counts: (usize, usize),
    periods_left: u32,
}

impl RandomMembers {
    pub(super) fn restart(&mut self) {
        self.periods_left = PERIODS_AFTER_CHANGE;
    }

    fn choose(&mut self, cx: &mut Context) -> Option<NodeId> {
        self.periods_left = self.periods_left.saturating_sub(1);
        let counts = (cx.members.len(), cx.members.up());
        if counts != self.counts {
            self.counts = counts;
            self.restart();
        }
        if cx.overlay.is_routine_paused() || cx.rng.random_range(0..MEMBER_ODDS) != 0 {
            return None;
        }
        let members = cx.members.iter().map(|(id, _)| id);
        let member = members.filter(|id| *id != cx.me).choose(cx.rng)?;
        // A dial of an unreachable member can end a netsplit of any age.
        let is_needed = self.periods_left > 0 || !cx.members.is_up(member);
        let is_chosen = is_needed || cx.rng.random_range(0..QUIET_ODDS) == 0;
        let is_lingering = cx.links.is_up(member) && !cx.has_lasting_link(member);
        (is_chosen && !is_lingering).then_some(member)
    }
}

impl Context<'_> {
    /// Whether a peer has a link that stays open while it is idle.
    pub(super) fn has_lasting_link(&self, peer: NodeId) -> bool {
        let is_small = self.members.up() <= self.config.overlay.small_cluster_size;
        self.links
            .up(peer)
            .is_some_and(|up| up.neighbor || is_small && self.members.is_up(peer))
    }

    /// Chooses a random replica for each map, among all for `dialled` and among those with a lasting
    /// link for `linked`. One order serves all maps, so those with the same replicas get the same one.
    fn choose_replicas(&mut self, dialled: &[Topic], linked: &[Topic]) -> BTreeSet<NodeId> {
        let replicas = &self.stores.replicas;
        let mut candidates: BTreeSet<NodeId> = self.links.peers().collect();
        candidates.extend(dialled.iter().flat_map(|map| replicas.of(*map)));
        candidates.remove(&self.me);
        let mut order = Vec::from_iter(candidates);
        order.shuffle(self.rng);
        let first = |order: &[NodeId], map: &Topic| {
            order
                .iter()
                .copied()
                .find(|peer| replicas.contains(*map, *peer))
        };
        let mut chosen = BTreeSet::new();
        chosen.extend(dialled.iter().filter_map(|map| first(&order, map)));
        order.retain(|peer| self.has_lasting_link(*peer));
        chosen.extend(linked.iter().filter_map(|map| first(&order, map)));
        chosen
    }
}

impl Syncs {
    pub(super) fn start_periodic_syncs(&mut self, cx: &mut Context) {
        let maps: Vec<Topic> = cx.stores.maps.keys().copied().collect();
        let dialled = self.sparse.take_due(cx);
        let mut linked = maps.clone();
        linked.retain(|map| !dialled.contains(map));
        let mut peers = cx.choose_replicas(&dialled, &linked);
        peers.extend(cx.overlay.active().choose(cx.rng));
        peers.extend(self.random_members.choose(cx));
        peers.extend(self.sparse.take_repeats(cx));
        for map in maps {
            peers.extend(self.choose_unfinished(cx, map));
            // The wait for the next dial is no lag.
            if let Some(at) = self.synced_at.get_mut(&map)
                && self.sparse.is_settled(map, *at)
                && self.divergences.repeated(map).next().is_none()
            {
                *at = cx.now.mono;
            }
        }
        for peer in peers {
            self.compare_stores(cx, peer);
        }
    }

    /// Chooses a replica that this one has only partly caught up with, or that has stayed different.
    /// Only a sync with that replica ends either state.
    pub(super) fn choose_unfinished(&self, cx: &mut Context, map: Topic) -> Option<NodeId> {
        let partly = cx.stores.maps.get(&map)?.unfinished_peers();
        let peers = partly.chain(self.divergences.repeated(map));
        peers
            .filter(|peer| cx.stores.is_shared_with(map, *peer))
            .choose(cx.rng)
    }

    /// Records that a store has new operations, from this node or from another.
    pub(crate) fn handle_write(&mut self, cx: &mut Context, topic: Topic) {
        self.sparse.handle_write(cx, topic);
    }
}
