//! The cost when all nodes join at once through one contact, as after a deployment. Row H14.

use std::time::Duration;

use super::{Plan, cluster};
use crate::adapter::{SimNode, config};
use crate::kernel::{Config, World};
use crate::report::{Findings, Limit};
use crate::subject::{Profile, Subject};

/// The duration of the measurement. The clusters are complete much earlier.
const WATCHED: Duration = Duration::from_secs(30);

/// The target for a node's dials in that time, for any cluster size. Five neighbours cost 2.5 dials,
/// because each link has two ends. Shuffles and probes cost 4; the rest is the search for free slots.
const MOST_DIALS: f64 = 16.0;

/// Seconds until every node knows all members, whatever the size of the cluster. Unlike those of `make cluster`,
/// these nodes do not share processors.
const MOST_SECONDS: f64 = 3.0;

/// The precision of that time.
const STEP: Duration = Duration::from_millis(100);

pub(super) fn run(plan: Plan) -> Findings {
    let mut findings = Findings::default();
    for nodes in [plan.nodes / 10, plan.nodes / 3, plan.nodes] {
        let mut world = World::new(Config {
            idle_timeout: config(Profile::Shipped).members.link_timeout,
            ..Config::new(plan.seed)
        });
        for _ in 0..nodes {
            let node = world.add();
            cluster::start(&mut world, node, plan.seed);
        }
        cluster::run(&mut world, Duration::from_secs(1));
        for node in 1..nodes {
            world.act(node, |machine, now| machine.join(now, 0));
        }
        let mut elapsed = Duration::ZERO;
        while elapsed < WATCHED && fewest_members(&world) < nodes as usize {
            cluster::run(&mut world, STEP);
            elapsed += STEP;
        }
        findings.note(
            "H14",
            format!("crowd of {nodes}: seconds until each knows all"),
            elapsed.as_secs_f64(),
            Limit::AtMost(MOST_SECONDS),
        );
        cluster::run(&mut world, WATCHED - elapsed);
        note(&world, nodes, &mut findings);
        findings.add_history(world.hash().value(), world.steps());
    }
    findings
}

fn fewest_members(world: &World<SimNode>) -> usize {
    let running = world.running();
    let machines = running.iter().filter_map(|node| world.machine(*node));
    let known = machines.map(|one| one.node().members().up());
    known.min().unwrap_or(0)
}

/// Reports the dials, because their handshakes are most of the work of a starting node.
fn note(world: &World<SimNode>, nodes: u32, findings: &mut Findings) {
    let running = world.running();
    findings.note(
        "H14",
        format!("crowd of {nodes}: members that every node knows"),
        fewest_members(world) as f64,
        Limit::AtLeast(f64::from(nodes)),
    );
    let dials: u32 = running.iter().map(|node| world.counts(*node).dials).sum();
    findings.note(
        "H14",
        format!(
            "crowd of {nodes}: dials of a node in {} s",
            WATCHED.as_secs()
        ),
        f64::from(dials) / f64::from(nodes.max(1)),
        Limit::AtMost(MOST_DIALS),
    );
}
