//! Nodes die and join continuously (H13).

use std::time::Duration;

use super::base::{self, CYCLE};
use super::worlds::Worlds;
use super::{Plan, Profile};
use crate::kernel::{NodeNo, SimRng, World, mix};
use crate::measure::{Graph, broadcast};
use crate::report::{Findings, Limit};
use crate::subject::Subject;

const CYCLES: u32 = 200;

/// The percentage of nodes that is replaced in each cycle.
const PERCENT: u32 = 1;

/// The largest world that also runs with the paper's profile.
const MOST_TWICE: u32 = 300;

/// Cycles per broadcast.
const BROADCAST: u32 = 4;

/// How long a broadcast is measured.
const WATCH: Duration = Duration::from_secs(4);

pub(super) fn run<S: Subject>(plan: Plan, worlds: &Worlds<S>) -> Findings {
    let mut findings = Findings::default();
    for profile in [Profile::Shipped, Profile::Paper] {
        // 200 cycles of a large world take much of the whole table's time.
        if profile == Profile::Shipped || plan.nodes <= MOST_TWICE {
            churn(plan, profile, worlds, &mut findings);
        }
    }
    findings
}

fn churn<S: Subject>(plan: Plan, profile: Profile, worlds: &Worlds<S>, findings: &mut Findings) {
    let mut world = worlds.settled(plan, profile);
    let mut rng = SimRng::new(mix(plan.seed ^ 13));
    let replaced = (plan.nodes * PERCENT / 100).max(1);
    let (mut whole, mut received, mut living, mut smallest) = (0, 0, 0, 100.0f64);
    for cycle in 0..CYCLES {
        for _ in 0..replaced {
            replace(&mut world, &mut rng, plan.seed ^ u64::from(cycle), profile);
            base::run(&mut world, (CYCLE - WATCH) / replaced);
        }
        let graph = Graph::of(&world);
        whole += u32::from(graph.giant().len() == graph.len());
        smallest = smallest.min(graph.giant_percent());
        if cycle % BROADCAST > 0 {
            base::run(&mut world, WATCH);
            continue;
        }
        let from = *rng.pick(&world.running()).unwrap_or(&0);
        let delivery = broadcast(&mut world, from, u64::from(cycle), WATCH);
        living += delivery.living;
        received += delivery.living - delivery.missed.len();
    }
    let name = profile.name();
    findings.note(
        "H13",
        format!("churn, {name}: cycles with one component, %"),
        100.0 * f64::from(whole) / f64::from(CYCLES),
        Limit::AtLeast(99.9),
    );
    findings.note(
        "-",
        format!("churn, {name}: smallest largest component, %"),
        smallest,
        Limit::Shown,
    );
    findings.note(
        "H13",
        format!("churn, {name}: reliability, %"),
        100.0 * received as f64 / living.max(1) as f64,
        Limit::AtLeast(99.9),
    );
    findings.add_history(world.hash().value(), world.steps());
}

/// Crashes a random node, and joins a new one through a random contact.
fn replace<S: Subject>(world: &mut World<S>, rng: &mut SimRng, seed: u64, profile: Profile) {
    let living = world.running();
    let victim = living[rng.index(living.len())];
    world.crash(victim);
    let contacts: Vec<NodeNo> = world.running();
    let contact = contacts[rng.index(contacts.len())];
    let node = base::add(world, seed, profile);
    base::join(world, node, contact);
}
