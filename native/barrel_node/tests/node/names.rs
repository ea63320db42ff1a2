// SPDX-License-Identifier: Apache-2.0

//! Nodes that restart without their data, so that a new key claims an old name.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::net::{Net, ToyKeys, key_of};
use barrel_node::{Config, Event, ForgetError, KeyTrust, Keys, NodeId, PublicKey, Signature};
use bytes::Bytes;

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// The keys of a node that does not check other nodes' keys.
struct Unchecked(ToyKeys);

impl Keys for Unchecked {
    fn sign(&self, bytes: &[u8]) -> Signature {
        self.0.sign(bytes)
    }

    fn verify(&self, key: &PublicKey, bytes: &[u8], signature: &Signature) -> bool {
        self.0.verify(key, bytes, signature)
    }

    fn id(&self, key: &PublicKey) -> NodeId {
        self.0.id(key)
    }

    fn are_checked(&self) -> bool {
        false
    }

    fn key_trust(&self, _name: &str, _key: &PublicKey) -> KeyTrust {
        KeyTrust::Unknown
    }
}

/// The keys of node 1, which may have a pin for `n3@host`.
struct Pinning(Mutex<Option<PublicKey>>);

impl Pinning {
    fn set_pin(&self, key: Option<u8>) {
        *self.0.lock().expect("no panic") = key.map(key_of);
    }
}

impl Keys for Pinning {
    fn sign(&self, bytes: &[u8]) -> Signature {
        ToyKeys(key_of(1)).sign(bytes)
    }

    fn verify(&self, key: &PublicKey, bytes: &[u8], signature: &Signature) -> bool {
        ToyKeys(key_of(1)).verify(key, bytes, signature)
    }

    fn id(&self, key: &PublicKey) -> NodeId {
        ToyKeys(key_of(1)).id(key)
    }

    fn key_trust(&self, name: &str, key: &PublicKey) -> KeyTrust {
        let pin = *self.0.lock().expect("no panic");
        match pin.filter(|_| name == "n3@host") {
            Some(pin) if pin == *key => KeyTrust::Placed,
            Some(_) => KeyTrust::Refused,
            None => KeyTrust::Unknown,
        }
    }
}

fn name(number: u8) -> Bytes {
    format!("n{number}@host").into()
}

/// All nodes have the same contacts, as with a shared configuration file.
fn config(contacts: &[u8]) -> Config {
    Config {
        configured_contacts: contacts.iter().map(|number| name(*number)).collect(),
        ..Config::default()
    }
}

/// Starts node `number` with key `key`, and joins its contacts.
fn start(net: &mut Net, key: u8, number: u8, checks: bool, contacts: &[u8]) -> NodeId {
    let keys = ToyKeys(key_of(key));
    let keys: Arc<dyn Keys> = if checks {
        Arc::new(keys)
    } else {
        Arc::new(Unchecked(keys))
    };
    let started = format!("n{number}@host");
    let id = net.start_with(key, &started, u64::from(key), config(contacts), keys);
    for contact in contacts.iter().filter(|contact| **contact != number) {
        net.join_by_name(id, &name(*contact));
    }
    id
}

fn assert_converged(net: &Net, ids: &[NodeId]) {
    for id in ids {
        let node = &net.nodes[id];
        assert_eq!(node.members().up(), ids.len(), "{:?}", node.record());
        assert_eq!(node.members().len(), ids.len(), "{:?}", node.record());
        assert!(ids.iter().all(|other| node.members().is_up(*other)));
    }
}

#[test]
fn a_contact_that_lost_its_data_is_found_again_by_those_that_are_configured_with_it() {
    for checks in [true, false] {
        let mut net = Net::default();
        let ids: Vec<NodeId> = (1..=3)
            .map(|number| start(&mut net, number, number, checks, &[1]))
            .collect();
        net.run(seconds(30));
        assert_converged(&net, &ids);
        net.kill(ids[0]);
        // Its only contact is itself, and a new node joins through it.
        let successor = start(&mut net, 9, 1, checks, &[1]);
        let late = start(&mut net, 10, 4, checks, &[1]);
        net.run(seconds(180));
        assert_converged(&net, &[successor, ids[1], ids[2], late]);
    }
}

