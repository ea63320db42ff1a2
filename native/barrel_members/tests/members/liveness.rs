// SPDX-License-Identifier: Apache-2.0

//! Suspicion, refutation and probing.

use std::time::Duration;

use crate::node::{TestNode, claim, direct_claim, events, millis, secs, summary};
use barrel_members::{
    Claim, ClaimOutcome, DownReason, Event, MAX_REFUTATION_SEQ, Message, Output, Status, Violation,
};

fn request(to: u32, member: u32) -> Output<u32> {
    let msg = Message::ProbeRequest { member };
    Output::Send { to, msg }
}

fn answer(to: u32, member: u32, reachable: bool) -> Output<u32> {
    let msg = Message::ProbeAnswer { member, reachable };
    Output::Send { to, msg }
}

fn down(member: u32) -> Event<u32> {
    Event::NodeDown {
        member,
        name: format!("n{member}").into(),
        incarnation: 1,
        reason: DownReason::Unreachable,
    }
}

#[test]
fn a_failed_link_is_a_suspicion_and_a_closed_one_is_not() {
    let mut node = TestNode::with_members(3);
    node.up(1);
    node.up(2);
    node.members.handle_link_lost(node.now, 1, false);
    assert_eq!(node.outputs(), []);
    node.fail_link(2);
    assert_eq!(node.broadcasts(), [claim(2, 0, Status::Suspect)]);
}

#[test]
fn a_peer_is_redialled_before_it_is_suspected() {
    let mut node = TestNode::with_members(3);
    let wait = node.members.config().redial_wait;
    for peer in [1, 2] {
        node.up(peer);
        node.members.handle_link_lost(node.now, peer, true);
        assert_eq!(node.outputs(), [Output::Probe(peer)]);
    }
    node.up(1);
    assert_eq!(node.wait(wait - millis(1)), []);
    let emitted = node.wait(millis(1));
    assert_eq!(emitted, [Output::Broadcast(claim(2, 0, Status::Suspect))]);
    assert_eq!(node.status(1), Some(Status::Alive));
}

#[test]
fn a_failed_redial_needs_no_indirect_probe() {
    let mut node = TestNode::with_members(4);
    node.up(1);
    node.up(2);
    node.members.handle_link_lost(node.now, 1, true);
    assert_eq!(node.outputs(), [Output::Probe(1)]);
    node.members.handle_dial_failed(node.now, 1);
    let suspect = claim(1, 0, Status::Suspect);
    assert_eq!(node.outputs(), [Output::Broadcast(suspect)]);
}

#[test]
fn a_suspicion_is_raised_once_per_refutation_number() {
    let mut node = TestNode::with_members(3);
    for refutation_seq in 0..3 {
        for again in [1, 0, 0] {
            node.up(1);
            node.fail_link(1);
            let expected = vec![claim(1, refutation_seq, Status::Suspect); again];
            let broadcasts = node.broadcasts();
            assert_eq!(broadcasts, expected);
        }
        let refuted = claim(1, refutation_seq + 1, Status::Alive);
        assert_eq!(node.receive_claim(2, refuted), ClaimOutcome::New);
    }
}

#[test]
fn a_node_linked_to_the_suspect_forwards_the_suspicion_and_does_not_refute() {
    let mut node = TestNode::with_members(4);
    node.up(1);
    let suspect = claim(1, 0, Status::Suspect);
    assert_eq!(node.receive_claim(2, suspect), ClaimOutcome::New);
    assert_eq!(node.outputs(), [direct_claim(suspect)]);
    assert_eq!(node.receive_claim(3, suspect), ClaimOutcome::Known);
    assert_eq!(node.outputs(), []);
}

#[test]
fn a_new_link_to_the_suspect_carries_the_suspicion() {
    let mut node = TestNode::with_members(3);
    let suspect = claim(1, 0, Status::Suspect);
    assert!(node.receive_claim(2, suspect).is_new());
    node.up(1);
    assert_eq!(node.outputs(), [direct_claim(suspect)]);
}

