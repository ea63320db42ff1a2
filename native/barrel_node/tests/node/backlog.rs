// SPDX-License-Identifier: Apache-2.0

//! A peer stops reading for a while, and more is written than its send queue holds.

use std::time::Duration;

use crate::net::Net;
use barrel_node::{Config, Event, NodeId, Topic};
use barrel_ormap::map;
use bytes::Bytes;

const SECOND: Duration = Duration::from_secs(1);

/// The bytes of all values that a test writes: several times what a queue holds.
const WRITTEN: usize = 30_000_000;

fn colours() -> Topic {
    Topic::of_map(b"colours")
}

fn open(net: &mut Net, who: NodeId) {
    let now = net.now;
    net.act(who, |node| {
        node.open_map(now, colours(), map::Config::default(), [])
            .expect("no records");
        node.commit(now);
    });
}

/// Writes [`WRITTEN`] bytes in values of one size, a few per commit. Returns their number.
fn write(net: &mut Net, who: NodeId, size: usize) -> usize {
    let (now, count) = (net.now, WRITTEN / size);
    for number in 0..count {
        net.act(who, |node| {
            let value = vec![7; size];
            node.map_put(now, colours(), &number.to_be_bytes(), &value)
                .expect("room");
            if number % 7 == 0 || number + 1 == count {
                node.commit(now);
            }
        });
    }
    count
}

fn entries(net: &Net, who: NodeId) -> usize {
    net.nodes[&who]
        .map(colours())
        .expect("it is open")
        .iter()
        .count()
}

/// Bytes that a node has received since frame number `from`.
fn received(net: &Net, who: NodeId, from: usize) -> usize {
    let frames = net.frames[from..].iter().filter(|(_, to, _)| *to == who);
    frames.map(|(.., frame)| frame.len()).sum()
}

#[test]
fn a_replica_catches_up_within_a_second_of_reading_again() {
    for (replicas, size) in [(2, 60_000), (2, 1000), (5, 60_000)] {
        let mut net = Net::default();
        let ids = net.cluster(replicas, &Config::default());
        net.run(5 * SECOND);
        ids.iter().for_each(|id| open(&mut net, *id));
        // Let the tree form and the first syncs finish.
        net.run(20 * SECOND);
        let slow = ids[1];
        net.not_reading.insert(slow);
        let before = net.frames.len();
        let count = write(&mut net, ids[0], size);
        net.run(3 * SECOND / 2);
        assert!(entries(&net, slow) < count);
        for id in &ids {
            let node = &net.nodes[id];
            let limit = node.max_usage(net.links_of(*id));
            assert_eq!(node.usage().exceeds(&limit), None);
        }
        net.resume_reading(slow);
        net.run(SECOND);
        for id in &ids {
            assert_eq!(entries(&net, *id), count, "{replicas} replicas");
        }
        let received = received(&net, slow, before);
        let most = WRITTEN * 13 / 10;
        assert!(
            received < most,
            "{received} bytes for one copy, {replicas} replicas"
        );
    }
}

#[test]
fn a_node_that_joins_fetches_a_map_once() {
    let mut net = Net::default();
    let ids = net.cluster(7, &Config::default());
    net.run(5 * SECOND);
    ids.iter().for_each(|id| open(&mut net, *id));
    let count = write(&mut net, ids[0], 60_000);
    net.run(20 * SECOND);
    let before = net.frames.len();
    let late = net.start(9, Config::default());
    net.join(late, ids[0]);
    open(&mut net, late);
    net.run(SECOND);
    assert_eq!(entries(&net, late), count);
    net.run(20 * SECOND);
    let received = received(&net, late, before);
    assert!(
        received < WRITTEN * 13 / 10,
        "{received} bytes for one copy"
    );
}

/// Bytes that a node has sent since frame number `from`.
fn sent(net: &Net, who: NodeId, from: usize) -> usize {
    let frames = net.frames[from..].iter().filter(|(by, ..)| *by == who);
    frames.map(|(.., frame)| frame.len()).sum()
}

/// Seven replicas and one node without the map, with a delay of 20 ms. Returns the replicas, that
/// node, and the bytes to write.
fn replicas_and_a_relay(net: &mut Net) -> (Vec<NodeId>, NodeId, usize) {
    net.delay = Duration::from_millis(20);
    let mut ids = net.cluster(8, &Config::default());
    net.run(20 * SECOND);
    let relay = ids.pop().expect("eight nodes");
    ids.iter().for_each(|id| open(net, *id));
    net.run(20 * SECOND);
    (ids, relay, 2_300_000)
}

