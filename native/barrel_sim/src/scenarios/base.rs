//! Helpers that build and run a world of either kind of node.

use std::time::Duration;

use crate::kernel::{Config, Detection, NodeNo, Time, World};
use crate::subject::{Profile, Subject};

/// The default shuffle period, which is the length of a cycle.
pub(super) const CYCLE: Duration = Duration::from_secs(10);

/// The interval between joins. A walk of six hops over 10 ms links that must be dialled takes a
/// quarter of a second, so about twenty walks overlap.
const BETWEEN_JOINS: Duration = Duration::from_millis(50);

/// Cycles in which the overlay settles, as in the experiments of the paper.
pub(super) const SETTLE: u32 = 50;

/// An empty world with links of 10 ms, in which deaths are noticed at once.
pub(super) fn world<S: Subject>(seed: u64) -> World<S> {
    World::new(Config {
        detection: Detection::Reset,
        ..Config::new(seed)
    })
}

/// A world whose nodes have just joined one by one through node 0.
pub(super) fn joined<S: Subject>(nodes: u32, seed: u64, profile: Profile) -> World<S> {
    let mut world = world(seed);
    for number in 0..nodes {
        let node = add(&mut world, seed, profile);
        if number > 0 {
            join(&mut world, node, 0);
            let next = world.now().after(BETWEEN_JOINS);
            world.run_until(next);
        }
    }
    // Let the last walks finish.
    run(&mut world, Duration::from_secs(1));
    world
}

/// Adds and starts a node without peers.
pub(super) fn add<S: Subject>(world: &mut World<S>, seed: u64, profile: Profile) -> NodeNo {
    let node = world.add();
    world.start(node, |now| S::create(node, profile, seed, now));
    node
}

pub(super) fn join<S: Subject>(world: &mut World<S>, node: NodeNo, contact: NodeNo) {
    world.act(node, |machine, now| machine.join(now, contact));
}

/// Runs a world for `span` and discards its events.
pub(super) fn run<S: Subject>(world: &mut World<S>, span: Duration) {
    let until: Time = world.now().after(span);
    world.run_until(until);
    world.take_events();
}
