//! Failure detection: deaths, false suspicions and restarts (M2).

use std::collections::BTreeMap;
use std::time::Duration;

use barrel_node::Event;

use super::Plan;
use super::converged::{Cluster, link_timeout, members_config};
use crate::adapter::{config, id, node_now, number};
use crate::kernel::{Fault, Latency, NodeNo, PPM, Rule, SimRng, Time, mix};
use crate::report::{Findings, Limit};
use crate::subject::Profile;

/// The one-way latency of every link.
const HOP: Duration = Duration::from_millis(10);

/// Broadcasts that build the tree before any node dies.
const WARM_UP: u32 = 20;
const WARM_UP_SPAN: Duration = Duration::from_secs(10);

/// The number of measured deaths.
const DEATHS: usize = 5;

/// Nodes that die together with all their neighbours.
const DEATHS_WITH_NEIGHBOURS: usize = 3;

/// The allowance beyond the link timeout and the suspect timeout.
const MARGIN: Duration = Duration::from_secs(1);

/// Additional probe periods for a death that no neighbour survives.
const PERIODS: u32 = 3;

/// How long to watch for false reports after all deaths are known.
const AFTERMATH: Duration = Duration::from_secs(3);

/// The percentage of running nodes that must know of a death.
const PERCENT_INFORMED: usize = 99;

/// How long messages are lost.
const LOSSY: Duration = Duration::from_secs(120);

/// The affected messages or links, per million.
const FAULT_PPM: u32 = PPM / 20;

/// Seconds in which links fail.
const RESETS: u32 = 20;

/// The duration of the partition.
const APART: Duration = Duration::from_secs(60);

/// The target for the time until all members are up again after the partition.
const HEAL_TARGET: Duration = Duration::from_secs(60);

/// Measures the detection of real deaths.
pub(super) fn run(plan: Plan) -> Findings {
    let mut findings = Findings::default();
    let mut cluster = begin(plan, &mut findings);
    deaths(&mut cluster, plan, &mut findings);
    deaths_with_neighbours(&mut cluster, plan, &mut findings);
    cluster.close(&mut findings);
    findings
}

/// Measures faults that must not be reported as deaths, restarts and a partition.
pub(super) fn returns(plan: Plan) -> Findings {
    let mut findings = Findings::default();
    let mut cluster = begin(plan, &mut findings);
    frozen(&mut cluster, plan, &mut findings);
    restart(&mut cluster, plan, &mut findings);
    losses(&mut cluster, &mut findings);
    resets(&mut cluster, &mut findings);
    partition(&mut cluster, &mut findings);
    cluster.close(&mut findings);
    findings
}

fn begin(plan: Plan, findings: &mut Findings) -> Cluster {
    let mut cluster = Cluster::converged(plan.nodes, plan.seed, Latency::Fixed(HOP));
    cluster.warm(WARM_UP, WARM_UP_SPAN);
    findings.require("M2", "all know all", cluster.is_converged());
    findings.note(
        "-",
        "largest component of the overlay, %",
        cluster.component(),
        Limit::AtLeast(100.0),
    );
    cluster
}

/// Some nodes die and their neighbours survive.
fn deaths(cluster: &mut Cluster, plan: Plan, findings: &mut Findings) {
    let mut rng = SimRng::new(mix(plan.seed ^ 0xdead));
    let mut living = cluster.world.running();
    rng.shuffle(&mut living);
    living.truncate(DEATHS);
    let bound = link_timeout() + cluster.suspect_timeout() + MARGIN;
    let reports = watch_deaths(cluster, &living, bound + MARGIN * 5);
    findings.note(
        "-",
        "time a suspect has, s",
        cluster.suspect_timeout().as_secs_f64(),
        Limit::Shown,
    );
    reports.add_findings(&living, "a neighbour survives", bound, findings);
}

/// Some nodes die with all their neighbours. Only the former are measured.
fn deaths_with_neighbours(cluster: &mut Cluster, plan: Plan, findings: &mut Findings) {
    let mut rng = SimRng::new(mix(plan.seed ^ 0x10_4e1));
    let living = cluster.world.running();
    let mut centres = Vec::new();
    let mut victims = Vec::new();
    while centres.len() < DEATHS_WITH_NEIGHBOURS {
        let centre = living[rng.index(living.len())];
        if !victims.contains(&centre) {
            let neighbours = cluster
                .node(centre)
                .into_iter()
                .flat_map(|node| node.overlay().active());
            victims.extend(neighbours.filter_map(number));
            victims.push(centre);
            centres.push(centre);
        }
    }
    victims.sort_unstable();
    victims.dedup();
    let bound = link_timeout()
        + cluster.suspect_timeout()
        + MARGIN
        + members_config().probe_period * PERIODS;
    let reports = watch_deaths(cluster, &victims, bound + MARGIN * 5);
    reports.add_findings(&centres, "no neighbour survives", bound, findings);
}

