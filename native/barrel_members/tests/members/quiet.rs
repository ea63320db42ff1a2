// SPDX-License-Identifier: Apache-2.0

//! Probes and renewals while no member changes.

use std::time::Duration;

use crate::node::{TestNode, claim, secs, summary};
use barrel_members::{Config, Message, Output, Status};

/// The members that the node dials within `span`. Those that are up answer.
fn dials(node: &mut TestNode, span: Duration) -> Vec<u32> {
    let mut dialled = Vec::new();
    for _ in 0..span.as_secs() {
        for output in node.advance(secs(1)) {
            let Output::Probe(member) = output else {
                continue;
            };
            if node.members.is_up(member) {
                node.members.handle_dial_answered(node.now, member);
            }
            dialled.push(member);
        }
    }
    dialled
}

fn quiet_node(config: Config) -> TestNode {
    let mut node = TestNode::with(12, config);
    node.up(1);
    dials(&mut node, secs(600));
    node
}

#[test]
fn probes_become_rare_but_do_not_end() {
    let count = dials(&mut quiet_node(Config::default()), secs(2400)).len();
    assert!((1..=16).contains(&count), "{count}");
}

#[test]
fn a_fixed_period_keeps_its_pace() {
    let config = Config {
        slowdown: 1,
        ..Config::default()
    };
    let count = dials(&mut quiet_node(config), secs(2400)).len();
    assert!((235..=245).contains(&count), "{count}");
}

#[test]
fn each_change_of_a_member_restores_the_pace() {
    for status in [Status::Alive, Status::Unreachable, Status::Left] {
        let mut node = quiet_node(Config::default());
        assert!(node.receive_claim(1, claim(2, 1, status)).is_new());
        assert_ne!(dials(&mut node, secs(11)), [], "{status:?}");
    }
    for member in [2, 12] {
        let mut node = quiet_node(Config::default());
        let record = summary(&format!("n{member}"), 2, 0);
        assert_eq!(node.members.handle_record(node.now, member, record), Ok(()));
        assert_ne!(dials(&mut node, secs(11)), [], "{member}");
    }
}

#[test]
fn only_the_first_suspicion_starts_a_probe_with_helpers() {
    let mut node = quiet_node(Config::default());
    assert!(node.receive_claim(1, claim(2, 0, Status::Suspect)).is_new());
    let outputs = node.outputs();
    let [Output::Probe(member), Output::Send { to: 1, msg }] = &outputs[..] else {
        panic!("{outputs:?}");
    };
    assert_eq!(*msg, Message::ProbeRequest { member: *member });
    assert!(node.receive_claim(1, claim(3, 0, Status::Suspect)).is_new());
    assert_eq!(node.outputs(), []);
}

#[test]
fn twelve_members_together_dial_a_dead_one_about_once_in_a_period() {
    let mut node = TestNode::with(12, Config::default());
    assert!(
        node.receive_claim(1, claim(2, 0, Status::Unreachable))
            .is_new()
    );
    dials(&mut node, secs(600));
    let dialled = dials(&mut node, secs(2400));
    let count = dialled.iter().filter(|member| **member == 2).count();
    assert!((10..=30).contains(&count), "{count}");
}

#[test]
fn a_neighbour_that_closed_its_link_is_probed_within_a_period() {
    let mut node = quiet_node(Config::default());
    node.members.handle_link_lost(node.now, 1, false);
    node.members.probe_next(1);
    assert!(dials(&mut node, secs(11)).contains(&1));
}

#[test]
fn the_ttl_grows_with_the_cluster_only_when_a_record_is_signed() {
    let mut node = TestNode::with_members(450);
    assert_eq!(node.members.record_ttl(), secs(3600));
    assert!(node.wait(secs(1400)).contains(&Output::Refresh));
    assert_eq!(node.members.record_ttl(), secs(3 * 3600));
    assert!(!node.wait(secs(2000)).contains(&Output::Refresh));
    assert_eq!(Config::default().ttl_for(16_000), secs(24 * 3600));
}
