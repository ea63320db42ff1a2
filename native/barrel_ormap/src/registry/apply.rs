// SPDX-License-Identifier: Apache-2.0

//! Applies the deltas of other nodes.

use barrel_base::mutant;

use super::{Budget, Config, Registry, RegistryError, RemovalCause};
use crate::delta::{Delta, Malformed, Removes};
use crate::node_id::NodeId;
use crate::origin::{Effect, Slot};

/// The result of applying a delta.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// The delta had new operations and should be forwarded.
    pub new: bool,
    /// Operations of this log are known to be missing. Request them if they do not arrive soon.
    pub gap: bool,
}

impl Registry {
    /// Applies a delta that `peer` has sent or forwarded. Deltas may arrive in any order and more
    /// than once.
    ///
    /// The incarnation is trusted. The caller must check it against a signed record of the origin.
    ///
    /// # Errors
    /// See [`RegistryError`]. If an entry budget is used up, the delta's removals are still applied.
    /// Otherwise nothing has changed.
    pub fn apply(&mut self, peer: NodeId, delta: &Delta) -> Result<Applied, RegistryError> {
        let result = self.try_apply(peer, delta);
        match result {
            Ok(Applied { new: true, .. }) => self.counters.applied += 1,
            Ok(_) => self.counters.duplicates += 1,
            Err(RegistryError::Full(_)) => self.counters.full += 1,
            Err(RegistryError::TooManyHoles) => self.counters.too_many_holes += 1,
            Err(RegistryError::Malformed(_)) => self.counters.malformed += 1,
            Err(_) => {}
        }
        self.check_touched(delta.origin);
        result
    }

    fn try_apply(&mut self, peer: NodeId, delta: &Delta) -> Result<Applied, RegistryError> {
        delta.validate()?;
        if delta.adds.iter().any(|add| add.writer.is_some()) {
            return Err(RegistryError::Malformed(Malformed::Entry));
        }
        let origin = delta.origin;
        if origin == self.me {
            return self.apply_own(delta);
        }
        if self.departed.covers(origin, delta.inc) {
            return Err(RegistryError::Old);
        }
        mutant!(KeepOldIncarnation if self.slots.slot(origin).is_some_and(|slot| slot.inc < delta.inc) =>
            self.change_slot(origin, |slot, _| slot.inc = delta.inc));
        match self.slots.slot(origin).map(|slot| slot.inc) {
            Some(inc) if delta.inc < inc => Err(RegistryError::Old),
            Some(inc) if delta.inc == inc => self.apply_known(peer, delta),
            _ => self.apply_new(peer, delta),
        }
    }

    /// Handles a delta with this node's id: an echo, or a clash.
    fn apply_own(&mut self, delta: &Delta) -> Result<Applied, RegistryError> {
        if self.detect_clash(delta.inc, delta.to) {
            Err(RegistryError::Clash(delta.inc))
        } else if delta.inc < self.incarnation() {
            Err(RegistryError::Old)
        } else {
            Ok(Applied::default())
        }
    }

    fn apply_known(&mut self, peer: NodeId, delta: &Delta) -> Result<Applied, RegistryError> {
        let origin = delta.origin;
        let room = self.room();
        let merge = |slot: &mut Slot, config: &Config| {
            slot.merge(delta, &config.merge_context(room, peer == origin))
        };
        let (effect, result) = self.change_slot(origin, merge);
        let applied = self.applied(origin, &effect);
        let refuted = effect.refuted;
        let differed = !(effect.added.is_empty() && effect.removed.is_empty());
        self.queue_changes(origin, effect);
        result?;
        self.note_repair(peer, delta, refuted, differed);
        Ok(applied)
    }

    /// Applies the first delta of a new origin or incarnation, replacing any older log.
    fn apply_new(&mut self, peer: NodeId, delta: &Delta) -> Result<Applied, RegistryError> {
        let origin = delta.origin;
        let old = self.slots.slot(origin);
        if old.is_none() && self.slots.len() >= self.config.limits.max_origins {
            return Err(RegistryError::Full(Budget::Origins));
        }
        let (entries, bytes) = self.room();
        let freed = old.map_or((0, 0), |slot| (slot.live().len(), slot.bytes()));
        let room = (entries + freed.0, bytes + freed.1);
        let mut slot = Slot::new(origin, delta.inc);
        let context = self.config.merge_context(room, peer == origin);
        let (effect, result) = slot.merge(delta, &context);
        result?;
        self.repairs.remove(&origin);
        if let Some(old) = self.put_slot(slot) {
            self.queue_log_removal(&old, RemovalCause::Restarted);
        }
        let applied = self.applied(origin, &effect);
        self.queue_changes(origin, effect);
        Ok(applied)
    }

    fn applied(&self, origin: NodeId, effect: &Effect) -> Applied {
        let slot = self.slots.slot(origin);
        Applied {
            new: effect.has_new_operations,
            gap: slot.is_some_and(|slot| slot.latest_known() > slot.base),
        }
    }

    /// Returns the entries and bytes by which all logs together may still grow.
    fn room(&self) -> (usize, usize) {
        let limits = &self.config.limits;
        let entries = limits.max_entries.saturating_sub(self.counters.entries);
        (
            entries,
            limits.max_bytes.saturating_sub(self.counters.bytes),
        )
    }

    /// Calls `change` on a log, and updates the digest and counters.
    pub(super) fn change_slot<T>(
        &mut self,
        origin: NodeId,
        change: impl FnOnce(&mut Slot, &Config) -> T,
    ) -> T {
        let Self {
            slots,
            config,
            digest,
            counters,
            ..
        } = self;
        let Some(slot) = slots.slot_mut(origin) else {
            unreachable!("only existing logs are changed");
        };
        let sums = |slot: &Slot| {
            (
                slot.summary().hash(&config.audit),
                slot.live().len(),
                slot.bytes(),
            )
        };
        let (hash, entries, bytes) = sums(slot);
        let result = change(slot, config);
        let (new_hash, new_entries, new_bytes) = sums(slot);
        digest.remove(origin.bucket(), hash);
        digest.add(origin.bucket(), new_hash);
        counters.entries = counters.entries + new_entries - entries;
        counters.bytes = counters.bytes + new_bytes - bytes;
        result
    }

    /// Records the progress of a repair. A copy that only seemed to lag counts as a mismatch if the
    /// origin denied the later operations and the entries differed.
    fn note_repair(&mut self, peer: NodeId, delta: &Delta, refuted: bool, differed: bool) {
        let Removes::LiveSet(set) = &delta.removes else {
            return;
        };
        if !set.whole || peer != delta.origin {
            return;
        }
        let Some(repair) = self.repairs.get_mut(&delta.origin) else {
            return;
        };
        if repair.repaired_to < set.above {
            return;
        }
        repair.refuted |= refuted;
        if repair.refuted && differed && !repair.counted {
            repair.counted = true;
            self.counters.mismatches += 1;
        }
        repair.repaired_to = repair.repaired_to.max(set.until);
        repair.asked = false;
        if repair.repaired_to >= set.complete {
            self.counters.repaired += u64::from(repair.counted);
            self.repairs.remove(&delta.origin);
        }
    }
}
