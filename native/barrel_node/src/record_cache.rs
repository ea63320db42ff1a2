// SPDX-License-Identifier: Apache-2.0

//! A cache of the records of the nodes in the overlay's views.
//!
//! The overlay names nodes by id, but a dial needs the record. The directory has the records of
//! members. This cache also covers nodes that have just joined, and all nodes if the directory is
//! switched off.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::NodeId;
use crate::record::Record;

/// Unused records that may accumulate before the cache is pruned: those of a few shuffles.
pub(crate) const SLACK: usize = 64;

/// After this time a record is assumed to be known on all nodes: two of the longest sync periods.
const NEW_FOR: Duration = Duration::from_secs(60);

/// The most newcomers that are remembered. Peers get the records of earlier ones by sync.
const MAX_NEWCOMERS: usize = 256;

/// Members whose record has arrived recently.
#[derive(Clone, Debug, Default)]
pub(crate) struct Newcomers {
    since: VecDeque<(Duration, NodeId)>,
}

impl Newcomers {
    pub(crate) fn add(&mut self, now: Duration, id: NodeId) {
        while self.since.len() >= MAX_NEWCOMERS
            || self
                .since
                .front()
                .is_some_and(|(at, _)| *at + NEW_FOR <= now)
        {
            self.since.pop_front();
        }
        self.since.push_back((now, id));
    }

    pub(crate) fn contains(&self, now: Duration, id: NodeId) -> bool {
        self.since
            .iter()
            .any(|(at, known)| *known == id && *at + NEW_FOR > now)
    }
}

/// Records by node.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecordCache {
    records: BTreeMap<NodeId, Record>,
    len_after_prune: usize,
}

impl RecordCache {
    /// Stores a record, unless it is no newer than the cached one.
    pub(crate) fn insert(&mut self, record: Record) {
        let newer = self
            .records
            .get(&record.id())
            .is_none_or(|known| record.is_newer_than(known));
        if newer {
            self.records.insert(record.id(), record);
        }
    }

    pub(crate) fn find(&self, id: NodeId) -> Option<&Record> {
        self.records.get(&id)
    }

    pub(crate) fn remove(&mut self, id: NodeId) {
        self.records.remove(&id);
    }

    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Whether it is time to call [`RecordCache::prune`].
    pub(crate) fn needs_pruning(&self) -> bool {
        self.records.len() > self.len_after_prune + SLACK
    }

    /// Drops all records except those of `in_use`.
    pub(crate) fn prune(&mut self, in_use: &BTreeSet<NodeId>) {
        self.records.retain(|id, _| in_use.contains(id));
        self.len_after_prune = self.records.len();
    }
}
