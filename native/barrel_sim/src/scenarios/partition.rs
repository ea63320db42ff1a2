//! The cluster is partitioned and merges again (H12).

use super::base::{self, CYCLE};
use super::worlds::Worlds;
use super::{Plan, Profile};
use crate::kernel::{NodeNo, World};
use crate::measure::Graph;
use crate::report::{Chart, Findings, Limit, Series};
use crate::subject::Subject;

/// Durations of the partition, in cycles.
const APART: [u32; 3] = [10, 50, 200];

/// Nodes of the smaller part, in percent.
const SMALLER: [u32; 2] = [50, 10];

/// The target for the cycles until the parts are one component.
const MERGED_IN: u32 = 3;

/// The target for the cycles until the parts are mixed.
const MIXED_IN: u32 = 100;

/// The parts are mixed at this percentage of the links that a random overlay has between them.
const MIXED: f64 = 90.0;

/// Links per node.
const DEGREE: u32 = 5;

pub(super) fn run<S: Subject>(plan: Plan, worlds: &Worlds<S>) -> Findings {
    let mut findings = Findings::default();
    for profile in [Profile::Large, Profile::Shipped] {
        let settled = worlds.settled(plan, profile);
        for percent in SMALLER {
            let mut mixed = APART.map(|cycles| {
                partition_and_heal(
                    settled.clone(),
                    plan,
                    profile,
                    percent,
                    cycles,
                    &mut findings,
                )
            });
            if is_tiny(plan, percent) {
                // A run that never mixed (NaN) sorts last.
                mixed.sort_by(f64::total_cmp);
                findings.note(
                    "H12",
                    format!(
                        "{}/{percent}, median, {}: cycles until 90 % of random links across",
                        100 - percent,
                        profile.name()
                    ),
                    mixed[APART.len() / 2],
                    Limit::AtMost(f64::from(MIXED_IN)),
                );
            }
        }
    }
    findings
}

/// A part of ten nodes misses [`MIXED`] with five internal links, and a random overlay has two or
/// three. One run in a few hundred stays there for [`MIXED_IN`] cycles, so the median is checked.
fn is_tiny(plan: Plan, percent: u32) -> bool {
    plan.nodes * percent / 100 <= 10
}

/// Returns the cycles until the parts were mixed, or NaN if they never were.
fn partition_and_heal<S: Subject>(
    mut world: World<S>,
    plan: Plan,
    profile: Profile,
    percent: u32,
    cycles: u32,
    findings: &mut Findings,
) -> f64 {
    // Both parts get early and late joiners.
    let is_small = |node: NodeNo| node * 7 % 100 < percent;
    let small: Vec<NodeNo> = world
        .running()
        .into_iter()
        .filter(|node| is_small(*node))
        .collect();
    let random =
        2.0 * f64::from(plan.nodes * DEGREE / 2) * f64::from(percent * (100 - percent)) / 10_000.0;
    world.partition(&[small]);
    base::run(&mut world, CYCLE * cycles);
    let across = Graph::of(&world).links_across(is_small);
    world.heal();
    let name = format!(
        "{}/{percent} for {cycles} cycles, {}",
        100 - percent,
        profile.name()
    );
    findings.note(
        "H12",
        format!("{name}: links across while apart"),
        across as f64,
        Limit::AtMost(0.0),
    );
    let (mut merged, mut mixed) = (f64::NAN, f64::NAN);
    let mut points = Vec::new();
    for cycle in 1..=MIXED_IN {
        base::run(&mut world, CYCLE);
        let graph = Graph::of(&world);
        let part = 100.0 * graph.links_across(is_small) as f64 / random;
        points.push((f64::from(cycle), part));
        if merged.is_nan() && graph.giant().len() == graph.len() {
            merged = f64::from(cycle);
        }
        if mixed.is_nan() && part >= MIXED {
            mixed = f64::from(cycle);
        }
    }
    findings.note(
        "H12",
        format!("{name}: cycles until one component"),
        merged,
        Limit::AtMost(f64::from(MERGED_IN)),
    );
    findings.note(
        "H12",
        format!("{name}: cycles until 90 % of random links across"),
        mixed,
        if is_tiny(plan, percent) {
            Limit::Shown
        } else {
            Limit::AtMost(f64::from(MIXED_IN))
        },
    );
    let last = points.last().map_or(0.0, |point| point.1);
    findings.note(
        "-",
        format!("{name}: links across at the end, % of random"),
        last,
        Limit::Shown,
    );
    findings.charts.push(Chart {
        file: "mixing".into(),
        title: format!(
            "Links between the parts after a partition, {} nodes",
            plan.nodes
        ),
        x_label: "cycles after the parts could reach each other".into(),
        y_label: "% of a random overlay".into(),
        series: vec![Series {
            name: format!("{name}, seed {}", plan.seed),
            points,
        }],
    });
    findings.add_history(world.hash().value(), world.steps());
    mixed
}
