// SPDX-License-Identifier: Apache-2.0

//! The room for names and for the library's entries. `oversized.rs` covers members of version 1.

use std::time::Duration;

use crate::net::Net;
use barrel_node::{Config, NodeId, WriteError};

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
fn the_names_of_one_unreachable_member_leave_room_for_a_successor() {
    let (mut net, ids) = cluster(4);
    for (id, expected) in ids.iter().zip([MAX_NAMES, MAX_NAMES, 0]) {
        assert_eq!(fill(&mut net, *id), expected);
        net.kill(*id);
        net.run(Duration::from_secs(60));
    }
}
