// SPDX-License-Identifier: Apache-2.0

//! A few replicas, the deltas in flight between them, and checks against a model.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use barrel_ormap::map::{ApplyError, Config, LogName, Record, RecordId};
use barrel_ormap::{Clock, Hlc, LwwMap, MapDelta, NodeId, Now, Want};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::released;

pub(crate) const START: u64 = 1_800_000_000_000;
pub(crate) const NODES: usize = 4;

/// Runs 500 fixed schedules per property, or `BARREL_SCHEDULES` random ones.
pub(crate) fn schedules() -> ProptestConfig {
    let asked = std::env::var("BARREL_SCHEDULES").ok();
    let asked = asked.and_then(|number| number.parse().ok());
    let rng_seed = match asked {
        None => RngSeed::Fixed(2_012),
        Some(_) => RngSeed::Random,
    };
    ProptestConfig {
        cases: asked.unwrap_or(500),
        rng_seed,
        failure_persistence: None,
        max_shrink_iters: 4_000,
        ..ProptestConfig::default()
    }
}

/// One step of a schedule.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Put(usize, u8),
    Remove(usize, u8),
    /// Removes a key also if the node has no value for it.
    Erase(usize, u8),
    /// A message in flight arrives, arrives and stays in flight, or is lost.
    Deliver(usize),
    Duplicate(usize),
    Lose(usize),
    /// The first node pulls from the second: everything, or a limited number of deltas.
    Sync(usize, usize),
    Pull(usize, usize, usize),
    /// Partitions the nodes by their bit in the mask.
    Split(u8),
    Heal,
    /// Advances time by this many milliseconds.
    Pass(u64),
    /// Sets the offset of a node's wall clock in milliseconds.
    Skew(usize, i64),
    /// Persists a node's changed records.
    Flush(usize),
    /// Starts a new incarnation from the disk (`Restart`) or empty (`Forget`).
    Restart(usize),
    Forget(usize),
    /// Starts a new incarnation with an unreadable disk. `Plug` makes the disk readable again.
    Unplug(usize),
    Plug(usize),
    /// Continues with a new incarnation and keeps all state.
    Reincarnate(usize),
    /// The first node moves the values of the second, as a released version does.
    Move(usize, usize),
}

/// A write in the model.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) node: usize,
    pub(crate) key: Vec<u8>,
    pub(crate) stamp: Stamp,
    pub(crate) value: Vec<u8>,
    pub(crate) durable: bool,
    /// The node has restarted without it.
    pub(crate) lost: bool,
    /// Some node certainly has this write or a later one.
    pub(crate) counts: bool,
    /// Of a removal: the stamp and the value that it removed. A stamp alone can repeat after a
    /// restart without the disk.
    pub(crate) removed: Option<(Stamp, Vec<u8>)>,
}

#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) map: LwwMap,
    pub(crate) clock: Clock,
    pub(crate) disk: BTreeMap<RecordId, Record>,
    /// The disk, while it cannot be read.
    unplugged: Option<BTreeMap<RecordId, Record>>,
    floor: u64,
    skew: i64,
    side: bool,
}

/// The time and the writer.
type Stamp = (Hlc, NodeId);

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) writes: Vec<Write>,
    in_flight: Vec<(usize, usize, MapDelta)>,
    config: Config,
    time: u64,
    incarnations: u64,
    values: u32,
}

pub(crate) fn key_of(node: usize) -> NodeId {
    // All in one bucket or not: both must work.
    NodeId::from(((node as u128 % 2) << 120) + node as u128 + 1)
}

/// Returns the live values by dot.
pub(crate) fn values(map: &LwwMap) -> BTreeMap<(LogName, u64), (Vec<u8>, Vec<u8>)> {
    let entries = map.snapshot().filter_map(|record| match record {
        (RecordId::Entry(log, seq), Record::Entry { pair, .. }) if !pair.value().is_empty() => {
            Some(((log, seq), (pair.key().to_vec(), pair.value().to_vec())))
        }
        _ => None,
    });
    entries.collect()
}

