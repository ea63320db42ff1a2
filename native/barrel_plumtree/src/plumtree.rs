// SPDX-License-Identifier: Apache-2.0

//! The state machine and its public methods.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use barrel_base::{RateLimiter, mutant};
use bytes::Bytes;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use crate::anchor::DETACHED_ANCHORS;
use crate::config::Config;
use crate::message::{DeliveryOutcome, Event, Message, Misbehaved, Output, Seen};
use crate::missing::Missing;
use crate::neighbor::Neighbor;
use crate::recent::{Arrival, RecentMessages};
use crate::stats::Stats;
use crate::t1::T1Estimator;

/// The broadcast state of one node. `P` identifies a neighbour and `I` a message. The crate
/// documentation has the driver contract.
#[derive(Clone, Debug)]
pub struct Plumtree<P, I> {
    pub(crate) config: Config,
    pub(crate) rng: ChaCha8Rng,
    /// The driver bounds the number of neighbours.
    pub(crate) neighbors: BTreeMap<P, Neighbor<I>>,
    /// Whether this node has sent or received a message, which implies that a tree exists.
    pub(crate) has_tree: bool,
    /// `ATTACHED_ANCHORS` or `DETACHED_ANCHORS`.
    pub(crate) anchors_wanted: usize,
    pub(crate) missing: Missing<P, I>,
    pub(crate) recent: RecentMessages<I>,
    pub(crate) t1_estimator: T1Estimator,
    /// Rate limit for forwarding messages that first arrived by sync.
    pub(crate) synced_forwards: RateLimiter,
    /// When the queued announcements are sent; `None` if there are none.
    pub(crate) announce_at: Option<Duration>,
    /// The message that awaits `handle_delivery_outcome`.
    delivered: Option<Received<P, I>>,
    /// The driver empties this after each input.
    pub(crate) outputs: VecDeque<Output<P, I>>,
    pub(crate) stats: Stats,
}

/// A received `Gossip` message and its sender.
#[derive(Clone, Debug)]
pub(crate) struct Received<P, I> {
    pub(crate) from: P,
    pub(crate) id: I,
    pub(crate) round: u16,
    pub(crate) body: Bytes,
}

impl<P: Copy + Ord + Debug, I: Clone + Ord + Debug + Hash> Plumtree<P, I> {
    /// Creates a node without neighbours. `seed` is its only source of randomness.
    pub fn new(config: Config, seed: u64) -> Self {
        Self {
            rng: ChaCha8Rng::seed_from_u64(seed),
            neighbors: BTreeMap::new(),
            has_tree: false,
            anchors_wanted: DETACHED_ANCHORS,
            missing: Missing::new(),
            recent: RecentMessages::new(config.max_recent_ids),
            t1_estimator: T1Estimator::new(),
            synced_forwards: RateLimiter::default(),
            announce_at: None,
            delivered: None,
            outputs: VecDeque::new(),
            stats: Stats::default(),
            config,
        }
    }

    /// Adds a neighbour. It starts eager if no tree exists yet or this node is detached from the
    /// tree, otherwise lazy. If `peer` is already a neighbour, its state is reset, because
    /// messages in flight on the old link are lost.
    pub fn handle_neighbor_up(&mut self, now: Duration, peer: P) {
        self.forget_announcer(now, peer);
        self.remove_neighbor(peer);
        self.add_neighbor(peer);
        self.debug_check();
    }

    /// Removes a neighbour. Its pending GRAFTs are sent to other announcers.
    pub fn handle_neighbor_down(&mut self, now: Duration, peer: P) {
        self.forget_announcer(now, peer);
        self.remove_neighbor(peer);
        self.debug_check();
    }

    /// Sets the smoothed round-trip time to a neighbour. Until one is set, T1 stays at
    /// [`Config::t1_max`].
    pub fn handle_rtt(&mut self, peer: P, rtt: Duration) {
        if let Some(neighbor) = self.neighbors.get_mut(&peer) {
            neighbor.rtt = Some(rtt);
        }
    }

