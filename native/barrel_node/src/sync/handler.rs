// SPDX-License-Identifier: Apache-2.0

//! Handles the messages of a sync. [`crate::sync`] shows the protocol.

use barrel_ormap::{Summary, Want};
use bytes::Bytes;
use rand::RngExt;

use super::rounds::batch_wants;
use super::{Context, SyncOutput, Syncs};
use crate::NodeId;
use crate::event::Violation;
use crate::stores::{PieceError, Stores};
use crate::topic::Topic;
use crate::wire::{self, Frame, MAX_CLAIMS, MAX_SUMMARIES, Piece, SyncMessage};

impl Syncs {
    pub(crate) fn handle_message(&mut self, cx: &mut Context, peer: NodeId, msg: SyncMessage) {
        cx.set_time(msg.topic());
        self.send_absences(cx, msg.topic(), peer);
        match msg {
            SyncMessage::Root { topic, root } => {
                self.on_root(cx, peer, topic, root);
                // A peer that joins or repairs begins no sync of the maps with `sync_all`.
                if topic == Topic::REGISTRY {
                    self.sync_shared_maps(cx, peer);
                }
            }
            SyncMessage::Equal { topic } => {
                self.partners.on_equal(topic, peer);
                self.confirm_by_answer(cx, topic, peer);
                self.rounds.end(peer, topic);
                self.on_equal_root(cx, peer, topic);
                self.report_round_end(peer, topic, false);
            }
            SyncMessage::Buckets { topic, buckets } => self.on_buckets(cx, peer, topic, &buckets),
            SyncMessage::Questions {
                topic,
                request,
                questions,
            } => self.on_questions(cx, peer, topic, request, &questions),
            SyncMessage::Page {
                topic,
                request,
                page,
            } => self.on_page(cx, peer, topic, request, page),
            // Only offers have the summaries of a map. Its comparison uses pages.
            SyncMessage::Summaries {
                topic,
                answer,
                buckets,
                ..
            } if topic.is_map() && (answer || !buckets.is_empty()) => {}
            SyncMessage::Summaries {
                topic,
                answer,
                last,
                buckets,
                summaries,
            } => {
                self.on_summaries(cx, peer, topic, &summaries, answer && last);
                if last && !self.rounds.is_wanting(peer, topic) {
                    if answer && topic == Topic::REGISTRY {
                        // The roots stay different while only one of the nodes keeps a hidden log.
                        self.mark_synced(cx, topic);
                    }
                    self.report_round_end(peer, topic, false);
                }
                if !answer && !buckets.is_empty() {
                    self.send_summaries(cx, peer, topic, true, &buckets);
                }
            }
            SyncMessage::Wants { topic, wants } => {
                if cx.stores.root(topic).is_some() {
                    self.rounds.serve(peer, topic, wants);
                    self.outputs.push(SyncOutput::ChunksReady(peer));
                }
            }
            SyncMessage::Chunk { topic, piece } => self.on_chunk(cx, peer, topic, piece),
            SyncMessage::Done { topic } => {
                match self.rounds.take_postponed(cx.now.mono, peer, topic) {
                    Some(wants) => self.send_sync(cx, peer, SyncMessage::Wants { topic, wants }),
                    None => self.finish_round(cx, peer, topic),
                }
            }
            SyncMessage::Claims { answer, claims } => self.outputs.push(SyncOutput::Claims {
                peer,
                answer,
                claims,
            }),
        }
    }

    fn on_buckets(&mut self, cx: &mut Context, peer: NodeId, topic: Topic, theirs: &[u64; 256]) {
        if !self.rounds.extend_timeout(cx.now.mono, peer, topic) {
            return;
        }
        if topic.is_map() {
            return self.on_map_buckets(cx, peer, topic, theirs);
        }
        let different = cx.stores.different_buckets(topic, theirs);
        if different.is_empty() {
            // A write in transit made the roots differ. The peer would not answer.
            self.handle_message(cx, peer, SyncMessage::Equal { topic });
        } else {
            self.send_summaries(cx, peer, topic, false, &different);
        }
    }

