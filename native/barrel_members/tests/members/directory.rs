// SPDX-License-Identifier: Apache-2.0

//! Records, names, incarnations and departures.

use crate::node::{TestNode, claim, direct_claim, events, millis, secs, summary};
use barrel_members::{
    Claim, ClaimOutcome, Config, DownReason, Event, MAX_REFUTATION_SEQ, Output, RecordError,
    RecordSummary, Status,
};

fn up(member: u32, incarnation: u64) -> Event<u32> {
    Event::NodeUp {
        member,
        name: format!("n{member}").into(),
        incarnation,
    }
}

fn down(member: u32, reason: DownReason) -> Event<u32> {
    let incarnation = 1;
    Event::NodeDown {
        member,
        name: format!("n{member}").into(),
        incarnation,
        reason,
    }
}

fn of_incarnation(incarnation: u64, claim: Claim<u32>) -> Claim<u32> {
    Claim {
        incarnation,
        ..claim
    }
}

#[test]
fn a_record_makes_a_member_and_the_same_record_changes_nothing() {
    let mut node = TestNode::with_members(1);
    assert_eq!(
        node.members.handle_record(node.now, 1, summary("n1", 1, 1)),
        Ok(())
    );
    assert_eq!(node.outputs(), [Output::Show(1), Output::Event(up(1, 1))]);
    assert_eq!(
        node.members.handle_record(node.now, 1, summary("n1", 1, 1)),
        Ok(())
    );
    assert_eq!(node.outputs(), []);
    assert_eq!(node.members.by_name("n1"), Some(1));
    let stale = node.members.handle_record(node.now, 1, summary("n1", 1, 0));
    assert_eq!(stale, Err(RecordError::Stale));
}

#[test]
fn a_new_incarnation_supersedes_claims_about_the_old_one() {
    let mut node = TestNode::with_members(3);
    assert!(node.receive_claim(2, claim(1, 0, Status::Suspect)).is_new());
    assert_eq!(
        node.members.handle_record(node.now, 1, summary("n1", 2, 1)),
        Ok(())
    );
    assert_eq!(node.events(), [down(1, DownReason::Restarted), up(1, 2)]);
    assert_eq!(
        node.receive_claim(2, claim(1, 7, Status::Unreachable)),
        ClaimOutcome::Known
    );
    assert_eq!(node.events(), []);
    let old = node.members.handle_record(node.now, 1, summary("n1", 1, 9));
    assert_eq!(old, Err(RecordError::Stale));
}

#[test]
fn a_pinned_key_gets_the_name() {
    let mut node = TestNode::with_members(2);
    let pinned = RecordSummary {
        pinned: true,
        ..summary("n1", 1, 1)
    };
    assert_eq!(
        node.members.handle_record(node.now, 9, pinned.clone()),
        Ok(())
    );
    let outputs = node.outputs();
    assert!(outputs.contains(&Output::Hide(1)));
    let taken = Event::NodeUp {
        member: 9,
        name: "n1".into(),
        incarnation: 1,
    };
    assert_eq!(
        events(outputs)[1..],
        [down(1, DownReason::Displaced), taken]
    );
    assert_eq!(node.members.by_name("n1"), Some(9));
    let third = node.members.handle_record(node.now, 10, pinned);
    assert_eq!(third, Err(RecordError::NameTaken { by: 9 }));
}

#[test]
fn a_name_is_free_when_its_member_has_left() {
    let mut node = TestNode::with_members(3);
    assert!(node.receive_claim(2, claim(1, 0, Status::Left)).is_new());
    assert_eq!(
        node.members.handle_record(node.now, 9, summary("n1", 1, 1)),
        Ok(())
    );
    assert_eq!(node.members.by_name("n1"), Some(9));
}

#[test]
fn a_full_directory_and_a_bad_name_are_refused() {
    let config = Config {
        max_members: 3,
        ..Config::default()
    };
    let mut node = TestNode::with(3, config);
    let full = node.members.handle_record(node.now, 9, summary("n9", 1, 1));
    assert_eq!(full, Err(RecordError::Full));
    let known = node.members.handle_record(node.now, 1, summary("n1", 1, 2));
    assert_eq!(known, Ok(()), "existing members may renew");
    for name in [String::new(), "n".repeat(256)] {
        let bad = node
            .members
            .handle_record(node.now, 1, summary(&name, 1, 3));
        assert_eq!(bad, Err(RecordError::BadName));
    }
}

