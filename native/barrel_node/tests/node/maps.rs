// SPDX-License-Identifier: Apache-2.0

//! The entries of a map when its writers join, leave and restart.

use std::time::Duration;

use crate::net::Net;
use crate::net::attack::Attack;
use crate::net::frames::{self, BroadcastId, Builder, Delta};
use barrel_node::{Config, Contact, Event, NodeId, Table, Topic, WriteError};
use barrel_ormap::delta::MAX_PAIR;
use barrel_ormap::map;
use bytes::Bytes;

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

fn colours() -> Topic {
    Topic::of_map(b"colours")
}

fn open(net: &mut Net, who: NodeId, config: map::Config, persisted: Vec<(Bytes, Bytes)>) {
    let now = net.now;
    net.act(who, |node| {
        node.open_map(now, colours(), config, persisted)
            .expect("valid records");
        node.commit(now);
    });
}

/// A converged cluster in which every node has the map open.
fn replicas(count: u8, config: &map::Config) -> (Net, Vec<NodeId>) {
    let mut net = Net::default();
    let ids = net.cluster(count, &Config::default());
    net.run(seconds(5));
    for id in &ids {
        open(&mut net, *id, config.clone(), Vec::new());
    }
    (net, ids)
}

fn put(net: &mut Net, who: NodeId, key: &str, value: &str) {
    let now = net.now;
    net.act(who, |node| {
        node.map_put(now, colours(), key.as_bytes(), value.as_bytes())
            .expect("room");
        node.commit(now);
    });
}

fn value(net: &Net, who: NodeId, key: &str) -> Option<String> {
    let map = net.nodes[&who].map(colours())?;
    map.get(key.as_bytes())
        .map(|value| String::from_utf8_lossy(value).into_owned())
}

fn is_ready(event: &Event) -> bool {
    *event == Event::MapReady(colours())
}

fn is_violation(event: &Event) -> bool {
    matches!(event, Event::Misbehaved { .. })
}

fn persistent() -> map::Config {
    map::Config {
        persist: true,
        ..map::Config::default()
    }
}

#[test]
fn a_writer_that_restarts_empty_gets_its_own_values_back_before_it_may_acknowledge() {
    let (mut net, ids) = replicas(4, &map::Config::default());
    put(&mut net, ids[3], "sky", "blue");
    net.run(seconds(1));
    net.kill(ids[3]);

    let again = net.start_as(4, "n4@host", 2, Config::default());
    net.events.insert(again, Vec::new());
    net.join(again, ids[0]);
    open(&mut net, again, map::Config::default(), Vec::new());
    assert_eq!(net.count(again, is_ready), 1, "the others answered at once");
    assert_eq!(value(&net, again, "sky").as_deref(), Some("blue"));
    put(&mut net, again, "sea", "green");
    net.run(seconds(2));
    for id in &ids {
        assert_eq!(value(&net, *id, "sky").as_deref(), Some("blue"));
        assert_eq!(value(&net, *id, "sea").as_deref(), Some("green"));
    }
}

#[test]
fn a_map_that_is_opened_before_its_node_joins_has_what_the_others_have_at_once() {
    let (mut net, ids) = replicas(4, &map::Config::default());
    put(&mut net, ids[3], "sky", "blue");
    net.run(seconds(1));
    net.kill(ids[3]);

    let again = net.start_as(4, "n4@host", 2, Config::default());
    net.events.insert(again, Vec::new());
    let (now, contact) = (net.now, Contact::Seed(Bytes::copy_from_slice(&ids[0].0)));
    net.act(again, |node| {
        node.join(now, contact);
        node.open_map(now, colours(), map::Config::default(), Vec::new())
            .expect("no records");
        node.commit(now);
        assert!(!node.is_map_ready(colours()));
    });
    assert_eq!(net.count(again, is_ready), 1);
    assert_eq!(value(&net, again, "sky").as_deref(), Some("blue"));
}

