//! Members that reach only some others, with and without relays (N1 to N4).
//!
//! Each network grows by joins and is then observed, first as it is and then after each change.
//! In every step one node broadcasts and registers a service.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use barrel_node::Event;

use super::{Plan, cluster};
use crate::adapter::{SimNode, id, number};
use crate::kernel::{NodeNo, Place, Reach, SimRng, World, mix};
use crate::measure::Graph;
use crate::report::{Findings, Limit};
use crate::subject::Subject;

const STEP: Duration = Duration::from_secs(1);

/// The fewest steps of one observation: six cycles, and several times the detection of a death.
const STEPS: u32 = 60;

/// The time after the last step in which all must arrive: two sync periods.
const DRAIN: Duration = Duration::from_secs(30);

/// Dials of the average node in a minute. Fast probes alone are 24.
const MAX_DIALS: f64 = 60.0;

/// The same if no relay runs. A failed dial between NATs causes a dial back and the dials of
/// two helpers, which need a dial back too.
const MAX_DIALS_WITHOUT_RELAY: f64 = 150.0;

/// Seconds until nodes that have lost all neighbours have new ones: the link timeout and a cycle.
const REPAIR: u32 = 15;

/// Seconds until two components have merged: five cycles until they differ, and seven to find a link.
const MERGE: u32 = 120;

/// The only open node between two sites.
const GATEWAY: NodeNo = 0;

struct Network {
    name: &'static str,
    /// The place of a node, given the number of nodes.
    place: fn(NodeNo, u32) -> Place,
    /// The other nodes have `{relay, false}`.
    relays: &'static [NodeNo],
    /// Each with the seconds for which it may split the overlay.
    changes: &'static [(Change, u32, &'static str)],
}

#[derive(Clone, Copy)]
enum Change {
    Death(NodeNo),
    /// All neighbours of the gateway in this site die.
    GatewayLoses(u8),
}

const NETWORKS: [Network; 5] = [
    Network {
        name: "half behind NATs, two relays",
        place: nats::<2>,
        relays: &[0, 2],
        changes: &[
            (Change::Death(0), 0, "a relay dies"),
            (Change::Death(2), REPAIR, "the last relay dies"),
        ],
    },
    Network {
        name: "half behind NATs, no relay",
        place: nats::<2>,
        relays: &[],
        changes: &[(Change::Death(0), 0, "an open node dies")],
    },
    Network {
        name: "90 % behind NATs, two relays",
        place: nats::<10>,
        relays: &[0, 10],
        changes: &[(Change::Death(0), 0, "a relay dies")],
    },
    Network {
        name: "two sites",
        place: sites,
        relays: &[GATEWAY],
        changes: &[
            (
                Change::GatewayLoses(1),
                REPAIR,
                "the gateway's neighbours in one die",
            ),
            (Change::GatewayLoses(0), REPAIR, "those in the other die"),
        ],
    },
    Network {
        name: "two sites, no relay",
        place: sites,
        relays: &[],
        changes: &[(
            Change::GatewayLoses(1),
            MERGE,
            "the gateway's neighbours in one die",
        )],
    },
];

/// One node in `N` is open.
fn nats<const N: NodeNo>(node: NodeNo, _nodes: u32) -> Place {
    if node.is_multiple_of(N) {
        Place::Open
    } else {
        Place::Nat
    }
}

/// The second site starts when the first has filled the gateway's active view.
fn sites(node: NodeNo, nodes: u32) -> Place {
    if node == GATEWAY {
        Place::Open
    } else {
        Place::Site(u8::from(node >= nodes / 2))
    }
}

pub(super) fn run(plan: Plan) -> Findings {
    let mut findings = Findings::default();
    for network in &NETWORKS {
        check_network(network, plan, &mut findings);
    }
    findings
}

fn check_network(network: &Network, plan: Plan, findings: &mut Findings) {
    let place = |node| (network.place)(node, plan.nodes);
    let reach = Reach {
        places: (0..plan.nodes).map(place).collect(),
        relays: network.relays.to_vec(),
    };
    let mut world = cluster::grown_in(reach, plan.nodes, plan.seed);
    let mut rng = SimRng::new(mix(plan.seed));
    observe(&mut world, network, &mut rng, STEPS).note(network.name, 0, findings);
    for (change, max_split, what) in network.changes {
        match *change {
            Change::Death(node) => world.crash(node),
            Change::GatewayLoses(site) => {
                let neighbours = world.machine(GATEWAY).map(Subject::neighbours);
                let neighbours = neighbours.into_iter().flatten();
                for node in neighbours.filter(|node| place(*node) == Place::Site(site)) {
                    world.crash(node);
                }
            }
        }
        let name = format!("{}, {what}", network.name);
        observe(&mut world, network, &mut rng, STEPS + max_split).note(&name, *max_split, findings);
    }
    findings.add_history(world.hash().value(), world.steps());
}

