// SPDX-License-Identifier: Apache-2.0

//! Suspicions that closed ports shorten.

use crate::node::{TestNode, claim, millis, secs, summary};
use barrel_members::{Claim, Status};

const PEER: u32 = 1;
const WITNESS: u32 = 2;

fn linked() -> TestNode {
    let mut node = TestNode::with_members(4);
    node.up(PEER);
    node.wait(secs(1));
    node
}

fn find_closed(node: &mut TestNode) {
    let report = node.members.handle_closed_port(node.now, PEER);
    assert_eq!(report.map(|claim| claim.status), Some(Status::Suspect));
    node.fail_link(PEER);
}

fn report(node: &mut TestNode, witness: u32, suspicion: Claim<u32>) {
    node.members
        .handle_closed_port_report(node.now, witness, suspicion);
    node.members.handle_timeout(node.now);
}

fn suspicion() -> Claim<u32> {
    claim(PEER, 0, Status::Suspect)
}

fn status_after(node: &mut TestNode, ms: u64) -> Option<Status> {
    node.wait(millis(ms));
    node.status(PEER)
}

#[test]
fn two_witnesses_leave_a_tenth_of_the_timeout_in_either_order() {
    for is_first in [true, false] {
        let mut node = linked();
        if !is_first {
            report(&mut node, WITNESS, suspicion());
        }
        find_closed(&mut node);
        if is_first {
            report(&mut node, WITNESS, suspicion());
        }
        assert_eq!(status_after(&mut node, 299), Some(Status::Suspect));
        assert_eq!(status_after(&mut node, 101), Some(Status::Unreachable));
    }
}

#[test]
fn one_witness_is_not_enough() {
    let mut node = linked();
    find_closed(&mut node);
    for no_witness in [0, PEER, 99] {
        report(&mut node, no_witness, suspicion());
    }
    assert_eq!(status_after(&mut node, 2_999), Some(Status::Suspect));
}

/// The link of a paused member fails by silence.
#[test]
fn reports_do_not_count_without_own_evidence() {
    let mut node = linked();
    report(&mut node, WITNESS, suspicion());
    report(&mut node, 3, suspicion());
    node.fail_link(PEER);
    assert_eq!(status_after(&mut node, 2_999), Some(Status::Suspect));
}

#[test]
fn a_member_that_refutes_or_restarts_is_not_affected() {
    let recoveries: [fn(&mut TestNode); 2] = [
        |node| {
            assert!(
                node.receive_claim(3, claim(PEER, 1, Status::Alive))
                    .is_new()
            )
        },
        |node| {
            let record = summary("n1", 2, 0);
            assert_eq!(node.members.handle_record(node.now, PEER, record), Ok(()));
        },
    ];
    for recover in recoveries {
        let mut node = linked();
        find_closed(&mut node);
        report(&mut node, WITNESS, suspicion());
        recover(&mut node);
        assert_eq!(status_after(&mut node, 1_000), Some(Status::Alive));
        // The report is about the earlier suspicion.
        node.up(PEER);
        report(&mut node, WITNESS, suspicion());
        find_closed(&mut node);
        assert_eq!(status_after(&mut node, 2_999), Some(Status::Suspect));
    }
}

/// A member that has moved answers the redial at its new address.
#[test]
fn a_new_link_ends_the_evidence() {
    let mut node = linked();
    find_closed(&mut node);
    report(&mut node, WITNESS, suspicion());
    node.up(PEER);
    assert_eq!(status_after(&mut node, 2_999), Some(Status::Suspect));
}

#[test]
fn an_old_report_does_not_count() {
    let mut node = linked();
    report(&mut node, WITNESS, suspicion());
    node.wait(secs(4));
    find_closed(&mut node);
    assert_eq!(status_after(&mut node, 2_999), Some(Status::Suspect));
}
