// SPDX-License-Identifier: Apache-2.0

//! The state of the running rounds, and the wants that peers have pending.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use barrel_ormap::Want;
use barrel_ormap::delta::MAX_SEQ;
use barrel_ormap::map::Comparison;

use super::comparison::Comparisons;
use crate::NodeId;
use crate::topic::Topic;
use crate::wire::{MAX_WANT_RANGES, MAX_WANTS};

/// The most pending wants of one peer: enough for all logs of a large cluster. Further wants are
/// dropped, and the peer requests them again.
pub(crate) const MAX_SERVED: usize = 16 * MAX_WANTS;

/// The most ranges in the pending wants of one peer.
pub(crate) const MAX_SERVED_RANGES: usize = 16 * MAX_WANT_RANGES;

/// This many logs are part of a bulk transfer, which one peer at a time should make.
pub(super) const BULK_LOGS: usize = 500;

/// A round expires after this time without a message from the peer. An estimate: longer than any
/// round trip.
pub(super) const ROUND_TIMEOUT: Duration = Duration::from_secs(10);

/// The running sync rounds, and the wants that peers have pending.
#[derive(Clone, Debug, Default)]
pub(super) struct Rounds {
    running: BTreeMap<(NodeId, Topic), Round>,
    pub(super) comparisons: Comparisons,
    served: BTreeMap<NodeId, Served>,
}

/// Identifies a want: store, whether it requests operations, origin and incarnation. A want for
/// the live set (`false`) sorts first, because operations may be refused without the live set.
type WantKey = (Topic, bool, NodeId, u64);

/// The pending wants of one peer. A want is `None` from its last piece until it is removed.
type Served = BTreeMap<WantKey, Option<Want>>;

fn want_key(topic: Topic, want: &Want) -> WantKey {
    (topic, want.base < MAX_SEQ, want.origin, want.inc)
}

/// One running sync, on either side.
#[derive(Clone, Debug, Default)]
struct Round {
    /// Wants have been sent.
    wanting: bool,
    /// For a map, the keys of these wants; at most [`MAX_SERVED`].
    requested: BTreeSet<WantKey>,
    /// Batches of these wants that follow the peer's next `Done`. The peer sends that whenever it has
    /// answered all wants, so it could end the round between two batches that are sent at once.
    postponed: VecDeque<Vec<Want>>,
    /// The round continues a bulk transfer. Another peer would first have to confirm all logs again.
    is_continued: bool,
    /// A chunk has changed the local store.
    has_new_data: bool,
    until: Duration,
    /// For a map, the comparison once it is finished.
    found: Option<Comparison>,
}

impl Rounds {
    /// Starts a round. Returns `false` if one is running with this peer for this topic.
    pub(super) fn begin(&mut self, now: Duration, peer: NodeId, topic: Topic) -> bool {
        if self.runs_until(peer, topic) > Some(now) {
            return false;
        }
        let round = Round {
            until: now + ROUND_TIMEOUT,
            ..Round::default()
        };
        self.running.insert((peer, topic), round);
        true
    }

    /// Extends the timeout of a round. Returns `false` if there is no such round.
    pub(super) fn extend_timeout(&mut self, now: Duration, peer: NodeId, topic: Topic) -> bool {
        match self.running.get_mut(&(peer, topic)) {
            Some(round) => {
                round.until = now + ROUND_TIMEOUT;
                true
            }
            None => false,
        }
    }

    /// Keeps a finished comparison until the end of the round.
    pub(super) fn store_comparison(&mut self, now: Duration, map: Topic, found: Comparison) {
        let round = self.running.entry((found.peer(), map)).or_default();
        round.has_new_data |= found.has_new_rows();
        round.until = now + ROUND_TIMEOUT;
        round.found = Some(found);
    }

    pub(super) fn comparison(&self, peer: NodeId, map: Topic) -> Option<&Comparison> {
        self.running.get(&(peer, map))?.found.as_ref()
    }

    /// Records that wants are sent to this peer.
    pub(super) fn start_fetch(&mut self, now: Duration, peer: NodeId, topic: Topic) {
        let round = self.running.entry((peer, topic)).or_default();
        round.wanting = true;
        round.until = now + ROUND_TIMEOUT;
    }

