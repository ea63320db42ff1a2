// SPDX-License-Identifier: Apache-2.0

//! Syncs of a map on request, until a [`Goal`] is reached.
//!
//! The caller repeats [`Node::pursue_goal`] with one *ticket*, a number that is higher than those of
//! all earlier goals. Only rounds that began after the ticket was issued count for it. The rounds
//! are those of an ordinary sync, so the peer needs no support for goals.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use barrel_ormap::map::Mark;
use barrel_ormap::{LwwMap, Summary};

use crate::maps::Replicas;
use crate::node::Node;
use crate::sync::{MAX_COLLECTED, SyncMessage};
use crate::topic::Topic;
use crate::{NodeId, Now};

/// The most replicas that one goal syncs with. One would be enough, but that replica may not answer,
/// or may itself be new.
const MAX_PARTNERS: usize = 3;

/// What the syncs of a map are to achieve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Goal {
    /// This node has what the reachable replicas that have run longest had, as far as it can apply it.
    CatchUp,
    /// This node has the operations of a mark of the named node.
    Fetch(Arc<str>, Mark),
    /// One replica other than the named nodes has what this node had.
    Copy(Vec<Arc<str>>),
}

/// The state of a [`Goal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The goal is reached.
    Reached,
    /// Entries are being received.
    Fetching,
    /// A peer has yet to answer, or to fetch entries.
    Waiting,
    /// The goal needs a replica, and no reachable node has one.
    NoReplica,
}

/// The replicas that goals have synced with.
#[derive(Clone, Debug, Default)]
pub(crate) struct Partners(BTreeMap<(Topic, NodeId), Partner>);

/// Each number is a ticket, and holds for all lower ones.
#[derive(Clone, Debug, Default)]
struct Partner {
    /// The highest ticket so far, and the highest when the last round began.
    issued: u64,
    round: u64,
    /// This node has what the peer had.
    fetched: u64,
    /// This node has as much of that as it can apply.
    caught_up: u64,
    /// The peer has what this node had.
    copied: u64,
    /// What this node had, and the peer has not been seen to have.
    offer: Option<(u64, Mark)>,
    /// The peer's summaries of the logs in which this node is behind: those of an answer that is
    /// arriving, and those of the first complete answer. Later answers show newer writes too.
    answer: Option<(u64, Vec<Summary>)>,
    target: Option<(u64, Vec<Summary>)>,
}

impl Partner {
    fn set_fetched(&mut self, ticket: u64) {
        self.fetched = self.fetched.max(ticket);
        self.caught_up = self.caught_up.max(ticket);
        self.target = None;
    }

    /// Credits a target or an offer of which nothing is left.
    fn settle(&mut self, store: &LwwMap) {
        if let Some((ticket, target)) = &mut self.target {
            target.retain(|theirs| store.lacks(theirs));
            if let (ticket, true) = (*ticket, target.is_empty()) {
                self.set_fetched(ticket);
            }
        }
        if let Some((ticket, _)) = self.offer.take_if(|(_, mark)| mark.is_empty()) {
            self.copied = ticket;
        }
    }

    fn on_answer(&mut self, store: &LwwMap, summaries: &[Summary], is_last: bool) {
        if let Some((_, behind)) = &mut self.answer {
            let room = MAX_COLLECTED.saturating_sub(behind.len());
            behind.extend(
                summaries
                    .iter()
                    .filter(|theirs| store.lacks(theirs))
                    .take(room),
            );
        }
        match (self.answer.take_if(|_| is_last), &mut self.target) {
            (Some((_, behind)), Some((_, target))) => {
                // The peer may have closed a log since.
                let open: BTreeSet<_> = behind.iter().map(|log| (log.origin, log.inc)).collect();
                target.retain(|log| open.contains(&(log.origin, log.inc)));
            }
            (Some(answer), None) => self.target = Some(answer),
            (None, _) => {}
        }
    }
}

impl Partners {
    /// Records that this node has begun a round.
    pub(crate) fn on_round_begun(&mut self, map: Topic, peer: NodeId) {
        if let Some(partner) = self.0.get_mut(&(map, peer)) {
            partner.round = partner.issued;
        }
    }

    /// Records what a message shows of the peer's replica. Under continuous writes the rounds of both
    /// nodes cross and end each other, so this does not depend on the state of a round.
    pub(crate) fn on_message(&mut self, store: &LwwMap, peer: NodeId, msg: &SyncMessage) {
        let Some(partner) = self.0.get_mut(&(msg.topic(), peer)) else {
            return;
        };
        match msg {
            SyncMessage::Equal { .. } => {
                let round = partner.round;
                partner.set_fetched(round);
                if let Some((ticket, _)) = partner.offer.take_if(|(ticket, _)| *ticket <= round) {
                    partner.copied = ticket;
                }
            }
            SyncMessage::Buckets { buckets, .. } => {
                partner.answer = Some((partner.round, Vec::new()));
                if let Some((_, mark)) = &mut partner.offer {
                    store.strip_by_buckets(mark, buckets);
                }
            }
            SyncMessage::Summaries {
                answer,
                last,
                summaries,
                ..
            } => {
                if *answer {
                    partner.on_answer(store, summaries, *last);
                }
                if let Some((_, mark)) = &mut partner.offer {
                    store.strip_by_summaries(mark, summaries);
                }
            }
            _ => {}
        }
    }