#[test]
fn a_recall_with_alone_is_skipped_once_others_have_written() {
    let (mut net, ids) = replicas(2, &map::Config::default());
    net.run(seconds(30));
    for (key, alone, shown) in [
        ("moon", true, Some("old")),
        ("sea", true, None),
        ("sand", false, Some("old")),
    ] {
        let now = net.now;
        net.act(ids[1], |node| {
            node.map_recall(now, colours(), key.as_bytes(), b"old", alone)
                .expect("room");
            node.commit(now);
        });
        net.run(seconds(1));
        assert_eq!(value(&net, ids[0], key).as_deref(), shown, "{key}");
        put(&mut net, ids[0], "sky", "blue");
        net.run(seconds(1));
    }
}

#[test]
fn the_largest_values_travel_and_larger_ones_are_refused() {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    net.run(seconds(5));
    open(&mut net, ids[0], map::Config::default(), Vec::new());
    open(&mut net, ids[1], map::Config::default(), Vec::new());
    let (key, last) = (vec![1; MAX_PAIR / 2], vec![3; MAX_PAIR - MAX_PAIR / 2]);
    let now = net.now;
    net.act(ids[0], |node| {
        for fill in [2, 3] {
            let value = vec![fill; last.len()];
            assert_eq!(node.map_put(now, colours(), &key, &value), Ok(()));
            assert_eq!(node.register(now, &key, &value), Ok(()));
            node.commit(now);
        }
        let larger = vec![4; last.len() + 1];
        let put = node.map_put(now, colours(), &key, &larger);
        assert_eq!(put, Err(WriteError::TooLarge));
        let registered = node.register(now, &key, &larger);
        assert_eq!(registered, Err(WriteError::TooLarge));
    });
    let registered = |net: &Net, who: NodeId| {
        let entries = net.nodes[&who].registry().entries(ids[0]);
        let mut pairs = entries.filter(|(pair, _)| pair.key() == key);
        pairs.any(|(pair, _)| pair.value() == last)
    };
    // Existing nodes get the value by broadcast, and later ones by sync.
    let later = net.start(9, Config::default());
    net.join(later, ids[2]);
    open(&mut net, later, map::Config::default(), Vec::new());
    net.run(seconds(30));
    for who in [ids[1], ids[2], later] {
        assert!(registered(&net, who));
    }
    for who in [ids[1], later] {
        let map = net.nodes[&who].map(colours()).expect("it is open");
        assert_eq!(map.get(&key), Some(&last[..]));
    }
    for who in ids {
        assert_eq!(net.count(who, is_violation), 0);
    }
}

#[test]
fn a_replica_repairs_lost_entries_and_counts_them() {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    net.run(seconds(2));
    for id in &ids {
        open(&mut net, *id, persistent(), Vec::new());
    }
    for number in 0..10 {
        put(
            &mut net,
            ids[0],
            &format!("key {number}"),
            &format!("value {number}"),
        );
        put(&mut net, ids[1], &format!("of 2, {number}"), "same");
    }
    net.run(seconds(1));
    net.kill(ids[2]);
    // Its disk has lost two entries, but not the log records.
    let is_lost = |value: &Bytes| {
        let is = |text: &[u8]| value.windows(text.len()).any(|part| part == text);
        is(b"value 3") || is(b"value 7")
    };
    let disk = net.disks[&ids[2]].clone();
    let persisted: Vec<_> = disk
        .into_iter()
        .filter(|((table, _), value)| *table == Table::Map(colours()) && !is_lost(value))
        .map(|((_, key), value)| (key, value))
        .collect();
    net.start_as(3, "n3@host", 2, Config::default());
    open(&mut net, ids[2], persistent(), persisted);
    assert_eq!(value(&net, ids[2], "key 3"), None);
    assert_eq!(value(&net, ids[2], "key 4").as_deref(), Some("value 4"));
    net.join(ids[2], ids[0]);
    net.run(seconds(60));
    for number in 0..10 {
        let repaired = value(&net, ids[2], &format!("key {number}"));
        assert_eq!(repaired, Some(format!("value {number}")));
    }
    let stats = |id| net.nodes[&id].map(colours()).expect("it is open").stats();
    assert_eq!(stats(ids[2]).repaired, 2);
    assert!(stats(ids[2]).audit_mismatches >= 1);
    assert_eq!((stats(ids[0]).repaired, stats(ids[1]).repaired), (0, 0));
    for id in &ids {
        assert_eq!(net.count(*id, is_violation), 0);
    }
}

