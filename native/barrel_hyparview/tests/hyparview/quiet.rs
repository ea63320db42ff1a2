// SPDX-License-Identifier: Apache-2.0

//! The overlay while nothing changes.

use std::time::Duration;

use crate::net::Net;
use barrel_hyparview::{Config, Stats};

fn quiet(size: u32, config: &Config, seed: u64) -> Net {
    let mut net = Net::joined(size, config, seed, Duration::from_millis(100));
    net.set_cluster_size();
    net.cycles(60);
    net
}

/// Runs for `cycles`, and returns by how much a counter has grown on each node.
fn growth(net: &mut Net, cycles: u32, counter: fn(&Stats) -> u64) -> Vec<u64> {
    let read = |net: &Net, id| counter(net.node(id).stats());
    let before: Vec<_> = net.living().map(|id| (id, read(net, id))).collect();
    net.cycles(cycles);
    let grown = |(id, count)| read(net, id) - count;
    before.into_iter().map(grown).collect()
}

#[test]
fn no_node_dials_often_even_if_a_slot_stays_free() {
    for size in [9, 12, 13, 51] {
        let mut net = quiet(size, &Config::default(), 1);
        // The dials of each node, and the fewest neighbours that it has had.
        let mut totals = vec![(0, usize::MAX); size as usize];
        for _ in 0..360 {
            let dials = growth(&mut net, 1, |stats| {
                stats.shuffles + stats.probes + stats.requests
            });
            for ((id, new), (count, fewest)) in net.living().zip(dials).zip(&mut totals) {
                *count += new;
                *fewest = net.node(id).active().count().min(*fewest);
            }
        }
        for (id, (count, fewest)) in net.living().zip(totals) {
            // An hour has about twelve full periods, in which a free slot costs several requests.
            let most = match fewest {
                5 => 35,
                3 | 4 => 160,
                _ => 250,
            };
            assert!((1..most).contains(&count), "{id} of {size}: {count}");
        }
    }
}

#[test]
fn a_fixed_period_keeps_its_pace() {
    let config = Config {
        slowdown: 1,
        ..Config::default()
    };
    let mut net = quiet(12, &config, 1);
    assert_eq!(growth(&mut net, 30, |stats| stats.shuffles), [30; 12]);
}

#[test]
fn a_change_of_the_cluster_size_restores_the_pace() {
    let mut net = quiet(30, &Config::default(), 1);
    net.kill(4);
    net.set_cluster_size();
    let shuffles = growth(&mut net, 2, |stats| stats.shuffles);
    assert!(shuffles.iter().all(|count| *count >= 2), "{shuffles:?}");
}

#[test]
fn the_component_keeps_its_id_without_shuffles() {
    let mut net = quiet(200, &Config::default(), 1);
    let merges = growth(&mut net, 100, |stats| stats.merges);
    assert_eq!(merges.iter().sum::<u64>(), 0);
    for id in net.living() {
        assert_eq!(net.node(id).component().map(|one| one.min), Some(0));
    }
}

#[test]
fn a_peer_that_stays_dead_is_rarely_probed() {
    let mut net = quiet(12, &Config::default(), 1);
    net.kill(4);
    net.set_cluster_size();
    net.cycles(60);
    let probes = growth(&mut net, 360, |stats| stats.probes);
    assert!(probes.iter().all(|count| *count < 15), "{probes:?}");
}

#[test]
fn the_sides_of_a_long_partition_merge_at_once() {
    for seed in 1..=10 {
        let mut net = quiet(20, &Config::default(), seed);
        net.partition(50);
        net.cycles(360);
        net.heal();
        net.cycles(2);
        assert!(net.largest_component() >= 100.0, "seed {seed}");
    }
}

/// Evictions can leave four nodes whose views are full with each other.
#[test]
fn an_overlay_that_splits_without_a_failure_merges_again() {
    let config = Config {
        active_size: Some(3),
        ..Config::default()
    };
    let mut splits = 0;
    for seed in 0..1500 {
        let size = 6 + seed % 3;
        let mut net = Net::joined(size, &config, seed.into(), Duration::from_millis(100));
        net.set_cluster_size();
        net.settle();
        if net.largest_component() < 100.0 {
            splits += 1;
            let is_merged = (0..7).any(|_| {
                net.cycles(1);
                net.largest_component() >= 100.0
            });
            assert!(is_merged, "seed {seed}");
        }
    }
    assert!(splits > 0, "no seed splits the overlay");
}
