// SPDX-License-Identifier: Apache-2.0

//! All logs of a replica, and the sums over them.
//!
//! ```text
//!              first operation             last live entry ends
//!   unknown  ------------------>  open  ------------------------->  row
//!                                       <-------------------------
//!                                        late operation, or repair
//! ```
//!
//! Packing is local: a row has the same summary, hash and record as the open log.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::audit::AuditKey;
use crate::digest::{Digest, Summary};
use crate::node_id::NodeId;

use super::entry::{Entry, LogName};
use super::log::{Log, empty_summary};
use super::rows::{Row, Rows};
use super::span::Span;

/// The number of recently written logs that are tracked. A mark lists them.
pub(super) const MAX_RECENT: usize = 32;

/// What one log adds to the sums of [`Logs`].
#[derive(Clone, Copy, Debug, Default)]
struct Share {
    hash: u128,
    operations: u128,
    holes: usize,
}

impl Share {
    fn of(log: &Log, key: &AuditKey) -> Self {
        let summary = log.summary(key);
        Self {
            hash: summary.hash(key),
            operations: Summary {
                audit: 0,
                ..summary
            }
            .hash(key),
            holes: log.applied.cloud.len() + log.dead.len(),
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Logs {
    key: AuditKey,
    open: BTreeMap<LogName, Log>,
    rows: Rows,
    /// The logs that have changed since [`Logs::refresh`], each with its share before that.
    touched: BTreeMap<LogName, Share>,
    digest: Digest,
    /// Like the root of the digest, but independent of the values.
    operations: u128,
    holes: usize,
    with_holes: BTreeSet<LogName>,
    /// The logs that have last gained operations, the latest first.
    recent: VecDeque<LogName>,
}

impl Logs {
    pub(super) fn new(key: AuditKey) -> Self {
        Self {
            key,
            open: BTreeMap::new(),
            rows: Rows::default(),
            touched: BTreeMap::new(),
            digest: Digest::default(),
            operations: 0,
            holes: 0,
            with_holes: BTreeSet::new(),
            recent: VecDeque::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.open.len() + self.rows.len()
    }

    pub(super) fn digest(&self) -> &Digest {
        &self.digest
    }

    /// The number of ranges beyond the base, applied or dead, of all logs.
    pub(super) fn holes(&self) -> usize {
        self.holes
    }

    pub(super) fn with_holes(&self) -> &BTreeSet<LogName> {
        &self.with_holes
    }

    pub(super) fn recent(&self) -> impl Iterator<Item = LogName> {
        self.recent.iter().copied()
    }

    /// Returns a hash of the applied operations of all other logs.
    pub(super) fn hash_operations_except(&self, names: &BTreeSet<LogName>) -> u128 {
        let logs = names.iter().filter_map(|name| self.get(*name));
        logs.map(|log| Share::of(&log, &self.key).operations)
            .fold(self.operations, u128::wrapping_sub)
    }

    pub(super) fn contains(&self, name: LogName) -> bool {
        self.open.contains_key(&name) || self.rows.find(name).is_some()
    }

    pub(super) fn get(&self, name: LogName) -> Option<Cow<'_, Log>> {
        match self.open.get(&name) {
            Some(log) => Some(Cow::Borrowed(log)),
            None => Some(Cow::Owned(self.rows.unpack(self.rows.find(name)?))),
        }
    }

    /// Returns the row of a log, if it describes the log completely.
    pub(super) fn row(&self, name: LogName) -> Option<Row> {
        let row = self.rows.find(name)?;
        (!self.rows.has_gaps(name)).then_some(*row)
    }

    /// Whether the operations `(from, to]` are applied.
    pub(super) fn has_applied(&self, name: LogName, from: u64, to: u64) -> bool {
        self.get(name)
            .is_some_and(|log| log.applied.contains_all(from, to))
    }

    pub(super) fn entry(&self, name: LogName, seq: u64) -> Option<&Arc<Entry>> {
        self.open.get(&name)?.live.get(&seq)
    }

    /// Iterates over the live entries of a log.
    pub(super) fn entries(&self, name: LogName) -> impl Iterator<Item = &Arc<Entry>> {
        let log = self.open.get(&name).into_iter();
        log.flat_map(|log| log.live.values())
    }

    /// Iterates over the logs that have live entries.
    pub(super) fn open_logs(&self) -> impl Iterator<Item = &Log> {
        self.open.values()
    }

    pub(super) fn open_within(&self, span: Span) -> impl Iterator<Item = &Log> {
        self.open.range(span.names()).map(|(_, log)| log)
    }

    /// Iterates over all names in ascending order.
    pub(super) fn names(&self) -> impl Iterator<Item = LogName> {
        let packed = self.rows.iter().map(|row| row.name);
        merge(self.open.keys().copied(), packed, |name| *name)
    }

    /// The last incarnation of a writer that has a log.
    pub(super) fn latest_incarnation(&self, origin: NodeId) -> Option<u64> {
        let span = Span::of_writer(origin);
        let open = self.open.range(span.names()).next_back();
        let packed = self.rows.within(span).last();
        open.map(|(name, _)| name.inc)
            .max(packed.map(|row| row.name.inc))
    }

    pub(super) fn count(&self, span: Span) -> usize {
        self.open_within(span).count() + self.rows.within(span).len()
    }

    /// Returns the summary of a log. That of an unknown log has no operations.
    pub(super) fn summary(&self, name: LogName) -> Summary {
        match (self.open.get(&name), self.rows.find(name)) {
            (Some(log), _) => log.summary(&self.key),
            (None, Some(row)) => self.rows.summary(row, &self.key),
            (None, None) => empty_summary(name),
        }
    }

    /// Iterates over the summaries in ascending order of their names.
    pub(super) fn summaries(&self, span: Span) -> impl Iterator<Item = Summary> {
        let open = self.open_within(span).map(|log| log.summary(&self.key));
        let rows = self.rows.within(span).iter();
        let packed = rows.map(|row| self.rows.summary(row, &self.key));
        merge(open, packed, LogName::of)
    }

    /// Returns a log for a change, after it has created or unpacked it if needed.
    pub(super) fn open(&mut self, name: LogName) -> &mut Log {
        let log = self.open.entry(name).or_insert_with(|| {
            let unpacked = self.rows.remove(name);
            unpacked.unwrap_or_else(|| Log::new(name))
        });
        let before = || Share::of(log, &self.key);
        self.touched.entry(name).or_insert_with(before);
        log
    }

    /// Removes a log that has no live entries.
    pub(super) fn remove(&mut self, name: LogName) {
        self.open(name);
        self.open.remove(&name);
    }

    /// Updates the sums with the logs that have changed, and packs those without live entries.
    pub(super) fn refresh(&mut self) {
        while let Some((name, before)) = self.touched.pop_first() {
            let log = self.open.get(&name);
            let after = log.map_or_else(Share::default, |log| Share::of(log, &self.key));
            if log.is_some_and(|log| !log.applied.cloud.is_empty()) {
                self.with_holes.insert(name);
            } else {
                self.with_holes.remove(&name);
            }
            if log.is_some_and(|log| log.live.is_empty())
                && let Some(log) = self.open.remove(&name)
            {
                self.rows.insert(log);
            }
            self.replace_share(name, before, after);
        }
    }

    fn replace_share(&mut self, name: LogName, before: Share, after: Share) {
        self.digest.remove(name.origin.bucket(), before.hash);
        self.digest.add(name.origin.bucket(), after.hash);
        self.holes = self.holes + after.holes - before.holes;
        let change = after.operations.wrapping_sub(before.operations);
        self.operations = self.operations.wrapping_add(change);
        if change != 0 && self.recent.front() != Some(&name) {
            self.recent.retain(|other| *other != name);
            self.recent.push_front(name);
            self.recent.truncate(MAX_RECENT);
        }
    }

    /// Panics if a sum is wrong, or a log is in the wrong form.
    pub(super) fn check(&self) {
        assert!(self.touched.is_empty(), "the sums lag behind");
        assert!(self.names().is_sorted_by(|a, b| a < b));
        assert!(self.open_logs().all(|log| !log.live.is_empty()));
        let mut sum = Share::default();
        for log in self.names().filter_map(|name| self.get(name)) {
            log.check(&self.key);
            let share = Share::of(&log, &self.key);
            sum.hash = sum.hash.wrapping_add(share.hash);
            sum.operations = sum.operations.wrapping_add(share.operations);
            sum.holes += share.holes;
        }
        assert_eq!(sum.hash, self.digest.root());
        assert_eq!((sum.operations, sum.holes), (self.operations, self.holes));
    }
}

/// Merges two sequences that are sorted by name.
fn merge<T>(
    left: impl Iterator<Item = T>,
    right: impl Iterator<Item = T>,
    name: fn(&T) -> LogName,
) -> impl Iterator<Item = T> {
    let (mut left, mut right) = (left.peekable(), right.peekable());
    std::iter::from_fn(move || match (left.peek(), right.peek()) {
        (Some(a), Some(b)) if name(b) < name(a) => right.next(),
        (Some(_), _) => left.next(),
        (None, _) => right.next(),
    })
}
