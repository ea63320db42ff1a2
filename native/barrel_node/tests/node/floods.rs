// SPDX-License-Identifier: Apache-2.0

//! A peer that sends too much, requests too much, or does not read.

use std::time::Duration;

use crate::net::attack::Attack;
use crate::net::frames::{
    self, BROADCAST, BroadcastId, Claim, DIRECTORY, LEFT, REGISTRY, Record, SUSPECT, UNREACHABLE,
};
use barrel_node::{BroadcastError, CloseReason, Config, Event, NodeId, Violation};
use bytes::Bytes;

fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// An id that no node has.
fn unknown_id(number: u64) -> NodeId {
    let mut id = [0xee; 16];
    id[..8].copy_from_slice(&number.to_be_bytes());
    NodeId(id)
}

/// The id of a broadcast that was never sent.
fn unsent(number: u64) -> BroadcastId {
    BroadcastId {
        topic: BROADCAST,
        origin: unknown_id(1),
        incarnation: 1,
        seq: number + 1,
        span: 1,
    }
}

#[test]
fn announcements_of_nonexistent_messages_are_bounded_and_reported() {
    // Fewer than the default, because a debug build checks all of them after each message.
    let mut config = Config::default();
    config.tree.max_missing_per_neighbor = 256;
    let mut attack = Attack::with(4, &config);
    let mut next = 0;
    let mut rounds = 0;
    while attack.is_neighbor() && rounds < 40 {
        for _ in 0..2 {
            let names: Vec<BroadcastId> = (next..next + 256).map(unsent).collect();
            next += 256;
            attack.send(frames::ihave(&names));
        }
        let usage = attack.net.nodes[&attack.honest[0]].usage();
        assert!(usage.missing <= 256, "{}", usage.missing);
        attack.assert_within_limits();
        attack.net.run(seconds(10));
        rounds += 1;
    }
    assert_eq!(attack.violations(), [Violation::Tree]);
    assert_eq!(attack.closed().last(), Some(&CloseReason::Misbehaved));
    // The limit is 16 violations, and two more are forgiven during these three minutes.
    assert_eq!(rounds, 18);
    attack.assert_recovers();
}

#[test]
fn announcements_of_more_operations_than_there_are_cost_little() {
    let mut attack = Attack::of(3);
    let log = attack.honest[1];
    let name = |topic, seq, span| BroadcastId {
        topic,
        origin: log,
        incarnation: 1,
        seq,
        span,
    };
    for topic in [DIRECTORY, REGISTRY, 1 << 40] {
        let names = vec![name(topic, 1 << 62, 65_535); 1024];
        attack.send(frames::ihave(&names));
        attack.send(frames::graft(name(topic, 1 << 62, 65_535)));
    }
    attack.send(frames::ihave(&[name(REGISTRY, u64::MAX, 0)]));
    attack.send(frames::ihave(&[name(REGISTRY, 3, 4)]));
    assert_eq!(attack.violations(), [Violation::Malformed]);
    attack.assert_within_limits();
    attack.assert_recovers();
}

#[test]
fn a_flood_of_grafts_is_limited_and_reported() {
    let mut attack = Attack::of(3);
    let now = attack.net.now;
    let first = attack.honest[0];
    let body = Bytes::from(vec![7; 1 << 20]);
    let id = attack
        .net
        .act(first, |node| node.broadcast(now, body).expect("room"));
    let name = BroadcastId {
        seq: id.seq,
        origin: id.origin,
        ..unsent(0)
    };
    let before = attack.net.frames_between(first, attack.attacker).count();
    let sent = attack.send_repeatedly(100_000, |_| frames::graft(name));
    let got: usize = attack
        .net
        .frames_between(first, attack.attacker)
        .skip(before)
        .map(Bytes::len)
        .sum();
    assert!(got <= 40 << 20, "{got} bytes for {sent} requests");
    assert!(sent < 100_000);
    assert_eq!(attack.violations(), [Violation::Tree]);
    attack.assert_recovers();
}

