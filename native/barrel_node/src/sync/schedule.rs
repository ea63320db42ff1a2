// SPDX-License-Identifier: Apache-2.0

//! Starts syncs: with new neighbours and replicas, after a loss, and when the period ends.

use std::time::Duration;

use rand::seq::IteratorRandom;
use rand::{Rng, RngExt};

use super::{Context, Syncs};
use crate::config::Config;
use crate::links::Links;
use crate::topic::Topic;
use crate::wire::SyncMessage;
use crate::{NodeId, Now};

/// The delay before a hole in a log is repaired by a sync. Longer than the tree's own repair,
/// whose first timeout is at most a second.
const REPAIR_DELAY: Duration = Duration::from_secs(2);

/// Concurrent first syncs of a map. One would be enough, but that replica may not answer.
const MAX_FIRST_SYNCS: usize = 3;

/// The timers of periodic syncs and repairs.
#[derive(Clone, Debug, Default)]
pub(super) struct Schedule {
    /// The time of the next periodic sync.
    sync_at: Duration,
    /// The time of the next sync that repairs missing operations.
    repair_at: Option<Duration>,
    /// Repair syncs since the logs last had no holes.
    repair_attempts: u32,
}

impl Schedule {
    pub(super) fn new(now: Now, config: &Config, rng: &mut impl Rng) -> Self {
        Self {
            sync_at: now.mono + with_jitter(config.sync_period, rng),
            ..Self::default()
        }
    }

    fn repair_by(&mut self, at: Duration) {
        self.repair_at = Some(self.repair_at.map_or(at, |known| known.min(at)));
    }
}

fn with_jitter(interval: Duration, rng: &mut impl Rng) -> Duration {
    interval * rng.random_range(75..=125) / 100
}

impl Syncs {
    /// When [`Self::handle_timeout`] is due.
    pub(crate) fn poll_timeout(&self, links: &Links) -> Duration {
        let others = [
            self.schedule.repair_at,
            self.catch_up_at(links),
            self.divergences.retry_at(),
            self.sparse.poll_timeout(),
            self.confirmations.review_at,
        ];
        others
            .into_iter()
            .flatten()
            .fold(self.schedule.sync_at, Duration::min)
    }

    /// Syncs with a newly announced replica if the map has not been synced yet, as happens when
    /// it was opened before the join.
    pub(crate) fn handle_new_replica(&mut self, cx: &mut Context, map: Topic, replica: NodeId) {
        self.sparse.handle_new_replica(cx.now.mono, map);
        self.track_replica(cx, map, replica);
        let should_sync =
            cx.stores.unsynced.contains(&map) && self.rounds.count_for(map) < MAX_FIRST_SYNCS;
        if should_sync && replica != cx.me {
            self.start_sync(cx, replica, map);
        }
    }

    /// Syncs all stores with a new neighbour. A sync updates both nodes, so only the one with the
    /// smaller id starts it.
    pub(crate) fn sync_with_neighbor(&mut self, cx: &mut Context, peer: NodeId) {
        if cx.me < peer {
            self.sync_all(cx, peer);
            self.sync_shared_maps(cx, peer);
        }
    }

    /// Syncs the maps that both nodes have open, except those already syncing with any node.
    pub(super) fn sync_shared_maps(&mut self, cx: &mut Context, peer: NodeId) {
        let maps = cx.stores.maps.keys().copied();
        let maps = maps
            .filter(|map| cx.stores.is_shared_with(*map, peer) && self.rounds.count_for(*map) == 0);
        for map in maps.collect::<Vec<_>>() {
            self.start_sync(cx, peer, map);
        }
    }

    /// Schedules a repair sync within 200 ms.
    pub(crate) fn repair_soon(&mut self, cx: &mut Context) {
        let jitter = Duration::from_millis(cx.rng.random_range(0..200));
        self.schedule.repair_by(cx.now.mono + jitter);
    }

    /// Schedules a repair sync with exponential backoff.
    pub(crate) fn repair_later(&mut self, cx: &mut Context) {
        let wait = REPAIR_DELAY.saturating_mul(1 << self.schedule.repair_attempts.min(8));
        self.schedule
            .repair_by(cx.now.mono + wait.min(cx.config.sync_period.max(REPAIR_DELAY)));
    }

    pub(crate) fn handle_timeout(&mut self, cx: &mut Context) {
        if cx.members.has_left() {
            // A node that has left has no sync partners.
            self.schedule.repair_at = None;
            self.schedule.sync_at = self
                .schedule
                .sync_at
                .max(cx.now.mono + cx.config.sync_period);
            return;
        }
        self.catch_up(cx);
        self.retry_divergent(cx);
        if self
            .confirmations
            .review_at
            .unwrap_or(self.schedule.sync_at)
            <= cx.now.mono
        {
            self.review_replicas(cx);
        }
        if self.schedule.sync_at <= cx.now.mono {
            self.schedule.sync_at = cx.now.mono + with_jitter(cx.config.sync_period, cx.rng);
            self.rounds.expire(cx.now.mono);
            self.divergences.retain_replicas(&cx.stores.replicas);
            self.partners.retain_members(cx.members);
            self.ungreeted
                .retain(|peer| cx.links.is_up(*peer) || cx.links.is_dialled(*peer));
            self.start_periodic_syncs(cx);
        }
        for peer in self.sparse.take_checks(cx) {
            self.compare_stores(cx, peer);
        }
        if self.schedule.repair_at.is_some_and(|at| at <= cx.now.mono) {
            self.schedule.repair_at = None;
            if let Some(peer) = cx.overlay.active().choose(cx.rng) {
                self.sync_all(cx, peer);
            }
            for map in cx.stores.take_incomplete() {
                self.repair_map(cx, map);
            }
            if cx.stores.has_holes() {
                // Back off, because the hole may be permanent.
                self.schedule.repair_attempts = self.schedule.repair_attempts.saturating_add(1);
                self.repair_later(cx);
            } else {
                self.schedule.repair_attempts = 0;
            }
        }
    }

    /// Syncs a map that lacks operations with a random replica, and with an unfinished one.
    fn repair_map(&mut self, cx: &mut Context, map: Topic) {
        let may_dial = cx.is_sparse(map);
        let mut replicas: Vec<_> = cx.stores.replicas.of(map).collect();
        replicas.retain(|peer| *peer != cx.me && (may_dial || cx.has_lasting_link(*peer)));
        let replica = replicas.into_iter().choose(cx.rng);
        for peer in replica.into_iter().chain(self.choose_unfinished(cx, map)) {
            self.start_sync(cx, peer, map);
        }
    }

    pub(crate) fn sync_all(&mut self, cx: &mut Context, peer: NodeId) {
        for topic in cx.stores.topics() {
            self.start_sync(cx, peer, topic);
        }
    }

    pub(crate) fn start_sync(&mut self, cx: &mut Context, peer: NodeId, topic: Topic) {
        if let Some(root) = cx.root(topic)
            && self.rounds.begin(cx.now.mono, peer, topic)
        {
            self.partners.on_round_begun(topic, peer);
            self.confirmations.on_round_begun(cx.now.mono, topic, peer);
            self.send_sync(cx, peer, SyncMessage::Root { topic, root });
        }
    }
}
