// SPDX-License-Identifier: Apache-2.0

//! Small clusters of complete nodes: membership, services, broadcasts and maps.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::net::{Net, ToyKeys, key_of};
use barrel_node::{
    Config, Contact, Event, KeyTrust, Keys, NodeId, PublicKey, RecordClaims, Signature, Topic,
};
use bytes::Bytes;

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// The services that a node sees according to its events, as origin and key.
fn seen(net: &Net, who: NodeId) -> Vec<(NodeId, String)> {
    let mut seen = std::collections::BTreeSet::new();
    for event in &net.events[&who] {
        match event {
            Event::ServiceUp { origin, pair } => {
                seen.insert((*origin, String::from_utf8_lossy(pair.key()).into_owned()));
            }
            Event::ServiceDown { origin, pair, .. } => {
                let entry = (*origin, String::from_utf8_lossy(pair.key()).into_owned());
                assert!(
                    seen.remove(&entry),
                    "{entry:?} is down without having been up"
                );
            }
            _ => {}
        }
    }
    seen.into_iter().collect()
}

#[test]
fn two_nodes_join_and_report_it_once() {
    let mut net = Net::default();
    let ids = net.cluster(2, &Config::default());
    net.run(seconds(1));
    for id in &ids {
        assert_eq!(net.count(*id, |event| matches!(event, Event::Joined)), 1);
        assert_eq!(net.nodes[id].overlay().active().count(), 1);
        assert_eq!(net.nodes[id].members().up(), 2);
        assert_eq!(
            net.count(*id, |event| matches!(event, Event::NodeUp { .. })),
            1
        );
    }
}

#[test]
fn new_addresses_reach_all_nodes() {
    let mut net = Net::default();
    let ids = net.cluster(12, &Config::default());
    net.run(seconds(5));
    let (now, there) = (net.now, vec![Bytes::from_static(b"10.0.0.7:9100")]);
    for _ in 0..2 {
        net.act(ids[3], |node| node.set_addresses(now, there.clone()));
    }
    net.run(seconds(2));
    let seq = net.nodes[&ids[3]].record().claims().seq;
    for id in ids.iter().filter(|id| **id != ids[3]) {
        let (claims, _) = net.nodes[id].member(ids[3]).expect("a member");
        assert_eq!((&claims.addresses, claims.seq), (&there, seq));
        // The saved record, which is used for dialling, has the new address too.
        let saved = net.nodes[id].saved(now).records;
        let mut known = saved.iter().filter(|record| record.id() == ids[3]);
        assert!(known.all(|record| record.claims().addresses == there));
    }
}

#[test]
fn all_nodes_see_a_registration_and_its_removal() {
    let mut net = Net::default();
    let ids = net.cluster(12, &Config::default());
    net.run(seconds(5));
    net.register(ids[3], "door", "pid 1");
    net.run(seconds(2));
    for id in &ids {
        assert_eq!(seen(&net, *id), [(ids[3], "door".to_owned())]);
    }
    let now = net.now;
    net.act(ids[3], |node| {
        assert!(node.unregister(now, b"door"));
        node.commit(now);
    });
    net.run(seconds(2));
    for id in &ids {
        assert_eq!(seen(&net, *id), []);
    }
}

#[test]
fn a_late_joiner_gets_all_services() {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    for service in 0..200 {
        net.register(
            ids[service % 3],
            &format!("service {service}"),
            &"x".repeat(500),
        );
    }
    net.run(seconds(2));
    let late = net.start(9, Config::default());
    net.join(late, ids[1]);
    net.run(seconds(2));
    assert_eq!(seen(&net, late).len(), 200);
    assert_eq!(
        net.nodes[&late].registry().root(),
        net.nodes[&ids[0]].registry().root()
    );
    assert_eq!(net.nodes[&late].members().up(), 4);
}

#[test]
fn a_killed_node_is_reported_once_and_its_services_are_hidden() {
    let mut net = Net::default();
    let ids = net.cluster(8, &Config::default());
    net.run(seconds(5));
    net.register(ids[7], "door", "pid 1");
    net.run(seconds(1));
    net.kill(ids[7]);
    net.run(seconds(20));
    for id in &ids[..7] {
        let down = |event: &Event| matches!(event, Event::NodeDown { node, left: false, .. } if *node == ids[7]);
        assert_eq!(net.count(*id, down), 1);
        assert_eq!(seen(&net, *id), []);
    }
}