#[test]
fn a_flood_of_joins_is_reported_and_evicts_few_neighbours() {
    for frame in [frames::join(&[]), frames::neighbor_high()] {
        let mut attack = Attack::of(4);
        let sent = attack.send_repeatedly(5000, |_| frame.clone());
        assert!(sent <= 1100, "{sent}");
        assert_eq!(attack.violations(), [Violation::Overlay]);
        let overlay = attack.net.nodes[&attack.honest[0]].overlay();
        assert!(
            attack.honest[1..]
                .iter()
                .filter(|id| overlay.is_active(**id))
                .count()
                >= 2
        );
        attack.assert_recovers();
    }
}

#[test]
fn a_flood_of_shuffles_is_reported_for_its_sender_only() {
    for ttl in [0, 3, 16] {
        let mut attack = Attack::of(4);
        let attacker = attack.attacker;
        let forged_record = |n: u64| {
            let mut key = [9; 32];
            key[..8].copy_from_slice(&n.to_be_bytes());
            Record::of(key, &format!("s{n}@host"))
        };
        let sent = attack.send_repeatedly(5000, |at| {
            let records: Vec<Record> = (0..8).map(|n| forged_record(at as u64 * 8 + n)).collect();
            let peers: Vec<NodeId> = records.iter().map(Record::id).collect();
            let records: Vec<Vec<u8>> = records.iter().map(Record::bytes).collect();
            let origin = if at % 2 == 0 { attacker } else { peers[0] };
            frames::shuffle(origin, ttl, &peers, &records)
        });
        assert!(sent <= 1100, "{sent}");
        attack.assert_within_limits();
        assert_eq!(attack.violations(), [Violation::Overlay], "ttl {ttl}");
        attack.assert_recovers();
    }
}

#[test]
fn walks_at_the_allowed_rate_get_no_honest_node_reported() {
    let mut attack = Attack::of(3);
    let first = attack.honest[0];
    let origin = attack.attacker;
    let mut steps = 0;
    while attack.is_neighbor() && steps < 1500 {
        // One peer may send 50 per second.
        for _ in 0..5 {
            attack
                .net
                .inject(origin, first, frames::shuffle(origin, 16, &[], &[]));
        }
        attack.net.run(millis(100));
        steps += 1;
    }
    attack.assert_recovers();
}

#[test]
fn a_flood_of_claims_is_reported_and_no_member_stays_hidden() {
    for status in [SUSPECT, UNREACHABLE, LEFT] {
        let mut attack = Attack::of(4);
        let members = attack.honest.clone();
        for round in 0..100u64 {
            for at in 0..200 {
                let member = members[at as usize % members.len()];
                let refutation_seq = round * 50 + at / members.len() as u64;
                let incarnation = attack.net.nodes[&member].members().incarnation();
                if !attack.send(
                    Claim {
                        member,
                        incarnation,
                        refutation_seq,
                        status,
                    }
                    .gossip(),
                ) {
                    break;
                }
            }
            attack.net.run(millis(100));
        }
        let named = attack.violations();
        assert!(
            named.iter().all(|what| *what == Violation::Claims),
            "{named:?}"
        );
        assert!(
            status == LEFT || named == [Violation::Claims],
            "only a flood of leave claims may go unreported"
        );
        attack.assert_recovers();
    }
}

#[test]
fn the_wants_of_a_peer_that_does_not_read_are_bounded() {
    let mut attack = Attack::of(3);
    attack.net.not_reading.insert(attack.attacker);
    for at in 0..40 {
        let logs: Vec<NodeId> = (0..1000).map(|n| unknown_id(at * 1000 + n)).collect();
        attack.send(frames::wants(REGISTRY, &logs, 2));
        attack.send(frames::wants(DIRECTORY, &[unknown_id(at)], 1000));
        attack.send(frames::root(REGISTRY));
        let all: Vec<u8> = (0..=u8::MAX).collect();
        attack.send(frames::summaries(REGISTRY, &logs, 1, 1 << 62, &all));
        attack.assert_within_limits();
    }
    let usage = attack.net.nodes[&attack.honest[0]].usage();
    // No other peer has pending wants.
    assert!((10_000..=16_000).contains(&usage.wants), "{usage:?}");
    assert!((10_000..=32_000).contains(&usage.want_ranges), "{usage:?}");
    attack.assert_recovers();
}

