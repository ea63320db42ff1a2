// SPDX-License-Identifier: Apache-2.0

//! The limits on remembered removals, and what happens beyond them.

use std::time::Duration;

use barrel_ormap::map::{Config, PutError};
use barrel_ormap::{Clock, LwwMap, Now};
use proptest::prelude::*;

use crate::cluster::{Cluster, NODES, START, Step, key_of, schedules};
use crate::schedules::{check_beyond_horizon, long_config, long_partitions};

fn at(ms: u64) -> Now {
    Now {
        mono: Duration::from_millis(ms),
        wall_ms: START + ms,
        micros: 0,
    }
}

fn map(config: Config) -> (LwwMap, Clock) {
    (LwwMap::new(key_of(0), 1, config), Clock::default())
}

#[test]
fn removals_do_not_count_against_the_limits_on_values() {
    let (mut map, mut clock) = map(Config {
        max_entries: 3,
        max_bytes: 60,
        ..Config::default()
    });
    for key in 0..2000_u64 {
        let (now, key) = (at(key), key.to_be_bytes());
        assert_eq!(map.put(now, &mut clock, &key, b"value"), Ok(()));
        assert!(map.remove(now, &mut clock, &key));
    }
    let stats = map.stats();
    assert_eq!((stats.entries, stats.removals, stats.shed), (2000, 2000, 0));
    assert_eq!(stats.removal_bytes, 2000 * 8);
    for key in 0..3_u8 {
        assert_eq!(map.put(at(2000), &mut clock, &[key], b"value"), Ok(()));
    }
    let full = map.put(at(2000), &mut clock, &[3], b"value");
    assert_eq!(full, Err(PutError::Full));
    map.check();
}

/// Peers restart their resets when the epoch changes, so it must not change with each forgotten
/// removal.
#[test]
fn excess_removals_are_forgotten_oldest_first_and_the_epoch_changes_rarely() {
    let (mut map, mut clock) = map(Config {
        max_removals: 1600,
        ..Config::default()
    });
    let mut epochs = Vec::new();
    for number in 0..8000_u64 {
        // One of a hundred recurring keys, and one unique key.
        for key in [number % 100, 1000 + number] {
            let key = key.to_be_bytes();
            map.put(at(number), &mut clock, &key, b"value")
                .expect("room");
            assert!(map.remove(at(number), &mut clock, &key));
        }
        let stats = map.stats();
        assert!(stats.removals <= 1600, "{stats:?}");
        let delta = map.commit().expect("writes");
        epochs.push(delta.collected.epoch);
        assert!(delta.collected.upto <= 4 * number);
    }
    epochs.dedup();
    assert!((100..200).contains(&epochs.len()), "{}", epochs.len());
    let stats = map.stats();
    assert_eq!(stats.shed as usize, 16_000 - stats.removals);
    map.check();
}

#[test]
fn a_value_does_not_return_after_its_removal_was_forgotten() {
    let mut cluster = Cluster::new(Config {
        max_removals: 16,
        ..Config::default()
    });
    for round in 0..4 {
        cluster.fill(0, 200);
        (1..NODES).for_each(|node| cluster.pull(node, 0, usize::MAX));
        cluster.run(&Step::Split(0b0010));
        cluster.clear(round % NODES, 200);
        cluster.settle();
        assert_eq!(cluster.disagreement(), None);
        assert_eq!(cluster.nodes[1].map.iter().count(), 0, "round {round}");
    }
}

fn few_removals() -> Config {
    Config {
        max_removals: 3,
        ..long_config()
    }
}

fn assert_removals_hold(steps: &[Step]) {
    for config in [long_config(), few_removals()] {
        assert_eq!(check_beyond_horizon(steps, config), Ok(()), "{steps:?}");
    }
}

/// Node 0 gives two values the same stamp and removes the second, which node 2 then moves.
#[test]
fn a_removed_value_is_not_mistaken_for_another_with_the_same_stamp() {
    use Step::{Move, Pass, Put, Remove, Sync, Unplug};
    assert_removals_hold(&[
        Put(0, 2),
        Unplug(0),
        Put(0, 2),
        Sync(2, 0),
        Move(2, 0),
        Remove(0, 2),
        Pass(120_000),
    ]);
}

/// Node 0 removes a value of node 3 and collects the removal.
const COLLECTED: [Step; 4] = [
    Step::Put(3, 7),
    Step::Sync(0, 3),
    Step::Remove(0, 7),
    Step::Pass(60_000),
];

