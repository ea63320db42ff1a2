//! Links fail during broadcasts (P6, the tree alone).
//!
//! `registry` measures the repair by sync, with whole nodes.

use std::time::Duration;

use super::Plan;
use super::worlds::Worlds;
use crate::kernel::{Fault, PPM, Rule, SimRng, mix};
use crate::measure::broadcast;
use crate::report::{Findings, Limit};
use crate::subject::{Profile, Subject};

/// Broadcasts that build the tree.
const WARM_UP: u64 = 10;

/// Broadcasts while links fail.
const MEASURED: u64 = 10;

/// How long each is measured: four times the longest T1, and less than a third of the sync period.
const WATCH: Duration = Duration::from_secs(4);

/// Messages per million that reset their link.
const RESETS: u32 = PPM / 50;

pub(super) fn run<S: Subject>(plan: Plan, worlds: &Worlds<S>) -> Findings {
    let mut findings = Findings::default();
    let mut world = worlds.settled(plan, Profile::Shipped);
    let nodes = world.running();
    let mut rng = SimRng::new(mix(plan.seed ^ 6));
    let mut send = |world: &mut _, number| {
        let from = *rng.pick(&nodes).unwrap_or(&0);
        broadcast::<S>(world, from, number, WATCH)
    };
    for number in 0..WARM_UP {
        send(&mut world, number);
    }
    world.set_rules(vec![Rule::everywhere(RESETS, Fault::Reset)]);
    let (mut living, mut received, mut payload) = (0, 0, 0);
    for number in 0..MEASURED {
        let delivery = send(&mut world, WARM_UP + number);
        living += delivery.living;
        received += delivery.living - delivery.missed.len();
        payload += delivery.cost.payload;
    }
    findings.note(
        "P6",
        "2 % of all messages end their link: broadcasts received within 4 s, %",
        100.0 * received as f64 / living.max(1) as f64,
        Limit::AtLeast(99.9),
    );
    findings.note(
        "-",
        "2 % of all messages end their link: redundancy",
        payload as f64 / received.max(1) as f64 - 1.0,
        Limit::Shown,
    );
    findings.add_history(world.hash().value(), world.steps());
    findings
}
