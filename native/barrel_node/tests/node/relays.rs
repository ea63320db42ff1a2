// SPDX-License-Identifier: Apache-2.0

//! An honest node is not reported for forwarding another peer's invalid data.

use std::sync::Arc;
use std::time::Duration;

use crate::net::attack::Attack;
use crate::net::frames::{self, BROADCAST, BroadcastId, DIRECTORY, Delta, REGISTRY, Record};
use crate::net::{Net, ToyKeys, key_of};
use barrel_node::{Config, KeyTrust, Keys, NodeId, PublicKey, Signature, Topic, Violation};

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Keys that refuse every key for the given name.
struct RefusingKeys(ToyKeys, &'static str);

impl Keys for RefusingKeys {
    fn sign(&self, bytes: &[u8]) -> Signature {
        self.0.sign(bytes)
    }

    fn verify(&self, key: &PublicKey, bytes: &[u8], signature: &Signature) -> bool {
        self.0.verify(key, bytes, signature)
    }

    fn id(&self, key: &PublicKey) -> NodeId {
        self.0.id(key)
    }

    fn key_trust(&self, name: &str, key: &PublicKey) -> KeyTrust {
        if name == self.1 {
            KeyTrust::Refused
        } else {
            self.0.key_trust(name, key)
        }
    }
}

#[test]
fn a_node_without_the_map_stops_a_malformed_piece() {
    let mut attack = Attack::of(3);
    let map = Topic::of_map(b"colours");
    let now = attack.net.now;
    for id in &attack.honest[1..] {
        attack.net.act(*id, |node| {
            node.open_map(now, map, barrel_ormap::map::Config::default(), [])
                .expect("no records");
            node.commit(now);
        });
    }
    let name = BroadcastId {
        topic: map.0,
        origin: attack.attacker,
        incarnation: 1,
        seq: 1,
        span: 1,
    };
    attack.send(frames::gossip(name, b"no piece of anything"));
    // A registry piece is not a valid map piece.
    let piece = Delta::of(attack.attacker, 1, 0, 1).add(1, attack.stamp(), b"k", b"v");
    attack.send(piece.gossip(map.0));
    // A valid map piece under the wrong message id.
    let of_map = frames::Builder(piece.body()).n(0).n(0).n(0).n(0).done();
    attack.send(frames::gossip(BroadcastId { seq: 2, ..name }, &of_map));
    assert_eq!(attack.violations(), [Violation::Malformed]);
    attack.send(frames::gossip(name, &of_map));
    attack.net.run(seconds(2));
    for id in &attack.honest[1..] {
        assert_eq!(
            attack.net.nodes[id].map(map).and_then(|map| map.get(b"k")),
            Some(&b"v"[..])
        );
    }
    attack.assert_recovers();
}

#[test]
fn a_locally_untrusted_record_is_not_a_violation() {
    let mut net = Net::default();
    let mut honest = net.cluster(3, &Config::default());
    let keys = RefusingKeys(ToyKeys(key_of(4)), "disliked@host");
    honest.push(net.start_with(4, "n4@host", 1, Config::default(), Arc::new(keys)));
    net.join(honest[3], honest[0]);
    let mut attack = Attack::around(net, honest);
    let disliked = Record::of(key_of(210), "disliked@host");
    for seq in 1..=40 {
        let record = Record {
            seq,
            ..disliked.clone()
        };
        let delta = Delta::of(record.id(), 1, seq - 1, seq).add(
            seq,
            attack.stamp(),
            record.name.as_bytes(),
            &record.bytes(),
        );
        attack.send(delta.gossip(DIRECTORY));
        attack.net.run(seconds(1));
    }
    let knows = |attack: &Attack, at: usize| {
        attack.net.nodes[&attack.honest[at]]
            .members()
            .record_summary(disliked.id())
            .is_some()
    };
    assert!(knows(&attack, 1) && !knows(&attack, 3));
    assert_eq!(attack.violations(), []);
    for at in 0..3 {
        let (who, other) = (attack.honest[3], attack.honest[at]);
        assert!(
            attack.net.link_between(who, other).is_some(),
            "the links are still there"
        );
    }
    attack.assert_recovers();
}

#[test]
fn a_piece_that_the_registry_refuses_is_not_passed_on() {
    let mut attack = Attack::of(3);
    attack.send(frames::entry_of_another_writer(
        attack.attacker,
        attack.honest[1],
        attack.stamp(),
    ));
    assert_eq!(attack.violations(), [Violation::Store]);
    attack.assert_recovers();
}

#[test]
fn deltas_of_unknown_origins_or_other_incarnations_are_ignored() {
    let mut attack = Attack::of(3);
    let unknown = NodeId([0xee; 16]);
    for (origin, inc) in [(unknown, 1), (attack.attacker, 7), (attack.honest[1], 0)] {
        attack.send(
            Delta::of(origin, inc, 0, 1)
                .add(1, attack.stamp(), b"k", b"v")
                .gossip(REGISTRY),
        );
    }
    attack.net.run(seconds(1));
    for id in &attack.honest {
        let registry = attack.net.nodes[id].registry();
        assert_eq!(registry.context(unknown), None);
        assert!(
            registry
                .context(attack.attacker)
                .is_none_or(|(inc, _)| inc == 1)
        );
    }
    assert_eq!(attack.violations(), []);
    attack.assert_recovers();
}

#[test]
fn a_broadcast_with_an_unknown_origin_is_not_a_violation() {
    let mut attack = Attack::of(4);
    for seq in 1..=100 {
        let origin = NodeId([0xee; 16]);
        let name = BroadcastId {
            topic: BROADCAST,
            origin,
            incarnation: u64::MAX,
            seq,
            span: 1,
        };
        attack.send(frames::gossip(name, b"boo"));
    }
    assert_eq!(attack.violations(), []);
    attack.assert_recovers();
}
