// SPDX-License-Identifier: Apache-2.0

//! Keeps each map's record of its other replicas ([`Absences`]) up to date.
//!
//! Equal roots confirm that a replica has all removals. If a removal past the horizon still waits for a
//! reachable replica, this node syncs with it, until comparisons have shown that it lacks nothing of
//! what this node had. Those are ordinary syncs, so a node of any release can confirm.

use std::collections::BTreeMap;
use std::time::Duration;

use barrel_ormap::map::{Absence, Absences, Comparison, MAX_ABSENCES, Mark};
use barrel_ormap::{LwwMap, RemovalCause};
use rand::seq::IteratorRandom;

use super::goal::MAX_PARTNERS;
use super::{Context, SyncOutput, Syncs};
use crate::NodeId;
use crate::queue::Class;
use crate::topic::Topic;
use crate::wire::{self, Frame};

/// A map is reviewed with each periodic sync, and this often in a horizon if that is more.
const REVIEWS_PER_HORIZON: u32 = 8;

/// Leaves a sync the time to finish between two reviews.
const MIN_REVIEW_INTERVAL: Duration = Duration::from_millis(250);

/// The confirmations for which this node syncs.
#[derive(Clone, Debug, Default)]
pub(super) struct Confirmations {
    /// At most one for each reachable replica.
    pending: BTreeMap<(Topic, NodeId), Pending>,
    /// The next review, unless the reviews go with the periodic syncs.
    pub(super) review_at: Option<Duration>,
}

#[derive(Clone, Debug, Default)]
struct Pending {
    /// When the first round began that counts.
    as_of: Option<Duration>,
    /// What the first comparison since has found the peer to lack, and it has not been seen to have.
    lacked: Option<Mark>,
}

impl Confirmations {
    /// Records that this node has begun a round.
    pub(super) fn on_round_begun(&mut self, now: Duration, map: Topic, peer: NodeId) {
        if let Some(pending) = self.pending.get_mut(&(map, peer)) {
            pending.as_of.get_or_insert(now);
        }
    }
}

impl Context<'_> {
    pub(crate) fn update_absences(&mut self, map: Topic, change: impl FnOnce(&mut Absences)) {
        if let Some(store) = self.stores.maps.get_mut(&map) {
            store.update_absences(change);
        }
    }

    /// Records that a peer has all operations that this node had at `as_of`.
    pub(super) fn confirm_replica(&mut self, map: Topic, peer: NodeId, as_of: Duration) {
        let now = self.now;
        self.update_absences(map, |absences| absences.handle_confirmed(now, peer, as_of));
    }

    /// A new node, or one that was down, learns only from its peers which members have left.
    fn drop_departed(&mut self, map: Topic) {
        let (now, members) = (self.now, self.members);
        self.update_absences(map, |absences| {
            if absences.iter().next().is_some() {
                let departures = members.departures(now.mono);
                for departure in departures.filter(|one| one.claim.is_leave()) {
                    absences.handle_earlier_departure(now, departure.claim.member);
                }
            }
        });
    }

    /// The interval of the reviews, if a map with other replicas needs a shorter one than the syncs have.
    fn review_interval(&self) -> Option<Duration> {
        let maps = self.stores.maps.values();
        let tracking = maps.filter(|store| !store.absences().is_empty());
        let horizon = tracking.map(|store| store.config().horizon).min()?;
        let interval = (horizon / REVIEWS_PER_HORIZON).max(MIN_REVIEW_INTERVAL);
        (interval < self.config.sync_period / 2).then_some(interval)
    }
}

impl Syncs {
    /// Begins to track a replica of an open map.
    pub(crate) fn track_replica(&mut self, cx: &mut Context, map: Topic, replica: NodeId) {
        let now = cx.now;
        if replica != cx.me && !cx.members.has_left() {
            cx.update_absences(map, |absences| absences.handle_announced(now, replica));
            if self.confirmations.review_at.is_none() {
                self.schedule_review(cx);
            }
            // Its first sync may have preceded its announcement.
            if cx.links.is_greeted(replica) {
                self.send_absences(cx, map, replica);
            }
        }
    }

    /// A replica that has closed its map has deleted its entries. Any other loss is noted soon, because a
    /// node that joins now learns of it only from this one.
    pub(crate) fn handle_lost_replica(
        &mut self,
        cx: &mut Context,
        map: Topic,
        replica: NodeId,
        cause: RemovalCause,
    ) {
        let now = cx.now;
        let is_tracked = cx
            .map(map)
            .is_some_and(|store| store.absences().contains(replica));
        if cause == RemovalCause::Removed {
            cx.update_absences(map, |absences| absences.handle_departed(now, replica));
        } else if is_tracked && !cx.members.has_left() {
            let soon = now.mono + MIN_REVIEW_INTERVAL;
            let review_at = &mut self.confirmations.review_at;
            *review_at = Some(review_at.map_or(soon, |at| at.min(soon)));
        }
    }

