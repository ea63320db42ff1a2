// SPDX-License-Identifier: Apache-2.0

//! Members that are slow, and not dead.

use std::time::Duration;

use crate::node::{TestNode, claim, millis, secs};
use barrel_members::{ClaimOutcome, Config, Message, Output, Status};

const PEER: u32 = 1;

/// A node whose link to the peer has failed, and that suspects it while the redial goes on.
fn suspecting() -> TestNode {
    let mut node = TestNode::with_members(4);
    node.up(PEER);
    node.members.handle_link_lost(node.now, PEER, true);
    node.wait(millis(500));
    assert_eq!(node.status(PEER), Some(Status::Suspect));
    node
}

#[test]
fn a_suspect_that_answers_a_dial_or_has_a_link_gets_time_to_refute() {
    let mut node = suspecting();
    node.members.handle_dial_progress(PEER);
    node.wait(secs(10));
    node.up(PEER);
    node.wait(secs(10));
    assert_eq!(node.status(PEER), Some(Status::Suspect));
    node.receive_direct(PEER, claim(PEER, 1, Status::Alive));
    assert_eq!(node.status(PEER), Some(Status::Alive));
}

#[test]
fn a_suspect_that_stops_answering_is_unreachable_at_once() {
    let mut node = suspecting();
    node.members.handle_dial_progress(PEER);
    node.wait(secs(10));
    node.members.handle_dial_failed(node.now, PEER);
    node.wait(millis(100));
    assert_eq!(node.status(PEER), Some(Status::Unreachable));
}

#[test]
fn a_suspect_with_a_link_that_never_refutes_is_unreachable_after_the_longest_timeout() {
    let mut node = suspecting();
    node.up(PEER);
    node.wait(secs(29));
    assert_eq!(node.status(PEER), Some(Status::Suspect));
    node.wait(secs(2));
    assert_eq!(node.status(PEER), Some(Status::Unreachable));
}

/// A node that has begun a probe of its only other member.
fn probing() -> TestNode {
    let mut node = TestNode::with_members(2);
    while !node.advance(millis(100)).contains(&Output::Probe(PEER)) {}
    node
}

/// The time from the start of a probe to the verdict, if its dial has no answer.
fn time_of_a_probe() -> Duration {
    let config = Config::default();
    2 * config.link_timeout + config.suspect_base + millis(200)
}

#[test]
fn a_member_whose_dial_never_ends_becomes_unreachable() {
    let mut node = probing();
    node.advance(time_of_a_probe());
    assert_eq!(node.status(PEER), Some(Status::Unreachable));
}

#[test]
fn a_node_that_has_lost_all_links_probes_the_other_members_together() {
    let mut node = TestNode::with_members(10);
    node.up(PEER);
    node.fail_link(PEER);
    node.advance(Config::default().probe_period + time_of_a_probe());
    assert_eq!(node.members.up(), 1);
}

#[test]
fn a_member_that_answers_a_slow_probe_is_not_suspected() {
    let mut node = probing();
    node.members.handle_dial_progress(PEER);
    node.advance(time_of_a_probe() * 3);
    assert_eq!(node.status(PEER), Some(Status::Alive));
}

#[test]
fn a_failed_probe_confirms_the_suspicion_of_a_node_that_is_lost() {
    let mut node = probing();
    let outcome = node.receive_claim(2, claim(PEER, 0, Status::Suspect));
    assert_eq!(outcome, ClaimOutcome::New);
    node.members.handle_dial_failed(node.now, PEER);
    node.advance(time_of_a_probe());
    assert_eq!(node.status(PEER), Some(Status::Unreachable));
}

#[test]
fn no_member_is_probed_during_a_pause() {
    let is_probe = |output: &Output<u32>| matches!(output, Output::Probe(_));
    let mut node = TestNode::with_members(4);
    node.members.handle_slow_dials(secs(15));
    assert!(!node.advance(secs(14)).iter().any(is_probe));
    assert!(node.advance(secs(20)).iter().any(is_probe));
}

#[test]
fn a_node_with_slow_dials_gives_a_silent_suspect_four_timeouts() {
    let mut node = TestNode::with_members(4);
    node.members.handle_slow_dials(secs(60));
    node.up(PEER);
    node.fail_link(PEER);
    node.wait(millis(11_999));
    assert_eq!(node.status(PEER), Some(Status::Suspect));
    node.wait(millis(101));
    assert_eq!(node.status(PEER), Some(Status::Unreachable));
}

#[test]
fn a_suspect_also_sends_its_refutation_to_the_peer_that_has_told_it() {
    let mut node = TestNode::with_members(4);
    node.receive_direct(PEER, claim(0, 0, Status::Suspect));
    let msg = Message::DirectClaim(claim(0, 1, Status::Alive));
    assert!(node.outputs().contains(&Output::Send { to: PEER, msg }));
}
