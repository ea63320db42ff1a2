// SPDX-License-Identifier: Apache-2.0

//! Merges a delta into a log.

use barrel_base::mutant;

use super::{ENTRY_OVERHEAD, Effect, Slot, cloud_hash_of};
use crate::audit::AuditKey;
use crate::delta::{Add, Delta, LiveSet, Removal, Removes};
use crate::digest::Sweep;
use crate::live::Entry;
use crate::ranges::Coverage;
use crate::registry::{Budget, Limits, RegistryError};

/// The parameters of a merge other than the delta.
pub(crate) struct MergeContext<'a> {
    pub(crate) limits: &'a Limits,
    pub(crate) audit: &'a AuditKey,
    /// Entries and bytes by which all logs together may still grow.
    pub(crate) room: (usize, usize),
    /// The delta comes from the origin itself.
    pub(crate) from_origin: bool,
}

impl Slot {
    /// Applies a delta of this log and this incarnation.
    ///
    /// The order matters. Removals come before coverage, and a removed entry whose operation is not
    /// applied yet is only marked dead. Marking it applied would lose the removals that *its*
    /// operation made.
    ///
    /// # Errors
    /// No operation is marked applied. If an entry budget was exceeded, the removals are still
    /// applied, because they are valid and free space. The returned effect lists them.
    pub(crate) fn merge(
        &mut self,
        delta: &Delta,
        context: &MergeContext<'_>,
    ) -> (Effect, Result<(), RegistryError>) {
        let gaps = !self.cloud().is_empty();
        let mut effect = Effect {
            gaps,
            ..Effect::default()
        };
        let result = self.try_merge(delta, context, &mut effect);
        effect.gaps |= !self.cloud().is_empty();
        if effect.gaps && self.live().lacks_index() {
            self.body_mut().live.index_keys();
        }
        self.compact();
        (effect, result)
    }

    fn try_merge(
        &mut self,
        delta: &Delta,
        context: &MergeContext<'_>,
        effect: &mut Effect,
    ) -> Result<(), RegistryError> {
        let claims = self.is_claim_valid(delta);
        if claims && !self.admits(delta.from, delta.to, context.limits.max_cloud) {
            return Err(RegistryError::TooManyHoles);
        }
        // Marking operations as applied may split a dead range in two.
        let cuts = claims && self.dead().contains_all(delta.from, delta.to + 1);
        self.admit_dead(usize::from(cuts), context)?;
        match &delta.removes {
            Removes::List(list) => self.apply_list(delta, list, context, effect)?,
            Removes::LiveSet(set) if set.whole => self.apply_repair(delta, set, context, effect)?,
            Removes::LiveSet(set) => {
                let claimed = if claims {
                    (delta.from, delta.to)
                } else {
                    (0, 0)
                };
                self.apply_live_set(delta, set, claimed, context, effect)?;
            }
        }
        if claims && !self.contains_all(delta.from, delta.to) {
            self.apply_adds(delta, context, effect)?;
            self.cover(delta, context);
            effect.has_new_operations = true;
        }
        self.note_progress(delta);
        Ok(())
    }

    /// Returns true if the delta's operations may be marked applied. A partial live set allows
    /// that only if its earlier parts were received.
    fn is_claim_valid(&self, delta: &Delta) -> bool {
        let is_continuation = |set: &LiveSet| {
            let sweep = self.extra().sweep;
            set.above == 0 || (sweep.upto >= set.above && sweep.as_of >= delta.to)
        };
        delta.from < delta.to
            && match &delta.removes {
                Removes::List(_) => true,
                Removes::LiveSet(set) => is_continuation(set),
            }
    }

    fn admits(&self, from: u64, to: u64, limit: usize) -> bool {
        let cloud = self.cloud();
        from <= self.base || cloud.len_with(from + 1, to) <= limit.max(cloud.len())
    }

