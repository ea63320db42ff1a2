// SPDX-License-Identifier: Apache-2.0

//! A writer that restarts often. Each incarnation leaves a log on every replica.

use barrel_ormap::LwwMap;
use barrel_ormap::map::Config;

use crate::cluster::{key_of, shown};
use crate::replica::{Node, config, node, three};

/// The hard limit of logs for one writer under [`few_logs`].
const HARD_LIMIT: usize = 32;

fn few_logs() -> Config {
    Config {
        max_logs_per_origin: 2,
        ..config()
    }
}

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
fn a_writer_that_restarts_often_keeps_few_logs() {
    let [_, mut b, mut c] = three();
    for inc in 10..60 {
        let mut a = node(1, inc, config());
        a.pull(&b);
        a.put(&format!("{inc}"), "value");
        a.pass(1);
        b.pull(&a);
        a.pull(&b);
        b.pull(&a);
        assert!(
            b.map.stats().logs <= config().max_logs_per_origin,
            "{:?}",
            b.map.stats()
        );
    }
    assert_eq!(shown(&b.map).len(), 50);
    c.pull(&b);
    assert_eq!((shown(&c.map), c.map.root()), (shown(&b.map), b.map.root()));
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
fn surplus_logs_are_closed_after_their_removals_expire() {
    let [_, mut b, mut c] = three();
    restart_beside(&mut b);
    b.pass(61);
    c.pull(&b);
    let mut writer = node(1, 50, config());
    writer.now = b.now;
    writer.pull(&b);
    b.pull(&writer);
    assert_eq!(b.map.stats().logs, 40, "other replicas may still need them");
    // The writer moves values, and its own new log makes one more log a surplus one.
    for _ in 0..2 {
        writer.pass(config().close_after.as_secs());
        b.pull(&writer);
        writer.pull(&b);
    }
    b.pull(&writer);
    c.pull(&b);
    assert_eq!(b.map.stats().logs, config().max_logs_per_origin);
    assert_eq!(shown(&c.map).len(), 40);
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
    let mut peers = [2, 3].map(|number| node(number, 1, few_logs()));
    for inc in 10..110 {
        let mut writer = node(1, inc, few_logs());
        write_and_remove(&mut writer);
        let delta = writer.map.commit().expect("writes");
        for peer in &mut peers {
            assert_eq!(peer.apply_from(&writer, delta.clone()), Ok(true));
            // One more log holds the values that the peer has moved.
            assert!(peer.map.stats().logs <= 2 * (HARD_LIMIT + 1) + 1);
        }
    }
    let [mut b, mut c] = peers;
    b.pull(&c);
    c.pull(&b);
    let mut writer = node(1, 110, few_logs());
    writer.pull(&b);
    for replica in [&b, &c, &writer] {
        assert_eq!(shown(&replica.map).len(), 100);
        assert_eq!(replica.map.root(), b.map.root());
    }
}

#[test]
fn a_writer_that_restarts_alone_delivers_every_value_later() {
    let mut a = node(1, 1, few_logs());
    for inc in 10..110 {
        a.map = LwwMap::restore(key_of(1), inc, few_logs(), a.now, a.map.snapshot()).unwrap();
        write_and_remove(&mut a);
        assert!(a.map.stats().logs <= HARD_LIMIT + 1);
    }
    let mut b = node(2, 1, few_logs());
    b.pull(&a);
    a.pull(&b);
    assert_eq!(shown(&b.map).len(), 100);
    assert_eq!((shown(&a.map), a.map.root()), (shown(&b.map), b.map.root()));
}

/// The peers lack the end of the writer's first log, and agree with each other. They receive the
/// broadcasts of `received` later incarnations. The writer moves old values if it `lives` a second.
fn check_unsent_write(config: &Config, restarts: usize, received: usize, lives: bool) {
    let [mut a, mut b, mut c] = [1, 2, 3].map(|number| node(number, 1, config.clone()));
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
        if lives {
            a.pass(1);
            (b.now, c.now) = (a.now, a.now);
        }
    }
    for _ in 0..3 {
        c.pull(&b);
        b.pull(&c);
        b.pass(config.close_after.as_secs());
        c.pass(config.close_after.as_secs());
    }
    a.now = b.now;
    for _ in 0..3 {
        for peer in [&mut b, &mut c] {
            a.pull(peer);
            peer.pull(&a);
        }
    }
    let case = format!("{restarts} restarts, {received} received, lives: {lives}");
    for replica in [&a, &b, &c] {
        assert_eq!(shown(&replica.map).len(), restarts + 2, "{case}");
        assert_eq!(replica.map.root(), a.map.root(), "{case}");
    }
}

#[test]
fn replicas_that_lack_the_end_of_an_old_log_do_not_discard_it() {
    for lives in [false, true] {
        check_unsent_write(&config(), 20, 20, lives);
        for (restarts, received) in [(3, 3), (60, 60), (100, 0), (100, 3), (100, 30), (100, 32)] {
            check_unsent_write(&few_logs(), restarts, received, lives);
        }
    }
}