#[test]
fn a_reused_incarnation_is_raised_without_losing_values() {
    let (mut net, ids) = replicas(3, &map::Config::default());
    put(&mut net, ids[2], "sky", "blue");
    put(&mut net, ids[2], "sea", "green");
    net.run(seconds(1));
    net.kill(ids[2]);
    // Restart with the same incarnation, as from a copied disk. The registry and the directory
    // have the same operations as before, but the map has fewer.
    let is_clash = |event: &Event| matches!(event, Event::Clash { .. });
    let again = net.start_as(3, "n3@host", 1, Config::default());
    net.events.insert(again, Vec::new());
    open(&mut net, again, map::Config::default(), Vec::new());
    put(&mut net, again, "land", "brown");
    net.join(again, ids[0]);
    net.run(seconds(60));
    assert_eq!(net.count(again, is_clash), 1);
    let node = &net.nodes[&again];
    let inc = node.map(colours()).expect("it is open").me().inc;
    assert!(inc > 1 && inc == node.members().incarnation());
    put(&mut net, again, "sky", "red");
    net.run(seconds(5));
    for id in ids {
        assert_eq!(value(&net, id, "sky").as_deref(), Some("red"));
        assert_eq!(value(&net, id, "sea").as_deref(), Some("green"));
        assert_eq!(value(&net, id, "land").as_deref(), Some("brown"));
        assert_eq!(net.count(id, is_violation), 0);
    }
}

#[test]
fn a_write_just_before_a_leave_reaches_the_others() {
    let (mut net, ids) = replicas(3, &map::Config::default());
    net.run(seconds(1));
    let now = net.now;
    net.act(ids[2], |node| {
        node.map_put(now, colours(), b"sky", b"blue").expect("room");
        node.leave(now);
    });
    for id in &ids {
        assert_eq!(value(&net, *id, "sky").as_deref(), Some("blue"), "{id:?}");
    }
}

#[test]
fn a_map_alone_is_ready_at_once() {
    let mut net = Net::default();
    let alone = net.start(1, Config::default());
    open(&mut net, alone, map::Config::default(), Vec::new());
    assert_eq!(net.count(alone, is_ready), 1);
}

#[test]
fn durable_writes_survive_a_restart_of_all_nodes() {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    net.run(seconds(2));
    for id in &ids {
        open(&mut net, *id, persistent(), Vec::new());
    }
    for (at, id) in ids.iter().enumerate() {
        put(&mut net, *id, &format!("key {at}"), &format!("value {at}"));
    }
    put(&mut net, ids[0], "key 1", "changed");
    let now = net.now;
    net.act(ids[1], |node| {
        assert_eq!(node.map_remove(now, colours(), b"key 2"), Ok(true));
        node.commit(now);
    });
    net.run(seconds(1));
    for id in &ids {
        net.kill(*id);
    }
    for (number, id) in (1..).zip(&ids) {
        net.start_as(number, &format!("n{number}@host"), 2, Config::default());
        let persisted = net.disks[id]
            .iter()
            .filter(|((table, _), _)| *table == Table::Map(colours()));
        let persisted = persisted
            .map(|((_, key), value)| (key.clone(), value.clone()))
            .collect();
        open(&mut net, *id, persistent(), persisted);
        assert_eq!(
            value(&net, *id, "key 0").as_deref(),
            Some("value 0"),
            "before any sync"
        );
    }
    net.join(ids[1], ids[0]);
    net.join(ids[2], ids[0]);
    put(&mut net, ids[2], "key 0", "later");
    net.run(seconds(5));
    for id in &ids {
        assert_eq!(value(&net, *id, "key 0").as_deref(), Some("later"));
        assert_eq!(value(&net, *id, "key 1").as_deref(), Some("changed"));
        assert_eq!(value(&net, *id, "key 2"), None);
    }
}

