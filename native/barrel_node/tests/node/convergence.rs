// SPDX-License-Identifier: Apache-2.0

//! Replicas of a map that were apart for longer than the horizon, and replicas that stay different.

use std::time::Duration;

use crate::net::Net;
use crate::net::replicas::{Replicas, id, topic};
use barrel_node::{Config, MapConfig, Table};
use bytes::Bytes;

const HORIZON: Duration = Duration::from_secs(1200);

/// Enough to find each other again and for a few periodic syncs; far less than the horizon.
const SOON: Duration = Duration::from_secs(150);

/// The kinds of two sync frames.
const WANTS: u8 = 68;
const CHUNK: u8 = 69;

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

fn cluster(count: usize) -> Replicas {
    let mut net = Net::default();
    net.delay = Duration::from_millis(10);
    let map_config = MapConfig {
        horizon: HORIZON,
        ..MapConfig::default()
    };
    Replicas::new(net, count, Config::default(), map_config)
}

fn pass_horizon(replicas: &mut Replicas) {
    replicas.pass(HORIZON + seconds(1));
}

fn restart(replicas: &mut Replicas, node: usize) {
    replicas.stop(node);
    replicas.start(node);
}

/// Writes a key that stays, and one that is removed.
fn write_and_remove(replicas: &mut Replicas, node: usize, key: &str) {
    replicas.put(node, key, "value");
    replicas.put(node, "removed", "value");
    assert!(replicas.remove(node, "removed"));
}

/// Two nodes that have made their first writes in a partition, and have collected their removals.
fn apart_beyond_the_horizon() -> Replicas {
    let mut replicas = cluster(2);
    replicas.partition([0]);
    write_and_remove(&mut replicas, 0, "a");
    write_and_remove(&mut replicas, 1, "b");
    pass_horizon(&mut replicas);
    replicas
}

#[track_caller]
fn assert_converges(replicas: &mut Replicas, keys: &[&str]) {
    replicas.net.heal();
    let are_equal = replicas.pass_until(SOON, Replicas::are_maps_equal);
    for node in replicas.running() {
        let shown: Vec<_> = replicas.contents(node).into_keys().collect();
        assert_eq!(shown, keys, "node {node}");
    }
    assert!(are_equal);
    assert_eq!(replicas.violations().first(), None);
}

fn full_comparisons(replicas: &Replicas, node: usize) -> u64 {
    replicas.map(node).stats().full_comparisons
}

fn divergent(replicas: &Replicas, node: usize) -> Vec<usize> {
    let divergent = replicas.net.nodes[&id(node)].divergent_replicas(topic());
    let number = |(peer, _)| (0..replicas.count).find(|other| id(*other) == peer);
    divergent.filter_map(number).collect()
}

#[test]
fn first_writes_on_both_sides_of_a_long_partition_converge() {
    assert_converges(&mut apart_beyond_the_horizon(), &["a", "b"]);
}

/// The disks of two nodes that never completed a reset: each has the other's later writes beyond a
/// hole. Released versions also leave epoch 0 there after they have caught up with any peer.
#[test]
fn disks_of_replicas_that_stayed_different_converge_after_a_start() {
    for has_epoch in [true, false] {
        let mut replicas = apart_beyond_the_horizon();
        // Only the topic of a map needs more than one byte.
        replicas.net.drops = |frame| frame[0] == CHUNK && frame[1] > 127;
        replicas.net.heal();
        replicas.pass(SOON);
        replicas.put(0, "c", "value");
        replicas.put(1, "d", "value");
        replicas.pass(seconds(1));
        for (node, keys) in [(0, ["a", "c", "d"]), (1, ["b", "c", "d"])] {
            assert!(replicas.contents(node).keys().eq(keys));
            replicas.stop(node);
            if !has_epoch {
                let row = (Table::Map(topic()), Bytes::from_static(&[3]));
                let disk = replicas.net.disks.entry(id(node)).or_default();
                assert!(disk.insert(row, Bytes::from_static(&[1, 0])).is_some());
            }
        }
        replicas.net.drops = |_| false;
        (0..2).for_each(|node| replicas.start(node));
        assert_converges(&mut replicas, &["a", "b", "c", "d"]);
    }
}

