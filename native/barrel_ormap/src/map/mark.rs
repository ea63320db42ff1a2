// SPDX-License-Identifier: Apache-2.0

//! Marks: the operations that a replica had applied at one moment.
//!
//! A mark lists the logs that were written last, and has one hash for the operations of all others.
//! A replica that differs in those cannot tell whether it is behind, and must sync with the marker.

use std::collections::{BTreeMap, BTreeSet};

use crate::delta::MAX_SEQ;
use crate::node_id::NodeId;

use super::entry::LogName;
use super::log::has_more;
use super::logs::MAX_RECENT;
use super::{Comparison, LwwMap};

/// The origin of a range with this incarnation is the hash of the logs that are not listed.
const UNLISTED: u64 = u64::MAX;

/// The encoded size of one range: origin, incarnation, and the two bounds.
const RANGE_BYTES: usize = 16 + 3 * 8;

/// Applied operations, as ranges `(from, to]` of logs.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Mark(Vec<(LogName, u64, u64)>);

impl Mark {
    /// Whether the mark has no operation.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Encodes the ranges one after the other, with numbers in big endian.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.0.len() * RANGE_BYTES);
        for (log, from, to) in &self.0 {
            bytes.extend(log.origin.0);
            bytes.extend([log.inc, *from, *to].into_iter().flat_map(u64::to_be_bytes));
        }
        bytes
    }

    /// Decodes the result of [`Mark::encode`]. Returns `None` for other bytes.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let range = |bytes: &[u8]| {
            let number = |at: usize| Some(u64::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
            let (origin, inc) = (NodeId(*bytes.first_chunk()?), number(16)?);
            let (from, to) = (number(24)?, number(32)?);
            (from < to && to <= MAX_SEQ).then_some((LogName { origin, inc }, from, to))
        };
        let ranges = bytes.chunks(RANGE_BYTES).map(range);
        ranges.collect::<Option<_>>().map(Self)
    }
}

impl LwwMap {
    /// Returns the operations that are applied here, of all writers.
    pub fn mark(&self) -> Mark {
        if self.logs.len() <= MAX_RECENT {
            return self.mark_of(self.logs.names());
        }
        let listed: BTreeSet<_> = self.logs.recent().collect();
        let hash = self.logs.hash_operations_except(&listed);
        let mut mark = self.mark_of(listed.into_iter());
        mark.0.push((LogName::new(hash.into(), UNLISTED), 0, 1));
        mark
    }

    fn mark_of(&self, names: impl Iterator<Item = LogName>) -> Mark {
        let mut ranges = Vec::new();
        for log in names.filter_map(|name| self.logs.get(name)) {
            ranges.push((*log.name, 0, log.applied.base));
            let cloud = log.applied.cloud.iter();
            ranges.extend(cloud.map(|(first, last)| (*log.name, first - 1, last)));
        }
        ranges.retain(|(_, from, to)| from < to);
        Mark(ranges)
    }

    /// Whether each operation of the mark is certainly applied here, or its log is closed.
    pub fn covers_mark(&self, mark: &Mark) -> bool {
        self.covers_mark_except(mark, &BTreeSet::new())
    }

    /// Like [`LwwMap::covers_mark`], without the ranges of some logs.
    pub fn covers_mark_except(&self, mark: &Mark, skipped: &BTreeSet<LogName>) -> bool {
        let (ranges, hash) = match mark.0.split_last() {
            Some(((log, ..), ranges)) if log.inc == UNLISTED => (ranges, Some(log.origin)),
            _ => (&mark.0[..], None),
        };
        let is_covered = |(log, from, to): &(LogName, u64, u64)| {
            skipped.contains(log) || self.covers_all(log.origin, log.inc, *from, *to)
        };
        let listed = ranges.iter().map(|(log, ..)| *log);
        ranges.iter().all(is_covered)
            && hash.is_none_or(|hash| self.has_unlisted_operations(listed.collect(), hash))
    }

    /// The logs that were written last here may have begun after the mark, so this tries without them.
    fn has_unlisted_operations(&self, mut listed: BTreeSet<LogName>, hash: NodeId) -> bool {
        let matches = |listed: &_| NodeId::from(self.logs.hash_operations_except(listed)) == hash;
        let mut recent = self.logs.recent();
        matches(&listed) || recent.any(|name| listed.insert(name) && matches(&listed))
    }

    /// Returns a mark of the logs in which the peer is behind, if the comparison shows them all.
    pub fn mark_lacked(&self, found: &Comparison) -> Option<Mark> {
        let names = self.lacked_by_peer(found).map(|ours| LogName::of(&ours));
        self.shows_all_that_peer_lacks(found)
            .then(|| self.mark_of(names))
    }

    /// A peer may lack the values of a log that it has closed, until they are rescued or dropped here.
    fn shows_all_that_peer_lacks(&self, found: &Comparison) -> bool {
        let mut closed = found.closed.iter().filter_map(|name| self.logs.get(*name));
        found.has_all_operations() && !closed.any(|log| log.has_values())
    }

    /// Removes from a mark of this replica what a later comparison shows the peer to have.
    pub fn strip_mark(&self, mark: &mut Mark, found: &Comparison) {
        if !self.shows_all_that_peer_lacks(found) {
            return;
        }
        let different = found
            .summaries()
            .map(|theirs| (LogName::of(theirs), theirs));
        let different: BTreeMap<_, _> = different.collect();
        mark.0.retain(|(name, _, to)| match different.get(name) {
            Some(theirs) => theirs.base < *to && has_more(&self.logs.summary(*name), theirs),
            None => false,
        });
    }
}
