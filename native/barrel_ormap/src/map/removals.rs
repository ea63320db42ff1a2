// SPDX-License-Identifier: Apache-2.0

//! Decides when each remembered removal is due to be collected.
//!
//! A removal is due a horizon after it has arrived here, and [resets](super::reset) rely on that. It
//! is due sooner, and only after the epoch was raised, in two cases:
//!
//! - It was already old when it arrived, from a peer or from the disk. Such removals are collected in
//!   batches, once they are a horizon old. Otherwise they would stay for ever in a cluster whose
//!   nodes live for less than a horizon.
//! - There are more removals than the limits allow.
//!
//! For a removal that [another replica may lack](super::absences), the longest hold takes the place of
//! the horizon.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::config::Config;
use super::entry::{ByArrival, Entry, FIRST, LogName, MAX_AGE_MS, millis};

/// The minimum interval between checks of the waiting removals. An estimate.
const MIN_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The most batches in one horizon. Each restarts the resets of peers.
const BATCHES_PER_HORIZON: u32 = 8;

/// A removal that arrives overdue stays this long, so that the sync which brought it can finish.
const MIN_STAY: Duration = Duration::from_secs(60);

/// Removals by [`Entry::written_ms`] and dot.
type ByAge = BTreeMap<(u64, (LogName, u64)), Arc<Entry>>;

/// The live removals that are not parked. Each is in `queued` or in `waiting`.
#[derive(Clone, Debug, Default)]
pub(super) struct Removals {
    horizon: Duration,
    max_hold: Duration,
    /// The removals that have arrived at this time or later are held.
    needed_from: Option<Duration>,
    queued: BTreeSet<ByArrival>,
    /// Removals that are due, but whose value has not arrived yet.
    waiting: BTreeSet<ByArrival>,
    recheck_at: Duration,
    /// Those of `queued` that were old when they arrived, and those of the running batch.
    old: ByAge,
    batch: ByAge,
    /// The latest arrival of an old removal. While that one is held, all old ones are.
    last_old_arrival: Duration,
    no_batch_before: Duration,
    /// A limit was exceeded, and shedding is not finished yet.
    is_shedding: bool,
    bytes: usize,
}

impl Removals {
    pub(super) fn new(horizon: Duration, max_hold: Duration) -> Self {
        Self {
            horizon,
            max_hold,
            ..Self::default()
        }
    }

    pub(super) fn set_horizon(&mut self, horizon: Duration, max_hold: Duration) {
        let before = std::mem::replace(self, Self::new(horizon, max_hold));
        for removal in before.queued.iter().chain(&before.waiting) {
            self.insert(&removal.0);
        }
    }

    pub(super) fn set_needed_from(&mut self, needed_from: Option<Duration>) {
        self.needed_from = needed_from;
    }

    /// How long a removal stays that has arrived at this time.
    fn lifetime(&self, arrival: Duration) -> Duration {
        match self.needed_from {
            Some(from) if from <= arrival => self.max_hold.max(self.horizon),
            _ => self.horizon,
        }
    }

    /// Returns the arrival that replicas must confirm, so that a removal past the horizon can go.
    pub(super) fn overdue_arrival(&self, now: Duration) -> Option<Duration> {
        let oldest = self.old.values().next();
        if oldest.is_some_and(|oldest| oldest.age_ms(now) >= millis(self.horizon)) {
            return Some(self.last_old_arrival);
        }
        let arrival = self.queued.first()?.0.since();
        (arrival.saturating_add(self.horizon) <= now).then_some(arrival)
    }

    pub(super) fn len(&self) -> usize {
        self.queued.len() + self.waiting.len()
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// The bytes of their keys.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn batch_interval(&self) -> Duration {
        self.horizon / BATCHES_PER_HORIZON
    }

    pub(super) fn insert(&mut self, removal: &Arc<Entry>) {
        self.bytes += removal.pair.bytes();
        self.queued.insert(ByArrival(Arc::clone(removal)));
        let age = Duration::from_millis(removal.age_ms(removal.since()));
        if age > self.batch_interval() {
            self.old.insert(age_order(removal), Arc::clone(removal));
            self.last_old_arrival = self.last_old_arrival.max(removal.since());
        }
        if age >= self.horizon {
            let until = removal.since() + MIN_STAY.min(self.batch_interval());
            self.no_batch_before = self.no_batch_before.max(until);
        }
    }