    /// Ends a round, and begins the next if it has brought new data.
    pub(super) fn finish_round(&mut self, cx: &mut Context, peer: NodeId, topic: Topic) {
        let is_compared = self.check_divergence(cx, peer, topic);
        let is_bulk = self.rounds.is_bulk(peer, topic);
        let is_new = self.rounds.end(peer, topic);
        self.sparse.handle_synced(topic, peer);
        if is_new {
            self.sparse.handle_write(cx, topic);
            if topic == Topic::DIRECTORY && !cx.overlay.is_active(peer) {
                // No neighbour has brought these records, so the overlay may be split.
                self.random_members.restart();
            }
            self.start_sync(cx, peer, topic);
            if is_bulk {
                self.rounds.mark_continued(peer, topic);
            }
        } else if !topic.is_map() {
            self.mark_synced(cx, topic);
        } else if !is_compared {
            // Without the peer's summaries, the replicas are not known to be equal.
            self.outputs.push(SyncOutput::MapReady(topic));
        }
        self.report_round_end(peer, topic, is_new);
    }

    pub(super) fn on_equal_root(&mut self, cx: &mut Context, peer: NodeId, topic: Topic) {
        self.sparse.handle_synced(topic, peer);
        cx.stores.on_equal_root(topic, peer);
        self.divergences.remove(topic, peer);
        self.finish_source(cx, topic, peer);
        self.mark_synced(cx, topic);
    }

    /// Records that a store equals a peer's. After the initial sync, data from a sync is probably
    /// new to the neighbours too, so the node announces it.
    pub(super) fn mark_synced(&mut self, cx: &mut Context, topic: Topic) {
        // The peer may have named a store that is not open here.
        if cx.stores.root(topic).is_some() {
            self.synced_at.insert(topic, cx.now.mono);
        }
        let first = if cx.config.directory {
            Topic::DIRECTORY
        } else {
            Topic::REGISTRY
        };
        self.initial_sync_done |= topic == first;
        if topic == Topic::REGISTRY && !std::mem::replace(&mut self.services_complete, true) {
            self.outputs.push(SyncOutput::ServicesComplete);
        }
        cx.stores.unsynced.remove(&topic);
        self.outputs.push(SyncOutput::MapReady(topic));
    }

    fn on_root(&mut self, cx: &mut Context, peer: NodeId, topic: Topic, theirs: u128) {
        match cx.root(topic) {
            // The store is not open here. `Equal` would confirm the peer's values of a map.
            None if topic.is_map() => self.send_sync(cx, peer, SyncMessage::Done { topic }),
            None => self.send_sync(cx, peer, SyncMessage::Equal { topic }),
            Some(ours) if ours == theirs => {
                cx.confirm_replica(topic, peer, cx.now.mono);
                self.on_equal_root(cx, peer, topic);
                self.send_sync(cx, peer, SyncMessage::Equal { topic });
                self.report_round_end(peer, topic, false);
            }
            Some(_) if topic == Topic::CLAIMS => self.send_claims(cx, peer, false),
            Some(_) => {
                if let Some(buckets) = cx.stores.buckets(topic) {
                    self.send_sync(cx, peer, SyncMessage::Buckets { topic, buckets });
                }
            }
        }
    }

    fn on_summaries(
        &mut self,
        cx: &mut Context,
        peer: NodeId,
        topic: Topic,
        theirs: &[Summary],
        last: bool,
    ) {
        let wants = cx.stores.wants(topic, peer, theirs);
        while let Some(want) = cx.stores.poll_repair(topic) {
            let origin = want.origin;
            self.rounds.start_fetch(cx.now.mono, origin, topic);
            self.send_sync(
                cx,
                origin,
                SyncMessage::Wants {
                    topic,
                    wants: vec![want],
                },
            );
            if cx.links.is_up(origin) {
                self.asked.insert(origin);
            }
        }
        if !wants.is_empty() {
            self.send_wants(cx, peer, topic, wants);
        } else if last && !self.rounds.is_wanting(peer, topic) {
            self.rounds.end(peer, topic);
        }
    }

    /// If another peer is already sending this map, ends the round and syncs again afterwards.
    pub(super) fn defer_to_other_fetch(
        &mut self,
        cx: &mut Context,
        peer: NodeId,
        topic: Topic,
    ) -> bool {
        let is_fetching = self.rounds.fetched_until(peer, topic) > Some(cx.now.mono);
        if is_fetching {
            self.rounds.end(peer, topic);
            self.defer_sync(cx.links, peer, topic);
        }
        is_fetching
    }

