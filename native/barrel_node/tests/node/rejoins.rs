// SPDX-License-Identifier: Apache-2.0

//! Running nodes that join again: after the other side of a netsplit has forgotten them, or after a leave.

use std::time::Duration;

use barrel_node::{Config, Event, MapConfig};

use crate::net::Net;
use crate::net::replicas::{Replicas, id, name};

const MINUTE: Duration = Duration::from_secs(60);
const SERVICES: usize = 300;

/// Each node has services, some of them replaced, and a value in a map that serves as presence.
fn cluster(count: usize) -> Replicas {
    let mut replicas = Replicas {
        net: Net::default(),
        count,
        config: Config::default(),
        map_config: MapConfig {
            prune_on_peer_down: true,
            ..MapConfig::default()
        },
    };
    for node in 0..count {
        replicas.start(node);
        replicas.put(node, &node.to_string(), "online");
        for service in (0..SERVICES).chain(0..SERVICES / 2) {
            replicas.net.register(id(node), &service.to_string(), "pid");
        }
    }
    replicas.pass(MINUTE);
    replicas
}

fn split_and_forget(replicas: &mut Replicas) {
    let half = replicas.count / 2;
    replicas.partition(0..half);
    replicas.pass(MINUTE);
    for member in half..replicas.count {
        let forgotten = replicas.act(0, |node, now| node.forget(now, &name(member)));
        assert_eq!(forgotten, Ok(()));
    }
    replicas.pass(MINUTE);
}

fn is_complete(replicas: &Replicas) -> bool {
    let nodes = 0..replicas.count;
    nodes.clone().all(|node| {
        let has_services = |origin| replicas.services(node, origin).len() == SERVICES;
        nodes.clone().all(has_services) && replicas.contents(node).len() == replicas.count
    })
}

#[track_caller]
fn heal_without_a_gap(replicas: &mut Replicas) {
    replicas.net.events.clear();
    replicas.net.heal();
    assert!(replicas.pass_until(2 * MINUTE, is_complete));
    replicas.pass(MINUTE);
    assert!(is_complete(replicas));
    let is_gap = |event: &&Event| {
        matches!(
            event,
            Event::ServiceDown { .. } | Event::NodeDown { .. } | Event::MapRemoved { .. }
        )
    };
    let events = replicas.net.events.values().flatten();
    assert_eq!(
        events.filter(is_gap).take(3).collect::<Vec<_>>(),
        Vec::<&Event>::new()
    );
    let has_rejoined = |event: &Event| matches!(event, Event::TakenForLeft);
    assert_eq!(replicas.net.count(id(replicas.count - 1), has_rejoined), 1);
    assert_eq!(replicas.violations(), Vec::<&Event>::new());
}

#[test]
fn a_forgotten_side_keeps_its_own_entries_each_time() {
    for count in [4, 14] {
        let mut replicas = cluster(count);
        for _ in 0..2 {
            split_and_forget(&mut replicas);
            heal_without_a_gap(&mut replicas);
        }
    }
}

#[test]
fn both_sides_keep_their_own_entries_after_their_records_have_expired() {
    let mut replicas = cluster(4);
    replicas.partition(0..2);
    replicas.pass(Duration::from_hours(30));
    heal_without_a_gap(&mut replicas);
}

#[test]
fn a_forgotten_side_keeps_its_values_after_the_others_have_collected_their_removals() {
    for count in [4, 14] {
        let mut replicas = cluster(count);
        split_and_forget(&mut replicas);
        replicas.pass(3 * replicas.map_config.horizon);
        assert_eq!(replicas.map(0).stats().removals, 0);
        heal_without_a_gap(&mut replicas);
    }
}

#[test]
fn a_restart_after_a_rejoin_ends_the_entries() {
    let mut replicas = cluster(4);
    split_and_forget(&mut replicas);
    heal_without_a_gap(&mut replicas);
    replicas.stop(3);
    replicas.start(3);
    replicas.pass(MINUTE);
    for node in 0..4 {
        assert_eq!(replicas.services(node, 3).len(), 0);
        assert!(!replicas.contents(node).contains_key("3"));
    }
}

#[test]
fn a_node_that_leaves_and_joins_often_breaks_no_rule() {
    let mut replicas = cluster(3);
    for _ in 0..30 {
        replicas.act(2, |node, now| node.leave(now));
        replicas.pass(Duration::from_millis(100));
        replicas.join(2);
        replicas.pass(Duration::from_millis(100));
    }
    assert!(replicas.pass_until(MINUTE, is_complete));
    assert_eq!(replicas.violations(), Vec::<&Event>::new());
}