#[derive(Default)]
struct Observation {
    split_steps: u32,
    missed_broadcasts: u32,
    missed_services: u32,
    /// Living members that some node has reported down.
    reported_down: u32,
    /// Nodes that do not end with exactly the living members.
    wrong_directories: u32,
    /// Of the average node.
    dials_per_minute: f64,
    has_relay: bool,
}

impl Observation {
    /// Broadcasts and refutations do not cross a split, so their loss is judged only where none may occur.
    fn note(&self, name: &str, max_split: u32, findings: &mut Findings) {
        let none = Limit::AtMost(0.0);
        let split = Limit::AtMost(f64::from(max_split));
        let unless_split = if max_split == 0 { none } else { Limit::Shown };
        for (row, what, count, limit) in [
            (
                "N1",
                "seconds with a split overlay",
                self.split_steps,
                split,
            ),
            (
                "N2",
                "missed broadcasts",
                self.missed_broadcasts,
                unless_split,
            ),
            ("N2", "missed services", self.missed_services, none),
            (
                "N3",
                "living members reported down",
                self.reported_down,
                unless_split,
            ),
            (
                "N3",
                "nodes with wrong members",
                self.wrong_directories,
                none,
            ),
        ] {
            findings.note(row, format!("{name}: {what}"), f64::from(count), limit);
        }
        let what = format!("{name}: dials of a node in a minute");
        let most = if self.has_relay {
            MAX_DIALS
        } else {
            MAX_DIALS_WITHOUT_RELAY
        };
        findings.note("N4", what, self.dials_per_minute, Limit::AtMost(most));
    }
}

fn observe(
    world: &mut World<SimNode>,
    network: &Network,
    rng: &mut SimRng,
    steps: u32,
) -> Observation {
    let living = world.running();
    let (mut seen, mut senders) = (Observation::default(), BTreeMap::new());
    seen.has_relay = network.relays.iter().any(|relay| living.contains(relay));
    world.reset_counts();
    for _ in 0..steps {
        let (from, serial) = (living[rng.index(living.len())], world.now().as_millis());
        world.act(from, |machine, now| machine.broadcast(now, serial));
        cluster::register(world, from, &serial.to_string());
        senders.insert(serial, from);
        world.run_until(world.now().after(STEP));
        seen.split_steps += u32::from(Graph::of(world).giant().len() < living.len());
    }
    world.run_until(world.now().after(DRAIN));
    let (mut delivered, mut reported) = (BTreeSet::new(), BTreeSet::new());
    for one in world.take_events() {
        if let Some(broadcast) = SimNode::delivered(&one.event) {
            delivered.insert((one.node, broadcast.number));
        } else if let Event::NodeDown { node, .. } = one.event {
            reported.extend(number(node).filter(|node| living.contains(node)));
        }
    }
    seen.reported_down = reported.len() as u32;
    for (serial, from) in senders {
        let key = serial.to_string();
        for node in living.iter().filter(|node| **node != from) {
            seen.missed_broadcasts += u32::from(!delivered.contains(&(*node, serial)));
            seen.missed_services += u32::from(!cluster::knows(world, *node, from, &key));
        }
    }
    for machine in living.iter().filter_map(|node| world.machine(*node)) {
        let members = machine.node().members();
        let knows_all = living.iter().all(|node| members.is_up(id(*node)));
        seen.wrong_directories += u32::from(!knows_all || members.up() != living.len());
    }
    let dials: u32 = living.iter().map(|node| world.counts(*node).dials).sum();
    let minutes = (STEP * steps + DRAIN).as_secs_f64() / 60.0;
    seen.dials_per_minute = f64::from(dials) / living.len() as f64 / minutes;
    seen
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Row;
    use crate::scenarios::Kind;

    #[test]
    fn members_behind_nats_stay_one_cluster_when_their_relays_die() {
        let plan = Plan {
            nodes: 12,
            seed: 1,
            kind: Kind::Whole,
        };
        let mut findings = Findings::default();
        check_network(&NETWORKS[0], plan, &mut findings);
        let rows = Row::merge(&[(plan.seed, findings)]);
        assert_eq!(rows.len(), 18);
        for row in rows {
            assert!(row.passes(), "{row:?}");
        }
    }
}