/// Returns key, stamp and value of each live entry. Removals have an empty value.
fn stamps(records: impl Iterator<Item = (RecordId, Record)>) -> Vec<(Vec<u8>, Stamp, Vec<u8>)> {
    let entries = records.filter_map(|record| match record {
        (
            RecordId::Entry(log, _),
            Record::Entry {
                pair, hlc, writer, ..
            },
        ) => {
            let stamp = (hlc, writer.unwrap_or(log.origin));
            Some((pair.key().to_vec(), stamp, pair.value().to_vec()))
        }
        _ => None,
    });
    entries.collect()
}

/// Returns the visible value of a key with its stamp.
pub(crate) fn shown_write(map: &LwwMap, key: &[u8]) -> Option<(Stamp, Vec<u8>)> {
    let shown = map.get(key)?;
    let entries = stamps(map.snapshot()).into_iter();
    let entries = entries.filter(|(other, _, value)| other == key && value == shown);
    entries.map(|(_, stamp, value)| (stamp, value)).max()
}

pub(crate) fn shown(map: &LwwMap) -> BTreeMap<Vec<u8>, Vec<u8>> {
    map.iter()
        .map(|p| (p.key().to_vec(), p.value().to_vec()))
        .collect()
}

/// Compares with a peer, and returns the requests of one round.
pub(crate) fn requests(map: &mut LwwMap, now: Now, clock: &mut Clock, from: &LwwMap) -> Vec<Want> {
    let found = map.compare_with(now, clock, from);
    let mut wants = map.wants_after(&found);
    wants.extend(map.repairs(&found));
    wants
}

impl Cluster {
    pub(crate) fn new(config: Config) -> Self {
        let mut cluster = Self {
            nodes: Vec::new(),
            writes: Vec::new(),
            in_flight: Vec::new(),
            config,
            time: 0,
            incarnations: 0,
            values: 0,
        };
        for node in 0..NODES {
            cluster.incarnations += 1;
            let map = LwwMap::new(key_of(node), cluster.incarnations, cluster.config.clone());
            cluster.nodes.push(Node {
                map,
                clock: Clock::default(),
                disk: BTreeMap::new(),
                unplugged: None,
                floor: 0,
                skew: 0,
                side: false,
            });
        }
        cluster
    }

    pub(crate) fn now(&self, node: usize) -> Now {
        let wall_ms = (START + self.time).saturating_add_signed(self.nodes[node].skew);
        let mono = Duration::from_millis(self.time);
        Now {
            mono,
            wall_ms,
            micros: 0,
        }
    }

    fn is_partitioned(&self, a: usize, b: usize) -> bool {
        self.nodes[a].side != self.nodes[b].side
    }

