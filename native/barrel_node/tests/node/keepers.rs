// SPDX-License-Identifier: Apache-2.0

//! Replicas that run before their settings are known, and the members that a starting node needs.

use std::time::Duration;

use barrel_node::{Config, Goal, MapConfig, Progress};

use crate::goals::pursue;
use crate::net::Net;
use crate::net::replicas::{Replicas, id, name, topic};

const MINUTE: Duration = Duration::from_secs(60);

fn config() -> MapConfig {
    MapConfig {
        horizon: MINUTE / 6,
        persist: true,
        ..MapConfig::default()
    }
}

fn cluster(count: usize) -> Replicas {
    let mut replicas = Replicas::new(Net::default(), count, Config::default(), config());
    replicas.put(0, "k", "v");
    replicas.pass(MINUTE);
    replicas
}

fn restart_without_map(replicas: &mut Replicas, node: usize) {
    replicas.stop(node);
    replicas.start_in(node, replicas.net.now.wall_ms);
}

fn open(replicas: &mut Replicas, node: usize, config: MapConfig) {
    let rows = replicas.rows(node);
    let opened = replicas.act(node, |node, now| node.open_map(now, topic(), config, rows));
    assert_eq!(opened, Ok(()));
}

#[test]
fn a_provisional_replica_keeps_its_removals_until_it_has_its_settings() {
    let mut replicas = cluster(2);
    restart_without_map(&mut replicas, 1);
    open(&mut replicas, 1, MapConfig::provisional());
    replicas.pass(MINUTE);
    assert!(replicas.remove(0, "k"));
    replicas.pass(180 * MINUTE);
    assert_eq!(replicas.map(1).stats().removals, 1);
    assert!(replicas.are_maps_equal());
    replicas.act(1, |node, now| node.configure_map(now, topic(), config()));
    replicas.pass(MINUTE);
    assert_eq!(replicas.map(1).stats().entries, 0);
}

#[test]
fn a_provisional_replica_restores_no_value_whose_removal_was_collected() {
    let mut replicas = cluster(2);
    restart_without_map(&mut replicas, 1);
    assert!(replicas.remove(0, "k"));
    replicas.pass(MINUTE);
    assert_eq!(replicas.map(0).stats().entries, 0);
    open(&mut replicas, 1, MapConfig::provisional());
    replicas.pass(MINUTE);
    assert!(replicas.are_maps_equal() && replicas.contents(0).is_empty());
}

#[test]
fn a_source_is_awaited_while_it_loads_and_is_lost_when_it_restarts() {
    let mut replicas = cluster(2);
    let source = (name(1), replicas.net.now.wall_ms);
    restart_without_map(&mut replicas, 1);
    replicas.act(1, |node, now| node.begin_loading(now));
    let goal = Goal::Collect {
        preferred: vec![source],
        others: Vec::new(),
    };
    for _ in 0..3 {
        replicas.pass(MINUTE);
        let progress = replicas.act(0, |node, now| node.pursue_goal(now, topic(), 1, &goal));
        assert_eq!(progress, Progress::Waiting);
    }
    assert!(replicas.act(1, |node, now| node.finish_loading(now)));
    assert_eq!(pursue(&mut replicas, 0, &goal, |_| ()), Progress::Reached);
    restart_without_map(&mut replicas, 1);
    replicas.pass(MINUTE);
    assert_eq!(
        pursue(&mut replicas, 0, &goal, |_| ()),
        Progress::SourceLost
    );
}

#[test]
fn only_blank_replicas_wait_for_an_unreachable_keeper() {
    for (awaits_keepers, expected) in [(false, Progress::Reached), (true, Progress::CutOff)] {
        let mut replicas = cluster(3);
        for node in [1, 2] {
            restart_without_map(&mut replicas, node);
            replicas.net.disks.remove(&id(node));
        }
        replicas.pass(MINUTE);
        replicas.stop(0);
        replicas.pass(MINUTE);
        for node in [1, 2] {
            open(
                &mut replicas,
                node,
                MapConfig {
                    awaits_keepers,
                    ..config()
                },
            );
        }
        replicas.pass(MINUTE);
        assert_eq!(pursue(&mut replicas, 1, &Goal::FirstSync, |_| ()), expected);
        replicas.start(0);
        replicas.pass(MINUTE);
        assert_eq!(
            pursue(&mut replicas, 1, &Goal::FirstSync, |_| ()),
            Progress::Reached
        );
        assert_eq!(replicas.contents(1).len(), 1);
    }
}