    fn apply_list(
        &mut self,
        delta: &Delta,
        list: &[Removal],
        context: &MergeContext<'_>,
        effect: &mut Effect,
    ) -> Result<(), RegistryError> {
        let inside = |seq: u64| delta.from < seq && seq <= delta.to;
        let early = |slot: &Self, seq: u64| {
            !inside(seq) && !slot.contains(seq) && !slot.dead().contains(seq)
        };
        if delta.from > self.base {
            let is_early = |removal: &&Removal| early(self, removal.seq);
            self.admit_dead(1 + list.iter().filter(is_early).count(), context)?;
        }
        for removal in list {
            if self.contains(removal.seq) {
                self.remove_entry(removal.seq, context.audit, effect);
                effect.removals.push(*removal);
            } else if early(self, removal.seq) {
                self.mark_dead(removal.seq, removal.seq);
            }
        }
        // The sender may have known later removals: an entry that it does not add is dead.
        if delta.from < self.top() {
            let keep: Vec<u64> = delta.adds.iter().map(|add| add.seq).collect();
            self.keep_only(delta.from, delta.to, &keep, context.audit, effect);
        }
        Ok(())
    }

    fn apply_live_set(
        &mut self,
        delta: &Delta,
        set: &LiveSet,
        claimed: (u64, u64),
        context: &MergeContext<'_>,
        effect: &mut Effect,
    ) -> Result<(), RegistryError> {
        let mut keep: Vec<u64> = set
            .live
            .iter()
            .copied()
            .chain(delta.adds.iter().map(|add| add.seq))
            .collect();
        keep.sort_unstable();
        let holes = without(&self.missing(set.above, set.until), &keep);
        // Claimed operations will be marked applied, so they need no dead mark.
        let holes = outside(&holes, claimed);
        if !holes.is_empty() {
            self.admit_dead(1 + holes.len(), context)?;
        }
        self.keep_only(set.above, set.until, &keep, context.audit, effect);
        for (first, last) in holes {
            mutant!(ForgetHoles => break);
            self.mark_dead(first, last);
        }
        Ok(())
    }

    fn apply_adds(
        &mut self,
        delta: &Delta,
        context: &MergeContext<'_>,
        effect: &mut Effect,
    ) -> Result<(), RegistryError> {
        let is_new = |slot: &Self, seq: u64| !slot.contains(seq) && !slot.dead().contains(seq);
        let (mut entries, mut bytes) = (0, 0);
        for add in delta.adds.iter().filter(|add| is_new(self, add.seq)) {
            entries += 1;
            bytes += add.pair.bytes() + ENTRY_OVERHEAD;
        }
        self.admit_entries(entries, bytes, context, effect)?;
        for add in &delta.adds {
            if is_new(self, add.seq) {
                let entry = Entry {
                    hlc: add.hlc,
                    pair: add.pair.clone(),
                };
                self.insert_entry(add.seq, entry, context.audit, effect);
            }
        }
        Ok(())
    }

    /// Replaces the entries with those that the origin lists as live.
    ///
    /// Only the origin can restore the entry of an applied operation. Its list is ignored if this
    /// replica knows of a later operation.
    fn apply_repair(
        &mut self,
        delta: &Delta,
        set: &LiveSet,
        context: &MergeContext<'_>,
        effect: &mut Effect,
    ) -> Result<(), RegistryError> {
        if !context.from_origin {
            return Ok(());
        }
        effect.refuted = self.refute(set.complete);
        if self.latest_known() > set.complete {
            return Ok(());
        }
        let same = |slot: &Self, add: &Add| {
            let same = |entry: &Entry| entry.hlc == add.hlc && entry.pair == add.pair;
            !slot.contains(add.seq) || slot.live().entry(add.seq).is_some_and(same)
        };
        let wrong = |add: &&Add| !same(self, add);
        let keep: Vec<u64> = delta
            .adds
            .iter()
            .filter(|add| same(self, add))
            .map(|add| add.seq)
            .collect();
        let wrong: Vec<Add> = delta.adds.iter().filter(wrong).cloned().collect();
        self.keep_only(set.above, set.until, &keep, context.audit, effect);
        let bytes = wrong
            .iter()
            .map(|add| add.pair.bytes() + ENTRY_OVERHEAD)
            .sum();
        self.admit_entries(wrong.len(), bytes, context, effect)?;
        for add in wrong {
            self.insert_entry(
                add.seq,
                Entry {
                    hlc: add.hlc,
                    pair: add.pair,
                },
                context.audit,
                effect,
            );
        }
        Ok(())
    }

    fn admit_dead(&self, more: usize, context: &MergeContext<'_>) -> Result<(), RegistryError> {
        if more > 0 && self.dead().len() + more > context.limits.max_dead {
            return Err(RegistryError::TooManyHoles);
        }
        Ok(())
    }