#[test]
fn a_suspect_refutes_without_a_new_incarnation() {
    let mut node = TestNode::with_members(3);
    node.receive_direct(1, claim(0, 0, Status::Suspect));
    assert_eq!(node.broadcasts(), [claim(0, 1, Status::Alive)]);
    assert_eq!(
        node.receive_claim(2, claim(0, 0, Status::Suspect)),
        ClaimOutcome::Known
    );
    assert_eq!(node.broadcasts(), []);
    node.wait(secs(1));
    assert_eq!(
        node.receive_claim(2, claim(0, 4, Status::Unreachable)),
        ClaimOutcome::Unwanted
    );
    assert_eq!(node.members.refutation_seq(), 5);
    assert_eq!(node.members.incarnation(), 1);
}

#[test]
fn a_peer_that_missed_the_refutation_is_sent_it_directly() {
    let mut node = TestNode::with_members(3);
    node.receive_direct(1, claim(0, 0, Status::Suspect));
    node.outputs();
    node.receive_direct(2, claim(0, 0, Status::Suspect));
    let msg = Message::DirectClaim(claim(0, 1, Status::Alive));
    assert_eq!(node.outputs(), [Output::Send { to: 2, msg }]);
}

#[test]
fn a_direct_refutation_is_broadcast() {
    let mut node = TestNode::with_members(3);
    node.up(1);
    node.fail_link(1);
    node.outputs();
    node.receive_direct(1, claim(1, 1, Status::Alive));
    assert_eq!(node.broadcasts(), [claim(1, 1, Status::Alive)]);
}

#[test]
fn a_suspect_that_does_not_refute_is_hidden_and_reported_once() {
    let mut node = TestNode::with_members(3);
    node.up(1);
    node.fail_link(1);
    node.outputs();
    let time = node.members.suspect_timeout();
    assert_eq!(node.wait(time), []);
    assert!(node.members.is_up(1));
    let gone = claim(1, 0, Status::Unreachable);
    let emitted = node.wait(millis(200));
    assert_eq!(
        emitted,
        [
            Output::Hide(1),
            Output::Event(down(1)),
            Output::Broadcast(gone)
        ]
    );
    assert_eq!(node.receive_claim(2, gone), ClaimOutcome::Known);
    assert_eq!(events(node.wait(secs(60))), []);
    assert_eq!(node.members.len(), 3, "nothing is deleted");
}

#[test]
fn a_node_waits_longer_to_confirm_a_suspicion_it_did_not_raise() {
    let mut node = TestNode::with_members(3);
    assert!(node.receive_claim(1, claim(2, 0, Status::Suspect)).is_new());
    let time = node.members.suspect_timeout() + node.members.config().remote_suspicion_wait;
    assert_eq!(node.wait(time), []);
    assert!(node.wait(millis(200)).contains(&Output::Hide(2)));
}

#[test]
fn a_node_whose_own_link_fails_confirms_the_suspicion_of_another_in_time() {
    let mut node = TestNode::with_members(3);
    node.up(2);
    assert!(node.receive_claim(1, claim(2, 0, Status::Suspect)).is_new());
    node.wait(secs(10));
    node.fail_link(2);
    let time = node.members.suspect_timeout();
    assert!(!node.wait(time).contains(&Output::Hide(2)));
    assert!(node.wait(millis(200)).contains(&Output::Hide(2)));
}

#[test]
fn a_suspect_that_refutes_in_time_is_not_reported() {
    let mut node = TestNode::with_members(3);
    node.up(1);
    node.fail_link(1);
    node.outputs();
    let time = node.members.suspect_timeout();
    node.wait(time);
    assert!(node.receive_claim(2, claim(1, 1, Status::Alive)).is_new());
    assert_eq!(events(node.wait(secs(60))), []);
}

/// Returns a node whose suspect has refuted after 2 s, and its suspect timeout before that.
fn node_after_slow_refutation() -> (TestNode, Duration) {
    let mut node = TestNode::with_members(3);
    let before = node.members.suspect_timeout();
    node.up(1);
    node.fail_link(1);
    node.wait(secs(2));
    assert!(node.receive_claim(2, claim(1, 1, Status::Alive)).is_new());
    (node, before)
}

#[test]
fn slow_refutations_raise_the_suspect_timeout() {
    let (mut node, before) = node_after_slow_refutation();
    assert_eq!(node.members.suspect_timeout(), secs(6));
    for refutation_seq in 1..40 {
        assert!(
            node.receive_claim(2, claim(1, refutation_seq, Status::Suspect))
                .is_new()
        );
        assert!(
            node.receive_claim(2, claim(1, refutation_seq + 1, Status::Alive))
                .is_new()
        );
    }
    assert_eq!(node.members.suspect_timeout(), before);
}

