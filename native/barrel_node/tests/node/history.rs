// SPDX-License-Identifier: Apache-2.0

//! Joins, handovers and drains of a map with a long history, and the writers that a map shows.

use std::time::Duration;

use crate::goals::pursue;
use crate::net::Net;
use crate::net::replicas::{Replicas, id, name, topic};
use barrel_node::{Config, Goal, MapConfig, Progress, Table};
use bytes::Bytes;

const SECOND: Duration = Duration::from_secs(1);

fn log_name(writer: u128) -> Vec<u8> {
    let origin = writer.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
    [
        &origin.to_be_bytes()[..],
        &1_700_000_000_000_u64.to_be_bytes(),
    ]
    .concat()
}

/// On the disk of the first node, each past writer has left a collected removal.
fn net_with_history(writers: usize) -> Net {
    let mut net = Net::default();
    net.delay = Duration::from_millis(10);
    let disk = net.disks.entry(id(0)).or_default();
    let mut write = |key: Vec<u8>, value| {
        disk.insert((Table::Map(topic()), key.into()), Bytes::from_static(value));
    };
    write(vec![3], &[1, 1]);
    for writer in 1..=writers as u128 {
        write([vec![1], log_name(writer)].concat(), &[1, 3, 2, 0, 0]);
    }
    net
}

/// Three nodes, of which the last is stopped.
fn cluster(writers: usize, map_config: MapConfig) -> Replicas {
    let net = net_with_history(writers);
    let mut replicas = Replicas::new(net, 3, Config::default(), map_config);
    replicas.put(0, "old", "value");
    assert!(replicas.pass_until(60 * SECOND, Replicas::are_maps_equal));
    replicas.stop(2);
    replicas.net.disks.remove(&id(2));
    replicas.pass(30 * SECOND);
    replicas
}

/// Returns the bytes of all frames until the goal is reached, while nodes 0 and 1 keep writing.
fn bytes_to_reach(replicas: &mut Replicas, node: usize, goal: &Goal) -> usize {
    let write =
        |replicas: &mut Replicas| (0..2).for_each(|node| replicas.put(node, "busy", "value"));
    replicas.net.frames.clear();
    assert_eq!(pursue(replicas, node, goal, write), Progress::Reached);
    replicas
        .net
        .frames
        .iter()
        .map(|(.., frame)| frame.len())
        .sum()
}

fn join(replicas: &mut Replicas) {
    replicas.start(2);
    while replicas.net.nodes[&id(2)].replicas(topic()).count() < 3 {
        replicas.pass(Duration::from_millis(10));
    }
}

#[test]
fn a_node_that_joins_a_busy_map_gets_each_row_about_once() {
    const WRITERS: usize = 40_000;
    let mut replicas = cluster(WRITERS, MapConfig::default());
    join(&mut replicas);
    let bytes = bytes_to_reach(&mut replicas, 2, &Goal::FirstSync);
    assert!(replicas.map(2).stats().logs > WRITERS);
    assert!(replicas.contents(2).contains_key("old"));
    assert!(bytes < 60 * WRITERS, "{bytes}");
}

fn bytes_of_a_handover_and_a_drain(writers: usize) -> usize {
    let mut replicas = cluster(writers, MapConfig::default());
    replicas.put(0, "handed over", "value");
    let fetch = Goal::Fetch(name(0).into(), replicas.map(0).mark());
    let handover = bytes_to_reach(&mut replicas, 1, &fetch);
    assert!(replicas.contents(1).contains_key("handed over"));
    replicas.put(0, "drained", "value");
    let drain = bytes_to_reach(&mut replicas, 0, &Goal::Copy(Vec::new()));
    assert!(replicas.contents(1).contains_key("drained"));
    handover + drain
}

#[test]
fn a_handover_and_a_drain_do_not_send_the_history() {
    let [short, long] = [20_000, 200_000].map(bytes_of_a_handover_and_a_drain);
    assert!(long < 2 * short, "{short} and {long}");
}

/// No running node has the record of the writer's earlier start.
#[test]
fn a_new_node_gets_the_values_of_a_member_whose_incarnation_has_gone_back() {
    let mut replicas = cluster(0, MapConfig::default());
    let earlier = replicas.map(0).me().inc;
    (0..2).for_each(|node| replicas.stop(node));
    replicas.net.saved.clear();
    replicas.net.disks.remove(&id(0));
    replicas.start_in(0, earlier - 3_600_000);
    replicas.open_map(0);
    replicas.start(1);
    join_and_expect(&mut replicas, 2, &["old"]);
}

#[test]
fn with_pruning_a_new_node_hides_the_values_of_a_writer_that_it_never_knew() {
    let map_config = MapConfig {
        prune_on_peer_down: true,
        ..MapConfig::default()
    };
    let mut replicas = cluster(0, map_config);
    replicas.put(1, "stays", "value");
    replicas.act(0, |node, now| node.leave(now));
    replicas.pass(SECOND);
    replicas.stop(0);
    join_and_expect(&mut replicas, 2, &["stays"]);
    join_and_expect(&mut replicas, 0, &["old", "stays"]);
}

fn join_and_expect(replicas: &mut Replicas, node: usize, keys: &[&str]) {
    replicas.start(node);
    assert!(replicas.pass_until(60 * SECOND, Replicas::are_maps_equal));
    assert!(replicas.contents(node).keys().eq(keys));
}

/// The logs with values need several rounds, and each further peer would have to confirm them all.
#[test]
fn a_node_that_joins_many_replicas_gets_thousands_of_open_logs_about_once() {
    const WRITERS: usize = 10_000;
    const NEW: usize = 11;
    let mut net = net_with_history(WRITERS);
    let disk = net.disks.entry(id(0)).or_default();
    for writer in (1..=WRITERS as u128).step_by(2) {
        let key = [&[0][..], &log_name(writer), &3_u64.to_be_bytes()].concat();
        let entry = [
            &[1][..],
            &1_u64.to_be_bytes(),
            &[0, 0, 0, 16],
            &writer.to_be_bytes(),
            b"v",
        ]
        .concat();
        disk.insert((Table::Map(topic()), key.into()), entry.into());
    }
    let disk = disk.clone();
    net.disks
        .extend((1..NEW).map(|node| (id(node), disk.clone())));
    net.window = 1;
    net.delay = Duration::from_millis(1);
    let mut replicas = Replicas::new(net, NEW + 1, Config::default(), MapConfig::default());
    let is_whole = |replicas: &Replicas| replicas.map(NEW).root() == replicas.map(0).root();
    assert!(replicas.pass_until(60 * SECOND, is_whole));
    let received = replicas
        .net
        .frames
        .iter()
        .filter(|(_, to, _)| *to == id(NEW));
    let bytes: usize = received.map(|(.., frame)| frame.len()).sum();
    assert!((30 * WRITERS..150 * WRITERS).contains(&bytes), "{bytes}");
}
