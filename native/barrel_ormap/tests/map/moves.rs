// SPDX-License-Identifier: Apache-2.0

//! A replica follows released versions, which move values and close logs.

use crate::cluster::{key_of, shown, values};
use crate::replica::{Node, config, node, three};

#[test]
fn values_move_and_their_log_closes_without_a_visible_change() {
    let [mut a, mut released, mut c] = three();
    (0..100).for_each(|n| a.put(&format!("{n}"), "value"));
    released.pull(&a);
    c.pull(&a);
    c.changes();
    released.move_values_of(key_of(1));
    // A new node that receives the old log first does not treat the moved values as dead.
    let mut new = node(4, 4, config());
    new.pull(&released);
    released.close(a.map.me());
    c.pull(&released);
    assert_eq!(c.changes(), []);
    // The floor is stored and passed on.
    c.restart();
    new.pull(&c);
    for replica in [&c, &new] {
        assert_eq!(shown(&replica.map), shown(&a.map));
        assert_eq!(replica.map.root(), released.map.root());
    }
}

#[test]
fn a_value_does_not_return_when_a_stale_replica_moves_it() {
    let [mut a, _, mut released] = three();
    a.put("key", "value");
    released.pull(&a);
    a.remove("key");
    a.pass(60);
    released.pass(60);
    released.move_values_of(key_of(1));
    a.pull(&released);
    released.pull(&a);
    assert_eq!((a.get("key"), released.get("key")), (None, None));
    assert_eq!(a.map.root(), released.map.root());
}

#[test]
fn a_removal_in_a_closed_log_holds_on_the_replicas_that_missed_it() {
    let [mut released, mut b, mut c] = three();
    b.put("removed", "value");
    c.pull(&b);
    released.pull(&b);
    released.remove("removed");
    let log = released.map.me();
    released.pass(60);
    released.close(log);
    released.put("later", "value");
    (b.now, c.now) = (released.now, released.now);
    b.pull(&released);
    c.pull(&b);
    released.pull(&c);
    for replica in [&released, &b, &c] {
        assert_eq!(replica.get("removed"), None);
        assert_eq!(replica.map.root(), released.map.root());
    }
}

#[test]
fn a_value_that_is_stranded_in_a_closed_log_moves_on() {
    let [mut writer, mut released, mut c] = three();
    writer.put("key", "value");
    released.pull(&writer);
    let mut backup = released.clone();
    let log = released.move_values_of(key_of(1));
    c.pull(&released);
    // The released node loses the log into which it has moved the value, and closes it.
    backup.close(log);
    for _ in 0..2 {
        c.pull(&backup);
        backup.pull(&c);
    }
    assert_eq!((c.get("key"), c.map.stats().moved), (Some("value"), 1));
    assert_eq!(values(&c.map), values(&backup.map));
    assert_eq!(c.map.root(), backup.map.root());
}

/// The released node has room for 16 logs of the writer, and gets them before the first.
/// The second replica has a floor above the first log of the writer, which it never had.
fn forced_floor() -> [Node; 3] {
    let [mut writer, mut released, mut c] = three();
    c.put("removed", "value");
    released.pull(&c);
    writer.pull(&c);
    writer.put("old", "value");
    writer.remove("removed");
    let mut logs = Vec::new();
    for _ in 0..17 {
        writer.restart();
        writer.put("replaced", "value");
        logs.push(writer.map.me());
        let delta = writer.map.commit().expect("a write");
        assert_eq!(released.apply_from(&writer, delta), Ok(true));
    }
    c.pull(&writer);
    released.close(logs[0]);
    [writer, released, c]
}

#[test]
fn a_new_replica_that_sees_a_floor_before_the_log_below_it_keeps_the_values() {
    let [writer, mut released, _] = forced_floor();
    let mut late = node(4, 4, config());
    late.requests(&released);
    late.pull(&writer);
    late.pull(&released);
    released.pull(&late);
    assert_eq!([late.get("old"), released.get("old")], [Some("value"); 2]);
}

#[test]
fn values_below_the_floor_of_a_peer_do_not_count_as_copied() {
    let [_, released, mut c] = forced_floor();
    let found = c.map.compare_with(c.now, &mut c.clock, &released.map);
    assert_eq!(c.map.mark_lacked(&found), None);
}

#[test]
fn a_moved_value_stays_removed_however_often_its_upgraded_writer_restarts() {
    let [mut writer, mut upgraded, mut away] = three();
    writer.put("key", "value");
    let birth = writer.map.me();
    writer.restart();
    upgraded.pull(&writer);
    away.pull(&writer);
    upgraded.move_values_of(key_of(1));
    upgraded.close(birth);
    writer.pull(&upgraded);
    away.pull(&upgraded);
    away.restart();
    for _ in 0..20 {
        writer.restart();
        writer.put("other", "value");
    }
    upgraded.pull(&writer);
    away.pull(&upgraded);
    assert!(upgraded.remove("key"));
    upgraded.pass(200);
    away.pass(200);
    away.pull(&upgraded);
    upgraded.pull(&away);
    assert_eq!([away.get("key"), upgraded.get("key")], [None; 2]);
}

