//! A quiet cluster handles faults as soon as one whose periods are fixed (Q3).

use std::time::Duration;

use barrel_node::Event;

use super::Plan;
use super::cluster;
use crate::adapter::{SimNode, StartParams};
use crate::kernel::{Config, NodeNo, World};
use crate::report::{Findings, Limit};
use crate::subject::Subject;

/// The clusters of each kind. Probes are random, so only means can be compared.
const RUNS: u64 = 100;

/// After this time the pace is at its slowest.
const QUIET: Duration = Duration::from_secs(600);

const STEP: Duration = Duration::from_millis(100);

/// A fault that is not handled within this time fails its row.
const GIVE_UP: Duration = Duration::from_secs(300);

/// Applies a fault, and returns the seconds until the cluster has handled it.
type Fault = fn(World<SimNode>) -> f64;

const FAULTS: [(&str, Fault); 6] = [
    ("a node dies", |world| kill(world, &[1])),
    ("a node dies with its neighbours", kill_with_neighbours),
    ("two nodes are cut off", |mut world| split(&mut world, 2)),
    ("a short netsplit ends", |world| {
        let half = world.len() / 2;
        heal_after(world, half, Duration::from_secs(30))
    }),
    ("a long netsplit ends", |world| {
        let half = world.len() / 2;
        heal_after(world, half, QUIET)
    }),
    ("a lone node returns", |world| heal_after(world, 1, QUIET)),
];

#[derive(Clone, Copy, PartialEq)]
enum Periods {
    Default,
    Fixed,
}

pub(super) fn run(plan: Plan) -> Findings {
    let mut findings = Findings::default();
    let mut false_reports = 0;
    let [quiet, fixed] = [Periods::Default, Periods::Fixed].map(|periods| {
        let mut means = [0.0; FAULTS.len()];
        for run in 0..RUNS {
            let world = settle(plan.nodes, plan.seed * RUNS + run, periods);
            for (mean, (_, fault)) in means.iter_mut().zip(FAULTS) {
                *mean += fault(world.clone()) / RUNS as f64;
            }
            findings.add_history(world.hash().value(), world.steps());
            false_reports += count_false_reports(world);
        }
        means
    });
    let what = "a lone node returns: living nodes reported dead";
    findings.note("Q3", what, false_reports as f64, Limit::AtMost(0.0));
    for (at, (name, _)) in FAULTS.into_iter().enumerate() {
        let what = |what| format!("{name}: {what}, s");
        findings.note("-", what("all know after"), quiet[at], Limit::Shown);
        // The means of equal clusters differ by up to about this much.
        let limit = Limit::AtMost(2.0);
        let delay = quiet[at] - fixed[at];
        findings.note("Q3", what("later than with fixed periods"), delay, limit);
    }
    findings
}

fn settle(nodes: u32, seed: u64, periods: Periods) -> World<SimNode> {
    let mut world = World::new(Config {
        keep_alive: Duration::from_secs(1),
        ..Config::new(seed)
    });
    for _ in 0..nodes {
        let node = world.add();
        world.start(node, |now| {
            let mut params = StartParams::shipped(node, seed, now);
            if periods == Periods::Fixed {
                params.config.overlay.slowdown = 1;
                params.config.members.slowdown = 1;
            }
            SimNode::start(params, now)
        });
        if node > 0 {
            world.act(node, |machine, now| machine.join(now, 0));
        }
        cluster::run(&mut world, STEP);
    }
    cluster::run(&mut world, QUIET);
    world
}

fn kill(mut world: World<SimNode>, victims: &[NodeNo]) -> f64 {
    for victim in victims {
        world.crash(*victim);
    }
    let living = world.running().len();
    await_sizes(&mut world, |_| living)
}

fn kill_with_neighbours(world: World<SimNode>) -> f64 {
    let mut victims = world
        .machine(1)
        .map(Subject::neighbours)
        .unwrap_or_default();
    victims.push(1);
    kill(world, &victims)
}

/// Cuts off the last `count` nodes.
fn split(world: &mut World<SimNode>, count: usize) -> f64 {
    let others = world.len() - count;
    world.partition(&[world.running().split_off(others)]);
    await_sizes(world, |node| {
        if (node as usize) < others {
            others
        } else {
            count
        }
    })
}

fn heal_after(mut world: World<SimNode>, count: usize, apart: Duration) -> f64 {
    split(&mut world, count);
    cluster::run(&mut world, apart);
    world.heal();
    let all = world.len();
    await_sizes(&mut world, |_| all)
}

/// A node that was cut off returns with the claim that all others are unreachable.
fn count_false_reports(mut world: World<SimNode>) -> usize {
    const MINUTE: Duration = Duration::from_secs(60);
    split(&mut world, 1);
    cluster::run(&mut world, MINUTE);
    world.heal();
    world.run_until(world.now().after(MINUTE));
    let events = world.take_events().into_iter();
    events
        .filter(|one| matches!(one.event, Event::NodeDown { .. }))
        .count()
}

/// The seconds until each running node has the expected number of members, or NaN.
fn await_sizes(world: &mut World<SimNode>, expected: impl Fn(NodeNo) -> usize) -> f64 {
    let begun = world.now();
    while world.now().since(begun) < GIVE_UP {
        cluster::run(world, STEP);
        let size = |node| world.machine(node).map(|one| one.node().members().up());
        let mut nodes = world.running().into_iter();
        if nodes.all(|node| size(node) == Some(expected(node))) {
            return world.now().since(begun).as_secs_f64();
        }
    }
    f64::NAN
}
