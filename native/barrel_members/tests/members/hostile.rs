// SPDX-License-Identifier: Apache-2.0

//! Arbitrary inputs in any order cause no panic, violate no invariant and exceed no limit, and
//! node-up and node-down events alternate.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::node::{TestNode, claim, summary};
use barrel_members::{Claim, Config, Event, Members, Message, Output, RecordSummary, Status};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

#[derive(Clone, Debug)]
enum Input {
    Wait(u64),
    Record(u32, RecordSummary),
    Gone(u32),
    Claim(u32, Claim<u32>),
    Message(u32, Message<u32>),
    Up(u32),
    Lost(u32, bool),
    DialFailed(u32),
    Clash(u64),
    Leave,
    Rejoin,
}

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![4 => 0..4u64, 1 => any::<u64>(), 1 => Just(u64::MAX)]
}

fn claims() -> impl Strategy<Value = Claim<u32>> {
    let status = prop::sample::select(vec![
        Status::Alive,
        Status::Suspect,
        Status::Unreachable,
        Status::Left,
    ]);
    let refutation_seq = prop_oneof![4 => 0..4u32, 1 => any::<u32>()];
    (0..6u32, number(), refutation_seq, status).prop_map(
        |(member, incarnation, refutation_seq, status)| Claim {
            member,
            incarnation,
            refutation_seq,
            status,
        },
    )
}

fn summaries() -> impl Strategy<Value = RecordSummary> {
    (0..6u32, number(), number(), number(), any::<bool>()).prop_map(
        |(name, incarnation, seq, ttl, pinned)| RecordSummary {
            name: format!("n{name}").into(),
            incarnation,
            seq,
            ttl: Duration::from_secs(ttl),
            pinned,
        },
    )
}

fn input() -> impl Strategy<Value = Input> {
    let id = 0..6u32;
    let message = prop_oneof![
        claims().prop_map(Message::DirectClaim),
        id.clone()
            .prop_map(|member| Message::ProbeRequest { member }),
        (id.clone(), any::<bool>())
            .prop_map(|(member, reachable)| Message::ProbeAnswer { member, reachable }),
    ];
    prop_oneof![
        4 => (0..20_000u64).prop_map(Input::Wait),
        1 => (0..100_000_000u64).prop_map(Input::Wait),
        6 => (id.clone(), summaries()).prop_map(|(member, summary)| Input::Record(member, summary)),
        1 => id.clone().prop_map(Input::Gone),
        8 => (id.clone(), claims()).prop_map(|(from, claim)| Input::Claim(from, claim)),
        4 => (id.clone(), message).prop_map(|(from, message)| Input::Message(from, message)),
        3 => id.clone().prop_map(Input::Up),
        3 => (id.clone(), any::<bool>()).prop_map(|(peer, failed)| Input::Lost(peer, failed)),
        2 => id.prop_map(Input::DialFailed),
        1 => number().prop_map(Input::Clash),
        1 => Just(Input::Leave),
        1 => Just(Input::Rejoin),
    ]
}

fn apply(node: &mut Members<u32>, now: &mut Duration, input: Input) {
    match input {
        Input::Wait(millis) => {
            *now += Duration::from_millis(millis);
            node.handle_timeout(*now);
        }
        Input::Record(member, summary) => {
            let _refused = node.handle_record(*now, member, summary);
        }
        Input::Gone(member) => node.handle_record_gone(*now, member),
        Input::Claim(from, claim) => {
            let covered = node.covers(&claim);
            let outcome = node.handle_claim(*now, from, claim);
            assert!(!covered || !outcome.is_new(), "a covered claim is not new");
            assert!(
                !outcome.is_new() || node.covers(&claim),
                "a new claim is covered afterwards"
            );
        }
        Input::Message(from, message) => {
            let _misbehaved = node.handle_message(*now, from, message);
        }
        Input::Up(peer) => node.handle_link_up(*now, peer),
        Input::Lost(peer, failed) => node.handle_link_lost(*now, peer, failed),
        Input::DialFailed(peer) => node.handle_dial_failed(*now, peer),
        Input::Clash(theirs) => node.handle_clash(*now, theirs),
        Input::Leave => node.leave(*now),
        Input::Rejoin => node.rejoin(*now),
    }
}

/// A fixed seed, unless `BARREL_SCHEDULES` gives a number of new schedules to run.
fn schedules() -> ProptestConfig {
    let asked = std::env::var("BARREL_SCHEDULES").ok();
    let asked = asked.and_then(|number| number.parse().ok());
    ProptestConfig {
        cases: asked.unwrap_or(1_000),
        rng_seed: match asked {
            None => RngSeed::Fixed(2_002),
            Some(_) => RngSeed::Random,
        },
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

fn check(inputs: Vec<Input>) -> Result<(), TestCaseError> {
    let mut node = Members::new(0, "n0", 1, Config::default(), 1);
    let (mut now, mut up) = (Duration::ZERO, BTreeSet::new());
    for input in inputs {
        apply(&mut node, &mut now, input);
        while let Some(output) = node.poll_output() {
            match output {
                Output::Event(Event::NodeUp { member, .. }) => {
                    prop_assert!(up.insert(member), "{} is up twice", member);
                }
                Output::Event(Event::NodeDown { member, .. }) => {
                    prop_assert!(up.remove(&member), "{} is down twice", member);
                }
                _ => {}
            }
        }
        node.check();
        let truth = node.iter().map(|(member, _)| member);
        let truth: BTreeSet<u32> = truth.filter(|&m| m != 0 && node.is_up(m)).collect();
        prop_assert_eq!(&up, &truth, "the events match the state");
    }
    Ok(())
}

proptest! {
    #![proptest_config(schedules())]

    #[test]
    fn no_input_breaks_the_invariants(inputs in prop::collection::vec(input(), 1..80)) {
        check(inputs)?;
    }
}

/// The node sleeps for a day. The claim about member 3 is still deferred when its record is due.
#[test]
fn a_member_is_reported_down_before_it_is_dropped() -> Result<(), TestCaseError> {
    let record = |member, name: &str| {
        let summary = RecordSummary {
            ttl: Duration::ZERO,
            ..summary(name, 1, 0)
        };
        Input::Record(member, summary)
    };
    check(vec![
        record(3, "n1"),
        record(1, "n2"),
        Input::Wait(3_001),
        Input::Claim(0, claim(1, 0, Status::Suspect)),
        Input::Wait(86_455_619),
        Input::Claim(0, claim(3, 0, Status::Unreachable)),
        Input::Wait(1_380),
    ])
}

#[test]
fn claims_about_unknown_nodes_are_mostly_dropped_and_never_forwarded() {
    let mut node = TestNode::with_members(3);
    for unknown in 0..10_000 {
        let lie = claim(1_000 + unknown, 1, Status::Suspect);
        assert!(!node.receive_claim(1, lie).is_new());
    }
    let stats = node.members.stats();
    assert!(stats.refused + stats.early_dropped > 9_800);
    assert_eq!(node.broadcasts(), []);
    assert_eq!(
        (node.members.len(), node.members.exceptions().count()),
        (3, 0)
    );
}

#[test]
fn a_thousand_requests_make_sixteen_dials_at_most() {
    let mut node = TestNode::with_members(1_000);
    for member in 2..1_000 {
        let msg = Message::ProbeRequest { member };
        let _flood = node.members.handle_message(node.now, 1, msg);
    }
    let dials = node.outputs();
    let dials = dials
        .iter()
        .filter(|output| matches!(output, Output::Probe(_)));
    assert_eq!(dials.count(), 16);
}
