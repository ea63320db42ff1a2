// SPDX-License-Identifier: Apache-2.0

//! Detects, repairs and reports replicas of a map that stay different although they sync.
//!
//! The initiator ends each round by comparing its logs with the peer's summaries. New writes cause
//! differences too, so only a [`Difference`] that successive rounds find unchanged counts. It leads
//! to a full comparison, and is reported if that does not remove it.
//!
//! A full comparison uses the messages of an ordinary sync. Its cause may be permanent, such as a
//! full map, so all but the first wait for a periodic sync, at intervals that double.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use barrel_ormap::map::Difference;

use super::limit::find_limit;
use super::{Context, Syncs};
use crate::NodeId;
use crate::stores::Replicas;
use crate::topic::Topic;

/// The most tracked replicas of one map. A replica that differs from more is itself the cause.
const MAX_REPLICAS: usize = 16;

/// The most differences kept per replica. One is enough to recognize a divergence.
const MAX_DIFFERENCES: usize = 64;

/// The rounds that must find a difference before a full comparison. A reset takes two.
const MIN_ROUNDS: u32 = 3;

/// The time from a difference to its first full comparison, in which the peer may finish its own
/// sync. An estimate.
const FIRST_COMPARISON: Duration = Duration::from_secs(3);

/// The shortest and the longest interval between full comparisons for one difference.
const MIN_INTERVAL: Duration = Duration::from_secs(30);
const MAX_INTERVAL: Duration = Duration::from_secs(3600);

/// The wait for the next round while this node is behind and has made no full comparison.
const RETRY: Duration = Duration::from_millis(1500);

/// Operations that rounds have not brought in this time, which includes a full comparison, cannot be
/// applied here.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// A divergence is reported when rounds have found it for this long: two periodic syncs.
const REPORT_AFTER: Duration = Duration::from_secs(30);

/// The differences that the last round with each replica has left, by map.
#[derive(Clone, Debug, Default)]
pub(crate) struct Divergences(BTreeMap<Topic, BTreeMap<NodeId, Divergence>>);

#[derive(Clone, Debug)]
struct Divergence {
    /// What every round from `since` to `checked_at` has found.
    differences: BTreeSet<Difference>,
    since: Duration,
    checked_at: Duration,
    rounds: u32,
    comparisons: u32,
    compare_at: Duration,
    retry_at: Option<Duration>,
}

impl Divergence {
    fn new(now: Duration, found: &BTreeSet<Difference>) -> Self {
        Self {
            differences: found.iter().copied().take(MAX_DIFFERENCES).collect(),
            since: now,
            checked_at: now,
            rounds: 1,
            comparisons: 0,
            compare_at: now + FIRST_COMPARISON,
            retry_at: None,
        }
    }

    /// Counts a round. Starts anew if none of the earlier differences is left.
    fn add_round(&mut self, now: Duration, found: &BTreeSet<Difference>) {
        self.differences.retain(|known| found.contains(known));
        self.checked_at = now;
        self.rounds = self.rounds.saturating_add(1);
        if self.differences.is_empty() {
            *self = Self::new(now, found);
        }
    }

    /// Returns whether a full comparison is due, and schedules the one after it.
    fn take_comparison(&mut self, now: Duration) -> bool {
        let is_due = self.rounds >= MIN_ROUNDS && self.compare_at <= now;
        if is_due {
            let interval = MIN_INTERVAL.saturating_mul(1 << self.comparisons.min(8));
            self.compare_at = now + interval.min(MAX_INTERVAL);
            self.comparisons = self.comparisons.saturating_add(1);
        }
        is_due
    }

    fn is_reported(&self) -> bool {
        self.comparisons > 0 && self.since + REPORT_AFTER <= self.checked_at
    }
}

impl Divergences {
    /// Records the differences that a round has left.
    fn add_round(
        &mut self,
        now: Duration,
        (map, peer): (Topic, NodeId),
        found: &BTreeSet<Difference>,
    ) -> &mut Divergence {
        let replicas = self.0.entry(map).or_default();
        if replicas.len() >= MAX_REPLICAS && !replicas.contains_key(&peer) {
            let weakest = replicas.iter();
            let weakest = weakest.min_by_key(|(_, one)| (one.rounds > 1, one.checked_at));
            if let Some(weakest) = weakest.map(|(replica, _)| *replica) {
                replicas.remove(&weakest);
            }
        }
        replicas
            .entry(peer)
            .and_modify(|known| known.add_round(now, found))
            .or_insert_with(|| Divergence::new(now, found))
    }