fn write_some(net: &mut Net, who: NodeId, bytes: usize) {
    for number in 0..bytes / 115 {
        let now = net.now;
        net.act(who, |node| {
            node.map_put(now, colours(), &number.to_be_bytes(), &[7; 100])
                .expect("room");
            if number % 100 == 0 {
                node.commit(now);
            }
        });
        if number % 1000 == 0 {
            net.run(SECOND / 10);
        }
    }
    net.run(20 * SECOND);
}

#[test]
fn a_map_of_small_values_is_sent_once_and_only_between_replicas() {
    let mut net = Net::default();
    let (replicas, relay, size) = replicas_and_a_relay(&mut net);
    write_some(&mut net, replicas[0], size);
    let count = entries(&net, replicas[0]);
    let before = net.frames.len();
    let late = net.start(9, Config::default());
    open(&mut net, late);
    net.join(late, replicas[0]);
    net.run(3 * SECOND);
    assert_eq!(entries(&net, late), count);
    net.run(30 * SECOND);
    let bytes = [late, relay].map(|id| (received(&net, id, before), sent(&net, id, before)));
    assert!(bytes[0].0 < size * 13 / 10, "{bytes:?}");
    assert!(
        bytes[0].1.max(bytes[1].0).max(bytes[1].1) < size / 10,
        "{bytes:?}"
    );
}

#[test]
fn a_partitioned_replica_fetches_missed_values_once_and_relays_fetch_nothing() {
    let mut net = Net::default();
    let (replicas, relay, size) = replicas_and_a_relay(&mut net);
    let away = replicas[6];
    net.partition(&[away]);
    write_some(&mut net, replicas[0], size);
    let count = entries(&net, replicas[0]);
    let before = net.frames.len();
    net.heal();
    net.run(60 * SECOND);
    assert_eq!(entries(&net, away), count);
    let bytes = [away, relay].map(|id| (received(&net, id, before), sent(&net, id, before)));
    assert!(bytes[0].0 < size * 13 / 10, "{bytes:?}");
    assert!(
        bytes[0].1.max(bytes[1].0).max(bytes[1].1) < size / 10,
        "{bytes:?}"
    );
}

#[test]
fn services_are_synced_when_the_link_has_room_again() {
    let mut net = Net::default();
    let ids = net.cluster(2, &Config::default());
    net.run(20 * SECOND);
    net.not_reading.insert(ids[1]);
    let now = net.now;
    for number in 0..200_u32 {
        net.act(ids[0], |node| {
            let value = vec![7; 50_000];
            node.register(now, format!("service {number}").as_bytes(), &value)
                .expect("room");
            node.commit(now);
        });
    }
    net.resume_reading(ids[1]);
    net.run(SECOND);
    assert_eq!(net.nodes[&ids[1]].registry().entries(ids[0]).count(), 200);
}

/// The replicas are not neighbours, and the relays between them stop reading for a while.
#[test]
fn writes_reach_a_replica_behind_stalled_relays() {
    let mut net = Net::default();
    let ids = net.cluster(12, &Config::default());
    net.run(20 * SECOND);
    let writer = ids[0];
    let near: Vec<NodeId> = net.nodes[&writer].overlay().active().collect();
    let far = ids.iter().rfind(|id| **id != writer && !near.contains(id));
    let far = *far.expect("twelve nodes are no full mesh");
    open(&mut net, writer);
    open(&mut net, far);
    net.run(20 * SECOND);
    net.not_reading.extend(near.iter().copied());
    let count = write(&mut net, writer, 60_000);
    near.iter().for_each(|id| net.resume_reading(*id));
    net.run(3 * SECOND);
    assert_eq!(entries(&net, far), count);
}

#[test]
fn a_broadcast_that_a_link_had_no_room_for_is_announced_later() {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    net.run(20 * SECOND);
    net.not_reading.insert(ids[1]);
    let now = net.now;
    for number in 0..7 {
        let body = Bytes::from(vec![number; 1 << 20]);
        let sent = net.act(ids[0], |node| node.broadcast(now, body));
        assert!(sent.is_ok(), "{number}: {sent:?}");
    }
    net.resume_reading(ids[1]);
    net.run(3 * SECOND);
    for id in &ids[1..] {
        let delivered = net.count(*id, |event| matches!(event, Event::Broadcast { .. }));
        assert_eq!(delivered, 7);
    }
}