/// The times at which each death was reported, and the number of false reports.
struct Reports {
    died: Time,
    living: usize,
    of: BTreeMap<NodeNo, Vec<Time>>,
    wrong: usize,
}

fn watch_deaths(cluster: &mut Cluster, victims: &[NodeNo], span: Duration) -> Reports {
    cluster.world.take_events();
    victims
        .iter()
        .for_each(|victim| cluster.world.crash(*victim));
    let died = cluster.world.now();
    let mut reports = Reports {
        died,
        living: cluster.world.running().len(),
        of: victims.iter().map(|victim| (*victim, Vec::new())).collect(),
        wrong: 0,
    };
    let end = died.after(span);
    // False reports come soon after the deaths, so stop `AFTERMATH` after the last true one.
    let mut until = end;
    while cluster.world.now() < until {
        let next = cluster.world.now().after(MARGIN).min(until);
        cluster.watch(next, MARGIN, |at, _, event| {
            if let Some(member) = down(event) {
                match reports.of.get_mut(&member) {
                    Some(times) => times.push(at),
                    None => reports.wrong += 1,
                }
            }
        });
        if until == end && reports.are_complete() {
            until = next.after(AFTERMATH);
        }
    }
    reports
}

impl Reports {
    /// Whether all running nodes know of all deaths.
    fn are_complete(&self) -> bool {
        self.of.values().all(|times| times.len() >= self.living)
    }

    /// Reports the slowest detection among `victims`, and the false reports.
    fn add_findings(
        &self,
        victims: &[NodeNo],
        what: &str,
        bound: Duration,
        findings: &mut Findings,
    ) {
        let needed = (self.living * PERCENT_INFORMED).div_ceil(100);
        let times = victims.iter().filter_map(|victim| self.of.get(victim));
        let known = times.map(|times| {
            let mut times = times.clone();
            times.sort_unstable();
            let at = times.get(needed.saturating_sub(1));
            at.map_or(f64::INFINITY, |at| at.since(self.died).as_secs_f64())
        });
        findings.note(
            "M2",
            format!(
                "{what}: {PERCENT_INFORMED} % know of the slowest of {} deaths after, s",
                victims.len()
            ),
            known.fold(0.0, f64::max),
            Limit::AtMost(bound.as_secs_f64()),
        );
        findings.note(
            "M2",
            format!("{what}: living nodes reported dead"),
            self.wrong as f64,
            Limit::AtMost(0.0),
        );
    }
}

/// Some nodes freeze for almost the link timeout.
fn frozen(cluster: &mut Cluster, plan: Plan, findings: &mut Findings) {
    let mut rng = SimRng::new(mix(plan.seed ^ 0xf0));
    let mut nodes = cluster.world.running();
    rng.shuffle(&mut nodes);
    cluster.world.take_events();
    for node in &nodes[..DEATHS] {
        cluster.world.freeze(*node, link_timeout() - MARGIN);
    }
    let reported = reported(cluster, link_timeout() * 4);
    findings.note(
        "M2",
        format!(
            "{DEATHS} nodes frozen for {} s: reports of a death",
            (link_timeout() - MARGIN).as_secs()
        ),
        reported as f64,
        Limit::AtMost(0.0),
    );
}

/// Messages are lost while their links stay up.
fn losses(cluster: &mut Cluster, findings: &mut Findings) {
    cluster
        .world
        .set_rules(vec![Rule::everywhere(FAULT_PPM, Fault::Drop)]);
    let before = suspicions(cluster);
    let reported = reported(cluster, LOSSY);
    cluster.world.set_rules(Vec::new());
    let raised = suspicions(cluster) - before;
    check_no_false_reports(
        cluster,
        "5 % of the messages are lost",
        reported,
        raised,
        findings,
    );
}

/// Links fail all the time. Both ends suspect each other, and both refute.
fn resets(cluster: &mut Cluster, findings: &mut Findings) {
    let before = suspicions(cluster);
    let mut reported = 0;
    for _ in 0..RESETS {
        cluster.world.reset_links(FAULT_PPM);
        reported += self::reported(cluster, MARGIN);
    }
    let raised = suspicions(cluster) - before;
    check_no_false_reports(
        cluster,
        "5 % of the links fail in each second",
        reported,
        raised,
        findings,
    );
}