    pub(super) fn send_wants(
        &mut self,
        cx: &mut Context,
        peer: NodeId,
        topic: Topic,
        mut wants: Vec<Want>,
    ) {
        if self.defer_to_other_fetch(cx, peer, topic) {
            return;
        }
        if topic.is_map() {
            self.rounds
                .drop_repeated(cx.now.mono, peer, topic, &mut wants);
            if wants.is_empty() {
                // The peer is already answering these wants. Request newer data afterwards.
                return self.defer_sync(cx.links, peer, topic);
            }
        }
        self.rounds.start_fetch(cx.now.mono, peer, topic);
        if cx.stores.unsynced.contains(&topic) {
            self.add_source(cx, topic, peer);
        }
        if cx.links.is_up(peer) {
            self.asked.insert(peer);
        }
        let mut batches = batch_wants(wants);
        if topic.is_map() {
            self.rounds.postpone(peer, topic, batches.split_off(1));
        }
        for wants in batches {
            self.send_sync(cx, peer, SyncMessage::Wants { topic, wants });
        }
    }

    fn on_chunk(&mut self, cx: &mut Context, peer: NodeId, topic: Topic, piece: Piece) {
        if self.rounds.is_wanting(peer, topic) {
            self.outputs.push(SyncOutput::Apply(peer, topic, piece));
        } else if cx.links.is_up(peer) && !self.asked.contains(&peer) {
            // On a link that has carried wants, it would be a late chunk of an expired round.
            self.outputs
                .push(SyncOutput::Violation(peer, Violation::Unasked));
        }
    }

    /// Handles the result of [`SyncOutput::Apply`]: whether the piece contained anything new.
    pub(crate) fn handle_applied(
        &mut self,
        cx: &mut Context,
        peer: NodeId,
        topic: Topic,
        result: Result<bool, PieceError>,
    ) {
        let violation = |what| SyncOutput::Violation(peer, what);
        match result {
            Ok(is_new) => self.rounds.on_chunk(cx.now.mono, peer, topic, is_new),
            Err(PieceError::Forged) => self.outputs.push(violation(Violation::Forged)),
            Err(PieceError::Store) => self.outputs.push(violation(Violation::Store)),
            // Count this as progress, so that another round follows at once and fetches the rest.
            Err(PieceError::NeedsReset) => self.rounds.on_chunk(cx.now.mono, peer, topic, true),
            Err(PieceError::NotNow) => {}
        }
    }

    /// Ends the round whose [`SyncOutput::Claims`] have been applied.
    pub(crate) fn finish_claims(&mut self, cx: &mut Context, peer: NodeId, answer: bool) {
        self.rounds.end(peer, Topic::CLAIMS);
        if !answer {
            self.send_claims(cx, peer, true);
        }
    }

    fn report_round_end(&mut self, peer: NodeId, topic: Topic, is_new: bool) {
        if topic == Topic::REGISTRY {
            self.partners.on_fetched(topic, peer);
        }
        self.outputs.push(SyncOutput::RoundEnded {
            peer,
            topic,
            is_new,
        });
    }

    fn send_claims(&mut self, cx: &mut Context, peer: NodeId, answer: bool) {
        let mut claims: Vec<_> = cx.members.exceptions().collect();
        if claims.len() > MAX_CLAIMS {
            // A full queue or the peer's rate limit must not drop the same claims in each round.
            let first = cx.rng.random_range(0..claims.len() as u64);
            claims.rotate_left(first as usize);
        }
        if claims.is_empty() && !answer {
            self.send_sync(cx, peer, SyncMessage::Claims { answer, claims });
            return;
        }
        for (at, batch) in claims.chunks(MAX_CLAIMS).enumerate() {
            // Only the first message requests an answer.
            let answer = answer || at > 0;
            self.send_sync(
                cx,
                peer,
                SyncMessage::Claims {
                    answer,
                    claims: batch.to_vec(),
                },
            );
        }
    }

    fn send_summaries(
        &mut self,
        cx: &mut Context,
        peer: NodeId,
        topic: Topic,
        answer: bool,
        buckets: &[u8],
    ) {
        let summaries = cx.stores.summaries(topic, buckets);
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
            let last = at + 1 == count;
            self.send_sync(
                cx,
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
    pub(crate) fn next_chunk(&mut self, stores: &Stores, peer: NodeId) -> Option<Bytes> {
        while let Some((topic, want)) = self.rounds.next_served(peer) {
            if let Some(piece) = stores.answer(topic, want) {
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
