// SPDX-License-Identifier: Apache-2.0

//! Syncs of a map on request: first syncs, marks, and copies before a stop.

use std::time::Duration;

use crate::net::Net;
use crate::net::replicas::{Replicas, name, topic};
use barrel_node::{Config, Event, Goal, MapConfig, Mark, Progress};
use barrel_ormap::map::Limit;

const POLL: Duration = Duration::from_millis(20);

/// A cluster whose links carry about 1 MB/s.
fn slow_cluster(count: usize, map_config: MapConfig) -> Replicas {
    let mut net = Net::default();
    (net.delay, net.window) = (Duration::from_millis(50), 1);
    let mut replicas = Replicas::new(net, count, Config::default(), map_config);
    replicas.pass(Duration::from_secs(20));
    replicas
}

fn put_large(replicas: &mut Replicas, node: usize, count: usize) {
    for key in 0..count {
        replicas.put(node, &format!("large{key}"), &"v".repeat(40_000));
    }
}

fn large_values(replicas: &Replicas, node: usize) -> usize {
    let keys = replicas.contents(node).into_keys();
    keys.filter(|key| key.starts_with("large")).count()
}

/// Repeats the request until it has a result. `meanwhile` runs before each repetition.
pub(crate) fn pursue(
    replicas: &mut Replicas,
    node: usize,
    goal: &Goal,
    mut meanwhile: impl FnMut(&mut Replicas),
) -> Progress {
    let ticket = replicas.net.now.wall_ms;
    for _ in 0..3000 {
        meanwhile(replicas);
        for node in replicas.running() {
            replicas.act(node, |node, now| node.confirm_copies(now, |_, _| true));
        }
        match replicas.act(node, |node, now| {
            node.pursue_goal(now, topic(), ticket, goal)
        }) {
            Progress::Fetching | Progress::Waiting => replicas.pass(POLL),
            result => return result,
        }
    }
    panic!("{goal:?} has no result after a minute");
}

/// Writes several times during each round, but less often than a link sends a frame.
fn keep_writing(node: usize) -> impl FnMut(&mut Replicas) {
    let mut calls = 0;
    move |replicas| {
        if calls % 6 == 0 {
            replicas.put(node, "busy", &calls.to_string());
        }
        calls += 1;
    }
}

fn restart_without_disk(replicas: &mut Replicas, nodes: &[usize]) {
    for node in nodes {
        replicas.net.disks.remove(&crate::net::replicas::id(*node));
        replicas.start(*node);
    }
    let running = replicas.running().len();
    while nodes
        .iter()
        .any(|node| replicas.act(*node, |node, _| node.replicas(topic()).count()) < running)
    {
        replicas.pass(POLL);
    }
}

#[test]
fn a_first_sync_ends_with_the_entries_although_other_replicas_are_new_and_writes_go_on() {
    let mut replicas = slow_cluster(5, MapConfig::default());
    let new = [0, 1, 2, 3];
    new.iter().for_each(|node| replicas.stop(*node));
    put_large(&mut replicas, 4, 100);
    replicas.pass(Duration::from_secs(30));
    restart_without_disk(&mut replicas, &new);
    assert!(large_values(&replicas, 0) < 100);
    let result = pursue(&mut replicas, 0, &Goal::FirstSync, keep_writing(4));
    assert_eq!(
        (result, large_values(&replicas, 0)),
        (Progress::Reached, 100)
    );
}

#[test]
fn a_first_sync_is_refused_until_the_entries_fit() {
    let mut replicas = slow_cluster(2, MapConfig::default());
    replicas.stop(0);
    put_large(&mut replicas, 1, 10);
    replicas.pass(Duration::from_secs(30));
    replicas.map_config.max_entries = 2;
    restart_without_disk(&mut replicas, &[0]);
    let result = pursue(&mut replicas, 0, &Goal::FirstSync, |_| ());
    assert_eq!(result, Progress::Refused(Limit::Full));
    assert!(large_values(&replicas, 0) < 10);
    for key in 2..10 {
        assert!(replicas.remove(1, &format!("large{key}")));
    }
    assert!(replicas.pass_until(Duration::from_secs(60), Replicas::are_maps_equal));
    assert_eq!(
        pursue(&mut replicas, 0, &Goal::FirstSync, |_| ()),
        Progress::Reached
    );
}

