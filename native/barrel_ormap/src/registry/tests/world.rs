// SPDX-License-Identifier: Apache-2.0

//! A few replicas, the deltas in flight between them, and a model of what each origin wrote.

use std::collections::{BTreeMap, BTreeSet};

use super::rng::Rng;
use crate::registry::{Change, Config, Limits, Registry};
use crate::{Delta, Hlc, NodeId};

/// What an origin wrote in one incarnation.
#[derive(Default)]
struct History {
    seq: u64,
    /// Every entry ever written, by its dot.
    written: BTreeMap<u64, (Vec<u8>, Vec<u8>)>,
    /// Removed dot and the operation that did it.
    removed: BTreeMap<u64, u64>,
    keys: BTreeMap<Vec<u8>, u64>,
}

/// The entries that a reader has built from the reported changes.
type ReaderView = BTreeMap<(NodeId, Vec<u8>), Vec<u8>>;

pub(super) struct World {
    rng: Rng,
    config: Config,
    nodes: Vec<Registry>,
    views: Vec<ReaderView>,
    histories: BTreeMap<(NodeId, u64), History>,
    in_flight: Vec<(usize, usize, Delta)>,
    /// The partition of each node. Nodes on different sides cannot reach each other.
    sides: Vec<bool>,
    loss: usize,
    inc: u64,
}

pub(super) fn key(node: usize) -> NodeId {
    // Two nodes share a bucket of the digest, the others do not.
    NodeId::from((node as u128 + 1) << 119)
}

impl World {
    pub(super) fn new(seed: u64, loss: usize, adjust: impl FnOnce(&mut Config)) -> Self {
        let mut rng = Rng::new(seed);
        let limits = Limits {
            max_log: 8,
            ..Limits::default()
        };
        let mut config = Config {
            limits,
            ..Config::default()
        };
        adjust(&mut config);
        let count = 2 + rng.below(4);
        let mut world = Self {
            rng,
            config,
            nodes: Vec::new(),
            views: vec![ReaderView::new(); count],
            histories: BTreeMap::new(),
            in_flight: Vec::new(),
            sides: vec![false; count],
            loss,
            inc: 0,
        };
        for node in 0..count {
            let registry = world.new_incarnation(node);
            world.nodes.push(registry);
        }
        world
    }

    /// Runs random steps, then lets the replicas converge. Returns the first violation.
    pub(super) fn run(&mut self, steps: usize) -> Result<(), String> {
        for step in 0..steps {
            let touched = self.step();
            self.check_invariants(touched)
                .map_err(|violation| format!("after step {step}: {violation}"))?;
        }
        self.converge()
    }

    fn new_incarnation(&mut self, node: usize) -> Registry {
        self.inc += 1;
        self.histories
            .insert((key(node), self.inc), History::default());
        Registry::new(key(node), self.inc, self.config.clone())
    }

    /// Runs one random step and returns the node that it affected.
    fn step(&mut self) -> usize {
        let mut node = self.rng.below(self.nodes.len());
        let other = self.rng.below(self.nodes.len());
        match self.rng.below(100) {
            0..30 => self.write(node),
            30..45 => self.announce(node),
            45..70 => node = self.deliver().unwrap_or(node),
            70..84 => self.sync(node, other),
            84..92 => self.graft(node, other),
            92..94 => self.restart(node),
            94..96 => self.sides[node] = !self.sides[node],
            96..98 => self.nodes[node].hide(key(other)),
            _ => self.nodes[node].show(key(other)),
        }
        node
    }

    /// Makes one to three writes.
    fn write(&mut self, node: usize) {
        for _ in 0..=self.rng.below(3) {
            let name = vec![b'a' + self.rng.below(6) as u8];
            let registry = &mut self.nodes[node];
            let Some(history) = self.histories.get_mut(&(key(node), registry.incarnation())) else {
                return;
            };
            let old = history.keys.get(&name).copied();
            if self.rng.percent(60) {
                history.seq += 1;
                let value = history.seq.to_string().into_bytes();
                assert_eq!(
                    registry.insert(&name, &value, Hlc::from_u64(history.seq)),
                    Ok(())
                );
                history.written.insert(history.seq, (name.clone(), value));
                history.keys.insert(name, history.seq);
            } else {
                assert_eq!(registry.remove(&name), old.is_some());
                history.seq += u64::from(old.is_some());
                history.keys.remove(&name);
            }
            if let Some(old) = old {
                history.removed.insert(old, history.seq);
            }
        }
    }

