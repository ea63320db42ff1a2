// SPDX-License-Identifier: Apache-2.0

//! Schedules syncs and handles their messages. [`crate::sync`] shows the protocol.

use std::time::Duration;

use barrel_members::{ClaimOutcome, MAX_REFUTATION_SEQ};
use barrel_ormap::map::{Ages, WholeBuckets};
use barrel_ormap::{LwwMap, Summary, Want};
use bytes::Bytes;
use rand::RngExt;
use rand::seq::IteratorRandom;

use crate::event::{Event, Violation};
use crate::node::Node;
use crate::pump::{claim_id, piece_id};
use crate::queue::Class;
use crate::stores::{Arrival, Piece, PieceError};
use crate::sync::{MAX_CLAIMS, MAX_SUMMARIES, SyncMessage, batch_wants};
use crate::topic::Topic;
use crate::wire::{self, Frame};
use crate::{NodeId, Now};

/// The delay before a hole in a log is repaired by a sync. Longer than the tree's own repair,
/// whose first timeout is at most a second.
const REPAIR_DELAY: Duration = Duration::from_secs(2);

/// One periodic sync in this many uses a random member instead of a neighbour, so that distant
/// parts of the overlay converge without many hops.
const RANDOM_PARTNER_ODDS: u32 = 4;

impl Node {
    /// Syncs all stores with a new neighbour. A sync updates both nodes, so only the one with the
    /// smaller id starts it.
    pub(crate) fn sync_with_neighbor(&mut self, now: Now, peer: NodeId) {
        if self.id() < peer {
            self.sync_all(now, peer);
            self.sync_shared_maps(now, peer);
        }
    }

    /// Syncs the maps that both nodes have open, except those already syncing with any node.
    fn sync_shared_maps(&mut self, now: Now, peer: NodeId) {
        let maps = self.stores.maps.keys().copied();
        let maps =
            maps.filter(|map| self.is_shared_with(*map, peer) && self.rounds.count_for(*map) == 0);
        for map in maps.collect::<Vec<_>>() {
            self.start_sync(now, peer, map);
        }
    }

    /// Schedules a repair sync within 200 ms.
    pub(crate) fn repair_soon(&mut self, now: Now) {
        let jitter = Duration::from_millis(self.rng.random_range(0..200));
        self.schedule_repair(now.mono + jitter);
    }

    /// Schedules a repair sync with exponential backoff.
    pub(crate) fn repair_later(&mut self, now: Now) {
        let wait = REPAIR_DELAY.saturating_mul(1 << self.repair_attempts.min(8));
        self.schedule_repair(now.mono + wait.min(self.config.sync_period.max(REPAIR_DELAY)));
    }

    fn schedule_repair(&mut self, at: Duration) {
        self.repair_at = Some(self.repair_at.map_or(at, |known| known.min(at)));
    }

    pub(crate) fn sync_when_due(&mut self, now: Now) {
        if self.members.has_left() {
            // A node that has left has no sync partners.
            self.repair_at = None;
            self.sync_at = self.sync_at.max(now.mono + self.config.sync_period);
            return;
        }
        self.catch_up(now);
        self.retry_divergent(now);
        if self.sync_at <= now.mono {
            self.sync_at = self.next_sync_at(now.mono);
            self.rounds.expire(now.mono);
            self.divergences.retain_replicas(&self.stores.replicas);
            self.partners.retain_members(&self.members);
            if let Some(peer) = self.partner() {
                self.sync_all(now, peer);
            }
            for map in self.stores.maps.keys().copied().collect::<Vec<_>>() {
                self.sync_with_replica(now, map);
            }
        }
        if self.repair_at.is_some_and(|at| at <= now.mono) {
            self.repair_at = None;
            if let Some(peer) = self.overlay.active().choose(&mut self.rng) {
                self.sync_all(now, peer);
            }
            for map in self.stores.take_incomplete() {
                self.sync_with_replica(now, map);
            }
            if self.stores.has_holes() {
                // Back off, because the hole may be permanent.
                self.repair_attempts = self.repair_attempts.saturating_add(1);
                self.repair_later(now);
            } else {
                self.repair_attempts = 0;
            }
        }
    }

