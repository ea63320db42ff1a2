// SPDX-License-Identifier: Apache-2.0

//! One example for each guarantee of the map.

use std::time::Duration;

use barrel_ormap::delta::MAX_PAIR;
use barrel_ormap::map::{ApplyError, Change, Config, Corrupt, Limit, PutError, RecordId};
use barrel_ormap::{LwwMap, Pair};

use crate::cluster::{START, key_of, shown};
use crate::replica::{Node, config, node, three};

fn put(key: &str, value: &str) -> Change {
    Change::Put(Pair::new(key.as_bytes(), value.as_bytes()))
}

fn removed(key: &str) -> Change {
    Change::Removed {
        key: key.as_bytes().into(),
    }
}

#[test]
fn a_value_outlives_the_restart_of_its_writer_without_a_disk() {
    let [mut a, mut b, _] = three();
    a.put("key", "value");
    b.pull(&a);
    let mut a = node(1, 10, config());
    assert_eq!(a.get("key"), None);
    a.pull(&b);
    assert_eq!(a.get("key"), Some("value"));
    a.put("key", "later");
    b.pull(&a);
    assert_eq!(b.get("key"), Some("later"));
    assert_eq!(b.map.stats().logs, 2);
}

#[test]
fn each_visible_change_is_reported_once() {
    let [mut a, mut b, _] = three();
    a.put("key", "one");
    a.put("key", "two");
    assert_eq!(a.changes(), [put("key", "two")]);
    a.put("key", "two");
    assert_eq!(a.changes(), []);
    b.pull(&a);
    b.pull(&a);
    assert_eq!(b.changes(), [put("key", "two")]);
    assert!(a.remove("key"));
    assert!(!a.remove("key"));
    b.pull(&a);
    assert_eq!(b.changes(), [removed("key")]);
    a.put("brief", "value");
    a.remove("brief");
    assert_eq!(a.changes(), [removed("key")]);
}

#[test]
fn keys_are_sorted_by_the_time_of_their_writes_in_whatever_order_they_arrive() {
    let [mut a, mut b, mut c] = three();
    for node in [&mut b, &mut c] {
        node.pass(1);
    }
    b.put("later", "value");
    a.put("earlier", "value");
    a.put("removed", "value");
    a.remove("removed");
    c.pull(&b);
    c.pull(&a);
    b.pull(&a);
    for map in [&b.map, &c.map] {
        let keys = ["earlier", "removed", "unknown", "later"].map(str::as_bytes);
        let sorted = map.newest_first(keys);
        assert_eq!(sorted, ["later", "earlier"].map(str::as_bytes));
    }
}

#[test]
fn writes_are_committed_once_in_batches() {
    let [mut a, mut b, _] = three();
    (0..70).for_each(|n| a.put(&format!("key {n}"), "value"));
    let first = a.map.commit().expect("a first batch");
    let second = a.map.commit().expect("64 operations are a batch");
    assert_eq!(a.map.commit(), None);
    assert_eq!((first.delta.to, second.delta.to), (64, 70));
    assert_eq!(b.apply_from(&a, second), Ok(true));
    assert_eq!(b.apply_from(&a, first.clone()), Ok(true));
    assert_eq!(b.apply_from(&a, first), Ok(false));
    assert_eq!(a.map.root(), b.map.root());
}

#[test]
fn a_value_from_the_future_is_parked_until_it_is_due() {
    let [mut a, mut b, _] = three();
    a.put("key", "now");
    b.pull(&a);
    a.now.wall_ms += 10_000;
    a.put("key", "soon");
    b.pull(&a);
    assert_eq!((b.get("key"), b.map.stats().parked), (Some("now"), 1));
    assert_eq!(b.clock.latest().wall_time(), START);
    // A node with a correct clock can still write the key.
    b.put("key", "mine");
    assert_eq!(b.get("key"), Some("mine"));
    let due = b.map.poll_timeout().expect("an entry is parked");
    assert!(due > Duration::from_secs(9) && due < Duration::from_secs(10));
    b.pass(9);
    assert_eq!(b.get("key"), Some("mine"));
    b.pass(1);
    assert_eq!((b.get("key"), b.map.stats().parked), (Some("soon"), 0));
}

#[test]
fn a_rejected_value_is_passed_on_but_not_shown() {
    let [mut a, mut b, mut c] = three();
    a.put("key", "good");
    b.pull(&a);
    assert_eq!(b.changes(), [put("key", "good")]);
    a.put("key", "bad");
    b.pull(&a);
    b.map.reject(b"key", b"bad");
    assert_eq!(b.changes(), [removed("key")]);
    assert_eq!(b.get("key"), None);
    c.pull(&b);
    assert_eq!(c.get("key"), Some("bad"));
    c.changes();
    c.map.reject(b"key", b"another");
    assert_eq!(c.changes(), []);
    c.map.reject(b"key", b"bad");
    assert_eq!(c.changes(), [removed("key")]);
    assert_eq!(b.map.root(), c.map.root());
    a.put("key", "better");
    b.pull(&a);
    c.pull(&b);
    assert_eq!(
        (b.get("key"), c.get("key")),
        (Some("better"), Some("better"))
    );
}

