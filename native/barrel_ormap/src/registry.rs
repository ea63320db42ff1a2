// SPDX-License-Identifier: Apache-2.0

//! The registry: each origin writes its own log, and every replica holds all logs.

use std::collections::{BTreeMap, BTreeSet};

use crate::digest::Digest;
use crate::hlc::Hlc;
use crate::node_id::NodeId;
use crate::origin::{Effect, Slot};
use crate::pair::Pair;
use crate::slots::Slots;

mod apply;
mod changes;
mod config;
mod departed;
mod liveness;
mod own;
mod sync;
#[cfg(test)]
mod tests;

pub use apply::Applied;
pub use changes::{Change, RemovalCause};
pub use config::{Budget, Config, Limits, RegistryError, Size};

use changes::Changes;
use departed::Departed;
use own::ByKey;
use sync::Repair;

/// One node's replica of the entries that all nodes have registered.
///
/// It does no I/O and has no clock. Cloning is cheap, because the logs are copied on write.
#[derive(Clone, Debug)]
pub struct Registry {
    me: NodeId,
    config: Config,
    slots: Slots,
    digest: Digest,
    /// The dot of each of this node's entries, by key.
    own: BTreeMap<ByKey, u64>,
    /// `poll_delta` has returned this node's operations up to this one.
    announced: u64,
    /// The highest incarnation of this node for which a peer has operations unknown here.
    clash: Option<u64>,
    /// Origins that are hidden from readers.
    absent: BTreeSet<NodeId>,
    departed: Departed,
    repairs: BTreeMap<NodeId, Repair>,
    changes: Changes,
    counters: Stats,
}

/// Sizes and counters, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Known origins, with or without entries.
    pub origins: usize,
    /// Live entries.
    pub entries: usize,
    /// Their bytes, as [`Limits::max_bytes`] counts.
    pub bytes: usize,
    /// Origins that are hidden from readers.
    pub hidden: usize,
    /// Origins remembered as departed.
    pub departed: usize,
    /// Origins whose log has holes.
    pub with_holes: usize,
    /// Changes that wait for the reader.
    pub changes: usize,
    /// Copies that differed although they had applied the same operations: a bug, or damage.
    pub mismatches: u64,
    /// Copies repaired by their origin.
    pub repaired: u64,
    /// Deltas with new operations.
    pub applied: u64,
    /// Deltas without new operations.
    pub duplicates: u64,
    /// Deltas refused because a budget was used up.
    pub full: u64,
    /// Deltas refused because too many earlier operations were missing.
    pub too_many_holes: u64,
    /// Invalid deltas.
    pub malformed: u64,
    /// Number of [`Change::Reset`]s caused by a slow reader.
    pub resets: u64,
}

impl Registry {
    /// Creates an empty registry for the node `me`, which must not have used `inc` before.
    pub fn new(me: NodeId, inc: u64, config: Config) -> Self {
        let mut registry = Self {
            me,
            config,
            slots: Slots::new(),
            digest: Digest::default(),
            own: BTreeMap::new(),
            announced: 0,
            clash: None,
            absent: BTreeSet::new(),
            departed: Departed::default(),
            repairs: BTreeMap::new(),
            changes: Changes::default(),
            counters: Stats::default(),
        };
        registry.put_slot(Slot::new(me, inc));
        registry
    }

    /// Returns this node's incarnation.
    pub fn incarnation(&self) -> u64 {
        self.own_slot().inc
    }

    /// Returns sizes and counters.
    pub fn stats(&self) -> Stats {
        Stats {
            origins: self.slots.len(),
            hidden: self.absent.len(),
            departed: self.departed.len(),
            with_holes: self
                .slots
                .iter()
                .filter(|slot| !slot.cloud().is_empty())
                .count(),
            changes: self.changes.len(),
            ..self.counters
        }
    }

    /// [`Stats::full`], in constant time.
    pub fn refused_deltas(&self) -> u64 {
        self.counters.full
    }

    /// The size of all logs.
    pub fn size(&self) -> Size {
        let Stats { entries, bytes, .. } = self.counters;
        Size { entries, bytes }
    }

    /// The size of the logs that readers see.
    pub fn shown_size(&self) -> Size {
        let hidden = self.absent.iter().map(|origin| self.size_of(*origin));
        hidden.fold(self.size(), Size::without)
    }

    /// The size of one origin's log.
    pub fn size_of(&self, origin: NodeId) -> Size {
        let size = |slot: &Slot| Size {
            entries: slot.live().len(),
            bytes: slot.bytes(),
        };
        self.slots.slot(origin).map(size).unwrap_or_default()
    }

    /// Returns true if the origin's log has applied operations after missing ones.
    pub fn has_hole(&self, origin: NodeId) -> bool {
        let slot = self.slots.slot(origin);
        slot.is_some_and(|slot| !slot.cloud().is_empty())
    }

    /// Returns the next change for the reader.
    #[must_use]
    pub fn poll_change(&mut self) -> Option<Change> {
        self.changes.pop()
    }