#[test]
fn a_restarted_node_does_not_bring_its_old_services_back() {
    let mut net = Net::default();
    let ids = net.cluster(5, &Config::default());
    net.register(ids[4], "old", "pid 1");
    net.run(seconds(2));
    net.kill(ids[4]);
    let again = net.start_as(5, "n5@host", 2, Config::default());
    assert_eq!(again, ids[4]);
    net.join(again, ids[0]);
    net.register(again, "new", "pid 2");
    net.run(seconds(40));
    for id in &ids[..4] {
        assert_eq!(seen(&net, *id), [(again, "new".to_owned())]);
        assert_eq!(net.nodes[id].members().up(), 5);
    }
}

#[test]
fn the_services_of_a_node_whose_name_is_taken_are_hidden() {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    net.run(seconds(1));
    net.register(ids[1], "s", "of the first");
    // The name of the second node, with a different key.
    let other = net.start_as(9, "n2@host", 1, Config::default());
    net.register(other, "s", "of the other");
    net.register(other, "t", "of the other");
    net.join(other, ids[0]);
    net.run(seconds(60));
    for id in [ids[0], ids[2]] {
        let clash =
            |event: &Event| matches!(event, Event::NameClash { refused, .. } if *refused == other);
        assert_eq!(net.count(id, clash), 1, "{id:?}");
        assert_eq!(seen(&net, id), [(ids[1], "s".to_owned())]);
    }
}

/// Keys with an optional predecessor, and with a switch that revokes the trust in the second node.
struct RotatedKeys {
    now: ToyKeys,
    before: Option<PublicKey>,
    refuses: AtomicBool,
}

impl Keys for RotatedKeys {
    fn sign(&self, bytes: &[u8]) -> Signature {
        self.now.sign(bytes)
    }

    fn verify(&self, key: &PublicKey, bytes: &[u8], signature: &Signature) -> bool {
        self.now.verify(key, bytes, signature)
    }

    fn id(&self, key: &PublicKey) -> NodeId {
        self.now.id(key)
    }

    fn vouchers(&self) -> Bytes {
        self.before.iter().flatten().copied().collect()
    }

    fn apply_vouchers(&self, claims: &RecordClaims) -> Vec<NodeId> {
        self.now.apply_vouchers(claims)
    }

    fn key_trust(&self, name: &str, _key: &PublicKey) -> KeyTrust {
        if name == "n2@host" && self.refuses.load(Ordering::Relaxed) {
            KeyTrust::Refused
        } else {
            KeyTrust::Unknown
        }
    }
}

fn rotated_keys(number: u8, before: Option<u8>) -> Arc<RotatedKeys> {
    Arc::new(RotatedKeys {
        now: ToyKeys(key_of(number)),
        before: before.map(key_of),
        refuses: AtomicBool::new(false),
    })
}

#[test]
fn a_node_with_a_new_key_keeps_its_name_and_is_one_member() {
    let mut net = Net::default();
    let ids = net.cluster(4, &Config::default());
    net.run(seconds(1));
    net.register(ids[1], "s", "of the old key");
    net.kill(ids[1]);
    let successor = net.start_with(9, "n2@host", 2, Config::default(), rotated_keys(9, Some(2)));
    net.register(successor, "s", "of the new key");
    net.join(successor, ids[0]);
    net.run(seconds(5));
    let late = net.start(7, Config::default());
    net.join(late, ids[2]);
    net.run(seconds(60));
    for id in [ids[0], ids[2], ids[3], successor, late] {
        let clash = |event: &Event| matches!(event, Event::NameClash { .. });
        assert_eq!(net.count(id, clash), 0, "{id:?}");
        assert_eq!(net.nodes[&id].members().up(), 5);
        assert!(net.nodes[&id].member(ids[1]).is_none());
        assert_eq!(seen(&net, id), [(successor, "s".to_owned())]);
    }
}

#[test]
fn a_member_is_forgotten_while_its_key_is_refused() {
    let mut net = Net::default();
    let keys = rotated_keys(1, None);
    let observer = net.start_with(1, "n1@host", 1, Config::default(), Arc::clone(&keys) as _);
    let (refused, other) = (
        net.start(2, Config::default()),
        net.start(3, Config::default()),
    );
    net.join(refused, observer);
    net.join(other, observer);
    net.run(seconds(1));
    assert_eq!(net.nodes[&observer].members().up(), 3);
    let now = net.now;
    keys.refuses.store(true, Ordering::Relaxed);
    net.act(observer, |node| node.recheck_trust(now, None));
    let lost = |event: &Event| matches!(event, Event::PeerDown { peer, name: Some(_), .. } if *peer == refused);
    assert_eq!(net.count(observer, lost), 1, "the event has its name");
    // The driver must close the links of a refused member.
    net.fail_links(|a, b| a != other && b != other);
    net.run(seconds(60));
    assert_eq!(net.nodes[&observer].members().up(), 2);
    assert!(!net.nodes[&observer].overlay().is_active(refused));
    assert_eq!(net.nodes[&other].members().up(), 3);
    keys.refuses.store(false, Ordering::Relaxed);
    net.run(seconds(60));
    assert_eq!(net.nodes[&observer].members().up(), 3);
}