#[test]
fn one_slow_refutation_raises_the_suspect_timeout_only_for_a_minute() {
    let (mut node, before) = node_after_slow_refutation();
    node.wait(secs(59));
    assert_eq!(node.members.suspect_timeout(), secs(6));
    node.wait(secs(1));
    assert_eq!(node.members.suspect_timeout(), before);
}

#[test]
fn a_member_that_returns_from_a_partition_is_shown_again() {
    let mut node = TestNode::with_members(3);
    assert!(
        node.receive_claim(2, claim(1, 0, Status::Unreachable))
            .is_new()
    );
    assert_eq!(node.events(), [down(1)]);
    node.up(1);
    assert_eq!(
        node.outputs(),
        [direct_claim(claim(1, 0, Status::Unreachable))]
    );
    node.receive_direct(1, claim(1, 1, Status::Alive));
    let up = Event::NodeUp {
        member: 1,
        name: "n1".into(),
        incarnation: 1,
    };
    let outputs = node.outputs();
    assert_eq!(
        outputs,
        [
            Output::Show(1),
            Output::Event(up),
            Output::Broadcast(claim(1, 1, Status::Alive))
        ]
    );
}

/// Each side receives such claims from the other when a partition heals.
#[test]
fn an_unreachable_claim_about_an_unsuspected_member_is_deferred() {
    for lives in [true, false] {
        let mut node = TestNode::with_members(3);
        node.wait(secs(60));
        assert!(
            node.receive_claim(2, claim(1, 0, Status::Unreachable))
                .is_new()
        );
        assert_eq!(
            node.receive_claim(2, claim(1, 0, Status::Unreachable)),
            ClaimOutcome::Known
        );
        assert_eq!((node.events(), node.members.is_up(1)), (vec![], true));
        if lives {
            assert!(node.receive_claim(2, claim(1, 1, Status::Alive)).is_new());
        }
        let emitted = events(node.wait(node.members.suspect_timeout() + secs(2)));
        let expected = if lives { vec![] } else { vec![down(1)] };
        assert_eq!((emitted, node.members.is_up(1)), (expected, lives));
    }
}

#[test]
fn a_failed_dial_is_repeated_by_two_others_before_it_is_a_suspicion() {
    let mut node = TestNode::with_members(4);
    node.up(1);
    node.up(2);
    node.members.handle_dial_failed(node.now, 3);
    let mut asked = node.outputs();
    asked.sort_by_key(|output| *output != request(1, 3));
    assert_eq!(asked, [request(1, 3), request(2, 3)]);
    for helper in [1, 2] {
        let no = Message::ProbeAnswer {
            member: 3,
            reachable: false,
        };
        assert_eq!(node.members.handle_message(node.now, helper, no), Ok(()));
    }
    // No suspicion before the link timeout.
    let timeout = node.members.config().link_timeout;
    assert_eq!(node.wait(timeout - millis(1)), []);
    let emitted = node.wait(millis(1));
    assert_eq!(emitted, [Output::Broadcast(claim(3, 0, Status::Suspect))]);
}

#[test]
fn one_successful_helper_prevents_the_suspicion() {
    let mut node = TestNode::with_members(4);
    node.up(1);
    node.up(2);
    node.members.handle_dial_failed(node.now, 3);
    node.outputs();
    for (helper, reachable) in [(1, false), (2, true)] {
        let msg = Message::ProbeAnswer {
            member: 3,
            reachable,
        };
        assert_eq!(node.members.handle_message(node.now, helper, msg), Ok(()));
    }
    node.wait(secs(9));
    assert_eq!(node.status(3), Some(Status::Alive));
    assert_eq!(node.members.stats().suspicions, 0);
}

#[cfg(feature = "mutants")]
#[test]
fn skipping_the_indirect_probe_is_detected() {
    let mut node = TestNode::with_members(4);
    let _mutant = barrel_base::Mutant::enable("NoIndirectProbe");
    node.up(1);
    node.members.handle_dial_failed(node.now, 3);
    assert_ne!(node.outputs(), [request(1, 3)]);
}