/// Each node applies the first chunk of the other while it has further chunks to send.
#[test]
fn replicas_that_catch_up_with_each_other_at_the_same_time_converge() {
    let mut replicas = cluster(2);
    replicas.net.window = 1;
    replicas.partition([0]);
    let keys: Vec<String> = (10..30).map(|key| key.to_string()).collect();
    for (at, key) in keys.iter().enumerate() {
        write_and_remove(&mut replicas, at % 2, key);
        replicas.put(at % 2, key, &"v".repeat(40_000));
    }
    pass_horizon(&mut replicas);
    let keys: Vec<_> = keys.iter().map(String::as_str).collect();
    assert_converges(&mut replicas, &keys);
}

#[test]
fn a_node_that_has_caught_up_serves_the_map_after_a_restart() {
    let mut replicas = cluster(3);
    (1..3).for_each(|node| replicas.stop(node));
    write_and_remove(&mut replicas, 0, "a");
    pass_horizon(&mut replicas);
    replicas.start(1);
    assert_converges(&mut replicas, &["a"]);
    replicas.stop(0);
    restart(&mut replicas, 1);
    replicas.start(2);
    assert_converges(&mut replicas, &["a"]);
    assert_eq!(full_comparisons(&replicas, 2), 0);
}

#[test]
fn a_removal_after_a_leave_holds_when_the_node_joins_again_beyond_the_horizon() {
    let mut replicas = cluster(2);
    replicas.put(0, "a", "value");
    replicas.put(0, "b", "value");
    replicas.pass(seconds(1));
    replicas.act(0, |node, now| node.leave(now));
    replicas.partition([0]);
    assert!(replicas.remove(0, "b"));
    pass_horizon(&mut replicas);
    replicas.net.heal();
    replicas.join(0);
    assert_converges(&mut replicas, &["a"]);
}

#[test]
fn a_removal_holds_when_its_writer_restarted_often_while_a_replica_was_away() {
    let mut replicas = cluster(3);
    replicas.put(2, "removed", "value");
    replicas.pass(seconds(1));
    replicas.stop(2);
    assert!(replicas.remove(0, "removed"));
    for _ in 0..300 {
        restart(&mut replicas, 0);
        replicas.put(0, "a", "value");
        replicas.pass(seconds(1));
    }
    pass_horizon(&mut replicas);
    replicas.pass(SOON);
    replicas.start(2);
    assert_converges(&mut replicas, &["a"]);
}

/// No running node has the record of the writer's last start, and one has that of an earlier start.
#[test]
fn the_last_writes_of_a_dead_node_reach_a_replica_that_missed_its_last_start() {
    let mut replicas = cluster(3);
    replicas.partition([2]);
    restart(&mut replicas, 0);
    replicas.put(0, "a", "value");
    assert!(replicas.pass_until(SOON, |replicas| !replicas.contents(1).is_empty()));
    replicas.stop(0);
    restart(&mut replicas, 1);
    assert_converges(&mut replicas, &["a"]);
}

/// The writer stops before it has learned that it uses an incarnation twice.
#[test]
fn two_writes_with_the_same_number_are_both_kept() {
    let mut replicas = cluster(3);
    replicas.put(0, "a", "value");
    assert_converges(&mut replicas, &["a"]);
    replicas.partition([0]);
    replicas.repeat_incarnation(0);
    replicas.put(0, "b", "value");
    restart(&mut replicas, 0);
    assert_converges(&mut replicas, &["a", "b"]);
}

/// Node 0 deletes its map and writes "b" into a new one, `times` times. The peers know the number of
/// its first write as that of a removed value. It has not taken a new incarnation yet.
fn written_after_deleting(times: usize) -> (Replicas, u64) {
    let mut replicas = cluster(3);
    // After this new incarnation, the next must wait for the signature interval.
    replicas.act(0, |node, now| node.leave(now));
    replicas.join(0);
    replicas.put(0, "removed", "value");
    replicas.put(0, "a", "value");
    assert!(replicas.remove(0, "removed"));
    replicas.pass(replicas.config.members.signature_interval / 2);
    assert!(replicas.contents(1).contains_key("a"));
    let incarnation = replicas.map(0).me().inc;
    for _ in 0..times {
        replicas.act(0, |node, now| node.close_map(now, topic()));
        replicas.net.disks.remove(&id(0));
        replicas.open_map(0);
        replicas.put(0, "b", "value");
    }
    assert_eq!(
        replicas.net.nodes[&id(0)].members().incarnation(),
        incarnation
    );
    (replicas, incarnation)
}