#[test]
fn a_left_claim_is_final_for_its_incarnation_and_reported_once() {
    let mut node = TestNode::with_members(3);
    let left = claim(1, 0, Status::Left);
    assert!(node.receive_claim(1, left).is_new());
    let depart = Output::Depart {
        member: 1,
        incarnation: 1,
    };
    let event = Output::Event(down(1, DownReason::Left));
    assert_eq!(node.outputs(), [depart, event]);
    assert_eq!(node.receive_claim(2, left), ClaimOutcome::Known);
    assert_eq!(
        node.receive_claim(2, claim(1, 9, Status::Alive)),
        ClaimOutcome::Known
    );
    let old = node.members.handle_record(node.now, 1, summary("n1", 1, 9));
    assert_eq!(old, Err(RecordError::Departed));
    assert_eq!(
        node.members.handle_record(node.now, 1, summary("n1", 2, 1)),
        Ok(())
    );
    assert_eq!(node.events(), [up(1, 2)]);
}

#[test]
fn a_stale_claim_puts_the_left_claim_back_into_the_sync() {
    let mut node = TestNode::with_members(3);
    let left = claim(1, 0, Status::Left);
    assert!(node.receive_claim(2, left).is_new());
    assert!(node.members.exceptions().eq([left]));
    node.wait(node.members.config().left_claim_ttl);
    assert_eq!(
        (node.members.exceptions().count(), node.members.digest()),
        (0, 0)
    );
    assert_eq!(
        node.receive_claim(2, claim(1, 0, Status::Suspect)),
        ClaimOutcome::Known
    );
    assert!(node.members.exceptions().eq([left]));
}

#[test]
fn a_left_claim_for_a_later_incarnation_applies_only_to_an_unreachable_member() {
    let later = of_incarnation(5, claim(1, 0, Status::Left));
    let mut node = TestNode::with_members(3);
    assert_eq!(node.receive_claim(2, later), ClaimOutcome::Unwanted);
    assert!(node.members.is_up(1), "the claim is unsigned");
    let mut node = TestNode::with_members(3);
    assert!(
        node.receive_claim(2, claim(1, 0, Status::Unreachable))
            .is_new()
    );
    assert_eq!(node.receive_claim(2, later), ClaimOutcome::New);
    assert_eq!(node.status(1), None);
}

#[test]
fn a_node_broadcasts_left_and_is_silent_until_it_rejoins() {
    let mut node = TestNode::with_members(3);
    node.up(1);
    node.members.leave(node.now);
    assert_eq!(
        node.outputs(),
        [Output::Broadcast(claim(0, 0, Status::Left))]
    );
    node.fail_link(1);
    assert_eq!(
        node.receive_claim(2, claim(0, 0, Status::Unreachable)),
        ClaimOutcome::Known
    );
    assert_eq!(node.wait(secs(100)), []);
    node.members.rejoin(node.now);
    assert_eq!(node.outputs(), [Output::NewIncarnation { incarnation: 2 }]);
    assert_eq!(
        node.members.state(0).map(|state| state.incarnation),
        Some(2)
    );
}

#[test]
fn an_early_claim_is_broadcast_when_the_record_arrives() {
    let mut node = TestNode::with_members(2);
    let early = claim(5, 0, Status::Unreachable);
    assert_eq!(node.receive_claim(1, early), ClaimOutcome::Unwanted);
    assert_eq!(node.receive_claim(1, early), ClaimOutcome::Known);
    assert_eq!(
        node.members.handle_record(node.now, 5, summary("n5", 1, 1)),
        Ok(())
    );
    assert_eq!(node.outputs(), [Output::Hide(5), Output::Broadcast(early)]);
    assert!(!node.members.is_up(5));
}

#[test]
fn an_early_claim_expires() {
    let mut node = TestNode::with_members(2);
    assert_eq!(
        node.receive_claim(1, claim(5, 0, Status::Unreachable)),
        ClaimOutcome::Unwanted
    );
    node.wait(node.members.config().early_claim_ttl);
    assert_eq!(
        node.members.handle_record(node.now, 5, summary("n5", 1, 1)),
        Ok(())
    );
    assert!(node.members.is_up(5));
}

#[test]
fn a_claim_about_a_future_incarnation_does_not_mask_current_claims() {
    let mut node = TestNode::with_members(3);
    let lie = of_incarnation(2, claim(1, 0, Status::Alive));
    assert_eq!(node.receive_claim(2, lie), ClaimOutcome::Unwanted);
    assert!(node.receive_claim(2, claim(1, 0, Status::Suspect)).is_new());
}

#[test]
fn the_ttl_starts_when_a_version_is_first_seen() {
    let mut node = TestNode::with_members(3);
    node.wait(secs(3_000));
    for (member, seq) in [(1, 1), (2, 2)] {
        let summary = summary(&format!("n{member}"), 1, seq);
        assert_eq!(
            node.members.handle_record(node.now, member, summary),
            Ok(())
        );
    }
    let emitted = node.wait(secs(601));
    assert!(emitted.contains(&Output::Broadcast(claim(1, 0, Status::Unreachable))));
    assert_eq!(node.status(2), Some(Status::Alive));
}

