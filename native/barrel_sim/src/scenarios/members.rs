//! Failure detection in a cluster that grew by real joins (M2).

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Plan, cluster};
use crate::adapter::{SimNode, config, id};
use crate::kernel::{Fault, NodeNo, PPM, Rule, World};
use crate::report::{Findings, Limit};
use crate::subject::{Profile, Subject};

/// The allowance beyond the link timeout and the suspect timeout.
const MARGIN: Duration = Duration::from_secs(1);

/// Probe periods for detecting a death that no neighbour survived.
const ROUNDS: u32 = 3;

/// The delay from a lost last packet on a 10 ms link. An estimate: three round trips.
const RESENT: Duration = Duration::from_millis(60);

/// The largest world that is also run with constant link resets, which no real network has.
const MOST_BROKEN: u32 = 100;

/// The time in which a wrongly suspected node would be reported down.
const AFTERMATH: Duration = Duration::from_secs(60);

pub(super) fn run(plan: Plan) -> Findings {
    let mut findings = Findings::default();
    let grown = cluster::grown(plan.nodes, plan.seed);
    let known = grown
        .running()
        .iter()
        .filter_map(|node| grown.machine(*node))
        .map(|one| one.node().members().up())
        .min();
    findings.note(
        "M2",
        "members that every node knows",
        known.unwrap_or(0) as f64,
        Limit::AtLeast(f64::from(plan.nodes)),
    );
    let (victim, bound) = (plan.nodes / 2, bound(&grown));
    for (with_neighbours, more) in [(false, 0), (true, ROUNDS)] {
        let bound = bound + config(Profile::Shipped).members.probe_period * more;
        death(grown.clone(), victim, with_neighbours, bound, &mut findings);
    }
    freeze(grown.clone(), victim, &mut findings);
    loss(
        grown.clone(),
        Fault::Late(RESENT),
        "5 % of all messages are sent again",
        Limit::AtMost(0.0),
        &mut findings,
    );
    // This gets worse with the cluster's size, because every link fails within seconds.
    if plan.nodes <= MOST_BROKEN {
        loss(
            grown,
            Fault::Reset,
            "5 % of all messages end their link",
            Limit::Shown,
            &mut findings,
        );
    }
    findings
}

/// The deadline for reporting a death that a neighbour survived.
fn bound(world: &World<SimNode>) -> Duration {
    let members = config(Profile::Shipped).members;
    let suspicion = world.machine(0).map_or(members.suspect_max, |one| {
        one.node().members().suspect_timeout()
    });
    members.link_timeout + suspicion + MARGIN
}

fn death(
    mut world: World<SimNode>,
    victim: NodeNo,
    with_neighbours: bool,
    bound: Duration,
    findings: &mut Findings,
) {
    let neighbours = world
        .machine(victim)
        .map(SimNode::neighbours)
        .unwrap_or_default();
    world.crash(victim);
    if with_neighbours {
        neighbours.iter().for_each(|node| world.crash(*node));
    }
    let until = world.now().after(bound);
    world.take_events();
    world.run_until(until);
    let reporters = reporters_of(&mut world, Some(victim));
    let living = world.running().len();
    let who = if with_neighbours {
        "a node and all its neighbours die"
    } else {
        "a node dies"
    };
    let what = format!(
        "{who}: reported within {} s, % of the living",
        bound.as_secs()
    );
    findings.note(
        "M2",
        what,
        100.0 * reporters.len() as f64 / living as f64,
        Limit::AtLeast(99.0),
    );
    findings.add_history(world.hash().value(), world.steps());
}

fn freeze(mut world: World<SimNode>, victim: NodeNo, findings: &mut Findings) {
    let span = config(Profile::Shipped).members.link_timeout - Duration::from_secs(1);
    world.take_events();
    world.freeze(victim, span);
    let until = world.now().after(span + AFTERMATH);
    world.run_until(until);
    let reporters = reporters_of(&mut world, None);
    findings.note(
        "M2",
        "a node freezes for less than the link timeout: reported dead by",
        reporters.len() as f64,
        Limit::AtMost(0.0),
    );
    findings.add_history(world.hash().value(), world.steps());
}

fn loss(mut world: World<SimNode>, act: Fault, name: &str, limit: Limit, findings: &mut Findings) {
    world.take_events();
    world.set_rules(vec![Rule::everywhere(PPM / 20, act)]);
    let until = world.now().after(AFTERMATH);
    world.run_until(until);
    world.set_rules(Vec::new());
    let until = world.now().after(AFTERMATH);
    world.run_until(until);
    let reporters = reporters_of(&mut world, None);
    findings.note(
        "M2",
        format!("{name}: living reported dead by"),
        reporters.len() as f64,
        limit,
    );
    findings.add_history(world.hash().value(), world.steps());
}

/// The running nodes that have reported `victim` down, or any node if `victim` is `None`.
fn reporters_of(world: &mut World<SimNode>, victim: Option<NodeNo>) -> BTreeSet<NodeNo> {
    let matches = |event: &barrel_node::Event| match event {
        barrel_node::Event::NodeDown { node, .. } => {
            victim.is_none_or(|victim| *node == id(victim))
        }
        _ => false,
    };
    let all = world.take_events();
    let reporters = all
        .into_iter()
        .filter(|one| matches(&one.event))
        .map(|one| one.node);
    reporters
        .filter(|node| world.machine(*node).is_some())
        .collect()
}
