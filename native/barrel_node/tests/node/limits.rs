// SPDX-License-Identifier: Apache-2.0

//! The limits outside maps: each is reported, or loses nothing.

use std::time::Duration;

use crate::net::frames::{self, Claim, DIRECTORY, Delta, Record, UNREACHABLE};
use crate::net::{Net, attack::Attack};
use barrel_node::{Config, Event, Goal, MapConfig, NodeId, Progress, Refusal, Topic};

const MINUTE: Duration = Duration::from_secs(60);

fn refusals(net: &Net, id: NodeId) -> Vec<Refusal> {
    net.nodes[&id].refusals(net.now).collect()
}

fn assert_no_violation(net: &Net) {
    let mut events = net.events.values().flatten();
    assert_eq!(
        events.find(|event| matches!(event, Event::Misbehaved { .. })),
        None
    );
}

#[test]
fn a_full_directory_is_reported_until_it_has_room() {
    let (mut net, mut config) = (Net::default(), Config::default());
    config.members.set_max_members(3);
    let ids = net.cluster(4, &config);
    net.run(2 * MINUTE);
    assert_eq!(refusals(&net, ids[0]), [Refusal::Member]);
    assert_eq!(
        net.count(ids[0], |event| *event == Event::Refused(Refusal::Member)),
        1
    );
    let now = net.now;
    net.act(ids[1], |node| node.leave(now));
    net.run(2 * MINUTE);
    assert!(net.nodes[&ids[0]].members().is_up(ids[3]));
    assert_eq!(refusals(&net, ids[0]), []);
}

#[test]
fn a_node_reports_the_names_that_it_has_no_room_for() {
    let mut net = Net::default();
    let large = net.start(1, Config::default());
    let config = Config {
        max_names: 0,
        ..Config::default()
    };
    let (small, now) = (net.start(2, config), net.now);
    // Together they exceed the 32 MiB that a registry reserves for the entries of the library.
    let value = "x".repeat(60_000);
    for number in 0..600 {
        net.register(large, &number.to_string(), &value);
    }
    net.join(small, large);
    assert!(net.act(small, |node| node.register(now, b"name", b"").is_err()));
    assert_eq!(
        refusals(&net, small),
        [Refusal::OwnName, Refusal::RemoteNames]
    );
}

#[test]
fn a_node_joins_a_cluster_with_thousands_of_dead_members() {
    const DEAD: usize = 6000;
    let mut cluster = Attack::of(1);
    for number in 0..DEAD as u64 {
        let mut key = [0xee; 32];
        key[..8].copy_from_slice(&number.to_le_bytes());
        let record = Record::of(key, &format!("dead{number}@host"));
        let (member, name) = (record.id(), record.name.as_bytes());
        let delta = Delta::of(member, 1, 0, 1).add(1, cluster.stamp(), name, &record.bytes());
        cluster.send(delta.gossip(DIRECTORY));
        cluster.send(frames::claims(&[Claim {
            member,
            incarnation: 1,
            refutation_seq: 0,
            status: UNREACHABLE,
        }]));
    }
    let (mut net, contact) = (cluster.net, cluster.honest[0]);
    let new = net.start(2, Config::default());
    net.join(new, contact);
    assert_no_violation(&net);
    let members = net.nodes[&new].members();
    assert_eq!((members.len(), members.up()), (DEAD + 3, 3));
}

#[test]
fn too_many_keys_for_one_name_are_reported() {
    let mut cluster = Attack::of(1);
    for number in 0..1100_u64 {
        let mut key = [0xee; 32];
        key[..8].copy_from_slice(&number.to_le_bytes());
        let record = Record::of(key, "copied@host");
        let delta = Delta::of(record.id(), 1, 0, 1).add(
            1,
            cluster.stamp(),
            record.name.as_bytes(),
            &record.bytes(),
        );
        cluster.send(delta.gossip(DIRECTORY));
    }
    assert_eq!(
        refusals(&cluster.net, cluster.honest[0]),
        [Refusal::Contender]
    );
}

#[test]
fn a_broadcast_that_was_announced_and_never_arrives_is_reported() {
    let mut cluster = Attack::of(1);
    cluster.send(frames::ihave(&[frames::BroadcastId {
        topic: Topic::BROADCAST.0,
        origin: NodeId([7; 16]),
        incarnation: 1,
        seq: 1,
        span: 0,
    }]));
    cluster.net.run(MINUTE);
    assert_eq!(
        refusals(&cluster.net, cluster.honest[0]),
        [Refusal::Broadcast]
    );
}

#[test]
fn a_walk_that_is_configured_too_long_is_shortened() {
    let (mut net, mut config) = (Net::default(), Config::default());
    config.overlay.arwl = u8::MAX;
    net.cluster(4, &config);
    assert_no_violation(&net);
}

#[test]
fn a_map_is_not_synced_while_a_full_directory_hides_its_replicas() {
    let (mut net, mut config) = (Net::default(), Config::default());
    config.members.set_max_members(1);
    let ids = net.cluster(2, &config);
    let (now, map) = (net.now, Topic(1000));
    let progress = net.act(ids[1], |node| {
        node.open_map(now, map, MapConfig::default(), [])
            .expect("no records");
        node.pursue_goal(now, map, 1, &Goal::CatchUp)
    });
    assert!(matches!(progress, Progress::Refused(_)), "{progress:?}");
}
