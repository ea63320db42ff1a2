//! Many nodes die at once (H7 to H11, P5).
//!
//! Each survivor sees the links to its dead neighbours fail immediately, and repairs its view.
//! After three seconds, less than a third of a cycle, a survivor broadcasts.

use std::time::Duration;

use super::base::{self, CYCLE};
use super::worlds::Worlds;
use super::{PROFILES, Plan};
use crate::kernel::{NodeNo, SimRng, World, mix};
use crate::measure::{Graph, broadcast};
use crate::report::{Chart, Findings, Limit, Series};
use crate::subject::{Profile, Subject};

/// The percentages of nodes that die. The paper's profile runs all; the others run the ends and the
/// hard cases.
const PERCENTS: [u32; 8] = [10, 20, 30, 50, 70, 80, 90, 95];
const FEWER_PERCENTS: [u32; 5] = [10, 50, 80, 90, 95];

/// The time that the survivors get to repair their views.
const REPAIR: Duration = Duration::from_secs(3);

/// How long a broadcast is measured: twice the longest T1. Later, the next shuffles would add links.
const WATCH: Duration = Duration::from_secs(2);

/// Messages before the failure, so that there is a tree.
const WARM_UP: u64 = 3;

pub(super) fn run<S: Subject>(plan: Plan, worlds: &Worlds<S>) -> Findings {
    let mut findings = Findings::default();
    for profile in PROFILES {
        let mut world = worlds.settled(plan, profile);
        for number in 0..WARM_UP {
            broadcast(&mut world, 0, number, WATCH);
        }
        let mut curve = Vec::new();
        let percents: &[u32] = match profile {
            Profile::Paper => &PERCENTS,
            Profile::Large | Profile::Shipped => &FEWER_PERCENTS,
        };
        for &percent in percents {
            let reliability = kill(world.clone(), plan, profile, percent, &mut findings);
            curve.push((f64::from(percent), reliability));
        }
        findings.charts.push(Chart {
            file: "reliability".into(),
            title: format!(
                "Reliability of the first broadcast after failures, {} nodes",
                plan.nodes
            ),
            x_label: "nodes that died at once, %".into(),
            y_label: "survivors that received it, %".into(),
            series: vec![Series {
                name: format!("{}, seed {}", profile.name(), plan.seed),
                points: curve,
            }],
        });
    }
    findings.append(after_quiet_hour(plan, worlds));
    findings
}

/// The same limits hold after shuffles have been rare for an hour.
fn after_quiet_hour<S: Subject>(plan: Plan, worlds: &Worlds<S>) -> Findings {
    let mut findings = Findings::default();
    let mut world = worlds.settled(plan, Profile::Shipped);
    base::run(&mut world, Duration::from_secs(3600));
    for number in 0..WARM_UP {
        broadcast(&mut world, 0, number, WATCH);
    }
    for percent in FEWER_PERCENTS {
        kill(
            world.clone(),
            plan,
            Profile::Shipped,
            percent,
            &mut findings,
        );
    }
    for figure in &mut findings.figures {
        figure.what.insert_str(0, "after a quiet hour, ");
    }
    findings
}

fn kill<S: Subject>(
    mut world: World<S>,
    plan: Plan,
    profile: Profile,
    percent: u32,
    findings: &mut Findings,
) -> f64 {
    let mut rng = SimRng::new(mix(plan.seed) ^ u64::from(percent));
    let mut order: Vec<NodeNo> = world.running();
    rng.shuffle(&mut order);
    let dead = order.len() * percent as usize / 100;
    world.reset_counts();
    for node in &order[..dead] {
        world.crash(*node);
    }
    let before = Graph::of(&world).giant_percent();
    let informed = with_living_peer(&world);
    let died = world.now();
    base::run(&mut world, REPAIR);
    let name = profile.name();
    let what = |what: &str| format!("{percent} % die, {name}: {what}");
    findings.note(
        "-",
        what("largest component before repair, %"),
        before,
        Limit::Shown,
    );
    let component = Graph::of(&world).giant_percent();
    let limit = if percent == 95 {
        component_limit(profile, plan)
    } else {
        Limit::Shown
    };
    findings.note(
        row_of(percent),
        what("largest component, %"),
        component,
        limit,
    );
    dials(&world, profile, percent, findings);
    let from = *rng.pick(&order[dead..]).unwrap_or(&0);
    let first = broadcast(&mut world, from, 1000, WATCH);
    findings.note(
        row_of(percent),
        what("reliability, %"),
        first.reliability(),
        reliability_limit(profile, percent),
    );
    if percent <= 80 {
        let missed = first.missed.iter().filter(|node| informed.contains(node));
        findings.note(
            "H7",
            what("missed survivors that knew a living peer"),
            missed.count() as f64,
            Limit::AtMost(0.0),
        );
    }
    let second = broadcast(&mut world, from, 1001, WATCH);
    if percent <= 80 {
        findings.note(
            "P5",
            what("redundancy of the first broadcast"),
            first.redundancy(),
            Limit::AtMost(2.3),
        );
        findings.note(
            "P5",
            what("redundancy of the second"),
            second.redundancy(),
            second_limit(plan),
        );
        heal(&mut world, died, profile, percent, findings);
    }
    findings.note(
        "-",
        what("last node received the first after, ms"),
        first.percentile_ms(100) as f64,
        Limit::Shown,
    );
    findings.add_history(world.hash().value(), world.steps());
    first.reliability()
}