    /// Records the end of a round with the peer's summaries. `is_stuck`: further rounds would not help.
    pub(crate) fn on_compared(
        &mut self,
        map: Topic,
        peer: NodeId,
        is_behind: bool,
        is_stuck: bool,
    ) {
        match self.0.get_mut(&(map, peer)) {
            Some(partner) if !is_behind => partner.set_fetched(partner.round),
            Some(partner) if is_stuck => partner.caught_up = partner.round,
            _ => {}
        }
    }

    /// Forgets the nodes that are unreachable or have closed the map.
    pub(crate) fn retain_replicas(&mut self, known: &Replicas) {
        self.0
            .retain(|(map, peer), _| known.of(*map).any(|replica| replica == *peer));
    }
}

impl Node {
    /// Returns the state of a goal, and starts the syncs that it still needs. `ticket` is positive. A
    /// map that is not open has reached every goal.
    pub fn pursue_goal(&mut self, now: Now, map: Topic, ticket: u64, goal: &Goal) -> Progress {
        let progress = match (self.stores.maps.get(&map), goal) {
            (None, _) => Progress::Reached,
            (Some(store), Goal::Fetch(_, mark)) if store.covers_mark(mark) => Progress::Reached,
            (_, Goal::Fetch(name, _)) => self.fetch_from(now, map, ticket, name),
            (_, Goal::CatchUp) => self.catch_up_with_oldest(now, map, ticket),
            (_, Goal::Copy(excluded)) => self.copy_to_any(now, map, ticket, excluded),
        };
        self.pump(now);
        progress
    }

    fn fetch_from(&mut self, now: Now, map: Topic, ticket: u64, name: &str) -> Progress {
        let (holder, replicas) = (self.members.by_name(name), self.other_replicas(map));
        match holder.filter(|holder| replicas.contains(holder)) {
            // The peer has closed a log of the mark since, so its operations cannot be fetched.
            Some(peer) if self.partner_state(map, peer).fetched >= ticket => Progress::Reached,
            Some(peer) => self.sync_for_goal(now, map, ticket, &[peer]),
            None => {
                self.catch_up_with_oldest(now, map, ticket);
                Progress::NoReplica
            }
        }
    }

    /// An incarnation is the time of a start. New nodes are equal to each other without any entry.
    fn catch_up_with_oldest(&mut self, now: Now, map: Topic, ticket: u64) -> Progress {
        let mut peers = self.other_replicas(map);
        peers.sort_by_key(|peer| {
            self.members
                .record_summary(*peer)
                .map(|one| one.incarnation)
        });
        peers.truncate(MAX_PARTNERS);
        peers.retain(|peer| self.partner_state(map, *peer).caught_up < ticket);
        if peers.is_empty() {
            return Progress::Reached;
        }
        self.sync_for_goal(now, map, ticket, &peers)
    }

    fn copy_to_any(
        &mut self,
        now: Now,
        map: Topic,
        ticket: u64,
        excluded: &[Arc<str>],
    ) -> Progress {
        let store = self.stores.maps.get(&map);
        let Some(mark) = store
            .map(|store| store.mark())
            .filter(|mark| !mark.is_empty())
        else {
            return Progress::Reached;
        };
        let excluded = excluded.iter().map(|name| self.members.by_name(name));
        let excluded: Vec<NodeId> = excluded.flatten().collect();
        let mut peers = self.other_replicas(map);
        peers.retain(|peer| !excluded.contains(peer));
        peers.sort_by_key(|peer| !self.links.is_up(*peer));
        peers.truncate(MAX_PARTNERS);
        if peers.is_empty() {
            return Progress::NoReplica;
        }
        for peer in &peers {
            let partner = self.partner_state(map, *peer);
            if partner.copied >= ticket {
                return Progress::Reached;
            }
            if partner.offer.as_ref().is_none_or(|(old, _)| *old < ticket) {
                partner.offer = Some((ticket, mark.clone()));
            }
        }
        self.sync_for_goal(now, map, ticket, &peers)
    }

    /// Begins no round while entries are in transit, because it would request them again.
    fn sync_for_goal(&mut self, now: Now, map: Topic, ticket: u64, peers: &[NodeId]) -> Progress {
        let is_fetching = self.rounds.fetched_until(self.id(), map) > Some(now.mono);
        for peer in peers {
            let partner = self.partner_state(map, *peer);
            partner.issued = partner.issued.max(ticket);
            if !is_fetching && !self.rounds.serves(*peer, map) {
                self.start_sync(now, *peer, map);
            }
        }
        if is_fetching {
            Progress::Fetching
        } else {
            Progress::Waiting
        }
    }

    fn other_replicas(&self, map: Topic) -> Vec<NodeId> {
        let is_other = |replica: &NodeId| *replica != self.id() && self.members.is_up(*replica);
        self.replicas(map).filter(is_other).collect()
    }

    fn partner_state(&mut self, map: Topic, peer: NodeId) -> &mut Partner {
        let partner = self.partners.0.entry((map, peer)).or_default();
        if let Some(store) = self.stores.maps.get(&map) {
            partner.settle(store);
        }
        partner
    }
}
