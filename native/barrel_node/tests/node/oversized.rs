// SPDX-License-Identifier: Apache-2.0

//! A member of version 1 that joins a registry beyond its limits. `mixed_cluster_SUITE` has a real
//! one.

use std::ops::Range;
use std::time::Duration;

use crate::net::Net;
use barrel_node::{Config, Event, NodeId, Request};

const LIMIT: usize = 128;
const NAMES: usize = 200;
const LEADER: &[u8] = b"\0\x02leader";

/// Longer than a period of the sync.
const SYNC: Duration = Duration::from_secs(20);

type KeyAndValue = (Vec<u8>, Vec<u8>);

struct Cluster {
    net: Net,
    origin: NodeId,
    other: NodeId,
    old: NodeId,
}

fn config(limit: usize, newest: u16) -> Config {
    let mut config = Config {
        version_1_entries: limit,
        ..Config::default()
    };
    config.dialect.versions = (1, newest);
    config.registry.limits.max_log = 8;
    config.registry.limits.max_dead = 8;
    config
}

impl Cluster {
    /// Two current nodes with a leader each. The origin also has the names. The old node has not
    /// joined yet.
    fn new(limit: usize) -> Self {
        let mut net = Net::default();
        let ids = net.cluster(2, &config(limit, 2));
        let old = net.start(3, config(limit, 1));
        let (origin, other) = (ids[0], ids[1]);
        let mut cluster = Self {
            net,
            origin,
            other,
            old,
        };
        cluster.write(origin, LEADER, Some(b"first"));
        cluster.write(other, LEADER, Some(b"second"));
        cluster.write_names(0..NAMES, 1, Some(b""));
        cluster
    }

    fn joined(mut self) -> Self {
        self.net.join(self.old, self.other);
        self.net.run(Duration::from_secs(1));
        self
    }

    fn write(&mut self, id: NodeId, key: &[u8], value: Option<&[u8]>) {
        let now = self.net.now;
        let outcome = self.net.act(id, |node| {
            let outcome =
                node.apply_batch(now, vec![Request::Write(key.into(), value.map(Box::from))]);
            node.commit(now);
            outcome
        });
        assert!(outcome.refused.is_empty());
    }

    fn write_names(&mut self, numbers: Range<usize>, step: usize, value: Option<&[u8]>) {
        for number in numbers.step_by(step) {
            self.write(self.origin, format!("name {number}").as_bytes(), value);
        }
    }

    /// The entries that `id` has of a log: those of the library, and the number of names.
    fn view(&self, id: NodeId, origin: NodeId) -> (Vec<KeyAndValue>, usize) {
        let entries = self.net.nodes[&id].registry().entries(origin);
        let entries = entries.map(|(pair, _)| (pair.key().to_vec(), pair.value().to_vec()));
        let (library, names): (Vec<_>, Vec<_>) = entries.partition(|(key, _)| key[0] == 0);
        (library, names.len())
    }

    fn assert_same_library(&self, id: NodeId) {
        for origin in [self.origin, self.other] {
            assert!(self.view(id, origin).0 == self.view(origin, origin).0);
        }
    }

    fn assert_no_name_was_lost(&self, id: NodeId) {
        let is_loss = |event: &Event| matches!(event, Event::ServiceDown { .. });
        assert_eq!(self.net.count(id, is_loss), 0);
        assert_eq!(self.view(id, self.origin).1, NAMES);
    }
}

#[test]
fn it_joins_with_the_entries_of_the_library_whichever_limit_is_exceeded() {
    for limit in [LIMIT, NAMES / 20] {
        let mut cluster = Cluster::new(limit).joined();
        let (old, origin) = (cluster.old, cluster.origin);
        cluster.assert_same_library(old);
        cluster.net.run(SYNC);
        cluster.assert_same_library(old);
        cluster.assert_no_name_was_lost(cluster.other);
        let count = |id, event: Event| cluster.net.count(id, |other| *other == event);
        assert_eq!(count(old, Event::ServicesComplete), 1);
        assert_eq!(count(origin, Event::RegistryTooLarge(old)), 1);
    }
}

#[test]
fn the_entries_of_the_library_may_take_several_chunks() {
    let mut cluster = Cluster::new(NAMES);
    for number in 0..3 {
        cluster.write(cluster.origin, &[0, 2, number], Some(&[number; 33_000]));
    }
    let cluster = cluster.joined();
    cluster.assert_same_library(cluster.old);
}

#[test]
fn removals_of_names_that_it_never_had_delay_no_change_of_a_leader() {
    let mut cluster = Cluster::new(LIMIT).joined();
    cluster.write_names(0..NAMES, 4, None);
    for value in [Some(&b"changed"[..]), None] {
        cluster.write(cluster.origin, LEADER, value);
        cluster.assert_same_library(cluster.old);
    }
}

#[test]
fn changed_names_that_fill_its_copy_give_way_to_the_library() {
    let mut cluster = Cluster::new(LIMIT).joined();
    cluster.write_names(0..NAMES, 1, Some(b"changed"));
    cluster.write(cluster.origin, b"\0\x02another leader", Some(b""));
    cluster.net.run(Duration::from_secs(3));
    cluster.assert_same_library(cluster.old);
}

#[test]
fn a_sync_brings_it_a_lost_change_and_its_copy_takes_no_name_from_others() {
    let mut cluster = Cluster::new(LIMIT).joined();
    for round in 0..20 {
        cluster.net.drops = |_| true;
        let value = (round % 2 == 1).then_some(&b"again"[..]);
        cluster.write(cluster.origin, LEADER, value);
        cluster.net.run(Duration::from_secs(1));
        cluster.net.drops = |_| false;
        cluster.net.run(3 * SYNC);
        cluster.assert_same_library(cluster.old);
        cluster.assert_same_library(cluster.other);
        cluster.assert_no_name_was_lost(cluster.other);
    }
    // The audit of a current node ignores the copy without names.
    let registry = cluster.net.nodes[&cluster.other].registry();
    assert_eq!(registry.stats().mismatches, 0);
}

#[test]
fn a_current_node_that_joins_through_it_gets_all_names() {
    let mut cluster = Cluster::new(LIMIT).joined();
    let late = cluster.net.start(4, config(LIMIT, 2));
    cluster.net.join(late, cluster.old);
    cluster.assert_same_library(late);
    cluster.net.run(3 * SYNC);
    cluster.assert_no_name_was_lost(late);
    cluster.assert_no_name_was_lost(cluster.other);
}

#[test]
fn it_gets_the_names_when_they_fit() {
    let mut cluster = Cluster::new(LIMIT).joined();
    cluster.write_names(0..NAMES, 2, None);
    cluster.net.run(SYNC);
    assert_eq!(cluster.view(cluster.old, cluster.origin).1, NAMES / 2);
    cluster.assert_same_library(cluster.old);
}
