// SPDX-License-Identifier: Apache-2.0

//! A deterministic, single-threaded network simulation in virtual time. Links have a fixed
//! latency and form a random graph.

#![allow(
    dead_code,
    clippy::unwrap_used,
    unreachable_pub,
    unused_imports,
    reason = "several targets use parts of this"
)]

mod graph;
mod report;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

use barrel_plumtree::{Config, DeliveryOutcome, Event, Message, Output, Plumtree, Seen};
use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

pub use report::{Report, Summary};

/// An index into [`Network::nodes`].
pub type Peer = usize;
/// An index into [`Network::reports`].
pub type Id = usize;

/// Neighbours per node: the size of HyParView's active view.
pub const DEGREE: usize = 5;

pub const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// One-way link latency.
#[derive(Clone, Copy, Debug)]
pub enum Latency {
    /// 10 ms each.
    Unit,
    /// 10 to 100 ms, drawn for each link.
    Wan,
}

/// How messages are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The message is dropped and neither end is notified.
    Silent,
    /// The link fails, dropping all messages in flight, and is replaced by a new one.
    Reset,
}

/// The messages that a node has accepted.
#[derive(Clone, Default)]
pub struct Store {
    seen: BTreeSet<Id>,
}

impl Seen<Id> for Store {
    fn seen(&self, id: &Id) -> bool {
        self.seen.contains(id)
    }

    fn body(&self, id: &Id) -> Option<Bytes> {
        self.seen.contains(id).then(body)
    }
}

fn body() -> Bytes {
    Bytes::from_static(b"a message")
}

pub struct Node {
    pub tree: Plumtree<Peer, Id>,
    pub store: Store,
    pub alive: bool,
    timeout_at: Option<Duration>,
}

#[derive(Clone, Copy)]
struct Link {
    latency: Duration,
    /// Messages sent on an earlier generation of the link are dropped.
    generation: u64,
}

enum Action {
    Timeout(Peer),
    Arrival(Peer, Peer, u64, Message<Id>),
}

/// A scheduled action. Ordered by time, then by order of scheduling.
struct Scheduled {
    at: Duration,
    step: u64,
    action: Action,
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.step).cmp(&(self.at, self.step))
    }
}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        self.step == other.step
    }
}

impl Eq for Scheduled {}

pub struct Network {
    pub now: Duration,
    pub nodes: Vec<Node>,
    pub reports: Vec<Report>,
    /// Loss rate in parts per million, and the kind of loss.
    pub loss: (u32, Loss),
    config: Config,
    latency: Latency,
    links: BTreeMap<(Peer, Peer), Link>,
    generations: u64,
    due: BinaryHeap<Scheduled>,
    steps: u64,
    rng: ChaCha8Rng,
}

impl Network {
    /// Nodes without links.
    pub fn new(size: usize, latency: Latency, config: &Config, seed: u64) -> Self {
        let node = |n| Node {
            tree: Plumtree::new(config.clone(), seed ^ ((n as u64) << 20)),
            store: Store::default(),
            alive: true,
            timeout_at: None,
        };
        Self {
            now: Duration::ZERO,
            nodes: (0..size).map(node).collect(),
            reports: Vec::new(),
            loss: (0, Loss::Silent),
            config: config.clone(),
            latency,
            links: BTreeMap::new(),
            generations: 0,
            due: BinaryHeap::new(),
            steps: 0,
            rng: ChaCha8Rng::seed_from_u64(seed),
        }
    }

    /// Nodes with [`DEGREE`] neighbours each, at random.
    pub fn random(size: usize, latency: Latency, config: &Config, seed: u64) -> Self {
        let mut network = Self::new(size, latency, config, seed);
        for (a, b) in graph::regular(size, DEGREE, &mut network.rng) {
            network.link(a, b);
        }
        network
    }

    /// A ring with up to `more` additional random links.
    pub fn ring(size: usize, more: usize, config: &Config, seed: u64) -> Self {
        let mut network = Self::new(size, Latency::Wan, config, seed);
        for peer in 0..size {
            network.link(peer, (peer + 1) % size);
        }
        for _ in 0..more {
            let (a, b) = (network.random_node(), network.random_node());
            if a != b {
                network.link(a, b);
            }
        }
        network
    }