    pub(crate) fn run(&mut self, step: &Step) {
        match *step {
            Step::Put(node, key) => self.put(node, key % 8),
            Step::Remove(node, key) => self.remove(node, key % 8),
            Step::Erase(node, key) => self.erase(node, key % 8),
            Step::Deliver(at) => self.deliver(at, true),
            Step::Duplicate(at) => self.deliver(at, false),
            Step::Lose(at) => {
                if !self.in_flight.is_empty() {
                    self.in_flight.swap_remove(at % self.in_flight.len());
                }
            }
            Step::Sync(to, from) => self.pull(to, from, usize::MAX),
            Step::Pull(to, from, answers) => self.pull(to, from, answers),
            Step::Split(sides) => {
                for (node, state) in self.nodes.iter_mut().enumerate() {
                    state.side = sides >> node & 1 == 1;
                }
            }
            Step::Heal => self.nodes.iter_mut().for_each(|node| node.side = false),
            Step::Pass(ms) => {
                self.time += ms;
                for node in 0..NODES {
                    let now = self.now(node);
                    let Node { map, clock, .. } = &mut self.nodes[node];
                    map.handle_timeout(now, clock);
                    self.publish(node);
                }
            }
            Step::Skew(node, by) => self.nodes[node].skew = by,
            Step::Flush(node) => self.flush(node),
            Step::Restart(node) if self.nodes[node].unplugged.is_some() => self.unplug(node),
            Step::Restart(node) => self.restart(node, true),
            Step::Forget(node) => self.restart(node, false),
            Step::Unplug(node) => self.unplug(node),
            Step::Plug(node) => self.plug(node),
            Step::Reincarnate(node) => {
                self.incarnations += 1;
                self.nodes[node].map.reincarnate(self.incarnations);
                self.publish(node);
            }
            Step::Move(node, other) => {
                self.incarnations += 1;
                let into = LogName::new(key_of(NODES + node), self.incarnations);
                let map = &self.nodes[node].map;
                let resets =
                    (0..NODES).any(|peer| map.unconfirmed_buckets(key_of(peer)).count() > 0);
                if !resets {
                    let delta = released::move_values(map, key_of(other), into);
                    self.in_flight
                        .extend((0..NODES).map(|to| (node, to, delta.clone())));
                    self.apply(node, None, delta);
                }
            }
        }
    }

    fn put(&mut self, node: usize, key: u8) {
        self.values += 1;
        let value = format!("{}", self.values).into_bytes();
        let now = self.now(node);
        let Node { map, clock, .. } = &mut self.nodes[node];
        let written = map.put(now, clock, &[key], &value);
        assert_eq!(written, Ok(()));
        assert_eq!(map.get(&[key]), Some(&value[..]), "a put is seen at once");
        self.record_write(node, key, value, None);
    }

    fn remove(&mut self, node: usize, key: u8) {
        let now = self.now(node);
        let Node { map, clock, .. } = &mut self.nodes[node];
        let before = shown_write(map, &[key]);
        if map.remove(now, clock, &[key]) {
            assert_eq!(map.get(&[key]), None, "a removal is seen at once");
            self.record_write(node, key, Vec::new(), before);
        }
    }

    fn erase(&mut self, node: usize, key: u8) {
        let now = self.now(node);
        let Node { map, clock, .. } = &mut self.nodes[node];
        if map.get(&[key]).is_some() {
            return self.remove(node, key);
        }
        map.remove_unseen(now, clock, &[key]);
        self.record_write(node, key, Vec::new(), None);
    }

    /// Writes `keys` keys without broadcasting.
    pub(crate) fn fill(&mut self, node: usize, keys: u64) {
        let now = self.now(node);
        let Node { map, clock, .. } = &mut self.nodes[node];
        for key in 0..keys {
            let written = map.put(now, clock, &key.to_be_bytes(), b"value");
            assert_eq!(written, Ok(()));
        }
    }

    /// Removes the keys of `fill` without broadcasting.
    pub(crate) fn clear(&mut self, node: usize, keys: u64) {
        let now = self.now(node);
        let Node { map, clock, .. } = &mut self.nodes[node];
        for key in 0..keys {
            assert!(map.remove(now, clock, &key.to_be_bytes()));
        }
    }

    fn record_write(
        &mut self,
        node: usize,
        key: u8,
        value: Vec<u8>,
        removed: Option<(Stamp, Vec<u8>)>,
    ) {
        self.writes.push(Write {
            node,
            key: vec![key],
            stamp: (self.nodes[node].clock.latest(), key_of(node)),
            value,
            durable: false,
            lost: false,
            counts: true,
            removed,
        });
        self.publish(node);
    }

    fn publish(&mut self, node: usize) {
        while let Some(delta) = self.nodes[node].map.commit() {
            assert!(delta.encoded_len() <= barrel_ormap::delta::MAX_CHUNK);
            for to in (0..NODES).filter(|to| *to != node) {
                self.in_flight.push((node, to, delta.clone()));
            }
        }
    }

