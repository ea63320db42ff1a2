//! The kernel with a toy machine.

use std::time::Duration;

use super::toy::{Seen, Toy};
use super::*;

const MS: fn(u64) -> Time = Time::from_millis;

fn world(nodes: u32, config: Config) -> World<Toy> {
    let mut world = World::new(config);
    for _ in 0..nodes {
        let node = world.add();
        world.start(node, |_| Toy::default());
    }
    world
}

fn linked(a: NodeNo, b: NodeNo, config: Config) -> World<Toy> {
    let mut world = world(a.max(b) + 1, config);
    world.act(a, |toy, _| toy.dial(b));
    world.run_until(MS(100));
    world.take_events();
    world
}

/// The events of one node, with their times in milliseconds.
fn seen(world: &mut World<Toy>, node: NodeNo) -> Vec<(u64, Seen)> {
    let all = world.take_events();
    all.into_iter()
        .filter(|one| one.node == node)
        .map(|one| (one.at.as_millis(), one.event))
        .collect()
}

#[test]
fn a_dial_takes_one_and_a_half_round_trips() {
    let mut world = world(2, Config::new(1));
    world.act(0, |toy, _| toy.dial(1));
    world.run_until(MS(100));
    let all: Vec<_> = world
        .take_events()
        .into_iter()
        .map(|one| (one.at.as_millis(), one.node, one.event))
        .collect();
    assert_eq!(
        all,
        [(20, 1, Seen::Up(0, false)), (30, 0, Seen::Up(1, true))]
    );
    assert!(world.is_linked(0, 1) && world.is_linked(1, 0));
}

#[test]
fn of_two_dials_at_once_one_link_stays_and_answers_both() {
    for (first, second) in [(0, 1), (1, 0)] {
        let mut world = world(2, Config::new(1));
        world.act(first, |toy, _| toy.dial(second));
        world.run_until(MS(5));
        world.act(second, |toy, _| toy.dial(first));
        world.run_until(MS(10_000));
        assert!(world.is_linked(0, 1));
        let ups: Vec<_> = world
            .take_events()
            .into_iter()
            .map(|one| (one.node, one.event))
            .collect();
        assert_eq!(ups.len(), 2, "{ups:?}");
        assert!(
            ups.contains(&(0, Seen::Up(1, true))) && ups.contains(&(1, Seen::Up(0, true))),
            "{ups:?}"
        );
    }
}

#[test]
fn a_dial_to_a_linked_peer_returns_the_existing_link() {
    let mut world = linked(0, 1, Config::new(1));
    world.act(0, |toy, _| toy.dial(1));
    world.run_until(MS(10_000));
    assert_eq!(seen(&mut world, 0), [(101, Seen::Up(1, true))]);
}

#[test]
fn messages_of_one_link_keep_their_order_in_spite_of_jitter() {
    let config = Config {
        jitter: Duration::from_millis(50),
        ..Config::new(1)
    };
    let mut world = linked(0, 1, config);
    for number in 0..200 {
        world.act(0, |toy, _| toy.broadcast(number));
    }
    world.run_until(MS(1000));
    let received: Vec<_> = seen(&mut world, 1)
        .into_iter()
        .map(|(_, event)| event)
        .collect();
    assert_eq!(received, (0..200).map(Seen::Received).collect::<Vec<_>>());
}

#[test]
fn a_close_arrives_after_earlier_messages() {
    let mut world = linked(0, 1, Config::new(1));
    world.act(0, |toy, _| {
        toy.broadcast(7);
    });
    world.act(0, |toy, _| toy.close(1));
    world.run_until(MS(1000));
    assert_eq!(
        seen(&mut world, 1),
        [
            (110, Seen::Received(7)),
            (110, Seen::Down(0, LinkDown::Closed))
        ]
    );
    assert!(!world.is_linked(0, 1));
}