    pub fn links(&self) -> Vec<(Peer, Peer)> {
        self.links.keys().copied().collect()
    }

    pub fn alive(&self) -> usize {
        self.nodes.iter().filter(|node| node.alive).count()
    }

    pub fn is_linked(&self, a: Peer, b: Peer) -> bool {
        self.links.contains_key(&ends(a, b))
    }

    /// Links two nodes, or replaces their link.
    pub fn link(&mut self, a: Peer, b: Peer) {
        let latency = match self.links.get(&ends(a, b)) {
            Some(link) => link.latency,
            None => match self.latency {
                Latency::Unit => ms(10),
                Latency::Wan => Duration::from_micros(self.rng.random_range(10_000..=100_000)),
            },
        };
        self.unlink(a, b);
        self.generations += 1;
        let generation = self.generations;
        let link = Link {
            latency,
            generation,
        };
        self.links.insert(ends(a, b), link);
        for (me, peer) in [(a, b), (b, a)] {
            let tree = &mut self.nodes[me].tree;
            tree.handle_neighbor_up(self.now, peer);
            tree.handle_rtt(peer, latency * 2);
            self.drain(me);
        }
    }

    /// Removes a link and drops its messages in flight.
    pub fn unlink(&mut self, a: Peer, b: Peer) {
        if self.links.remove(&ends(a, b)).is_some() {
            for (me, peer) in [(a, b), (b, a)] {
                let tree = &mut self.nodes[me].tree;
                tree.handle_neighbor_down(self.now, peer);
                self.drain(me);
            }
        }
    }

    /// Kills `percent` of the nodes at once. Survivors replace lost neighbours with other
    /// survivors, as HyParView does.
    pub fn kill(&mut self, percent: usize) {
        let mut victims: Vec<Peer> = (0..self.nodes.len()).collect();
        graph::shuffle(&mut victims, &mut self.rng);
        victims.truncate(self.nodes.len() * percent / 100);
        for &victim in &victims {
            self.nodes[victim].alive = false;
        }
        let dead: Vec<_> = self
            .links
            .keys()
            .copied()
            .filter(|&(a, b)| !self.nodes[a].alive || !self.nodes[b].alive)
            .collect();
        for (a, b) in dead {
            self.unlink(a, b);
        }
        let mut free = Vec::new();
        for (peer, node) in self.nodes.iter().enumerate().filter(|(_, n)| n.alive) {
            let stats = node.tree.stats();
            free.extend((stats.eager + stats.lazy..DEGREE).map(|_| peer));
        }
        let links = self.links.keys().copied().collect();
        for (a, b) in graph::pair(free, links, &mut self.rng).0 {
            self.link(a, b);
        }
    }

    /// Broadcasts from a live node.
    pub fn broadcast(&mut self, origin: Peer) -> Id {
        let id = self.reports.len();
        self.reports.push(Report::new(self.now, self.alive()));
        let node = &mut self.nodes[origin];
        node.store.seen.insert(id);
        node.tree.broadcast(self.now, id, body());
        self.drain(origin);
        id
    }

    /// Copies all messages of `from` to `to`, as a sync would.
    pub fn fetch(&mut self, from: Peer, to: Peer) {
        let theirs = &self.nodes[from].store.seen;
        let new: Vec<Id> = theirs
            .difference(&self.nodes[to].store.seen)
            .copied()
            .collect();
        for id in new {
            self.nodes[to].store.seen.insert(id);
            self.reports[id].fetched += 1;
        }
    }

    /// Picks a random live node.
    pub fn random_node(&mut self) -> Peer {
        loop {
            let peer = self.rng.random_range(0..self.nodes.len());
            if self.nodes[peer].alive {
                return peer;
            }
        }
    }

    /// Runs until nothing is scheduled.
    pub fn run(&mut self) {
        while self.step(Duration::MAX) {}
    }

    pub fn run_for(&mut self, time: Duration) {
        let until = self.now + time;
        while self.step(until) {}
        self.now = until;
    }