#[test]
fn values_of_unreachable_writers_are_hidden_only_with_prune_on_peer_down() {
    let prune = Config {
        prune_on_peer_down: true,
        ..config()
    };
    let (mut a, mut plain, mut pruning) = (
        node(1, 1, config()),
        node(2, 2, config()),
        node(3, 3, prune),
    );
    a.put("key", "value");
    pruning.pull(&a);
    assert_eq!(pruning.changes(), [], "the writer was never reachable");
    for other in [&mut plain, &mut pruning] {
        other.map.show(key_of(1));
        other.pull(&a);
        other.changes();
        other.map.hide(key_of(1));
    }
    assert_eq!(plain.changes(), []);
    assert_eq!(plain.get("key"), Some("value"));
    assert_eq!(pruning.changes(), [removed("key")]);
    assert_eq!(pruning.get("key"), None);
    assert_eq!(plain.map.root(), pruning.map.root());
    pruning.map.show(key_of(1));
    assert_eq!(pruning.changes(), [put("key", "value")]);
}

#[test]
fn a_reset_keeps_the_writes_of_the_replica_itself() {
    let [mut a, mut b, mut c] = three();
    for key in ["gone", "stays"] {
        a.put(key, "old");
    }
    b.pull(&a);
    c.pull(&a);
    a.remove("gone");
    b.pull(&a);
    c.put("mine", "written alone");
    for node in [&mut a, &mut b, &mut c] {
        node.pass(60);
    }
    c.pull(&b);
    assert_eq!(c.get("gone"), None);
    assert_eq!(
        (c.get("stays"), c.get("mine")),
        (Some("old"), Some("written alone"))
    );
    b.pull(&c);
    a.pull(&b);
    assert_eq!(shown(&a.map), shown(&c.map));
    assert_eq!(c.map.stats().removals, 0);
}

#[test]
fn a_recalled_value_loses_against_any_other_write() {
    let [mut a, mut b, _] = three();
    a.put("changed", "new");
    a.put("gone", "old");
    assert!(a.remove("gone"));
    for key in ["changed", "gone", "alone"] {
        let clock = &b.clock;
        let recalled = b.map.recall(b.now, clock, key.as_bytes(), b"old");
        assert_eq!((recalled, b.get(key)), (Ok(()), Some("old")));
    }
    // The removal of a recalled value wins like any other removal.
    a.put("removed", "old");
    a.pass(1);
    b.pass(1);
    let recalled = b.map.recall(b.now, &b.clock, b"removed", b"old");
    assert_eq!((recalled, b.remove("removed")), (Ok(()), true));
    for _ in 0..2 {
        a.pull(&b);
        b.pull(&a);
        let known = a.map.recall(a.now, &a.clock, b"gone", b"old");
        assert_eq!(known, Ok(()));
    }
    for node in [&a, &b] {
        let shown = ["changed", "gone", "alone", "removed"].map(|key| node.get(key));
        assert_eq!(shown, [Some("new"), None, Some("old"), None]);
    }
}

#[test]
fn a_removal_is_kept_until_its_value_has_arrived() {
    let [mut a, mut b, mut c] = three();
    a.put("key", "value");
    let value = a.map.commit().expect("a write");
    b.pull(&a);
    b.remove("key");
    let removal = b.map.commit().expect("a removal");
    assert_eq!(c.apply_from(&b, removal), Ok(true));
    c.pass(600);
    assert_eq!((c.map.stats().removals, c.map.stats().waiting), (1, 1));
    assert_eq!(c.apply_from(&a, value), Ok(true));
    assert_eq!(c.get("key"), None);
    c.pass(600);
    assert_eq!(c.map.stats().removals, 0);
}

#[test]
fn a_removal_wins_against_an_earlier_write_that_it_has_not_seen() {
    let [mut a, mut b, _] = three();
    a.put("key", "old");
    b.pull(&a);
    b.now.wall_ms += 1;
    b.put("key", "new");
    a.now.wall_ms += 2;
    assert!(a.remove("key"));
    a.pull(&b);
    b.pull(&a);
    assert_eq!((a.get("key"), b.get("key")), (None, None));
    assert_eq!(a.map.root(), b.map.root());
}

