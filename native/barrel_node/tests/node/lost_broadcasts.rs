// SPDX-License-Identifier: Apache-2.0

//! A node reports a broadcast as lost only if that never arrives.

use std::time::Duration;

use crate::net::frames::{self, BroadcastId};
use crate::net::{Net, attack::Attack};
use barrel_node::{Config, Event, NodeId, Refusal, Topic};
use bytes::Bytes;

const SECOND: Duration = Duration::from_secs(1);

fn announce(cluster: &mut Attack, topic: Topic, seq: u64) {
    cluster.send(frames::ihave(&[id_of(topic, seq)]));
}

fn supply(cluster: &mut Attack, seq: u64) {
    cluster.send(frames::gossip(id_of(Topic::BROADCAST, seq), b"late"));
}

fn id_of(topic: Topic, seq: u64) -> BroadcastId {
    BroadcastId {
        topic: topic.0,
        origin: NodeId([7; 16]),
        incarnation: 1,
        seq,
        span: 1,
    }
}

fn delivered(net: &Net, id: NodeId) -> usize {
    net.count(id, |event| matches!(event, Event::Broadcast { .. }))
}

fn given_up(net: &Net, id: NodeId) -> usize {
    net.count(id, |event| matches!(event, Event::Lost(_)))
}

/// The warnings of a node, and its metric.
fn reported(net: &Net, id: NodeId) -> (usize, u64) {
    let warnings = net.count(id, |event| *event == Event::Refused(Refusal::Broadcast));
    (warnings, net.nodes[&id].lost_broadcasts())
}

#[test]
fn only_the_broadcasts_that_never_arrive_are_counted() {
    let mut cluster = Attack::of(1);
    let node = cluster.honest[0];
    for seq in [1, 2, 3, 1] {
        announce(&mut cluster, Topic::BROADCAST, seq);
        cluster.net.run(3 * SECOND);
    }
    supply(&mut cluster, 2);
    assert_eq!(reported(&cluster.net, node), (0, 0));
    cluster.net.run(60 * SECOND);
    assert_eq!(delivered(&cluster.net, node), 1);
    assert_eq!(reported(&cluster.net, node), (1, 2));
}

#[test]
fn a_change_that_a_sync_repairs_is_no_lost_broadcast() {
    let mut cluster = Attack::of(1);
    let node = cluster.honest[0];
    announce(&mut cluster, Topic::REGISTRY, 1);
    cluster.net.run(60 * SECOND);
    assert_eq!(given_up(&cluster.net, node), 1);
    assert_eq!(reported(&cluster.net, node), (0, 0));
}

#[test]
fn a_slow_link_that_keeps_supplying_broadcasts_loses_none() {
    let mut cluster = Attack::of(1);
    let node = cluster.honest[0];
    for seq in 1..=5 {
        announce(&mut cluster, Topic::BROADCAST, seq);
        cluster.net.run(2 * SECOND);
    }
    for seq in 1..=5 {
        cluster.net.run(20 * SECOND);
        supply(&mut cluster, seq);
    }
    cluster.net.run(60 * SECOND);
    assert_eq!(given_up(&cluster.net, node), 5);
    assert_eq!(delivered(&cluster.net, node), 5);
    assert_eq!(reported(&cluster.net, node), (0, 0));
}

#[test]
fn a_broadcast_that_waits_in_the_socket_during_a_pause_is_not_lost() {
    let mut cluster = Attack::of(1);
    let node = cluster.honest[0];
    announce(&mut cluster, Topic::BROADCAST, 1);
    cluster.net.run(3 * SECOND);
    let pause = 100 * SECOND;
    cluster.net.now.mono += pause;
    cluster.net.now.wall_ms += pause.as_millis() as u64;
    let now = cluster.net.now;
    cluster.net.act(node, |node| {
        node.handle_pause(now, pause);
        node.handle_timeout(now);
    });
    supply(&mut cluster, 1);
    cluster.net.run(60 * SECOND);
    assert_eq!(delivered(&cluster.net, node), 1);
    assert_eq!(reported(&cluster.net, node), (0, 0));
}

#[test]
fn a_burst_on_a_slow_line_arrives_late_and_is_not_reported() {
    let mut net = Net::default();
    let ids = net.cluster(2, &Config::default());
    let mut cluster = Attack::around(net, ids.clone());
    (cluster.net.delay, cluster.net.window) = (SECOND / 2, 1);
    let (sent, body) = (7, vec![7; 1 << 20]);
    for seq in 1..=sent as u64 {
        cluster.send(frames::gossip(id_of(Topic::BROADCAST, seq), &body));
    }
    let mut net = cluster.net;
    net.run(120 * SECOND);
    assert!(given_up(&net, ids[1]) > 0);
    assert_eq!(delivered(&net, ids[1]), sent);
    assert_eq!(reported(&net, ids[1]), (0, 0));
}

#[test]
fn a_node_that_cannot_forward_to_one_neighbour_has_missed_nothing_itself() {
    let mut net = Net::default();
    let ids = net.cluster(2, &Config::default());
    let mut cluster = Attack::around(net, ids.clone());
    cluster.net.not_reading.insert(ids[1]);
    for seq in 1..=2000 {
        cluster.send(frames::gossip(id_of(Topic::BROADCAST, seq), &[7; 10_000]));
    }
    let refusals: Vec<_> = cluster.net.nodes[&ids[0]]
        .refusals(cluster.net.now)
        .collect();
    assert_eq!(refusals, [Refusal::Forward]);
    assert_eq!(reported(&cluster.net, ids[0]), (0, 0));
}

#[test]
fn late_answers_to_a_node_that_has_just_joined_are_not_reported() {
    let mut net = Net::default();
    let ids = net.cluster(5, &Config::default());
    net.run(20 * SECOND);
    net.delay = SECOND;
    let late = net.start(100, Config::default());
    net.join(late, ids[0]);
    for _ in 0..200 {
        let now = net.now;
        net.act(ids[1], |node| node.broadcast(now, Bytes::new()))
            .expect("room");
        net.run(SECOND / 10);
    }
    net.run(120 * SECOND);
    let all = || ids.iter().copied().chain([late]);
    assert!(all().any(|id| given_up(&net, id) > 0));
    for id in all() {
        assert_eq!(reported(&net, id), (0, 0));
    }
}
