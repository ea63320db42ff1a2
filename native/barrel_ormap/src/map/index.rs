// SPDX-License-Identifier: Apache-2.0

//! Finds live entries by key, and decides which entry of a key wins.
//!
//! A live entry is in exactly one of `current`, `parked` and `replaced`. A replaced value is dropped
//! at once. A replaced removal is kept until it is collected, because a peer that has neither the
//! removal nor its replacement may still send the removed value.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use crate::hlc::Hlc;

use super::entry::{Entry, LogName};

#[derive(Clone, Debug, Default)]
pub(super) struct Index {
    /// The winning entry of each key, which may be a removal.
    current: BTreeSet<ByKey>,
    /// Entries with a stamp too far in the future, earliest first.
    parked: BTreeMap<(Hlc, LogName, u64), Arc<Entry>>,
    /// Removals whose key has a later entry, oldest first.
    replaced: BTreeMap<Box<[u8]>, VecDeque<Arc<Entry>>>,
    len: usize,
    bytes: usize,
}

impl Index {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The bytes of all keys and values.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the winning entry of a key.
    pub(super) fn current(&self, key: &[u8]) -> Option<&Arc<Entry>> {
        self.current.get(key).map(|entry| &entry.0)
    }

    /// Iterates over the winning entries in key order.
    pub(super) fn current_from<'a>(
        &'a self,
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
        let entries = self.current.range::<[u8], _>((from, Bound::Unbounded));
        entries.map(|entry| &entry.0)
    }

    /// Iterates over the parked entries, earliest first.
    pub(super) fn parked(&self) -> impl ExactSizeIterator<Item = &Arc<Entry>> {
        self.parked.values()
    }

    pub(super) fn is_parked(&self, entry: &Entry) -> bool {
        self.parked.contains_key(&parking_order(entry))
    }

    pub(super) fn is_current(&self, entry: &Entry) -> bool {
        self.current(entry.key())
            .is_some_and(|current| current.dot() == entry.dot())
    }

    /// Adds an entry that wins its key. Returns the value that it has replaced.
    pub(super) fn insert_winner(&mut self, entry: Arc<Entry>) -> Option<Arc<Entry>> {
        self.count(&entry);
        let ByKey(old) = self.current.replace(ByKey(entry))?;
        self.uncount(&old);
        if old.is_removal() {
            self.insert_replaced(old);
            return None;
        }
        Some(old)
    }

    /// Adds a removal that does not win its key.
    pub(super) fn insert_replaced(&mut self, removal: Arc<Entry>) {
        self.count(&removal);
        let removals = self.replaced.entry(removal.key().into()).or_default();
        removals.push_back(removal);
    }

    pub(super) fn insert_parked(&mut self, entry: Arc<Entry>) {
        self.count(&entry);
        self.parked.insert(parking_order(&entry), entry);
    }

    /// Removes a live entry. If it won its key, the best replaced removal takes its place.
    pub(super) fn remove(&mut self, entry: &Entry) {
        self.uncount(entry);
        if self.parked.remove(&parking_order(entry)).is_some() {
            return;
        }
        if !self.is_current(entry) {
            return self.remove_replaced(entry);
        }
        self.current.remove(entry.key());
        let replaced = self.replaced.get(entry.key()).into_iter().flatten();
        if let Some(best) = replaced.max_by_key(|removal| removal.rank()).cloned() {
            self.remove_replaced(&best);
            self.current.insert(ByKey(best));
        }
    }

    fn remove_replaced(&mut self, removal: &Entry) {
        let Some(removals) = self.replaced.get_mut(removal.key()) else {
            return;
        };
        // Usually the first, because the oldest removal is collected first.
        if let Some(at) = removals.iter().position(|one| one.dot() == removal.dot()) {
            removals.remove(at);
        }
        if removals.is_empty() {
            self.replaced.remove(removal.key());
        }
    }

    fn count(&mut self, entry: &Entry) {
        self.len += 1;
        self.bytes += entry.pair.bytes();
    }

    fn uncount(&mut self, entry: &Entry) {
        self.len -= 1;
        self.bytes -= entry.pair.bytes();
    }

    /// Iterates over all entries.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Entry>> {
        self.current_from(Bound::Unbounded)
            .chain(self.parked())
            .chain(self.replaced.values().flatten())
    }
}

fn parking_order(entry: &Entry) -> (Hlc, LogName, u64) {
    (entry.hlc, *entry.log, entry.seq)
}

/// A live entry that is ordered by its key only.
#[derive(Clone, Debug)]
struct ByKey(Arc<Entry>);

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
        self.0.key() == other.0.key()
    }
}

impl Eq for ByKey {}