#[test]
fn a_silent_death_is_noticed_after_the_idle_timeout() {
    let mut world = linked(0, 1, Config::new(1));
    world.crash(1);
    world.run_until(MS(60_000));
    assert_eq!(
        seen(&mut world, 0),
        [(5100, Seen::Down(1, LinkDown::Failed))]
    );
}

#[test]
fn the_idle_timeout_counts_from_the_last_keep_alive() {
    let config = Config {
        keep_alive: Duration::from_secs(2),
        ..Config::new(1)
    };
    for seed in 0..20 {
        let mut world = linked(
            0,
            1,
            Config {
                seed,
                ..config.clone()
            },
        );
        world.crash(1);
        world.run_until(MS(60_000));
        let [(at, Seen::Down(1, LinkDown::Failed))] = seen(&mut world, 0)[..] else {
            panic!("one link fails");
        };
        assert!((3100..=5100).contains(&at), "after {at} ms");
    }
}

#[test]
fn links_that_are_reset_fail_at_both_ends() {
    let mut world = linked(0, 1, Config::new(1));
    world.reset_links(0);
    world.run_until(MS(200));
    assert!(world.is_linked(0, 1));
    world.reset_links(PPM);
    world.run_until(MS(300));
    assert!(!world.is_linked(0, 1));
    let all = world.take_events();
    let down: Vec<NodeNo> = all.iter().map(|one| one.node).collect();
    assert_eq!(down, [0, 1]);
}

#[test]
fn a_reset_is_noticed_at_once_and_a_dial_refused() {
    let config = Config {
        detection: Detection::Reset,
        ..Config::new(1)
    };
    let mut world = linked(0, 1, config);
    world.crash(1);
    world.run_until(MS(200));
    assert_eq!(
        seen(&mut world, 0),
        [(110, Seen::Down(1, LinkDown::Failed))]
    );
    world.act(0, |toy, _| toy.dial(1));
    world.run_until(MS(1000));
    assert_eq!(seen(&mut world, 0), [(230, Seen::DialFailed(1))]);
}

#[test]
fn a_dial_into_silence_fails_with_its_timeout() {
    let mut world = world(2, Config::new(1));
    world.crash(1);
    world.act(0, |toy, _| toy.dial(1));
    world.run_until(MS(60_000));
    assert_eq!(seen(&mut world, 0), [(5000, Seen::DialFailed(1))]);
}

#[test]
fn a_restarted_node_replaces_its_old_link() {
    let mut world = linked(0, 1, Config::new(1));
    world.crash(1);
    world.start(1, |_| Toy::default());
    world.act(1, |toy, _| toy.dial(0));
    world.run_until(MS(60_000));
    assert_eq!(
        seen(&mut world, 0),
        [
            (120, Seen::Down(1, LinkDown::Closed)),
            (120, Seen::Up(1, false))
        ]
    );
    assert!(world.is_linked(0, 1));
}

#[test]
fn a_short_partition_delays_and_a_long_one_ends_the_link() {
    let mut world = linked(0, 1, Config::new(1));
    world.partition(&[vec![1]]);
    world.act(0, |toy, _| toy.broadcast(1));
    world.run_until(MS(4000));
    world.heal();
    world.run_until(MS(20_000));
    assert_eq!(seen(&mut world, 1), [(4010, Seen::Received(1))]);
    world.partition(&[vec![1]]);
    world.act(0, |toy, _| toy.broadcast(2));
    world.run_until(MS(60_000));
    assert_eq!(
        seen(&mut world, 1),
        [(25_000, Seen::Down(0, LinkDown::Failed))]
    );
    world.act(0, |toy, _| toy.dial(1));
    world.run_until(MS(70_000));
    assert_eq!(seen(&mut world, 0), [(65_000, Seen::DialFailed(1))]);
}