#[test]
fn a_member_with_an_expired_record_becomes_unreachable_and_is_dropped_later() {
    let mut node = TestNode::with_members(2);
    node.wait(secs(3_601));
    assert_eq!(node.status(1), Some(Status::Unreachable));
    node.wait(node.members.config().drop_after - secs(10));
    assert_eq!(node.status(1), Some(Status::Unreachable));
    let emitted = node.wait(secs(12));
    assert!(emitted.contains(&Output::Depart {
        member: 1,
        incarnation: 1
    }));
    assert_eq!(node.status(1), None);
    // The member returns and is sent the `Left` claim, which is marked as an expiry.
    node.up(1);
    let expiry = claim(1, MAX_REFUTATION_SEQ, Status::Left);
    assert!(!expiry.is_leave());
    assert_eq!(node.outputs(), [direct_claim(expiry)]);
}

#[test]
fn the_local_record_is_renewed_well_before_it_expires() {
    let mut node = TestNode::with_members(1);
    let emitted = node.wait(secs(3_600));
    let renewed = emitted.iter().filter(|o| **o == Output::Refresh).count();
    assert!((2..=3).contains(&renewed), "{renewed}");
    assert_eq!(node.status(0), Some(Status::Alive));
}

#[test]
fn unreachable_claims_about_this_node_cause_rate_limited_renewals() {
    let mut node = TestNode::with_members(2);
    let mut renewed = 0;
    for _ in 0..40 {
        let refutation_seq = node.members.refutation_seq();
        let outcome = node.receive_claim(1, claim(0, refutation_seq, Status::Unreachable));
        assert_eq!(outcome, ClaimOutcome::Unwanted);
        let emitted = node.wait(secs(1));
        renewed += emitted.iter().filter(|o| **o == Output::Refresh).count();
    }
    assert!((4..=5).contains(&renewed), "{renewed}");
}

#[test]
fn a_node_that_was_taken_for_left_returns_at_once_also_after_a_renewal() {
    let mut node = TestNode::with_members(2);
    let _outcome = node.receive_claim(1, claim(0, 0, Status::Unreachable));
    assert!(node.wait(secs(1)).contains(&Output::Refresh));
    let _outcome = node.receive_claim(1, claim(0, 1, Status::Left));
    let returned = Output::NewIncarnation { incarnation: 2 };
    assert!(node.outputs().contains(&returned));
}

#[test]
fn an_identity_clash_starts_a_higher_incarnation() {
    let mut node = TestNode::with_members(2);
    let result = node
        .members
        .handle_record(node.now, 0, summary("n0", 40, 1));
    assert_eq!(result, Err(RecordError::Clash));
    let outputs = node.outputs();
    assert_eq!(
        outputs,
        [
            Output::Event(Event::IdentityClash { theirs: 40 }),
            Output::NewIncarnation { incarnation: 41 }
        ]
    );
    // The next new incarnation waits for `signature_interval`, however many claims arrive.
    for incarnation in 41..60 {
        let lie = of_incarnation(incarnation, claim(0, 0, Status::Left));
        let _outcome = node.receive_claim(1, lie);
    }
    let bumps = |emitted: Vec<Output<u32>>| -> Vec<Output<u32>> {
        let bumps = emitted.into_iter();
        bumps
            .filter(|o| matches!(o, Output::NewIncarnation { .. }))
            .collect()
    };
    assert_eq!(bumps(node.wait(secs(9))), []);
    assert_eq!(
        bumps(node.wait(secs(2))),
        [Output::NewIncarnation { incarnation: 60 }]
    );
}

#[test]
fn an_implausible_incarnation_is_refused() {
    let mut node = TestNode::with_members(2);
    let lie = of_incarnation(u64::MAX, claim(0, 0, Status::Alive));
    assert_eq!(node.receive_claim(1, lie), ClaimOutcome::Refused);
    assert_eq!(node.members.incarnation(), 1);
    // A signed incarnation is accepted, but no higher one exists.
    node.members.handle_clash(node.now, u64::MAX);
    assert_eq!(node.members.incarnation(), 1);
    node.members.check();
}

#[test]
fn a_left_claim_about_this_node_starts_a_new_incarnation() {
    let mut node = TestNode::with_members(2);
    node.wait(millis(1));
    assert_eq!(
        node.receive_claim(1, claim(0, 0, Status::Left)),
        ClaimOutcome::Unwanted
    );
    assert!(
        node.outputs()
            .contains(&Output::NewIncarnation { incarnation: 2 })
    );
}

#[test]
fn a_forgotten_member_leaves_no_trace() {
    let mut node = TestNode::with_members(2);
    node.members.handle_record_gone(node.now, 1);
    let event = Output::Event(down(1, DownReason::Forgotten));
    assert_eq!(node.outputs(), [Output::Hide(1), event]);
    assert_eq!(
        node.members.handle_record(node.now, 1, summary("n1", 1, 1)),
        Ok(())
    );
    assert_eq!(node.events(), [up(1, 1)]);
}
