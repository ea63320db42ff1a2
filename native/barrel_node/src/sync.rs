// SPDX-License-Identifier: Apache-2.0

//! Sync (anti-entropy): two replicas find their differences, and each fetches what it lacks.
//!
//! ```text
//! initiator                               responder
//!   | root -------------------------------> |
//!   | <------------------------------ equal |   most rounds end here, after 34 bytes
//!   |                                       |
//!   | <---------------------------- buckets |   2 KiB
//!   | summaries of the differing buckets -> |
//!   | <------------- summaries, as answer   |   now both know what they lack
//!   | wants ------------------------------> |
//!   | <-------------------------- chunks ...|   built one at a time, when the link can send
//!   | <------------------------------- done |
//!   | root ...                              |   repeated while a round brings new data
//! ```
//!
//! The responder sends its own wants in the same round, so one round updates both nodes. A want
//! contains everything that its answer depends on, and each chunk can be applied alone. A broken
//! link therefore loses only the rest of the answer.
//!
//! A map can have any number of logs, so `sync/comparison.rs` replaces the exchange of summaries. If
//! the initiator then wants nothing, it has applied all operations of the responder. If their entries
//! still differ, it fetches those that it has lost.
//!
//! [`Syncs`] owns the state of all syncs, borrows the rest as a [`Context`], and returns
//! [`SyncOutput`]s. `sync/schedule.rs` starts rounds, `sync/handler.rs` handles their messages, and
//! `sync/rounds.rs` has their state. `sync/backlog.rs` catches up peers whose send queue was full.
//! `sync/periodic.rs` chooses the partners of each period, and `sync/digest.rs` saves their rounds
//! while all stores are equal.
//! `sync/divergence.rs` handles replicas of a map that a sync has left different.
//! `sync/goal.rs` syncs a map on request, and `sync/sources.rs` decides when a first sync has ended.
//! `sync/keepers.rs` finds the members whose entries a starting node needs.
//! `sync/absences.rs` finds out which replicas may lack removals.
//!
//! # Terms
//!
//! - *lasting link*: a link that stays open while idle: to a neighbour, or to any member of a small
//!   cluster.
//! - *digest*: one hash of all stores that two nodes keep.
//! - *sparse map*: a map that some member does not keep, and to one of whose replicas this node has
//!   no lasting link.

mod absences;
mod backlog;
mod comparison;
mod digest;
mod divergence;
mod goal;
mod handler;
mod keepers;
pub(crate) mod limit;
mod periodic;
mod rounds;
mod schedule;
mod sources;
mod sparse;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use barrel_hyparview::HyParView;
use barrel_members::{Claim, Members};
use barrel_ormap::{Clock, LwwMap};
use bytes::Bytes;
use rand_chacha::ChaCha8Rng;

use crate::config::Config;
use crate::event::{Refusal, Violation};
use crate::links::Links;
use crate::older::OlderNodes;
use crate::queue::Class;
use crate::refusals::Refusals;
use crate::stores::{Sources, Stores};
use crate::topic::Topic;
use crate::wire::Piece;
use crate::{NodeId, Now};
use absences::Confirmations;
use divergence::Divergences;
use goal::Partners;
use periodic::RandomMembers;
use rounds::Rounds;
use schedule::Schedule;
use sparse::SparseMaps;

pub(crate) use backlog::Backlog;
pub use goal::{Goal, Progress};
pub(crate) use rounds::{MAX_SERVED, MAX_SERVED_RANGES};

/// The syncs of one node with all its peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Syncs {
    schedule: Schedule,
    sparse: SparseMaps,
    random_members: RandomMembers,
    /// The peers whose stores are compared when their greeting has arrived.
    ungreeted: BTreeSet<NodeId>,
    rounds: Rounds,
    backlog: Backlog,
    divergences: Divergences,
    partners: Partners,
    confirmations: Confirmations,
    sources: BTreeMap<Topic, Sources>,
    /// The peers to which this node has sent wants on their current link.
    asked: BTreeSet<NodeId>,
    /// When each store was last found equal to a peer's.
    synced_at: BTreeMap<Topic, Duration>,
    /// A sync of the directory (or, without one, of the registry) has completed since the join.
    initial_sync_done: bool,
    /// A sync of the registry has completed since the join, and `ServicesComplete` was emitted.
    services_complete: bool,
    outputs: Vec<SyncOutput>,
}

/// What [`Syncs`] borrows for one call.
pub(crate) struct Context<'a> {
    pub(crate) now: Now,
    pub(crate) me: NodeId,
    pub(crate) stores: &'a mut Stores,
    pub(crate) clock: &'a mut Clock,
    pub(crate) rng: &'a mut ChaCha8Rng,
    pub(crate) config: &'a Config,
    pub(crate) links: &'a Links,
    pub(crate) overlay: &'a HyParView<NodeId>,
    pub(crate) members: &'a Members<NodeId>,
    pub(crate) older: &'a OlderNodes,
    pub(crate) refusals: &'a Refusals,
}

