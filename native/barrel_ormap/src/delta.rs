// SPDX-License-Identifier: Apache-2.0

//! The unit of replication: a part of one origin's log.

use crate::hlc::Hlc;
use crate::node_id::NodeId;
use crate::pair::Pair;

/// Maximum [`Delta::encoded_len`]. A delta of this size fits one frame of the gossip stream, and
/// is applied quickly enough not to delay other work.
pub const MAX_CHUNK: usize = 64 * 1024;

/// Maximum bytes of a key and its value together. Applications get 60 KiB. The other 1 KiB is
/// for the pid and node name that the Erlang layer adds. The largest entry fits into one chunk.
pub const MAX_PAIR: usize = 61 * 1024;

/// Maximum number of operations in one broadcast.
pub const MAX_BATCH: u64 = 64;

/// The largest operation number. At a million operations per second, a log reaches it in 146,000
/// years. Larger numbers are refused, so that the sum of two cannot overflow.
pub const MAX_SEQ: u64 = 1 << 62;

/// Maximum encoded bytes of a delta, excluding its entries and lists.
const HEADER: usize = 96;

/// Maximum encoded bytes of an entry, excluding key and value.
const PER_ADD: usize = 48;

/// Maximum encoded bytes of a listed removal.
const PER_REMOVAL: usize = 20;

// The largest entry must fit into a chunk together with one removal.
const _: () = assert!(HEADER + largest_add() + PER_REMOVAL <= MAX_CHUNK);

/// An entry with its dot, which is the operation that wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Add {
    /// The operation of the origin's log.
    pub seq: u64,
    /// When it was written.
    pub hlc: Hlc,
    /// The writer, if it is not the origin. In a map, the values of a departed writer move to
    /// another node's log. Always `None` in the registry.
    pub writer: Option<NodeId>,
    /// Key and value.
    pub pair: Pair,
}

/// The operation `by` removed the entry of operation `seq`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Removal {
    /// The later operation.
    pub by: u64,
    /// The earlier one.
    pub seq: u64,
}

/// Lists the live entries of the operations `(above, until]`.
///
/// Entries that are neither listed nor added by the same delta were removed. Removal is
/// permanent, so a live set is safe to apply at any time.
///
/// It replaces the list of removals when the sender's removal log does not reach back far
/// enough. A delta that claims `(from, to]` needs the live set for all of `(0, to]`. In a large
/// log that exceeds one chunk, so `above` may be greater than zero. The claim then counts only if
/// the receiver already has the live set for `(0, above]` from a sender that had applied `to`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveSet {
    /// Exclusive lower bound of the operations described.
    pub above: u64,
    /// Inclusive upper bound of the operations described.
    pub until: u64,
    /// All removals by operations up to this one are taken into account.
    pub complete: u64,
    /// The live dots that the delta does not add, in ascending order.
    pub live: Vec<u64>,
    /// The delta repairs a damaged copy: its entries are added even if their operations are
    /// already applied. The registry accepts this only from the origin.
    pub whole: bool,
}

/// What the operations of a delta removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Removes {
    /// All their removals, in ascending order. Unlisted operations removed nothing.
    List(Vec<Removal>),
    /// The entries that remain.
    LiveSet(LiveSet),
}

/// The operations `(from, to]` of one log: their entries that are still live, and *all* their
/// removals, including removals of earlier entries.
///
/// Deltas can be applied in any order and more than once. A delta with `from == to` claims no
/// operation and only carries a live set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delta {
    /// The log's origin.
    pub origin: NodeId,
    /// The origin's incarnation.
    pub inc: u64,
    /// The operation before the first.
    pub from: u64,
    /// The last operation.
    pub to: u64,
    /// The latest operation that the sender knows of. Entries removed by operations in
    /// `(to, as_of]` may be omitted.
    pub as_of: u64,
    /// The live entries, by ascending operation.
    pub adds: Vec<Add>,
    /// What was removed.
    pub removes: Removes,
}