#[test]
fn a_flood_of_summaries_creates_no_logs() {
    let mut attack = Attack::of(3);
    for at in 0..50 {
        let logs: Vec<NodeId> = (0..1000).map(|n| unknown_id(at * 1000 + n)).collect();
        attack.send(frames::summaries(DIRECTORY, &logs, u64::MAX, 1 << 62, &[]));
        attack.send(frames::summaries(REGISTRY, &logs, u64::MAX, 1 << 62, &[]));
        attack.assert_within_limits();
    }
    for honest in &attack.honest {
        let usage = attack.net.nodes[honest].usage();
        assert!(usage.logs <= 8, "{usage:?}");
    }
    attack.assert_recovers();
}

#[test]
fn a_peer_that_does_not_read_fills_one_queue_and_loses_its_link() {
    let mut attack = Attack::of(4);
    attack.net.not_reading.insert(attack.attacker);
    let sender = attack.honest[1];
    for _ in 0..40 {
        let now = attack.net.now;
        let body = Bytes::from(vec![7; 1 << 18]);
        attack
            .net
            .act(sender, |node| node.broadcast(now, body).expect("room"));
        attack.net.run(millis(200));
        attack.assert_within_limits();
    }
    let queued = attack.net.nodes[&attack.honest[0]].usage().queued;
    assert!(queued > 3 << 20, "{queued}");
    let is_broadcast = |event: &Event| matches!(event, Event::Broadcast { .. });
    for id in attack.honest.iter().filter(|id| **id != sender) {
        assert_eq!(attack.net.count(*id, is_broadcast), 40);
    }
    attack.net.run(seconds(40));
    assert_eq!(attack.closed().first(), Some(&CloseReason::TooSlow));
    assert!(attack.net.nodes[&attack.honest[0]].usage().queued < 10_000);
    attack.assert_recovers();
}

#[test]
fn neighbours_that_do_not_read_block_broadcasts_only_briefly() {
    let mut attack = Attack::of(2);
    let first = attack.honest[0];
    for number in 201..204 {
        let other = attack.net.add_fake_peer(number);
        attack.net.link(other, first);
        attack.net.inject(
            other,
            first,
            frames::greeting(&Record::of(crate::net::key_of(number), "deaf@host").bytes()),
        );
        attack.net.inject(other, first, frames::join(&[]));
        attack.net.inject(other, first, frames::graft_link());
        attack.net.not_reading.insert(other);
    }
    let broadcast = |attack: &mut Attack| {
        let now = attack.net.now;
        attack.net.act(first, |node| {
            node.broadcast(now, Bytes::from(vec![7; 1 << 20]))
        })
    };
    let busy = (0..100).any(|_| broadcast(&mut attack) == Err(BroadcastError::Busy));
    assert!(busy, "the queues must fill up");
    attack.net.run(seconds(40));
    assert!(broadcast(&mut attack).is_ok());
    attack.assert_recovers();
}

#[test]
fn a_node_with_one_neighbour_is_busy_before_anything_is_lost() {
    let mut attack = Attack::of(1);
    attack.send(frames::graft_link());
    attack.net.not_reading.insert(attack.attacker);
    let (first, now) = (attack.honest[0], attack.net.now);
    let body = Bytes::from(vec![7; 1 << 20]);
    let mut broadcast = || {
        attack
            .net
            .act(first, |node| node.broadcast(now, body.clone()))
    };
    let accepted = (0..100).take_while(|_| broadcast().is_ok()).count();
    let queued = attack.net.nodes[&first].usage().queued;
    assert!(
        (1..100).contains(&accepted) && queued >= accepted << 20,
        "{accepted}, {queued}"
    );
}

#[test]
fn a_peer_that_does_not_read_its_answers_loses_its_link() {
    let mut attack = Attack::of(3);
    attack.net.not_reading.insert(attack.attacker);
    let name = unsent(0);
    let first = attack.honest[0];
    let mut sent = 0;
    while attack.closed().is_empty() && sent < 10_000 {
        attack
            .net
            .inject(attack.attacker, first, frames::gossip(name, b"again"));
        sent += 1;
    }
    assert_eq!(attack.closed()[0], CloseReason::TooSlow);
    attack.assert_recovers();
}
