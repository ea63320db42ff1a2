// SPDX-License-Identifier: Apache-2.0

//! Maps with a long history of writers.

use barrel_ormap::map::{Config, Difference, Limit, LogName, Mark, Part, Record, RecordId};
use barrel_ormap::{Coverage, Hlc, LwwMap, NodeId, Pair, RangeSet};

use crate::cluster::{START, key_of, shown};
use crate::replica::{Node, config, node, three};

fn new_keys(number: u64) -> LogName {
    let id = u128::from(number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
    LogName::new(NodeId::from(id), 1)
}

fn one_key(number: u64) -> LogName {
    LogName::new(key_of(1), number)
}

/// Each log has a collected removal, and one in `every` has a value.
fn with_history(number: usize, names: impl Iterator<Item = LogName>, every: usize) -> Node {
    let mut records = vec![(RecordId::Map, Record::Map { epoch: 1 })];
    for (at, name) in names.enumerate() {
        let log = Record::Log {
            applied: Coverage {
                base: 3,
                cloud: RangeSet::new(),
            },
            dead: RangeSet::new(),
            collected: 2,
        };
        records.push((RecordId::Log(name), log));
        if at % every == 0 {
            let entry = Record::Entry {
                pair: Pair::new(at.to_string().as_bytes(), b"value"),
                hlc: Hlc::new(START - 86_400_000, 0),
                writer: None,
                births: Vec::new(),
                parked: false,
            };
            records.push((RecordId::Entry(name, 3), entry));
        }
    }
    let mut replica = node(number, START, config());
    replica.map = LwwMap::restore(key_of(number), START, config(), replica.now, records)
        .expect("valid records");
    replica
}

/// Returns the number of hashes, rows and summaries that a comparison needs.
fn items_compared(ours: &mut Node, theirs: &Node) -> usize {
    let mut found = (ours.map).begin_comparison(theirs.map.me().origin, theirs.map.buckets());
    let mut items = 0;
    while !found.is_finished() {
        let page = theirs.map.page(&ours.map.questions(&found));
        for (_, part) in &page.parts {
            items += match part {
                Part::Hash(_) => 1,
                Part::Logs { rows, summaries } => rows.len() + summaries.len(),
            };
        }
        (ours.map).compare_page(ours.now, &mut ours.clock, &mut found, &page);
    }
    items
}

#[test]
fn any_history_reaches_a_new_replica_and_one_that_has_a_part() {
    for name in [new_keys, one_key] {
        for part in [0, 20_000] {
            let whole = with_history(1, (0..40_000).map(name), 4);
            let mut other = with_history(2, (0..part).map(name), 4);
            other.pull(&whole);
            assert_eq!(shown(&other.map).len(), 10_000);
            assert_eq!(other.map.root(), whole.map.root());
            other.map.check();
        }
    }
}

#[test]
fn one_new_write_is_found_without_listing_the_history() {
    for name in [new_keys, one_key] {
        let [mut a, mut b] = [1, 2].map(|n| with_history(n, (0..50_000).map(name), 50));
        a.put("new", "value");
        assert!(items_compared(&mut b, &a) < 100);
        assert!(items_compared(&mut a, &b) < 100);
        b.pull(&a);
        assert_eq!(b.get("new"), Some("value"));
    }
}

#[test]
fn lost_values_are_repaired_in_more_logs_than_one_comparison_holds() {
    let whole = with_history(1, (0..10_000).map(new_keys), 1);
    let mut other = with_history(2, (0..10_000).map(new_keys), 100);
    other.pull(&whole);
    assert_eq!(shown(&other.map).len(), 10_000);
}

#[test]
fn a_row_keeps_its_gap_and_reopens_for_a_late_operation() {
    let [mut a, mut b, mut c] = three();
    a.put("late", "value");
    let late = a.map.commit().expect("a write");
    a.put("replaced", "old");
    let second = a.map.commit().expect("a write");
    assert_eq!(b.apply_from(&a, second.clone()), Ok(true));
    b.put("replaced", "new");
    b.restart();
    let found = c.map.compare_with(c.now, &mut c.clock, &b.map);
    assert!(
        c.map
            .differences(&found)
            .contains(&Difference::Behind(a.map.me(), 0))
    );
    c.pull(&b);
    assert_eq!(c.map.root(), b.map.root());
    assert_eq!(c.apply_from(&a, second), Ok(false));
    assert_eq!(c.apply_from(&a, late), Ok(true));
    b.pull(&c);
    assert_eq!(b.get("late"), Some("value"));
}

#[test]
fn a_mark_has_a_fixed_size_and_is_covered_only_with_the_whole_history() {
    let mut a = with_history(1, (0..5_000).map(new_keys), 5_000);
    let mut b = with_history(2, (1..5_000).map(new_keys), 5_000);
    let decoded = |a: &Node| Mark::decode(&a.map.mark().encode()).expect("a mark");
    assert!(a.map.mark().encode().len() < 1_500);
    assert!(!b.map.covers_mark(&decoded(&a)), "it lacks an old log");
    b.pull(&a);
    a.put("new", "value");
    let mark = decoded(&a);
    assert!(!b.map.covers_mark(&mark), "it lacks the last write");
    a.put("later", "value");
    b.pull(&a);
    b.put("own", "value");
    assert!(b.map.covers_mark(&mark));
}

#[test]
fn the_limit_on_logs_is_reported() {
    let whole = with_history(1, (0..100).map(new_keys), 10);
    let mut small = node(
        2,
        2,
        Config {
            max_logs: 99,
            ..config()
        },
    );
    small.pull(&whole);
    assert_eq!(small.map.limit(), Some(Limit::Logs));
}

#[test]
fn a_reset_that_keeps_taking_too_long_is_reported_until_it_ends() {
    let whole = with_history(1, (0..100).map(new_keys), 10);
    let mut slow = with_history(2, (0..50).map(new_keys), 10);
    for _ in 0..3 {
        assert_eq!(slow.map.limit(), None);
        let first = slow.requests(&whole).swap_remove(0);
        let live_set = whole.map.answer(&first, usize::MAX).swap_remove(0);
        assert_eq!(slow.apply_from(&whole, live_set), Ok(true));
        slow.pass(30);
    }
    assert_eq!(slow.map.limit(), Some(Limit::SlowReset));
    slow.pull(&whole);
    assert_eq!(
        (slow.map.limit(), slow.map.root()),
        (None, whole.map.root())
    );
}