    /// Checks the budgets. Space freed by this merge counts as available, also in the totals.
    fn admit_entries(
        &self,
        entries: usize,
        bytes: usize,
        context: &MergeContext<'_>,
        effect: &Effect,
    ) -> Result<(), RegistryError> {
        let limits = context.limits;
        let freed: usize = effect
            .removed
            .iter()
            .map(|(_, entry)| entry.pair.bytes() + ENTRY_OVERHEAD)
            .sum();
        if entries == 0 {
            Ok(())
        } else if self.live().len() + entries > limits.max_origin_entries {
            Err(RegistryError::Full(Budget::OriginEntries))
        } else if self.bytes() + bytes > limits.max_origin_bytes {
            Err(RegistryError::Full(Budget::OriginBytes))
        } else if entries > context.room.0 + effect.removed.len() {
            Err(RegistryError::Full(Budget::Entries))
        } else if bytes > context.room.1 + freed {
            Err(RegistryError::Full(Budget::Bytes))
        } else {
            Ok(())
        }
    }

    /// Marks the claimed operations as applied.
    fn cover(&mut self, delta: &Delta, context: &MergeContext<'_>) {
        let (from, to) = (delta.from, delta.to);
        match &delta.removes {
            Removes::List(list) => {
                for removal in list {
                    if !self.contains(removal.by) {
                        self.record_removal(*removal, context.limits.max_log);
                    }
                }
            }
            Removes::LiveSet(_) => self.forget_log(to),
        }
        self.extend(from, to);
        if !self.dead().is_empty() {
            // The new base also covers operations that were in the cloud.
            let base = self.base;
            let extra = self.extra_mut();
            extra.dead.remove(from + 1, to);
            extra.dead.remove(0, base);
        }
    }

    fn extend(&mut self, from: u64, to: u64) {
        if from <= self.base && self.cloud().is_empty() {
            self.base = self.base.max(to);
            return;
        }
        let base = self.base;
        let extra = self.extra_mut();
        let mut coverage = Coverage {
            base,
            cloud: std::mem::take(&mut extra.cloud),
        };
        // `admits` has already checked the limit.
        let _ = coverage.extend(from, to, usize::MAX);
        extra.cloud_hash = cloud_hash_of(&coverage.cloud);
        extra.cloud = coverage.cloud;
        self.base = coverage.base;
    }

    /// Marks operations that are not applied yet as dead.
    fn mark_dead(&mut self, first: u64, last: u64) {
        mutant!(ApplyDeadOperations => return self.extend(first - 1, last));
        self.extra_mut().dead.insert(first, last);
    }

    /// Records the sender's latest operation, and the progress through its live set.
    fn note_progress(&mut self, delta: &Delta) {
        let base = self.base;
        if delta.as_of > base && delta.as_of > self.extra().ahead {
            self.extra_mut().ahead = delta.as_of;
        }
        let Removes::LiveSet(set) = &delta.removes else {
            return;
        };
        if set.whole || set.complete <= base {
            return;
        }
        let current = self.sweep();
        let next = if current == Sweep::default() {
            if set.above > 0 {
                return;
            }
            Sweep {
                upto: set.until,
                as_of: set.complete,
            }
        } else if set.above <= current.upto && set.until > current.upto {
            Sweep {
                upto: set.until,
                as_of: current.as_of.min(set.complete),
            }
        } else {
            return;
        };
        self.extra_mut().sweep = next;
    }
}

/// Returns `ranges` without the numbers in `list`, which is ascending.
fn without(ranges: &[(u64, u64)], list: &[u64]) -> Vec<(u64, u64)> {
    let mut left = Vec::new();
    for &(first, last) in ranges {
        let mut next = first;
        let start = list.partition_point(|&number| number < first);
        for &number in list[start..].iter().take_while(|&&number| number <= last) {
            if next < number {
                left.push((next, number - 1));
            }
            next = number + 1;
        }
        if next <= last {
            left.push((next, last));
        }
    }
    left
}

/// Returns the parts of `ranges` outside `(from, to]`.
fn outside(ranges: &[(u64, u64)], (from, to): (u64, u64)) -> Vec<(u64, u64)> {
    let parts = |&(first, last): &(u64, u64)| [(first, last.min(from)), (first.max(to + 1), last)];
    let parts = ranges.iter().flat_map(parts);
    parts.filter(|(first, last)| first <= last).collect()
}
