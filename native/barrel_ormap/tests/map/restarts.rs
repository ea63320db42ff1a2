// SPDX-License-Identifier: Apache-2.0

//! A writer that restarts often. Each incarnation leaves a log on every replica.

use barrel_ormap::LwwMap;

use crate::cluster::{key_of, shown};
use crate::replica::{Node, config, node, three};

/// Writes a key that stays, and leaves a removal in the writer's log.
fn write_and_remove(writer: &mut Node) {
    let inc = writer.map.me().inc;
    writer.put(&format!("{inc}"), "value");
    writer.put(&format!("lock {inc}"), "held");
    assert!(writer.remove(&format!("lock {inc}")));
}

/// Restarts node 1 forty times, well within the horizon.
fn restart_beside(peer: &mut Node) {
    for inc in 10..50 {
        let mut writer = node(1, inc, config());
        writer.pull(peer);
        write_and_remove(&mut writer);
        writer.pass(1);
        peer.pull(&writer);
        assert_eq!(shown(&peer.map), shown(&writer.map), "incarnation {inc}");
    }
}

#[test]
fn logs_with_removals_do_not_block_later_incarnations() {
    let [_, mut b, mut c] = three();
    restart_beside(&mut b);
    assert_eq!(shown(&b.map).len(), 40);
    assert_eq!((b.map.stats().removals, b.map.stats().shed), (40, 0));
    c.pull(&b);
    assert_eq!((shown(&c.map), c.map.root()), (shown(&b.map), b.map.root()));
}

#[test]
fn a_write_that_only_reached_the_disk_survives_many_restarts() {
    let [_, mut b, _] = three();
    restart_beside(&mut b);
    let mut a = node(1, 50, config());
    a.put("replaced", "old");
    b.pull(&a);
    b.put("replaced", "new");
    a.put("unsent", "value");
    a.map = LwwMap::restore(key_of(1), 51, config(), a.now, a.map.snapshot()).unwrap();
    a.put("first", "value");
    let delta = a.map.commit().expect("a write");
    assert_eq!(b.apply_from(&a, delta), Ok(true));
    b.pull(&a);
    assert_eq!(b.get("unsent"), Some("value"));
}

#[test]
fn a_writer_that_crashes_before_each_sync_loses_no_value() {
    let mut peers = [2, 3].map(|number| node(number, 1, config()));
    for inc in 10..610 {
        let mut writer = node(1, inc, config());
        write_and_remove(&mut writer);
        let delta = writer.map.commit().expect("writes");
        for peer in &mut peers {
            assert_eq!(peer.apply_from(&writer, delta.clone()), Ok(true));
        }
    }
    let [mut b, mut c] = peers;
    b.pull(&c);
    c.pull(&b);
    let mut writer = node(1, 610, config());
    writer.pull(&b);
    for replica in [&b, &c, &writer] {
        assert_eq!(shown(&replica.map).len(), 600);
        assert_eq!(replica.map.root(), b.map.root());
    }
}

#[test]
fn a_writer_that_restarts_alone_delivers_every_value_later() {
    let mut a = node(1, 1, config());
    for inc in 10..610 {
        a.map = LwwMap::restore(key_of(1), inc, config(), a.now, a.map.snapshot()).unwrap();
        write_and_remove(&mut a);
    }
    let mut b = node(2, 1, config());
    b.pull(&a);
    a.pull(&b);
    assert_eq!(shown(&b.map).len(), 600);
    assert_eq!((shown(&a.map), a.map.root()), (shown(&b.map), b.map.root()));
}

/// The peers lack the end of the writer's first log, and agree with each other. They receive the
/// broadcasts of `received` later incarnations.
fn check_unsent_write(restarts: usize, received: usize) {
    let [mut a, mut b, mut c] = [1, 2, 3].map(|number| node(number, 1, config()));
    a.put("replaced", "old");
    b.pull(&a);
    b.put("replaced", "new");
    a.put("unsent", "value");
    for restart in 0..restarts {
        a.restart();
        a.put(&format!("{restart}"), "value");
        if restart < received {
            let delta = a.map.commit().expect("a write");
            assert_eq!(b.apply_from(&a, delta), Ok(true));
        }
    }
    for _ in 0..3 {
        c.pull(&b);
        b.pull(&c);
        b.pass(config().horizon.as_secs());
        c.pass(config().horizon.as_secs());
    }
    a.now = b.now;
    for _ in 0..3 {
        for peer in [&mut b, &mut c] {
            a.pull(peer);
            peer.pull(&a);
        }
    }
    let case = format!("{restarts} restarts, {received} received");
    for replica in [&a, &b, &c] {
        assert_eq!(shown(&replica.map).len(), restarts + 2, "{case}");
        assert_eq!(replica.map.root(), a.map.root(), "{case}");
    }
}

#[test]
fn replicas_that_lack_the_end_of_an_old_log_do_not_discard_it() {
    for (restarts, received) in [(3, 3), (20, 20), (600, 0), (600, 30), (600, 600)] {
        check_unsent_write(restarts, received);
    }
}