#[test]
fn a_cluster_whose_nodes_all_start_again_without_their_data_stays_one() {
    for checks in [true, false] {
        let mut net = Net::default();
        let contacts = [1, 2, 3, 4];
        let mut ids: Vec<NodeId> = contacts
            .iter()
            .map(|number| start(&mut net, *number, *number, checks, &contacts))
            .collect();
        net.run(seconds(30));
        assert_converged(&net, &ids);
        for round in 1..=2 {
            for number in contacts {
                let at = usize::from(number) - 1;
                net.kill(ids[at]);
                ids[at] = start(&mut net, number + 10 * round, number, checks, &contacts);
                net.run(seconds(30));
                assert_converged(&net, &ids);
            }
        }
    }
}

/// The second node takes the name while the first is on the other side of a partition.
#[test]
fn of_two_living_nodes_of_one_name_the_one_that_was_started_first_leaves() {
    let mut net = Net::default();
    let mut ids: Vec<NodeId> = (1..=6)
        .map(|number| start(&mut net, number, number, false, &[1, 2]))
        .collect();
    net.run(seconds(30));
    net.partition(&ids[4..]);
    let second = start(&mut net, 9, 5, false, &[1, 2]);
    net.run(seconds(60));
    let first = std::mem::replace(&mut ids[4], second);
    assert!(net.nodes[&ids[0]].members().is_up(second));
    assert!(net.nodes[&ids[5]].members().is_up(first));
    net.heal();
    net.run(seconds(180));
    assert_converged(&net, &ids);
    let lost = |event: &Event| matches!(event, Event::NameLost { to } if *to == second);
    assert_eq!(net.count(first, lost), 1);
    assert!(net.nodes[&first].members().has_left());
}

#[test]
fn the_name_of_a_living_member_is_not_taken() {
    for checks in [true, false] {
        let mut net = Net::default();
        let ids: Vec<NodeId> = (1..=5)
            .map(|number| start(&mut net, number, number, checks, &[1, 2]))
            .collect();
        net.run(seconds(30));
        let second = start(&mut net, 9, 5, checks, &[1, 2]);
        net.run(seconds(300));
        for id in &ids {
            assert!(net.nodes[id].members().is_up(ids[4]));
            assert!(net.nodes[id].members().record_summary(second).is_none());
            let clash = |event: &Event| matches!(event, Event::NameClash { .. });
            assert_eq!(net.count(*id, clash), 1);
        }
    }
}

#[test]
fn a_member_is_forgotten_by_all_and_returns_as_a_new_one() {
    let mut net = Net::default();
    let ids = net.cluster(5, &Config::default());
    net.run(seconds(10));
    let forget = |net: &mut Net, name: &str| {
        let now = net.now;
        net.act(ids[0], |node| node.forget(now, name))
    };
    assert_eq!(forget(&mut net, "n5@host"), Err(ForgetError::Up));
    assert_eq!(forget(&mut net, "n1@host"), Err(ForgetError::Up));
    assert_eq!(forget(&mut net, "n6@host"), Err(ForgetError::Unknown));
    net.partition(&[ids[4]]);
    net.run(seconds(60));
    assert_eq!(forget(&mut net, "n5@host"), Ok(()));
    net.run(seconds(10));
    for id in &ids[..4] {
        let node = &net.nodes[id];
        assert_eq!(node.members().len(), 4, "{:?}", node.record());
        assert_eq!(
            node.directory().map(|directory| directory.origin_count()),
            Some(4)
        );
        assert!(!node.overlay().lost().any(|lost| lost == ids[4]));
    }
    // The forgotten member was only partitioned, and joins again.
    net.heal();
    net.join(ids[4], ids[1]);
    net.run(seconds(60));
    assert_converged(&net, &ids);
}

