// SPDX-License-Identifier: Apache-2.0

//! A peer that sends invalid data is reported, is banned if it continues, and does not harm the
//! other nodes.

use std::time::Duration;

use crate::net::attack::Attack;
use crate::net::frames::{self, Claim, DIRECTORY, Delta, REGISTRY, Record};
use crate::net::{frames::LEFT, frames::UNREACHABLE, key_of};
use barrel_node::{CloseReason, Config, Event, NodeId, Violation};
use barrel_ormap::Registry;

/// The highest sequence number.
const MAX_SEQ: u64 = 1 << 62;

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// An id that no node has.
fn unknown_id(number: u16) -> NodeId {
    let mut id = [0xee; 16];
    id[..2].copy_from_slice(&number.to_be_bytes());
    NodeId(id)
}

#[test]
fn garbage_is_tolerated_a_few_times_and_then_closes_the_link() {
    let mut attack = Attack::of(4);
    let sent = attack.send_repeatedly(1000, |at| vec![at as u8 % 128, 0xff, 0xff, 0xff]);
    assert_eq!(sent, 16);
    assert_eq!(attack.violations(), [Violation::Malformed]);
    assert_eq!(attack.closed(), [CloseReason::Misbehaved]);
    assert!(!attack.is_neighbor());
    attack.assert_recovers();
}

#[test]
fn a_missing_or_second_greeting_is_reported() {
    let mut attack = Attack::of(3);
    let record = attack.record().bytes();
    attack.send(frames::greeting(&record));
    assert_eq!(attack.violations(), [Violation::Ungreeted]);
    let (attacker, first) = (attack.attacker, attack.honest[0]);
    attack.net.link(attacker, first);
    assert_eq!(attack.send_repeatedly(1000, |_| frames::join(&[])), 16);
    assert!(!attack.is_neighbor());
    attack.assert_recovers();
}

#[test]
fn a_greeting_needs_the_record_of_its_sender() {
    let mut attack = Attack::of(3);
    let good = attack.record();
    let another = Record::of(key_of(201), "ghost@host");
    let forged = Record {
        signed_by: key_of(201),
        ..good.clone()
    };
    let stolen = Record::of(key_of(2), "n2@host");
    for record in [
        another.bytes(),
        forged.bytes(),
        stolen.bytes(),
        b"none".to_vec(),
    ] {
        let (attacker, first) = (attack.attacker, attack.honest[0]);
        attack.net.link(attacker, first);
        attack.send(frames::greeting(&record));
        assert!(
            !attack.send(frames::join(&[])),
            "the link is closed at once"
        );
        attack.net.link(attacker, first);
        assert!(
            !attack.send(frames::greeting(&attack.record().bytes())),
            "and there is no other"
        );
        attack.net.run(seconds(61));
    }
    assert_eq!(attack.closed()[0], CloseReason::Misbehaved);
    assert_eq!(attack.violations(), [Violation::Forged]);
    attack.assert_recovers();
}

#[test]
fn a_forged_record_in_a_message_is_reported_and_the_cache_stays_small() {
    let mut attack = Attack::of(3);
    let forged = Record {
        signed_by: key_of(9),
        ..Record::of(key_of(201), "x@host")
    };
    for visit in 0..20u16 {
        attack.connect();
        let sent = attack.send_repeatedly(1000, |at| {
            // Valid records precede the forged one, so that the node has records to cache.
            let good = |n: u16| {
                let mut key = [7; 32];
                key[..6].copy_from_slice(
                    &[
                        visit.to_be_bytes(),
                        (at as u16).to_be_bytes(),
                        n.to_be_bytes(),
                    ]
                    .concat(),
                );
                Record::of(key, &format!("g{visit}.{at}.{n}@host")).bytes()
            };
            let mut records: Vec<Vec<u8>> = (0..65).map(good).collect();
            records.push(forged.bytes());
            frames::join(&records)
        });
        assert_eq!(sent, 16);
        attack.assert_within_limits();
        attack.net.run(seconds(61));
    }
    assert_eq!(attack.violations(), [Violation::Forged]);
    attack.assert_recovers();
}

