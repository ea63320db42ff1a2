// SPDX-License-Identifier: Apache-2.0

//! The first exchange with a contact: when a join ends, and what the node knows by then.

use std::time::Duration;

use crate::net::Net;
use barrel_node::{Config, Event, NodeId};
use bytes::Bytes;

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// The numbers of members and services that a node reported before it reported the contact as joined.
fn known_when_joined(net: &Net, who: NodeId, contact: NodeId) -> Option<(usize, usize)> {
    let joined = Event::ContactJoined(Bytes::copy_from_slice(&contact.0));
    let events = &net.events[&who];
    let end = events.iter().rposition(|event| *event == joined)?;
    let count = |is: fn(&Event) -> bool| events[..end].iter().filter(|event| is(event)).count();
    Some((
        count(|event| matches!(event, Event::NodeUp { .. })),
        count(|event| matches!(event, Event::ServiceUp { .. })),
    ))
}

#[test]
fn a_node_that_has_joined_knows_what_the_contact_knew() {
    // With 40 members the contact's active view is full, so it may refuse a neighbour.
    for (count, config) in [
        (1, Config::default()),
        (4, Config::default()),
        (40, Config::default()),
    ] {
        let mut net = Net::default();
        let ids = net.cluster(count, &config);
        net.run(seconds(20));
        for id in &ids {
            net.register(*id, "service", &"x".repeat(2000));
        }
        net.run(seconds(2));
        // These ids are both smaller and greater than the contact's.
        for (joined, number) in (100..112).enumerate() {
            let late = net.start(number, config.clone());
            let contact = ids[joined % ids.len()];
            net.join(late, contact);
            let known = known_when_joined(&net, late, contact);
            let all = (ids.len() + joined, ids.len());
            assert_eq!(known, Some(all), "{count} {number}");
            net.run(seconds(2));
        }
    }
}

#[test]
fn a_contact_that_is_a_neighbour_already_is_joined_again() {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    net.run(seconds(5));
    for (who, contact) in [(ids[0], ids[2]), (ids[2], ids[0])] {
        net.events.insert(who, Vec::new());
        net.join(who, contact);
        assert_eq!(known_when_joined(&net, who, contact), Some((0, 0)));
    }
}

#[test]
fn clusters_that_are_joined_know_each_other_when_the_join_ends() {
    let mut net = Net::default();
    let ids: Vec<NodeId> = (1..=6)
        .map(|number| net.start(number, Config::default()))
        .collect();
    for (who, contact) in [(1, 0), (2, 0), (4, 3), (5, 3)] {
        net.join(ids[who], ids[contact]);
    }
    for id in &ids {
        net.register(*id, "service", "pid");
    }
    net.run(seconds(5));
    net.join(ids[1], ids[4]);
    let (members, services) = known_when_joined(&net, ids[1], ids[4]).expect("joined");
    assert_eq!(members, 5);
    assert!(services >= 6, "{services}");
}

#[test]
fn a_contact_that_is_lost_during_the_exchange_was_not_joined() {
    let mut net = Net::default();
    let ids = net.cluster(2, &Config::default());
    let late = net.start(9, Config::default());
    // The contact does not read, so it never answers.
    net.not_reading.insert(ids[0]);
    net.join(late, ids[0]);
    assert_eq!(known_when_joined(&net, late, ids[0]), None);
    let is_failed = |event: &Event| matches!(event, Event::JoinFailed(_));
    assert_eq!(net.count(late, is_failed), 0);
    net.kill(ids[0]);
    assert_eq!(net.count(late, is_failed), 1);
    assert_eq!(known_when_joined(&net, late, ids[0]), None);
}

#[test]
fn concurrent_joins_succeed_with_a_slow_contact() {
    for delay_ms in [5, 300, 1200] {
        let mut net = Net::default();
        net.delay = Duration::from_millis(delay_ms);
        let mut config = Config::default();
        config.overlay.active_size = Some(3);
        let ids = net.cluster(20, &config);
        net.run(seconds(50));
        for id in &ids[1..] {
            let failed = net.count(*id, |event| matches!(event, Event::JoinFailed(_)));
            assert_eq!(failed, 0, "{delay_ms} ms");
            assert!(
                known_when_joined(&net, *id, ids[0]).is_some(),
                "{delay_ms} ms"
            );
        }
    }
}

#[test]
fn a_join_fails_when_the_contact_keeps_its_link_and_never_answers() {
    let mut net = Net::default();
    let (node, silent) = (net.start(1, Config::default()), net.add_fake_peer(2));
    net.join(node, silent);
    net.run(seconds(40));
    assert!(net.count(node, |event| matches!(event, Event::JoinFailed(_))) > 0);
}

#[test]
fn a_join_survives_a_few_lost_links_and_fails_after_many() {
    for (losses, failures) in [(3, 0), (7, 0), (8, 1)] {
        let mut net = Net::default();
        let [contact, late] = [1, 2].map(|number| net.start(number, Config::default()));
        net.not_reading.insert(contact);
        net.join(late, contact);
        for _ in 0..losses {
            net.fail_links(|_, _| true);
        }
        net.resume_reading(contact);
        net.run(seconds(3));
        let failed = net.count(late, |event| matches!(event, Event::JoinFailed(_)));
        assert_eq!(failed, failures, "{losses} losses");
        assert_eq!(
            known_when_joined(&net, late, contact).is_some(),
            failures == 0
        );
    }
}
