// SPDX-License-Identifier: Apache-2.0

//! Properties of the map on random schedules.

use std::collections::BTreeSet;
use std::time::Duration;

use barrel_ormap::map::Config;
use proptest::prelude::*;

use crate::cluster::{Cluster, NODES, Step, schedules, shown_write, values};

const HORIZON: Duration = Duration::from_secs(60);

fn node() -> impl Strategy<Value = usize> {
    0..NODES
}

fn write() -> impl Strategy<Value = Step> {
    prop_oneof![
        9 => (node(), any::<u8>()).prop_map(|(node, key)| Step::Put(node, key)),
        1 => (node(), any::<u8>()).prop_map(|(node, key)| Step::Erase(node, key)),
        3 => (node(), any::<u8>()).prop_map(|(node, key)| Step::Remove(node, key)),
    ]
}

fn network() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => any::<usize>().prop_map(Step::Deliver),
        1 => any::<usize>().prop_map(Step::Duplicate),
        2 => any::<usize>().prop_map(Step::Lose),
        2 => (node(), node()).prop_map(|(to, from)| Step::Sync(to, from)),
        1 => any::<u8>().prop_map(Step::Split),
        1 => Just(Step::Heal),
        1 => (0u64..2_000).prop_map(Step::Pass),
    ]
}

/// Schedules in which nodes restart from their disks.
fn durable() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        8 => write(),
        12 => network(),
        2 => (node(), node(), 0..6usize).prop_map(|(to, from, n)| Step::Pull(to, from, n)),
        1 => (node(), -3_600_000i64..3_600_000).prop_map(|(node, by)| Step::Skew(node, by)),
        1 => (node(), -400i64..400).prop_map(|(node, by)| Step::Skew(node, by)),
        3 => node().prop_map(Step::Flush),
        2 => node().prop_map(Step::Restart),
        1 => node().prop_map(Step::Reincarnate),
    ];
    prop::collection::vec(step, 1..80)
}

/// Schedules in which disks are temporarily unreadable.
fn unplugged() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        8 => write(),
        12 => network(),
        1 => (node(), -400i64..400).prop_map(|(node, by)| Step::Skew(node, by)),
        3 => node().prop_map(Step::Flush),
        1 => node().prop_map(Step::Restart),
        2 => node().prop_map(Step::Unplug),
        1 => node().prop_map(Step::Plug),
    ];
    prop::collection::vec(step, 1..80)
}

/// Schedules in which nodes have no disk.
fn volatile() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        8 => write(),
        12 => network(),
        1 => (node(), -400i64..400).prop_map(|(node, by)| Step::Skew(node, by)),
        2 => (node(), node(), 0..6usize).prop_map(|(to, from, n)| Step::Pull(to, from, n)),
        1 => node().prop_map(Step::Forget),
        1 => node().prop_map(Step::Reincarnate),
    ];
    prop::collection::vec(step, 1..80)
}

/// Schedules in which partitions outlast the horizon and values are moved.
pub(crate) fn long_partitions() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        8 => write(),
        12 => network(),
        2 => (0u64..90_000).prop_map(Step::Pass),
        1 => any::<u8>().prop_map(Step::Split),
        1 => (node(), node(), 0..6usize).prop_map(|(to, from, n)| Step::Pull(to, from, n)),
        1 => (node(), 0..2 * NODES).prop_map(|(node, other)| Step::Move(node, other)),
        1 => node().prop_map(Step::Flush),
        1 => node().prop_map(Step::Restart),
        1 => node().prop_map(Step::Unplug),
        1 => node().prop_map(Step::Plug),
    ];
    prop::collection::vec(step, 1..100)
}

fn config() -> Config {
    Config {
        persist: true,
        ..Config::default()
    }
}

pub(crate) fn long_config() -> Config {
    Config {
        horizon: HORIZON,
        ..config()
    }
}

fn run(steps: &[Step], config: Config) -> Cluster {
    let mut cluster = Cluster::new(config);
    for step in steps {
        cluster.run(step);
    }
    // Correct the clocks, converge, and activate parked entries that are due.
    cluster.settle();
    cluster.run(&Step::Pass(1));
    cluster
}

/// Checks that each key has its last acknowledged write, and that no removed value returns.
fn check_last_write_wins(steps: &[Step]) -> Result<(), String> {
    let mut cluster = run(steps, config());
    // With skews of an hour, parked values need up to that long. Advance time in steps.
    cluster.nodes.iter_mut().for_each(|node| {
        node.map.check();
    });
    for _ in 0..3 {
        cluster.run(&Step::Pass(3_600_000 / 2 - 1_000));
        if cluster
            .nodes
            .iter()
            .all(|node| node.map.stats().parked == 0)
        {
            break;
        }
    }
    cluster.settle();
    let violation = cluster.disagreement().or_else(|| cluster.wrong_winner());
    violation.map_or(Ok(()), Err)
}