#[test]
fn corrupt_records_do_not_open_a_map() {
    let mut net = Net::default();
    let id = net.start(1, Config::default());
    let now = net.now;
    let persisted = [(Bytes::from_static(b"\x09"), Bytes::from_static(b"nonsense"))];
    net.act(id, |node| {
        assert!(
            node.open_map(now, colours(), persistent(), persisted)
                .is_err()
        );
        assert!(node.map(colours()).is_none());
    });
}

#[test]
fn values_stay_when_their_writer_leaves() {
    let (mut net, ids) = replicas(4, &map::Config::default());
    put(&mut net, ids[1], "sky", "blue");
    net.run(seconds(1));
    let now = net.now;
    net.act(ids[1], |node| node.leave(now));
    net.run(seconds(30));
    for id in [ids[0], ids[2], ids[3]] {
        assert_eq!(value(&net, id, "sky").as_deref(), Some("blue"));
        assert_eq!(net.nodes[&id].replicas(colours()).count(), 3);
    }
}

#[test]
fn both_sides_of_a_partition_write_and_agree_afterwards() {
    let (mut net, ids) = replicas(6, &map::Config::default());
    put(&mut net, ids[0], "both", "before");
    net.run(seconds(1));
    net.partition(&ids[..3]);
    net.run(seconds(30));
    put(&mut net, ids[0], "both", "left");
    put(&mut net, ids[1], "left", "1");
    net.run(seconds(1));
    put(&mut net, ids[5], "both", "right, later");
    put(&mut net, ids[4], "right", "2");
    net.heal();
    net.run(seconds(60));
    for id in &ids {
        assert_eq!(value(&net, *id, "both").as_deref(), Some("right, later"));
        assert_eq!(value(&net, *id, "left").as_deref(), Some("1"));
        assert_eq!(value(&net, *id, "right").as_deref(), Some("2"));
    }
}

#[test]
fn a_late_joiner_gets_the_values_of_a_writer_that_left() {
    let (mut net, ids) = replicas(4, &map::Config::default());
    put(&mut net, ids[3], "sky", "blue");
    net.run(seconds(1));
    let now = net.now;
    net.act(ids[3], |node| node.leave(now));
    net.run(seconds(1));
    net.kill(ids[3]);
    let late = net.start(9, Config::default());
    net.join(late, ids[0]);
    open(&mut net, late, map::Config::default(), Vec::new());
    net.run(seconds(60));
    assert_eq!(value(&net, ids[0], "sky").as_deref(), Some("blue"));
    assert_eq!(value(&net, late, "sky").as_deref(), Some("blue"));
}

#[test]
fn writes_after_a_leave_spread_at_the_rejoin_before_the_periodic_sync() {
    let (mut net, ids) = replicas(6, &map::Config::default());
    let now = net.now;
    net.act(ids[3], |node| node.leave(now));
    net.run(seconds(5));
    put(&mut net, ids[3], "sky", "blue");
    net.run(seconds(1));
    net.join(ids[3], ids[0]);
    put(&mut net, ids[3], "sea", "green");
    net.run(Config::default().sync_period / 4);
    for id in &ids {
        assert_eq!(value(&net, *id, "sky").as_deref(), Some("blue"), "{id:?}");
        assert_eq!(value(&net, *id, "sea").as_deref(), Some("green"), "{id:?}");
    }
}

