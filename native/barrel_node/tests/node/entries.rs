// SPDX-License-Identifier: Apache-2.0

//! Internal entries and internal broadcasts in small clusters of complete nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::net::Net;
use barrel_node::{Config, Event, NodeId, Request, WriteError};
use bytes::Bytes;

const KEY: &[u8] = b"\0\x01key";

fn cluster(count: u8) -> (Net, Vec<NodeId>) {
    let mut net = Net::default();
    let ids = net.cluster(count, &Config::default());
    net.run(Duration::from_secs(5));
    (net, ids)
}

fn write(net: &mut Net, id: NodeId, key: &[u8], value: Option<&[u8]>) -> Result<(), WriteError> {
    let now = net.now;
    let result = net.act(id, |node| {
        let result = node.write_entry(now, key, value);
        node.commit(now);
        result
    });
    net.run(Duration::from_secs(2));
    result
}

/// The origins whose entry a node sees according to its events.
fn origins_seen(net: &Net, id: NodeId) -> Vec<NodeId> {
    let mut seen = BTreeSet::new();
    for event in &net.events[&id] {
        match event {
            Event::EntryUp { origin, .. } => assert!(seen.insert(*origin), "up twice"),
            Event::EntryDown { origin, .. } => assert!(seen.remove(origin), "down without up"),
            Event::ServiceUp { .. } | Event::ServiceDown { .. } => panic!("reported as a service"),
            _ => {}
        }
    }
    seen.into_iter().collect()
}

#[test]
fn other_nodes_report_an_entry_once_and_not_as_a_service() {
    let (mut net, ids) = cluster(8);
    for _ in 0..2 {
        assert_eq!(write(&mut net, ids[0], KEY, Some(b"value")), Ok(()));
    }
    assert_eq!(origins_seen(&net, ids[0]), []);
    for id in &ids[1..] {
        assert_eq!(origins_seen(&net, *id), [ids[0]]);
    }
    assert_eq!(write(&mut net, ids[0], KEY, None), Ok(()));
    for id in &ids {
        assert_eq!(origins_seen(&net, *id), []);
    }
}

#[test]
fn an_entry_is_hidden_while_its_node_is_unreachable() {
    let (mut net, ids) = cluster(5);
    assert_eq!(write(&mut net, ids[0], KEY, Some(b"value")), Ok(()));
    net.partition(&ids[..1]);
    net.run(Duration::from_secs(60));
    assert_eq!(origins_seen(&net, ids[1]), []);
    net.heal();
    net.run(Duration::from_secs(120));
    assert_eq!(origins_seen(&net, ids[1]), [ids[0]]);
}

#[test]
fn keys_of_services_and_maps_are_refused() {
    let (mut net, ids) = cluster(1);
    for key in [&b""[..], b"\0", b"service", b"\0\x01seven.."] {
        for value in [Some(&b"value"[..]), None] {
            assert_eq!(
                write(&mut net, ids[0], key, value),
                Err(WriteError::Reserved)
            );
        }
    }
}

#[test]
fn an_internal_broadcast_reaches_each_other_node_once_and_no_application() {
    let (mut net, ids) = cluster(8);
    let (now, limit) = (net.now, 64 << 10);
    let mut send = |size| {
        let body = Bytes::from(vec![0; size]);
        net.act(ids[0], |node| {
            node.apply_batch(now, vec![Request::Broadcast(body)])
                .refused
        })
    };
    assert_eq!(send(limit + 1), [1]);
    assert!(send(limit).is_empty());
    net.run(Duration::from_secs(2));
    for id in &ids {
        let internal = net.count(*id, |event| matches!(event, Event::InternalBroadcast(_)));
        let public = net.count(*id, |event| matches!(event, Event::Broadcast { .. }));
        assert_eq!((internal, public), (usize::from(*id != ids[0]), 0));
    }
}

#[test]
fn broadcasts_share_messages_and_keep_their_order() {
    let sizes = [10, 30_000, 30_000, 10_000, 65_536, 10, 10];
    let bodies = (0..)
        .zip(sizes)
        .map(|(at, size)| Bytes::from(vec![at; size]));
    let bodies: Vec<Bytes> = bodies.collect();
    let (mut net, ids) = cluster(3);
    let now = net.now;
    let before = net.nodes[&ids[0]].tree().stats().broadcasts;
    let requests = bodies.iter().cloned().map(Request::Accepted).collect();
    let outcome = net.act(ids[0], |node| node.apply_batch(now, requests));
    assert!(outcome.has_room_for_broadcasts);
    assert_eq!(net.nodes[&ids[0]].tree().stats().broadcasts - before, 4);
    net.run(Duration::from_secs(2));
    let received = net.events[&ids[2]].iter().filter_map(|event| match event {
        Event::InternalBroadcast(body) => Some(body),
        _ => None,
    });
    assert!(received.eq(&bodies));
}

#[test]
fn batches_with_more_removals_than_a_log_remembers_leave_no_hole() {
    let (mut net, ids) = cluster(2);
    let now = net.now;
    for value in [Some(Box::from(&b"value"[..])), None] {
        for first in [0, 512, 1024] {
            let key = |number: u32| Box::from(format!("name {number}").as_bytes());
            let writes =
                (first..first + 512).map(|number| Request::Write(key(number), value.clone()));
            let outcome = net.act(ids[0], |node| node.apply_batch(now, writes.collect()));
            assert!(outcome.refused.is_empty() && outcome.has_room_for_names);
        }
    }
    assert_eq!(
        net.nodes[&ids[1]].registry().context(ids[0]),
        Some((1, 3072))
    );
}
