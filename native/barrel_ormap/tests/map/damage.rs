// SPDX-License-Identifier: Apache-2.0

//! A replica whose disk has damaged an entry.

use std::collections::BTreeSet;

use barrel_ormap::LwwMap;
use barrel_ormap::map::{DamagedEntry, DamagedKeys, Record, RecordId};

use crate::cluster::shown;
use crate::replica::{Node, three};

/// Returns the records as the disk gives them after damage to the entry of a key.
fn records_without(map: &LwwMap, key: &str) -> Vec<(RecordId, Record)> {
    let damage = |(id, record)| match (id, &record) {
        (RecordId::Entry(log, seq), Record::Entry { pair, .. }) if pair.key() == key.as_bytes() => {
            let entry = DamagedEntry {
                key: Some(pair.key().into()),
                is_reopened: false,
            };
            (RecordId::Damaged(log, seq), Record::Damaged(entry))
        }
        _ => (id, record),
    };
    map.snapshot().map(damage).collect()
}

fn restart_damaged(node: &mut Node, key: &str) {
    let me = node.map.me();
    let config = node.map.config().clone();
    let records = records_without(&node.map, key);
    node.map =
        LwwMap::restore(me.origin, me.inc + 1, config, node.now, records).expect("valid records");
}

fn listed(keys: &[&str]) -> DamagedKeys {
    DamagedKeys::Listed(keys.iter().map(|key| key.as_bytes().into()).collect())
}

/// `b` has the writes of `a`, and the third replica is empty.
fn written(keys: &[&str]) -> [Node; 3] {
    let [mut a, mut b, c] = three();
    for key in keys {
        a.put(key, "value");
    }
    b.pull(&a);
    [a, b, c]
}

#[test]
fn a_damaged_entry_is_reported_over_restarts_until_a_peer_has_sent_it() {
    let all: &[&str] = &["first", "middle", "last"];
    for (keys, key) in [
        (all, "first"),
        (all, "middle"),
        (all, "last"),
        (&["only"], "only"),
    ] {
        let [mut a, b, _] = written(keys);
        restart_damaged(&mut a, key);
        assert_eq!(a.map.poll_damage(), Some(listed(&[key])));
        a.restart();
        assert_eq!(a.get(key), None);
        assert_eq!(a.map.poll_damage(), Some(listed(&[key])));
        a.pull(&b);
        assert_eq!((shown(&a.map), a.map.root()), (shown(&b.map), b.map.root()));
        assert_eq!(a.map.poll_damage(), Some(listed(&[])));
        a.restart();
        assert_eq!(a.map.damaged_keys(), listed(&[]));
    }
}

#[test]
fn no_peer_takes_a_damaged_entry_for_a_removed_one() {
    let [mut a, mut b, mut c] = written(&["damaged", "removed"]);
    // The collected removal makes `b` reset.
    assert!(a.remove("removed"));
    a.pass(120);
    b.pass(120);
    restart_damaged(&mut a, "damaged");
    c.pull(&a);
    b.pull(&a);
    assert_eq!((b.get("damaged"), b.get("removed")), (Some("value"), None));
    for lacking in [&mut a, &mut c] {
        lacking.pull(&b);
        assert_eq!(shown(&lacking.map), shown(&b.map));
    }
}

#[test]
fn the_damage_ends_when_a_peer_has_replaced_the_entry() {
    let [mut a, mut b, _] = written(&["key", "other"]);
    restart_damaged(&mut a, "key");
    b.put("key", "later");
    a.pull(&b);
    assert_eq!(
        (a.get("key"), a.map.damaged_keys()),
        (Some("later"), listed(&[]))
    );
}

#[test]
fn an_entry_that_was_given_up_can_still_arrive() {
    let [mut a, b, _] = written(&["key", "other"]);
    restart_damaged(&mut a, "key");
    assert_eq!(a.map.give_up_damaged(), 1);
    a.restart();
    assert_eq!(a.map.damaged_keys(), listed(&[]));
    a.pull(&b);
    assert_eq!(a.get("key"), Some("value"));
}

#[test]
fn a_running_replica_takes_from_its_records_only_the_damage_that_it_cannot_repair() {
    let [a, b, c] = written(&["key", "other"]);
    let records = records_without(&a.map, "key");
    for (mut running, expected) in [(b, listed(&[])), (c, listed(&["key"]))] {
        let (now, removed) = (running.now, BTreeSet::new());
        let joined = running
            .map
            .rejoin(now, &mut running.clock, records.clone(), &removed);
        assert_eq!((joined, running.map.damaged_keys()), (Ok(()), expected));
    }
}