#[test]
fn a_leave_removes_the_services_immediately_on_all_nodes() {
    let mut net = Net::default();
    let ids = net.cluster(10, &Config::default());
    net.run(seconds(5));
    net.register(ids[2], "door", "pid 1");
    net.run(seconds(1));
    let now = net.now;
    net.act(ids[2], |node| node.leave(now));
    for id in ids.iter().filter(|id| **id != ids[2]) {
        let left = |event: &Event| matches!(event, Event::NodeDown { left: true, .. });
        assert_eq!(net.count(*id, left), 1);
        assert_eq!(seen(&net, *id), []);
        assert!(!net.nodes[id].overlay().is_active(ids[2]));
    }
    assert_eq!(net.nodes[&ids[2]].overlay().active().count(), 0);

    net.join(ids[2], ids[5]);
    net.run(seconds(5));
    for id in &ids {
        assert_eq!(net.nodes[id].members().up(), 10, "{id:?}");
        // A node's own leave claim must not look like an identity clash.
        let is_clash = |event: &Event| matches!(event, Event::Clash { .. } | Event::TakenForLeft);
        assert_eq!(net.count(*id, is_clash), 0);
    }
}

#[test]
fn a_node_that_left_is_alone_and_learns_all_members_when_it_rejoins() {
    let mut net = Net::default();
    let ids = net.cluster(6, &Config::default());
    net.run(seconds(5));
    net.register(ids[1], "other", "pid 1");
    net.register(ids[2], "own", "pid 2");
    net.run(seconds(1));
    let dead = ids[5];
    net.kill(dead);
    net.run(seconds(40));
    let down = |event: &Event| matches!(event, Event::NodeDown { left: false, .. });
    let up = |event: &Event| matches!(event, Event::NodeUp { .. });
    assert_eq!((net.count(ids[2], up), net.count(ids[2], down)), (5, 1));
    let now = net.now;
    net.act(ids[2], |node| node.leave(now));
    assert_eq!(net.count(ids[2], down), 5);
    assert_eq!(net.nodes[&ids[2]].members().len(), 1);
    assert_eq!(seen(&net, ids[2]), [(ids[2], "own".to_owned())]);

    // After the leave it neither dials nor learns of members.
    net.run(seconds(60));
    assert_eq!(net.nodes[&ids[2]].members().len(), 1);
    assert_eq!(net.count(ids[2], up), 5);

    net.register(ids[2], "meanwhile", "pid 3");
    net.join(ids[2], ids[1]);
    net.run(seconds(5));
    assert_eq!(net.nodes[&ids[2]].members().up(), 5);
    assert_eq!(net.count(ids[2], up), 9);
    for id in &ids[..5] {
        let services: Vec<String> = seen(&net, *id).into_iter().map(|(_, name)| name).collect();
        assert_eq!(services.len(), 3, "{id:?}: {services:?}");
    }
}

#[test]
fn a_join_through_a_node_that_has_left_is_refused_and_reported() {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    net.run(seconds(5));
    let now = net.now;
    net.act(ids[1], |node| node.leave(now));
    let new = net.start(4, Config::default());
    net.join(new, ids[1]);
    net.run(seconds(1));
    let left = |event: &Event| *event == Event::ContactLeft(ids[1]);
    assert_eq!(net.count(new, left), 1);
    assert_eq!(net.count(new, |event| *event == Event::Joined), 0);
}

#[test]
fn halves_of_a_partition_agree_again_when_it_heals() {
    let mut net = Net::default();
    let ids = net.cluster(8, &Config::default());
    net.run(seconds(5));
    net.partition(&ids[..4]);
    net.run(seconds(60));
    net.register(ids[0], "left", "1");
    net.register(ids[7], "right", "2");
    net.run(seconds(10));
    assert_eq!(seen(&net, ids[1]), [(ids[0], "left".to_owned())]);
    assert_eq!(seen(&net, ids[6]), [(ids[7], "right".to_owned())]);
    net.heal();
    net.run(seconds(60));
    for id in &ids {
        assert_eq!(seen(&net, *id).len(), 2, "{id:?}");
        assert_eq!(net.nodes[id].members().up(), 8);
    }
}

