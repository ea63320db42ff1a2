// SPDX-License-Identifier: Apache-2.0

//! Nodes whose replies take longer than the timeouts of requests and of idle links.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::net::Net;
use barrel_hyparview::Event as OverlayEvent;
use barrel_node::{Config, Contact, Event};

#[test]
fn a_join_with_slow_replies_keeps_its_link_and_succeeds() {
    let mut net = Net::default();
    let ids = net.cluster(20, &Config::default());
    net.run(Duration::from_secs(20));
    let late = net.start(100, Config::default());
    net.delay = Duration::from_secs(4);
    net.join(late, ids[0]);
    net.run(Duration::from_secs(9));
    assert!(net.nodes[&late].overlay().is_active(ids[0]));
    assert!(!net.closed.iter().any(|(by, ..)| *by == late));

    net.run(Duration::from_secs(120));
    assert_eq!(net.nodes[&late].members().up(), 21);
    let is_failure = |event: &Event| matches!(event, Event::JoinFailed(_) | Event::NodeDown { .. });
    assert!(!net.events.values().flatten().any(is_failure));
}

#[test]
fn a_refused_joiner_does_not_return_to_its_contact_while_another_peer_answers() {
    let mut net = Net::default();
    let contact = net.cluster(20, &Config::default())[0];
    net.run(Duration::from_secs(20));
    net.events.clear();
    net.delay = Duration::from_secs(4);
    for number in 100..110 {
        let late = net.start(number, Config::default());
        net.join(late, contact);
    }
    net.run(Duration::from_secs(20));

    let declined = |event: &Event| match event {
        Event::Overlay(OverlayEvent::HubDeclined { joiner }) => Some(*joiner),
        _ => None,
    };
    let joiners: Vec<_> = net.events[&contact].iter().filter_map(declined).collect();
    assert!(!joiners.is_empty());
    assert_eq!(BTreeSet::from_iter(&joiners).len(), joiners.len());
}

#[test]
fn a_member_that_dies_during_a_handshake_does_not_delay_its_own_verdict() {
    for is_other_slow in [false, true] {
        let mut net = Net::default();
        let ids = net.cluster(2, &Config::default());
        net.run(Duration::from_secs(20));
        let (now, answered_for) = (net.now, Duration::from_secs(9));
        net.act(ids[0], |node| {
            node.handle_dial_progress(now, &Contact::Peer(ids[1]), answered_for);
            if is_other_slow {
                node.handle_dial_progress(now, &Contact::Seed("other".into()), answered_for);
            }
        });
        net.kill(ids[1]);
        net.run(Duration::from_secs(8));
        assert_eq!(net.nodes[&ids[0]].members().is_up(ids[1]), is_other_slow);
    }
}