    pub(super) fn remove(&mut self, removal: &Arc<Entry>) {
        if self.dequeue(removal) || self.waiting.remove(&ByArrival(Arc::clone(removal))) {
            self.bytes -= removal.pair.bytes();
        }
    }

    /// Sets a removal aside until the next check. Returns false if it was waiting already.
    pub(super) fn postpone(&mut self, removal: &Arc<Entry>) -> bool {
        self.dequeue(removal) && self.waiting.insert(ByArrival(Arc::clone(removal)))
    }

    fn dequeue(&mut self, removal: &Arc<Entry>) -> bool {
        self.old.remove(&age_order(removal));
        self.batch.remove(&age_order(removal));
        self.queued.remove(&ByArrival(Arc::clone(removal)))
    }

    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        if !self.batch.is_empty() {
            return Some(Duration::ZERO);
        }
        let recheck_at = (!self.waiting.is_empty()).then_some(self.recheck_at);
        let times = [self.first_due_at(), self.batch_at(), recheck_at];
        times.into_iter().flatten().min()
    }

    fn first_due_at(&self) -> Option<Duration> {
        let arrival = self.queued.first()?.0.since();
        Some(arrival.saturating_add(self.lifetime(arrival)))
    }

    /// A batch waits until its oldest removal is overdue by one interval.
    fn batch_at(&self) -> Option<Duration> {
        let (written_ms, _) = self.old.keys().next()?;
        let lifetime = self.lifetime(self.last_old_arrival);
        let wait_ms = millis(lifetime.saturating_add(self.batch_interval()));
        let at_ms = written_ms
            .saturating_add(wait_ms)
            .saturating_sub(MAX_AGE_MS);
        Some(Duration::from_millis(at_ms).max(self.no_batch_before))
    }

    /// Queues the waiting removals again, if it is time.
    pub(super) fn recheck(&mut self, now: Duration) {
        if self.recheck_at <= now {
            self.queued.append(&mut self.waiting);
            self.recheck_at = now.saturating_add((self.horizon / 4).max(MIN_RECHECK_INTERVAL));
        }
    }

    /// Begins a batch if one is due. The caller must then raise the epoch.
    #[must_use]
    pub(super) fn begin_batch(&mut self, now: Duration) -> bool {
        if self.batch_at().is_none_or(|at| at > now) {
            return false;
        }
        let lifetime = self.lifetime(self.last_old_arrival);
        let latest_ms = (millis(now) + MAX_AGE_MS).saturating_sub(millis(lifetime));
        let younger = self.old.split_off(&(latest_ms + 1, (FIRST, 0)));
        self.batch.append(&mut self.old);
        self.old = younger;
        self.no_batch_before = now.saturating_add(self.batch_interval());
        true
    }

    /// Returns a removal that is due. The caller removes or postpones it.
    pub(super) fn next_due(&self, now: Duration) -> Option<Arc<Entry>> {
        if self.first_due_at()? <= now {
            self.queued.first().map(|first| Arc::clone(&first.0))
        } else {
            self.batch.values().next().cloned()
        }
    }

    pub(super) fn exceeds_limits(&self, config: &Config) -> bool {
        self.len() > config.max_removals || self.bytes > config.max_removal_bytes
    }

    /// Begins to shed if a limit is exceeded. The caller must then raise the epoch.
    #[must_use]
    pub(super) fn begin_shedding(&mut self, config: &Config) -> bool {
        self.exceeds_limits(config) && !std::mem::replace(&mut self.is_shedding, true)
    }

    /// Returns the next removal to shed, until a sixteenth of the limits is free.
    pub(super) fn next_surplus(&mut self, config: &Config) -> Option<Arc<Entry>> {
        let (count, bytes) = (config.max_removals, config.max_removal_bytes);
        self.is_shedding &= self.len() > count - count / 16 || self.bytes > bytes - bytes / 16;
        if !self.is_shedding {
            return None;
        }
        let first = &self.queued.first().or(self.waiting.first())?.0;
        // A new replica has received its removals in the order of their logs, not of their ages.
        let oldest = self.old.values().next();
        let older = oldest.filter(|oldest| oldest.written_ms() < first.written_ms());
        Some(Arc::clone(older.unwrap_or(first)))
    }
}

fn age_order(removal: &Entry) -> (u64, (LogName, u64)) {
    (removal.written_ms(), removal.dot())
}
