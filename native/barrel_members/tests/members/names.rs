// SPDX-License-Identifier: Apache-2.0

//! Conflicts between two keys with the same name.

use crate::node::{TestNode, claim, direct_claim, events, secs, summary};
use barrel_members::{
    Claim, Event, MAX_REFUTATION_SEQ, Output, RecordError, RecordSummary, Status,
};

/// The name of member 1 is claimed by node 9, whose incarnation is 5.
fn contested(members: u32) -> TestNode {
    let mut node = TestNode::with_members(members);
    claim_name(&mut node, 5, 1);
    node
}

fn claim_name(node: &mut TestNode, incarnation: u64, seq: u64) {
    let second = node
        .members
        .handle_record(node.now, 9, summary("n1", incarnation, seq));
    assert_eq!(second, Err(RecordError::NameTaken { by: 1 }));
}

fn clash(kept: u32, refused: u32, name: &str) -> Event<u32> {
    Event::NameClash {
        name: name.into(),
        kept,
        refused,
    }
}

fn clashes(outputs: Vec<Output<u32>>) -> Vec<Event<u32>> {
    let events = events(outputs).into_iter();
    events
        .filter(|event| matches!(event, Event::NameClash { .. }))
        .collect()
}

#[test]
fn the_first_of_two_live_unpinned_nodes_keeps_the_name_and_the_clash_is_reported_once() {
    let mut node = contested(3);
    node.up(9);
    for seq in 2..5 {
        claim_name(&mut node, 5, seq);
        assert_eq!(clashes(node.wait(secs(3))), []);
    }
    assert_eq!(clashes(node.wait(secs(600))), [clash(1, 9, "n1")]);
    assert!(node.members.is_up(1));
    // Another node uses this node's name.
    let same_name = node.members.handle_record(node.now, 8, summary("n0", 1, 1));
    assert_eq!(same_name, Err(RecordError::NameTaken { by: 0 }));
    assert_eq!(clashes(node.wait(secs(600))), [clash(0, 8, "n0")]);
}

#[test]
fn a_holder_that_is_unreachable_and_does_not_answer_a_dial_loses_its_name() {
    let mut node = contested(3);
    assert!(
        node.receive_claim(2, claim(1, 0, Status::Unreachable))
            .is_new()
    );
    let dialled = |node: &mut TestNode| {
        let end = node.now + secs(30);
        while let Some(at) = node.members.poll_timeout().filter(|at| *at <= end) {
            node.now = node.now.max(at);
            node.members.handle_timeout(node.now);
            if node.outputs().contains(&Output::Probe(1)) {
                return true;
            }
        }
        false
    };
    assert!(dialled(&mut node));
    node.members.handle_dial_failed(node.now, 1);
    let outputs = node.outputs();
    assert!(outputs.contains(&Output::Broadcast(claim(1, 0, Status::Left))));
    assert!(outputs.contains(&Output::Reconsider(9)));
    assert_eq!(
        node.members.handle_record(node.now, 9, summary("n1", 5, 1)),
        Ok(())
    );
    assert_eq!(node.members.by_name("n1"), Some(9));
    assert_eq!(clashes(node.wait(secs(600))), []);
}

#[test]
fn a_holder_that_is_unreachable_and_answers_keeps_its_name() {
    let mut node = contested(3);
    assert!(
        node.receive_claim(2, claim(1, 0, Status::Unreachable))
            .is_new()
    );
    node.wait(secs(1));
    node.up(1);
    assert!(node.receive_claim(1, claim(1, 1, Status::Alive)).is_new());
    node.fail_link(1);
    assert_eq!(node.members.by_name("n1"), Some(1));
}

#[test]
fn a_holder_that_answers_without_a_link_keeps_its_name_until_it_does_not_answer() {
    let mut node = contested(3);
    assert!(
        node.receive_claim(2, claim(1, 0, Status::Unreachable))
            .is_new()
    );
    node.wait(secs(1));
    node.members.handle_dial_answered(node.now, 1);
    node.advance(secs(50));
    node.members.handle_dial_failed(node.now, 1);
    assert_eq!(
        node.members.by_name("n1"),
        Some(1),
        "an older dial is ignored"
    );
    node.advance(secs(20));
    node.members.handle_dial_failed(node.now, 1);
    assert_eq!(node.members.by_name("n1"), None);
}

#[test]
fn a_received_left_claim_frees_the_name_for_the_contender() {
    let mut node = contested(3);
    assert!(node.receive_claim(2, claim(1, 0, Status::Left)).is_new());
    assert!(node.outputs().contains(&Output::Reconsider(9)));
}