#[test]
fn a_mark_has_the_writes_of_third_nodes_and_later_writes_do_not_prolong_the_fetch() {
    let mut replicas = slow_cluster(3, MapConfig::default());
    replicas.stop(0);
    put_large(&mut replicas, 2, 60);
    replicas.pass(Duration::from_secs(30));
    let mark = replicas.map(1).mark();
    assert_eq!(Mark::decode(&mark.encode()).as_ref(), Some(&mark));
    restart_without_disk(&mut replicas, &[0]);
    assert!(large_values(&replicas, 0) < 60);
    let goal = Goal::Fetch(name(1).into(), mark);
    let result = pursue(&mut replicas, 0, &goal, keep_writing(1));
    assert_eq!(
        (result, large_values(&replicas, 0)),
        (Progress::Reached, 60)
    );
}

#[test]
fn a_fetch_ends_if_the_peer_no_longer_has_a_log_of_its_mark_or_is_gone() {
    let mut replicas = slow_cluster(2, MapConfig::default());
    let range = [
        [7; 16].as_slice(),
        &[1_u64, 0, 5].map(u64::to_be_bytes).concat(),
    ]
    .concat();
    let goal = Goal::Fetch(name(1).into(), Mark::decode(&range).expect("one range"));
    let result = pursue(&mut replicas, 0, &goal, keep_writing(1));
    assert_eq!(result, Progress::Reached);
    replicas.stop(1);
    replicas.pass(POLL);
    assert_eq!(pursue(&mut replicas, 0, &goal, |_| ()), Progress::NoReplica);
    assert_eq!(Mark::decode(&range[1..]), None);
    assert_eq!(Mark::decode(&[0xff; 40]), None);
}

#[test]
fn a_copy_is_confirmed_only_by_a_replica_that_has_every_entry_and_is_not_excluded() {
    let mut replicas = slow_cluster(3, MapConfig::default());
    replicas.stop(0);
    put_large(&mut replicas, 2, 60);
    replicas.pass(Duration::from_secs(30));
    restart_without_disk(&mut replicas, &[0]);
    assert!(large_values(&replicas, 0) < 60);
    let goal = Goal::Copy(vec![name(2).into()]);
    let result = pursue(&mut replicas, 1, &goal, keep_writing(1));
    assert_eq!(
        (result, large_values(&replicas, 0)),
        (Progress::Reached, 60)
    );
    let goal = Goal::Copy(vec![name(0).into(), name(2).into()]);
    assert_eq!(pursue(&mut replicas, 1, &goal, |_| ()), Progress::NoReplica);
}

#[test]
fn a_round_ends_when_a_write_in_transit_has_made_the_replicas_equal() {
    let mut replicas = slow_cluster(2, MapConfig::default());
    replicas.put(1, "key", "value");
    let began = replicas.net.now.mono;
    let result = pursue(&mut replicas, 0, &Goal::FirstSync, |_| ());
    assert_eq!(result, Progress::Reached);
    let took = replicas.net.now.mono - began;
    assert!(took < Duration::from_secs(1), "{took:?}");
}

#[test]
fn old_nodes_that_open_a_map_together_wait_for_the_young_node_that_has_it() {
    let mut replicas = slow_cluster(5, MapConfig::default());
    for node in 0..4 {
        replicas.act(node, |node, now| node.close_map(now, topic()));
    }
    put_large(&mut replicas, 4, 50);
    replicas.pass(Duration::from_secs(60));
    replicas.net.drops = |frame| frame[0] == 69 && frame[1] > 127;
    (0..4).for_each(|node| replicas.open_map(node));
    assert_first_sync_waits(&mut replicas, 0);
    replicas.net.drops = |_| false;
    assert_eq!(
        pursue(&mut replicas, 0, &Goal::FirstSync, |_| ()),
        Progress::Reached
    );
    assert_eq!(large_values(&replicas, 0), 50);
}

fn poll_first_sync(replicas: &mut Replicas, node: usize) -> Progress {
    replicas.pass(POLL);
    replicas.act(node, |node, now| {
        node.pursue_goal(now, topic(), 1, &Goal::FirstSync)
    })
}

