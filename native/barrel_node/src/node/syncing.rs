// SPDX-License-Identifier: Apache-2.0

//! Lends the stores to [`Syncs`], and executes its outputs.

use std::time::Duration;

use barrel_members::{Claim, ClaimOutcome, MAX_REFUTATION_SEQ};

use super::Node;
use crate::event::{Event, Output, Violation};
use crate::stores::Arrival;
use crate::sync::{Context, Goal, Progress, SyncOutput, Syncs};
use crate::topic::Topic;
use crate::wire::{Piece, SyncMessage, claim_id, piece_id};
use crate::{NodeId, Now};

impl Node {
    /// Returns the state of a goal, and starts the syncs that it still needs. `ticket` is positive. A
    /// map that is not open has reached every goal.
    pub fn pursue_goal(&mut self, now: Now, map: Topic, ticket: u64, goal: &Goal) -> Progress {
        let progress = self.with_syncs(now, |syncs, cx| syncs.pursue_goal(cx, map, ticket, goal));
        self.pump(now);
        progress
    }

    /// For each store, the time since it was last found equal to a peer's. For a map that only
    /// some members keep, the time in which no sync was due does not count.
    pub fn sync_lags(&self, now: Now) -> impl Iterator<Item = (Topic, Duration)> {
        let synced_at = self.syncs.synced_at().iter();
        synced_at.map(move |(topic, at)| (*topic, now.mono.saturating_sub(*at)))
    }

    /// The replicas of a map that have stayed different from this one in spite of a full comparison,
    /// each with the time for which syncs have found the same difference.
    pub fn divergent_replicas(&self, map: Topic) -> impl Iterator<Item = (NodeId, Duration)> {
        let divergent = self.syncs.divergent_replicas(map);
        divergent.filter(move |(peer, _)| self.stores.is_shared_with(map, *peer))
    }

    /// Makes one call of the syncs, and executes its outputs.
    pub(super) fn with_syncs<T>(
        &mut self,
        now: Now,
        call: impl FnOnce(&mut Syncs, &mut Context) -> T,
    ) -> T {
        let mut cx = Context {
            now,
            me: self.id(),
            stores: &mut self.stores,
            clock: &mut self.clock,
            rng: &mut self.rng,
            config: &self.config,
            links: &self.links,
            overlay: &self.overlay,
            members: &self.members,
            older: &self.older,
            refusals: &self.refusals,
        };
        let result = call(&mut self.syncs, &mut cx);
        for output in self.syncs.take_outputs() {
            self.on_syncs(now, output);
        }
        result
    }

    pub(super) fn start_sync(&mut self, now: Now, peer: NodeId, topic: Topic) {
        self.with_syncs(now, |syncs, cx| syncs.start_sync(cx, peer, topic));
    }

    pub(super) fn on_sync_message(&mut self, now: Now, peer: NodeId, msg: SyncMessage) {
        self.share_clock(now, peer, &msg);
        if let SyncMessage::Wants { topic, wants } = &msg
            && *topic == Topic::DIRECTORY
        {
            self.send_wanted_ages(now, peer, wants);
        }
        self.with_syncs(now, |syncs, cx| syncs.handle_message(cx, peer, msg));
    }

    fn on_syncs(&mut self, now: Now, output: SyncOutput) {
        match output {
            SyncOutput::Send(peer, class, frame) => self.send_bytes(now, peer, class, frame),
            SyncOutput::Dial(peer) => self.probe(now, peer),
            SyncOutput::ChunksReady(peer) => {
                if let Some(link) = self.links.mark_ready(peer) {
                    self.outputs.push_back(Output::Ready(link));
                }
            }
            SyncOutput::Apply(peer, topic, piece) => self.apply_chunk(now, peer, topic, piece),
            SyncOutput::Claims {
                peer,
                answer,
                claims,
            } => self.apply_claims(now, peer, answer, claims),
            SyncOutput::RoundEnded {
                peer,
                topic,
                is_new,
            } => {
                if let Some(output) = self.exchanges.handle_round_end(peer, topic, is_new) {
                    self.on_exchange(now, output);
                }
            }
            SyncOutput::Sources(map, sources) => self.announce_sources(map, &sources.encode()),
            SyncOutput::Flush { peer, map, id } => {
                self.copies.request_flush(peer, map, id);
                self.pump_copies(now);
            }
            SyncOutput::GoalProgress(map) => self.emit(Event::GoalProgress(map)),
            SyncOutput::MapReady(map) => self.mark_map_ready(map),
            SyncOutput::ServicesComplete => self.emit(Event::ServicesComplete),
            SyncOutput::Violation(peer, what) => self.report_violation(now, peer, what),
            SyncOutput::Refused(refusal) => self.report_refusal(now, refusal),
        }
    }

    fn apply_chunk(&mut self, now: Now, peer: NodeId, topic: Topic, piece: Piece) {
        let id = piece_id(topic, &piece);
        let result = self.apply_piece(now, peer, topic, piece, Arrival::Answer);
        self.with_syncs(now, |syncs, cx| {
            syncs.handle_applied(cx, peer, topic, result)
        });
        // The other replicas already have the data of a first sync.
        let is_first = !self.syncs.is_initial_sync_done() || self.stores.unsynced.contains(&topic);
        if let Some(id) = id
            && result == Ok(true)
            && !is_first
        {
            // Announce only to replicas. Another neighbour cannot tell that the chunk is old, so it
            // would fetch the chunk and send it to all replicas again.
            let others = self.overlay.active().filter(|other| *other != peer);
            let replicas: Vec<_> = others
                .filter(|id| self.stores.is_shared_with(topic, *id))
                .collect();
            self.tree
                .announce_to(now.mono, id, |id| replicas.contains(&id));
        }
    }

    fn apply_claims(&mut self, now: Now, peer: NodeId, answer: bool, claims: Vec<Claim<NodeId>>) {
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
        self.with_syncs(now, |syncs, cx| syncs.finish_claims(cx, peer, answer));
    }
}