#[test]
fn an_exact_removal_spares_every_write_that_it_has_not_seen() {
    let [mut a, mut b, mut c] = three();
    let keys = ["unchanged", "seen", "unseen"];
    for key in keys {
        b.put(key, "old");
    }
    c.pull(&b);
    b.put("seen", "new");
    a.pull(&b);
    b.put("unseen", "new");
    a.now.wall_ms += 1000;
    for key in keys {
        a.map.remove_exact(a.now, &a.clock, key.as_bytes(), b"old");
    }
    c.pull(&a);
    assert_eq!(keys.map(|key| c.get(key)), [None, Some("new"), None]);
    c.pull(&b);
    b.pull(&a);
    a.pull(&b);
    for node in [&a, &b, &c] {
        assert_eq!(
            keys.map(|key| node.get(key)),
            [None, Some("new"), Some("new")]
        );
        assert_eq!(node.map.root(), a.map.root());
    }
}

#[test]
fn changes_are_reported_in_the_order_of_the_writer() {
    let [mut a, mut b, _] = three();
    a.put("b", "old");
    b.pull(&a);
    let _ = (a.changes(), b.changes());
    a.put("a", "merged");
    a.put("z", "new");
    a.remove("b");
    a.put("a", "last");
    b.pull(&a);
    for node in [&mut a, &mut b] {
        assert_eq!(
            node.changes(),
            [put("z", "new"), removed("b"), put("a", "last")]
        );
    }
}

#[test]
fn a_reused_incarnation_is_detected_and_loses_nothing() {
    let [mut a, mut b, _] = three();
    a.put("before", "value");
    let old = a.map.commit().expect("a write");
    assert_eq!(b.apply_from(&a, old.clone()), Ok(true));
    // The same incarnation starts again, empty, because its clock was set back.
    let mut a = node(1, 1, config());
    assert_eq!(a.map.poll_clash(), None);
    assert_eq!(a.apply_from(&b, old), Err(ApplyError::Clash));
    a.put("after", "value");
    assert_eq!(a.map.poll_clash(), Some(1));
    assert_eq!(a.map.poll_clash(), None, "a clash is reported once");
    a.map.reincarnate(2);
    a.pull(&b);
    b.pull(&a);
    assert_eq!(
        (a.get("before"), a.get("after")),
        (Some("value"), Some("value"))
    );
    assert_eq!(shown(&a.map), shown(&b.map));
}

#[test]
fn a_lost_value_is_repaired_from_a_peer_with_the_same_operations() {
    let [mut a, mut b, mut c] = three();
    a.put("key", "first");
    b.pull(&a);
    b.put("key", "second");
    // C gets A's log without the replaced value, but not B's replacement. Then B is lost.
    c.requests(&b);
    assert!(c.map.covers(key_of(1), 1, 1));
    assert_eq!(c.get("key"), None);
    c.pull(&a);
    assert_eq!(c.get("key"), Some("first"));
    assert_eq!((c.map.stats().repaired, a.map.root()), (1, c.map.root()));
}

#[test]
fn a_write_beyond_a_budget_fails_and_changes_nothing() {
    let small = Config {
        max_entries: 2,
        max_bytes: 20,
        ..config()
    };
    let mut a = node(1, 1, small);
    let Node { map, clock, now } = &mut a;
    assert_eq!(map.put(*now, clock, b"key", b""), Err(PutError::Empty));
    for (key, value) in [(1, MAX_PAIR), (MAX_PAIR, 1), (MAX_PAIR / 2, MAX_PAIR)] {
        let put = map.put(*now, clock, &vec![0; key], &vec![0; value]);
        assert_eq!(put, Err(PutError::TooLarge));
    }
    assert_eq!(map.put(*now, clock, b"key", &[0; 18]), Err(PutError::Full));
    map.put(*now, clock, b"1", b"value").expect("there is room");
    map.put(*now, clock, b"2", b"value").expect("there is room");
    let root = map.root();
    assert_eq!(map.put(*now, clock, b"3", b"value"), Err(PutError::Full));
    assert_eq!(map.root(), root);
    map.put(*now, clock, b"2", b"instead")
        .expect("it takes no more room");
    assert!(a.remove("1"));
}