    /// Syncs a map with a random replica, and with one that it has only partly caught up with.
    fn sync_with_replica(&mut self, now: Now, map: Topic) {
        let me = self.id();
        if let Some(replica) = self.stores.replicas.partner(map, me, &mut self.rng) {
            self.start_sync(now, replica, map);
        }
        let store = self.stores.maps.get(&map).into_iter();
        let unfinished = store.flat_map(LwwMap::unfinished_peers);
        let unfinished: Vec<_> = unfinished
            .filter(|peer| self.is_shared_with(map, *peer))
            .collect();
        if let Some(replica) = unfinished.into_iter().choose(&mut self.rng) {
            self.start_sync(now, replica, map);
        }
    }

    pub(crate) fn next_sync_at(&mut self, now: Duration) -> Duration {
        now + self.config.sync_period * self.rng.random_range(75..=125) / 100
    }

    fn partner(&mut self) -> Option<NodeId> {
        if self.rng.random_range(0..RANDOM_PARTNER_ODDS) == 0 {
            let others = self
                .members
                .iter()
                .map(|(id, _)| id)
                .filter(|id| *id != self.record.id());
            if let Some(member) = others.choose(&mut self.rng) {
                return Some(member);
            }
        }
        self.overlay.active().choose(&mut self.rng)
    }

    pub(crate) fn sync_all(&mut self, now: Now, peer: NodeId) {
        for topic in self.stores.topics() {
            self.start_sync(now, peer, topic);
        }
    }

    pub(crate) fn start_sync(&mut self, now: Now, peer: NodeId, topic: Topic) {
        if let Some(root) = self.root(topic)
            && self.rounds.begin(now.mono, peer, topic)
        {
            self.partners.on_round_begun(topic, peer);
            self.send_sync(now, peer, SyncMessage::Root { topic, root });
        }
    }

    fn root(&self, topic: Topic) -> Option<u128> {
        if topic == Topic::CLAIMS {
            Some(self.members.digest())
        } else {
            self.stores.root(topic)
        }
    }

    pub(crate) fn on_sync(&mut self, now: Now, peer: NodeId, msg: SyncMessage) {
        if let Some(store) = self.stores.maps.get_mut(&msg.topic()) {
            store.set_time(now, &self.clock);
        }
        match msg {
            SyncMessage::Root { topic, root } => {
                self.on_root(now, peer, topic, root);
                // A peer without `backlog.rs` does not sync the maps after its queue has overflowed.
                if topic == Topic::REGISTRY {
                    self.sync_shared_maps(now, peer);
                }
            }
            SyncMessage::Equal { topic } => {
                self.partners.on_equal(topic, peer);
                self.rounds.end(peer, topic);
                self.on_equal_root(now, peer, topic);
                self.on_sync_finished(now, peer, topic, false);
            }
            SyncMessage::Buckets { topic, buckets } => self.on_buckets(now, peer, topic, &buckets),
            SyncMessage::Questions {
                topic,
                request,
                questions,
            } => self.on_questions(now, peer, topic, request, &questions),
            SyncMessage::Page {
                topic,
                request,
                page,
            } => self.on_page(now, peer, topic, request, page),
            SyncMessage::Summaries {
                topic,
                answer: true,
                last,
                summaries,
                ..
            } if topic.is_map() => self.on_map_answer(now, peer, topic, &summaries, last),
            SyncMessage::Summaries {
                topic,
                answer,
                last,
                buckets,
                mut summaries,
            } => {
                if topic == Topic::REGISTRY {
                    self.skip_oversized_logs(now, peer, &mut summaries);
                }
                self.on_summaries(now, peer, topic, &summaries, answer && last);
                if last && !self.rounds.is_wanting(peer, topic) {
                    if answer && topic == Topic::REGISTRY {
                        // The roots stay different while only one of the nodes keeps a hidden log.
                        self.mark_synced(now, topic);
                    }
                    self.on_sync_finished(now, peer, topic, false);
                }
                if !answer && !buckets.is_empty() {
                    self.send_summaries(now, peer, topic, true, &buckets);
                }
            }
            SyncMessage::Wants { topic, wants } => {
                if topic == Topic::DIRECTORY {
                    self.send_wanted_ages(now, peer, &wants);
                }
                if self.stores.root(topic).is_some() {
                    self.rounds.serve(peer, topic, wants);
                    if let Some(link) = self.links.mark_ready(peer) {
                        self.outputs.push_back(crate::event::Output::Ready(link));
                    }
                }
            }
            SyncMessage::Chunk { topic, piece } => self.on_chunk(now, peer, topic, piece),
            SyncMessage::Done { topic } => {
                match self.rounds.take_postponed(now.mono, peer, topic) {
                    Some(wants) => self.send_sync(now, peer, SyncMessage::Wants { topic, wants }),
                    None => self.finish_round(now, peer, topic),
                }
            }
            SyncMessage::Claims { answer, claims } => self.on_claims(now, peer, answer, claims),
        }
    }

