// SPDX-License-Identifier: Apache-2.0

//! The entries that are visible on this node, and their changes.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use crate::node_id::NodeId;
use crate::pair::Pair;

use super::LwwMap;
use super::entry::{Entry, FIRST, LogName};

/// A change of the visible entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// The key has this value now.
    Put(Pair),
    /// The key has no value any more.
    Removed {
        /// The key.
        key: Box<[u8]>,
    },
}

/// A pair that is ordered by its key only.
#[derive(Clone, Debug)]
struct Key(Pair);

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.0.key()
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.key().cmp(other.0.key())
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.0.key() == other.0.key()
    }
}

impl Eq for Key {}

/// Local state that is not replicated.
#[derive(Clone, Debug, Default)]
pub(super) struct View {
    /// Writers that are not reachable.
    hidden: BTreeSet<NodeId>,
    /// Live entries that were [rejected](LwwMap::reject).
    rejected: BTreeSet<(LogName, u64)>,
    /// Keys that may have changed, each with the value last reported to readers. It holds each key
    /// once, and the caller empties it after each update.
    changed: BTreeMap<Key, Option<Pair>>,
}

impl View {
    /// Clears the rejection of an entry that is no longer live.
    pub(super) fn forget(&mut self, log: LogName, seq: u64) {
        self.rejected.remove(&(log, seq));
    }

    pub(super) fn rejected(&self) -> impl Iterator<Item = &(LogName, u64)> {
        self.rejected.iter()
    }
}

impl LwwMap {
    /// Returns the next change, in key order and once per key. Replacing a value by an equal one is
    /// not a change.
    #[must_use]
    pub fn poll_change(&mut self) -> Option<Change> {
        while let Some((key, reported)) = self.view.changed.pop_first() {
            let shown = self.shown(key.0.key());
            if shown == reported {
                continue;
            }
            return Some(match shown {
                Some(pair) => Change::Put(pair),
                None => Change::Removed {
                    key: key.0.key().into(),
                },
            });
        }
        None
    }

    /// Marks a writer as unreachable. With `prune_on_peer_down`, its values are hidden.
    pub fn hide(&mut self, origin: NodeId) {
        // The set is bounded by the maximum number of logs.
        let room = self.view.hidden.len() < self.config.max_logs;
        if room && !self.view.hidden.contains(&origin) {
            self.track_changes_of_writer(origin);
            self.view.hidden.insert(origin);
        }
        self.finish_update();
    }

    /// Marks a writer as reachable, and cancels its departure.
    pub fn show(&mut self, origin: NodeId) {
        self.departed.remove(&origin);
        if self.view.hidden.contains(&origin) {
            self.track_changes_of_writer(origin);
            self.view.hidden.remove(&origin);
        }
        self.finish_update();
    }

    /// Hides this value of another node, which a validator has refused. It is still stored and
    /// forwarded. Does nothing if the key has a different value by now.
    pub fn reject(&mut self, key: &[u8], value: &[u8]) {
        let Some(entry) = self.current.get(key).map(|entry| &entry.0) else {
            return;
        };
        if entry.pair.value() == value && entry.writer() != self.me.origin {
            let dot = (*entry.log, entry.seq);
            self.track_change(key);
            self.view.rejected.insert(dot);
        }
        self.finish_update();
    }

    /// Returns true if the entry is visible when it is the current entry of its key.
    pub(super) fn shows(&self, entry: &Entry) -> bool {
        let view = &self.view;
        let hidden = self.config.prune_on_peer_down && view.hidden.contains(&entry.writer());
        let rejected = view.rejected.contains(&(*entry.log, entry.seq));
        !(entry.is_removal() || hidden || rejected)
    }

    /// Saves the visible value of a key before an update, so that `poll_change` can compare.
    pub(super) fn track_change(&mut self, key: &[u8]) {
        if self.view.changed.contains_key(key) {
            return;
        }
        let shown = self.shown(key);
        let pair = match self.current.get(key) {
            Some(entry) => entry.0.pair.clone(),
            None => Pair::new(key, &[]),
        };
        self.view.changed.insert(Key(pair), shown);
    }

    fn shown(&self, key: &[u8]) -> Option<Pair> {
        let entry = &self.current.get(key)?.0;
        self.shows(entry).then(|| entry.pair.clone())
    }

    fn track_changes_of_writer(&mut self, writer: NodeId) {
        if !self.config.prune_on_peer_down {
            return;
        }
        let logs = self.logs_of(writer).filter_map(|name| self.logs.get(&name));
        let here = logs.flat_map(|log| log.live.values());
        let first = LogName {
            origin: writer,
            inc: 0,
        };
        let moved = self.moved.range((first, 0, FIRST, 0)..);
        let moved = moved.take_while(|((birth, ..), _)| birth.origin == writer);
        let theirs = here.chain(moved.map(|(_, entry)| entry));
        let pairs: Vec<Pair> = theirs.map(|entry| entry.pair.clone()).collect();
        pairs.iter().for_each(|pair| self.track_change(pair.key()));
    }
}
