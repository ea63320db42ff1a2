// SPDX-License-Identifier: Apache-2.0

//! Members that other nodes have forgotten while they were up here.

use crate::node::{TestNode, claim, direct_claim, events, secs, summary};
use barrel_members::{Claim, ClaimOutcome, DownReason, Event, MAX_REFUTATION_SEQ, Status};

/// The claims about member 1 after the expiry of its record, and after the command of an operator.
fn forgettings() -> [Claim<u32>; 2] {
    [MAX_REFUTATION_SEQ, MAX_REFUTATION_SEQ - 1].map(|seq| claim(1, seq, Status::Left))
}

fn node_with(forgetting: Claim<u32>) -> TestNode {
    let mut node = TestNode::with_members(3);
    node.up(1);
    node.wait(secs(60));
    assert_eq!(node.receive_claim(2, forgetting), ClaimOutcome::New);
    assert_eq!(node.outputs(), [direct_claim(forgetting)]);
    assert_eq!(node.receive_claim(2, forgetting), ClaimOutcome::Known);
    node
}

fn down(reason: DownReason) -> Event<u32> {
    Event::NodeDown {
        member: 1,
        name: "n1".into(),
        incarnation: 1,
        reason,
    }
}

#[test]
fn a_member_that_rejoins_stays_up() {
    for forgetting in forgettings() {
        let mut node = node_with(forgetting);
        assert_eq!(events(node.wait(secs(10))), []);
        let record = summary("n1", 2, 2);
        let accepted = node.members.handle_continuing_record(node.now, 1, record);
        assert_eq!(accepted, Ok(()));
        assert_eq!(node.receive_claim(2, forgetting), ClaimOutcome::Known);
        assert_eq!(events(node.wait(secs(60))), []);
        assert_eq!(node.status(1), Some(Status::Alive));
    }
}

#[test]
fn a_member_that_does_not_rejoin_departs() {
    for forgetting in forgettings() {
        let mut node = node_with(forgetting);
        assert_eq!(events(node.wait(secs(12))), [down(DownReason::Left)]);
        assert_eq!(node.status(1), None);
    }
}

#[test]
fn a_forgotten_member_departs_with_its_verdict() {
    for forgetting in forgettings() {
        let mut node = node_with(forgetting);
        node.fail_link(1);
        assert_eq!(events(node.wait(secs(4))), [down(DownReason::Unreachable)]);
        assert_eq!(node.status(1), None);
    }
}

#[test]
fn the_own_leave_of_a_forgotten_member_takes_effect_at_once() {
    for forgetting in forgettings() {
        let mut node = node_with(forgetting);
        assert!(node.receive_claim(1, claim(1, 0, Status::Left)).is_new());
        assert_eq!(node.events(), [down(DownReason::Left)]);
    }
}
