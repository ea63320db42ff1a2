// SPDX-License-Identifier: Apache-2.0

//! Writes that wait for copies, and writes during a first sync.

use std::time::Duration;

use barrel_node::{Config, CopiesError, Event, MapConfig, Now};

use crate::net::Net;
use crate::net::replicas::{Replicas, id, name, topic};

const TIMEOUT: Duration = Duration::from_secs(5);

type Outcome = Result<(), CopiesError>;

fn cluster(count: usize) -> Replicas {
    Replicas::new(
        Net::default(),
        count,
        Config::default(),
        MapConfig::default(),
    )
}

/// Makes node 0 wait for copies of "key".
fn begin_wait(replicas: &mut Replicas, others: usize) {
    replicas.net.events.clear();
    replicas.act(0, |node, now| {
        node.await_copies(now, now.wall_ms, (topic(), b"key"), others, TIMEOUT);
    });
}

fn outcomes(replicas: &Replicas) -> Vec<Outcome> {
    let events = replicas.net.events.get(&id(0)).into_iter().flatten();
    let outcome = |event: &Event| match event {
        Event::Copied { result, .. } => Some(*result),
        _ => None,
    };
    events.filter_map(outcome).collect()
}

fn confirm(replicas: &mut Replicas, full_disks: &[usize]) {
    for number in replicas.running() {
        let is_durable = |_, _| !full_disks.contains(&number);
        replicas.act(number, |node, now| node.confirm_copies(now, is_durable));
    }
    replicas.pass(Duration::from_millis(20));
}

fn finish_wait(replicas: &mut Replicas, full_disks: &[usize]) -> Outcome {
    for _ in 0..300 {
        confirm(replicas, full_disks);
        if let [outcome] = outcomes(replicas)[..] {
            return outcome;
        }
    }
    panic!("the wait has outlasted its timeout");
}

fn put_with_copies(replicas: &mut Replicas, others: usize, full_disks: &[usize]) -> Outcome {
    replicas.put(0, "key", "value");
    begin_wait(replicas, others);
    finish_wait(replicas, full_disks)
}

#[test]
fn only_replicas_with_the_write_on_their_disk_count() {
    let mut replicas = cluster(4);
    assert_eq!(put_with_copies(&mut replicas, 3, &[]), Ok(()));
    replicas.act(3, |node, now| node.close_map(now, topic()));
    assert_eq!(put_with_copies(&mut replicas, 1, &[2]), Ok(()));
    assert_eq!(
        put_with_copies(&mut replicas, 2, &[2]),
        Err(CopiesError::Timeout)
    );
}

fn put_with_reachable_copies(
    replicas: &mut Replicas,
    others: usize,
    full_disks: &[usize],
) -> Outcome {
    let excluded: Vec<String> = full_disks.iter().map(|&number| name(number)).collect();
    replicas.put(0, "key", "value");
    replicas.net.events.clear();
    replicas.act(0, |node, now| {
        let entry = (topic(), &b"key"[..]);
        node.await_reachable_copies(now, now.wall_ms, entry, others, TIMEOUT, &excluded);
    });
    finish_wait(replicas, full_disks)
}

#[test]
fn a_wait_for_reachable_replicas_counts_no_closed_stopped_or_excluded_one() {
    let too_few = Err(CopiesError::TooFewReplicas);
    let mut replicas = cluster(5);
    assert_eq!(put_with_reachable_copies(&mut replicas, 4, &[]), Ok(()));
    replicas.act(4, |node, now| node.close_map(now, topic()));
    replicas.stop(3);
    replicas.pass(Duration::from_secs(30));
    assert_eq!(put_with_reachable_copies(&mut replicas, 3, &[]), too_few);
    assert_eq!(put_with_reachable_copies(&mut replicas, 2, &[]), Ok(()));
    assert_eq!(put_with_reachable_copies(&mut replicas, 2, &[2]), too_few);
    assert_eq!(put_with_reachable_copies(&mut replicas, 1, &[2]), Ok(()));
}

