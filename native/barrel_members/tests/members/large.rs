// SPDX-License-Identifier: Apache-2.0

//! Detection times and false positives in a simulated cluster of 1,000 members.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::net::{Id, Net, millis};
use barrel_members::{Config, DownReason};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

const NODES: u32 = 1_000;
const SEEDS: [u64; 3] = [1, 2, 3];

/// Five neighbours each, like the overlay: two rings and one set of pairs, at random.
fn overlay(seed: u64) -> BTreeSet<(Id, Id)> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut pairs = BTreeSet::new();
    for ring in 0..3 {
        let mut order: Vec<Id> = (0..NODES).collect();
        for at in (1..order.len()).rev() {
            order.swap(at, rng.random_range(0..=at as u32) as usize);
        }
        let step = if ring < 2 { 1 } else { 2 };
        for at in (0..order.len()).step_by(step) {
            let (a, b) = (order[at], order[(at + 1) % order.len()]);
            pairs.insert((a.min(b), a.max(b)));
        }
    }
    pairs
}

fn network(seed: u64) -> Net {
    network_of(seed, Config::default())
}

fn network_of(seed: u64, config: Config) -> Net {
    let mut net = Net::new(NODES, overlay(seed), config, seed);
    net.records = false;
    // Let every node start probing.
    net.run(Duration::from_secs(20));
    net
}

/// For each failed member, the time until 99 % of the live nodes reported it down.
fn detection_times(net: &Net, died: Duration, dead: &[Id]) -> BTreeMap<Id, Duration> {
    let living = net.peers.iter().filter(|peer| peer.up).count();
    let mut detection_times = BTreeMap::new();
    for &member in dead {
        let downs = net.downs.iter().filter(|down| down.member == member);
        let living_ones = downs.filter(|down| net.peers[down.by as usize].up);
        let mut times: Vec<_> = living_ones.map(|down| down.at - died).collect();
        times.sort_unstable();
        let needed = (living * 99).div_ceil(100);
        assert!(
            times.len() >= needed,
            "{member}: only {} of {living} reported it",
            times.len()
        );
        detection_times.insert(member, times[needed - 1]);
    }
    detection_times
}

fn detection_limit(net: &Net) -> Duration {
    let timeout = net
        .peers
        .iter()
        .map(|peer| peer.members.suspect_timeout())
        .max();
    net.config.link_timeout + timeout.unwrap_or_default() + millis(1_000)
}

fn assert_only_down(net: &Net, dead: &[Id]) {
    let wrong = net.downs.iter().find(|down| !dead.contains(&down.member));
    let wrong = wrong.map(|down| (down.by, down.member, down.at));
    assert_eq!(wrong, None, "reporting node, member, time");
    assert!(
        net.downs
            .iter()
            .all(|down| down.reason == DownReason::Unreachable)
    );
}

#[test]
fn a_failure_with_a_surviving_neighbour_is_detected_within_the_timeouts_and_a_second() {
    for seed in SEEDS {
        let mut net = network(seed);
        let (died, dead) = (net.now, [17, 400, 801]);
        for id in dead {
            net.crash(id);
        }
        net.run(Duration::from_secs(60));
        for (member, time) in detection_times(&net, died, &dead) {
            let most = detection_limit(&net);
            assert!(
                time <= most,
                "seed {seed}: {member} after {time:?}, allowed {most:?}"
            );
        }
        assert_only_down(&net, &dead);
    }
}

#[test]
fn a_failure_with_all_neighbours_is_detected_within_three_more_probe_periods() {
    for seed in SEEDS {
        let mut net = network(seed);
        let mut dead = net.neighbours_of(500);
        dead.push(500);
        let died = net.now;
        for &id in &dead {
            net.crash(id);
        }
        net.run(Duration::from_secs(90));
        let detection_times = detection_times(&net, died, &dead);
        let most = detection_limit(&net) + 3 * net.config.probe_period;
        assert!(
            detection_times[&500] <= most,
            "seed {seed}: {:?}, allowed {most:?}",
            detection_times[&500]
        );
        assert_only_down(&net, &dead);
    }
}

#[test]
fn five_percent_loss_and_failing_links_cause_no_false_positive() {
    for seed in SEEDS {
        // Without redials, every link failure becomes a suspicion.
        let mut net = network_of(
            seed,
            Config {
                redial_wait: Duration::ZERO,
                ..Config::default()
            },
        );
        net.loss = 50;
        for _ in 0..30 {
            net.break_one_of_all_links();
            net.run(Duration::from_secs(2));
        }
        let raised: u64 = net
            .peers
            .iter()
            .map(|peer| peer.members.stats().suspicions)
            .sum();
        assert!(raised > 0, "the test must raise suspicions");
        assert_only_down(&net, &[]);
    }
}

#[test]
fn a_successful_redial_raises_no_suspicion() {
    for seed in SEEDS {
        let mut net = network(seed);
        for _ in 0..10 {
            net.break_one_of_all_links();
            net.run(Duration::from_secs(2));
        }
        let stats = net.peers.iter().map(|peer| peer.members.stats());
        assert_eq!(stats.map(|stats| stats.suspicions).sum::<u64>(), 0);
        assert_only_down(&net, &[]);
    }
}

#[test]
fn a_node_frozen_for_less_than_the_link_timeout_is_never_reported() {
    for seed in SEEDS {
        let mut net = network(seed);
        for id in 0..40 {
            net.freeze(id * 25, net.config.link_timeout - millis(200));
            net.run(Duration::from_secs(2));
        }
        net.run(Duration::from_secs(40));
        assert_only_down(&net, &[]);
    }
}
