//! Helpers for a cluster of whole nodes that grows by real joins.

use std::time::Duration;

use crate::adapter::{SimNode, StartParams, config, id, node_now};
use crate::kernel::{Config, NodeNo, Now, Reach, World};
use crate::subject::{Profile, Subject};

/// The interval between joins.
const BETWEEN_JOINS: Duration = Duration::from_millis(50);

/// The time for all nodes to learn of each other: several sync periods.
const SETTLE: Duration = Duration::from_secs(90);

/// The value of every service.
const VALUE: &[u8] = &[9; 24];

/// Starts or restarts a node with a directory.
pub(super) fn start(world: &mut World<SimNode>, node: NodeNo, seed: u64) {
    let make = |now: Now| SimNode::start(StartParams::shipped(node, seed, now), now);
    world.start(node, make);
}

/// A converged cluster whose nodes joined one by one. Deaths are detected by timeout.
pub(super) fn grown(nodes: u32, seed: u64) -> World<SimNode> {
    grown_in(Reach::default(), nodes, seed)
}

/// Like [`grown`], in a network in which node 0 is open. A node joins through node 0 if it can
/// dial no other one.
pub(super) fn grown_in(reach: Reach, nodes: u32, seed: u64) -> World<SimNode> {
    let mut world = joined_in(reach, nodes, seed);
    run(&mut world, SETTLE);
    world
}

/// Like [`grown_in`], right after the last join.
pub(super) fn joined_in(reach: Reach, nodes: u32, seed: u64) -> World<SimNode> {
    let mut world = World::new(Config {
        reach: reach.clone(),
        idle_timeout: config(Profile::Shipped).members.link_timeout,
        ..Config::new(seed)
    });
    for _ in 0..nodes {
        let node = world.add();
        start(&mut world, node, seed);
        if node > 0 {
            let mut others = (1..=node / 2).rev().chain(node / 2 + 1..node);
            let contact = others.find(|other| reach.can_dial(node, *other));
            world.act(node, |machine, now| machine.join(now, contact.unwrap_or(0)));
        }
        run(&mut world, BETWEEN_JOINS);
    }
    world
}

/// Runs a world for `span` and discards its events.
pub(super) fn run(world: &mut World<SimNode>, span: Duration) {
    let until = world.now().after(span);
    world.run_until(until);
    world.take_events();
}

/// Registers a service at a node.
pub(super) fn register(world: &mut World<SimNode>, node: NodeNo, key: &str) {
    world.act(node, |machine, now| {
        let result = machine
            .node_mut()
            .register(node_now(now), key.as_bytes(), VALUE);
        assert!(result.is_ok(), "node {node} refuses {key}: {result:?}");
        machine.node_mut().commit(node_now(now));
    });
}

/// Whether `node` has the service of `origin` in its registry.
pub(super) fn knows(world: &World<SimNode>, node: NodeNo, origin: NodeNo, key: &str) -> bool {
    world.machine(node).is_some_and(|one| {
        let mut entries = one.node().registry().entries(id(origin));
        entries.any(|(pair, _)| pair.key() == key.as_bytes())
    })
}
