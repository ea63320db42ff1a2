// SPDX-License-Identifier: Apache-2.0

//! The invariants that hold between calls.

use std::collections::BTreeSet;

use super::LwwMap;

/// Debug builds check a map after each update only if it has at most this many entries and logs.
pub(super) const MAX_CHECKED: usize = 64;

impl LwwMap {
    /// Panics if an invariant is violated.
    pub fn check(&self) {
        self.logs.check();
        assert_eq!(self.logs.summary(self.me()).base, self.own.seq());

        let live = || self.logs.open_logs().flat_map(|log| log.live.values());
        let dots: BTreeSet<_> = live().map(|entry| entry.dot()).collect();
        let mut indexed: Vec<_> = self.index.iter().map(|entry| entry.dot()).collect();
        indexed.sort_unstable();
        assert!(dots.iter().eq(&indexed), "{dots:?} are not {indexed:?}");
        assert!(self.view.rejected().is_subset(&dots));
        let bytes = live().map(|entry| entry.pair.bytes()).sum();
        assert_eq!((dots.len(), bytes), (self.index.len(), self.index.bytes()));

        let removals = || live().filter(|entry| entry.is_removal() && !self.index.is_parked(entry));
        let bytes: usize = removals().map(|entry| entry.pair.bytes()).sum();
        assert_eq!(removals().count(), self.removals.len());
        assert_eq!(bytes, self.removals.bytes());
        for (log, steps) in self.ages.steps() {
            assert!(steps.iter().all(|step| dots.contains(&(*log, step.seq))));
        }

        let moved = live().filter(|entry| entry.moved_from().is_some());
        assert_eq!(moved.count(), self.moved.iter().count());
    }
}
