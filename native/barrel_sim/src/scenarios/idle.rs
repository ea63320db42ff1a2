//! The dials, links and traffic of an idle node (Q1, Q2).
//!
//! QUIC is not simulated, so the traffic is an estimate from the counts and the sizes below.

use std::time::Duration;

use barrel_node::{MapConfig, Topic};

use super::Plan;
use super::cluster;
use super::converged::{Cluster, members_config};
use crate::adapter::{SimNode, node_now};
use crate::kernel::{Counts, Latency, Reach, World};
use crate::report::{Findings, Limit};

/// The size with which larger clusters are compared.
const SMALL: u32 = 12;

/// The number of small clusters whose mean is taken.
const SMALL_RUNS: u64 = 8;

/// The time from the last change to the measurement, and the length of its first part.
const FIVE_MINUTES: Duration = Duration::from_secs(300);

const HOUR: Duration = Duration::from_secs(3600);
const SECOND: Duration = Duration::from_secs(1);

/// The IP bytes of a link that is dialled and closed, in both directions.
const HANDSHAKE_BYTES: f64 = 9200.0;

/// The IP bytes of a packet and its acknowledgement, without payload. A link has one such pair in
/// each second, and one for each frame. That is an upper bound, because frames replace keep-alives.
const PACKET_PAIR_BYTES: f64 = 120.0;

/// The means over all nodes.
#[derive(Clone, Copy, Default)]
struct Usage {
    dials_per_minute: f64,
    links: f64,
    megabytes_per_day: f64,
}

pub(super) fn run(plan: Plan) -> Findings {
    let mut findings = Findings::default();
    let small = mean_of_small(plan.seed, 0, &mut findings);
    let with_maps = mean_of_small(plan.seed, 5, &mut findings);
    let large = run_cluster(plan.nodes, plan.seed, 0, &mut findings);
    let parts = [("minutes 5 to 10", 0.8), ("afterwards", 0.6)];
    for (at, (when, most_dials)) in parts.into_iter().enumerate() {
        for (nodes, usage) in [(SMALL, small[at]), (plan.nodes, large[at])] {
            let what = |what| format!("{nodes} idle nodes, {when}: {what}");
            let dials = usage.dials_per_minute;
            findings.note(
                "Q1",
                what("dials a minute"),
                dials,
                Limit::AtMost(most_dials),
            );
            findings.note("Q1", what("open links"), usage.links, Limit::AtMost(5.1));
            findings.note("-", what("MB a day"), usage.megabytes_per_day, Limit::Shown);
        }
        let base = small[at].megabytes_per_day;
        findings.note(
            "Q2",
            format!("{when}: traffic among {} nodes / among {SMALL}", plan.nodes),
            large[at].megabytes_per_day / base,
            Limit::AtMost(1.5),
        );
        findings.note(
            "Q2",
            format!("{when}: traffic with five empty maps / without"),
            with_maps[at].megabytes_per_day / base,
            Limit::AtMost(1.1),
        );
    }
    findings
}

fn mean_of_small(seed: u64, maps: u64, findings: &mut Findings) -> [Usage; 2] {
    let mut means = [Usage::default(); 2];
    for run in 0..SMALL_RUNS {
        let parts = run_cluster(SMALL, seed * SMALL_RUNS + run, maps, findings);
        for (mean, part) in means.iter_mut().zip(parts) {
            mean.dials_per_minute += part.dials_per_minute / SMALL_RUNS as f64;
            mean.links += part.links / SMALL_RUNS as f64;
            mean.megabytes_per_day += part.megabytes_per_day / SMALL_RUNS as f64;
        }
    }
    means
}

/// Measures five minutes, and then a time in which each member renews its record.
fn run_cluster(nodes: u32, seed: u64, maps: u64, findings: &mut Findings) -> [Usage; 2] {
    let mut world = form(nodes, seed);
    open_maps(&mut world, maps);
    cluster::run(&mut world, FIVE_MINUTES);
    let renewal_period = members_config().ttl_for(nodes as usize) / 3;
    let parts = [FIVE_MINUTES, renewal_period.max(HOUR)].map(|span| measure(&mut world, span));
    findings.add_history(world.hash().value(), world.steps());
    parts
}

/// Large clusters begin with a complete directory, because their joins would take minutes.
fn form(nodes: u32, seed: u64) -> World<SimNode> {
    if nodes > 200 {
        let latency = Latency::Fixed(Duration::from_millis(10));
        return Cluster::converged(nodes, seed, latency).world;
    }
    cluster::joined_in(Reach::default(), nodes, seed)
}

fn open_maps(world: &mut World<SimNode>, maps: u64) {
    for node in world.running() {
        world.act(node, |machine, now| {
            let (gossip, now) = (machine.node_mut(), node_now(now));
            for number in 0..maps {
                let map = Topic::of_map(&number.to_be_bytes());
                let opened = gossip.open_map(now, map, MapConfig::default(), []);
                assert!(opened.is_ok(), "node {node} refuses an empty map");
            }
            gossip.commit(now);
        });
    }
}

fn measure(world: &mut World<SimNode>, span: Duration) -> Usage {
    let nodes = world.running();
    world.reset_counts();
    let mut link_seconds = 0;
    for _ in 0..span.as_secs() {
        cluster::run(world, SECOND);
        let links = nodes.iter().map(|node| world.open_links(*node));
        link_seconds += links.sum::<usize>();
    }
    let node_seconds = nodes.len() as f64 * span.as_secs_f64();
    let rate = |count: fn(&Counts) -> u64| {
        let counts = nodes.iter().map(|node| world.counts(*node));
        counts.map(count).sum::<u64>() as f64 / node_seconds
    };
    let dials = rate(|counts| counts.dials.into());
    let frames = rate(|counts| counts.sent.iter().sum::<u32>().into());
    let payload = rate(|counts| counts.bytes.iter().sum());
    let links = link_seconds as f64 / node_seconds;
    // On average, a node receives as many dials and frames as it starts.
    let started = dials * HANDSHAKE_BYTES + frames * PACKET_PAIR_BYTES + payload;
    let bytes = 2.0 * started + links * PACKET_PAIR_BYTES;
    Usage {
        dials_per_minute: dials * 60.0,
        links,
        megabytes_per_day: bytes * 86_400.0 / 1e6,
    }
}
