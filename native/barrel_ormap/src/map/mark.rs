// SPDX-License-Identifier: Apache-2.0

//! Marks: the operations that a replica had applied at one moment.

use std::collections::BTreeMap;

use crate::delta::MAX_SEQ;
use crate::digest::Summary;
use crate::node_id::NodeId;

use super::LwwMap;
use super::compare::open_logs;
use super::entry::LogName;
use super::sync::CLOSED;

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
        let ranges = self.logs.iter().flat_map(|(name, log)| {
            let cloud = log.applied.cloud.iter();
            let cloud = cloud.map(|(first, last)| (*name, first - 1, last));
            [(*name, 0, log.applied.base)].into_iter().chain(cloud)
        });
        Mark(ranges.filter(|(_, from, to)| from < to).collect())
    }

    /// Whether each operation of the mark is applied here, or its log is closed.
    pub fn covers_mark(&self, mark: &Mark) -> bool {
        let mut ranges = mark.0.iter();
        ranges.all(|(log, from, to)| self.covers_all(log.origin, log.inc, *from, *to))
    }

    /// Whether, judging by a peer's summary, it may have operations that this replica lacks.
    pub fn lacks(&self, theirs: &Summary) -> bool {
        let (origin, inc) = (theirs.origin, theirs.inc);
        let name = LogName { origin, inc };
        theirs.base != CLOSED && !self.is_closed(name) && self.want(name, theirs).is_some()
    }

    /// Removes from an earlier mark of this replica the logs that a peer's buckets show it to have.
    pub fn strip_by_buckets(&self, mark: &mut Mark, theirs: &[u64; 256]) {
        mark.0.retain(|(name, ..)| {
            let bucket = usize::from(name.origin.bucket());
            self.logs.contains_key(name) && self.buckets()[bucket] != theirs[bucket]
        });
    }

    /// Removes from an earlier mark of this replica the operations that a peer's summaries show it to
    /// have. `summaries` must consist of whole buckets.
    pub fn strip_by_summaries(&self, mark: &mut Mark, summaries: &[Summary]) {
        let open = open_logs(summaries);
        let floors = summaries.iter().filter(|theirs| theirs.base == CLOSED);
        let floors: BTreeMap<_, _> = floors.map(|floor| (floor.origin, floor.inc)).collect();
        mark.0.retain(
            |(name, _, to)| match (self.logs.get(name), open.get(name)) {
                (Some(log), Some(theirs)) => {
                    let ours = log.summary(&self.config.audit_key);
                    theirs.base < *to && (theirs.base, theirs.cloud) != (ours.base, ours.cloud)
                }
                (Some(_), None) => floors
                    .get(&name.origin)
                    .is_none_or(|floor| *floor < name.inc),
                (None, _) => false,
            },
        );
    }
}