#[test]
fn a_write_into_a_deleted_and_opened_map_reaches_all() {
    for times in 1..=3 {
        assert_converges(&mut written_after_deleting(times).0, &["a", "b"]);
    }
}

#[test]
fn a_write_into_a_deleted_and_opened_map_outlasts_a_kill_even_if_the_clock_goes_back() {
    for times in 1..=3 {
        for later_ms in [1, 6_000] {
            let (mut replicas, incarnation) = written_after_deleting(times);
            replicas.stop(0);
            replicas.start_in(0, incarnation + later_ms);
            replicas.open_map(0);
            assert_converges(&mut replicas, &["a", "b"]);
        }
    }
}

/// Node 1 has room for two values, and node 0 has written three.
fn with_a_full_replica() -> Replicas {
    let mut replicas = cluster(2);
    replicas.map_config.max_entries = 2;
    restart(&mut replicas, 1);
    replicas.pass(seconds(30));
    for key in ["a", "b", "c"] {
        replicas.put(0, key, "value");
    }
    replicas
}

#[test]
fn replicas_that_stay_different_are_reported_until_they_are_equal() {
    let mut replicas = with_a_full_replica();
    // Writes that do arrive must not hide the difference.
    for _ in 0..120 {
        replicas.put(1, "a", "again");
        replicas.pass(seconds(1));
    }
    for node in 0..2 {
        assert_eq!(divergent(&replicas, node), [1 - node]);
        assert!(full_comparisons(&replicas, node) > 0);
        let mut lags = replicas.net.nodes[&id(node)].sync_lags(replicas.net.now);
        assert!(lags.any(|(store, lag)| store == topic() && lag > seconds(90)));
    }
    assert!(replicas.remove(0, "b"));
    assert_converges(&mut replicas, &["a", "c"]);
    replicas.pass(seconds(30));
    assert!((0..2).all(|node| divergent(&replicas, node).is_empty()));
}

#[test]
fn a_difference_that_cannot_be_repaired_costs_no_more_than_the_periodic_syncs() {
    let mut replicas = with_a_full_replica();
    replicas.pass(seconds(60));
    replicas.net.frames.clear();
    let hour = seconds(3600);
    replicas.pass(hour);
    let requests = replicas.net.frames.iter();
    let requests = requests.filter(|(.., frame)| frame[0] == WANTS).count() as u64;
    // Each node starts a round in each period, and one more with each sync of the registry.
    let periods = hour.as_secs() / replicas.config.sync_period.as_secs();
    assert!((periods..6 * periods).contains(&requests), "{requests}");
    assert!((0..2).all(|node| (2..=8).contains(&full_comparisons(&replicas, node))));
}

#[test]
fn a_map_that_is_written_all_the_time_is_not_taken_for_divergent() {
    let mut replicas = cluster(3);
    for round in 0..12_000 {
        replicas.put(round % 3, &(round % 7).to_string(), "value");
        replicas.pass(Duration::from_millis(7));
    }
    for node in 0..3 {
        assert_eq!(full_comparisons(&replicas, node), 0);
        let mut lags = replicas.net.nodes[&id(node)].sync_lags(replicas.net.now);
        assert!(lags.any(|(store, lag)| store == topic() && lag < seconds(40)));
    }
}

#[test]
fn a_busy_map_keeps_the_logs_of_a_writer_that_restarts_often() {
    const STARTS: usize = 22;
    let mut replicas = cluster(4);
    for round in 0..15_000 {
        if round % 300 == 0 && round / 300 < STARTS {
            restart(&mut replicas, 0);
            replicas.put(0, &format!("start {round}"), "value");
        }
        replicas.put(round % 3, &(round % 7).to_string(), "value");
        replicas.pass(Duration::from_millis(7));
    }
    let logs = STARTS + 2;
    for node in 0..4 {
        assert_eq!(replicas.map(node).stats().logs, logs, "node {node}");
        assert_eq!(replicas.contents(node).len(), STARTS + 7, "node {node}");
        assert_eq!(full_comparisons(&replicas, node), 0, "node {node}");
    }
}