/// What [`Syncs`] needs from the node.
#[derive(Clone, Debug)]
pub(crate) enum SyncOutput {
    /// Queue a frame, and dial the peer if there is no link.
    Send(NodeId, Class, Bytes),
    /// Open a link to a peer.
    Dial(NodeId),
    /// [`Syncs::next_chunk`] has frames for this peer.
    ChunksReady(NodeId),
    /// Verify and apply a requested piece, then call [`Syncs::handle_applied`].
    Apply(NodeId, Topic, Piece),
    /// Apply a peer's claims, then call [`Syncs::finish_claims`].
    Claims {
        peer: NodeId,
        answer: bool,
        claims: Vec<Claim<NodeId>>,
    },
    /// A round has ended. If it has brought new data, another one follows.
    RoundEnded {
        peer: NodeId,
        topic: Topic,
        is_new: bool,
    },
    /// Write these sources into this node's announcement of a map.
    Sources(Topic, Sources),
    /// Ask a replica to confirm `id` when its copy of a map is durable.
    Flush {
        peer: NodeId,
        map: Topic,
        id: u64,
    },
    /// A map need no longer wait for its first sync.
    MapReady(Topic),
    /// A goal of this map may have another state.
    GoalProgress(Topic),
    /// The first sync of the registry has completed.
    ServicesComplete,
    Violation(NodeId, Violation),
    Refused(Refusal),
}

/// The sizes of the containers that peers can grow. [`Usage`](crate::Usage) describes them.
pub(crate) struct Sizes {
    pub(crate) rounds: usize,
    pub(crate) summaries: usize,
    pub(crate) backlog: usize,
    pub(crate) wants: usize,
    pub(crate) want_ranges: usize,
}

impl Syncs {
    pub(crate) fn new(now: Now, config: &Config, rng: &mut ChaCha8Rng) -> Self {
        Self {
            schedule: Schedule::new(now, config, rng),
            ..Self::default()
        }
    }

    /// Returns the outputs since the last call, in order.
    pub(crate) fn take_outputs(&mut self) -> Vec<SyncOutput> {
        let progressed = self.partners.take_progressed().into_iter();
        self.outputs
            .extend(progressed.map(SyncOutput::GoalProgress));
        std::mem::take(&mut self.outputs)
    }

    /// Forgets a peer whose link is gone.
    pub(crate) fn drop_peer(&mut self, peer: NodeId) {
        self.rounds.drop_peer(peer);
        self.backlog.drop_peer(peer);
        self.asked.remove(&peer);
    }

    /// Forgets a map that is closed.
    pub(crate) fn drop_map(&mut self, map: Topic) {
        self.rounds.drop_topic(map);
        self.backlog.drop_topic(map);
        self.divergences.drop_map(map);
        self.sources.remove(&map);
        self.sparse.drop_map(map);
        self.synced_at.remove(&map);
    }

    /// Ends all syncs, because this node has left its cluster.
    pub(crate) fn handle_leave(&mut self) {
        self.rounds = Rounds::default();
        self.backlog = Backlog::default();
        self.divergences = Divergences::default();
        self.partners = Partners::default();
        self.confirmations = Confirmations::default();
        self.sources.clear();
        self.sparse = SparseMaps::default();
        self.ungreeted.clear();
        self.initial_sync_done = false;
        self.services_complete = false;
    }

    /// Handles the answers to [`SyncOutput::Flush`]. Other ids are ignored.
    pub(crate) fn handle_confirmations(&mut self, peer: NodeId, ids: &[u64]) {
        self.partners.on_confirmations(peer, ids);
    }

    /// Records that this node has got the members without a sync.
    pub(crate) fn skip_initial_sync(&mut self) {
        self.initial_sync_done = true;
    }

    pub(crate) fn is_initial_sync_done(&self) -> bool {
        self.initial_sync_done
    }

    pub(crate) fn is_running(&self, now: Now, peer: NodeId, topic: Topic) -> bool {
        self.rounds.runs_until(peer, topic) > Some(now.mono)
    }

    /// When the last round with this peer times out, if any is running.
    pub(crate) fn runs_until(&self, peer: NodeId) -> Option<Duration> {
        self.rounds.last_deadline(peer)
    }

    /// When each store was last found equal to a peer's.
    pub(crate) fn synced_at(&self) -> &BTreeMap<Topic, Duration> {
        &self.synced_at
    }

    pub(crate) fn sizes(&self) -> Sizes {
        Sizes {
            rounds: self.rounds.len(),
            summaries: self.rounds.collected_summaries(),
            backlog: self.backlog.len(),
            wants: self.rounds.served_wants(),
            want_ranges: self.rounds.served_ranges(),
        }
    }
}

impl Context<'_> {
    fn map(&self, map: Topic) -> Option<&LwwMap> {
        self.stores.maps.get(&map)
    }

    fn set_time(&mut self, topic: Topic) {
        if let Some(store) = self.stores.maps.get_mut(&topic) {
            store.set_time(self.now, self.clock);
        }
    }

    fn root(&self, topic: Topic) -> Option<u128> {
        if topic == Topic::CLAIMS {
            Some(self.members.digest())
        } else {
            self.stores.root(topic)
        }
    }

    fn incarnation_of(&self, member: NodeId) -> Option<u64> {
        Some(self.members.record_summary(member)?.incarnation)
    }

    fn other_replicas(&self, map: Topic) -> Vec<NodeId> {
        let is_other = |replica: &NodeId| {
            *replica != self.me && self.members.is_up(*replica) && !self.older.is_member(*replica)
        };
        self.stores.replicas.of(map).filter(is_other).collect()
    }

    /// The other reachable replicas of a map, without the members that have an `excluded` name.
    pub(crate) fn replicas_for_copies(
        &self,
        map: Topic,
        excluded: &[impl AsRef<str>],
    ) -> Vec<NodeId> {
        let excluded: Vec<NodeId> = excluded
            .iter()
            .filter_map(|name| self.members.by_name(name.as_ref()))
            .collect();
        let mut replicas = self.other_replicas(map);
        replicas.retain(|replica| !excluded.contains(replica));
        replicas
    }
}
