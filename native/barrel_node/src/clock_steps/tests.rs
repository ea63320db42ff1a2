// SPDX-License-Identifier: Apache-2.0

use proptest::prelude::*;

use super::*;

const SECOND: i64 = 1_000;
const HOUR: i64 = 3_600 * SECOND;
const EPOCH_MS: i64 = 1_800_000_000_000;
const TICK_MS: i64 = 50;

/// Steps that a node holds, from the smallest to that of a clock without a battery.
const STEPS: [i64; 8] = [
    600,
    -600,
    40 * SECOND,
    -40 * SECOND,
    HOUR,
    -HOUR,
    EPOCH_MS,
    -EPOCH_MS,
];

struct Host {
    /// The wall clock minus the true time.
    error_ms: i64,
    /// The time that the monotonic clock has missed in suspensions.
    suspended_ms: i64,
    is_cut: bool,
    time: NodeTime,
    vote: StepVote,
}

/// A frame on its way.
struct Message {
    arrives_ms: i64,
    from: usize,
    to: usize,
    answer: bool,
    clocks: Clocks,
}

/// Nodes that are all neighbours of each other, except those that are cut off.
struct World {
    elapsed_ms: i64,
    delay_ms: i64,
    hosts: Vec<Host>,
    in_flight: Vec<Message>,
}

fn id(index: usize) -> NodeId {
    NodeId([index as u8; 16])
}

impl World {
    /// Starts one node for each error of a wall clock.
    fn new(errors_ms: &[i64]) -> Self {
        let host = |&error_ms: &i64| Host {
            error_ms,
            suspended_ms: 0,
            is_cut: false,
            time: NodeTime::new((EPOCH_MS + error_ms) * 1000),
            vote: StepVote::default(),
        };
        Self {
            elapsed_ms: 0,
            delay_ms: TICK_MS,
            hosts: errors_ms.iter().map(host).collect(),
            in_flight: Vec::new(),
        }
    }

    fn run(&mut self, ms: i64) {
        for _ in 0..ms / TICK_MS {
            self.elapsed_ms += TICK_MS;
            (0..self.hosts.len()).for_each(|index| self.run_host(index));
        }
    }

    fn run_host(&mut self, index: usize) {
        let (now, step_ms) = self.read_clocks(index);
        self.hosts[index].vote.set_step(step_ms);
        self.deliver(now, index);
        if step_ms == 0 {
            return;
        }
        let others = (0..self.hosts.len()).filter(|other| self.is_linked(index, *other));
        let neighbours: Vec<_> = others.map(|other| (id(other), true)).collect();
        for peer in self.hosts[index].vote.set_neighbours(now, &neighbours) {
            self.send(now, index, usize::from(peer.0[0]), false);
        }
        if self.hosts[index].vote.is_confirmed() {
            self.hosts[index].time.follow(step_ms);
        }
    }

    fn read_clocks(&mut self, index: usize) -> (Now, i64) {
        let has_other_members = self.hosts.len() > 1;
        let host = &mut self.hosts[index];
        let mono_ms = self.elapsed_ms - host.suspended_ms;
        let wall_offset_us = (EPOCH_MS + host.error_ms + host.suspended_ms) * 1000;
        let step_ms = host.time.handle_reading(wall_offset_us, has_other_members);
        let now = Now {
            mono: Duration::from_millis(mono_ms.cast_unsigned()),
            wall_ms: (mono_ms + host.time.offset_us() / 1000).cast_unsigned(),
            micros: 0,
        };
        (now, step_ms)
    }

    fn deliver(&mut self, now: Now, index: usize) {
        let is_due = |msg: &mut Message| msg.to == index && msg.arrives_ms <= self.elapsed_ms;
        let due: Vec<Message> = self.in_flight.extract_if(.., is_due).collect();
        let delay = Duration::from_millis(self.delay_ms.cast_unsigned());
        for msg in due {
            let vote = &mut self.hosts[index].vote;
            vote.handle_clocks(now, id(msg.from), msg.clocks, delay);
            if !msg.answer {
                self.send(now, index, msg.from, true);
            }
        }
    }

    fn send(&mut self, now: Now, from: usize, to: usize, answer: bool) {
        self.in_flight.push(Message {
            arrives_ms: self.elapsed_ms + self.delay_ms,
            from,
            to,
            answer,
            clocks: self.hosts[from].vote.own_clocks(now),
        });
    }

    fn is_linked(&self, one: usize, other: usize) -> bool {
        one != other && !self.hosts[one].is_cut && !self.hosts[other].is_cut
    }

    /// Only the wall clocks of these hosts count the time.
    fn suspend(&mut self, indexes: &[usize], ms: i64) {
        self.elapsed_ms += ms;
        for index in indexes {
            self.hosts[*index].suspended_ms += ms;
        }
    }

    /// The time of each node minus the true time.
    fn errors(&self) -> Vec<i64> {
        let error = |host: &Host| host.time.offset_us() / 1000 - host.suspended_ms - EPOCH_MS;
        self.hosts.iter().map(error).collect()
    }
}

#[test]
fn a_step_of_one_clock_changes_no_time_however_long_it_lasts() {
    for size in 2..=5 {
        for step_ms in STEPS {
            let mut world = World::new(&vec![0; size]);
            for error_ms in [step_ms, 0] {
                world.hosts[0].error_ms = error_ms;
                world.run(100 * SECOND);
                assert_eq!(world.errors(), vec![0; size], "{step_ms}");
            }
        }
    }
}

#[test]
fn a_step_is_held_if_only_half_of_the_neighbours_show_it() {
    for size in [3, 5] {
        let mut world = World::new(&vec![0; size]);
        for host in &mut world.hosts[..=size / 2] {
            host.error_ms = HOUR;
        }
        world.run(10 * SECOND);
        assert_eq!(world.errors(), vec![0; size]);
    }
}