    fn announce(&mut self, node: usize) {
        while let Some(delta) = self.nodes[node].poll_delta() {
            assert_eq!(delta.validate(), Ok(()));
            for other in 0..self.nodes.len() {
                if other != node {
                    self.send(node, other, delta.clone());
                }
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, delta: Delta) {
        if self.sides[from] == self.sides[to] && !self.rng.percent(self.loss) {
            self.in_flight.push((from, to, delta));
        }
    }

    /// Delivers a delta in flight, and may leave a duplicate. A new delta may be forwarded.
    fn deliver(&mut self) -> Option<usize> {
        if self.in_flight.is_empty() {
            return None;
        }
        let at = self.rng.below(self.in_flight.len());
        let (from, to, delta) = match self.rng.percent(20) {
            true => self.in_flight[at].clone(),
            false => self.in_flight.swap_remove(at),
        };
        let result = self.nodes[to].apply(key(from), &delta);
        if result.is_ok_and(|applied| applied.new) && self.rng.percent(30) {
            let other = self.rng.below(self.nodes.len());
            self.send(to, other, delta);
        }
        Some(to)
    }

    /// Syncs `requester` from `other`. The answer comes in small chunks, each of which may be lost,
    /// delayed or reordered.
    fn sync(&mut self, requester: usize, other: usize) {
        if self.sides[requester] != self.sides[other] {
            return;
        }
        for want in self.wants(requester, other) {
            let budget = 100 + self.rng.below(400);
            for delta in self.nodes[other].answer(&want, budget) {
                assert_eq!(delta.validate(), Ok(()));
                match self.rng.below(100) {
                    0..10 => self.send(other, requester, delta),
                    10..20 => {}
                    _ => _ = self.nodes[requester].apply(key(other), &delta),
                }
            }
        }
    }

    fn wants(&mut self, requester: usize, other: usize) -> Vec<crate::Want> {
        if self.nodes[requester].root() == self.nodes[other].root() {
            return Vec::new();
        }
        let buckets = self.nodes[other].buckets();
        let different: Vec<u8> = self.nodes[requester].digest().different(&buckets).collect();
        let summaries: Vec<_> = different
            .into_iter()
            .flat_map(|bucket| self.nodes[other].summaries(bucket))
            .collect();
        self.nodes[requester].wants(key(other), &summaries)
    }

    /// Requests a random range of a random log from `other`.
    fn graft(&mut self, requester: usize, other: usize) {
        let owner = key(self.rng.below(self.nodes.len()));
        let Some((inc, base)) = self.nodes[other].context(owner) else {
            return;
        };
        let from = self.rng.below(base as usize + 1) as u64;
        let to = from + 1 + self.rng.below(3) as u64;
        if let Some(delta) = self.nodes[other].delta(owner, inc, from, to) {
            assert_eq!(delta.validate(), Ok(()));
            assert_eq!((delta.from, delta.to), (from, to));
            self.send(other, requester, delta);
        }
    }

    /// Restarts the node, either empty or with the logs that it had.
    fn restart(&mut self, node: usize) {
        let old = self.nodes[node].clone();
        let new = self.new_incarnation(node);
        self.nodes[node] = match self.rng.percent(50) {
            true => new,
            false => refilled(new, &old),
        };
        self.views[node].clear();
    }

    /// Stops the faults and syncs all pairs, for at most one more round than there are nodes.
    fn converge(&mut self) -> Result<(), String> {
        self.in_flight.clear();
        let count = self.nodes.len();
        for _ in 0..=count {
            let root = self.nodes[0].root();
            if self.nodes.iter().all(|node| node.root() == root) {
                break;
            }
            for (requester, other) in (0..count * count).map(|n| (n / count, n % count)) {
                // Each answer is partial, so repeat until there is none.
                for _ in 0..200 {
                    let wants = self.wants(requester, other);
                    let answers: Vec<Delta> = wants
                        .iter()
                        .flat_map(|want| self.nodes[other].answer(want, 300))
                        .collect();
                    if answers.is_empty() {
                        break;
                    }
                    for delta in answers {
                        _ = self.nodes[requester].apply(key(other), &delta);
                    }
                }
            }
        }
        for (node, owner) in (0..count * count).map(|n| (n / count, n % count)) {
            self.nodes[node].show(key(owner));
        }
        for node in 0..count {
            self.check_invariants(node)?;
            self.check_complete(node)?;
        }
        let root = self.nodes[0].root();
        match self.nodes.iter().all(|node| node.root() == root) {
            true => Ok(()),
            false => Err("the roots differ".into()),
        }
    }

    /// Checks that the node has exactly the entries of the model.
    fn check_complete(&self, node: usize) -> Result<(), String> {
        let registry = &self.nodes[node];
        for (owner, other) in self.nodes.iter().enumerate() {
            let history = &self.histories[&(key(owner), other.incarnation())];
            let entries = registry.entries(key(owner));
            let entries: BTreeMap<Vec<u8>, u64> = entries
                .map(|(pair, hlc)| (pair.key().to_vec(), hlc.to_u64()))
                .collect();
            if entries != history.keys {
                return Err(format!(
                    "node {node} has {entries:?} of {owner}, not {:?}",
                    history.keys
                ));
            }
            let slot = registry.slots.slot(key(owner));
            let whole = slot.is_none_or(|slot| {
                slot.base == history.seq && slot.cloud().is_empty() && slot.dead().is_empty()
            });
            if !whole || (slot.is_none() && history.seq > 0) {
                return Err(format!("node {node} is not done with {owner}: {slot:?}"));
            }
        }
        if registry.stats().mismatches > 0 {
            return Err(format!("node {node} found a copy that differs"));
        }
        Ok(())
    }

    /// Checks the invariants that hold after every step.
    fn check_invariants(&mut self, node: usize) -> Result<(), String> {
        if self.rng.percent(10) {
            self.nodes[node].check();
        }
        self.check_reader(node)?;
        self.check_against_model(node)
            .map_err(|violation| format!("node {node}: {violation}"))?;
        let examined = &self.nodes[node];
        let alike =
            |other: &&Registry| !std::ptr::eq(*other, examined) && other.root() == examined.root();
        match self
            .nodes
            .iter()
            .filter(alike)
            .all(|other| same_entries(examined, other))
        {
            true => Ok(()),
            false => Err("equal roots, different entries".into()),
        }
    }

    /// Checks that every log is consistent with what its origin wrote.
    fn check_against_model(&self, node: usize) -> Result<(), String> {
        let known = |owner| self.nodes[node].slots.slot(key(owner));
        for slot in (0..self.nodes.len()).filter_map(known) {
            let history = &self.histories[&(slot.origin, slot.inc)];
            for (seq, entry) in slot.live().iter() {
                let pair = (entry.pair.key().to_vec(), entry.pair.value().to_vec());
                if history.written.get(&seq) != Some(&pair) {
                    return Err(format!("{seq} was never written: {pair:?}"));
                }
                if history
                    .removed
                    .get(&seq)
                    .is_some_and(|by| slot.contains(*by))
                {
                    return Err(format!("{seq} was removed and is live again"));
                }
            }
            for seq in history.written.keys().filter(|seq| slot.contains(**seq)) {
                if slot.live().entry(*seq).is_none() && !history.removed.contains_key(seq) {
                    return Err(format!("{seq} is lost"));
                }
            }
            let logged: BTreeSet<_> = slot
                .log()
                .iter_after(slot.log_begin())
                .map(|r| (r.seq, r.by))
                .collect();
            let due = history.removed.iter().map(|(seq, by)| (*seq, *by));
            let due: BTreeSet<_> = due
                .filter(|(_, by)| *by > slot.log_begin() && slot.contains(*by))
                .collect();
            if logged != due {
                return Err(format!("the removal log has {logged:?}, not {due:?}"));
            }
        }
        Ok(())
    }

    /// Applies the pending changes to the reader's view, and compares it with the visible entries.
    fn check_reader(&mut self, node: usize) -> Result<(), String> {
        let view = &mut self.views[node];
        while let Some(change) = self.nodes[node].poll_change() {
            let fits = match change.clone() {
                Change::Added { origin, pair, .. } => view
                    .insert((origin, pair.key().to_vec()), pair.value().to_vec())
                    .is_none(),
                Change::Replaced { origin, pair, .. } => view
                    .insert((origin, pair.key().to_vec()), pair.value().to_vec())
                    .is_some(),
                Change::Removed { origin, pair, .. } => {
                    view.remove(&(origin, pair.key().to_vec())).as_deref() == Some(pair.value())
                }
                Change::Reset => {
                    view.clear();
                    true
                }
                Change::Complete => true,
            };
            if !fits {
                return Err(format!("the reader of {node} did not expect {change:?}"));
            }
        }
        let registry = &self.nodes[node];
        let owners = (0..self.nodes.len()).map(key);
        let shown = owners.filter(|origin| registry.shows(*origin));
        // Entries come in dot order, so the latest entry of a key wins.
        let shown: ReaderView = shown
            .flat_map(|origin| {
                registry
                    .entries(origin)
                    .map(move |(pair, _)| ((origin, pair.key().to_vec()), pair.value().to_vec()))
            })
            .collect();
        if *view != shown {
            return Err(format!("the reader of {node} sees {view:?}, not {shown:?}"));
        }
        Ok(())
    }
}

fn same_entries(a: &Registry, b: &Registry) -> bool {
    let entries = |registry: &Registry| -> Vec<_> {
        let all = registry
            .slots
            .iter()
            .map(|slot| slot.origin)
            .flat_map(|origin| registry.entries(origin).map(move |entry| (origin, entry)));
        all.map(|(origin, (pair, hlc))| (origin, pair.clone(), hlc))
            .collect()
    };
    entries(a) == entries(b)
}

/// Gives a new incarnation the departures and the foreign logs of the `old` one.
pub(super) fn refilled(mut new: Registry, old: &Registry) -> Registry {
    let (me, limit) = (new.me, new.config.limits.max_departed);
    for (origin, inc, left) in old.departed.iter().filter(|(origin, ..)| *origin != me) {
        new.departed.insert(origin, inc, left, limit);
    }
    for slot in old.slots.iter().filter(|slot| slot.origin != me) {
        for delta in slot.answer(&crate::Want::after(slot.origin, slot.inc, 0), usize::MAX) {
            // A later sync fetches what exceeds a budget.
            let _ = new.apply(me, &delta);
        }
    }
    new
}
