// SPDX-License-Identifier: Apache-2.0

//! Sync between two replicas of the registry.
//!
//! The replicas compare roots, then buckets, then the summaries of the buckets that differ. Each
//! requests what it lacks, and repeats the request from its new base after every answer. The
//! responder keeps no state.

use barrel_base::mutant;

use super::Registry;
use crate::delta::{Delta, MAX_CHUNK};
use crate::digest::{Digest, Summary, Want};
use crate::node_id::NodeId;
use crate::origin::Slot;

/// A log that differs from a peer's copy although both have applied the same operations. One
/// copy is damaged, and only the origin can decide which.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Repair {
    /// The origin has confirmed or corrected the entries up to this dot.
    pub(super) repaired_to: u64,
    /// The next part has been requested from the origin.
    pub(super) asked: bool,
    /// The origin has denied later operations that this replica was waiting for.
    pub(super) refuted: bool,
    /// The mismatch is certain and has been counted.
    pub(super) counted: bool,
}

impl Registry {
    /// Returns the sum over all logs. Registries with equal roots are equal.
    pub fn root(&self) -> u128 {
        self.digest.root()
    }

    /// The sums over the logs by the first byte of the origin.
    pub fn buckets(&self) -> [u64; 256] {
        *self.digest.buckets()
    }

    /// Returns the digest.
    pub fn digest(&self) -> &Digest {
        &self.digest
    }

    /// Returns the summaries of the logs in a bucket.
    pub fn summaries(&self, bucket: u8) -> Vec<Summary> {
        let slots = self.slots.bucket(bucket).iter();
        slots.map(Slot::summary).collect()
    }

    /// Returns requests for what this replica lacks, given the summaries of `peer`.
    pub fn wants(&mut self, peer: NodeId, summaries: &[Summary]) -> Vec<Want> {
        summaries
            .iter()
            .filter_map(|summary| self.want(peer, summary))
            .collect()
    }

    /// Returns a request to repair a log that differs from a peer's copy. Send it only to the log's
    /// origin: no other node knows which copy is correct.
    #[must_use]
    pub fn poll_repair(&mut self) -> Option<Want> {
        let (origin, repair) = self.repairs.iter_mut().find(|(_, repair)| !repair.asked)?;
        repair.asked = true;
        let slot = self.slots.slot(*origin)?;
        Some(Want {
            repair: Some(repair.repaired_to),
            ..want_of(slot)
        })
    }

    /// Answers a request with chunks to be applied in order. They total about `budget` bytes, but
    /// there is at least one chunk. If the answer is partial, the requester asks again.
    pub fn answer(&self, want: &Want, budget: usize) -> Vec<Delta> {
        let slot = self.slots.slot(want.origin);
        slot.map_or_else(Vec::new, |slot| self.answer_from(slot, want, budget))
    }

    fn answer_from(&self, slot: &Slot, want: &Want, budget: usize) -> Vec<Delta> {
        match want.repair {
            _ if want.inc > slot.inc => Vec::new(),
            Some(above) if want.inc == slot.inc && want.origin == self.me => {
                vec![slot.repair_delta(above, budget)]
            }
            Some(_) => Vec::new(),
            None => {
                mutant!(OverClaim => return over_claim(slot, slot.answer(want, budget)));
                slot.answer(want, budget)
            }
        }
    }

    /// Returns the operations `(from, to]` of one log, for a peer that missed their broadcast.
    /// Returns `None` if they are not all applied here or do not fit into one delta.
    pub fn delta(&self, origin: NodeId, inc: u64, from: u64, to: u64) -> Option<Delta> {
        let slot = self.slots.slot(origin).filter(|slot| slot.inc == inc)?;
        let delta = slot.delta(from, to)?;
        (delta.encoded_len() <= MAX_CHUNK).then_some(delta)
    }

    /// Returns true if the operations `(from, to]` of one log are applied or obsolete.
    pub fn covers(&self, origin: NodeId, inc: u64, from: u64, to: u64) -> bool {
        self.departed.covers(origin, inc)
            || self
                .slots
                .slot(origin)
                .is_some_and(|slot| match slot.inc == inc {
                    true => slot.contains_all(from, to),
                    false => slot.inc > inc,
                })
    }

    fn want(&mut self, peer: NodeId, theirs: &Summary) -> Option<Want> {
        let origin = theirs.origin;
        if origin == self.me {
            self.detect_clash(theirs.inc, theirs.base);
            return None;
        }
        if self.departed.covers(origin, theirs.inc) {
            return None;
        }
        let Some(slot) = self
            .slots
            .slot(origin)
            .filter(|slot| slot.inc >= theirs.inc)
        else {
            return Some(Want::after(origin, theirs.inc, 0));
        };
        if peer == origin && slot.inc == theirs.inc && slot.latest_known() > theirs.base {
            self.change_slot(origin, |slot, _| slot.refute(theirs.base));
        }
        let slot = self.slots.slot(origin)?;
        let ours = slot.summary();
        if ours.inc > theirs.inc {
            return None;
        }
        let lacks = theirs.base > ours.base || (theirs.cloud != 0 && theirs.cloud != ours.cloud);
        if lacks {
            return Some(want_of(slot));
        }
        let same = ours.cloud == 0 && theirs.settled && ours.base == theirs.base;
        if same && ours.audit != theirs.audit {
            let want = want_of(slot);
            return self.start_repair(peer, want, ours.settled);
        }
        None
    }

    /// Starts the repair of a log whose audit hash differs from that of `peer`. Returns the request
    /// if `peer` is the origin.
    ///
    /// The mismatch is `certain` only if no later operation is known, because this replica may
    /// already have applied the removals of such an operation.
    fn start_repair(&mut self, peer: NodeId, want: Want, certain: bool) -> Option<Want> {
        self.counters.mismatches += u64::from(certain);
        if self.repairs.len() >= self.config.limits.max_repairs
            && !self.repairs.contains_key(&want.origin)
        {
            return None;
        }
        let repair = self.repairs.entry(want.origin).or_default();
        repair.counted |= certain;
        repair.asked = peer == want.origin;
        repair.asked.then_some(Want {
            repair: Some(repair.repaired_to),
            ..want
        })
    }
}

/// Builds the request for the missing part of a log.
fn want_of(slot: &Slot) -> Want {
    Want {
        have: slot.cloud().iter().collect(),
        sweep: slot.sweep(),
        ..Want::after(slot.origin, slot.inc, slot.base)
    }
}

/// Makes the first chunk claim all requested operations, whatever it carries.
#[cfg(feature = "mutants")]
fn over_claim(slot: &Slot, mut chunks: Vec<Delta>) -> Vec<Delta> {
    chunks.truncate(1);
    for chunk in chunks.iter_mut().filter(|chunk| chunk.from < chunk.to) {
        chunk.to = chunk.to.max(slot.base);
        if let crate::Removes::LiveSet(set) = &mut chunk.removes {
            set.until = set.until.max(chunk.to);
        }
    }
    chunks
}