    fn on_buckets(&mut self, now: Now, peer: NodeId, topic: Topic, theirs: &[u64; 256]) {
        if !self.rounds.extend_timeout(now.mono, peer, topic) {
            return;
        }
        if topic.is_map() {
            return self.on_map_buckets(now, peer, topic, theirs);
        }
        let different = self.stores.different_buckets(topic, theirs);
        if different.is_empty() {
            // A write in transit made the roots differ. The peer would not answer.
            self.on_sync(now, peer, SyncMessage::Equal { topic });
        } else {
            self.send_summaries(now, peer, topic, false, &different);
        }
    }

    /// Ends a round, and begins the next if it has brought new data.
    pub(super) fn finish_round(&mut self, now: Now, peer: NodeId, topic: Topic) {
        let is_compared = self.check_divergence(now, peer, topic);
        let is_bulk = self.rounds.is_bulk(peer, topic);
        let is_new = self.rounds.end(peer, topic);
        if is_new {
            self.start_sync(now, peer, topic);
            if is_bulk {
                self.rounds.mark_continued(peer, topic);
            }
        } else if !topic.is_map() {
            self.mark_synced(now, topic);
        } else if !is_compared {
            // Without the peer's summaries, the replicas are not known to be equal.
            self.mark_map_ready(topic);
        }
        self.on_sync_finished(now, peer, topic, is_new);
    }

    fn on_equal_root(&mut self, now: Now, peer: NodeId, topic: Topic) {
        self.stores.on_equal_root(topic, peer);
        self.divergences.remove(topic, peer);
        self.finish_source(topic, peer);
        self.mark_synced(now, topic);
    }

    /// Records that a store equals a peer's. After the initial sync, data from a sync is probably
    /// new to the neighbours too, so `on_chunk` announces it.
    pub(super) fn mark_synced(&mut self, now: Now, topic: Topic) {
        // The peer may have named a store that is not open here.
        if self.stores.root(topic).is_some() {
            self.synced_at.insert(topic, now.mono);
        }
        let first = if self.config.directory {
            Topic::DIRECTORY
        } else {
            Topic::REGISTRY
        };
        self.initial_sync_done |= topic == first;
        if topic == Topic::REGISTRY && !std::mem::replace(&mut self.services_complete, true) {
            self.emit(Event::ServicesComplete);
        }
        self.stores.unsynced.remove(&topic);
        self.mark_map_ready(topic);
    }

    /// For each store, the time since it was last found equal to a peer's.
    pub fn sync_lags(&self, now: Now) -> impl Iterator<Item = (Topic, Duration)> {
        let synced_at = self.synced_at.iter();
        synced_at.map(move |(topic, at)| (*topic, now.mono.saturating_sub(*at)))
    }

    fn on_root(&mut self, now: Now, peer: NodeId, topic: Topic, theirs: u128) {
        match self.root(topic) {
            // The store is not open here. `Equal` would confirm the peer's values of a map.
            None if topic.is_map() => self.send_sync(now, peer, SyncMessage::Done { topic }),
            None => self.send_sync(now, peer, SyncMessage::Equal { topic }),
            Some(ours) if ours == theirs => {
                self.on_equal_root(now, peer, topic);
                self.send_sync(now, peer, SyncMessage::Equal { topic });
                self.on_sync_finished(now, peer, topic, false);
            }
            Some(_) if topic == Topic::CLAIMS => self.send_claims(now, peer, false),
            Some(_) => {
                if let Some(buckets) = self.stores.buckets(topic) {
                    self.send_sync(now, peer, SyncMessage::Buckets { topic, buckets });
                }
            }
        }
    }

