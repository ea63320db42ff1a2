// SPDX-License-Identifier: Apache-2.0

//! The room for names and for the library's entries.

use std::time::Duration;

use crate::net::Net;
use barrel_node::{Config, MapConfig, Node, NodeId, Now, Topic, WriteError};

const MAX_NAMES: usize = 20;

fn cluster(count: u8) -> (Net, Vec<NodeId>) {
    let mut net = Net::default();
    let config = Config {
        max_names: MAX_NAMES,
        ..Config::default()
    };
    let ids = net.cluster(count, &config);
    net.run(Duration::from_secs(5));
    (net, ids)
}

/// Registers services until one is refused, and returns their number.
fn fill(net: &mut Net, id: NodeId) -> usize {
    let now = net.now;
    let count = net.act(id, |node| {
        let accepted = (1..=u8::MAX).take_while(|key| node.register(now, &[*key], b"").is_ok());
        let count = accepted.count();
        node.commit(now);
        count
    });
    net.run(Duration::from_secs(2));
    count
}

/// Writes entries of the library until fewer than 200 bytes are free.
fn fill_with_entries(node: &mut Node, now: Now) {
    for len in [60_000, 2000, 100] {
        for number in 0.. {
            let key = format!("\0\x02filler {len} {number}");
            if node
                .write_entry(now, key.as_bytes(), Some(&vec![0; len]))
                .is_err()
            {
                break;
            }
        }
    }
}

#[test]
fn every_replica_is_announced_as_soon_as_the_registry_has_room() {
    let mut net = Net::default();
    let config = Config {
        max_names: 0,
        ..Config::default()
    };
    let ids = net.cluster(2, &config);
    net.run(Duration::from_secs(5));
    let (now, map) = (net.now, |number: u16| Topic::of_map(&number.to_be_bytes()));
    let last = net.act(ids[0], |node| {
        let is_announced = |node: &mut Node, number| {
            let opened = node.open_map(now, map(number), MapConfig::default(), []);
            assert_eq!(opened, Ok(()));
            node.announce_map(now, map(number))
        };
        assert!((0..1100).all(|number| is_announced(node, number)));
        fill_with_entries(node, now);
        let refused = (1100..).find(|number| !is_announced(node, *number));
        let last = refused.expect("a full registry");
        node.close_map(now, map(0));
        assert!(node.announce_map(now, map(last)));
        node.commit(now);
        last
    });
    net.run(Duration::from_secs(20));
    assert!((1..=last).all(|number| net.nodes[&ids[1]].replicas(map(number)).eq([ids[0]])));
}

#[test]
fn the_names_of_all_nodes_share_one_limit_that_spares_the_library() {
    let (mut net, ids) = cluster(2);
    net.register(ids[0], "first", "");
    assert_eq!(fill(&mut net, ids[1]), MAX_NAMES - 1);
    let now = net.now;
    net.act(ids[0], |node| {
        let membership = node.write_entry(now, b"\0\x01key", Some(b""));
        assert_eq!(membership, Err(WriteError::Full));
        assert_eq!(node.write_entry(now, b"\0\x02key", Some(b"")), Ok(()));
        assert_eq!(node.register(now, b"first", b"changed"), Ok(()));
        node.commit(now);
    });
    net.run(Duration::from_secs(2));
    let held = net.nodes[&ids[1]].registry().size().entries;
    assert_eq!(held, MAX_NAMES + 1);
}

#[test]
fn the_names_of_unreachable_members_yield_to_live_ones() {
    let (mut net, ids) = cluster(6);
    for id in &ids[1..] {
        assert_eq!(fill(&mut net, *id), MAX_NAMES);
        let registry = net.nodes[&ids[0]].registry();
        assert_eq!(registry.shown_size().entries, MAX_NAMES);
        assert!(registry.size().entries <= 2 * MAX_NAMES);
        net.kill(*id);
        net.run(Duration::from_secs(60));
        let root = net.nodes[&ids[0]].registry().root();
        assert!(
            net.nodes
                .values()
                .all(|node| node.registry().root() == root)
        );
    }
}

#[test]
fn names_that_have_yielded_return_with_their_member() {
    let (mut net, ids) = cluster(3);
    fill(&mut net, ids[1]);
    net.partition(&[ids[1]]);
    net.run(Duration::from_secs(60));
    net.register(ids[2], "one more", "");
    net.run(Duration::from_secs(5));
    net.kill(ids[2]);
    net.run(Duration::from_secs(60));
    assert_eq!(net.nodes[&ids[0]].registry().size().entries, 1);
    net.heal();
    net.run(Duration::from_secs(120));
    assert_eq!(
        net.nodes[&ids[0]].registry().shown_size().entries,
        MAX_NAMES
    );
}
