//! A map with a long history, in a cluster whose nodes are replaced before anything expires on
//! them. Rows Y1, the values, and Y2, what departed nodes leave behind.
//!
//! The nodes of the plan are the past writers. Each deploy replaces all *containers*, which have no
//! disk, by nodes with new keys. One *device* keeps its key and its disk, and is often away.

mod device;
mod replica;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use barrel_node::{Goal, Node};
use bytes::Bytes;

use self::device::{Device, Presence};
use self::replica::{EXPIRY, MAP};
use super::{Plan, cluster};
use crate::adapter::{SimNode, node_now};
use crate::kernel::{Config, NodeNo, SimRng, World};
use crate::past::{Past, Rows};
use crate::report::{Findings, Limit};

/// The time from one deploy to the next.
const PERIOD: Duration = Duration::from_secs(180);

/// Long enough for a broadcast to reach all nodes.
const SPREAD: Duration = Duration::from_secs(1);

/// A history of at least this many writers gets the full number of deploys.
const LONG_HISTORY: usize = 10_000;

/// One of this many containers is killed. The others drain and leave.
const KILL_EVERY: usize = 3;

/// The services of a container.
const SERVICES: usize = 10;

/// How many keys a container adds, overwrites and removes, each, at its start and before its end.
const WRITES: usize = 5;

/// A node may hold what this many deploys leave behind. A dead member stays for two expiries, which
/// end in the fourth deploy, and the downtime of the device may make an expiry late.
const KEPT_DEPLOYS: usize = 6;

pub(super) fn run(plan: Plan) -> Findings {
    let writers = plan.nodes as usize;
    let containers = (writers / 4000).clamp(3, 12);
    let rounds = if writers >= LONG_HISTORY { 2 } else { 1 };
    let mut fleet = Fleet::new(writers, containers, plan.seed);
    let mut sizes = sizes(containers);
    for presence in device::SCHEDULE.repeat(rounds) {
        fleet.deploy(presence);
        for size in &mut sizes {
            let nodes = fleet.connected(presence);
            size.most = nodes.map(size.read).fold(size.most, usize::max);
        }
    }
    let mut findings = Findings::default();
    fleet.tally.note(writers, &mut findings);
    for size in sizes {
        let what = format!("{writers} writers: most {}", size.what);
        let limit = Limit::AtMost(size.limit as f64);
        findings.note("Y2", what, size.most as f64, limit);
    }
    findings.add_history(fleet.world.hash().value(), fleet.world.steps());
    findings
}

/// A size that must not grow with the number of deploys.
struct Size {
    what: &'static str,
    read: fn(&Node) -> usize,
    limit: usize,
    /// The highest value on any node at the end of any deploy.
    most: usize,
}

fn sizes(containers: usize) -> [Size; 5] {
    let departed = KEPT_DEPLOYS * containers;
    let members = containers + 1 + KEPT_DEPLOYS * containers.div_ceil(KILL_EVERY);
    let size = |what, limit, read| Size {
        what,
        read,
        limit,
        most: 0,
    };
    [
        size("members", members, |node| node.members().len()),
        size("logs of directory and registry", 2 * members, |node| {
            node.usage().logs
        }),
        // Each member also has a record, and announces its replica.
        size("entries of both", (SERVICES + 2) * members, |node| {
            node.usage().entries
        }),
        size("claims", departed, |node| {
            node.members().exceptions().count()
        }),
        size("remembered removals", 2 * WRITES * departed, |node| {
            node.map(MAP).map_or(0, |map| map.stats().removals)
        }),
    ]
}

/// The counts of a run.
#[derive(Default)]
struct Tally {
    deploys: usize,
    wrong_at_join: usize,
    wrong_after_deploy: usize,
    unequal_deploys: usize,
    missed_goals: usize,
    longest_life: Duration,
}

impl Tally {
    fn note(&self, writers: usize, findings: &mut Findings) {
        let none = Limit::AtMost(0.0);
        let life = self.longest_life.as_secs() as usize;
        let below_expiry = Limit::AtMost(EXPIRY.as_secs_f64() - 1.0);
        for (what, count, limit) in [
            ("deploys", self.deploys, Limit::Shown),
            ("seconds of the longest life", life, below_expiry),
            ("wrong keys after a first sync", self.wrong_at_join, none),
            ("wrong keys after a deploy", self.wrong_after_deploy, none),
            ("deploys that end unequal", self.unequal_deploys, none),
            ("joins and drains that time out", self.missed_goals, none),
        ] {
            let what = format!("{writers} writers: {what}");
            findings.note("Y1", what, count as f64, limit);
        }
    }
}