/// Forged directory deltas about an honest node.
fn forgeries_about(attack: &Attack, victim: u8) -> Vec<(&'static str, Delta)> {
    let good = Record {
        seq: 0,
        ..Record::of(key_of(victim), &format!("n{victim}@host"))
    };
    let id = good.id();
    let known = attack.net.nodes[&id].record().bytes().to_vec();
    let name = good.name.clone().into_bytes();
    let hlc = attack.stamp();
    let delta = |inc, to: u64| Delta::of(id, inc, 0, to);
    let with = |inc, to: u64, record: Vec<u8>| delta(inc, to).add(to, hlc, &name, &record);
    let nothing = |inc, until| Delta {
        nothing_until: Some(until),
        ..delta(inc, 0)
    };
    let higher = Record {
        incarnation: 9,
        ..good.clone()
    };
    let forged = Record {
        signed_by: key_of(200),
        ..higher.clone()
    };
    vec![
        ("another node's signature", with(9, 1, forged.bytes())),
        ("another node's record", with(9, 1, attack.record().bytes())),
        (
            "a known record under another incarnation",
            with(9, 1, known.clone()),
        ),
        ("an incarnation without a record", delta(9, 1)),
        ("the highest incarnation", delta(u64::MAX, 1)),
        (
            "no record any more",
            Delta {
                removes: vec![(2, 1)],
                ..delta(1, 2)
            },
        ),
        ("all operations there can be", delta(1, MAX_SEQ)),
        (
            "all of them with a known record",
            with(1, MAX_SEQ, known.clone()),
        ),
        (
            "more after a known record",
            delta(1, MAX_SEQ).add(1, hlc, &name, &known),
        ),
        (
            "another name for a known record",
            delta(1, 1).add(1, hlc, b"other", &known),
        ),
        ("nothing live any more", nothing(1, 1)),
        ("nothing live in another incarnation", nothing(9, 1)),
        ("a new incarnation without operations", nothing(9, 0)),
        ("not even a record", with(9, 1, b"record".to_vec())),
    ]
}

#[test]
fn a_peer_cannot_end_or_raise_the_incarnation_of_another_node() {
    for at in 0..14 {
        let mut attack = Attack::of(3);
        let (what, forgery) = forgeries_about(&attack, 3).remove(at);
        let victim = attack.honest[2];
        attack.send(forgery.gossip(DIRECTORY));
        attack.send(frames::root(DIRECTORY));
        attack.send(frames::summaries(
            DIRECTORY,
            &[victim],
            forgery.inc,
            forgery.to,
            &[],
        ));
        attack.send(forgery.chunk(DIRECTORY));
        attack.net.run(seconds(5));
        for id in &attack.honest {
            let node = &attack.net.nodes[id];
            let directory = node.directory().expect("there is one");
            assert_eq!(
                directory.context(victim).map(|(inc, _)| inc),
                Some(1),
                "{what}"
            );
            assert_eq!(directory.entries(victim).count(), 1, "{what}");
        }
        assert_eq!(
            attack.net.nodes[&victim].members().incarnation(),
            1,
            "{what}"
        );
        attack.violations();
        attack.assert_recovers();
    }
}

#[test]
fn a_peer_that_broadcasts_forged_records_is_reported_and_loses_its_link() {
    let mut attack = Attack::of(3);
    let (_, forgery) = forgeries_about(&attack, 3).remove(0);
    assert_eq!(
        attack.send_repeatedly(100, |_| forgery.gossip(DIRECTORY)),
        16
    );
    assert_eq!(attack.violations(), [Violation::Forged]);
    attack.assert_recovers();
}

/// The first directory broadcast of a node that does not exist.
fn forged_member(attack: &Attack, number: usize) -> Vec<u8> {
    let mut key = [0xcc; 32];
    key[..8].copy_from_slice(
        &(number as u64)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .to_le_bytes(),
    );
    let record = Record::of(key, &format!("crowd {number}@host"));
    let delta = Delta::of(record.id(), 1, 0, 1);
    let delta = delta.add(1, attack.stamp(), record.name.as_bytes(), &record.bytes());
    delta.gossip(DIRECTORY)
}

#[test]
fn forged_members_leave_room_for_real_ones() {
    let mut config = Config::default();
    (config.members.max_members, config.members.max_unpinned) = (40, 30);
    let mut attack = Attack::with(3, &config);
    for number in 0..300 {
        let forged = forged_member(&attack, number);
        attack.send(forged);
    }
    // One link may introduce half of `max_unpinned`, plus one.
    for id in &attack.honest {
        let node = &attack.net.nodes[id];
        let members = node.members().len();
        assert!((10..=3 + 1 + 16).contains(&members), "{members}");
        assert_eq!(node.directory().map(Registry::origin_count), Some(members));
    }
    attack.assert_within_limits();
    // A node that connects itself is admitted, and so is one with a placed key.
    let unknown = attack.net.start(9, config.clone());
    let known = attack.net.start_as(10, "known@host", 1, config.clone());
    attack.net.join(unknown, attack.honest[1]);
    attack.net.join(known, attack.honest[2]);
    attack.net.run(seconds(60));
    for id in &attack.honest {
        let members = attack.net.nodes[id].members();
        assert!(members.is_up(unknown) && members.is_up(known));
    }
    // The forged members are unreachable, so they are evicted for a real one.
    attack.net.run(seconds(600));
    for number in 0..300 {
        let forged = forged_member(&attack, number);
        attack.send(forged);
    }
    let late = attack.net.start(11, config);
    attack.net.join(late, attack.honest[1]);
    attack.net.run(seconds(60));
    for id in &attack.honest {
        let members = attack.net.nodes[id].members();
        assert!(members.len() <= 40 && members.is_up(late), "{id:?}");
    }
    assert_eq!(attack.violations(), []);
    attack.assert_recovers();
}