/// Checks the guarantees that hold beyond the horizon: the replicas agree, no value is lost unless
/// it was removed, and a value that a removal observed does not return.
pub(crate) fn check_beyond_horizon(steps: &[Step], config: Config) -> Result<(), String> {
    let mut durable_steps: Vec<Step> = Vec::new();
    let mut unplugged = BTreeSet::new();
    for step in steps {
        // Skip restarts of a node whose disk is unreadable: they would lose its writes.
        let ends = match step {
            Step::Restart(node) => unplugged.contains(node),
            Step::Unplug(node) => !unplugged.insert(*node),
            Step::Plug(node) => !unplugged.remove(node),
            _ => false,
        };
        if ends {
            continue;
        }
        durable_steps.push(step.clone());
        // Every write is durable at once, so that every write counts.
        if let Step::Put(node, _) | Step::Remove(node, _) | Step::Erase(node, _) = step {
            durable_steps.push(Step::Flush(*node));
        }
    }
    let mut cluster = run(&durable_steps, config);
    // Each restart puts a node's clock up to a second ahead.
    cluster.run(&Step::Pass(1_000 * steps.len() as u64));
    cluster.settle();
    if cluster.disagreement().is_some() {
        // A replica that relied on a partly caught-up peer stays unsure for one horizon.
        cluster.run(&Step::Pass(HORIZON.as_millis() as u64));
        cluster.settle();
    }
    if let Some(violation) = cluster.disagreement() {
        return Err(violation);
    }
    let map = &cluster.nodes[0].map;
    for write in &cluster.writes {
        let own = cluster.writes.iter().filter(|other| other.key == write.key);
        let shown = map.get(&write.key);
        if shown.is_some() && shown == Some(&write.value) {
            let this = Some((write.stamp, write.value.clone()));
            let removed = own.clone().find(|other| other.removed == this);
            // A write that `rejoin` has repeated also exists under its first stamp. That copy was
            // replaced and not removed, so the horizon does not cover it.
            if let Some(removed) = removed.filter(|_| shown_write(map, &write.key) >= this) {
                return Err(format!("{write:?} is back after {removed:?}"));
            }
        }
        let alone = own.clone().count() == 1;
        if alone && !write.value.is_empty() && shown != Some(&write.value) {
            return Err(format!("{write:?} is lost: {shown:?}"));
        }
        // A key that was never removed has a value with the greatest stamp. A writer that restarts
        // without its disk can use that stamp twice, and the map promises no order between the two.
        let never = own.clone().all(|other| !other.value.is_empty());
        let last = own.clone().max_by_key(|other| other.stamp);
        let mut latest = own.filter(|other| Some(other.stamp) == last.map(|last| last.stamp));
        if never && !latest.any(|other| shown == Some(&other.value)) {
            return Err(format!("{shown:?} instead of {last:?}"));
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(schedules())]

    #[test]
    fn no_acknowledged_write_is_lost_and_none_comes_back(steps in durable()) {
        prop_assert_eq!(check_last_write_wins(&steps), Ok(()));
    }

    #[test]
    fn no_acknowledged_write_is_lost_when_disks_are_read_late(steps in unplugged()) {
        prop_assert_eq!(check_last_write_wins(&steps), Ok(()));
    }

    #[test]
    fn a_value_that_any_node_holds_survives_restarts_without_a_disk(steps in volatile()) {
        prop_assert_eq!(check_last_write_wins(&steps), Ok(()));
    }

    #[test]
    fn resets_keep_removals_effective_beyond_the_horizon(steps in long_partitions()) {
        prop_assert_eq!(check_beyond_horizon(&steps, long_config()), Ok(()));
    }

    #[test]
    fn equal_roots_mean_equal_values(steps in durable()) {
        let mut cluster = Cluster::new(config());
        for step in &steps {
            cluster.run(step);
            for a in &cluster.nodes {
                for b in &cluster.nodes {
                    if a.map.root() == b.map.root() {
                        prop_assert_eq!(values(&a.map), values(&b.map));
                    }
                }
            }
        }
    }
}

#[cfg(feature = "mutants")]
mod mutants {
    use super::*;
    use barrel_base::Mutant;
    use proptest::strategy::ValueTree;
    use proptest::test_runner::TestRunner;

    /// Returns true if the property fails on one of 2,000 schedules.
    fn is_detected(
        steps: impl Strategy<Value = Vec<Step>>,
        property: impl Fn(&[Step]) -> Result<(), String>,
    ) -> bool {
        let mut runner = TestRunner::deterministic();
        (0..2_000).any(|_| {
            let steps = steps.new_tree(&mut runner).map(|tree| tree.current());
            steps.is_ok_and(|steps| property(&steps).is_err())
        })
    }

    #[test]
    fn a_map_without_resets_is_detected() {
        let _mutant = Mutant::enable("NoReset");
        assert!(is_detected(
            long_partitions(),
            |steps| check_beyond_horizon(steps, long_config())
        ));
    }

    #[test]
    fn a_map_that_drops_the_values_of_a_restarted_writer_is_detected() {
        let _mutant = Mutant::enable("NoSealedLog");
        assert!(is_detected(durable(), check_last_write_wins));
    }

    #[test]
    fn a_map_that_claims_too_much_is_detected() {
        let _mutant = Mutant::enable("ClaimTooMuch");
        assert!(is_detected(durable(), check_last_write_wins));
    }
}

/// An operation that is marked dead is applied before the operations below it.
#[test]
fn a_log_is_restorable_after_a_dead_operation_was_applied() {
    use Step::{Deliver, Duplicate, Move, Pass, Pull, Put, Remove, Restart, Sync};
    let steps = [
        Put(1, 103),
        Pull(3, 1, 1),
        Put(3, 33),
        Remove(3, 71),
        Remove(0, 0),
        Put(1, 74),
        Deliver(11_833_401_064_394_157_671),
        Duplicate(16_321_672_263_041_100_995),
        Deliver(180_798_439_293_780_704),
        Put(0, 0),
        Put(0, 0),
        Move(3, 1),
        Pass(38_363),
        Pass(81_637),
        Deliver(890_315_279_180_482_783),
        Put(0, 0),
        Sync(2, 0),
        Put(0, 0),
        Put(0, 0),
        Remove(2, 0),
        Restart(2),
    ];
    assert_eq!(check_beyond_horizon(&steps, long_config()), Ok(()));
}

/// Node 0 fetches its old value from node 2 and moves it, while its disk has the later write.
#[test]
fn a_moved_value_does_not_override_a_later_write_on_the_disk() {
    use Step::{Move, Pass, Put, Remove, Sync, Unplug};
    for later in [Put(0, 2), Remove(0, 2)] {
        let steps = [
            Put(0, 2),
            Sync(2, 0),
            Move(2, 0),
            later,
            Unplug(0),
            Pass(60_000),
            Sync(0, 2),
            Move(0, NODES + 2),
            Pass(60_000),
        ];
        assert_eq!(check_beyond_horizon(&steps, long_config()), Ok(()));
    }
}

/// Node 2 gives two values the same stamp, and node 3 moves the first.
#[test]
fn replicas_agree_on_one_of_two_values_with_the_same_stamp() {
    use Step::{Move, Pass, Put, Sync, Unplug};
    let steps = [
        Put(2, 6),
        Sync(3, 2),
        Move(3, 2),
        Unplug(2),
        Put(2, 6),
        Pass(120_000),
        Sync(2, 3),
    ];
    assert_eq!(check_beyond_horizon(&steps, long_config()), Ok(()));
}

/// Node 3 has a value, and has parked the write that ends it. Its peers have forgotten that write, so
/// a reset drops it. The value must go too, whichever of the two logs is confirmed first.
#[test]
fn a_value_does_not_outlive_the_parked_write_that_a_reset_drops() {
    use Step::{Flush, Move, Pass, Put, Remove, Restart, Skew, Sync};
    let mut failures = Vec::new();
    for (writer, ender) in [(0, 0), (0, 1), (1, 0)] {
        for ending in [Remove(ender, 7), Put(ender, 7)] {
            let plain = vec![Sync(3, writer)];
            let moved = vec![Sync(3, writer), Move(3, writer)];
            let parked = vec![Skew(3, -20_000), Sync(3, writer)];
            for hold_value in [plain, moved, parked] {
                let write_value = vec![Put(writer, 7), Sync(ender, writer)];
                let park_ending = vec![
                    Pass(5_000),
                    ending.clone(),
                    Skew(3, -5_000),
                    Sync(3, ender),
                    Flush(3),
                ];
                let forget_ending = vec![
                    Remove(ender, 7),
                    // A removal that node 3 misses, so that it needs a reset.
                    Put(ender, 1),
                    Remove(ender, 1),
                    Sync(writer, ender),
                    Pass(60_000),
                    Restart(3),
                    // Only a log with a value is confirmed.
                    Put(ender, 0),
                    Sync(writer, ender),
                ];
                let steps = [write_value, hold_value, park_ending, forget_ending].concat();
                if let Err(violation) = check_key_stays_removed(&steps, 7) {
                    failures.push(format!("{steps:?}: {violation}"));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

fn check_key_stays_removed(steps: &[Step], key: u8) -> Result<(), String> {
    let cluster = run(steps, long_config());
    if let Some(violation) = cluster.disagreement() {
        return Err(violation);
    }
    match cluster.nodes[0].map.get(&[key]) {
        Some(value) => Err(format!("{value:?} is back")),
        None => Ok(()),
    }
}
