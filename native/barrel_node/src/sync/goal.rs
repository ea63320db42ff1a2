// SPDX-License-Identifier: Apache-2.0

//! Syncs of a map on request, until a [`Goal`] is reached.
//!
//! The caller repeats [`Syncs::pursue_goal`] with one *ticket*, a number that is higher than those of
//! all earlier goals. Only rounds that began after the ticket was issued count for it. The rounds
//! are those of an ordinary sync, so the peer needs no support for goals. [`SyncOutput::GoalProgress`]
//! tells the caller when a repetition is worthwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use barrel_members::Members;
use barrel_ormap::map::{Comparison, Limit, LogName, Mark};
use barrel_ormap::{LwwMap, Summary};

use super::limit::find_limit;
use super::{Context, SyncOutput, Syncs};
use crate::NodeId;
use crate::topic::Topic;

/// The most replicas that one goal syncs with. One would be enough, but that replica may not answer,
/// or may itself be new.
pub(super) const MAX_PARTNERS: usize = 3;

/// What the syncs of a map are to achieve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Goal {
    /// This node has what the reachable replicas that have run longest had, and the one that has
    /// opened the map first.
    CatchUp,
    /// Like [`Goal::CatchUp`], and no transfer to this node or to those replicas has been cut short.
    FirstSync,
    /// The first sync no longer waits for the transfers that were cut short. Reached at once.
    ForgetSources,
    /// This node has the operations of a mark of the named node.
    Fetch(Arc<str>, Mark),
    /// One replica other than the named nodes has what this node had, on its disk if both persist it.
    Copy(Vec<Arc<str>>),
    /// This node has what one of `preferred` had. If none of them keeps the map, it has what each
    /// replica in both lists had.
    Collect {
        /// Members by name and incarnation.
        preferred: Vec<(String, u64)>,
        /// Likewise.
        others: Vec<(String, u64)>,
    },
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
    /// A replica has left, closed the map or lost its entries, before it had sent them all.
    SourceLost,
    /// The members that keep the map are unreachable. The goal must be repeated with a new ticket.
    CutOff,
    /// This node cannot catch up, because it refuses entries. The periodic syncs go on.
    Refused(Limit),
}

/// The replicas that goals have synced with.
#[derive(Clone, Debug, Default)]
pub(crate) struct Partners {
    by_replica: BTreeMap<(Topic, NodeId), Partner>,
    /// The maps for which [`SyncOutput::GoalProgress`] is due.
    progressed: BTreeSet<Topic>,
}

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
    /// Syncs with the peer are stuck at a limit.
    is_refused: bool,
    /// The peer has what this node had.
    copied: u64,
    /// That is also durable there.
    flushed: u64,
    /// What this node had, and the peer has not been seen to have.
    offer: Option<(u64, Mark)>,
    /// The peer's summaries of the logs in which the first complete comparison found this node behind.
    /// Later comparisons show newer writes too.
    target: Option<(u64, Vec<Summary>)>,
}

impl Partner {
    /// All that the state of a goal depends on.
    fn results(&self) -> ([u64; 3], bool) {
        ([self.fetched, self.caught_up, self.copied], self.is_refused)
    }

    fn set_fetched(&mut self, ticket: u64) {
        self.fetched = self.fetched.max(ticket);
        self.caught_up = self.caught_up.max(ticket);
        self.target = None;
        self.is_refused = false;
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
            self.copied = self.copied.max(ticket);
        }
    }

    fn on_comparison(&mut self, store: &LwwMap, found: &Comparison) {
        if found.is_cut() {
            return;
        }
        match &mut self.target {
            Some((_, target)) => {
                // The peer may have closed a log since.
                let open: BTreeSet<_> = found.behind().iter().map(LogName::of).collect();
                target.retain(|theirs| open.contains(&LogName::of(theirs)));
            }
            None => self.target = Some((self.round, found.behind().to_vec())),
        }
        match &mut self.offer {
            Some((_, mark)) => store.strip_mark(mark, found),
            None => self.offer = store.mark_lacked(found).map(|mark| (self.round, mark)),
        }
        self.settle(store);
    }
}

impl Partners {
    /// Whether a goal with this ticket, or a later one, has needed a sync with the peer.
    pub(super) fn was_asked(&self, map: Topic, peer: NodeId, ticket: u64) -> bool {
        let partner = self.by_replica.get(&(map, peer));
        partner.is_some_and(|partner| partner.issued >= ticket)
    }

