// SPDX-License-Identifier: Apache-2.0

//! Marks: the operations that a replica had applied at one moment.

use crate::delta::MAX_SEQ;
use crate::digest::Summary;
use crate::node_id::NodeId;

use super::LwwMap;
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

    /// Whether a peer has the operations of an earlier mark of this replica. `summaries` are all that
    /// it has in `buckets`, and its other buckets were equal to this replica's after the mark.
    pub fn is_mark_at_peer(&self, mark: &Mark, buckets: &[u8], summaries: &[Summary]) -> bool {
        let mut summaries: Vec<&Summary> = summaries.iter().collect();
        summaries.sort_unstable_by_key(|theirs| theirs.origin);
        mark.0.iter().all(|(name, _, to)| {
            let log = self.logs.get(name);
            let Some(log) = log.filter(|_| buckets.contains(&name.origin.bucket())) else {
                return true;
            };
            let first = summaries.partition_point(|theirs| theirs.origin < name.origin);
            let of_origin = summaries[first..].iter();
            let mut of_origin = of_origin.take_while(|theirs| theirs.origin == name.origin);
            let is_open = |theirs: &&&Summary| theirs.inc == name.inc && theirs.base != CLOSED;
            match of_origin.clone().find(is_open) {
                Some(theirs) => {
                    let ours = log.summary(&self.config.audit_key);
                    theirs.base >= *to || (theirs.base, theirs.cloud) == (ours.base, ours.cloud)
                }
                // A log without entries has nothing that the peer could lack.
                None if log.live.is_empty() => true,
                None => of_origin.any(|floor| floor.base == CLOSED && floor.inc >= name.inc),
            }
        })
    }
}