    fn on_summaries(
        &mut self,
        now: Now,
        peer: NodeId,
        topic: Topic,
        theirs: &[Summary],
        last: bool,
    ) {
        let wants = self.stores.wants(topic, peer, theirs);
        while let Some(want) = self.stores.poll_repair(topic) {
            let origin = want.origin;
            self.rounds.start_fetch(now.mono, origin, topic);
            self.send_sync(
                now,
                origin,
                SyncMessage::Wants {
                    topic,
                    wants: vec![want],
                },
            );
            if let Some(up) = self.links.up_mut(origin) {
                up.asked = true;
            }
        }
        if !wants.is_empty() {
            self.send_wants(now, peer, topic, wants);
        } else if last && !self.rounds.is_wanting(peer, topic) {
            self.rounds.end(peer, topic);
        }
    }

    /// If another peer is already sending this map, ends the round and syncs again afterwards.
    pub(super) fn defer_to_other_fetch(&mut self, now: Now, peer: NodeId, topic: Topic) -> bool {
        let is_fetching = self.rounds.fetched_until(peer, topic) > Some(now.mono);
        if is_fetching {
            self.rounds.end(peer, topic);
            self.defer_sync(peer, topic);
        }
        is_fetching
    }

    pub(super) fn send_wants(
        &mut self,
        now: Now,
        peer: NodeId,
        topic: Topic,
        mut wants: Vec<Want>,
    ) {
        if self.defer_to_other_fetch(now, peer, topic) {
            return;
        }
        if topic.is_map() {
            self.rounds.drop_repeated(now.mono, peer, topic, &mut wants);
            if wants.is_empty() {
                // The peer is already answering these wants. Request newer data afterwards.
                return self.defer_sync(peer, topic);
            }
        }
        self.rounds.start_fetch(now.mono, peer, topic);
        if self.stores.unsynced.contains(&topic) {
            self.add_source(topic, peer);
        }
        if let Some(up) = self.links.up_mut(peer) {
            up.asked = true;
        }
        let mut batches = batch_wants(wants);
        if topic.is_map() {
            self.rounds.postpone(peer, topic, batches.split_off(1));
        }
        for wants in batches {
            self.send_sync(now, peer, SyncMessage::Wants { topic, wants });
        }
    }

    fn on_chunk(&mut self, now: Now, peer: NodeId, topic: Topic, piece: Piece) {
        if !self.rounds.is_wanting(peer, topic) {
            // A late chunk of an expired round, unless this node never sent wants on this link.
            if self.links.up(peer).is_some_and(|up| !up.asked) {
                self.report_violation(now, peer, Violation::Unasked);
            }
            return;
        }
        let id = piece_id(topic, &piece);
        match self.apply_piece(now, peer, topic, piece, Arrival::Answer) {
            Ok(is_new) => {
                self.rounds.on_chunk(now.mono, peer, topic, is_new);
                // The other replicas already have the data of a map's first sync.
                let is_first = self.stores.unsynced.contains(&topic);
                if let Some(id) = id.filter(|_| is_new && self.initial_sync_done && !is_first) {
                    // Announce only to replicas. Another neighbour cannot tell that the chunk is
                    // old, so it would fetch the chunk and send it to all replicas again.
                    let others = self.overlay.active().filter(|other| *other != peer);
                    let replicas: Vec<_> = others
                        .filter(|id| self.is_shared_with(topic, *id))
                        .collect();
                    self.tree
                        .announce_to(now.mono, id, |id| replicas.contains(&id));
                }
            }
            Err(PieceError::Forged) => self.report_violation(now, peer, Violation::Forged),
            Err(PieceError::Store) => self.report_violation(now, peer, Violation::Store),
            // Count this as progress, so that another round follows at once and fetches the rest.
            Err(PieceError::NeedsReset) => self.rounds.on_chunk(now.mono, peer, topic, true),
            Err(PieceError::NotNow) => {}
        }
    }

    fn on_claims(
        &mut self,
        now: Now,
        peer: NodeId,
        answer: bool,
        claims: Vec<barrel_members::Claim<NodeId>>,
    ) {
        for claim in claims {
            match self.members.handle_claim(now.mono, peer, claim) {
                ClaimOutcome::New => self.tree.announce(now.mono, claim_id(&claim), peer),
                ClaimOutcome::Refused if claim.refutation_seq > MAX_REFUTATION_SEQ => {
                    self.report_violation(now, peer, Violation::Claims);
                    return;
                }
                // A new node gets all claims before the records that raise its limit.
                ClaimOutcome::Refused if !self.stores.knows(claim.member) => {}
                ClaimOutcome::Refused => self.on_refused_claim(now, peer),
                ClaimOutcome::Known | ClaimOutcome::Unwanted => {}
            }
        }
        self.rounds.end(peer, Topic::CLAIMS);
        if !answer {
            self.send_claims(now, peer, true);
        }
    }

