// SPDX-License-Identifier: Apache-2.0

//! Freed values of [presence](super::presence) that stay visible until their writer renews them.
//!
//! They are local state: the replica has dropped them, and neither stores nor sends them.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use super::entry::Entry;

/// The writer learns of the removals by sync, which may take a few periodic rounds.
const RENEWAL_TIME: Duration = Duration::from_secs(60);

/// Each value was in the replica within the last [`RENEWAL_TIME`], so the limits of the map bound them.
#[derive(Clone, Debug, Default)]
pub(super) struct Awaited {
    /// Each value with its deadline.
    values: BTreeMap<Box<[u8]>, (Arc<Entry>, Duration)>,
    /// No deadline is earlier.
    check_at: Option<Duration>,
}

impl Awaited {
    pub(super) fn insert(&mut self, value: Arc<Entry>, now: Duration) {
        let deadline = now + RENEWAL_TIME;
        self.check_at.get_or_insert(deadline);
        self.values.insert(value.key().into(), (value, deadline));
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Arc<Entry>> {
        self.values.get(key).map(|(value, _)| value)
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        self.values.remove(key);
    }

    /// Drops the value of a key that has a new current entry, unless that entry only frees it.
    pub(super) fn handle_winner(&mut self, winner: &Entry) {
        let is_replaced = |value: &Arc<Entry>| !winner.is_removal() || winner.hlc > value.hlc;
        if self.get(winner.key()).is_some_and(is_replaced) {
            self.remove(winner.key());
        }
    }

    /// Iterates over the values in key order.
    pub(super) fn iter_from<'a>(
        &'a self,
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
        let values = self.values.range::<[u8], _>((from, Bound::Unbounded));
        values.map(|(_, (value, _))| value)
    }

    /// Returns the values whose deadline has passed. The caller removes them.
    pub(super) fn find_expired(&mut self, now: Duration) -> Vec<Arc<Entry>> {
        if self.check_at.is_none_or(|at| now < at) {
            return Vec::new();
        }
        let deadlines = self.values.values().map(|(_, deadline)| *deadline);
        self.check_at = deadlines.filter(|deadline| now < *deadline).min();
        let expired = self.values.values().filter(|(_, at)| *at <= now);
        expired.map(|(value, _)| Arc::clone(value)).collect()
    }

    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        self.check_at
    }
}