/// Why a delta is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Malformed {
    /// The interval ends before it begins, or beyond [`MAX_SEQ`].
    Interval,
    /// An entry outside the interval, not in order, or too big.
    Entry,
    /// A removal outside the interval, not in order, of a later entry, or of one added.
    Removal,
    /// A live set with invalid bounds, too small a range, or dots out of order.
    Statement,
    /// More than [`MAX_CHUNK`].
    TooBig,
}

impl Delta {
    /// Returns an upper bound on the encoded size in bytes. A number takes at most ten bytes. Live
    /// dots are varints of the distance from the previous dot.
    pub fn encoded_len(&self) -> usize {
        let adds: usize = self.adds.iter().map(Add::encoded_len).sum();
        let removes = match &self.removes {
            Removes::List(list) => list.len() * PER_REMOVAL,
            Removes::LiveSet(set) => {
                let mut previous = set.above;
                set.live
                    .iter()
                    .map(|&dot| distance_len(std::mem::replace(&mut previous, dot), dot))
                    .sum()
            }
        };
        HEADER + adds + removes
    }

    /// Checks the constraints that the fields document. Call it before using a delta from the
    /// network.
    pub fn validate(&self) -> Result<(), Malformed> {
        if self.from > self.to || self.to > self.as_of || self.as_of > MAX_SEQ {
            return Err(Malformed::Interval);
        }
        let (above, until) = match &self.removes {
            Removes::List(list) => {
                self.validate_list(list)?;
                (self.from, self.to)
            }
            Removes::LiveSet(set) => {
                self.validate_live_set(set)?;
                if set.whole {
                    (set.above, set.until)
                } else {
                    (self.from, self.to)
                }
            }
        };
        let inside = |add: &Add| above < add.seq && add.seq <= until;
        let fits = |add: &Add| add.pair.bytes() <= MAX_PAIR;
        if !self.adds.iter().all(|add| inside(add) && fits(add))
            || !self.adds.is_sorted_by(|a, b| a.seq < b.seq)
        {
            return Err(Malformed::Entry);
        }
        if let Removes::List(list) = &self.removes {
            let added = |r: &Removal| {
                self.adds
                    .binary_search_by_key(&r.seq, |add| add.seq)
                    .is_ok()
            };
            if list.iter().any(added) {
                return Err(Malformed::Removal);
            }
        }
        if self.encoded_len() > MAX_CHUNK {
            return Err(Malformed::TooBig);
        }
        Ok(())
    }

    fn validate_list(&self, list: &[Removal]) -> Result<(), Malformed> {
        let inside = |r: &Removal| self.from < r.by && r.by <= self.to && 0 < r.seq && r.seq < r.by;
        if self.from == self.to || !list.is_sorted_by(|a, b| a < b) || !list.iter().all(inside) {
            return Err(Malformed::Removal);
        }
        Ok(())
    }

    fn validate_live_set(&self, set: &LiveSet) -> Result<(), Malformed> {
        let claims = self.from < self.to;
        let inside = |&dot: &u64| set.above < dot && dot <= set.until;
        if set.above > set.until
            || set.until > set.complete
            || set.complete > self.as_of
            || (claims && (set.until < self.to || set.whole))
            || !set.live.is_sorted_by(|a, b| a < b)
            || !set.live.iter().all(inside)
        {
            return Err(Malformed::Statement);
        }
        Ok(())
    }
}

impl Add {
    /// Returns an upper bound on the encoded size in bytes.
    pub fn encoded_len(&self) -> usize {
        PER_ADD + self.pair.bytes()
    }
}

/// Returns the encoded size of a live dot that follows `previous`.
pub(crate) fn distance_len(previous: u64, dot: u64) -> usize {
    let bits = u64::BITS - dot.saturating_sub(previous).leading_zeros();
    bits.div_ceil(7).max(1) as usize
}

/// Bytes of a delta without entries and lists, at most.
pub(crate) const fn header_len() -> usize {
    HEADER
}

/// Bytes of the largest entry.
pub(crate) const fn largest_add() -> usize {
    PER_ADD + MAX_PAIR
}

/// Bytes of a listed removal, at most.
pub(crate) const fn removal_len() -> usize {
    PER_REMOVAL
}
