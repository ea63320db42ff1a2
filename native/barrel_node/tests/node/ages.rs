// SPDX-License-Identifier: Apache-2.0

//! Expiry in a cluster whose nodes live much shorter than a record.

use std::time::Duration;

use crate::net::Net;
use barrel_node::{Config, Event, NodeId};

const GENERATION: Duration = Duration::from_secs(50);

/// A record is dropped 600 s after its signature, and renewed every 100 s.
fn config() -> Config {
    let mut config = Config::default();
    config.members.record_ttl = Duration::from_secs(300);
    config.members.drop_after = Duration::from_secs(300);
    config
}

/// Three nodes with a service each, which every deploy replaces under new names and keys.
struct Deploys {
    net: Net,
    live: Vec<NodeId>,
    started: u8,
}

#[derive(Clone, Copy, PartialEq)]
enum Stop {
    Kill,
    Leave,
}

impl Deploys {
    fn new() -> Self {
        let mut net = Net::default();
        let live = net.cluster(3, &config());
        Self {
            net,
            live,
            started: 3,
        }
    }

    fn add(&mut self, config: Config, contact: NodeId) -> NodeId {
        self.started += 1;
        let id = self.net.start(self.started, config);
        self.net.join(id, contact);
        self.net.register(id, "service", "");
        id
    }

    fn deploy(&mut self, stop: Stop) {
        let new = (0..3).map(|at| self.add(config(), self.live[at])).collect();
        self.net.run(GENERATION / 10);
        for old in std::mem::replace(&mut self.live, new) {
            let now = self.net.now;
            if stop == Stop::Leave {
                self.net.act(old, |node| node.leave(now));
            }
            self.net.kill(old);
        }
        self.net.run(GENERATION * 9 / 10);
    }

    /// The number of live nodes that have the record of `id`.
    fn holders(&self, id: NodeId) -> usize {
        let directories = self
            .live
            .iter()
            .filter_map(|live| self.net.nodes[live].directory());
        directories
            .filter(|directory| directory.context(id).is_some())
            .count()
    }

    /// Checks that a record that was signed at time zero stays for 550 s, and is gone at 650 s.
    fn assert_expires_in_time(&mut self, id: NodeId) {
        while self.net.now.mono < GENERATION * 11 {
            self.deploy(Stop::Leave);
            assert_eq!(self.holders(id), 3, "at {:?}", self.net.now.mono);
        }
        self.deploy(Stop::Leave);
        self.deploy(Stop::Leave);
        assert_eq!(self.holders(id), 0);
        for live in &self.live {
            assert_eq!(self.net.nodes[live].registry().context(id), None);
        }
    }
}

#[test]
fn a_dead_member_and_its_names_expire_neither_early_nor_late() {
    let mut cluster = Deploys::new();
    let dead = cluster.add(config(), cluster.live[0]);
    cluster.net.kill(dead);
    cluster.assert_expires_in_time(dead);
}

#[test]
fn a_record_whose_name_is_taken_expires() {
    let mut cluster = Deploys::new();
    let twins = [200, 201].map(|key| cluster.net.start_as(key, "known@host", 1, config()));
    for twin in twins {
        cluster.net.join(twin, cluster.live[0]);
        cluster.net.kill(twin);
    }
    cluster.assert_expires_in_time(twins[1]);
    assert_eq!(cluster.holders(twins[0]), 0);
}

#[test]
fn the_directory_and_the_registry_stop_growing_when_every_node_is_killed() {
    let mut cluster = Deploys::new();
    for _ in 0..30 {
        cluster.deploy(Stop::Kill);
        for node in cluster.net.nodes.values() {
            assert!(node.members().len() <= 3 * 14);
            assert!(node.registry().origin_count() <= 3 * 14);
        }
    }
}

#[test]
fn a_new_node_in_a_minority_counts_the_others_and_never_sees_them_up() {
    let mut cluster = Deploys::new();
    let majority = cluster.live.split_off(1);
    cluster.net.partition(&majority);
    cluster.net.run(GENERATION);
    let new = cluster.add(config(), cluster.live[0]);
    for other in majority {
        let is_member =
            |event: &Event| matches!(event, Event::Member { node, .. } if *node == other);
        let is_up = |event: &Event| matches!(event, Event::NodeUp { node, .. } if *node == other);
        assert_eq!(cluster.net.count(new, is_member), 1);
        assert_eq!(cluster.net.count(new, is_up), 0);
    }
}

#[test]
fn the_age_of_one_partition_does_not_count_in_the_next() {
    let mut cluster = Deploys::new();
    let alone = cluster.live[0];
    for _ in 0..3 {
        cluster.net.partition(&[alone]);
        cluster.net.run(GENERATION * 9);
        for node in cluster.net.nodes.values() {
            assert_eq!(node.members().len(), 3);
        }
        cluster.net.heal();
        cluster.net.join(alone, cluster.live[1]);
        cluster.net.run(GENERATION);
    }
}

#[test]
fn a_node_that_was_away_brings_back_no_member_that_left() {
    let mut cluster = Deploys::new();
    let first = cluster.live.clone();
    let device = cluster.add(config(), first[0]);
    cluster.net.partition(&[device]);
    for _ in 0..4 {
        cluster.deploy(Stop::Leave);
    }
    cluster.net.heal();
    cluster.net.join(device, cluster.live[0]);
    cluster.net.run(GENERATION);
    for node in cluster.net.nodes.values() {
        assert_eq!((node.members().len(), node.members().up()), (4, 4));
    }
    let is_old =
        |event: &Event| matches!(event, Event::NodeUp { node, .. } if first.contains(node));
    assert!(
        cluster
            .live
            .iter()
            .all(|id| cluster.net.count(*id, is_old) == 0)
    );
}