#[test]
fn a_replica_is_restored_from_its_polled_records() {
    let [mut a, mut b, _] = three();
    let mut disk = std::collections::BTreeMap::new();
    for round in 0..20 {
        a.put(&format!("{}", round % 7), &format!("{round}"));
        a.remove(&format!("{}", round % 3));
        b.put(&format!("{}", round % 5), "other");
        a.pull(&b);
        a.pass(7);
        while let Some((id, record)) = a.map.poll_record() {
            match record {
                Some(record) => disk.insert(id, record),
                None => disk.remove(&id),
            };
        }
        let all = a
            .map
            .snapshot()
            .filter(|(id, _)| disk.contains_key(id) || *id != RecordId::Map);
        assert!(all.eq(disk.clone()), "round {round}");
        let restored = LwwMap::restore(key_of(1), 100, config(), a.now, disk.clone());
        let restored = restored.expect("the records are consistent");
        assert_eq!(
            (shown(&restored), restored.root()),
            (shown(&a.map), a.map.root())
        );
    }
    let again = LwwMap::restore(key_of(1), 1, config(), a.now, disk);
    assert_eq!(again.map(|_| ()), Err(Corrupt::Incarnation(1)));
}

#[test]
fn records_saved_under_higher_limits_stay_and_new_values_are_refused() {
    let mut a = node(1, 1, config());
    for key in 0..5 {
        a.put(&format!("{key}"), "of an earlier boot");
    }
    for number in 2..8 {
        let mut other = node(number, 1, config());
        other.put(&format!("of {number}"), "value");
        other.now.wall_ms += 60_000;
        other.put(&format!("ahead {number}"), "value");
        a.pull(&other);
    }
    assert_eq!((a.map.stats().logs, a.map.stats().parked), (7, 6));
    let lower = Config {
        max_entries: 3,
        max_bytes: 10,
        max_parked: 1,
        max_parked_per_log: 1,
        max_logs: 2,
        ..config()
    };
    let saved: Vec<_> = a.map.snapshot().collect();
    let map =
        LwwMap::restore(key_of(1), 2, lower, a.now, saved).expect("the records are consistent");
    let mut again = Node { map, ..a.clone() };
    again.map.check();
    assert_eq!(shown(&again.map), shown(&a.map));
    let Node { map, clock, now } = &mut again;
    assert_eq!(map.put(*now, clock, b"6", b"value"), Err(PutError::Full));
    assert_eq!(map.put(*now, clock, b"1", b"value"), Err(PutError::Full));
    let mut newcomer = node(9, 1, config());
    newcomer.put("of 9", "value");
    let delta = newcomer.map.commit().expect("a write");
    assert_eq!(again.apply_from(&newcomer, delta), Err(ApplyError::Full));
    // Removals free space.
    for key in 0..5 {
        assert!(again.remove(&format!("{key}")));
        again.map.check();
    }
    again.pass(120);
    again.map.check();
    assert_eq!(again.map.stats().parked, 0, "the parked entries are due");
    assert_eq!(shown(&again.map).len(), 12);
}

#[test]
fn a_range_is_resent_only_if_it_is_complete_and_fits() {
    let [mut a, mut b, mut c] = three();
    a.put("one", "1");
    a.put("two", "2");
    a.put("one", "3");
    a.remove("two");
    let whole = a.map.commit().expect("four writes");
    assert_eq!(b.apply_from(&a, whole.clone()), Ok(true));
    let range = |node: &Node, from, to| node.map.delta(key_of(1), 1, from, to);
    assert_eq!(range(&b, 0, 4), Some(whole));
    assert_eq!(range(&b, 0, 5), None, "operation 5 is not applied");
    assert_eq!((range(&b, 2, 2), range(&b, 3, 2)), (None, None));
    let part = range(&b, 1, 4).expect("the range is applied");
    assert_eq!(c.apply_from(&b, part), Ok(true));
    assert_eq!((c.get("one"), c.get("two")), (Some("3"), None));
    // After the removal is collected, its range can no longer be sent.
    b.pass(100);
    assert_eq!(b.map.stats().removals, 0);
    assert_eq!(range(&b, 1, 4), None);
    assert!(
        range(&b, 2, 3).is_some(),
        "this range has no collected removal"
    );
    let large = "x".repeat(MAX_PAIR - 10);
    a.put("large 1", &large);
    a.put("large 2", &large);
    b.pull(&a);
    assert_eq!(range(&b, 4, 6), None, "it does not fit into a chunk");
    assert!(range(&b, 4, 5).is_some() && range(&b, 5, 6).is_some());
}

#[test]
fn a_refusal_of_early_entries_ends_when_the_parked_ones_are_due() {
    let small = Config {
        max_parked_per_log: 2,
        ..config()
    };
    let mut a = node(1, 1, small);
    let mut ahead = node(2, 1, config());
    ahead.now.wall_ms += 60_000;
    for key in 0..5 {
        ahead.put(&format!("{key}"), "value");
    }
    let delta = ahead.map.commit().expect("five writes");
    assert_eq!(a.apply_from(&ahead, delta), Err(ApplyError::TooFarAhead));
    assert_eq!(a.map.limit(), Some(Limit::ClockAhead));
    a.pass(60);
    assert_eq!((a.map.stats().parked, a.map.limit()), (0, None));
}
