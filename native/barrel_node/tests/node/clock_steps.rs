// SPDX-License-Identifier: Apache-2.0

//! A node asks its neighbours about a step of its wall clock.

use std::time::Duration;

use barrel_node::{Config, Event, NodeId};

use crate::net::Net;

const HOUR_MS: i64 = 3_600_000;
const CLOCKS: u8 = 130;

/// Reports a step, lets the neighbours answer, and returns whether they have confirmed it.
fn is_confirmed(net: &mut Net, id: NodeId, step_ms: i64) -> bool {
    let now = net.now;
    net.act(id, |node| node.handle_clock_step(now, step_ms));
    net.act(id, |node| node.handle_clock_step(now, step_ms))
}

fn count_clock_frames(net: &Net) -> usize {
    let frames = net.frames.iter();
    frames.filter(|(.., frame)| frame[0] == CLOCKS).count()
}

#[test]
fn a_step_is_confirmed_when_most_neighbours_hold_it_too() {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    net.run(Duration::from_secs(10));
    assert!(!is_confirmed(&mut net, ids[0], HOUR_MS));
    assert!(!is_confirmed(&mut net, ids[1], HOUR_MS));
    for id in ids.iter().rev() {
        assert!(is_confirmed(&mut net, *id, HOUR_MS));
    }
}

#[test]
fn neighbours_are_asked_only_during_a_step_and_once_a_second() {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    net.run(Duration::from_secs(10));
    for (step_ms, frames) in [(0, 0), (HOUR_MS, 3 * 4), (0, 3 * 4)] {
        for _ in 0..30 {
            assert!(!is_confirmed(&mut net, ids[0], step_ms));
            net.run(Duration::from_millis(100));
        }
        assert_eq!(count_clock_frames(&net), frames);
    }
}

#[test]
fn a_node_without_neighbours_gets_no_confirmation() {
    let mut net = Net::default();
    let ids = net.cluster(2, &Config::default());
    net.partition(&ids[..1]);
    for id in &ids {
        assert!(!is_confirmed(&mut net, *id, HOUR_MS));
    }
    net.heal();
    net.run(Duration::from_secs(60));
    assert!(is_confirmed(&mut net, ids[0], HOUR_MS));
}

#[test]
fn neighbours_of_the_previous_release_are_not_asked_and_leave_the_decision_to_the_others() {
    let mut net = Net::default();
    let previous = Config {
        versions: (1, 4),
        ..Config::default()
    };
    let ids = net.cluster(2, &previous);
    let [first, second] = [3, 4].map(|number| net.start(number, Config::default()));
    net.join(first, ids[0]);
    net.run(Duration::from_secs(10));
    assert!(is_confirmed(&mut net, first, HOUR_MS));
    assert_eq!(count_clock_frames(&net), 0);

    net.join(second, first);
    net.run(Duration::from_secs(10));
    assert!(!is_confirmed(&mut net, first, -HOUR_MS));
    assert!(is_confirmed(&mut net, second, -HOUR_MS));
}

#[test]
fn extreme_clocks_are_no_violation_and_confirm_nothing() {
    let mut net = Net::default();
    let ids = net.cluster(2, &Config::default());
    assert!(!is_confirmed(&mut net, ids[0], HOUR_MS));
    for byte in [0, u8::MAX] {
        let frame = [&[CLOCKS, 1][..], &[byte; 16]].concat();
        assert!(net.inject(ids[1], ids[0], frame));
        assert!(!is_confirmed(&mut net, ids[0], HOUR_MS));
    }
    let is_violation = |event: &Event| matches!(event, Event::Misbehaved { .. });
    assert_eq!(net.count(ids[0], is_violation), 0);
}