#[test]
fn in_a_one_way_partition_the_receiver_times_out_first() {
    let mut world = linked(0, 1, Config::new(1));
    world.assign(&[1], 1);
    world.cut(0, 1);
    world.run_until(MS(60_000));
    let all: Vec<_> = world
        .take_events()
        .into_iter()
        .map(|one| (one.at.as_millis(), one.node, one.event))
        .collect();
    assert_eq!(
        all,
        [
            (5100, 1, Seen::Down(0, LinkDown::Failed)),
            (10_100, 0, Seen::Down(1, LinkDown::Failed))
        ]
    );
}

#[test]
fn a_short_freeze_is_not_noticed_and_a_long_one_is() {
    let mut world = linked(0, 1, Config::new(1));
    world.act(1, |toy, now| toy.tick_every(now, Duration::from_secs(1)));
    world.freeze(1, Duration::from_secs(4));
    world.act(0, |toy, _| toy.broadcast(1));
    world.run_until(MS(60_000));
    assert_eq!(seen(&mut world, 0), [(4120, Seen::Repeated(1))]);
    let mut again = linked(0, 1, Config::new(1));
    again.freeze(1, Duration::from_secs(30));
    again.run_until(MS(60_000));
    let all: Vec<_> = again
        .take_events()
        .into_iter()
        .map(|one| (one.at.as_millis(), one.node, one.event))
        .collect();
    assert_eq!(
        all,
        [
            (5100, 0, Seen::Down(1, LinkDown::Failed)),
            (30_100, 1, Seen::Down(0, LinkDown::Failed))
        ]
    );
}

#[test]
fn a_thawed_node_gets_its_deferred_inputs() {
    let mut world = linked(0, 1, Config::new(1));
    world.act(1, |toy, now| {
        toy.tick_every(now, Duration::from_millis(500))
    });
    world.act(0, |toy, _| toy.broadcast(1));
    world.freeze(1, Duration::from_secs(4));
    world.act(0, |toy, _| toy.broadcast(2));
    world.run_until(MS(4300));
    let all = seen(&mut world, 1);
    assert!(all.iter().all(|(at, _)| *at >= 4100), "{all:?}");
    let received: Vec<_> = all
        .iter()
        .filter(|(_, event)| *event != Seen::Ticked)
        .map(|(_, event)| event.clone())
        .collect();
    assert_eq!(received, [Seen::Received(1), Seen::Received(2)]);
    assert!(all.len() > 2, "the clock of a thawed node goes on");
}

#[test]
fn a_timer_fires_at_its_time() {
    let mut world = world(1, Config::new(1));
    world.run_until(MS(50));
    world.act(0, |toy, now| {
        toy.tick_every(now, Duration::from_millis(300))
    });
    world.run_until(MS(1000));
    let ticks = seen(&mut world, 0);
    assert_eq!(
        ticks,
        [
            (350, Seen::Ticked),
            (650, Seen::Ticked),
            (950, Seen::Ticked)
        ]
    );
}

#[test]
fn a_crash_loses_pending_writes() {
    let mut world = world(1, Config::new(1));
    world.act(0, |toy, _| toy.save(1));
    world.run_until(MS(10));
    world.act(0, |toy, _| toy.save(2));
    world.crash(0);
    world.run_until(MS(100));
    assert_eq!(world.disk(0), [1]);
    assert_eq!(seen(&mut world, 0), [(1, Seen::Saved(1))]);
}

#[test]
fn a_wall_clock_can_be_skewed_and_the_other_clock_not() {
    let mut world = world(2, Config::new(1));
    let before = world.clock(1);
    world.step_clock(1, -3_600_000);
    let after = world.clock(1);
    assert_eq!(before.wall_ms - after.wall_ms, 3_600_000);
    assert_eq!(before.mono, after.mono);
}