/// A writer that dies before any node has its first operation leaves a permanent hole.
#[test]
fn entries_after_permanent_holes_reach_a_late_joiner() {
    let mut attack = Attack::of(3);
    for id in attack.honest.clone() {
        open(&mut attack.net, id, map::Config::default(), Vec::new());
    }
    let (writer, map) = (attack.attacker, colours().0);
    for (seq, key) in [(2, "sky"), (3, "sea"), (7, "sand"), (9, "snow")] {
        let piece = Delta::of(writer, 1, seq - 1, seq);
        let piece = piece.add(seq, attack.stamp(), key.as_bytes(), b"seen");
        let name = BroadcastId {
            topic: map,
            origin: writer,
            incarnation: 1,
            seq,
            span: 1,
        };
        let body = Builder(piece.body()).n(0).n(0).n(0).n(0).done();
        attack.send(frames::gossip(name, &body));
    }
    attack.net.run(seconds(2));
    let late = attack.net.start(9, Config::default());
    attack.net.join(late, attack.honest[0]);
    open(&mut attack.net, late, map::Config::default(), Vec::new());
    attack.net.run(seconds(60));
    for key in ["sky", "sea", "sand", "snow"] {
        for id in attack.honest.iter().chain([&late]) {
            assert_eq!(
                value(&attack.net, *id, key).as_deref(),
                Some("seen"),
                "{id:?} {key}"
            );
        }
    }
    assert_eq!(attack.violations(), []);
}

#[test]
fn a_late_joiner_gets_the_values_of_all_incarnations_of_a_writer() {
    let (mut net, ids) = replicas(4, &map::Config::default());
    put(&mut net, ids[3], "first", "blue");
    for incarnation in 2..=40 {
        put(&mut net, ids[3], "sky", &format!("{incarnation}"));
        if incarnation % 5 == 0 {
            put(&mut net, ids[3], &format!("kept {incarnation}"), "red");
        }
        net.run(seconds(30));
        net.kill(ids[3]);
        let again = net.start_as(4, "n4@host", incarnation, Config::default());
        assert_eq!(again, ids[3]);
        net.join(again, ids[0]);
        open(&mut net, again, map::Config::default(), Vec::new());
        net.run(seconds(30));
    }
    let mut last = Vec::new();
    for number in 9..=12 {
        let late = net.start(number, Config::default());
        net.join(late, ids[usize::from(number) % 3]);
        open(&mut net, late, map::Config::default(), Vec::new());
        net.run(seconds(20));
        last.push(late);
    }
    net.run(seconds(120));
    let all = ids.iter().chain(&last);
    for id in all {
        let shown: Vec<_> = net.nodes[id].map(colours()).unwrap().iter().collect();
        assert_eq!(shown.len(), 1 + 1 + 8, "{id:?}: {shown:?}");
    }
}

#[test]
fn prune_on_peer_down_hides_the_values_of_a_writer_that_left() {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    net.run(seconds(5));
    for id in &ids {
        let prune_on_peer_down = *id == ids[0];
        let config = map::Config {
            prune_on_peer_down,
            ..map::Config::default()
        };
        open(&mut net, *id, config, Vec::new());
    }
    put(&mut net, ids[2], "sky", "blue");
    net.run(seconds(1));
    let now = net.now;
    net.act(ids[2], |node| node.leave(now));
    net.run(seconds(1));
    assert_eq!(value(&net, ids[0], "sky"), None);
    assert_eq!(value(&net, ids[1], "sky").as_deref(), Some("blue"));
    net.join(ids[2], ids[1]);
    net.run(seconds(1));
    assert_eq!(value(&net, ids[0], "sky").as_deref(), Some("blue"));
}