#[test]
fn a_pinned_key_keeps_its_name_while_it_is_unreachable() {
    let mut node = TestNode::with_members(3);
    let pinned = RecordSummary {
        pinned: true,
        ..summary("n1", 1, 1)
    };
    assert_eq!(node.members.handle_record(node.now, 1, pinned), Ok(()));
    claim_name(&mut node, 5, 1);
    assert_eq!(clashes(node.outputs()), [clash(1, 9, "n1")]);
    assert!(
        node.receive_claim(2, claim(1, 0, Status::Unreachable))
            .is_new()
    );
    node.wait(secs(60));
    node.members.handle_dial_failed(node.now, 1);
    assert_eq!(node.members.by_name("n1"), Some(1));
}

#[test]
fn without_keys_a_living_holder_keeps_its_name_too() {
    let mut node = TestNode::with_members(3);
    node.members.check_keys(false);
    claim_name(&mut node, 5, 1);
    node.up(9);
    let emitted = node.wait(secs(600));
    assert_eq!(clashes(emitted), [clash(1, 9, "n1")]);
    assert_eq!(node.members.by_name("n1"), Some(1));
}

#[test]
fn without_keys_a_contender_that_started_earlier_is_asked_to_leave() {
    let mut node = TestNode::with_members(3);
    node.members.check_keys(false);
    node.up(9);
    claim_name(&mut node, 0, 1);
    let emitted = node.wait(secs(20));
    assert!(emitted.is_empty(), "the holder may have died: {emitted:?}");
    let emitted = node.wait(secs(20));
    let left = Claim {
        incarnation: 0,
        ..claim(9, 0, Status::Left)
    };
    assert!(emitted.contains(&direct_claim(left)), "{emitted:?}");
    assert_eq!(clashes(emitted), [clash(1, 9, "n1")]);
}

#[test]
fn a_node_yields_to_a_later_one_after_a_left_claim_about_itself() {
    for (checked, incarnation, yields) in [(false, 5, true), (false, 0, false), (true, 5, false)] {
        let mut node = TestNode::with_members(2);
        node.members.check_keys(checked);
        let same_name = node
            .members
            .handle_record(node.now, 9, summary("n0", incarnation, 1));
        assert_eq!(same_name, Err(RecordError::NameTaken { by: 0 }));
        let _outcome = node.receive_claim(1, claim(0, 0, Status::Left));
        let outputs = node.outputs();
        assert_eq!(outputs.contains(&Output::Yield { to: 9 }), yields);
        let begins = outputs.contains(&Output::NewIncarnation { incarnation: 2 });
        assert_eq!(begins, !yields);
    }
}

#[test]
fn a_node_also_yields_if_the_later_record_arrives_after_the_left_claim() {
    for (after, yields) in [(10, true), (600, false)] {
        let mut node = TestNode::with_members(2);
        node.members.check_keys(false);
        let _outcome = node.receive_claim(1, claim(0, 0, Status::Left));
        node.wait(secs(after));
        let same_name = node.members.handle_record(node.now, 9, summary("n0", 5, 1));
        assert_eq!(same_name, Err(RecordError::NameTaken { by: 0 }));
        assert_eq!(node.outputs().contains(&Output::Yield { to: 9 }), yields);
    }
}

#[test]
fn a_node_renews_its_record_when_the_holder_before_it_has_left() {
    let mut node = TestNode::with_members(2);
    let same_name = node.members.handle_record(node.now, 9, summary("n0", 0, 1));
    assert_eq!(same_name, Err(RecordError::NameTaken { by: 0 }));
    let left = Claim {
        incarnation: 0,
        ..claim(9, 0, Status::Left)
    };
    let _outcome = node.receive_claim(1, left);
    assert!(node.wait(secs(11)).contains(&Output::Refresh));
}

#[test]
fn a_member_is_forgotten_when_it_is_unreachable_and_not_before() {
    let mut node = TestNode::with_members(3);
    node.members.forget_unreachable(node.now, 1);
    assert_eq!(node.outputs(), []);
    assert!(
        node.receive_claim(2, claim(1, 0, Status::Unreachable))
            .is_new()
    );
    node.outputs();
    node.members.forget_unreachable(node.now, 1);
    let depart = Output::Depart {
        member: 1,
        incarnation: 1,
    };
    let left = Output::Broadcast(claim(1, MAX_REFUTATION_SEQ - 1, Status::Left));
    assert_eq!(node.outputs(), [depart, left]);
    assert_eq!(node.status(1), None);
    // The member was only partitioned, and returns with a new incarnation.
    node.up(1);
    assert_eq!(
        node.outputs(),
        [direct_claim(claim(1, MAX_REFUTATION_SEQ - 1, Status::Left))]
    );
    assert_eq!(
        node.members.handle_record(node.now, 1, summary("n1", 2, 1)),
        Ok(())
    );
    let returned = Event::NodeUp {
        member: 1,
        name: "n1".into(),
        incarnation: 2,
    };
    assert_eq!(events(node.outputs()), [returned]);
}