    /// Broadcasts a message from this node. The driver must already report it as [`Seen`].
    pub fn broadcast(&mut self, now: Duration, id: I, body: Bytes) {
        self.stats.broadcasts += 1;
        self.has_tree = true;
        self.missing.remove(&id);
        let arrival = Arrival {
            at: now,
            hops: 0,
            announced: None,
        };
        self.recent.insert(now, id.clone(), arrival);
        self.forward(now, None, &[], id, 0, &body);
        self.debug_check();
    }

    /// Announces a message that arrived outside the tree, such as by sync, to all neighbours
    /// except `from`. A neighbour that lacks it requests it and forwards it as usual.
    pub fn announce(&mut self, now: Duration, id: I, from: P) {
        self.announce_to(now, id, |peer| peer != from);
    }

    /// Like [`Self::announce`], to the neighbours that `is_receiver` selects.
    pub fn announce_to(&mut self, now: Duration, id: I, is_receiver: impl Fn(P) -> bool) {
        self.missing.remove(&id);
        for (&peer, neighbor) in &mut self.neighbors {
            if is_receiver(peer) {
                neighbor.queue.push((id.clone(), 0));
            }
        }
        self.schedule_announcements(now);
        self.debug_check();
    }

    /// Handles a message from a neighbour.
    ///
    /// # Errors
    /// The sender violated the protocol. The message is counted and has no other effect.
    pub fn handle_message(
        &mut self,
        now: Duration,
        from: P,
        msg: Message<I>,
        seen: &impl Seen<I>,
    ) -> Result<(), Misbehaved<P>> {
        debug_assert!(self.delivered.is_none(), "a delivery is unanswered");
        self.delivered = None;
        mutant!(AcceptNonNeighbors if !self.neighbors.contains_key(&from) => self.handle_neighbor_up(now, from));
        self.validate_message(from, &msg).inspect_err(|_| {
            self.stats.misbehaved += 1;
        })?;
        match msg {
            Message::Gossip { id, round, body } => {
                let message = Received {
                    from,
                    id,
                    round,
                    body,
                };
                self.handle_gossip(now, message, seen);
            }
            Message::IHave { ids } => self.handle_ihave(now, from, ids, seen),
            Message::Graft { id, round } => self.handle_graft(now, from, id, round, seen),
            Message::Prune => self.handle_prune(from),
        }
        self.debug_check();
        Ok(())
    }

    /// Reports the result of an [`Output::Deliver`].
    pub fn handle_delivery_outcome(
        &mut self,
        now: Duration,
        from: P,
        id: I,
        outcome: DeliveryOutcome,
    ) {
        let Some(message) = self.delivered.take() else {
            debug_assert!(false, "no delivery is pending");
            return;
        };
        debug_assert!(message.from == from && message.id == id, "wrong delivery");
        match outcome {
            DeliveryOutcome::New => self.handle_first_copy(now, message),
            DeliveryOutcome::Duplicate => self.handle_duplicate(now, from, &id),
            DeliveryOutcome::Rejected => self.stats.rejected += 1,
            DeliveryOutcome::Unwanted => self.handle_unwanted(now, id, message.round),
        }
        self.debug_check();
    }