#[test]
fn a_request_is_answered_from_a_live_link_or_after_one_dial() {
    let mut node = TestNode::with_members(5);
    let ask = |node: &mut TestNode, from, member| {
        let msg = Message::ProbeRequest { member };
        assert_eq!(node.members.handle_message(node.now, from, msg), Ok(()));
        node.outputs()
    };
    node.up(2);
    assert_eq!(ask(&mut node, 1, 2), [answer(1, 2, true)]);
    assert_eq!(ask(&mut node, 1, 3), [Output::Probe(3)]);
    assert_eq!(ask(&mut node, 2, 3), []);
    node.up(3);
    assert_eq!(node.outputs(), [answer(1, 3, true), answer(2, 3, true)]);
    assert_eq!(ask(&mut node, 1, 4), [Output::Probe(4)]);
    node.members.handle_dial_failed(node.now, 4);
    assert!(node.outputs().contains(&answer(1, 4, false)));
    assert_eq!(ask(&mut node, 1, 77), [], "77 is not a member");
}

#[test]
fn a_helper_whose_dial_fails_asks_no_further_helper_and_raises_no_suspicion() {
    let mut node = TestNode::with_members(5);
    node.up(1);
    node.up(2);
    let msg = Message::ProbeRequest { member: 4 };
    assert_eq!(node.members.handle_message(node.now, 1, msg), Ok(()));
    assert_eq!(node.outputs(), [Output::Probe(4)]);
    node.members.handle_dial_failed(node.now, 4);
    assert_eq!(node.outputs(), [answer(1, 4, false)]);
    node.now += secs(20);
    node.members.handle_timeout(node.now);
    assert_eq!(node.broadcasts(), []);
}

#[test]
fn a_failed_dial_that_the_member_requested_asks_no_helper_but_the_next_one_does() {
    let mut node = TestNode::with_members(5);
    node.up(1);
    node.members.handle_dial_request(node.now, 4);
    node.members.handle_dial_failed(node.now, 4);
    assert_eq!(node.outputs(), []);
    node.members.handle_dial_failed(node.now, 4);
    let msg = Message::ProbeRequest { member: 4 };
    assert_eq!(node.outputs(), [Output::Send { to: 1, msg }]);
}

#[test]
fn a_round_probes_each_unlinked_member_once() {
    let mut node = TestNode::with_members(12);
    node.up(4);
    let mut probed = Vec::new();
    while probed.len() < 10 {
        node.now = node.members.poll_timeout().expect("a node always probes");
        node.members.handle_timeout(node.now);
        for output in node.outputs() {
            if let Output::Probe(member) = output {
                probed.push(member);
                node.up(member);
                node.members.handle_link_lost(node.now, member, false);
            }
        }
    }
    probed.sort_unstable();
    assert_eq!(probed, [1, 2, 3, 5, 6, 7, 8, 9, 10, 11]);
}

#[test]
fn probing_speeds_up_after_a_failure() {
    let slots = |node: &mut TestNode| {
        let end = node.now + secs(20);
        let before = node.members.stats().probes;
        while let Some(at) = node.members.poll_timeout().filter(|&at| at <= end) {
            node.now = at;
            node.members.handle_timeout(at);
            for output in node.outputs() {
                if let Output::Probe(member) = output {
                    node.up(member);
                    node.members.handle_link_lost(at, member, false);
                }
            }
        }
        node.now = end;
        node.members.stats().probes - before
    };
    let mut node = TestNode::with_members(100);
    assert!(slots(&mut node) <= 3);
    assert!(
        node.receive_claim(2, claim(1, 0, Status::Unreachable))
            .is_new()
    );
    assert!(slots(&mut node) >= 7);
    slots(&mut node);
    assert!(slots(&mut node) <= 3);
}

#[test]
fn a_late_timeout_delays_confirmations_by_a_second() {
    let mut node = TestNode::with_members(3);
    node.up(1);
    node.fail_link(1);
    node.outputs();
    node.now = secs(100);
    node.members.handle_timeout(node.now);
    assert_eq!(node.members.stats().late, 1);
    assert_eq!(node.status(1), Some(Status::Suspect));
    node.wait(millis(500));
    assert!(node.receive_claim(2, claim(1, 1, Status::Alive)).is_new());
    node.wait(secs(20));
    assert_eq!(node.status(1), Some(Status::Alive));
}