#[test]
fn two_pairs_become_one_overlay_as_soon_as_their_members_return() {
    for cut_seconds in 20..50 {
        let mut net = Net::default();
        let ids = net.cluster(4, &Config::default());
        net.run(seconds(5));
        net.partition(&ids[..2]);
        net.run(seconds(cut_seconds));
        net.heal();
        let is_whole = |net: &Net| ids.iter().all(|id| net.nodes[id].members().up() == 4);
        let deadline = net.now.mono + seconds(300);
        while !is_whole(&net) {
            assert!(net.now.mono < deadline, "{cut_seconds} s");
            net.run(seconds(1));
        }
        net.run(seconds(1));
        let neighbours = ids
            .iter()
            .map(|id| net.nodes[id].overlay().active().count());
        assert!(neighbours.max() > Some(1), "{cut_seconds} s");
    }
}

/// Only the configured contacts can reconnect the halves.
#[test]
fn halves_merge_after_they_have_forgotten_each_other() {
    let mut net = Net::default();
    let contact = Bytes::from_static(b"n1@host");
    let mut config = Config {
        configured_contacts: vec![contact.clone()],
        ..Config::default()
    };
    config.members.record_ttl = seconds(60);
    config.members.drop_after = seconds(60);
    if let Some(book) = &mut config.overlay.lost_peers {
        book.keep = seconds(120);
    }
    let ids: Vec<NodeId> = (1..=6)
        .map(|number| net.start(number, config.clone()))
        .collect();
    for id in &ids[1..] {
        net.join_by_name(*id, &contact);
    }
    net.run(seconds(5));
    net.register(ids[0], "left", "1");
    net.partition(&ids[..3]);
    net.run(seconds(600));
    for id in &ids {
        assert_eq!(net.nodes[id].members().len(), 3, "{id:?}");
    }
    net.heal();
    net.run(seconds(120));
    for id in &ids {
        assert_eq!(net.nodes[id].members().up(), 6, "{id:?}");
        assert_eq!(seen(&net, *id).len(), 1, "{id:?}");
    }
}

#[test]
fn a_broadcast_reaches_every_node_once() {
    let mut net = Net::default();
    let ids = net.cluster(20, &Config::default());
    net.run(seconds(5));
    let now = net.now;
    for (at, id) in ids.iter().enumerate() {
        net.act(*id, |node| {
            node.broadcast(now, Bytes::from(format!("word {at}")))
                .expect("room")
        });
    }
    net.run(seconds(3));
    for id in &ids {
        assert_eq!(
            net.count(*id, |event| matches!(event, Event::Broadcast { .. })),
            19
        );
    }
}

#[test]
fn a_map_value_reaches_all_replicas_and_no_other_node() {
    let mut net = Net::default();
    let map = Topic::of_map(b"colours");
    let ids = net.cluster(6, &Config::default());
    net.run(seconds(5));
    let now = net.now;
    for id in &ids[..4] {
        net.act(*id, |node| {
            node.open_map(now, map, barrel_ormap::map::Config::default(), [])
                .expect("no records");
            node.commit(now);
        });
    }
    net.run(seconds(2));
    let now = net.now;
    net.act(ids[0], |node| {
        node.map_put(now, map, b"sky", b"blue").expect("room");
        node.commit(now);
    });
    net.run(seconds(2));
    for id in &ids[..4] {
        assert_eq!(
            net.nodes[id].map(map).and_then(|map| map.get(b"sky")),
            Some(&b"blue"[..])
        );
    }
    for id in &ids[4..] {
        assert!(net.nodes[id].map(map).is_none());
    }

    // The value outlives its writer.
    net.kill(ids[0]);
    net.run(seconds(20));
    let now = net.now;
    net.act(ids[5], |node| {
        node.open_map(now, map, barrel_ormap::map::Config::default(), [])
            .expect("no records");
    });
    net.run(seconds(2));
    assert_eq!(
        net.nodes[&ids[5]].map(map).and_then(|map| map.get(b"sky")),
        Some(&b"blue"[..])
    );
}

#[test]
fn a_contact_that_does_not_answer_is_reported_and_dialled_again() {
    let mut net = Net::default();
    let alone = net.start(1, Config::default());
    let missing = crate::net::id_of(&crate::net::key_of(2));
    net.join(alone, missing);
    let failed = |event: &Event| matches!(event, Event::JoinFailed(Contact::Seed(_)));
    assert_eq!(net.count(alone, failed), 1);
    net.run(seconds(60));
    assert!(net.count(alone, failed) >= 3);
    net.start(2, Config::default());
    net.run(seconds(60));
    assert_eq!(net.count(alone, |event| matches!(event, Event::Joined)), 1);
}