#[test]
fn nodes_that_step_at_once_or_in_turn_follow_within_a_round_trip_of_the_last() {
    for size in 1..=5 {
        for step_ms in STEPS {
            for gap_ms in [0, 300, 30 * SECOND] {
                let mut world = World::new(&vec![0; size]);
                for index in 0..size {
                    world.run(gap_ms);
                    world.hosts[index].error_ms = step_ms;
                }
                world.run(3 * TICK_MS);
                assert_eq!(world.errors(), vec![step_ms; size], "{gap_ms}");
            }
        }
    }
}

#[test]
fn a_node_that_has_started_with_a_wrong_clock_follows_its_correction() {
    for error_ms in STEPS {
        for errors_ms in [&[error_ms][..], &[error_ms, 0], &[error_ms, 0, 0]] {
            let mut world = World::new(errors_ms);
            world.run(SECOND);
            world.hosts[0].error_ms = 0;
            world.run(3 * TICK_MS);
            assert_eq!(world.errors(), vec![0; errors_ms.len()], "{error_ms}");
        }
    }
}

#[test]
fn corrected_nodes_do_not_wait_for_a_clock_that_is_wrong_in_another_way() {
    let mut world = World::new(&[-HOUR, -2 * HOUR, -3 * HOUR]);
    world.hosts[0].error_ms = 0;
    world.run(5 * SECOND);
    assert_eq!(world.errors(), [-HOUR, -2 * HOUR, -3 * HOUR]);
    world.hosts[1].error_ms = 0;
    world.run(SECOND);
    assert_eq!(world.errors(), [0, 0, -3 * HOUR]);
}

#[test]
fn a_resumed_machine_follows_when_it_has_neighbours_again() {
    for skew_ms in [0, 30 * SECOND] {
        let mut world = World::new(&[skew_ms, 0, 0]);
        world.hosts[0].is_cut = true;
        world.suspend(&[0], 8 * HOUR);
        world.run(10 * SECOND);
        assert_eq!(world.errors(), [skew_ms - 8 * HOUR, 0, 0]);
        world.hosts[0].is_cut = false;
        world.run(3 * TICK_MS);
        assert_eq!(world.errors(), [skew_ms, 0, 0]);
    }
}

#[test]
fn nodes_that_were_suspended_for_different_times_follow() {
    let mut world = World::new(&[0, 0, 0]);
    world.suspend(&[0, 1, 2], HOUR);
    world.suspend(&[0, 1], HOUR);
    world.run(3 * TICK_MS);
    assert_eq!(world.errors(), [0, 0, 0]);
}

#[test]
fn a_neighbour_confirms_a_step_with_its_time_while_its_own_wall_clock_is_off() {
    let mut world = World::new(&[-HOUR, 0]);
    world.hosts[0].error_ms = 0;
    world.hosts[1].error_ms = 5 * HOUR;
    world.run(SECOND);
    assert_eq!(world.errors(), [0, 0]);
}

#[test]
fn a_node_that_is_cut_off_follows_only_small_steps() {
    let mut world = World::new(&[0, 0]);
    world.hosts[0].is_cut = true;
    for (error_ms, expected_ms) in [(HOUR, 0), (-HOUR, 0), (400, 400), (0, 0)] {
        world.hosts[0].error_ms = error_ms;
        world.run(5 * SECOND);
        assert_eq!(world.errors(), [expected_ms, 0]);
    }
}

#[test]
fn a_slow_link_confirms_a_small_step_only_if_both_clocks_have_made_it() {
    for step_ms in [600, -600] {
        let mut world = World::new(&[0, 0]);
        world.delay_ms = 2 * SECOND;
        world.hosts[0].error_ms = step_ms;
        world.run(10 * SECOND);
        assert_eq!(world.errors(), [0, 0]);
        world.hosts[1].error_ms = step_ms;
        world.run(10 * SECOND);
        assert_eq!(world.errors(), [step_ms, step_ms]);
    }
}

#[test]
fn a_vote_counts_only_for_its_step_and_a_silent_neighbour_counts_against() {
    let now = Now::default();
    let neighbours = [(id(1), true), (id(2), true)];
    let mut vote = StepVote::default();
    let confirm = |vote: &mut StepVote, step_ms, index| {
        vote.set_step(step_ms);
        vote.set_neighbours(now, &neighbours);
        vote.handle_clocks(now, id(index), vote.own_clocks(now), Duration::ZERO);
        vote.is_confirmed()
    };
    assert!(!confirm(&mut vote, HOUR, 1));
    assert!(!confirm(&mut vote, HOUR, 3));
    assert!(!confirm(&mut vote, 2 * HOUR, 2));
    assert!(confirm(&mut vote, 2 * HOUR + 1, 1));
}

proptest! {
    #[test]
    fn all_nodes_follow_once_all_wall_clocks_agree(
        errors_ms in prop::collection::vec(prop::sample::select(&STEPS[..6]), 2..6),
        steps in prop::collection::vec((0..6_usize, -2..3_i64, any::<bool>(), 0..2 * SECOND), 0..12),
    ) {
        let mut world = World::new(&errors_ms);
        for (index, hours, is_cut, wait_ms) in steps {
            let host = &mut world.hosts[index % errors_ms.len()];
            host.error_ms = hours * HOUR;
            host.is_cut = is_cut;
            world.run(wait_ms);
        }
        for host in &mut world.hosts {
            host.error_ms = 0;
            host.is_cut = false;
        }
        world.run(2 * SECOND);
        prop_assert_eq!(world.errors(), vec![0; errors_ms.len()]);
    }
}