    fn deliver(&mut self, at: usize, once: bool) {
        if self.in_flight.is_empty() {
            return;
        }
        let at = at % self.in_flight.len();
        let (from, to, delta) = self.in_flight[at].clone();
        if once {
            self.in_flight.swap_remove(at);
        }
        if !self.is_partitioned(from, to) {
            self.apply(to, None, delta);
        }
    }

    /// Applies an answer of the node `from`, or a broadcast if that is `None`.
    fn apply(&mut self, to: usize, from: Option<usize>, delta: MapDelta) {
        let now = self.now(to);
        let Node { map, clock, .. } = &mut self.nodes[to];
        let applied = match from {
            Some(from) => map.apply(now, clock, key_of(from), delta),
            None => map.apply_broadcast(now, clock, delta),
        };
        match applied {
            Ok(_)
            | Err(
                ApplyError::NeedsReset
                | ApplyError::Unconfirmed
                | ApplyError::ResetTooSlow
                | ApplyError::TooFarAhead,
            ) => {}
            Err(refused) => panic!("{refused:?}"),
        }
    }

    /// Syncs `to` from `from`, applying at most `answers` deltas.
    pub(crate) fn pull(&mut self, to: usize, from: usize, mut answers: usize) {
        if to == from || self.is_partitioned(to, from) {
            return;
        }
        // A reset takes one round more.
        for _ in 0..4 {
            let now = self.now(to);
            let [ours, theirs] = self.nodes.get_disjoint_mut([to, from]).expect("two nodes");
            let wants = requests(&mut ours.map, now, &mut ours.clock, &theirs.map);
            if wants.is_empty() {
                return;
            }
            for want in wants {
                // A budget that cuts most answers.
                let budget = if answers == usize::MAX {
                    usize::MAX
                } else {
                    200
                };
                for delta in self.nodes[from].map.answer(&want, budget) {
                    if answers == 0 {
                        return;
                    }
                    answers -= 1;
                    self.apply(to, Some(from), delta);
                    self.publish(to);
                }
            }
        }
    }

    fn flush(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        if state.unplugged.is_some() {
            return;
        }
        while let Some((id, record)) = state.map.poll_record() {
            match record {
                Some(record) => state.disk.insert(id, record),
                None => state.disk.remove(&id),
            };
        }
        state.floor = state.clock.poll_floor().unwrap_or(state.floor);
        let own = self.writes.iter_mut().filter(|write| write.node == node);
        own.filter(|write| !write.lost)
            .for_each(|write| write.durable = true);
    }

    fn restart(&mut self, node: usize, durable: bool) {
        self.incarnations += 1;
        let now = self.now(node);
        let (inc, config) = (self.incarnations, self.config.clone());
        let state = &mut self.nodes[node];
        if durable {
            let disk = state.disk.clone();
            let map = LwwMap::restore(key_of(node), inc, config, now, disk);
            state.map = map.expect("the persisted records are consistent");
        } else {
            state.map = LwwMap::new(key_of(node), inc, config);
            state.disk.clear();
        }
        // Without a disk there is no floor, so the clock starts at the wall clock.
        let floor = if durable { state.floor } else { 0 };
        state.clock = Clock::new(barrel_ormap::hlc::MAX_DRIFT_MS, floor);
        let writes = self.writes.iter_mut();
        for write in writes.filter(|write| !durable || !write.durable) {
            write.counts = false;
            write.lost |= write.node == node;
        }
        self.recount();
    }

    /// Starts an empty incarnation and sets the node's records aside.
    fn unplug(&mut self, node: usize) {
        self.incarnations += 1;
        let state = &mut self.nodes[node];
        let disk = std::mem::take(&mut state.disk);
        state.unplugged.get_or_insert(disk);
        state.map = LwwMap::new(key_of(node), self.incarnations, self.config.clone());
        state.clock = Clock::default();
        for write in self.writes.iter_mut().filter(|write| !write.durable) {
            write.counts = false;
            write.lost |= write.node == node;
        }
        self.recount();
    }