/// The two sites cannot reach each other when they start.
#[test]
fn clusters_that_began_apart_become_one() {
    let mut net = Net::default();
    let contacts = [1, 4].map(|number| crate::net::id_of(&crate::net::key_of(number)));
    let names = ["n1@host", "n4@host"].map(|name| Bytes::from_static(name.as_bytes()));
    let config = Config {
        configured_contacts: names.to_vec(),
        ..Config::default()
    };
    let ids: Vec<NodeId> = (1..=6)
        .map(|number| net.start(number, config.clone()))
        .collect();
    net.cut.extend(&ids[3..]);
    for id in &ids {
        for (contact, name) in contacts.into_iter().zip(&names) {
            if contact != *id {
                net.join_by_name(*id, name);
            }
        }
    }
    for up in [3, 6] {
        net.run(seconds(120));
        for id in &ids {
            assert_eq!(net.nodes[id].members().up(), up, "{id:?}");
        }
        net.cut.clear();
    }
}

#[test]
fn a_contact_that_answers_after_a_leave_is_not_joined() {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    net.run(seconds(5));
    let now = net.now;
    net.act(ids[2], |node| node.leave(now));
    let contact = Contact::Seed(Bytes::copy_from_slice(&ids[0].0));
    net.dial(ids[2], contact, None);
    net.run(seconds(5));
    assert!(!net.nodes[&ids[0]].overlay().is_active(ids[2]));
    let joined = |event: &Event| matches!(event, Event::Joined);
    assert_eq!(net.count(ids[2], joined), 1);
}

/// The first node has no contact of its own, and must find the cluster again after a kill.
#[test]
fn a_node_saves_its_neighbours_for_its_next_start() {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    net.run(seconds(5));
    let saved = net.nodes[&ids[0]].saved(net.now);
    for id in &ids[1..] {
        assert!(saved.peers.seeds.contains(id));
        assert!(saved.records.iter().any(|record| record.id() == *id));
    }
}

/// Former peers count as voters, so a new node must not take its first neighbours for them.
#[test]
fn a_node_with_an_empty_disk_has_no_former_peers() {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    net.run(seconds(5));
    assert!(net.nodes[&ids[0]].former_peers().is_empty());
}

/// The nodes have long stopped exchanging the leave claim.
#[test]
fn a_late_joiner_does_not_keep_a_member_that_left_long_ago() {
    let mut net = Net::default();
    let ids = net.cluster(5, &Config::default());
    net.run(seconds(5));
    let now = net.now;
    net.act(ids[4], |node| node.leave(now));
    net.run(seconds(1));
    net.kill(ids[4]);
    for (number, after) in [(8, 300), (9, 600)] {
        net.run(seconds(after));
        let late = net.start(number, Config::default());
        net.join(late, ids[0]);
        net.run(seconds(30));
        let up = |event: &Event| matches!(event, Event::NodeUp { node, .. } if *node == ids[4]);
        let down = |event: &Event| matches!(event, Event::NodeDown { node, .. } if *node == ids[4]);
        assert_eq!(net.count(late, up), net.count(late, down));
        assert!(net.nodes[&late].members().record_summary(ids[4]).is_none());
    }
    // No node has any state of it left.
    for id in ids[..4].iter() {
        assert_eq!(net.nodes[id].members().len(), 6);
        let records = net.nodes[id]
            .directory()
            .map(|directory| directory.origin_count());
        assert_eq!(records, Some(6));
    }
}

/// The only eager neighbour is unreachable, so the tree cannot forward the leave claim.
#[test]
fn a_leave_reaches_all_nodes_although_a_neighbour_has_just_died() {
    let mut cases = 0;
    for seed in 0..20 {
        let mut net = Net::default();
        let ids = net.cluster(4, &Config::default());
        net.run(seconds(5 + seed));
        for round in 0..12 {
            let now = net.now;
            net.act(ids[round % 4], |node| {
                node.broadcast(now, Bytes::from(vec![7; 2000]))
                    .expect("room")
            });
            net.run(Duration::from_millis(300));
        }
        for leaver in &ids {
            let eager: Vec<NodeId> = net.nodes[leaver].tree().eager().collect();
            let [only] = eager[..] else { continue };
            cases += 1;
            net.partition(&[only]);
            let now = net.now;
            net.act(*leaver, |node| node.leave(now));
            net.run(seconds(60));
            for id in ids.iter().filter(|id| *id != leaver && **id != only) {
                assert!(
                    net.nodes[id].members().record_summary(*leaver).is_none(),
                    "{id:?}"
                );
            }
            break;
        }
    }
    assert!(cases > 0);
}