    /// Whether a round has found operations missing that have been missing for [`STUCK_AFTER`].
    fn is_stuck(
        &self,
        now: Duration,
        (map, peer): (Topic, NodeId),
        found: &BTreeSet<Difference>,
    ) -> bool {
        let known = self.0.get(&map).and_then(|replicas| replicas.get(&peer));
        known.is_some_and(|known| {
            let mut same = known.differences.intersection(found);
            known.rounds >= MIN_ROUNDS
                && known.since + STUCK_AFTER <= now
                && same.any(|one| matches!(one, Difference::Behind(..)))
        })
    }

    /// Forgets a replica that is equal to this one.
    pub(crate) fn remove(&mut self, map: Topic, peer: NodeId) {
        if let Some(replicas) = self.0.get_mut(&map) {
            replicas.remove(&peer);
        }
    }

    /// The replicas in which successive rounds have found the same difference.
    pub(super) fn repeated(&self, map: Topic) -> impl Iterator<Item = NodeId> {
        let replicas = self.0.get(&map).into_iter().flatten();
        replicas
            .filter(|(_, one)| one.rounds > 1)
            .map(|(peer, _)| *peer)
    }

    /// Forgets a map that is closed.
    pub(crate) fn drop_map(&mut self, map: Topic) {
        self.0.remove(&map);
    }

    /// Forgets the nodes that are unreachable or have closed the map.
    pub(crate) fn retain_replicas(&mut self, known: &Replicas) {
        for (map, replicas) in &mut self.0 {
            replicas.retain(|peer, _| known.contains(*map, *peer));
        }
    }

    /// When [`Syncs::retry_divergent`] is due.
    pub(crate) fn retry_at(&self) -> Option<Duration> {
        let all = self.0.values().flat_map(BTreeMap::values);
        all.filter_map(|divergence| divergence.retry_at).min()
    }
}

impl Syncs {
    /// Compares a map with the peer's summaries at the end of a round. Returns `false` if the round
    /// has none.
    pub(super) fn check_divergence(&mut self, cx: &mut Context, peer: NodeId, map: Topic) -> bool {
        let remote = self.rounds.comparison(peer, map);
        let (Some(remote), Some(store)) = (remote, cx.stores.maps.get_mut(&map)) else {
            return false;
        };
        let found = store.differences(remote);
        let is_behind = |one: &Difference| matches!(one, Difference::Behind(..));
        let is_behind = remote.is_cut() || found.iter().any(is_behind);
        let limit = find_limit(cx.now, store, cx.clock, cx.links);
        // A reset of many logs takes many rounds, during which the same operations are refused.
        let advances = self.rounds.has_new_data(peer, map) && limit.is_none();
        let is_stuck = !advances && self.divergences.is_stuck(cx.now.mono, (map, peer), &found);
        if !is_behind {
            self.partners.on_fetched(map, peer);
        } else if is_stuck {
            self.partners.on_stuck(map, peer, limit);
        }
        if found.is_empty() && is_behind {
            // The next round compares the remaining logs.
            return true;
        }
        if found.is_empty() {
            self.divergences.remove(map, peer);
            self.finish_source(cx, map, peer);
            self.mark_synced(cx, map);
            return true;
        }
        let divergence = self.divergences.add_round(cx.now.mono, (map, peer), &found);
        let is_first = divergence.comparisons == 0;
        if !self.rounds.has_new_data(peer, map) && divergence.take_comparison(cx.now.mono) {
            store.begin_full_comparison(peer);
            divergence.retry_at = is_first.then_some(cx.now.mono);
        } else {
            divergence.retry_at = (is_behind && is_first).then_some(cx.now.mono + RETRY);
        }
        // In a map that is being written, each round leaves differences, but other ones.
        if !is_behind && divergence.rounds == 1 {
            self.finish_source(cx, map, peer);
            self.mark_synced(cx, map);
        }
        true
    }

    /// Starts the rounds that follow up on a difference.
    pub(super) fn retry_divergent(&mut self, cx: &mut Context) {
        let mut due = Vec::new();
        for (map, replicas) in &mut self.divergences.0 {
            for (peer, divergence) in replicas {
                if divergence
                    .retry_at
                    .take_if(|at| *at <= cx.now.mono)
                    .is_some()
                {
                    due.push((*peer, *map));
                }
            }
        }
        for (peer, map) in due {
            self.start_sync(cx, peer, map);
        }
    }

    /// The peers whose divergence is to be reported, each with its duration.
    pub(crate) fn divergent_replicas(
        &self,
        map: Topic,
    ) -> impl Iterator<Item = (NodeId, Duration)> {
        let replicas = self.divergences.0.get(&map).into_iter().flatten();
        replicas
            .filter(|(_, one)| one.is_reported())
            .map(|(peer, one)| (*peer, one.checked_at.saturating_sub(one.since)))
    }
}