/// Node 3 applies only the log with the collected removal, and then reads the value from its disk.
#[test]
fn a_value_from_the_disk_does_not_return_after_a_partial_sync() {
    use Step::{Pass, Plug, Pull, Restart, Unplug};
    let endings: [&[Step]; 5] = [
        &[Plug(3)],
        &[Plug(3), Restart(3)],
        &[Plug(3), Pass(60_000)],
        &[Pass(60_000), Plug(3)],
        &[Plug(3), Restart(3), Pass(60_000)],
    ];
    for ending in endings {
        assert_removals_hold(&[&COLLECTED[..], &[Unplug(3), Pull(3, 0, 1)], ending].concat());
    }
}

/// Node 2 applies only the log with the collected removal, and then gets the value from node 3.
#[test]
fn a_value_from_a_third_node_does_not_return_after_a_partial_sync() {
    use Step::{Flush, Pass, Pull, Restart, Sync};
    let endings: [&[Step]; 5] = [
        &[Sync(2, 3)],
        &[Sync(2, 3), Flush(2), Restart(2)],
        &[Flush(2), Restart(2), Sync(2, 3)],
        &[Sync(2, 3), Pass(60_000)],
        &[Pass(60_000), Sync(2, 3)],
    ];
    for ending in endings {
        assert_removals_hold(&[&COLLECTED[..], &[Pull(2, 0, 1)], ending].concat());
    }
}

/// Node 0 meets node 2 again after the horizon. No audit compares them, because node 0 is ahead.
#[test]
fn a_value_does_not_return_through_a_replica_that_is_ahead() {
    use Step::{Pass, Pull, Put, Remove, Sync};
    assert_removals_hold(&[
        Put(1, 4),
        Sync(2, 1),
        Remove(2, 4),
        Put(1, 5),
        Pass(60_000),
        Pull(0, 2, 1),
        Pass(60_000),
    ]);
}

/// Node 0 forgets a removal early, so the value is still young when node 2 gets it from node 3.
#[test]
fn a_young_value_does_not_return_after_a_partial_sync() {
    use Step::{Pull, Put, Remove, Sync};
    let mut steps = vec![Put(3, 7), Sync(0, 3), Remove(0, 7)];
    steps.extend((0..3).flat_map(|key| [Put(0, key), Remove(0, key)]));
    steps.extend([Pull(2, 0, 1), Sync(2, 3), Put(2, 5), Sync(2, 0)]);
    assert_removals_hold(&steps);
}

/// Node 0 confirms the value to node 2 under epoch 0, and learns of its removal afterwards.
#[test]
fn a_confirmation_under_epoch_zero_does_not_count_for_a_later_epoch() {
    use Step::{Deliver, Heal, Lose, Pass, Pull, Put, Remove, Restart, Split, Sync};
    assert_removals_hold(&[
        Put(0, 0),
        Put(0, 3),
        Deliver(0),
        Put(0, 0),
        Put(0, 0),
        Put(2, 0),
        Deliver(3_016_218_749_208_563_113),
        Remove(0, 0),
        Deliver(17_156_800_906_934_057_758),
        Put(2, 5),
        Deliver(99_081_633_629_377_111),
        Deliver(15_566_260_363_833_565_145),
        Split(9),
        Put(2, 0),
        Lose(214_595_771_622_840),
        Put(1, 4),
        Deliver(178_086_038_464_192_858),
        Put(0, 5),
        Lose(1_728_250_042_112),
        Put(0, 5),
        Deliver(211_138),
        Put(2, 0),
        Put(2, 7),
        Deliver(1_678_843_180_455_634_645),
        Put(0, 6),
        Split(58),
        Sync(3, 1),
        Remove(3, 4),
        Pass(60_000),
        Heal,
        Pull(2, 0, 5),
        Sync(3, 0),
        Restart(0),
    ]);
}

/// Node 0 confirms the value to node 2, and restarts without it. In the same millisecond it then
/// takes over the collected removal.
#[test]
fn a_confirmation_does_not_count_after_a_restart_of_the_peer() {
    use Step::{Pass, Put, Remove, Restart, Sync};
    assert_removals_hold(&[
        Put(1, 1),
        Sync(2, 1),
        Remove(1, 1),
        Put(0, 2),
        Remove(0, 2),
        Sync(0, 2),
        Put(2, 3),
        Pass(60_000),
        Sync(2, 0),
        Restart(0),
    ]);
}

/// Node 3 takes the collected removal from node 2, which never learned what it removed.
#[test]
#[ignore = "fails: the third exception in the documentation of `map`"]
fn a_value_does_not_return_through_a_replica_that_never_caught_up() {
    use Step::{Pass, Pull, Sync};
    assert_removals_hold(&[&COLLECTED[..], &[Pull(2, 0, 1), Pass(60_000), Sync(3, 2)]].concat());
}

proptest! {
    #![proptest_config(schedules())]

    #[test]
    fn removals_may_be_forgotten_early(steps in long_partitions()) {
        prop_assert_eq!(check_beyond_horizon(&steps, few_removals()), Ok(()));
    }
}
