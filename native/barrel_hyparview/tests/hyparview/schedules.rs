// SPDX-License-Identifier: Apache-2.0

//! Random schedules of joins, departures, crashes, link faults and delays. Whenever no message is
//! in flight, the active views are symmetric.
//!
//! `BARREL_SCHEDULES` sets the number of schedules (default 500) and `BARREL_SEED` their seed. A
//! failing schedule is shrunk and printed.

use proptest::prelude::*;
use proptest::test_runner::{Config as Runs, RngAlgorithm, TestError, TestRng, TestRunner};

use crate::world::{Step, World};
use barrel_hyparview::{AntiHub, Config, EvictionCap, Switch};

fn number(name: &str, default: u32) -> u32 {
    let value = std::env::var(name).ok();
    value.map_or(default, |value| value.parse().expect(name))
}

fn runner(schedules: u32) -> TestRunner {
    // XorShift, because ChaCha is slow in debug builds.
    let mut seed = [7; 16];
    seed[..4].copy_from_slice(&number("BARREL_SEED", 1).to_le_bytes());
    let runs = Runs {
        cases: schedules,
        failure_persistence: None,
        max_shrink_iters: 20_000,
        ..Runs::default()
    };
    TestRunner::new_with_rng(runs, TestRng::from_seed(RngAlgorithm::XorShift, &seed))
}

/// Views so small that they are always full and evictions are frequent.
fn tight(config: Config) -> Config {
    Config {
        active_size: Some(2),
        passive_size: 4,
        arwl: 3,
        prwl: 1,
        ..config
    }
}

/// Which additions are on.
#[derive(Clone, Copy, Debug)]
enum Kind {
    Paper,
    Mixing,
    Shipped,
    Open,
}

fn config(kind: Kind) -> Config {
    let switch = Switch {
        percent: 100,
        ..Switch::default()
    };
    let cap = EvictionCap {
        keep_oldest: 1,
        ..EvictionCap::default()
    };
    let anti_hub = AntiHub {
        joins: 1,
        ..AntiHub::default()
    };
    let paper = tight(Config::paper());
    let shipped = Config {
        switch: Some(switch.clone()),
        eviction_cap: Some(cap),
        anti_hub: Some(anti_hub),
        rate_limit: None,
        ..tight(Config::default())
    };
    match kind {
        Kind::Paper => paper,
        Kind::Mixing => Config {
            switch: Some(switch),
            ..paper
        },
        Kind::Shipped => shipped,
        Kind::Open => Config {
            active_size: None,
            ..shipped
        },
    }
}

type Schedule = (Kind, usize, Vec<Step>);

fn schedules() -> impl Strategy<Value = Schedule> {
    let kinds = [Kind::Paper, Kind::Mixing, Kind::Shipped, Kind::Open];
    let steps = prop::collection::vec(Step::any(), 0..120);
    (prop::sample::select(kinds.to_vec()), 2..7_usize, steps)
}

fn run((kind, size, steps): Schedule) -> Result<(), TestCaseError> {
    let world = World::new(size, &config(kind));
    world.run(&steps).map_err(TestCaseError::fail)
}

/// Formats a failure on one line, as a call of [`run`].
fn explain(failure: TestError<Schedule>) -> String {
    match failure {
        TestError::Fail(reason, schedule) => format!("{reason}: run({schedule:?})"),
        TestError::Abort(reason) => reason.to_string(),
    }
}

#[test]
fn links_are_symmetric_when_all_is_quiet() {
    let outcome = runner(number("BARREL_SCHEDULES", 500)).run(&schedules(), run);
    outcome.unwrap_or_else(|failure| panic!("{}", explain(failure)));
}

/// Node 0 has two slots and three peers that know no other node. Each that it asks evicts another.
#[test]
fn a_full_island_does_not_swap_its_neighbours_for_ever() {
    use Step::{Close, Deliver, Fail, Forget, Join, Leave, Size, Wait};

    let steps = vec![
        Join(13, 200),
        Wait(0),
        Leave(79),
        Size(0),
        Forget(0, 0),
        Deliver(0),
        Join(41, 44),
        Deliver(160),
        Size(0),
        Join(7, 0),
        Size(0),
        Fail(0),
        Forget(1, 0),
        Deliver(18),
        Join(47, 29),
        Forget(0, 0),
        Close(0),
        Close(0),
        Size(95),
        Close(0),
        Close(0),
        Join(25, 151),
        Size(1),
    ];
    run((Kind::Shipped, 5, steps)).unwrap();
}

#[cfg(feature = "mutants")]
mod mutants {
    use barrel_base::Mutant;

    use super::*;

    fn is_noticed(mutant: &'static str) -> bool {
        let _mutant = Mutant::enable(mutant);
        let outcome = runner(20_000).run(&schedules(), |(kind, size, steps)| {
            let world = World::new(size, &config(kind));
            world.run(&steps).map_err(TestCaseError::fail)
        });
        outcome.is_err()
    }

    #[test]
    fn silent_evictions_are_noticed() {
        assert!(is_noticed("SilentEviction"));
    }

    #[test]
    fn late_accepts_without_an_answer_are_noticed() {
        assert!(is_noticed("LateAcceptIgnored"));
    }

    #[test]
    fn messages_of_old_links_are_noticed() {
        assert!(is_noticed("OldLinks"));
    }

    #[test]
    fn ignored_refusals_are_noticed() {
        assert!(is_noticed("RefusalIgnored"));
    }
}
