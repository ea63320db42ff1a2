// SPDX-License-Identifier: Apache-2.0

//! Time-driven work: activating parked entries and collecting old removals.

use std::sync::Arc;
use std::time::Duration;

use crate::hlc::{Clock, Now};

use super::LwwMap;
use super::entry::{Birth, Entry};

/// Maximum number of removals collected in one call. Keeps calls short.
const PER_TURN: usize = 1_000;

impl LwwMap {
    /// Activates parked entries that are due, and collects old removals.
    pub fn handle_timeout(&mut self, now: Now, clock: &mut Clock) {
        self.set_time(now, clock);
        self.epoch.handle_timeout(now);
        self.unpark(clock);
        self.collect();
        self.expire_awaited();
        self.finish_update();
    }

    /// Returns when [`LwwMap::handle_timeout`] should be called.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Duration> {
        let times = [
            self.removals.poll_timeout(),
            self.epoch.poll_timeout(),
            self.ages.poll_timeout(),
            self.unpark_at(),
            self.view.awaited.poll_timeout(),
        ];
        times.into_iter().flatten().min()
    }

    fn unpark_at(&self) -> Option<Duration> {
        let first = self.index.parked().next()?;
        let wall_ms = first.hlc.wall_time().saturating_add(1);
        let wait = wall_ms.saturating_sub(self.now.wall_ms.saturating_add(self.drift_ms));
        Some(self.now.mono.saturating_add(Duration::from_millis(wait)))
    }

    /// Activates the parked entries whose stamps the clock now accepts.
    fn unpark(&mut self, clock: &mut Clock) {
        let is_due = |entry: &&Arc<Entry>| clock.receive(self.now.wall_ms, entry.hlc).is_ok();
        let due: Vec<_> = self.index.parked().take_while(is_due).cloned().collect();
        for entry in due {
            self.drop_live(&entry);
            let entry = Arc::unwrap_or_clone(entry);
            self.insert_entry(entry.remembered_from(self.now.mono));
        }
    }

    fn collect(&mut self) {
        self.removals.recheck(self.now.mono);
        if self.removals.begin_batch(self.now.mono) {
            self.epoch.raise(self.now);
        }
        for _ in 0..PER_TURN {
            let Some(removal) = self.removals.next_due(self.now.mono) else {
                break;
            };
            if self.awaits_value(&removal) {
                self.removals.postpone(&removal);
                continue;
            }
            self.forget(&removal);
            if self.epoch.is_unset() {
                self.epoch.raise(self.now);
            }
        }
    }

    /// Whether the removed value has not arrived yet. The removal must then wait, because this
    /// replica's live set could not declare that value dead.
    fn awaits_value(&self, removal: &Entry) -> bool {
        let mut births = removal.births().iter();
        births.any(|birth| !self.has_applied_birth(*birth))
    }

    /// Forgets the oldest removals early if there are more than the limits allow.
    ///
    /// A replica that lacks such a removal does a reset, so the removed value does not return. Only
    /// a concurrent value from a partitioned node may, and that node's return is reported. Refusing
    /// removals or values instead would affect every writer.
    ///
    /// A sixteenth of the limit is freed, over several calls. The epoch, which restarts the resets
    /// of peers, changes only once for all of them. Any live set that a peer then relies on was
    /// made after that change, and so reflects these removals.
    pub(super) fn shed_removals(&mut self) {
        if self.removals.begin_shedding(&self.config) {
            self.epoch.raise(self.now);
        }
        let mut handled = 0;
        while handled < PER_TURN || self.removals.exceeds_limits(&self.config) {
            let Some(removal) = self.removals.next_surplus(&self.config) else {
                return;
            };
            handled += 1;
            let is_postponed = self.awaits_value(&removal) && self.removals.postpone(&removal);
            if !is_postponed {
                self.forget(&removal);
                let age = Duration::from_millis(removal.age_ms(self.now.mono));
                if age < self.config.retention() {
                    self.stats.shed += 1;
                }
            }
        }
    }

    /// Returns true if the operation of this birth is applied here.
    pub(super) fn has_applied_birth(&self, birth: Birth) -> bool {
        self.covers(birth.log.origin, birth.log.inc, birth.seq)
    }
}
