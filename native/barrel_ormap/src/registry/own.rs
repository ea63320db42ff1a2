// SPDX-License-Identifier: Apache-2.0

//! Writes to this node's own log.

use std::borrow::Borrow;
use std::cmp::Ordering;

use super::{Budget, Registry, RegistryError, Size};
use crate::delta::{Delta, MAX_BATCH, MAX_CHUNK, MAX_PAIR};
use crate::hlc::Hlc;
use crate::live::Entry;
use crate::node_id::NodeId;
use crate::origin::{ENTRY_OVERHEAD, Effect, Slot};
use crate::pair::Pair;

/// A pair that is ordered by its key only.
#[derive(Clone, Debug)]
pub(super) struct ByKey(Pair);

impl Borrow<[u8]> for ByKey {
    fn borrow(&self) -> &[u8] {
        self.0.key()
    }
}

impl Ord for ByKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.key().cmp(other.0.key())
    }
}

impl PartialOrd for ByKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ByKey {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for ByKey {}

impl Registry {
    /// Inserts or replaces an entry of this node. It is visible locally at once;
    /// [`Registry::poll_delta`] returns it for broadcast.
    ///
    /// # Errors
    /// A budget is used up, or key or value is too long. Nothing has changed.
    pub fn insert(&mut self, key: &[u8], value: &[u8], hlc: Hlc) -> Result<(), RegistryError> {
        if key.len() + value.len() > MAX_PAIR {
            return Err(RegistryError::TooLong);
        }
        let old = self.own.get(key).copied();
        self.admit_own(key.len() + value.len() + ENTRY_OVERHEAD, old)?;
        let pair = Pair::new(key, value);
        let entry = Entry {
            hlc,
            pair: pair.clone(),
        };
        let seq = self.write(Some(entry), old);
        // Remove first: `BTreeMap::insert` would keep the old key, which holds the old value.
        if old.is_some() {
            self.own.remove(key);
        }
        self.own.insert(ByKey(pair), seq);
        Ok(())
    }