fn assert_first_sync_waits(replicas: &mut Replicas, node: usize) {
    for _ in 0..250 {
        assert_ne!(poll_first_sync(replicas, node), Progress::Reached);
    }
}

/// Node 0 has a tenth of the entries of node 1, which has stopped. Node 2 has yet to start.
fn interrupted_transfer(persist: bool) -> Replicas {
    let mut replicas = slow_cluster(3, MapConfig::default());
    replicas.map_config.persist = persist;
    replicas.stop(0);
    replicas.stop(2);
    put_large(&mut replicas, 1, 100);
    replicas.pass(Duration::from_secs(30));
    restart_without_disk(&mut replicas, &[0]);
    while large_values(&replicas, 0) < 10 {
        replicas.pass(POLL);
    }
    replicas.stop(1);
    replicas.pass(Duration::from_secs(60));
    assert_first_sync_waits(&mut replicas, 0);
    replicas
}

#[test]
fn nodes_with_the_same_part_wait_for_its_source_and_report_its_loss() {
    let mut replicas = interrupted_transfer(true);
    restart_without_disk(&mut replicas, &[2]);
    assert_first_sync_waits(&mut replicas, 2);
    assert_first_sync_waits(&mut replicas, 0);
    assert_eq!(large_values(&replicas, 2), large_values(&replicas, 0));
    assert!(
        replicas
            .act(0, |node, now| node.forget(now, &name(1)))
            .is_ok()
    );
    replicas.pass(Duration::from_secs(60));
    let goals = [
        (Goal::FirstSync, Progress::SourceLost),
        (Goal::ForgetSources, Progress::Reached),
        (Goal::FirstSync, Progress::Reached),
    ];
    for (goal, expected) in goals {
        for node in [0, 2] {
            assert_eq!(pursue(&mut replicas, node, &goal, |_| ()), expected);
        }
        replicas.pass(Duration::from_secs(1));
    }
}

#[test]
fn a_source_that_restarts_with_its_disk_completes_the_first_sync() {
    let mut replicas = interrupted_transfer(true);
    replicas.start(1);
    replicas.pass(Duration::from_secs(3));
    let result = pursue(&mut replicas, 0, &Goal::FirstSync, |_| ());
    assert_eq!(
        (result, large_values(&replicas, 0)),
        (Progress::Reached, 100)
    );
}

#[test]
fn a_source_that_restarts_without_its_entries_is_lost() {
    let mut replicas = interrupted_transfer(false);
    restart_without_disk(&mut replicas, &[1]);
    assert!(replicas.pass_until(Duration::from_secs(60), Replicas::are_maps_equal));
    let result = pursue(&mut replicas, 0, &Goal::FirstSync, |_| ());
    assert_eq!(result, Progress::SourceLost);
}

#[test]
fn a_copy_reaches_the_only_replica_whose_disk_works() {
    let mut replicas = slow_cluster(6, MapConfig::default());
    replicas.put(0, "key", "value");
    let goal = Goal::Copy(Vec::new());
    for healthy in 1..6 {
        assert!((0..500).any(|_| {
            replicas.pass(POLL);
            replicas.act(healthy, |node, now| node.confirm_copies(now, |_, _| true));
            replicas.act(0, |node, now| {
                node.pursue_goal(now, topic(), healthy as u64, &goal)
            }) == Progress::Reached
        }));
    }
}

#[test]
fn a_copy_of_a_persistent_map_counts_only_when_it_is_durable() {
    let mut replicas = slow_cluster(2, MapConfig::default());
    replicas.put(0, "key", "value");
    let goal = Goal::Copy(Vec::new());
    for is_durable in [false, true] {
        let is_reached = (0..500).any(|_| {
            replicas.pass(POLL);
            replicas.act(1, |node, now| node.confirm_copies(now, |_, _| is_durable));
            replicas.act(0, |node, now| node.pursue_goal(now, topic(), 1, &goal))
                == Progress::Reached
        });
        assert!(replicas.are_maps_equal());
        assert_eq!(is_reached, is_durable);
    }
}