    /// Records that this node has begun a round.
    pub(crate) fn on_round_begun(&mut self, map: Topic, peer: NodeId) {
        if let Some(partner) = self.by_replica.get_mut(&(map, peer)) {
            partner.round = partner.issued;
        }
    }

    /// Records that the peer has the root with which this node began its round.
    pub(crate) fn on_equal(&mut self, map: Topic, peer: NodeId) {
        self.update(map, peer, |partner| {
            partner.set_fetched(partner.round);
            partner.copied = partner.round;
            partner.offer = None;
        });
    }

    /// Records what a comparison shows of the peer's replica. Under continuous writes the rounds of both
    /// nodes cross and end each other, so this does not wait for the end of a round.
    pub(crate) fn on_comparison(&mut self, map: Topic, store: &LwwMap, found: &Comparison) {
        self.update(map, found.peer(), |partner| {
            partner.on_comparison(store, found)
        });
    }

    /// Records the end of a round that has left this node behind in no log.
    pub(crate) fn on_fetched(&mut self, map: Topic, peer: NodeId) {
        self.update(map, peer, |partner| partner.set_fetched(partner.round));
    }

    /// Records that further rounds would not bring the missing operations.
    pub(crate) fn on_stuck(&mut self, map: Topic, peer: NodeId, limit: Option<Limit>) {
        self.update(map, peer, |partner| match limit {
            Some(_) => partner.is_refused = true,
            None => partner.caught_up = partner.round,
        });
    }

    /// A goal also needs a repetition if its ticket is newer than the round, to begin the next one.
    fn update(&mut self, map: Topic, peer: NodeId, change: impl FnOnce(&mut Partner)) {
        let Some(partner) = self.by_replica.get_mut(&(map, peer)) else {
            return;
        };
        let before = partner.results();
        change(partner);
        if partner.results() != before || partner.round < partner.issued {
            self.progressed.insert(map);
        }
    }

    pub(crate) fn take_progressed(&mut self) -> BTreeSet<Topic> {
        std::mem::take(&mut self.progressed)
    }

    pub(crate) fn on_confirmations(&mut self, peer: NodeId, ids: &[u64]) {
        for ((map, other), partner) in &mut self.by_replica {
            if *other == peer && ids.contains(&flush_id(*map, partner.copied)) {
                partner.flushed = partner.copied;
                self.progressed.insert(*map);
            }
        }
    }

    /// Forgets the nodes that are no members any more.
    pub(crate) fn retain_members(&mut self, members: &Members<NodeId>) {
        self.by_replica
            .retain(|(_, peer), _| members.record_summary(*peer).is_some());
    }
}

/// The top bit keeps these ids apart from those of writes. The topic of a map is a hash.
fn flush_id(map: Topic, ticket: u64) -> u64 {
    map.0.wrapping_add(ticket) | 1 << 63
}

fn lacks_only_blocked_logs(cx: &Context, store: &LwwMap, mark: &Mark) -> bool {
    let blocked = store.blocked_logs(cx.now.wall_ms);
    !blocked.is_empty() && store.covers_mark_except(mark, &blocked)
}

impl Context<'_> {
    /// An incarnation is the time of a start. New nodes are equal to each other without any entry.
    pub(super) fn oldest_replicas(&self, map: Topic) -> Vec<NodeId> {
        let mut peers = self.other_replicas(map);
        let opened_at = |peer: &NodeId| self.stores.replicas.opened_at(map, *peer);
        let first = peers.iter().copied().min_by_key(opened_at);
        peers.sort_by_key(|peer| self.incarnation_of(*peer));
        peers.truncate(MAX_PARTNERS);
        peers.extend(first.filter(|first| !peers.contains(first)));
        peers
    }
}

impl Syncs {
    /// Returns the state of a goal, and starts the syncs that it still needs.
    pub(crate) fn pursue_goal(
        &mut self,
        cx: &mut Context,
        map: Topic,
        ticket: u64,
        goal: &Goal,
    ) -> Progress {
        match (cx.stores.maps.get(&map), goal) {
            (None, _) => Progress::Reached,
            (Some(store), Goal::Fetch(_, mark)) if store.covers_mark(mark) => Progress::Reached,
            (Some(store), Goal::Fetch(_, mark)) if lacks_only_blocked_logs(cx, store, mark) => {
                Progress::Refused(Limit::ClockAhead)
            }
            (_, Goal::Fetch(name, _)) => self.fetch_from(cx, map, ticket, name),
            (_, Goal::CatchUp) => self.catch_up_with(cx, map, ticket, cx.oldest_replicas(map)),
            (_, Goal::FirstSync) => self.pursue_first_sync(cx, map, ticket),
            (_, Goal::ForgetSources) => self.forget_sources(cx, map),
            (_, Goal::Copy(excluded)) => self.copy_to_any(cx, map, ticket, excluded),
            (_, Goal::Collect { preferred, others }) => {
                self.collect_from(cx, map, ticket, preferred, others)
            }
        }
    }

