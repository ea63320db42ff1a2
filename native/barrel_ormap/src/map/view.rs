// SPDX-License-Identifier: Apache-2.0

//! The entries that are visible on this node, and their changes.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use crate::node_id::NodeId;
use crate::pair::Pair;

use super::awaited::Awaited;
use super::entry::{Entry, LogName};
use super::index::Index;
use super::log::Log;
use super::{Config, LwwMap, Span};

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

/// A key that may have changed.
#[derive(Clone, Debug)]
struct Pending {
    /// Its place in `View::order`.
    number: u64,
    /// The value that readers have last seen.
    reported: Option<Pair>,
}

/// Local state that is not replicated.
#[derive(Clone, Debug)]
pub(super) struct View {
    /// Changes are reported. Not set while the map has no reader.
    pub(super) is_tracking: bool,
    /// With `prune_on_peer_down`: this node and the reachable members, and since when they are reachable.
    reachable: Option<BTreeMap<NodeId, Duration>>,
    /// For [presence](super::presence): the first incarnation of each writer whose values are shown.
    first_shown: BTreeMap<NodeId, u64>,
    /// The index has no value for their keys.
    pub(super) awaited: Awaited,
    /// Live entries that were [rejected](LwwMap::reject).
    rejected: BTreeSet<(LogName, u64)>,
    /// Holds each key once. The caller empties it after each update.
    pending: BTreeMap<Key, Pending>,
    /// The same keys, in the order of their last changes.
    order: BTreeMap<u64, Key>,
}

impl View {
    pub(super) fn new(me: NodeId, config: &Config) -> Self {
        Self {
            is_tracking: true,
            reachable: config
                .prune_on_peer_down
                .then(|| BTreeMap::from([(me, Duration::ZERO)])),
            first_shown: BTreeMap::new(),
            awaited: Awaited::default(),
            rejected: BTreeSet::new(),
            pending: BTreeMap::new(),
            order: BTreeMap::new(),
        }
    }

    /// Clears the rejection of an entry that is no longer live.
    pub(super) fn forget(&mut self, entry: &Entry) {
        self.rejected.remove(&entry.dot());
    }

    pub(super) fn rejected(&self) -> &BTreeSet<(LogName, u64)> {
        &self.rejected
    }

    /// Returns the entry that decides what readers see for a key.
    pub(super) fn entry<'a>(&'a self, index: &'a Index, key: &[u8]) -> Option<&'a Arc<Entry>> {
        self.awaited.get(key).or_else(|| index.current(key))
    }

    /// Iterates over the current entries and the awaited values, in key order.
    pub(super) fn entries_from<'a>(
        &'a self,
        index: &'a Index,
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
        let mut current = index.current_from(from).peekable();
        let mut awaited = self.awaited.iter_from(from).peekable();
        std::iter::from_fn(move || match (awaited.peek(), current.peek()) {
            (Some(value), Some(entry)) if entry.key() < value.key() => current.next(),
            (Some(_), _) => awaited.next(),
            (None, _) => current.next(),
        })
    }

    /// Returns since when a writer is reachable, if it has announced the map as presence.
    pub(super) fn present_since(&self, writer: NodeId) -> Option<Duration> {
        let since = self.reachable.as_ref()?.get(&writer)?;
        self.first_shown.contains_key(&writer).then_some(*since)
    }

    /// Returns true if the entry is visible when it is the current entry of its key.
    pub(super) fn shows(&self, entry: &Entry) -> bool {
        !entry.is_removal() && !self.hides(entry) && !self.rejected.contains(&entry.dot())
    }

    fn hides(&self, entry: &Entry) -> bool {
        let Some(reachable) = &self.reachable else {
            return false;
        };
        let writer = entry.writer();
        let first = self.first_shown.get(&writer).copied().unwrap_or(0);
        !reachable.contains_key(&writer) || entry.log.origin == writer && entry.log.inc < first
    }

    /// Saves the visible value of a key before an update, so that `poll_change` can compare.
    pub(super) fn track_change(&mut self, index: &Index, key: &[u8]) {
        if !self.is_tracking {
            return;
        }
        let number = self.order.last_key_value().map_or(0, |(last, _)| last + 1);
        let reported = match self.pending.remove(key) {
            Some(earlier) => {
                self.order.remove(&earlier.number);
                earlier.reported
            }
            None => self.shown(index, key),
        };
        let key = match index.current(key) {
            Some(entry) => Key(entry.pair.clone()),
            None => Key(Pair::new(key, &[])),
        };
        self.order.insert(number, key.clone());
        self.pending.insert(key, Pending { number, reported });
    }

    fn shown(&self, index: &Index, key: &[u8]) -> Option<Pair> {
        let entry = self.entry(index, key)?;
        self.shows(entry).then(|| entry.pair.clone())
    }

    fn poll_change(&mut self, index: &Index) -> Option<Change> {
        loop {
            let (_, Key(pair)) = self.order.pop_first()?;
            let key = pair.key();
            let reported = self.pending.remove(key)?.reported;
            match self.shown(index, key) {
                shown if shown == reported => {}
                Some(pair) => return Some(Change::Put(pair)),
                None => return Some(Change::Removed { key: key.into() }),
            }
        }
    }
}