#[test]
fn a_pause_of_this_node_does_not_shorten_the_time_for_a_refutation() {
    for pause in [millis(2_900), millis(3_400), secs(12), secs(600)] {
        let mut node = TestNode::with_members(3);
        node.up(1);
        node.fail_link(1);
        node.now += pause;
        node.members.handle_pause(node.now, pause);
        node.members.handle_timeout(node.now);
        node.wait(millis(2_800));
        assert_eq!(node.status(1), Some(Status::Suspect), "{pause:?}");
        node.wait(millis(400));
        assert_eq!(node.status(1), Some(Status::Unreachable), "{pause:?}");
    }
}

#[test]
fn a_majority_lost_at_once_is_a_partition_until_a_majority_is_back() {
    let mut node = TestNode::with_members(5);
    for member in 1..4 {
        assert!(
            node.receive_claim(4, claim(member, 0, Status::Unreachable))
                .is_new()
        );
    }
    let partitioned = Event::Partitioned { lost: 3, of: 5 };
    assert_eq!(node.events(), [down(1), down(2), down(3), partitioned]);
    assert!(node.members.is_partitioned());
    assert!(node.receive_claim(4, claim(1, 1, Status::Alive)).is_new());
    let up = Event::NodeUp {
        member: 1,
        name: "n1".into(),
        incarnation: 1,
    };
    assert_eq!(node.events(), [up, Event::Healed]);
    assert!(!node.members.is_partitioned());
}

#[test]
fn a_peer_over_its_rate_limit_is_refused_and_reported_once() {
    let mut node = TestNode::with_members(3);
    let mut refused = 0;
    for refutation_seq in 1..2_000 {
        if node.receive_claim(1, claim(2, refutation_seq, Status::Alive)) == ClaimOutcome::Refused {
            refused += 1;
        }
    }
    assert!(refused > 1_000);
    assert_eq!(node.members.stats().refused, refused);
    assert_eq!(node.events(), [Event::Misbehaves { peer: 1 }]);
    assert!(
        node.receive_claim(2, claim(1, 1, Status::Alive)).is_new(),
        "other peers are not limited"
    );
}

#[test]
fn false_claims_cause_at_most_four_refutations_per_second() {
    let mut node = TestNode::with_members(3);
    let mut answers = 0;
    for refutation_seq in 0..200 {
        assert_eq!(
            node.receive_claim(1, claim(0, refutation_seq * 10, Status::Suspect)),
            ClaimOutcome::Unwanted
        );
        let outputs = node.wait(millis(10));
        answers += outputs
            .iter()
            .filter(|o| matches!(o, Output::Broadcast(_)))
            .count();
    }
    assert!((7..=9).contains(&answers), "{answers}");
    assert_eq!(node.members.incarnation(), 1);
}

#[test]
fn the_highest_refutation_number_starts_a_new_incarnation_and_higher_ones_are_refused() {
    let mut node = TestNode::with_members(3);
    assert_eq!(
        node.receive_claim(1, claim(2, MAX_REFUTATION_SEQ + 1, Status::Suspect)),
        ClaimOutcome::Refused
    );
    assert_eq!(
        node.receive_claim(1, claim(0, MAX_REFUTATION_SEQ, Status::Suspect)),
        ClaimOutcome::Unwanted
    );
    assert!(
        node.outputs()
            .contains(&Output::NewIncarnation { incarnation: 2 })
    );
    assert_eq!(node.members.refutation_seq(), 0);
}

#[test]
fn a_direct_claim_about_a_third_node_is_rejected() {
    let mut node = TestNode::with_members(4);
    let msg = Message::DirectClaim(claim(2, 0, Status::Suspect));
    let result = node.members.handle_message(node.now, 1, msg);
    let what = result.expect_err("it concerns neither 0 nor 1").what;
    assert_eq!(what, Violation::WrongAddressee);
    assert_eq!(node.status(2), Some(Status::Alive));
}

#[test]
fn equal_digests_mean_equal_exceptions() {
    let (mut a, mut b) = (TestNode::with_members(4), TestNode::with_members(4));
    let claims = [
        claim(1, 0, Status::Suspect),
        claim(2, 3, Status::Alive),
        claim(1, 0, Status::Unreachable),
        claim(3, 0, Status::Left),
    ];
    for claim in claims {
        assert!(a.receive_claim(2, claim).is_new());
    }
    assert_ne!(a.members.digest(), b.members.digest());
    let exceptions: Vec<Claim<u32>> = a.members.exceptions().collect();
    for claim in exceptions {
        assert!(b.receive_claim(2, claim).is_new());
    }
    assert_eq!(a.members.digest(), b.members.digest());
    assert!(a.members.exceptions().eq(b.members.exceptions()));
}

