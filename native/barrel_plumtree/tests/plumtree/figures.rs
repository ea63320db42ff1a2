// SPDX-License-Identifier: Apache-2.0

//! Redundancy and latency of the tree in simulated networks of up to 1,000 nodes with five
//! neighbours each.

use crate::network::{Latency, Loss, Network, Report, Summary, ms};
use barrel_plumtree::Config;

fn network(latency: Latency, seed: u64) -> Network {
    Network::random(1000, latency, &Config::default(), seed)
}

/// Broadcasts `count` messages from `origin`, or from random nodes. They are more than T1 apart,
/// so that no node counts two as in flight.
fn send(network: &mut Network, count: usize, origin: Option<usize>) -> Summary {
    let first = network.reports.len();
    for _ in 0..count {
        let peer = match origin {
            Some(peer) => peer,
            None => network.random_node(),
        };
        network.run_for(Config::default().t1_max);
        network.broadcast(peer);
        network.run();
    }
    let reports = &network.reports[first..];
    assert!(reports.iter().all(Report::is_complete));
    Summary::of(reports)
}

/// In a tree there are no duplicates, and each node announces to three neighbours on average.
fn assert_is_a_tree(summary: Summary) {
    assert!(summary.rmr <= 0.01, "{summary}");
    assert!(summary.announced <= 3.05, "{summary}");
}

#[test]
fn the_first_message_floods_and_leaves_a_tree() {
    for (latency, hops, last) in [(Latency::Unit, 8, 80.0), (Latency::Wan, 13, 400.0)] {
        let mut network = network(latency, 1);
        let flood = send(&mut network, 1, Some(0));
        assert!((2.9..=3.1).contains(&flood.rmr), "{flood}");
        let steady = send(&mut network, 5, Some(0));
        assert_is_a_tree(steady);
        assert!(steady.hops <= hops && steady.worst_ms <= last, "{steady}");
    }
}

#[test]
fn one_tree_serves_all_senders() {
    for (latency, hops, last) in [(Latency::Unit, 14, 140.0), (Latency::Wan, 24, 700.0)] {
        let mut network = network(latency, 2);
        send(&mut network, 1, Some(0));
        let many = send(&mut network, 10, None);
        assert_is_a_tree(many);
        assert!(many.hops <= hops && many.worst_ms <= last, "{many}");
    }
}

#[test]
fn t1_estimated_from_one_origin_suffices_for_others() {
    let config = Config::default();
    for latency in [Latency::Unit, Latency::Wan] {
        let mut network = Network::random(200, latency, &config, 3);
        send(&mut network, 110, Some(0));
        let t1 = |network: &Network| network.nodes[1].tree.stats().t1;
        assert!(t1(&network) < config.t1_max);
        let many = send(&mut network, 30, None);
        assert_is_a_tree(many);
    }
}

#[test]
fn t1_estimated_from_few_messages_suffices_for_other_origins() {
    let config = Config::default();
    for latency in [Latency::Unit, Latency::Wan] {
        for seed in 1..=5 {
            let mut network = Network::random(500, latency, &config, seed);
            send(&mut network, 10, Some(0));
            let many = send(&mut network, 30, None);
            assert_is_a_tree(many);
        }
    }
}

#[test]
fn concurrent_broadcasts_keep_the_tree() {
    let mut network = network(Latency::Wan, 3);
    send(&mut network, 2, None);
    let first = network.reports.len();
    for peer in (0..1000).step_by(10) {
        network.broadcast(peer);
    }
    network.run();
    let reports = &network.reports[first..];
    assert!(reports.iter().all(Report::is_complete));
    assert_is_a_tree(Summary::of(reports));
}

#[test]
fn the_tree_is_whole_again_with_the_second_message_after_a_mass_failure() {
    for percent in [10, 30, 50, 80] {
        let mut network = network(Latency::Unit, 4);
        send(&mut network, 2, Some(0));
        network.kill(percent);
        // Detached nodes send GRAFT to their new neighbours.
        network.run();
        let origin = network.random_node();
        let first = send(&mut network, 1, Some(origin));
        // If all new links were eager, the message would flood with a redundancy of 3.
        assert!(first.rmr <= 1.6, "{percent} %: {first}");
        let second = send(&mut network, 1, Some(origin));
        assert!(second.rmr <= 0.01, "{percent} %: {second}");
    }
}

#[test]
fn almost_all_messages_arrive_with_two_percent_loss() {
    for loss in [Loss::Silent, Loss::Reset] {
        let mut network = network(Latency::Unit, 5);
        send(&mut network, 3, None);
        network.loss = (20_000, loss);
        let first = network.reports.len();
        for _ in 0..15 {
            let peer = network.random_node();
            network.broadcast(peer);
            network.run();
        }
        let summary = Summary::of(&network.reports[first..]);
        assert!(summary.reliability >= 0.999, "{loss:?}: {summary}");
        assert!(summary.rmr <= 0.5, "{loss:?}: {summary}");
    }
}

#[test]
fn sync_does_not_cut_the_tree() {
    let mut network = Network::random(500, Latency::Wan, &Config::default(), 8);
    send(&mut network, 3, None);
    let first = network.reports.len();
    for _ in 0..15 {
        let origin = network.random_node();
        network.broadcast(origin);
        // A tenth of the nodes sync during the second in which the message is in flight.
        for _ in 0..50 {
            network.run_for(ms(20));
            let (a, b) = (network.random_node(), network.random_node());
            network.fetch(a, b);
            network.fetch(b, a);
        }
        network.run();
    }
    let reports = &network.reports[first..];
    let fetched: usize = reports.iter().map(|report| report.fetched).sum();
    assert!(
        fetched > 30,
        "{fetched} synced messages are too few for this test"
    );
    assert!(reports.iter().all(Report::is_complete));
    let summary = Summary::of(reports);
    assert_is_a_tree(summary);
    assert!(summary.worst_ms <= 700.0, "{summary}");
}

#[test]
fn runs_are_deterministic_per_seed() {
    let run_with = |seed| {
        let mut network = network(Latency::Wan, seed);
        network.loss = (50_000, Loss::Reset);
        for _ in 0..3 {
            let peer = network.random_node();
            network.broadcast(peer);
            network.run_for(ms(150));
        }
        network.run();
        format!("{:?} {:?}", network.now, network.reports)
    };
    assert_eq!(run_with(6), run_with(6));
    assert_ne!(run_with(6), run_with(7));
}