/// The other replicas return this node's own earlier writes.
#[test]
fn closing_and_reopening_a_map_causes_no_identity_clash() {
    let (mut net, ids) = replicas(3, &map::Config::default());
    put(&mut net, ids[2], "sky", "blue");
    net.run(seconds(1));
    let now = net.now;
    net.act(ids[2], |node| node.close_map(now, colours()));
    net.run(seconds(1));
    open(&mut net, ids[2], map::Config::default(), Vec::new());
    net.run(seconds(40));
    put(&mut net, ids[2], "sea", "green");
    net.run(seconds(1));
    for id in &ids {
        assert_eq!(value(&net, *id, "sky").as_deref(), Some("blue"));
        assert_eq!(value(&net, *id, "sea").as_deref(), Some("green"));
        let clash = |event: &Event| matches!(event, Event::Clash { .. } | Event::TakenForLeft);
        let down = |event: &Event| matches!(event, Event::NodeDown { .. });
        assert_eq!((net.count(*id, clash), net.count(*id, down)), (0, 0));
    }
}

/// The other replicas have discarded removals that the node never saw, and keep discarding more.
#[test]
fn a_long_partitioned_replica_catches_up_while_the_map_is_in_use() {
    let config = map::Config {
        horizon: seconds(20),
        ..map::Config::default()
    };
    let (mut net, ids) = replicas(5, &config);
    let write = |net: &mut Net, round: usize| {
        let who = ids[round % 4];
        put(net, who, &format!("kept {round}"), "value");
        put(net, who, &format!("brief {round}"), "value");
        let now = net.now;
        net.act(who, |node| {
            let key = format!("brief {round}");
            node.map_remove(now, colours(), key.as_bytes())
                .expect("room");
            node.commit(now);
        });
        net.run(seconds(1));
    };
    (0..20).for_each(|round| write(&mut net, round));
    net.partition(&ids[4..]);
    (20..120).for_each(|round| write(&mut net, round));
    net.heal();
    (120..240).for_each(|round| write(&mut net, round));
    let missing = |who: NodeId| {
        let keys = (0..240).map(|round| format!("kept {round}"));
        keys.filter(|key| value(&net, who, key).is_none()).count()
    };
    assert_eq!(missing(ids[0]), 0);
    assert_eq!(missing(ids[4]), 0);
}

/// No node has the writer's record any more.
#[test]
fn a_long_partitioned_replica_gets_the_values_of_a_departed_writer() {
    let config = map::Config {
        horizon: seconds(20),
        ..map::Config::default()
    };
    let (mut net, ids) = replicas(5, &config);
    put(&mut net, ids[3], "sky", "blue");
    put(&mut net, ids[0], "sea", "green");
    net.run(seconds(1));
    let now = net.now;
    net.act(ids[3], |node| node.leave(now));
    net.run(seconds(1));
    net.kill(ids[3]);
    net.run(seconds(700));
    net.partition(&ids[4..]);
    let now = net.now;
    net.act(ids[0], |node| {
        node.map_remove(now, colours(), b"sea").expect("room");
        node.commit(now);
    });
    put(&mut net, ids[1], "sand", "white");
    net.run(seconds(100));
    net.heal();
    let late = net.start(9, Config::default());
    net.join(late, ids[0]);
    open(&mut net, late, config, Vec::new());
    net.run(seconds(120));
    for id in [ids[0], ids[1], ids[2], ids[4], late] {
        assert_eq!(value(&net, id, "sky").as_deref(), Some("blue"), "{id:?}");
        assert_eq!(value(&net, id, "sand").as_deref(), Some("white"), "{id:?}");
        assert_eq!(value(&net, id, "sea"), None, "{id:?}");
        let root = |id: NodeId| net.nodes[&id].map(colours()).map(map::LwwMap::root);
        assert_eq!(root(id), root(ids[0]));
        let roots = |id: NodeId| net.nodes[&id].directory().map(|directory| directory.root());
        assert_eq!(roots(id), roots(ids[0]));
    }
}