#[test]
fn an_implausibly_high_incarnation_of_another_node_is_ignored() {
    let mut attack = Attack::of(3);
    let victim = attack.honest[0];
    for incarnation in [u64::MAX, u64::MAX - 1, 1 << 63, 1 << 42] {
        for status in [UNREACHABLE, LEFT] {
            attack.send(
                Claim {
                    member: victim,
                    incarnation,
                    refutation_seq: 0,
                    status,
                }
                .gossip(),
            );
        }
        for topic in [DIRECTORY, REGISTRY] {
            attack.send(frames::summaries(topic, &[victim], incarnation, 5, &[]));
            attack.send(Delta::of(victim, incarnation, 0, 1).gossip(topic));
        }
        attack.net.run(seconds(30));
        assert_eq!(
            attack.net.nodes[&victim].members().incarnation(),
            1,
            "{incarnation}"
        );
    }
    attack.assert_recovers();
}

#[test]
fn a_peer_may_use_the_highest_incarnation_for_itself() {
    let mut attack = Attack::of(3);
    let record = Record {
        incarnation: u64::MAX,
        seq: u64::MAX,
        ..attack.record()
    };
    let id = attack.attacker;
    let delta = Delta::of(id, u64::MAX, 0, 1).add(
        1,
        attack.stamp(),
        record.name.as_bytes(),
        &record.bytes(),
    );
    attack.send(delta.gossip(DIRECTORY));
    attack.send(
        Delta::of(id, u64::MAX, 0, 1)
            .add(1, attack.stamp(), b"k", b"v")
            .gossip(REGISTRY),
    );
    attack.net.run(seconds(5));
    for node in attack.net.nodes.values() {
        assert_eq!(node.registry().context(id), Some((u64::MAX, 1)));
    }
    assert_eq!(attack.violations(), []);
    attack.assert_recovers();
}

#[test]
fn forged_operations_make_their_origin_raise_its_incarnation() {
    let mut attack = Attack::of(4);
    let victim = attack.honest[3];
    attack.send(Delta::of(victim, 1, 0, MAX_SEQ).chunk(REGISTRY));
    assert_eq!(
        attack.violations(),
        [Violation::Unasked],
        "an unrequested chunk"
    );
    // The span must fit into a message id.
    attack.send(Delta::of(victim, 1, 1, 60_001).gossip(REGISTRY));
    attack.net.run(seconds(40));
    assert!(attack.net.nodes[&victim].members().incarnation() > 1);
    attack.assert_recovers();
}

#[test]
fn the_holes_in_a_log_are_bounded() {
    let mut attack = Attack::of(3);
    let id = attack.attacker;
    for at in 0..3000 {
        attack.send(
            Delta::of(id, 1, 2 * at + 1, 2 * at + 2)
                .add(2 * at + 2, attack.stamp(), b"k", b"v")
                .gossip(REGISTRY),
        );
    }
    for honest in &attack.honest {
        let registry = attack.net.nodes[honest].registry();
        assert_eq!(
            registry.entries(id).count(),
            1024,
            "one for each range that is kept"
        );
    }
    assert!(
        attack.net.nodes[&attack.honest[0]]
            .registry()
            .stats()
            .too_many_holes
            > 0
    );
    // The holes are permanent, so the repair syncs back off.
    attack.net.run(seconds(120));
    let before = attack.net.frames.len();
    attack.net.run(seconds(60));
    let frames = attack.net.frames.len() - before;
    assert!(frames < 1000, "{frames} frames of three nodes in a minute");
    attack.assert_recovers();
}

#[test]
fn a_timestamp_from_the_future_is_reported_and_moves_no_clock() {
    let mut attack = Attack::of(3);
    let future = (attack.net.now.wall_ms + 10 * 365 * 86_400_000) << 16;
    for seq in 1..=100 {
        attack.send(
            Delta::of(attack.attacker, 1, seq - 1, seq)
                .add(seq, future, b"k", b"v")
                .gossip(REGISTRY),
        );
    }
    for node in attack.net.nodes.values() {
        let ahead = node
            .clock()
            .latest()
            .wall_time()
            .saturating_sub(attack.net.now.wall_ms);
        assert!(ahead <= 500, "{ahead} ms ahead");
        assert!(
            node.registry().entries(attack.attacker).count() > 0,
            "the entry counts all the same"
        );
    }
    assert_eq!(attack.violations(), [Violation::Clock]);
    let is_report = |event: &Event| {
        matches!(
            event,
            Event::Misbehaved {
                what: Violation::Clock,
                ..
            }
        )
    };
    assert_eq!(
        attack.net.count(attack.honest[0], is_report),
        1,
        "reported once, and its link stays"
    );
    assert!(attack.is_neighbor());
    attack.assert_recovers();
}

#[test]
fn claims_about_unknown_nodes_are_bounded_per_peer() {
    let mut attack = Attack::of(3);
    for at in 0..40u16 {
        let all: Vec<Claim> = (0..100)
            .map(|n| Claim {
                member: unknown_id(at * 100 + n),
                incarnation: u64::MAX,
                refutation_seq: 0,
                status: LEFT,
            })
            .collect();
        attack.send(frames::claims(&all));
    }
    let stats = attack.net.nodes[&attack.honest[0]].members().stats();
    assert!(stats.early_dropped > 0);
    attack.assert_recovers();
}