    /// Merges the records that `unplug` set aside.
    fn plug(&mut self, node: usize) {
        let now = self.now(node);
        let state = &mut self.nodes[node];
        let Some(records) = state.unplugged.take() else {
            return;
        };
        let Node { map, clock, .. } = state;
        let joined = map.rejoin(now, clock, records, &BTreeSet::new());
        assert_eq!(joined, Ok(()));
        while map.poll_record().is_some() {}
        state.disk = state.map.snapshot().collect();
        // `rejoin` gives a later stamp to writes that were behind an earlier incarnation's.
        let held = stamps(state.map.snapshot());
        let new = |write: &&mut Write| write.node == node && !write.durable;
        for write in self.writes.iter_mut().filter(new) {
            let own = held.iter().filter(|(key, (_, writer), value)| {
                (key, value) == (&write.key, &write.value) && *writer == key_of(node)
            });
            write.stamp = own
                .map(|(_, stamp, _)| *stamp)
                .fold(write.stamp, Stamp::max);
        }
        self.publish(node);
        self.flush(node);
    }

    /// A write that may have been lost counts again if some node has it or a later one.
    fn recount(&mut self) {
        let held: Vec<_> = self
            .nodes
            .iter()
            .flat_map(|node| {
                let unplugged = node.unplugged.clone().unwrap_or_default();
                stamps(node.map.snapshot().chain(unplugged))
            })
            .collect();
        for write in self.writes.iter_mut().filter(|write| !write.counts) {
            let known = held
                .iter()
                .any(|(key, stamp, _)| *key == write.key && *stamp >= write.stamp);
            write.counts = known;
        }
    }

    /// Stops the faults and syncs all pairs until the roots are equal.
    pub(crate) fn settle(&mut self) {
        (0..NODES).for_each(|node| self.plug(node));
        self.run(&Step::Heal);
        (0..NODES).for_each(|node| self.nodes[node].skew = 0);
        for _ in 0..12 {
            for to in 0..NODES {
                (0..NODES).for_each(|from| self.pull(to, from, usize::MAX));
            }
            if self
                .nodes
                .iter()
                .all(|node| node.map.root() == self.nodes[0].map.root())
            {
                break;
            }
        }
        self.nodes.iter().for_each(|node| node.map.check());
    }

    /// Describes how the replicas differ, if they do.
    pub(crate) fn disagreement(&self) -> Option<String> {
        for node in &self.nodes[1..] {
            let (first, other) = (&self.nodes[0].map, &node.map);
            if shown(first) != shown(other) {
                return Some(format!("{:?} is not {:?}", shown(first), shown(other)));
            }
            if first.root() != other.root() {
                return Some(format!(
                    "agreed on {:?}, and the roots differ",
                    shown(first)
                ));
            }
            if values(first) != values(other) {
                return Some("equal roots, different values".to_string());
            }
        }
        None
    }

    /// Describes a key that does not have its last write, if there is one.
    pub(crate) fn wrong_winner(&self) -> Option<String> {
        let keys: BTreeSet<_> = self.writes.iter().map(|write| &write.key).collect();
        for key in keys {
            let own = self.writes.iter().filter(|write| write.key == *key);
            let last = own
                .clone()
                .filter(|write| write.counts)
                .max_by_key(|write| write.stamp);
            let shown = self.nodes[0].map.get(key).unwrap_or_default();
            let winner = own.filter(|write| {
                write.value == shown && (!shown.is_empty() || write.value.is_empty())
            });
            let least = last.map(|write| write.stamp);
            let good = match last {
                None => true,
                Some(_) => winner.map(|write| Some(write.stamp)).max() >= Some(least),
            };
            if !good {
                return Some(format!("{key:?} is {shown:?}, not {last:?}"));
            }
        }
        None
    }
}
