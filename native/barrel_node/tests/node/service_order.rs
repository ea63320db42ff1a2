// SPDX-License-Identifier: Apache-2.0

//! The order of the events of services on another node.

use std::time::Duration;

use crate::net::Net;
use barrel_node::{Config, Event, Request};

/// Applies one batch in which each name replaces the previous one, against the order of the keys.
/// Returns the events of the writer and of another node.
fn rotate_names(count: u32, registers_first: bool) -> [Vec<Event>; 2] {
    let mut net = Net::default();
    let ids = net.cluster(2, &Config::default());
    net.run(Duration::from_secs(5));
    let key = |number: u32| format!("{number:05}").into_bytes().into_boxed_slice();
    let steps = (0..count).rev().flat_map(|number| {
        let register = Request::Write(key(number), Some(Box::default()));
        let unregister = Request::Write(key(number + 1), None);
        match registers_first {
            true => [register, unregister],
            false => [unregister, register],
        }
    });
    let now = net.now;
    net.act(ids[0], |node| {
        node.apply_batch(now, steps.collect());
        node.commit(now);
    });
    let is_service =
        |event: &&Event| matches!(event, Event::ServiceUp { .. } | Event::ServiceDown { .. });
    [ids[0], ids[1]].map(|id| net.events[&id].iter().filter(is_service).cloned().collect())
}

#[test]
fn another_node_gets_every_event_in_the_order_of_the_writer() {
    for registers_first in [true, false] {
        let [local, remote] = rotate_names(200, registers_first);
        assert_eq!(local.len(), 399);
        assert_eq!(remote, local);
    }
}

#[test]
fn a_flood_of_changes_is_merged_and_keeps_its_order() {
    let [local, remote] = rotate_names(1500, false);
    assert!(remote.len() < local.len());
    assert_eq!(remote.last(), local.last());
    let mut written = local.iter();
    assert!(
        remote
            .iter()
            .all(|event| written.any(|other| other == event))
    );
}
