// SPDX-License-Identifier: Apache-2.0

//! Decides when to dial a replica of a sparse map.
//!
//! A map is *sparse* if some member does not keep it, and this node has no lasting link to some
//! replica. The links may then not connect all replicas, although each has a link to another one.
//!
//! ```text
//!            no change for two periods
//!   active  --------------------------->  quiet
//!           <---------------------------
//!            a write: check both adjacent replicas at once
//! ```
//!
//! An active map is synced with a random replica in each period, and a quiet one ever more rarely.
//! So a replica that misses a write to a quiet map would not fetch it soon. But the replicas form a
//! ring in the order of their ids, and each that gets the write checks the two *adjacent* ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use barrel_base::Pace;
use rand::RngExt;

use super::Context;
use crate::NodeId;
use crate::topic::Topic;

/// The longest interval between dials, in periods: 20 minutes by default.
const SLOWDOWN: u32 = 80;

/// The milliseconds from a write to the check of the adjacent replicas. The broadcast has mostly
/// arrived by then, and two replicas that check each other use one link.
const CHECK_DELAY_MS: std::ops::Range<u64> = 300..1300;

/// The periodic syncs that repeat an unfinished check. The replica may be impossible to dial.
const CHECK_REPEATS: u8 = 3;

/// The pace of the dials for each open map.
#[derive(Clone, Debug, Default)]
pub(super) struct SparseMaps {
    maps: BTreeMap<Topic, Dials>,
    /// The maps at the longest interval take turns, so that their number adds no dials.
    next_turn_at: Duration,
}

#[derive(Clone, Debug, Default)]
struct Dials {
    pace: Pace,
    /// The sum of the ids of the replicas at the last periodic sync.
    replicas: u128,
    /// When a random replica was last chosen, or none was needed.
    chosen_at: Duration,
    check_at: Option<Duration>,
    /// The adjacent replicas whose check has not ended, each with the repetitions that are left.
    unchecked: BTreeMap<NodeId, u8>,
}

impl Context<'_> {
    pub(super) fn is_sparse(&self, map: Topic) -> bool {
        let others = || self.stores.replicas.of(map).filter(|id| *id != self.me);
        let is_linked = |peer| self.has_lasting_link(peer);
        let is_everywhere = self.config.directory && others().count() + 1 >= self.members.up();
        if is_everywhere && others().any(is_linked) {
            // The overlay connects all members.
            return false;
        }
        !others().all(is_linked)
    }

    fn adjacent_replicas(&self, map: Topic) -> impl Iterator<Item = NodeId> {
        let replicas = || self.stores.replicas.of(map);
        let higher = replicas().filter(|id| *id > self.me);
        let mut ring = higher.chain(replicas().filter(|id| *id < self.me));
        [ring.next(), ring.last()].into_iter().flatten()
    }
}

impl SparseMaps {
    /// Records that a map has new operations, from this node or from another.
    pub(super) fn handle_write(&mut self, cx: &mut Context, map: Topic) {
        let (now, period) = (cx.now.mono, cx.config.sync_period);
        let Some(dials) = self.maps.get_mut(&map) else {
            return;
        };
        if dials.pace.interval(now, period, SLOWDOWN) > period && cx.is_sparse(map) {
            let delay = Duration::from_millis(cx.rng.random_range(CHECK_DELAY_MS));
            dials.check_at = Some(now + delay);
        }
        dials.pace.restart(now);
    }

    /// A replica that returns between two periodic syncs leaves the sum of the ids unchanged.
    pub(super) fn handle_new_replica(&mut self, now: Duration, map: Topic) {
        if let Some(dials) = self.maps.get_mut(&map) {
            dials.pace.restart(now);
        }
    }

    pub(super) fn handle_synced(&mut self, map: Topic, peer: NodeId) {
        if let Some(dials) = self.maps.get_mut(&map) {
            dials.unchecked.remove(&peer);
        }
    }

    pub(super) fn drop_map(&mut self, map: Topic) {
        self.maps.remove(&map);
    }

    /// When [`Self::take_checks`] is due.
    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        self.maps.values().filter_map(|dials| dials.check_at).min()
    }

    /// Returns the adjacent replicas whose check is due.
    pub(super) fn take_checks(&mut self, cx: &Context) -> BTreeSet<NodeId> {
        let mut peers = BTreeSet::new();
        for (map, dials) in &mut self.maps {
            if dials.check_at.take_if(|at| *at <= cx.now.mono).is_some() {
                let adjacent = cx.adjacent_replicas(*map);
                dials.unchecked = adjacent.map(|peer| (peer, CHECK_REPEATS)).collect();
                peers.extend(dials.unchecked.keys());
            }
        }
        peers
    }

    /// Returns the adjacent replicas whose check this periodic sync repeats.
    pub(super) fn take_repeats(&mut self, cx: &Context) -> BTreeSet<NodeId> {
        let mut peers = BTreeSet::new();
        for (map, dials) in &mut self.maps {
            dials
                .unchecked
                .retain(|peer, left| *left > 0 && cx.stores.is_shared_with(*map, *peer));
            for (peer, left) in &mut dials.unchecked {
                *left -= 1;
                peers.insert(*peer);
            }
        }
        peers
    }

    /// Returns the maps for which this periodic sync chooses among all replicas, linked or not.
    pub(super) fn take_due(&mut self, cx: &Context) -> Vec<Topic> {
        let (now, period) = (cx.now.mono, cx.config.sync_period);
        let longest = period.saturating_mul(SLOWDOWN);
        let (mut due, mut waiting) = (Vec::new(), Vec::new());
        for (map, store) in &cx.stores.maps {
            let dials = self.maps.entry(*map).or_default();
            let ids = cx
                .stores
                .replicas
                .of(*map)
                .map(|id| u128::from_be_bytes(id.0));
            let replicas = ids.fold(0, u128::wrapping_add);
            let lacks_entries = cx.stores.unsynced.contains(map) || store.limit().is_some();
            if replicas != dials.replicas || lacks_entries {
                dials.replicas = replicas;
                dials.pace.restart(now);
            }
            let interval = dials.pace.interval(now, period, SLOWDOWN);
            if !cx.is_sparse(*map) {
                dials.chosen_at = now;
            } else if dials.chosen_at + interval > now + period {
                // The next periodic sync is early enough.
            } else if interval < longest {
                dials.chosen_at = now;
                due.push(*map);
            } else {
                waiting.push((dials.chosen_at, *map));
            }
        }
        if self.next_turn_at <= now
            && let Some((_, map)) = waiting.into_iter().min()
        {
            self.next_turn_at = now + longest;
            self.maps.entry(map).or_default().chosen_at = now;
            due.push(map);
        }
        due
    }

    /// Whether a map that was last equal to a peer's at `synced_at` has needed no dial since.
    pub(super) fn is_settled(&self, map: Topic, synced_at: Duration) -> bool {
        self.maps
            .get(&map)
            .is_some_and(|dials| dials.chosen_at <= synced_at)
    }
}
