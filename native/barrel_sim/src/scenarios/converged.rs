//! A cluster of whole nodes that start with a complete directory, in shared memory.

use std::sync::Arc;
use std::time::Duration;

use barrel_node::{self as node, Pool};

use super::Profile;
use crate::adapter::{SimNode, StartParams, config, node_now};
use crate::kernel::{Config, Latency, NodeNo, SimRng, Time, World, mix};
use crate::measure::Graph;
use crate::report::{Findings, Limit};
use crate::signature_cache::SignatureCache;
use crate::subject::Subject;

/// The interval between joins. It can be short because the nodes already have all records.
const BETWEEN_STARTS: Duration = Duration::from_millis(3);

/// A node's contact joined at least this many nodes earlier: about a second, enough to find
/// neighbours.
const EARLIER: u32 = 300;

/// The time for the last walks to finish and the views to fill.
const REST: Duration = Duration::from_secs(15);

/// A world of whole nodes and their signature cache.
pub(super) struct Cluster {
    pub(super) world: World<SimNode>,
    signature_cache: Arc<SignatureCache>,
    seed: u64,
}

impl Cluster {
    fn new(seed: u64, latency: Latency) -> Self {
        let world = World::new(Config {
            latency,
            // The membership settings assume this timeout.
            idle_timeout: link_timeout(),
            keep_alive: link_timeout() / 3,
            ..Config::new(seed)
        });
        Self {
            world,
            signature_cache: Arc::default(),
            seed,
        }
    }

    /// Nodes that start with each other's records and join one after the other.
    pub(super) fn converged(nodes: u32, seed: u64, latency: Latency) -> Self {
        let mut cluster = Self::unconnected(nodes, seed, latency);
        cluster.import_records();
        cluster.join_all();
        cluster
    }

    /// Sends `broadcasts` messages from random nodes over `span`, so that the tree forms and the
    /// nodes learn its delays.
    pub(super) fn warm(&mut self, broadcasts: u32, span: Duration) {
        let mut rng = SimRng::new(mix(self.seed ^ 0x3a));
        for number in 0..broadcasts {
            if let Some(node) = rng.pick(&self.world.running()).copied() {
                let broadcast =
                    |machine: &mut SimNode, now| machine.broadcast(now, u64::from(number));
                self.world.act(node, broadcast);
            }
            self.run_for(span / broadcasts);
        }
    }

    /// Makes all nodes share one copy of each registry entry.
    pub(super) fn pool(&mut self) {
        let pool = Arc::new(Pool::default());
        for node in self.world.running() {
            let share = |machine: &mut SimNode, _| machine.node_mut().share_entries(pool.clone());
            self.world.act(node, share);
        }
    }

    /// Running nodes without peers.
    pub(super) fn unconnected(nodes: u32, seed: u64, latency: Latency) -> Self {
        let mut cluster = Self::new(seed, latency);
        for _ in 0..nodes {
            let node = cluster.world.add();
            cluster.start(node);
        }
        cluster
    }

    /// Gives the first node the records of all others.
    pub(super) fn import_records(&mut self) {
        for other in self.world.running().into_iter().skip(1) {
            let other = self.world.machine(other).cloned();
            self.world.act(0, |machine, now| {
                let others = other.iter().map(SimNode::node);
                others.for_each(|other| machine.node_mut().import_record(node_now(now), other));
            });
            self.world.take_events();
        }
    }

    /// Shares the first node's directory with all others, and joins them.
    pub(super) fn join_all(&mut self) {
        self.share();
        let mut rng = SimRng::new(mix(self.seed ^ 0xa9));
        for node in self.world.running().into_iter().skip(1) {
            let contact = rng.below(u64::from(node.saturating_sub(EARLIER)));
            self.join(node, contact as NodeNo);
            self.run_for(BETWEEN_STARTS);
        }
        self.run_for(REST);
    }

    fn share(&mut self) {
        let first = self.world.machine(0).cloned();
        for node in self.world.running().into_iter().skip(1) {
            self.world.act(node, |machine, _| {
                let first = first.iter().map(SimNode::node);
                first.for_each(|first| machine.node_mut().adopt_members_of(first));
            });
        }
    }

    /// Starts a new incarnation of a node that is down.
    pub(super) fn start(&mut self, node: NodeNo) {
        let (seed, keys) = (self.seed, self.signature_cache.keys(node));
        self.world.start(node, |now| {
            SimNode::start_with(StartParams::shipped(node, seed, now), keys, now)
        });
    }

    pub(super) fn join(&mut self, node: NodeNo, contact: NodeNo) {
        self.world
            .act(node, |machine, now| machine.join(now, contact));
    }

    /// Runs the world for `span` and discards its events.
    pub(super) fn run_for(&mut self, span: Duration) {
        let until = self.world.now().after(span);
        while self.world.now() < until {
            let next = self.world.now().after(Duration::from_secs(1)).min(until);
            self.world.run_until(next);
            self.world.take_events();
        }
    }

    /// Runs the world up to `until` and passes each event to `on_event`.
    pub(super) fn watch(
        &mut self,
        until: Time,
        step: Duration,
        mut on_event: impl FnMut(Time, NodeNo, &node::Event),
    ) {
        while self.world.now() < until {
            let next = self.world.now().after(step).min(until);
            self.world.run_until(next);
            for one in self.world.take_events() {
                on_event(one.at, one.node, &one.event);
            }
        }
    }

    /// The gossip node, if it is running.
    pub(super) fn node(&self, node: NodeNo) -> Option<&node::Node> {
        self.world.machine(node).map(SimNode::node)
    }

    /// The fewest and the most members that a running node considers up.
    pub(super) fn sizes(&self) -> (usize, usize) {
        let running = self.world.running();
        let nodes = running.iter().filter_map(|node| self.node(*node));
        let sizes = nodes.map(|node| node.members().up());
        (sizes.clone().min().unwrap_or(0), sizes.max().unwrap_or(0))
    }

    /// The percentage of running nodes in the largest component of the overlay.
    pub(super) fn component(&self) -> f64 {
        Graph::of(&self.world).giant_percent()
    }

    /// The longest suspect timeout of any node.
    pub(super) fn suspect_timeout(&self) -> Duration {
        let running = self.world.running();
        let nodes = running.iter().filter_map(|node| self.node(*node));
        nodes
            .map(|node| node.members().suspect_timeout())
            .max()
            .unwrap_or_default()
    }

    /// Whether every running node considers as many members up as there are running nodes.
    pub(super) fn is_converged(&self) -> bool {
        let running = self.world.running().len();
        self.sizes() == (running, running)
    }

    /// Adds the signature counters and the history hash to the findings.
    pub(super) fn close(self, findings: &mut Findings) {
        let checks = self.signature_cache.checks();
        findings.note(
            "M2",
            "verifications of one signed record",
            checks.verified as f64 / checks.signed.max(1) as f64,
            Limit::AtMost(1.0),
        );
        findings.note(
            "M2",
            "records that seemed forged",
            checks.forged as f64,
            Limit::AtMost(0.0),
        );
        findings.note(
            "-",
            "signatures that a node wanted verified",
            checks.asked as f64 / self.world.len().max(1) as f64,
            Limit::Shown,
        );
        findings.add_history(self.world.hash().value(), self.world.steps());
    }
}

/// The default membership settings.
pub(super) fn members_config() -> barrel_members::Config {
    config(Profile::Shipped).members
}

/// The idle timeout that the membership settings assume.
pub(super) fn link_timeout() -> Duration {
    members_config().link_timeout
}