    fn fetch_from(&mut self, cx: &mut Context, map: Topic, ticket: u64, name: &str) -> Progress {
        let (holder, replicas) = (cx.members.by_name(name), cx.other_replicas(map));
        match holder.filter(|holder| replicas.contains(holder)) {
            // The mark does not list all logs, or the peer has closed one since.
            Some(peer) if self.partner_state(cx, map, peer).fetched >= ticket => Progress::Reached,
            Some(peer) => self.sync_for_goal(cx, map, ticket, &[peer]),
            None => {
                self.catch_up_with(cx, map, ticket, cx.oldest_replicas(map));
                Progress::NoReplica
            }
        }
    }

    pub(super) fn has_caught_up(
        &mut self,
        cx: &Context,
        map: Topic,
        peer: NodeId,
        ticket: u64,
    ) -> bool {
        self.partner_state(cx, map, peer).caught_up >= ticket
    }

    pub(super) fn catch_up_with(
        &mut self,
        cx: &mut Context,
        map: Topic,
        ticket: u64,
        mut peers: Vec<NodeId>,
    ) -> Progress {
        if peers.is_empty() && cx.refusals.may_lack_replicas(cx.now) {
            return Progress::Refused(Limit::Full);
        }
        peers.retain(|peer| !self.has_caught_up(cx, map, *peer, ticket));
        let store = cx.map(map);
        let limit = store.and_then(|store| find_limit(cx.now, store, cx.clock, cx.links));
        if peers.is_empty() {
            // The replica whose operations were refused may be unreachable only for a moment.
            return limit.map_or(Progress::Reached, Progress::Refused);
        }
        if let Some(limit) = limit
            && peers
                .iter()
                .any(|peer| self.partner_state(cx, map, *peer).is_refused)
        {
            return Progress::Refused(limit);
        }
        self.sync_for_goal(cx, map, ticket, &peers)
    }

    fn copy_to_any(
        &mut self,
        cx: &mut Context,
        map: Topic,
        ticket: u64,
        excluded: &[Arc<str>],
    ) -> Progress {
        if cx.map(map).is_none_or(|store| store.stats().logs == 0) {
            return Progress::Reached;
        }
        let mut peers = cx.replicas_for_copies(map, excluded);
        peers.sort_by_key(|peer| !cx.links.is_up(*peer));
        if peers.is_empty() {
            return Progress::NoReplica;
        }
        let is_on_disk = cx.map(map).is_some_and(|store| store.config().persist)
            && !cx.stores.unread.contains_key(&map);
        let mut behind = Vec::new();
        for peer in peers {
            let Partner {
                copied, flushed, ..
            } = *self.partner_state(cx, map, peer);
            let needs_flush = is_on_disk && flushed < ticket;
            if copied >= ticket && !needs_flush {
                return Progress::Reached;
            } else if copied >= ticket && cx.links.is_up(peer) {
                let id = flush_id(map, copied);
                self.outputs.push(SyncOutput::Flush { peer, map, id });
            } else if behind.len() < MAX_PARTNERS {
                // A replica whose disk confirms nothing leaves its place to the next one.
                behind.push(peer);
            } else {
                break;
            }
        }
        self.sync_for_goal(cx, map, ticket, &behind)
    }

    /// Begins no round while entries are in transit, because it would request them again.
    pub(super) fn sync_for_goal(
        &mut self,
        cx: &mut Context,
        map: Topic,
        ticket: u64,
        peers: &[NodeId],
    ) -> Progress {
        let is_fetching = self.rounds.fetched_until(cx.me, map) > Some(cx.now.mono);
        for peer in peers {
            let partner = self.partner_state(cx, map, *peer);
            partner.issued = partner.issued.max(ticket);
            if !is_fetching && !self.rounds.serves(*peer, map) {
                self.start_sync(cx, *peer, map);
            }
        }
        if is_fetching {
            Progress::Fetching
        } else {
            Progress::Waiting
        }
    }

    fn partner_state(&mut self, cx: &Context, map: Topic, peer: NodeId) -> &mut Partner {
        let partner = self.partners.by_replica.entry((map, peer)).or_default();
        if let Some(store) = cx.stores.maps.get(&map) {
            partner.settle(store);
        }
        partner
    }
}