    /// Removes an entry of this node. Returns false if there is none with that key.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        let Some(old) = self.own.remove(key) else {
            return false;
        };
        self.write(None, Some(old));
        true
    }

    /// Returns this node's value for a key.
    pub fn own_value(&self, key: &[u8]) -> Option<&[u8]> {
        let seq = self.own.get(key)?;
        let entry = self.own_slot().live().entry(*seq)?;
        Some(entry.pair.value())
    }

    /// By how much this node's log would grow with [`Registry::insert`].
    pub fn growth(&self, key: &[u8], value: &[u8]) -> Size {
        let size = |value: &[u8]| Size {
            entries: 1,
            bytes: key.len() + value.len() + ENTRY_OVERHEAD,
        };
        size(value).without(self.own_value(key).map(size).unwrap_or_default())
    }

    /// The number of this node's operations that [`Registry::poll_delta`] has not returned.
    pub fn unannounced(&self) -> u64 {
        self.own_slot().base - self.announced
    }

    /// Whether this node has an entry with this key that [`Registry::poll_delta`] has not returned.
    pub fn is_unannounced(&self, key: &[u8]) -> bool {
        self.own.get(key).is_some_and(|seq| *seq > self.announced)
    }

    /// Returns a copy of this registry for the node `me`, sharing its memory. For simulations that
    /// start with converged nodes. If the log of `me` has the incarnation `inc`, it is continued.
    #[must_use]
    pub fn clone_for(&self, me: NodeId, inc: u64) -> Self {
        let mut other = Self { me, ..self.clone() };
        other.changes.clear();
        other.own.clear();
        if other.slots.slot(me).is_none_or(|slot| slot.inc < inc) {
            other.put_slot(Slot::new(me, inc));
        }
        let slot = other.own_slot();
        let (written, own) = (
            slot.base,
            slot.live()
                .iter()
                .map(|(seq, entry)| (ByKey(entry.pair.clone()), seq)),
        );
        other.own = own.collect();
        other.announced = written;
        other
    }

    /// Returns this node's next operations to broadcast, up to 64 operations and 64 KiB at a time.
    /// An entry that was written and removed since the last call is claimed but not carried.
    #[must_use]
    pub fn poll_delta(&mut self) -> Option<Delta> {
        let slot = self.own_slot();
        let from = self.announced;
        if from == slot.base {
            return None;
        }
        // Operations that have dropped out of the removal log are left to the next sync.
        let from = from.max(slot.log_begin());
        let to = slot.base.min(from + MAX_BATCH);
        let delta = slot.log_chunk(from, to, MAX_CHUNK);
        self.announced = delta.to;
        (delta.from < delta.to).then_some(delta)
    }

    /// Continues with a new incarnation, which must be higher than the current one and than the
    /// result of [`Registry::poll_clash`]. This node's entries stay and are broadcast again.
    pub fn restart(&mut self, inc: u64) {
        if inc <= self.incarnation() {
            return;
        }
        let old = self.put_slot(Slot::new(self.me, inc));
        self.announced = 0;
        self.own.clear();
        for (_, entry) in old.iter().flat_map(|slot| slot.live().iter()) {
            // The reader already has these entries.
            let (seq, _) = self.write_silently(Some(entry.clone()), None);
            self.own.insert(ByKey(entry.pair.clone()), seq);
        }
        self.check_touched(self.me);
    }

    /// Like [`Registry::restart`], but the log keeps its numbers, and is not broadcast again. An empty
    /// operation shows the replicas that have dropped the log that they lack it.
    pub fn rejoin(&mut self, inc: u64) {
        self.continue_log(self.me, inc);
        self.write(None, None);
    }

    /// Returns an incarnation that another node uses with this node's id, or that this node has
    /// used and forgotten. Call [`Registry::restart`] with a higher one.
    #[must_use]
    pub fn poll_clash(&mut self) -> Option<u64> {
        self.clash.take()
    }

    /// Records a clash and returns true if a peer has seen more of this node's log than it wrote.
    pub(super) fn detect_clash(&mut self, inc: u64, seq: u64) -> bool {
        let slot = self.own_slot();
        let clash = inc > slot.inc || (inc == slot.inc && seq > slot.base);
        if clash {
            self.clash = self.clash.max(Some(inc));
        }
        clash
    }

    fn admit_own(&self, bytes: usize, old: Option<u64>) -> Result<(), RegistryError> {
        let (limits, counters, slot) = (&self.config.limits, &self.counters, self.own_slot());
        let old = old.and_then(|seq| slot.live().entry(seq));
        let entries = usize::from(old.is_none());
        let freed = old.map_or(0, |entry| entry.pair.bytes() + ENTRY_OVERHEAD);
        let within = |used: usize, limit: usize| used + bytes <= limit + freed;
        if slot.live().len() + entries > limits.max_origin_entries {
            Err(RegistryError::Full(Budget::OriginEntries))
        } else if !within(slot.bytes(), limits.max_origin_bytes) {
            Err(RegistryError::Full(Budget::OriginBytes))
        } else if counters.entries + entries > limits.max_entries {
            Err(RegistryError::Full(Budget::Entries))
        } else if !within(counters.bytes, limits.max_bytes) {
            Err(RegistryError::Full(Budget::Bytes))
        } else {
            Ok(())
        }
    }

    fn write(&mut self, entry: Option<Entry>, removed: Option<u64>) -> u64 {
        let (seq, effect) = self.write_silently(entry, removed);
        self.queue_changes(self.me, effect);
        self.check_touched(self.me);
        seq
    }

    fn write_silently(&mut self, entry: Option<Entry>, removed: Option<u64>) -> (u64, Effect) {
        self.change_slot(self.me, |slot, config| {
            let effect = slot.write(entry, removed, &config.audit, config.limits.max_log);
            (slot.base, effect)
        })
    }

    /// Panics unless this node's log is complete and its index is correct.
    pub(super) fn check_own(&self) {
        let slot = self.own_slot();
        assert!(
            slot.cloud().is_empty() && slot.dead().is_empty(),
            "nothing of the own log is missing"
        );
        assert_eq!(
            self.own.len(),
            slot.live().len(),
            "each own entry has its key"
        );
        for (key, seq) in &self.own {
            let entry = slot.live().entry(*seq);
            assert!(
                entry.is_some_and(|entry| entry.pair == key.0),
                "the index leads to the entry"
            );
        }
        assert!(
            self.announced <= slot.base,
            "only written operations are announced"
        );
    }

    /// In debug builds, checks the log that an operation changed. Checking all would be too slow.
    pub(super) fn check_touched(&self, origin: NodeId) {
        if cfg!(debug_assertions)
            && let Some(slot) = self.slots.slot(origin)
        {
            slot.check(&self.config.audit, &self.config.limits);
        }
    }
}