#[test]
fn a_replica_that_never_had_its_file_takes_a_copy_in_memory() {
    let mut replicas = slow_cluster(2, MapConfig::default());
    let config = replicas.map_config.clone();
    replicas.act(1, |node, now| {
        node.close_map(now, topic());
        node.open_unread_map(now, topic(), config);
    });
    replicas.put(0, "key", "value");
    let goal = Goal::Copy(Vec::new());
    assert!((0..500).any(|_| {
        replicas.pass(POLL);
        replicas.act(0, |node, now| node.pursue_goal(now, topic(), 1, &goal)) == Progress::Reached
    }));
}

/// Writes keys while the wall clock of the node is an hour ahead.
fn put_ahead(replicas: &mut Replicas, node: usize, keys: std::ops::Range<u8>) {
    replicas.act(node, |node, mut now| {
        now.wall_ms += 3_600_000;
        for key in keys {
            assert_eq!(node.map_put(now, topic(), &[key], b"future"), Ok(()));
        }
    });
    replicas.pass(Duration::from_secs(5));
}

#[test]
fn a_clock_that_was_far_ahead_holds_up_neither_later_writes_nor_a_mark() {
    for (count, expected) in [
        (10, Progress::Reached),
        (100, Progress::Refused(Limit::ClockAhead)),
    ] {
        let mut replicas = slow_cluster(3, MapConfig::default());
        put_ahead(&mut replicas, 2, 0..count);
        replicas.put(2, "later", "v");
        replicas.pass(Duration::from_secs(5));
        assert_eq!(replicas.contents(0), [("later".into(), "v".into())].into());
        let goal = Goal::Fetch(name(2).into(), replicas.map(2).mark());
        assert_eq!(pursue(&mut replicas, 0, &goal, |_| ()), expected);
        replicas.stop(2);
        replicas.pass(Duration::from_secs(1));
        let limit = replicas.act(0, |node, now| node.map_limit(now, topic()));
        assert_eq!(limit, None);
    }
}

#[test]
fn a_first_sync_ends_although_the_replicas_have_parked_different_entries() {
    let mut replicas = slow_cluster(3, MapConfig::default());
    replicas.put(0, "earlier", "v");
    replicas.stop(1);
    put_ahead(&mut replicas, 2, 0..100);
    put_ahead(&mut replicas, 2, 0..30);
    replicas.stop(0);
    replicas.start(1);
    let refused = Progress::Refused(Limit::ClockAhead);
    replicas.pass(Duration::from_secs(20));
    assert_eq!(pursue(&mut replicas, 1, &Goal::FirstSync, |_| ()), refused);
    replicas.net.kill(crate::net::replicas::id(2));
    replicas.start(0);
    restart_without_disk(&mut replicas, &[2]);
    for node in [2, 0] {
        let progress = pursue(&mut replicas, node, &Goal::FirstSync, |_| ());
        assert_eq!(progress, Progress::Reached);
        assert_eq!(
            replicas.contents(node),
            [("earlier".into(), "v".into())].into()
        );
    }
    assert_eq!(replicas.map(0).limit(), Some(Limit::ClockAhead));
    for node in 0..3 {
        assert_eq!(
            replicas.act(node, |node, now| node.map_limit(now, topic())),
            None
        );
    }
}

#[test]
fn a_sync_reports_progress_only_while_a_goal_needs_it() {
    let mut replicas = slow_cluster(2, MapConfig::default());
    let count_reports = |replicas: &Replicas| {
        let events = replicas.net.events.values().flatten();
        events
            .filter(|event| **event == Event::GoalProgress(topic()))
            .count()
    };
    let catch_up = |replicas: &mut Replicas| {
        replicas.act(0, |node, now| {
            node.pursue_goal(now, topic(), 1, &Goal::CatchUp)
        })
    };
    assert_eq!(catch_up(&mut replicas), Progress::Waiting);
    assert_eq!(count_reports(&replicas), 0);
    replicas.pass(Duration::from_secs(1));
    assert_eq!(count_reports(&replicas), 1);
    assert_eq!(catch_up(&mut replicas), Progress::Reached);
    replicas.put(1, "later", "v");
    replicas.pass(Duration::from_secs(120));
    assert_eq!(count_reports(&replicas), 1);
}
