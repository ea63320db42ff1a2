//! The memory of a node (M1), as bytes requested from the allocator.
//!
//! Without a counting allocator, as in a unit test, the figures are NaN.

use std::time::Duration;

use barrel_members::{Members, RecordSummary};
use barrel_node::Node;
use barrel_ormap::Registry;

use super::Plan;
use super::converged::{Cluster, members_config};
use crate::adapter::id;
use crate::kernel::Latency;
use crate::measure::heap;
use crate::report::{Findings, Limit};

/// The target for a node with its views, its tree and the context of its registry.
const NODE: f64 = 512.0 * 1024.0;

/// The target for the views alone.
const VIEWS: f64 = 20.0 * 1024.0;

/// The target for one record in the directory.
const RECORD: f64 = 300.0;

/// Broadcasts before the measurement.
const BROADCASTS: u32 = 20;
const BROADCASTS_SPAN: Duration = Duration::from_secs(30);

/// The number of nodes whose parts are measured.
const SAMPLE: u32 = 100;

pub(super) fn run(plan: Plan) -> Findings {
    let mut findings = Findings::default();
    let context = context(plan.nodes, &mut findings);
    let (mut cluster, started) =
        heap::of(|| Cluster::unconnected(plan.nodes, plan.seed, Latency::wide(plan.seed)));
    let ((), imported) = heap::of(|| cluster.import_records());
    directory(&cluster, imported, &mut findings);
    let ((), joined) = heap::of(|| {
        cluster.join_all();
        cluster.warm(BROADCASTS, BROADCASTS_SPAN);
    });
    let own = started
        .zip(joined)
        .map_or(f64::NAN, |(started, joined)| started + joined);
    nodes(
        &cluster,
        own / f64::from(plan.nodes),
        context,
        &mut findings,
    );
    cluster.close(&mut findings);
    findings
}

/// Measures a registry that has an empty log for each node.
fn context(nodes: u32, findings: &mut Findings) -> f64 {
    let (registry, bytes) = heap::of(|| {
        let mut registry = Registry::new(id(0), 1, barrel_ormap::Config::default());
        for node in 1..nodes {
            let begun = registry.start_incarnation(id(node), 1);
            debug_assert!(begun.is_ok(), "a log more is refused: {begun:?}");
        }
        registry
    });
    let bytes = bytes.unwrap_or(f64::NAN);
    let origins = registry.stats().origins as f64;
    findings.note(
        "-",
        "context of the registry for one origin, B",
        bytes / origins,
        Limit::Shown,
    );
    bytes
}

/// The mean size of a copy of one part of these nodes.
fn part<T>(sample: &[&Node], copy: impl Fn(&Node) -> T) -> f64 {
    let (_copies, bytes) = heap::of(|| sample.iter().map(|one| copy(one)).collect::<Vec<_>>());
    bytes.unwrap_or(f64::NAN) / sample.len() as f64
}

/// Reports the memory per node after the joins and broadcasts. The shared directory is not counted.
fn nodes(cluster: &Cluster, each: f64, context: f64, findings: &mut Findings) {
    findings.note(
        "M1",
        "views, tree, links and registry context of a node, B",
        each + context,
        Limit::AtMost(NODE),
    );
    findings.note(
        "-",
        "of this all but the context, with what the simulator adds, B",
        each,
        Limit::Shown,
    );

    let sample: Vec<&Node> = (0..SAMPLE).filter_map(|node| cluster.node(node)).collect();
    let count = sample.len() as f64;
    findings.note(
        "M1",
        "views of a node, B",
        part(&sample, |one| one.overlay().clone()),
        Limit::AtMost(VIEWS),
    );
    findings.note(
        "-",
        "tree of a node, B",
        part(&sample, |one| one.tree().clone()),
        Limit::Shown,
    );
    let cached: usize = sample.iter().map(|one| one.usage().records).sum();
    findings.note(
        "-",
        "records of others outside of the directory",
        cached as f64 / count,
        Limit::Shown,
    );
}

/// Reports the memory per member: its record and its liveness state. `imported` is the total.
fn directory(cluster: &Cluster, imported: Option<f64>, findings: &mut Findings) {
    let others = cluster.world.len() as f64 - 1.0;
    let all = imported.unwrap_or(f64::NAN) / others;
    let liveness = liveness(cluster) / others;
    let length = cluster
        .node(0)
        .map_or(0, |node| node.record().bytes().len());
    findings.note(
        "M1",
        "record of a member in the directory, B",
        all - liveness,
        Limit::AtMost(RECORD),
    );
    findings.note(
        "-",
        "of this the signed bytes, B",
        length as f64,
        Limit::Shown,
    );
    findings.note(
        "-",
        "liveness state and name of a member, B",
        liveness,
        Limit::Shown,
    );
    let members = cluster.node(0).map_or(0, |node| node.members().len());
    findings.require(
        "-",
        "the node knows all members",
        members == cluster.world.len(),
    );
}

/// The size of an unshared copy of the first node's member table.
fn liveness(cluster: &Cluster) -> f64 {
    let Some(known) = cluster.node(0).map(Node::members) else {
        return f64::NAN;
    };
    let (table, bytes) = heap::of(|| {
        let mut table = Members::new(id(0), "n0@sim", 1, members_config(), 1);
        for (member, record_summary) in known.iter().filter(|(member, _)| *member != id(0)) {
            let record_summary = RecordSummary {
                name: (*record_summary.name).into(),
                ..(**record_summary).clone()
            };
            let result = table.handle_record(Duration::ZERO, member, record_summary);
            debug_assert!(result.is_ok(), "a member is refused: {result:?}");
            while table.poll_output().is_some() {}
        }
        table
    });
    drop(table);
    bytes.unwrap_or(f64::NAN)
}