#[test]
fn the_claims_of_a_returning_member_wait_longer_for_their_refutation() {
    for returns_first in [true, false] {
        let mut node = TestNode::with_members(4);
        assert!(
            node.receive_claim(2, claim(1, 0, Status::Unreachable))
                .is_new()
        );
        node.wait(secs(60));
        let mut claims = [
            claim(1, 1, Status::Alive),
            claim(2, 0, Status::Unreachable),
            claim(3, 0, Status::Unreachable),
        ];
        if !returns_first {
            claims.reverse();
        }
        for one in claims {
            assert!(node.receive_claim(1, one).is_new());
        }
        node.outputs();
        assert_eq!(events(node.wait(secs(8))), []);
        assert!(node.receive_claim(2, claim(2, 1, Status::Alive)).is_new());
        assert_eq!(events(node.wait(secs(4))), [down(3)]);
    }
}

#[test]
fn a_stale_claim_behind_the_renewed_record_waits_for_its_refutation() {
    let mut node = TestNode::with_members(3);
    node.wait(secs(60));
    let renewed = summary("n2", 1, 5);
    assert_eq!(node.members.handle_record(node.now, 2, renewed), Ok(()));
    assert!(
        node.receive_claim(1, claim(2, 0, Status::Unreachable))
            .is_new()
    );
    assert_eq!(events(node.wait(secs(2))), []);
    assert!(node.receive_claim(1, claim(2, 1, Status::Alive)).is_new());
    assert_eq!(events(node.wait(secs(60))), []);
}

/// Member 1 has just returned from a netsplit, and claims that member 3 is unreachable.
fn node_with_a_stale_claim() -> TestNode {
    let mut node = TestNode::with_members(4);
    assert!(
        node.receive_claim(2, claim(1, 0, Status::Unreachable))
            .is_new()
    );
    node.wait(secs(60));
    assert!(node.receive_claim(1, claim(1, 1, Status::Alive)).is_new());
    assert!(
        node.receive_claim(1, claim(3, 0, Status::Unreachable))
            .is_new()
    );
    node.outputs();
    node
}

#[test]
fn a_stale_claim_does_not_delay_the_verdict_on_a_failed_link() {
    let mut node = node_with_a_stale_claim();
    node.up(3);
    node.fail_link(3);
    assert_eq!(node.broadcasts(), [claim(3, 0, Status::Suspect)]);
    assert_eq!(events(node.wait(secs(3))), []);
    assert_eq!(events(node.wait(millis(200))), [down(3)]);
}

#[test]
fn a_stale_claim_does_not_delay_the_verdict_on_the_suspect_of_another_node() {
    let mut node = node_with_a_stale_claim();
    let suspicion = claim(3, 0, Status::Suspect);
    assert_eq!(node.receive_claim(2, suspicion), ClaimOutcome::New);
    assert_eq!(node.receive_claim(1, suspicion), ClaimOutcome::Known);
    assert_eq!(events(node.wait(secs(3))), []);
    assert_eq!(events(node.wait(millis(200))), [down(3)]);
}

#[test]
fn a_suspicion_does_not_delay_a_stale_claim() {
    let mut node = node_with_a_stale_claim();
    assert_eq!(events(node.wait(secs(10))), []);
    assert!(node.receive_claim(2, claim(3, 0, Status::Suspect)).is_new());
    assert_eq!(events(node.wait(millis(1_200))), [down(3)]);
}

#[test]
fn one_refutation_ends_a_stale_claim_and_its_suspicion() {
    let mut node = node_with_a_stale_claim();
    assert!(node.receive_claim(2, claim(3, 0, Status::Suspect)).is_new());
    node.wait(secs(2));
    assert!(node.receive_claim(2, claim(3, 1, Status::Alive)).is_new());
    assert_eq!(events(node.wait(secs(60))), []);
}

#[test]
fn a_stale_claim_does_not_delay_the_verdict_on_a_closed_port() {
    let mut node = node_with_a_stale_claim();
    node.up(3);
    let suspicion = node.members.handle_closed_port(node.now, 3).unwrap();
    node.fail_link(3);
    node.members
        .handle_closed_port_report(node.now, 2, suspicion);
    node.members.handle_timeout(node.now);
    assert_eq!(events(node.wait(millis(500))), [down(3)]);
}
