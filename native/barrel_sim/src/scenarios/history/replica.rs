//! Drives one node with a map and shortened lifetimes, as the Erlang side of a real node does.

use std::time::Duration;

use barrel_node::{Goal, MapConfig, Node, Progress, Saved, Topic};
use bytes::Bytes;

use crate::adapter::{SimNode, StartParams, node_now};
use crate::kernel::{NodeNo, World};
use crate::past::Rows;
use crate::scenarios::cluster;
use crate::subject::Subject;

pub(super) const MAP: Topic = Topic(Topic::RESERVED);

/// The lifetime of records, departures, dead members, their names, and removals.
pub(super) const EXPIRY: Duration = Duration::from_secs(300);

/// A goal may have to wait until the death of a replica is detected.
const GOAL_TIMEOUT: Duration = Duration::from_secs(60);
const GOAL_POLL: Duration = Duration::from_millis(100);

pub(super) fn start(world: &mut World<SimNode>, node: NodeNo, seed: u64, saved: Option<Saved>) {
    world.start(node, |now| {
        let mut params = StartParams::shipped(node, seed, now);
        params.saved = saved;
        params.config.members.record_ttl = EXPIRY;
        params.config.members.drop_after = EXPIRY;
        params.config.members.left_claim_ttl = EXPIRY;
        SimNode::start(params, now)
    });
}

pub(super) fn join(world: &mut World<SimNode>, node: NodeNo, contact: NodeNo) {
    world.act(node, |machine, now| machine.join(now, contact));
}

/// Opens the map, which is persistent if the node has a disk.
pub(super) fn open(world: &mut World<SimNode>, node: NodeNo, disk: Option<Rows>) {
    let config = MapConfig {
        horizon: EXPIRY,
        persist: disk.is_some(),
        ..MapConfig::default()
    };
    world.act(node, |machine, now| {
        let (gossip, now) = (machine.node_mut(), node_now(now));
        let opened = gossip.open_map(now, MAP, config, disk.unwrap_or_default());
        assert!(opened.is_ok(), "node {node} refuses its rows");
        gossip.commit(now);
    });
}

/// Writes a value, or removes the key, on a node and in the model.
pub(super) fn write(
    world: &mut World<SimNode>,
    node: NodeNo,
    model: &mut Rows,
    key: Bytes,
    value: Option<Bytes>,
) {
    world.act(node, |machine, now| {
        let (gossip, now) = (machine.node_mut(), node_now(now));
        let error = match &value {
            Some(value) => gossip.map_put(now, MAP, &key, value).err(),
            None => gossip.map_remove(now, MAP, &key).err(),
        };
        assert!(error.is_none(), "node {node} refuses a write: {error:?}");
        gossip.commit(now);
    });
    set(model, key, value);
}

pub(super) fn set(rows: &mut Rows, key: Bytes, value: Option<Bytes>) {
    match value {
        Some(value) => rows.insert(key, value),
        None => rows.remove(&key),
    };
}

/// Runs the world until the node knows another replica and has reached the goal. Returns `false`
/// after [`GOAL_TIMEOUT`].
pub(super) fn reach_goal(world: &mut World<SimNode>, node: NodeNo, goal: &Goal) -> bool {
    let deadline = world.now().after(GOAL_TIMEOUT);
    let ticket = world.steps() + 1;
    while world.now() < deadline {
        let is_reached = world.act(node, |machine, now| {
            let gossip = machine.node_mut();
            let has_joined = gossip.replicas(MAP).any(|other| other != gossip.id());
            has_joined && gossip.pursue_goal(node_now(now), MAP, ticket, goal) == Progress::Reached
        });
        if is_reached == Some(true) {
            return true;
        }
        cluster::run(world, GOAL_POLL);
    }
    false
}

pub(super) fn node(world: &World<SimNode>, node: NodeNo) -> &Node {
    match world.machine(node) {
        Some(machine) => machine.node(),
        None => unreachable!("node {node} is down"),
    }
}

/// Counts the keys that are missing, outdated or surplus on a node, of those that the model covers.
pub(super) fn count_wrong(node: &Node, model: &Rows, covers: fn(&[u8]) -> bool) -> usize {
    let Some(map) = node.map(MAP) else {
        return model.len();
    };
    let different = model
        .iter()
        .filter(|(key, value)| map.get(key) != Some(value.as_ref()));
    let surplus = map
        .iter()
        .filter(|pair| covers(pair.key()) && !model.contains_key(pair.key()));
    different.count() + surplus.count()
}