    fn send_claims(&mut self, now: Now, peer: NodeId, answer: bool) {
        let mut claims: Vec<_> = self.members.exceptions().collect();
        if claims.len() > MAX_CLAIMS {
            // A full queue or the peer's rate limit must not drop the same claims in each round.
            let first = self.rng.random_range(0..claims.len() as u64);
            claims.rotate_left(first as usize);
        }
        if claims.is_empty() && !answer {
            self.send_sync(now, peer, SyncMessage::Claims { answer, claims });
            return;
        }
        for (at, batch) in claims.chunks(MAX_CLAIMS).enumerate() {
            // Only the first message requests an answer.
            let answer = answer || at > 0;
            self.send_sync(
                now,
                peer,
                SyncMessage::Claims {
                    answer,
                    claims: batch.to_vec(),
                },
            );
        }
    }

    /// Sends the leave claim directly to every linked peer. The tree would send some of them only
    /// an announcement, and this node would be gone before they request the claim.
    pub(crate) fn announce_leave(&mut self, now: Now) {
        let me = self.id();
        let own = self.members.exceptions().filter(|claim| claim.member == me);
        let leave_claim = Frame::Sync(SyncMessage::Claims {
            answer: true,
            claims: own.collect(),
        });
        for peer in self.links.peers().collect::<Vec<_>>() {
            self.send(now, peer, Class::Control, &leave_claim);
        }
    }

    pub(super) fn send_summaries(
        &mut self,
        now: Now,
        peer: NodeId,
        topic: Topic,
        answer: bool,
        buckets: &[u8],
    ) {
        let (summaries, is_complete) = match self.stores.summaries(topic, buckets) {
            WholeBuckets::All(summaries) => (summaries, true),
            WholeBuckets::Selected(summaries) => (summaries, false),
        };
        // Keep a bucket in one message: the receiver treats logs missing from it as finished.
        let mut batches = vec![Vec::new()];
        for bucket in summaries.chunk_by(|a, b| a.origin.bucket() == b.origin.bucket()) {
            for part in bucket.chunks(MAX_SUMMARIES) {
                match batches.last_mut() {
                    Some(last) if last.len() + part.len() <= MAX_SUMMARIES => last.extend(part),
                    _ => batches.push(part.to_vec()),
                }
            }
        }
        let count = batches.len();
        for (at, summaries) in batches.into_iter().enumerate() {
            // Only the first message requests an answer, for all buckets.
            let buckets = if at == 0 && !answer {
                buckets.to_vec()
            } else {
                Vec::new()
            };
            let last = is_complete && at + 1 == count;
            self.send_sync(
                now,
                peer,
                SyncMessage::Summaries {
                    topic,
                    answer,
                    last,
                    buckets,
                    summaries,
                },
            );
        }
    }

    /// Builds the next chunk that a peer has requested. Called when its link can send.
    pub(crate) fn next_chunk(&mut self, peer: NodeId) -> Option<Bytes> {
        while let Some((topic, want)) = self.rounds.next_served(peer) {
            let origin = want.as_ref().map(|want| want.origin);
            let omits_names = topic == Topic::REGISTRY
                && origin.is_some_and(|origin| self.is_oversized_for(peer, origin));
            let (_, want) = self.rounds.next_served(peer)?;
            if let Some(mut piece) = self.stores.answer(topic, want, omits_names) {
                if let Piece::Map(delta) = &mut piece
                    && !self.links.has_version_3(peer)
                {
                    delta.ages = Ages::default();
                }
                return Some(wire::encode(&Frame::Sync(SyncMessage::Chunk {
                    topic,
                    piece,
                })));
            }
            if let Some(topic) = self.rounds.finish_served(peer) {
                return Some(wire::encode(&Frame::Sync(SyncMessage::Done { topic })));
            }
        }
        None
    }
}