/// The running nodes that have a running one in either view.
fn with_living_peer<S: Subject>(world: &World<S>) -> Vec<NodeNo> {
    let knows_one = |machine: &S| {
        let mut peers = machine.neighbours().into_iter().chain(machine.passive());
        peers.any(|peer| world.machine(peer).is_some())
    };
    let mut nodes = world.running();
    nodes.retain(|node| world.machine(*node).is_some_and(knows_one));
    nodes
}

fn dials<S: Subject>(world: &World<S>, profile: Profile, percent: u32, findings: &mut Findings) {
    let living = world.running();
    let failed: u64 = living
        .iter()
        .map(|node| u64::from(world.counts(*node).failed_dials))
        .sum();
    let limit = match (percent, profile) {
        (80, Profile::Paper) => Limit::AtMost(16.0),
        _ => Limit::Shown,
    };
    let name = profile.name();
    findings.note(
        "H11",
        format!("{percent} % die, {name}: failed dials of a survivor"),
        failed as f64 / living.len() as f64,
        limit,
    );
}

/// Reports the cycle after the failure in which the overlay is one component again.
fn heal<S: Subject>(
    world: &mut World<S>,
    died: crate::kernel::Time,
    profile: Profile,
    percent: u32,
    findings: &mut Findings,
) {
    const MAX_CYCLES: u32 = 5;
    let mut cycles = f64::NAN;
    for cycle in 1..=MAX_CYCLES {
        world.run_until(died.after(CYCLE * cycle).max(world.now()));
        world.take_events();
        if Graph::of(world).giant().len() == world.running().len() {
            cycles =
                f64::from(cycle.max((world.now().since(died).as_secs() / CYCLE.as_secs()) as u32));
            break;
        }
    }
    findings.note(
        "H10",
        format!(
            "{percent} % die, {}: cycles until one component",
            profile.name()
        ),
        cycles,
        Limit::AtMost(1.0),
    );
}

fn row_of(percent: u32) -> &'static str {
    match percent {
        90 => "H8",
        95 => "H9",
        _ => "H7",
    }
}

/// When 95 % die, one survivor in five loses its whole passive view of 30. The default profile has
/// the same 30, plus its list of lost peers. Among fifty survivors, each counts two percent.
fn component_limit(profile: Profile, plan: Plan) -> Limit {
    Limit::AtLeast(match profile {
        Profile::Large => 99.5,
        Profile::Paper | Profile::Shipped if is_large(plan) => 92.0,
        Profile::Paper | Profile::Shipped => 75.0,
    })
}

/// Whether the world is about the size for which the targets were set.
fn is_large(plan: Plan) -> bool {
    plan.nodes >= 5000
}

/// Among a few hundred survivors, each link that the overlay switches meanwhile is significant.
fn second_limit(plan: Plan) -> Limit {
    Limit::AtMost(if is_large(plan) { 0.01 } else { 0.05 })
}

/// When 80 % die, 0.8^35 = 0.04 % of the survivors lose all peers of both views. In the paper's
/// protocol they stay alone until another node asks them, so it reaches almost 100 %, but not always all.
fn reliability_limit(profile: Profile, percent: u32) -> Limit {
    match (percent, profile) {
        (95, _) => Limit::Shown,
        (90, Profile::Large) => Limit::AtLeast(99.95),
        (90, _) => Limit::AtLeast(99.5),
        (80, Profile::Paper) => Limit::AtLeast(99.9),
        _ => Limit::AtLeast(100.0),
    }
}