    /// Handles expired deadlines, see [`poll_timeout`](Self::poll_timeout).
    pub fn handle_timeout(&mut self, now: Duration, seen: &impl Seen<I>) {
        if self.announce_at.is_some_and(|at| at <= now) {
            self.flush_announcements();
        }
        // Terminates: each call removes the entry or moves its deadline past `now`.
        while let Some(id) = self.missing.first_due(now) {
            self.graft_next_announcer(now, id, seen);
        }
        self.debug_check();
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Duration> {
        let both = [self.announce_at, self.missing.next_due()];
        both.into_iter().flatten().min()
    }

    /// Returns the next action for the driver.
    #[must_use]
    pub fn poll_output(&mut self) -> Option<Output<P, I>> {
        self.outputs.pop_front()
    }

    /// The neighbours that are sent full messages.
    pub fn eager(&self) -> impl Iterator<Item = P> {
        self.neighbors_by_mode(true)
    }

    /// The neighbours that are sent announcements.
    pub fn lazy(&self) -> impl Iterator<Item = P> {
        self.neighbors_by_mode(false)
    }

    /// Current counters and gauges.
    pub fn stats(&self) -> Stats {
        Stats {
            eager: self.eager().count(),
            lazy: self.lazy().count(),
            pending: self.missing.len(),
            cached: self.recent.len(),
            t1: self.t1(),
            ..self.stats
        }
    }

    /// Checks the invariants. Debug builds call this after each input.
    ///
    /// - All announcers are neighbours and within their limit, as are the messages without one.
    /// - Each missing message has a deadline and is not among the recent messages.
    /// - Each announcement queue is shorter than a batch, and has a deadline unless it is empty.
    /// - All anchors are eager, and there are no more than wanted.
    /// - The recent messages and the T1 samples are within their limits.
    ///
    /// # Errors
    /// A description of the violated invariant.
    pub fn check(&self) -> Result<(), String> {
        self.missing.check(self.config.max_missing_per_neighbor)?;
        if let Some(peer) = self
            .missing
            .peers()
            .find(|p| !self.neighbors.contains_key(p))
        {
            return Err(format!("{peer:?} is an announcer but not a neighbour"));
        }
        if let Some(id) = self.missing.ids().find(|id| self.recent.contains(id)) {
            return Err(format!("{id:?} is both recent and missing"));
        }
        if self.anchors().count() > self.anchors_wanted
            || self.neighbors.values().any(|n| n.anchor && !n.eager)
        {
            return Err("too many anchors, or a lazy anchor".into());
        }
        for (peer, neighbor) in &self.neighbors {
            let queued = neighbor.queue.len();
            if queued > 0 && (queued >= self.config.ihave_batch || self.announce_at.is_none()) {
                return Err(format!("{queued} announcements to {peer:?} are stuck"));
            }
        }
        if !self.recent.is_consistent() || !self.t1_estimator.is_consistent() {
            return Err("the recent messages or the T1 samples are inconsistent".into());
        }
        Ok(())
    }

    fn neighbors_by_mode(&self, eager: bool) -> impl Iterator<Item = P> {
        let matching = self.neighbors.iter().filter(move |(_, n)| n.eager == eager);
        matching.map(|(peer, _)| *peer)
    }

    fn validate_message(&self, peer: P, msg: &Message<I>) -> Result<(), Misbehaved<P>> {
        if !self.neighbors.contains_key(&peer) {
            return Err(Misbehaved::NotANeighbor { peer });
        }
        match msg {
            Message::IHave { ids } if ids.len() > self.config.ids_per_message => {
                let ids = ids.len();
                Err(Misbehaved::TooManyIds { peer, ids })
            }
            _ => Ok(()),
        }
    }

    /// Hands a message to the driver, which answers with `handle_delivery_outcome`.
    pub(crate) fn deliver(&mut self, message: Received<P, I>) {
        self.outputs.push_back(Output::Deliver {
            from: message.from,
            id: message.id.clone(),
            round: message.round,
            body: message.body.clone(),
        });
        self.delivered = Some(message);
    }

    pub(crate) fn send(&mut self, to: P, msg: Message<I>) {
        let stats = &mut self.stats;
        match &msg {
            Message::Gossip { .. } => stats.payload_sent += 1,
            Message::IHave { ids } => {
                stats.ihave_sent += 1;
                stats.ihave_ids_sent += ids.len() as u64;
            }
            Message::Graft { .. } => stats.graft_sent += 1,
            Message::Prune => stats.prune_sent += 1,
        }
        self.outputs.push_back(Output::Send { to, msg });
    }

    pub(crate) fn emit(&mut self, event: Event<P, I>) {
        self.outputs.push_back(Output::Event(event));
    }

    fn debug_check(&self) {
        debug_assert_eq!(self.check(), Ok(()));
    }
}