    /// Removes the wants that the peer is answering already, and notes the others. Two nodes that
    /// begin a sync at the same time each receive the other's summaries twice.
    pub(super) fn drop_repeated(
        &mut self,
        now: Duration,
        peer: NodeId,
        topic: Topic,
        wants: &mut Vec<Want>,
    ) {
        let round = self.running.entry((peer, topic)).or_default();
        if round.until <= now {
            round.requested.clear();
            round.postponed.clear();
        }
        wants.retain(|want| !round.requested.contains(&want_key(topic, want)));
        let room = MAX_SERVED - round.requested.len();
        round
            .requested
            .extend(wants.iter().take(room).map(|want| want_key(topic, want)));
    }

    /// Keeps batches for later. The next round requests those that have no room.
    pub(super) fn postpone(&mut self, peer: NodeId, map: Topic, batches: Vec<Vec<Want>>) {
        if let Some(round) = self.running.get_mut(&(peer, map)) {
            round.postponed.extend(batches);
            round.postponed.truncate(MAX_SERVED / MAX_WANTS);
        }
    }

    pub(super) fn take_postponed(
        &mut self,
        now: Duration,
        peer: NodeId,
        map: Topic,
    ) -> Option<Vec<Want>> {
        let round = self.running.get_mut(&(peer, map))?;
        round.until = now + ROUND_TIMEOUT;
        round.postponed.pop_front()
    }

    /// Whether a round has requested many logs, or has left some for the next.
    pub(super) fn is_bulk(&self, peer: NodeId, map: Topic) -> bool {
        self.running.get(&(peer, map)).is_some_and(|round| {
            round.requested.len() >= BULK_LOGS
                || round.found.as_ref().is_some_and(Comparison::is_cut)
        })
    }

    pub(super) fn mark_continued(&mut self, peer: NodeId, map: Topic) {
        if let Some(round) = self.running.get_mut(&(peer, map)) {
            round.is_continued = true;
        }
    }

    /// Whether chunks are expected from this peer.
    pub(super) fn is_wanting(&self, peer: NodeId, topic: Topic) -> bool {
        self.running
            .get(&(peer, topic))
            .is_some_and(|round| round.wanting)
    }

    /// Records the arrival of a requested chunk.
    pub(super) fn on_chunk(&mut self, now: Duration, peer: NodeId, topic: Topic, is_new: bool) {
        if let Some(round) = self.running.get_mut(&(peer, topic)) {
            round.has_new_data |= is_new;
            round.until = now + ROUND_TIMEOUT;
        }
    }

    /// Whether a chunk of this round has changed the local store.
    pub(super) fn has_new_data(&self, peer: NodeId, topic: Topic) -> bool {
        self.running
            .get(&(peer, topic))
            .is_some_and(|round| round.has_new_data)
    }

    /// Ends a round. Returns whether it brought new data, in which case another should follow.
    pub(super) fn end(&mut self, peer: NodeId, topic: Topic) -> bool {
        self.running
            .remove(&(peer, topic))
            .is_some_and(|round| round.has_new_data)
    }

    /// The deadline of the round with this peer, if one is running.
    pub(super) fn runs_until(&self, peer: NodeId, topic: Topic) -> Option<Duration> {
        let until = self.running.get(&(peer, topic)).map(|round| round.until);
        until.max(self.comparisons.runs_until(peer, topic))
    }

    /// The latest deadline of the rounds with this peer.
    pub(super) fn last_deadline(&self, peer: NodeId) -> Option<Duration> {
        let with_peer = self.running.iter().filter(|((other, _), _)| *other == peer);
        with_peer.map(|(_, round)| round.until).max()
    }

    /// The latest deadline of a fetch of this map from a node other than `peer`. That fetch may
    /// bring everything that `peer` has.
    pub(super) fn fetched_until(&self, peer: NodeId, topic: Topic) -> Option<Duration> {
        let others = self.sources(topic).filter(|(other, _)| *other != peer);
        others.map(|(_, until)| until).max()
    }

    /// The peers from which a map is being fetched, each with its deadline.
    pub(super) fn sources(&self, topic: Topic) -> impl Iterator<Item = (NodeId, Duration)> {
        let wanting = self.running.iter().filter(move |((_, of_topic), round)| {
            topic.is_map() && *of_topic == topic && (round.wanting || round.is_continued)
        });
        let sending = wanting.map(|((peer, _), round)| (*peer, round.until));
        sending.chain(self.comparisons.sources(topic))
    }

