// SPDX-License-Identifier: Apache-2.0

//! Runs random schedules, and checks that they detect each broken safety rule.

use super::rng::schedules;
use super::world::World;
use crate::registry::Config;

const STEPS: usize = 120;

/// Runs schedules until one fails, and returns its seed and violation.
fn first_failure(count: u64, adjust: impl Fn(&mut Config)) -> Option<String> {
    let one = std::env::var("BARREL_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok());
    let seeds = one.map_or(0..count, |seed: u64| seed..seed + 1);
    seeds.into_iter().find_map(|seed| {
        let loss = [0, 30, 80][(seed % 3) as usize];
        let run = || World::new(seed, loss, &adjust).run(STEPS);
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run));
        match result {
            Ok(Ok(())) => None,
            Ok(Err(violation)) => Some(format!("BARREL_SEED={seed}: {violation}")),
            Err(_) => Some(format!("BARREL_SEED={seed}: panics")),
        }
    })
}

#[test]
fn replicas_converge_to_the_origins_under_any_schedule() {
    assert_eq!(first_failure(schedules(), |_| ()), None);
}

#[test]
fn replicas_converge_with_small_limits() {
    let failure = first_failure(schedules() / 4, |config| {
        config.limits.max_log = 2;
        config.limits.max_cloud = 2;
        config.limits.max_dead = 2;
        config.limits.max_changes = 4;
    });
    assert_eq!(failure, None);
}

#[cfg(feature = "mutants")]
mod mutants {
    use super::*;
    use barrel_base::Mutant;

    /// Enough schedules to detect the rarest mutant several times.
    const MUTANT_SCHEDULES: u64 = 20_000;

    fn is_detected(mutant: &'static str) -> bool {
        let _mutant = Mutant::enable(mutant);
        let broken = |config: &mut Config| {
            // A short removal log makes live sets more frequent.
            config.limits.max_log = 1;
        };
        first_failure(MUTANT_SCHEDULES, broken).is_some()
    }

    #[test]
    fn chunks_that_claim_too_much_are_detected() {
        assert!(is_detected("OverClaim"));
    }

    #[test]
    fn marking_dead_operations_as_applied_is_detected() {
        assert!(is_detected("ApplyDeadOperations"));
    }

    #[test]
    fn ignoring_holes_in_a_live_set_is_detected() {
        assert!(is_detected("ForgetHoles"));
    }

    #[test]
    fn keeping_the_old_incarnation_is_detected() {
        assert!(is_detected("KeepOldIncarnation"));
    }
}