    fn schedule_review(&mut self, cx: &Context) {
        let interval = cx.review_interval();
        self.confirmations.review_at = interval.map(|interval| cx.now.mono + interval);
    }

    /// Notes the replicas that are away, and syncs with some whose confirmation is missing.
    pub(super) fn review_replicas(&mut self, cx: &mut Context) {
        let (now, replicas) = (cx.now, &cx.stores.replicas);
        let pending = &mut self.confirmations.pending;
        pending.retain(|(map, peer), _| replicas.contains(*map, *peer));
        let mut maps = Vec::new();
        for (map, store) in &mut cx.stores.maps {
            let is_announced = |member| replicas.contains(*map, member);
            store.update_absences(|absences| absences.review(now, is_announced));
            maps.push(*map);
        }
        for map in maps {
            cx.drop_departed(map);
            let awaited = cx.stores.maps[&map].awaited_replicas(now);
            for peer in awaited.sample(cx.rng, MAX_PARTNERS) {
                self.request_confirmation(cx, map, peer);
            }
        }
        self.schedule_review(cx);
    }

    fn request_confirmation(&mut self, cx: &mut Context, map: Topic, peer: NodeId) {
        self.confirmations.pending.entry((map, peer)).or_default();
        // A round would request the entries again that are in transit.
        let is_fetching = self.rounds.fetched_until(cx.me, map) > Some(cx.now.mono);
        if !is_fetching && !self.rounds.serves(peer, map) {
            self.start_sync(cx, peer, map);
        }
    }

    /// Handles the answer that a peer has the root with which this node began its round.
    pub(super) fn confirm_by_answer(&mut self, cx: &mut Context, map: Topic, peer: NodeId) {
        let pending = &mut self.confirmations.pending;
        if let Some(as_of) = pending.get(&(map, peer)).and_then(|one| one.as_of) {
            pending.remove(&(map, peer));
            cx.confirm_replica(map, peer, as_of);
        }
    }

    /// Under continuous writes the roots are never equal.
    pub(super) fn confirm_by_comparison(
        &mut self,
        cx: &mut Context,
        map: Topic,
        found: &Comparison,
    ) {
        let pending = self.confirmations.pending.get_mut(&(map, found.peer()));
        if let (Some(pending), Some(store)) = (pending, cx.stores.maps.get(&map))
            && pending.apply_comparison(store, found)
        {
            self.confirm_by_answer(cx, map, found.peer());
        }
    }

    /// Sends a replica the absences that it has not got yet. A full queue leaves that to the next sync.
    pub(super) fn send_absences(&mut self, cx: &mut Context, map: Topic, peer: NodeId) {
        let Some(store) = cx
            .map(map)
            .filter(|store| store.absences().needs_list(peer))
        else {
            return;
        };
        // The disk may have had more, of which the next review drops the surplus.
        let absences: Vec<_> = store.absences().iter().take(MAX_ABSENCES).collect();
        if !absences.is_empty() {
            let frame = wire::encode(&Frame::Absences(map, absences));
            let len = self.pending_bytes(peer) + frame.len();
            if !cx.links.has_room(peer, Class::Repair, len) {
                return;
            }
            self.outputs
                .push(SyncOutput::Send(peer, Class::Repair, frame));
        }
        cx.update_absences(map, |absences| absences.handle_list_sent(peer));
    }

    /// Merges the absences that a peer has sent.
    pub(crate) fn handle_absences(
        &mut self,
        cx: &mut Context,
        map: Topic,
        mut theirs: Vec<(NodeId, Absence)>,
    ) {
        let now = cx.now;
        theirs.retain(|(member, _)| *member != cx.me);
        cx.update_absences(map, |absences| absences.merge(now, theirs));
        cx.drop_departed(map);
    }
}

impl Pending {
    /// Returns whether the peer lacks nothing more.
    fn apply_comparison(&mut self, store: &LwwMap, found: &Comparison) -> bool {
        match &mut self.lacked {
            _ if self.as_of.is_none() => {}
            Some(lacked) => store.strip_mark(lacked, found),
            None => self.lacked = store.mark_lacked(found),
        }
        self.lacked.as_ref().is_some_and(Mark::is_empty)
    }
}