#[test]
fn each_fault_rule_has_its_effect() {
    let faulty = |act| {
        let mut world = linked(0, 1, Config::new(1));
        world.set_rules(vec![Rule::everywhere(PPM, act)]);
        world.act(0, |toy, _| toy.broadcast(1));
        world.set_rules(Vec::new());
        world.act(0, |toy, _| toy.broadcast(2));
        world.run_until(MS(1000));
        seen(&mut world, 1)
            .into_iter()
            .map(|(_, event)| event)
            .collect::<Vec<_>>()
    };
    assert_eq!(faulty(Fault::Drop), [Seen::Received(2)]);
    assert_eq!(
        faulty(Fault::Duplicate),
        [Seen::Received(1), Seen::Repeated(1), Seen::Received(2)]
    );
    assert_eq!(
        faulty(Fault::Deliver(Duration::from_millis(5))),
        [Seen::Received(2), Seen::Received(1)]
    );
    assert_eq!(
        faulty(Fault::Late(Duration::from_millis(5))),
        [Seen::Received(1), Seen::Received(2)]
    );
    assert_eq!(faulty(Fault::Reset), [Seen::Down(0, LinkDown::Failed)]);
}

/// A world after random operations and all kinds of faults.
fn chaos(seed: u64) -> World<Toy> {
    const NODES: u64 = 20;
    let config = Config {
        latency: Latency::wide(seed),
        jitter: Duration::from_millis(20),
        detection: if seed.is_multiple_of(2) {
            Detection::Reset
        } else {
            Detection::Silence
        },
        ..Config::new(seed)
    };
    let mut world = world(NODES as u32, config);
    world.begin_link_log();
    world.set_rules(vec![Rule::everywhere(PPM / 200, Fault::Reset)]);
    let mut rng = SimRng::new(mix(seed));
    for round in 0..150u64 {
        let (a, b) = (rng.below(NODES) as u32, rng.below(NODES) as u32);
        match rng.below(12) {
            0..=4 => {
                world.act(a, |toy, _| toy.dial(b));
            }
            5..=6 => {
                world.act(a, |toy, _| toy.broadcast(round));
            }
            7 => {
                world.act(a, |toy, _| toy.close(b));
            }
            8 => world.crash(a),
            9 => {
                if world.machine(a).is_none() {
                    world.start(a, |_| Toy::default());
                }
            }
            10 => world.freeze(a, Duration::from_millis(rng.below(8000))),
            _ => match rng.below(3) {
                0 => world.partition(&[(0..b).collect()]),
                1 => {
                    world.assign(&[a], 1);
                    world.cut(1, 0);
                }
                _ => world.heal(),
            },
        }
        let at = world.now().after(Duration::from_millis(rng.below(1500)));
        world.run_until(at);
    }
    world
}

#[test]
fn the_same_seed_gives_the_same_history() {
    for seed in 0..20 {
        assert_eq!(chaos(seed).hash(), chaos(seed).hash());
        assert_ne!(chaos(seed).hash(), chaos(seed + 1).hash());
    }
}

#[test]
fn the_history_is_the_same_on_every_platform() {
    // The value on 64-bit Linux.
    assert_eq!(
        chaos(1).hash().to_string(),
        "d7fbcb34d2e7448e85a1d68023f96c60"
    );
}

#[test]
fn a_clone_has_the_same_history() {
    let mut one = chaos(3);
    let mut other = one.clone();
    for world in [&mut one, &mut other] {
        world.heal();
        world.act(0, |toy, _| toy.dial(1));
        let at = world.now().after(Duration::from_secs(60));
        world.run_until(at);
    }
    assert_eq!(one.hash(), other.hash());
}

#[test]
fn when_all_is_quiet_again_both_ends_agree_about_every_link() {
    for seed in 0..100 {
        let mut world = chaos(seed);
        world.heal();
        world.set_rules(Vec::new());
        let at = world.now().after(Duration::from_secs(60));
        world.run_until(at);
        for a in world.running() {
            let peers: Vec<NodeNo> = world
                .machine(a)
                .map(|toy| toy.links.keys().copied().collect())
                .unwrap_or_default();
            for b in peers {
                assert!(
                    world.is_linked(a, b),
                    "seed {seed}: {a} alone thinks that it is linked to {b}"
                );
            }
        }
        assert_eq!(
            world.pending(),
            0,
            "seed {seed}: the event queue never drains"
        );
    }
}