#[test]
fn a_floor_above_a_log_that_the_peer_never_had_loses_no_write() {
    let [mut writer, mut released, mut c] = forced_floor();
    for _ in 0..3 {
        c.pull(&released);
        writer.pull(&released);
        released.pull(&c);
        released.pull(&writer);
    }
    for replica in [&writer, &released, &c] {
        assert_eq!(
            (replica.get("old"), replica.get("removed")),
            (Some("value"), None)
        );
        assert_eq!(replica.map.root(), released.map.root());
    }
}

#[test]
fn a_writer_detects_that_a_peer_has_closed_its_log() {
    let [mut a, mut released, _] = three();
    a.put("key", "value");
    released.pull(&a);
    released.move_values_of(key_of(1));
    released.close(a.map.me());
    assert_eq!(a.map.poll_clash(), None);
    a.pull(&released);
    assert_eq!(a.map.poll_clash(), Some(1));
    a.map.reincarnate(2);
    a.put("key", "later");
    released.pull(&a);
    assert_eq!(released.get("key"), Some("later"));
}

/// A value moves again, after the log of its birth was closed, while a replica first fetches it. This is
/// what else has happened. The test tries every combination.
#[derive(Clone, Copy, Debug)]
struct Case {
    /// The late replica has the log of the birth, up to the operation before it.
    has_first_log: bool,
    /// The stale replica lacks the last write.
    lacks_last_write: bool,
    /// The late replica has collected a removal, so the others need a reset.
    has_collected: bool,
    /// The late replica restarts after its interrupted sync.
    restarts: bool,
    /// It then reaches no other replica for a horizon.
    stays_apart: bool,
}

fn pass(replicas: &mut [Node; 3], seconds: u64) {
    replicas.iter_mut().for_each(|node| node.pass(seconds));
}

/// Returns the writer, a stale replica with the earlier copy, and a late one with neither copy.
fn interrupt_first_sync(case: Case) -> [Node; 3] {
    let mut replicas = three();
    let [writer, _, late] = &mut replicas;
    writer.put("replaced", "value");
    if case.has_first_log {
        late.pull(writer);
    }
    writer.put("moved", "value");
    if case.has_collected {
        late.put("removed", "value");
        assert!(late.remove("removed"));
    }
    let birth = writer.map.me();
    pass(&mut replicas, 100);
    let [writer, stale, late] = &mut replicas;
    writer.move_values_of(birth.origin);
    stale.pull(writer);
    writer.close(birth);
    stale.pull(writer);
    if case.lacks_last_write {
        writer.put("last", "value");
    }
    let wants = late.requests(writer);
    writer.move_values_of(birth.origin);
    pass(&mut replicas, 1);
    let [writer, _, late] = &mut replicas;
    for want in wants {
        for delta in writer.map.answer(&want, usize::MAX) {
            assert!(late.apply_from(writer, delta).is_ok());
        }
    }
    assert_eq!(late.get("moved"), None);
    if case.restarts {
        late.restart();
    }
    if case.stays_apart {
        pass(&mut replicas, config().horizon.as_secs());
    }
    replicas
}

#[test]
fn a_value_between_two_logs_survives_whichever_replicas_sync_first() {
    const PULLS: [[usize; 2]; 6] = [[0, 1], [0, 2], [1, 0], [1, 2], [2, 0], [2, 1]];
    for bits in 0..32 {
        let case = Case {
            has_first_log: bits & 1 != 0,
            lacks_last_write: bits & 2 != 0,
            has_collected: bits & 4 != 0,
            restarts: bits & 8 != 0,
            stays_apart: bits & 16 != 0,
        };
        let start = interrupt_first_sync(case);
        for number in 0..6 * 6 {
            let order = [PULLS[number / 6], PULLS[number % 6]];
            let mut replicas = start.clone();
            for pulls in [&order[..], &PULLS, &PULLS, &PULLS] {
                for pull in pulls {
                    let [to, from] = replicas.get_disjoint_mut(*pull).expect("two replicas");
                    to.pull(from);
                }
                pass(&mut replicas, config().horizon.as_secs() / 2);
            }
            for replica in &replicas {
                assert_eq!(replica.get("moved"), Some("value"), "{case:?} {order:?}");
                assert_eq!(
                    replica.map.root(),
                    replicas[0].map.root(),
                    "{case:?} {order:?}"
                );
            }
        }
    }
}
