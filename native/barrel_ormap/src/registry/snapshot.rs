// SPDX-License-Identifier: Apache-2.0

//! Saving and restoring a registry.

use super::{Config, Registry};
use crate::delta::Delta;
use crate::digest::Want;
use crate::key::OriginKey;

/// The contents of a registry as deltas. To recover a later state, restore the snapshot and apply
/// the deltas received since.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// All logs.
    pub deltas: Vec<Delta>,
    /// Each departed origin with its incarnation, and whether it announced its departure.
    pub departed: Vec<(OriginKey, u64, bool)>,
}

impl Registry {
    /// Returns the contents. Hidden origins are included, but are not marked as hidden.
    pub fn snapshot(&self) -> Snapshot {
        let everything = |slot: &crate::origin::Slot| {
            let want = Want::after(slot.origin, slot.inc, 0);
            slot.answer(&want, usize::MAX)
        };
        Snapshot {
            deltas: self.slots.iter().flat_map(everything).collect(),
            departed: self.departed.iter().collect(),
        }
    }

    /// Creates a registry from a snapshot. All entries are reported to the reader.
    ///
    /// The log of `me` is skipped, because it is of an earlier incarnation. Deltas that exceed the
    /// budgets are counted and skipped; a later sync can fetch them.
    pub fn restore(me: OriginKey, inc: u64, config: Config, snapshot: &Snapshot) -> Self {
        let mut registry = Self::new(me, inc, config);
        let limit = registry.config.limits.max_departed;
        for &(origin, inc, left) in &snapshot.departed {
            if origin != me {
                registry.departed.insert(origin, inc, left, limit);
            }
        }
        for delta in snapshot.deltas.iter().filter(|delta| delta.origin != me) {
            // `apply` counts refused deltas.
            let _ = registry.apply(me, delta);
        }
        registry
    }
}
