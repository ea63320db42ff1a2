// SPDX-License-Identifier: Apache-2.0

//! The deltas that replicas of a map exchange.

use crate::delta::{Delta, LiveSet, MAX_CHUNK, Malformed, Removes};

use super::entry::{Birth, MAX_BIRTHS};

/// Maximum encoded bytes of a birth.
const PER_BIRTH: usize = 56;

/// Maximum encoded bytes of a range.
const PER_RANGE: usize = 20;

/// Maximum encoded bytes of [`Collected`].
const COLLECTED: usize = 20;

// The largest value must fit into a chunk together with all its births.
const _: () =
    assert!(overhead() + crate::delta::largest_add() + MAX_BIRTHS * PER_BIRTH <= MAX_CHUNK);

/// Which removals the sender has collected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Collected {
    /// The last operation whose removal it has collected, or 0.
    pub upto: u64,
    /// Changes whenever the sender forgets a removal of any log early, or drops entries because of
    /// a peer. 0 means that the sender's live sets cannot confirm a reset.
    pub epoch: u64,
}

/// The ages that an answer carries. A broadcast has none, so they start at 0 then.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Ages {
    /// The operations that are removals, in ascending order, each with its age in milliseconds.
    pub removals: Vec<(u64, u64)>,
    /// With epoch 0: the milliseconds since the sender's last reason for it.
    pub unsure_ms: u64,
}

impl Ages {
    pub(super) fn of(&self, seq: u64) -> u64 {
        let at = self.removals.binary_search_by_key(&seq, |(seq, _)| *seq);
        at.map_or(0, |at| self.removals[at].1)
    }
}

/// A part of one log of a map. Replaced entries are not listed: each entry replaces any entry
/// with the same key and a lower stamp, in any log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapDelta {
    /// Either operations, with an empty list of removals, or a live set that claims no operation.
    /// A live set lists the live dots or, if it is `whole`, carries their entries.
    pub delta: Delta,
    /// The births of the added entries, by operation.
    pub births: Vec<(u64, Birth)>,
    /// Operations that the live set does not describe, because the sender has not applied them.
    /// Inclusive ranges in ascending order.
    pub unknown: Vec<(u64, u64)>,
    /// Which removals the sender has collected.
    pub collected: Collected,
    /// They do not count towards the size of the chunk.
    pub ages: Ages,
}

impl MapDelta {
    /// Returns an upper bound on the encoded size in bytes.
    pub fn encoded_len(&self) -> usize {
        let births = self.births.len() * PER_BIRTH;
        let unknown = self.unknown.len() * PER_RANGE;
        self.delta.encoded_len() + births + unknown + COLLECTED
    }

    /// Checks the constraints that the fields document.
    ///
    /// # Errors
    /// Returns the first violation.
    pub fn validate(&self) -> Result<(), Malformed> {
        self.delta.validate()?;
        match &self.delta.removes {
            Removes::List(list) if !list.is_empty() => return Err(Malformed::Removal),
            Removes::List(_) => {}
            Removes::LiveSet(set) => {
                let adds = !self.delta.adds.is_empty();
                if self.delta.from < self.delta.to || adds && !set.whole {
                    return Err(Malformed::Statement);
                }
            }
        }
        let ranges = self.unknown.iter().all(|range| range.0 <= range.1);
        if !ranges || !self.unknown.is_sorted_by(|a, b| a.1 < b.0) {
            return Err(Malformed::Statement);
        }
        if !self.births.is_sorted_by_key(|birth| birth.0) {
            return Err(Malformed::Entry);
        }
        let mut births = self.births.chunk_by(|a, b| a.0 == b.0);
        if births.any(|births| births.len() > MAX_BIRTHS) {
            return Err(Malformed::Entry);
        }
        let adds = &self.delta.adds;
        let added = |seq: &u64| adds.binary_search_by_key(seq, |add| add.seq).is_ok();
        if !self.births.iter().all(|(seq, _)| added(seq)) {
            return Err(Malformed::Entry);
        }
        if self.encoded_len() > MAX_CHUNK {
            return Err(Malformed::TooBig);
        }
        Ok(())
    }

    /// Returns true if the live set describes this operation and does not list it.
    pub(super) fn declares_dead(&self, set: &LiveSet, seq: u64) -> bool {
        let at = self.unknown.partition_point(|range| range.1 < seq);
        let unknown = self.unknown.get(at).is_some_and(|range| range.0 <= seq);
        let about = set.above < seq && seq <= set.until && !unknown;
        about && set.live.binary_search(&seq).is_err()
    }

    pub(super) fn births_of(&self, seq: u64) -> Vec<Birth> {
        let from = self.births.partition_point(|birth| birth.0 < seq);
        let births = self.births[from..].iter();
        let births = births.take_while(|birth| birth.0 == seq);
        births.map(|birth| birth.1).collect()
    }
}

pub(super) const fn overhead() -> usize {
    crate::delta::header_len() + COLLECTED
}

pub(super) const fn per_range() -> usize {
    PER_RANGE
}

pub(super) const fn per_birth() -> usize {
    PER_BIRTH
}