#[test]
fn every_delivery_has_a_path_in_the_link_log() {
    for seed in 0..50 {
        let mut world = chaos(seed);
        let from = match world.running().first() {
            Some(node) => *node,
            None => continue,
        };
        let (sent, incarnation) = (world.now(), world.incarnation(from));
        world.act(from, |toy, _| toy.broadcast(1 << 40));
        let until = sent.after(Duration::from_secs(30));
        world.take_events();
        world.run_until(until);
        let reached = world
            .link_log()
            .map(|log| log.reach(incarnation, sent, until))
            .unwrap_or_default();
        for one in world.take_events() {
            if one.event == Seen::Received(1 << 40) {
                let who = world.incarnation(one.node);
                assert!(
                    reached.contains_key(&who),
                    "seed {seed}: {who:?} received a number that could not reach it"
                );
            }
        }
    }
}

/// Nodes 0 and 1 are behind NATs, and nodes 2 and 3 are open.
fn behind_nats(relays: &[NodeNo]) -> World<Toy> {
    let reach = Reach {
        places: vec![Place::Nat; 2],
        relays: relays.to_vec(),
    };
    world(
        4,
        Config {
            reach,
            ..Config::new(1)
        },
    )
}

#[test]
fn a_dial_between_nats_fails_without_a_relay() {
    let mut world = behind_nats(&[]);
    world.act(0, |toy, _| toy.dial(1));
    world.run_until(MS(10_000));
    assert_eq!(seen(&mut world, 0), [(5000, Seen::DialFailed(1))]);
}

#[test]
fn a_dial_from_behind_a_nat_answers_the_dial_that_cannot_reach_it() {
    let mut world = behind_nats(&[]);
    world.act(2, |toy, _| toy.dial(0));
    world.run_until(MS(300));
    world.act(0, |toy, _| toy.dial(2));
    world.run_until(MS(10_000));
    assert_eq!(seen(&mut world, 2), [(320, Seen::Up(0, true))]);
}

#[test]
fn a_relayed_link_survives_its_first_relay_and_fails_with_the_last() {
    let mut world = behind_nats(&[2, 3]);
    world.act(0, |toy, _| toy.dial(1));
    for (at, relay) in [(10_000, 2), (20_000, 3)] {
        world.run_until(MS(at));
        world.crash(relay);
        world.act(0, |toy, _| toy.broadcast(at));
    }
    world.run_until(MS(30_000));
    assert_eq!(
        seen(&mut world, 1),
        [
            (1060, Seen::Up(0, false)),
            (12_020, Seen::Received(10_000)),
            (25_000, Seen::Down(0, LinkDown::Failed))
        ]
    );
}

#[test]
fn a_relay_does_not_heal_a_partition() {
    let mut world = behind_nats(&[2]);
    world.partition(&[vec![1]]);
    world.act(0, |toy, _| toy.dial(1));
    world.run_until(MS(10_000));
    assert_eq!(seen(&mut world, 0), [(5000, Seen::DialFailed(1))]);
}

#[test]
fn a_dial_between_sites_uses_the_relay_that_was_found_after_an_earlier_one() {
    let reach = Reach {
        places: vec![Place::Site(0), Place::Site(1)],
        relays: vec![2],
    };
    let config = Config {
        reach,
        ..Config::new(1)
    };
    let mut world = world(3, config);
    for (until, outcome) in [
        (10_000, (5000, Seen::DialFailed(1))),
        (30_000, (15_000, Seen::DialFailed(1))),
        (40_000, (31_080, Seen::Up(1, true))),
    ] {
        world.act(0, |toy, _| toy.dial(1));
        world.run_until(MS(until));
        assert_eq!(seen(&mut world, 0), [outcome]);
    }
}