    /// Iterates over an origin's live entries in write order, even if the origin is hidden.
    pub fn entries(&self, origin: NodeId) -> impl Iterator<Item = (&Pair, Hlc)> {
        let live = self
            .slots
            .slot(origin)
            .into_iter()
            .flat_map(|slot| slot.live().iter());
        live.map(|(_, entry)| (&entry.pair, entry.hlc))
    }

    /// The incarnation and the base of an origin's log.
    pub fn context(&self, origin: NodeId) -> Option<(u64, u64)> {
        self.slots.slot(origin).map(|slot| (slot.inc, slot.base))
    }

    /// Returns true if this incarnation of the origin is remembered as departed or given up.
    pub fn has_left(&self, origin: NodeId, inc: u64) -> bool {
        self.departed.covers(origin, inc)
    }

    /// Returns the number of known origins.
    pub fn origin_count(&self) -> usize {
        self.slots.len()
    }

    /// Panics if an invariant is violated. Checks all logs; for tests and simulations.
    pub fn check(&self) {
        let mut digest = Digest::default();
        let (mut entries, mut bytes) = (0, 0);
        for slot in self.slots.iter() {
            slot.check(&self.config.audit, &self.config.limits);
            assert!(
                !self.departed.covers(slot.origin, slot.inc),
                "a departed origin has no log"
            );
            entries += slot.live().len();
            bytes += slot.bytes();
            digest.add(
                slot.origin.bucket(),
                slot.summary().hash(&self.config.audit),
            );
        }
        assert_eq!(digest, self.digest, "the digest follows the logs");
        assert_eq!(
            (entries, bytes),
            (self.counters.entries, self.counters.bytes),
            "the counters match the logs"
        );
        let limits = &self.config.limits;
        assert!(
            self.slots.len() <= limits.max_origins.max(1),
            "the origins are within their budget"
        );
        assert!(
            entries <= limits.max_entries && bytes <= limits.max_bytes,
            "entries are within their budget"
        );
        assert!(
            self.departed.len() <= limits.max_departed && self.repairs.len() <= limits.max_repairs
        );
        assert!(self.absent.len() <= limits.max_origins);
        assert!(!self.absent.contains(&self.me), "this node is never hidden");
        self.check_own();
    }

    fn own_slot(&self) -> &Slot {
        match self.slots.slot(self.me) {
            Some(slot) => slot,
            None => unreachable!("the local log is created with the registry"),
        }
    }

    /// Whether readers see the origin's entries.
    pub fn shows(&self, origin: NodeId) -> bool {
        !self.absent.contains(&origin)
    }

    /// Inserts a slot and updates the digest and counters. Returns the slot that it replaces.
    fn put_slot(&mut self, slot: Slot) -> Option<Slot> {
        self.add_to_totals(&slot);
        let old = self.slots.insert(slot);
        if let Some(old) = &old {
            self.remove_from_totals(old);
        }
        old
    }

    fn remove_slot(&mut self, origin: NodeId) -> Option<Slot> {
        self.repairs.remove(&origin);
        let slot = self.slots.remove(origin)?;
        self.remove_from_totals(&slot);
        Some(slot)
    }

    fn add_to_totals(&mut self, slot: &Slot) {
        self.counters.entries += slot.live().len();
        self.counters.bytes += slot.bytes();
        self.digest.add(
            slot.origin.bucket(),
            slot.summary().hash(&self.config.audit),
        );
    }

    fn remove_from_totals(&mut self, slot: &Slot) {
        self.counters.entries -= slot.live().len();
        self.counters.bytes -= slot.bytes();
        self.digest.remove(
            slot.origin.bucket(),
            slot.summary().hash(&self.config.audit),
        );
    }

    /// Queues the changes of `effect` for the reader, unless the origin is hidden.
    fn queue_changes(&mut self, origin: NodeId, effect: Effect) {
        if self.shows(origin) {
            let slot = self.slots.slot(origin).filter(|_| effect.gaps);
            self.changes
                .push_effect(origin, effect, slot.map(Slot::live));
            self.bound_changes();
        }
    }

    /// Queues the removal of all entries of a log. Call [`Registry::bound_changes`] afterwards.
    fn queue_log_removal(&mut self, slot: &Slot, gone: RemovalCause) {
        if self.shows(slot.origin) {
            self.changes.push_all(slot.origin, slot.share(), Some(gone));
        }
    }

    /// If the queue of changes is too long, replaces it with a reset and all visible entries. Call
    /// it only when an update is complete, because it reads the current state.
    fn bound_changes(&mut self) {
        if self.changes.len() <= self.config.limits.max_changes {
            return;
        }
        self.counters.resets += 1;
        self.report_all();
    }

    /// Replaces the queued changes with a reset and all visible entries.
    pub fn report_all(&mut self) {
        self.changes.clear();
        self.changes.push(Change::Reset);
        for slot in self.slots.iter() {
            if self.shows(slot.origin) {
                self.changes.push_all(slot.origin, slot.share(), None);
            }
        }
        self.changes.push(Change::Complete);
    }
}