/// No node has died, so none may be reported down, now or later.
fn check_no_false_reports(
    cluster: &mut Cluster,
    what: &str,
    reported: usize,
    raised: u64,
    findings: &mut Findings,
) {
    let later = self::reported(cluster, link_timeout() * 4);
    findings.note(
        "M2",
        format!("{what}: reports of a death"),
        (reported + later) as f64,
        Limit::AtMost(0.0),
    );
    findings.note(
        "-",
        format!("{what}: suspicions, all refuted"),
        raised as f64,
        Limit::Shown,
    );
}

fn suspicions(cluster: &Cluster) -> u64 {
    let all = cluster.world.running();
    let nodes = all.iter().filter_map(|node| cluster.node(*node));
    nodes.map(|node| node.members().stats().suspicions).sum()
}

/// Runs for `span` and counts the reports of a death.
fn reported(cluster: &mut Cluster, span: Duration) -> usize {
    let mut count = 0;
    let until = cluster.world.now().after(span);
    cluster.watch(until, Duration::from_secs(1), |_, _, event| {
        count += usize::from(down(event).is_some());
    });
    count
}

/// The cluster is split into two halves and healed.
fn partition(cluster: &mut Cluster, findings: &mut Findings) {
    let mut half = cluster.world.running();
    let larger = half.len().div_ceil(2);
    half.truncate(larger);
    cluster.world.partition(&[half]);
    cluster.run_for(APART);
    findings.note(
        "M2",
        format!(
            "after {} s in two halves: most members of one, less half of all",
            APART.as_secs()
        ),
        cluster.sizes().1 as f64 - larger as f64,
        Limit::AtMost(0.0),
    );
    cluster.world.heal();
    let begun = cluster.world.now();
    let mut healed = f64::INFINITY;
    while healed.is_infinite() && cluster.world.now() < begun.after(HEAL_TARGET) {
        cluster.run_for(MARGIN);
        if cluster.is_converged() {
            healed = cluster.world.now().since(begun).as_secs_f64();
        }
    }
    findings.note(
        "M2",
        "halves meet: all are shown again after, s",
        healed,
        Limit::AtMost(HEAL_TARGET.as_secs_f64()),
    );
}

/// Nodes crash and restart under their names before their deaths are detected.
fn restart(cluster: &mut Cluster, plan: Plan, findings: &mut Findings) {
    let mut rng = SimRng::new(mix(plan.seed ^ 0x4e));
    let mut nodes = cluster.world.running();
    rng.shuffle(&mut nodes);
    let contact = nodes[DEATHS];
    nodes.truncate(DEATHS);
    nodes
        .iter()
        .for_each(|node| register(cluster, *node, "old"));
    cluster.run_for(MARGIN * 5);
    let shown = shown(cluster, &nodes);
    for node in &nodes {
        cluster.world.crash(*node);
        cluster.run_for(MARGIN);
        cluster.start(*node);
        cluster.join(*node, contact);
        register(cluster, *node, "new");
    }
    // Two syncs repair what the broadcasts missed.
    cluster.run_for(config(Profile::Shipped).sync_period * 2);
    let everywhere = nodes.len() * cluster.world.running().len();
    findings.require(
        "M2",
        "restart: services of the first incarnation are shown everywhere",
        shown == (everywhere, 0),
    );
    let (old, new) = self::shown(cluster, &nodes);
    findings.note(
        "M2",
        "restart: services of the first incarnation still shown",
        old as f64,
        Limit::AtMost(0.0),
    );
    findings.note(
        "M2",
        "restart: services of the second incarnation shown, of all nodes, %",
        100.0 * new as f64 / everywhere as f64,
        Limit::AtLeast(100.0),
    );
    findings.require("M2", "restart: all know all", cluster.is_converged());
}

fn register(cluster: &mut Cluster, node: NodeNo, key: &str) {
    cluster.world.act(node, |machine, now| {
        let node = machine.node_mut();
        let done = node.register(node_now(now), key.as_bytes(), b"pid");
        debug_assert!(done.is_ok(), "one service is refused: {done:?}");
        node.commit(node_now(now));
    });
}

/// The number of copies of the old and of the new services of these nodes.
fn shown(cluster: &Cluster, of: &[NodeNo]) -> (usize, usize) {
    let all = cluster.world.running();
    let registries = all
        .iter()
        .filter_map(|node| cluster.node(*node))
        .map(|node| node.registry());
    let (mut old, mut new) = (0, 0);
    for registry in registries {
        for (pair, _) in of.iter().flat_map(|owner| registry.entries(id(*owner))) {
            old += usize::from(pair.key() == b"old");
            new += usize::from(pair.key() == b"new");
        }
    }
    (old, new)
}

/// The node that an event reports as dead, if any.
fn down(event: &Event) -> Option<NodeNo> {
    match event {
        Event::NodeDown {
            node, left: false, ..
        } => number(*node),
        _ => None,
    }
}