/// The cluster, and the model of its map.
struct Fleet {
    world: World<SimNode>,
    rng: SimRng,
    /// The oldest first.
    containers: VecDeque<NodeNo>,
    device: Device,
    /// The right content of the map, without the keys of the device.
    model: Rows,
    tally: Tally,
}

impl Fleet {
    fn new(writers: usize, containers: usize, seed: u64) -> Self {
        let mut rng = SimRng::new(seed);
        let model: Rows = (0..writers / 10)
            .map(|_| (random_text(&mut rng), random_text(&mut rng)))
            .collect();
        let past = Past {
            writers,
            starts: writers / 20,
            seed,
        };
        let mut world = World::new(Config {
            jitter: Duration::from_millis(5),
            ..Config::new(seed)
        });
        let first = world.add();
        replica::start(&mut world, first, seed, None);
        replica::open(&mut world, first, Some(past.rows(&model)));
        let mut fleet = Self {
            device: Device::new(&mut world, seed),
            containers: VecDeque::from([first]),
            tally: Tally::default(),
            world,
            rng,
            model,
        };
        for _ in 1..containers {
            fleet.add_container();
        }
        fleet
    }

    fn deploy(&mut self, presence: Presence) {
        let end = self.world.now().after(PERIOD);
        let contact = self.containers[self.containers.len() - 1];
        self.device.restart(&mut self.world, presence, contact);
        for turn in 0..self.containers.len() {
            self.add_container();
            self.remove_container(turn);
        }
        self.world.run_until(end);
        self.tally.deploys += 1;
        self.compare_replicas(presence);
    }

    fn add_container(&mut self) {
        let node = self.world.add();
        let contact = self.containers[self.rng.index(self.containers.len())];
        replica::start(&mut self.world, node, self.rng.any(), None);
        replica::join(&mut self.world, node, contact);
        replica::open(&mut self.world, node, None);
        for service in 0..SERVICES {
            cluster::register(&mut self.world, node, &format!("service {node} {service}"));
        }
        self.pursue(node, &Goal::FirstSync);
        let joined = replica::node(&self.world, node);
        self.tally.wrong_at_join += self.count_wrong(joined);
        self.containers.push_back(node);
        self.write(node);
        cluster::run(&mut self.world, SPREAD);
    }

    fn remove_container(&mut self, turn: usize) {
        let Some(node) = self.containers.pop_front() else {
            return;
        };
        self.write(node);
        if !turn.is_multiple_of(KILL_EVERY) {
            self.pursue(node, &Goal::Copy(Vec::new()));
            self.world
                .act(node, |machine, now| machine.node_mut().leave(node_now(now)));
        }
        cluster::run(&mut self.world, SPREAD);
        self.tally.longest_life = self.tally.longest_life.max(self.world.clock(node).mono);
        self.world.crash(node);
    }

    fn pursue(&mut self, node: NodeNo, goal: &Goal) {
        if !replica::reach_goal(&mut self.world, node, goal) {
            self.tally.missed_goals += 1;
        }
    }

    fn write(&mut self, node: NodeNo) {
        for _ in 0..WRITES {
            let changes = [
                (random_text(&mut self.rng), Some(random_text(&mut self.rng))),
                (self.pick_key(), Some(random_text(&mut self.rng))),
                (self.pick_key(), None),
            ];
            for (key, value) in changes {
                replica::write(&mut self.world, node, &mut self.model, key, value);
            }
        }
    }

    fn pick_key(&mut self) -> Bytes {
        let key = self.model.keys().nth(self.rng.index(self.model.len()));
        key.cloned().unwrap_or_default()
    }

    fn connected(&self, presence: Presence) -> impl Iterator<Item = &Node> {
        let device = (presence == Presence::Online).then_some(self.device.node());
        let nodes = self.containers.iter().copied().chain(device);
        nodes.map(|node| replica::node(&self.world, node))
    }

    fn count_wrong(&self, node: &Node) -> usize {
        replica::count_wrong(node, &self.model, |key| !device::owns(key))
    }

    fn compare_replicas(&mut self, presence: Presence) {
        let mut roots = BTreeSet::new();
        let mut wrong = 0;
        for node in self.connected(presence) {
            wrong += self.count_wrong(node) + self.device.count_wrong(node);
            roots.insert(node.map(MAP).map(|map| map.root()));
        }
        self.tally.wrong_after_deploy += wrong;
        self.tally.unequal_deploys += usize::from(roots.len() > 1);
    }
}

fn random_text(rng: &mut SimRng) -> Bytes {
    format!("{:016x}", rng.any()).into()
}
