// SPDX-License-Identifier: Apache-2.0

//! Maps with `prune_on_peer_down` and without `persist`, whose values end with their VM.

use std::time::Duration;

use barrel_node::{Config, Event, MapConfig};

use crate::net::Net;
use crate::net::replicas::{Replicas, id, name};

const MINUTE: Duration = Duration::from_secs(60);
const HORIZON: Duration = Duration::from_secs(300);

fn presence() -> MapConfig {
    MapConfig {
        prune_on_peer_down: true,
        horizon: HORIZON,
        ..MapConfig::default()
    }
}

/// Each node writes its number as a key.
fn cluster(configs: &[MapConfig]) -> Replicas {
    let mut replicas = Replicas {
        net: Net::default(),
        count: configs.len(),
        config: Config::default(),
        map_config: presence(),
    };
    for (node, config) in configs.iter().enumerate() {
        replicas.map_config = config.clone();
        replicas.start(node);
        replicas.put(node, &node.to_string(), "online");
    }
    replicas.pass(MINUTE);
    replicas
}

fn forget(replicas: &mut Replicas, by: usize, member: usize) {
    let forgotten = replicas.act(by, |node, now| node.forget(now, &name(member)));
    assert_eq!(forgotten, Ok(()));
}

fn stored_values(replicas: &Replicas, node: usize) -> usize {
    let stats = replicas.map(node).stats();
    stats.entries - stats.removals
}

/// All running nodes show these keys, and store no other value.
#[track_caller]
fn expect_only(replicas: &Replicas, keys: &[&str]) {
    for node in replicas.running() {
        let shown: Vec<_> = replicas.contents(node).into_keys().collect();
        assert_eq!(shown, keys, "node {node}");
        assert_eq!(stored_values(replicas, node), keys.len(), "node {node}");
    }
    assert_eq!(replicas.violations(), Vec::<&Event>::new());
}

#[test]
fn the_values_of_a_restarted_node_never_show_again_and_are_freed_once() {
    for downtime in [Duration::ZERO, MINUTE] {
        let mut replicas = cluster(&vec![presence(); 3]);
        replicas.put(2, "returns", "online");
        replicas.stop(2);
        replicas.pass(downtime);
        replicas.net.events.clear();
        replicas.start(2);
        replicas.put(2, "returns", "online");
        replicas.pass(MINUTE);
        expect_only(&replicas, &["0", "1", "returns"]);
        let is_old =
            |event: &Event| matches!(event, Event::MapPut { pair, .. } if pair.key() == b"2");
        for node in replicas.running() {
            assert_eq!(replicas.net.count(id(node), is_old), 0);
            assert_eq!(replicas.map(node).stats().removals, 1);
        }
    }
}

#[test]
fn a_node_that_never_saw_the_writer_frees_its_values_when_it_is_forgotten() {
    let mut replicas = cluster(&vec![presence(); 2]);
    replicas.stop(1);
    replicas.pass(MINUTE);
    replicas.count = 3;
    replicas.start(2);
    replicas.pass(MINUTE);
    replicas.act(0, |node, now| node.leave(now));
    replicas.stop(0);
    forget(&mut replicas, 2, 1);
    replicas.pass(MINUTE);
    expect_only(&replicas, &[]);
}

#[test]
fn a_netsplit_frees_nothing() {
    let mut replicas = cluster(&vec![presence(); 3]);
    replicas.partition([2]);
    replicas.pass(2 * HORIZON);
    assert_eq!(replicas.contents(0).len(), 2);
    assert_eq!(stored_values(&replicas, 0), 3);
    replicas.net.heal();
    replicas.pass(5 * MINUTE);
    expect_only(&replicas, &["0", "1", "2"]);
}

#[test]
fn nodes_that_have_forgotten_each_other_in_a_netsplit_get_all_values_back() {
    for length in [MINUTE, 2 * HORIZON] {
        for side in 1..6 {
            let mut replicas = cluster(&vec![presence(); 6]);
            replicas.partition(0..side);
            replicas.pass(2 * MINUTE);
            (0..side).for_each(|member| forget(&mut replicas, 5, member));
            (side..6).for_each(|member| forget(&mut replicas, 0, member));
            replicas.pass(length);
            assert_eq!(stored_values(&replicas, 0), side);
            replicas.net.heal();
            replicas.pass(10 * MINUTE);
            expect_only(&replicas, &["0", "1", "2", "3", "4", "5"]);
        }
    }
}

#[test]
fn a_vm_that_leaves_and_joins_again_has_its_values() {
    for absence in [Duration::from_secs(1), MINUTE, 2 * HORIZON] {
        let mut replicas = cluster(&vec![presence(); 3]);
        replicas.act(2, |node, now| node.leave(now));
        replicas.pass(absence);
        replicas.join(2);
        replicas.pass(2 * MINUTE);
        expect_only(&replicas, &["0", "1", "2"]);
    }
}

#[test]
fn nothing_is_freed_if_the_writer_or_another_replica_keeps_values() {
    let persistent = MapConfig {
        persist: true,
        ..presence()
    };
    for keeping in [MapConfig::default(), persistent] {
        for keeper in [1, 2] {
            let mut configs = vec![presence(); 3];
            configs[keeper] = keeping.clone();
            let mut replicas = cluster(&configs);
            replicas.partition([1]);
            replicas.pass(MINUTE);
            replicas.act(2, |node, now| node.leave(now));
            replicas.stop(2);
            replicas.pass(MINUTE);
            assert_eq!(stored_values(&replicas, 0), 3);
        }
    }
}