    /// Forgets a peer whose link is gone.
    pub(super) fn drop_peer(&mut self, peer: NodeId) {
        self.running.retain(|(other, _), _| *other != peer);
        self.comparisons.retain(|other, _, _| other != peer);
        self.served.remove(&peer);
    }

    /// Forgets a store that is gone.
    pub(super) fn drop_topic(&mut self, topic: Topic) {
        self.running.retain(|(_, of_topic), _| *of_topic != topic);
        self.comparisons.retain(|_, map, _| map != topic);
        for queue in self.served.values_mut() {
            queue.retain(|(of_topic, ..), _| *of_topic != topic);
        }
    }

    /// Drops the rounds that have timed out.
    pub(super) fn expire(&mut self, now: Duration) {
        self.running.retain(|_, round| round.until > now);
        self.comparisons.retain(|_, _, until| until > now);
    }

    /// Queues a peer's wants. A want replaces an earlier one for the same log.
    pub(super) fn serve(&mut self, peer: NodeId, topic: Topic, wants: Vec<Want>) {
        let open = self.served.entry(peer).or_default();
        let mut ranges = ranges_of(open);
        for want in wants {
            let key = want_key(topic, &want);
            let (known, replaced) = open.get(&key).map_or((0, 0), |old| (1, ranges_in(old)));
            let after = ranges - replaced + want.have.len();
            if open.len() - known < MAX_SERVED && after <= MAX_SERVED_RANGES {
                ranges = after;
                open.insert(key, Some(want));
            }
        }
        if open.is_empty() {
            self.served.remove(&peer);
        }
    }

    /// The next want of this peer to answer.
    pub(super) fn next_served(&mut self, peer: NodeId) -> Option<(Topic, &mut Option<Want>)> {
        let ((topic, ..), want) = self.served.get_mut(&peer)?.iter_mut().next()?;
        Some((*topic, want))
    }

    /// Removes the first want, which is fully answered. Returns its topic if it was the last want
    /// for that topic.
    pub(super) fn finish_served(&mut self, peer: NodeId) -> Option<Topic> {
        let open = self.served.get_mut(&peer)?;
        let ((topic, ..), _) = open.pop_first()?;
        let next = open.first_key_value().map(|((topic, ..), _)| *topic);
        if open.is_empty() {
            self.served.remove(&peer);
        }
        (next != Some(topic)).then_some(topic)
    }

    /// Whether the peer waits for an answer about this store.
    pub(super) fn serves(&self, peer: NodeId, topic: Topic) -> bool {
        let first = (topic, false, NodeId::default(), 0);
        let open = self.served.get(&peer);
        let next = open.and_then(|open| open.range(first..).next());
        next.is_some_and(|((of_topic, ..), _)| *of_topic == topic)
    }

    /// The number of pending wants of all peers.
    pub(super) fn served_wants(&self) -> usize {
        self.served.values().map(BTreeMap::len).sum()
    }

    /// The number of ranges in these wants.
    pub(super) fn served_ranges(&self) -> usize {
        self.served.values().map(ranges_of).sum()
    }

    /// The number of collected summaries in all rounds.
    pub(super) fn collected_summaries(&self) -> usize {
        let finished = self
            .running
            .values()
            .filter_map(|round| round.found.as_ref());
        finished
            .chain(self.comparisons.iter())
            .map(Comparison::size)
            .sum()
    }

    /// The number of running rounds for a topic.
    pub(super) fn count_for(&self, topic: Topic) -> usize {
        self.running
            .keys()
            .filter(|(_, of_topic)| *of_topic == topic)
            .count()
    }

    /// The number of running rounds.
    pub(super) fn len(&self) -> usize {
        self.running.len()
    }
}

fn ranges_of(open: &Served) -> usize {
    open.values().map(ranges_in).sum()
}

fn ranges_in(want: &Option<Want>) -> usize {
    want.as_ref().map_or(0, |want| want.have.len())
}

/// Splits wants into batches that each fit into a message.
pub(super) fn batch_wants(wants: Vec<Want>) -> Vec<Vec<Want>> {
    let mut batches: Vec<Vec<Want>> = Vec::new();
    let mut ranges = 0;
    for want in wants {
        let full = batches.last().is_none_or(|last| last.len() >= MAX_WANTS)
            || ranges + want.have.len() > MAX_WANT_RANGES;
        if full {
            batches.push(Vec::new());
            ranges = 0;
        }
        ranges += want.have.len();
        if let Some(last) = batches.last_mut() {
            last.push(want);
        }
    }
    batches
}