/// The member that the events of `observer` give for a name. A driver keeps its rows by name.
fn reported_holder(net: &Net, observer: NodeId, wanted: &str) -> Option<NodeId> {
    let mut events = net.events[&observer].iter().rev();
    let last = events.find_map(|event| match event {
        Event::Member { node, name } if **name == *wanted => Some(*node),
        _ => None,
    });
    last.filter(|node| net.nodes[&observer].member(*node).is_some())
}

/// Starts three members. Returns the first with its keys, and the third.
fn start_pinning(net: &mut Net, pin: Option<u8>) -> (NodeId, Arc<Pinning>, NodeId) {
    let keys = Arc::new(Pinning(Mutex::new(pin.map(key_of))));
    let observer = net.start_with(1, "n1@host", 1, config(&[]), Arc::clone(&keys) as _);
    start(net, 2, 2, true, &[1]);
    let holder = start(net, 3, 3, true, &[1]);
    net.run(seconds(30));
    (observer, keys, holder)
}

#[test]
fn a_new_key_gets_the_name_if_its_record_precedes_the_report_of_the_changed_pin() {
    for pin in [Some(9), None] {
        let mut net = Net::default();
        let (observer, keys, old) = start_pinning(&mut net, Some(3));
        net.kill(old);
        net.run(seconds(30));
        keys.set_pin(pin);
        let new = start(&mut net, 9, 3, true, &[1]);
        net.run(seconds(2));
        let now = net.now;
        net.act(observer, |node| node.recheck_trust(now, Some("n3@host")));
        assert_eq!(reported_holder(&net, observer, "n3@host"), Some(new));
        let clash = |event: &Event| matches!(event, Event::NameClash { .. });
        assert_eq!(net.count(observer, clash), 0);
    }
}

#[test]
fn a_contender_that_is_pinned_is_reported_as_the_member() {
    let mut net = Net::default();
    let (observer, keys, _) = start_pinning(&mut net, None);
    let contender = start(&mut net, 9, 3, true, &[1]);
    net.run(seconds(2));
    keys.set_pin(Some(9));
    let now = net.now;
    net.act(observer, |node| node.recheck_trust(now, Some("n3@host")));
    assert_eq!(reported_holder(&net, observer, "n3@host"), Some(contender));
}

#[test]
fn the_holder_stays_reported_when_a_contender_leaves() {
    let mut net = Net::default();
    let (observer, _, holder) = start_pinning(&mut net, None);
    let contender = start(&mut net, 9, 3, true, &[1]);
    net.run(seconds(2));
    let now = net.now;
    net.act(contender, |node| node.leave(now));
    net.run(seconds(2));
    assert_eq!(reported_holder(&net, observer, "n3@host"), Some(holder));
}

#[test]
fn killed_members_return_with_their_keys_under_new_or_swapped_names() {
    for names in [["x@host", "y@host"], ["n4@host", "n3@host"]] {
        for downtime in [0, 30] {
            let mut net = Net::default();
            let ids = net.cluster(4, &Config::default());
            net.run(seconds(5));
            net.kill(ids[2]);
            net.kill(ids[3]);
            net.run(seconds(downtime));
            for (number, name) in [3, 4].into_iter().zip(names) {
                let id = net.start_as(number, name, 2, Config::default());
                net.join(id, ids[0]);
            }
            net.run(seconds(20));
            assert_converged(&net, &ids);
            let mut up = std::collections::BTreeSet::new();
            for event in &net.events[&ids[1]] {
                match event {
                    Event::NodeUp { name, .. } => assert!(up.insert(&**name), "{name}"),
                    Event::NodeDown { name, .. } => assert!(up.remove(&**name), "{name}"),
                    _ => {}
                }
            }
            assert_eq!(up, ["n1@host", names[0], names[1]].into());
        }
    }
}