    fn step(&mut self, until: Duration) -> bool {
        if self.due.peek().is_none_or(|due| due.at > until) {
            return false;
        }
        let Some(due) = self.due.pop() else {
            return false;
        };
        self.now = due.at;
        match due.action {
            Action::Timeout(peer) => self.handle_timeout(peer),
            Action::Arrival(from, to, generation, msg) => {
                self.handle_arrival(from, to, generation, msg);
            }
        }
        true
    }

    fn schedule(&mut self, at: Duration, action: Action) {
        self.steps += 1;
        let step = self.steps;
        self.due.push(Scheduled { at, step, action });
    }

    fn handle_timeout(&mut self, peer: Peer) {
        let node = &mut self.nodes[peer];
        if node.timeout_at == Some(self.now) {
            node.timeout_at = None;
            if node.alive {
                node.tree.handle_timeout(self.now, &node.store);
            }
        }
        self.drain(peer);
    }

    fn handle_arrival(&mut self, from: Peer, to: Peer, generation: u64, msg: Message<Id>) {
        let link = self.links.get(&ends(from, to));
        if link.is_none_or(|link| link.generation != generation) {
            return;
        }
        let (part, loss) = self.loss;
        if part > 0 && self.rng.random_range(0..1_000_000) < part {
            if loss == Loss::Reset {
                self.link(from, to);
            }
            return;
        }
        self.deliver(from, to, msg).unwrap();
    }

    /// Hands a message to `to` directly, without a link.
    pub fn deliver(
        &mut self,
        from: Peer,
        to: Peer,
        msg: Message<Id>,
    ) -> Result<(), barrel_plumtree::Misbehaved<Peer>> {
        let node = &mut self.nodes[to];
        let result = node.tree.handle_message(self.now, from, msg, &node.store);
        self.drain(to);
        result
    }

    fn drain(&mut self, peer: Peer) {
        if !self.nodes[peer].alive {
            return;
        }
        while let Some(output) = self.nodes[peer].tree.poll_output() {
            match output {
                Output::Send { to, msg } => self.send(peer, to, msg),
                Output::Deliver {
                    from, id, round, ..
                } => {
                    let node = &mut self.nodes[peer];
                    let new = node.store.seen.insert(id);
                    assert!(new, "{id} is delivered to {peer} twice");
                    node.tree
                        .handle_delivery_outcome(self.now, from, id, DeliveryOutcome::New);
                    self.reports[id].delivered(self.now, round);
                }
                Output::Event(Event::Lost { id, .. }) => self.reports[id].lost += 1,
                Output::Event(_) => {}
            }
        }
        self.schedule_timeout(peer);
    }

    fn schedule_timeout(&mut self, peer: Peer) {
        let node = &mut self.nodes[peer];
        let wanted = node.tree.poll_timeout().map(|at| at.max(self.now));
        if let Some(at) = wanted
            && node.timeout_at.is_none_or(|set| at < set)
        {
            node.timeout_at = Some(at);
            self.schedule(at, Action::Timeout(peer));
        }
    }

    fn send(&mut self, from: Peer, to: Peer, msg: Message<Id>) {
        let latest = self.reports.len().saturating_sub(1);
        match &msg {
            Message::Gossip { id, .. } => self.reports[*id].payloads += 1,
            Message::IHave { ids } => {
                for (id, _) in ids {
                    self.reports[*id].announced += 1;
                }
            }
            Message::Graft { id, .. } => {
                if let Some(report) = self.reports.get_mut(id.unwrap_or(latest)) {
                    report.grafts += 1;
                }
            }
            Message::Prune => {
                if let Some(report) = self.reports.get_mut(latest) {
                    report.prunes += 1;
                }
            }
        }
        if let Some(link) = self.links.get(&ends(from, to)).copied() {
            let at = self.now + link.latency;
            self.schedule(at, Action::Arrival(from, to, link.generation, msg));
        }
    }
}

fn ends(a: Peer, b: Peer) -> (Peer, Peer) {
    (a.min(b), a.max(b))
}