#[test]
fn replicas_without_a_link_are_dialled() {
    let mut replicas = cluster(20);
    replicas.pass(Duration::from_secs(60));
    assert!(replicas.net.links_of(id(0)) < 19);
    assert_eq!(put_with_copies(&mut replicas, 19, &[]), Ok(()));
    assert!((1..20).all(|node| replicas.contents(node).contains_key("key")));
}

#[test]
fn a_replica_that_has_died_since_its_confirmation_does_not_count() {
    let mut replicas = cluster(3);
    replicas.put(0, "key", "value");
    begin_wait(&mut replicas, 2);
    (0..50).for_each(|_| confirm(&mut replicas, &[2]));
    replicas.stop(1);
    replicas.start_in(1, replicas.net.now.wall_ms);
    replicas.pass(Duration::from_secs(1));
    assert_eq!(finish_wait(&mut replicas, &[]), Err(CopiesError::Timeout));
}

#[test]
fn a_write_whose_broadcast_is_lost_is_fetched() {
    let mut replicas = cluster(2);
    replicas.net.drops = |frame| (32..=35).contains(&frame[0]);
    for _ in 0..3 {
        assert_eq!(put_with_copies(&mut replicas, 1, &[]), Ok(()));
        assert!(replicas.are_maps_equal());
    }
}

#[test]
fn an_operation_without_its_value_counts_only_with_the_write_that_replaced_it() {
    let mut replicas = cluster(2);
    replicas.stop(1);
    replicas.map_config.max_bytes = 50_000;
    replicas.start(1);
    replicas.pass(TIMEOUT);
    replicas.act(0, |node, now| {
        assert_eq!(node.map_put(now, topic(), b"key", b"first"), Ok(()));
        node.await_copies(now, 1, (topic(), b"key"), 1, TIMEOUT);
        // These need a delta each, and the replica has no room for the second.
        assert_eq!(node.map_put(now, topic(), b"other", &[1; 40_000]), Ok(()));
        assert_eq!(node.map_put(now, topic(), b"key", &[1; 40_000]), Ok(()));
    });
    assert_eq!(finish_wait(&mut replicas, &[]), Err(CopiesError::Timeout));
    assert!(replicas.map(1).covers(id(0), replicas.map(0).me().inc, 1));
    begin_wait(&mut replicas, 1);
    replicas.put(0, "key", "small");
    assert_eq!(finish_wait(&mut replicas, &[]), Ok(()));
}

#[test]
fn waits_are_bounded_and_share_their_frames() {
    let mut replicas = cluster(2);
    replicas.put(0, "key", "value");
    replicas.net.frames.clear();
    replicas.act(0, |node, now| {
        (0..=16_384).for_each(|id| node.await_copies(now, id, (topic(), b"key"), 1, TIMEOUT));
    });
    assert_eq!(outcomes(&replicas), [Err(CopiesError::Busy)]);
    confirm(&mut replicas, &[]);
    assert_eq!(outcomes(&replicas)[1..], [Ok(()); 16_384]);
    assert!(replicas.net.frames.len() < 30);
}

#[test]
fn writes_during_a_first_sync_win_against_values_of_a_clock_that_is_ahead() {
    let mut replicas = cluster(2);
    replicas.act(1, |node, now| node.close_map(now, topic()));
    replicas.act(0, |node, now| {
        let ahead = Now {
            wall_ms: now.wall_ms + 400,
            ..now
        };
        for key in [b"changed", b"removed"] {
            assert_eq!(node.map_put(ahead, topic(), key, b"old"), Ok(()));
        }
    });
    // No chunk arrives.
    replicas.net.drops = |frame| matches!(frame[0], 69 | 72);
    replicas.open_map(1);
    assert!(replicas.contents(1).is_empty());
    replicas.put(1, "changed", "new");
    let erased = replicas.act(1, |node, now| node.map_erase(now, topic(), b"removed"));
    assert_eq!(erased, Ok(()));
    replicas.net.drops = |_| false;
    assert!(replicas.pass_until(Duration::from_secs(60), Replicas::are_maps_equal));
    assert_eq!(
        replicas.contents(0),
        [("changed".into(), "new".into())].into()
    );
}