impl LwwMap {
    /// Returns the next change. Several changes of a key are merged into the last one. Replacing a
    /// value by an equal one is not a change.
    #[must_use]
    pub fn poll_change(&mut self) -> Option<Change> {
        self.view.poll_change(&self.index)
    }

    /// Marks a writer as reachable. With `prune_on_peer_down`, its values are hidden until then.
    pub fn show(&mut self, writer: NodeId) {
        let now = self.now.mono;
        if let Some(reachable) = self.change_reachable(writer) {
            reachable.entry(writer).or_insert(now);
        }
    }

    /// Like [`LwwMap::show`], before the first reader begins. No change is reported.
    pub fn show_at_start(&mut self, writers: impl IntoIterator<Item = NodeId>) {
        if let Some(reachable) = &mut self.view.reachable {
            reachable.extend(writers.into_iter().map(|writer| (writer, self.now.mono)));
        }
    }

    /// Marks another node as unreachable or departed.
    pub fn hide(&mut self, writer: NodeId) {
        if let Some(reachable) = self.change_reachable(writer) {
            reachable.remove(&writer);
        }
    }

    /// With `prune_on_peer_down`, hides what a writer has written before this incarnation.
    pub fn show_from(&mut self, writer: NodeId, inc: u64) {
        if self.view.first_shown.get(&writer) != Some(&inc) {
            self.track_writer(writer);
            self.view.first_shown.insert(writer, inc);
        }
    }

    /// Undoes [`LwwMap::show_from`] for a writer that is gone, unless it has left values.
    pub fn forget_writer(&mut self, writer: NodeId) {
        if !self
            .logs
            .open_within(Span::of_writer(writer))
            .any(Log::has_values)
        {
            self.view.first_shown.remove(&writer);
        }
    }

    /// Tracks the keys of a writer, and returns the set that decides whether they are shown.
    fn change_reachable(&mut self, writer: NodeId) -> Option<&mut BTreeMap<NodeId, Duration>> {
        if !self.config.prune_on_peer_down || writer == self.me().origin {
            return None;
        }
        self.track_writer(writer);
        self.view.reachable.as_mut()
    }

    fn track_writer(&mut self, writer: NodeId) {
        let awaited = self.view.awaited.iter_from(Bound::Unbounded);
        let own = awaited.filter(|value| value.writer() == writer);
        for value in own.cloned().collect::<Vec<_>>() {
            self.view.track_change(&self.index, value.key());
        }
        let logs = self.logs.open_within(Span::of_writer(writer));
        let entries = logs.flat_map(|log| log.live.values());
        for entry in entries.chain(self.moved.written_by(writer)) {
            self.view.track_change(&self.index, entry.key());
        }
    }

    /// Hides this value of another node, which a validator has refused. It is still stored and
    /// forwarded. Does nothing if the key has a different value by now.
    pub fn reject(&mut self, key: &[u8], value: &[u8]) {
        let awaited = self.view.awaited.get(key);
        if awaited.is_some_and(|awaited| awaited.pair.value() == value) {
            self.end_awaited(key);
        }
        let Some(entry) = self.index.current(key) else {
            return;
        };
        if entry.pair.value() == value && entry.writer() != self.me().origin {
            self.view.track_change(&self.index, key);
            self.view.rejected.insert(entry.dot());
        }
    }
}
