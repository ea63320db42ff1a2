//! Runs the policy in virtual time, on a model of the paths to one peer.

use proptest::prelude::*;

use super::traffic::SAMPLE_INTERVAL;
use super::*;
use crate::identity::name::NodeName;

const STEP: Duration = Duration::from_millis(50);

const DIRECT: usize = 0;
const TCP: usize = 1;
const KNOWN: usize = 2;
const LINKED: usize = 3;
const NAT: usize = 4;
const RANKS: [Rank; 5] = [
    Rank::Direct,
    Rank::Tcp,
    Rank::KnownRelay,
    Rank::LinkedRelay,
    Rank::NatRelay,
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Line {
    /// With its round trip in milliseconds.
    Open(u64),
    Blocked,
    /// Passes a trial, and loses the traffic of the link.
    Throttled,
    Fails(PathFailure),
}

use Line::{Blocked, Fails, Open, Throttled};

impl Line {
    fn rtt(self) -> Result<Duration, PathFailure> {
        match self {
            Open(rtt) => Ok(Duration::from_millis(rtt)),
            Throttled => Ok(Duration::from_millis(10)),
            Blocked => Err(PathFailure::NoAnswer),
            Fails(failure) => Err(failure),
        }
    }

    fn test_time(self) -> Duration {
        match self {
            Blocked => Duration::from_secs(1),
            other => other.rtt().unwrap_or_default(),
        }
    }
}

fn candidate(index: usize) -> Candidate {
    let address = ([192, 0, 2, 1], 9100).into();
    match index {
        DIRECT => Candidate::Direct(address),
        TCP => Candidate::Tcp(address),
        _ => Candidate::Relay(NodeName::parse(format!("r{index}@host")).unwrap()),
    }
}

fn index_of(attempt: &Attempt) -> usize {
    (0..)
        .find(|index| candidate(*index) == attempt.candidate)
        .unwrap()
}

struct World {
    now: Duration,
    policy: PathPolicy,
    timeout: Option<Duration>,
    lines: [Line; 5],
    current: usize,
    usage: Usage,
    /// How long other links use up the budget.
    budget_wait: Duration,
    running: Vec<(Duration, Action)>,
    attempts: Vec<(Duration, Attempt)>,
    moves: Vec<(Duration, usize)>,
    silence: Duration,
    longest_silence: Duration,
}

impl World {
    fn new(lines: [Line; 5], current: usize) -> Self {
        Self {
            now: Duration::ZERO,
            policy: PathPolicy::for_link(Duration::ZERO, candidate(current)),
            lines,
            current,
            usage: Usage::Traffic,
            budget_wait: Duration::ZERO,
            timeout: None,
            running: Vec::new(),
            attempts: Vec::new(),
            moves: Vec::new(),
            silence: Duration::ZERO,
            longest_silence: Duration::ZERO,
        }
    }

    fn run(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        self.act();
        while self.now < end {
            self.now += STEP;
            if self.observe() || self.timeout.is_some_and(|at| at <= self.now) {
                self.act();
            }
            while let Some(due) = self.running.iter().position(|(at, _)| *at <= self.now) {
                let (_, action) = self.running.remove(due);
                self.finish(action);
                self.act();
            }
        }
    }

    /// Returns whether the policy has had an event.
    fn observe(&mut self) -> bool {
        let line = self.lines[self.current];
        let Ok(rtt) = line.rtt() else {
            self.silence += STEP;
            self.longest_silence = self.longest_silence.max(self.silence);
            let is_trouble = self.silence >= Duration::from_secs(1) && self.policy.has_path();
            if is_trouble {
                self.policy
                    .handle_trouble(self.now, Trouble::Silence, ANSWER_TIME);
            }
            return is_trouble;
        };
        self.silence = Duration::ZERO;
        if self
            .now
            .as_millis()
            .is_multiple_of(SAMPLE_INTERVAL.as_millis())
        {
            let (usage, is_lossy) = (self.usage, line == Throttled);
            self.policy.handle_sample(Sample {
                usage,
                rtt: Some(rtt),
                is_lossy,
            });
            if is_lossy {
                self.policy
                    .handle_trouble(self.now, Trouble::Loss, ANSWER_TIME);
            }
            return true;
        }
        false
    }

    fn act(&mut self) {
        while let Some(action) = self.policy.poll_action(self.now) {
            match &action {
                Action::Cancel => self.running.clear(),
                Action::List => self.list(),
                Action::RequestOffer => {}
                Action::AwaitBudget => self.running.push((self.now + self.budget_wait, action)),
                Action::Check(_) => self.start(self.current, action),
                Action::Try(attempt) => {
                    self.attempts.push((self.now, attempt.clone()));
                    self.start(index_of(attempt), action);
                }
            }
        }
        self.timeout = self.policy.poll_timeout();
        assert!(
            self.timeout.is_none_or(|at| at > self.now),
            "the driver would spin"
        );
        assert!(self.running.len() <= 2 * RANKS.len() + 2);
    }

    fn list(&mut self) {
        let first = if self.current == DIRECT { TCP } else { DIRECT };
        let listed = (first..RANKS.len()).map(|index| Listed {
            candidate: candidate(index),
            rank: RANKS[index],
            least_rtt: Duration::ZERO,
        });
        self.policy.set_candidates(self.now, listed.collect());
    }

    fn start(&mut self, line: usize, action: Action) {
        let time = self.lines[line].test_time().max(STEP);
        self.running.push((self.now + time, action));
    }

    fn finish(&mut self, action: Action) {
        let current = self.lines[self.current];
        match action {
            Action::Check(test @ Test::Trial(_)) if current == Throttled => {
                self.policy
                    .handle_check(self.now, test, Err(PathFailure::Lossy));
            }
            Action::Check(test) => {
                self.policy
                    .handle_check(self.now, test, current.rtt().map(drop))
            }
            Action::Try(attempt) => {
                let (index, current_rtt) = (index_of(&attempt), current.rtt().ok());
                let result = match attempt.test {
                    Test::Open => Ok(Quality::default()),
                    _ => self.lines[index]
                        .rtt()
                        .map(|rtt| Quality { rtt, current_rtt }),
                };
                if self.policy.handle_result(self.now, &attempt, result) == Verdict::Move {
                    self.current = index;
                    self.moves.push((self.now, index));
                }
            }
            Action::AwaitBudget => {
                self.policy.start_comparison(self.now);
            }
            Action::Cancel | Action::List | Action::RequestOffer => unreachable!(),
        }
    }

    fn attempts_of(&self, index: usize) -> Vec<Duration> {
        let wanted = self
            .attempts
            .iter()
            .filter(|(_, attempt)| index_of(attempt) == index);
        wanted.map(|(at, _)| *at).collect()
    }
}

#[test]
fn a_direct_link_that_is_near_or_has_no_traffic_tries_nothing_and_needs_no_timer() {
    for (rtt, usage) in [(4, Usage::Traffic), (300, Usage::Open), (300, Usage::Idle)] {
        let mut world = World::new([Open(rtt), Open(1), Open(1), Open(1), Open(1)], DIRECT);
        world.usage = usage;
        world.run(600);
        assert_eq!(
            (world.attempts.len(), world.policy.poll_timeout()),
            (0, None)
        );
    }
}

#[test]
fn a_search_tries_tcp_then_the_relays_and_a_node_behind_a_nat_last() {
    let mut world = World::new([Blocked; 5], DIRECT);
    world.run(3);
    let first = [TCP, KNOWN, LINKED, NAT].map(|index| world.attempts_of(index)[0].as_millis());
    assert_eq!(first, [1250, 1500, 1500, 1750]);
}

#[test]
fn a_round_trip_of_seconds_does_not_delay_a_search() {
    let mut world = World::new([Blocked, Open(10), Blocked, Blocked, Blocked], DIRECT);
    world
        .policy
        .handle_trouble(world.now, Trouble::Silence, Duration::from_secs(8));
    world.run(2);
    assert_eq!(world.current, TCP);
}

#[test]
fn small_steps_to_better_ranks_do_not_add_up_to_a_slow_path() {
    let mut world = World::new([Open(60), Open(48), Open(39), Blocked, Blocked], DIRECT);
    world.run(600);
    let moves: Vec<_> = world.moves.iter().map(|(_, to)| *to).collect();
    assert_eq!(moves, [KNOWN, TCP]);
}

#[test]
fn a_linked_relay_may_dial_only_after_it_has_refused() {
    let mut world = World::new([Blocked; 5], DIRECT);
    world.lines[LINKED] = Fails(PathFailure::RelayRefused);
    world.run(3);
    world
        .attempts
        .retain(|(_, attempt)| index_of(attempt) == LINKED);
    assert!(!world.attempts[0].1.may_dial && world.attempts[1].1.may_dial);
}

#[test]
fn every_kind_of_failure_backs_off() {
    use PathFailure::*;
    for failure in [
        NoAnswer,
        ClosedPort,
        NoRoute,
        Refused,
        RelayUnreachable,
        RelayRefused,
        Lossy,
    ] {
        for (line, usage, most) in [
            (Blocked, Usage::Traffic, [600, 600, 600, 85]),
            (Open(50), Usage::Traffic, [85, 35, 35, 35]),
            (Open(50), Usage::Idle, [15, 8, 8, 8]),
        ] {
            let mut world = World::new([Fails(failure); 5], NAT);
            (world.lines[NAT], world.usage) = (line, usage);
            world.run(600);
            for (index, most) in most.into_iter().enumerate() {
                let count = world.attempts_of(index).len();
                assert!(
                    (3..=most).contains(&count),
                    "{failure:?} {usage:?} {index}: {count}"
                );
            }
        }
    }
}

#[test]
fn a_link_leaves_a_relay_behind_a_nat_for_one_that_is_as_fast() {
    let mut world = World::new([Blocked, Blocked, Blocked, Blocked, Open(20)], NAT);
    world.run(600);
    world.lines[KNOWN] = Open(20);
    world.run(30);
    assert_eq!(world.current, KNOWN);
}

#[test]
fn a_throttled_path_is_left_and_tried_ever_more_rarely() {
    let mut world = World::new([Throttled, Open(10), Blocked, Blocked, Blocked], TCP);
    world.run(2000);
    let returns: Vec<_> = world.moves.iter().filter(|(_, to)| *to == DIRECT).collect();
    let gaps: Vec<_> = returns
        .windows(2)
        .map(|pair| pair[1].0 - pair[0].0)
        .collect();
    assert!(
        gaps.len() > 3 && gaps.windows(2).all(|pair| pair[1] > pair[0] * 3 / 2),
        "{gaps:?}"
    );
    // The hold does not keep the link from its last path.
    assert_eq!(world.current, TCP);
    world.lines[TCP] = Blocked;
    world.run(2);
    assert_eq!(world.current, DIRECT);
}

#[test]
fn round_trips_that_vary_by_a_third_move_no_link() {
    let mut world = World::new([Blocked, Blocked, Open(30), Open(30), Blocked], KNOWN);
    for round in 0..20 {
        world.lines[KNOWN + round % 2] = Open(40);
        world.lines[LINKED - round % 2] = Open(30);
        world.run(60);
    }
    assert_eq!(world.moves, []);
}

#[test]
fn a_tcp_port_that_accepts_and_closes_is_taken_once_and_then_left_for_a_relay() {
    let mut world = World::new([Blocked, Blocked, Open(30), Blocked, Blocked], TCP);
    for expected in [TCP, KNOWN] {
        world.lines[TCP] = Fails(PathFailure::NoAnswer);
        world.policy.handle_end(world.now);
        world.run(1);
        assert_eq!(world.moves.pop().map(|(_, to)| to), Some(expected));
    }
}

#[test]
fn an_offer_ends_a_pause_and_a_flood_of_offers_is_ignored() {
    let mut world = World::new([Blocked, Open(30), Blocked, Blocked, Blocked], TCP);
    world.usage = Usage::Idle;
    world.run(600);
    world.attempts.clear();
    for _ in 0..1000 {
        world.policy.handle_offer(world.now, &candidate(DIRECT));
        world.act();
    }
    assert_eq!(world.attempts.len(), OFFER_BURST as usize);
}

#[test]
fn comparisons_take_turns_within_the_budget() {
    let mut world = World::new([Open(50); 5], DIRECT);
    world.budget_wait = Duration::from_secs(60);
    world.run(500);
    let counts = [TCP, KNOWN, LINKED, NAT].map(|index| world.attempts_of(index).len());
    assert_eq!(counts, [2; 4]);
}

#[test]
fn a_link_that_is_fast_again_drops_the_comparison_that_it_has_waited_for() {
    let mut world = World::new([Open(50); 5], DIRECT);
    world.budget_wait = Duration::from_secs(60);
    world.run(30);
    world.lines[DIRECT] = Open(1);
    world.run(100);
    assert_eq!(world.attempts, []);
}

#[test]
fn a_failover_and_the_return_from_it_need_no_budget() {
    let mut world = World::new([Open(50); 5], DIRECT);
    world.budget_wait = Duration::from_secs(3600);
    world.run(30);
    world.lines[DIRECT] = Blocked;
    world.run(2);
    assert_eq!(world.current, TCP);
    world.lines[DIRECT] = Open(50);
    world.run(10);
    assert_eq!(world.current, DIRECT);
}

fn weather() -> impl Strategy<Value = [Line; 5]> {
    let line = prop_oneof![
        3 => (5..300_u64).prop_map(Open),
        2 => Just(Blocked),
        1 => Just(Fails(PathFailure::RelayRefused)),
    ];
    let works = |lines: &[Line; 5]| lines.iter().any(|line| line.rtt().is_ok());
    prop::array::uniform5(line).prop_filter("one path works", works)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn in_any_weather_a_link_keeps_a_path_leaves_a_slow_one_and_comes_to_rest(
        changes in prop::collection::vec(weather(), 1..6)
    ) {
        let mut world = World::new([Open(10); 5], DIRECT);
        for lines in changes {
            world.lines = lines;
            let best = lines.iter().filter_map(|line| line.rtt().ok()).min().unwrap();
            let mut slow_seconds = 0;
            for _ in 0..150 {
                world.run(1);
                slow_seconds += u32::from(!lines[world.current].rtt().is_ok_and(|rtt| rtt < 2 * best));
            }
            prop_assert!(slow_seconds <= 60, "{:?}", world.moves);
            world.moves.clear();
            world.run(60);
            prop_assert_eq!(&world.moves, &[]);
        }
        prop_assert!(world.longest_silence < Duration::from_secs(3));
    }
}
