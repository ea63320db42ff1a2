// SPDX-License-Identifier: Apache-2.0

//! Keeps the ages of removals across restarts.
//!
//! The *uptime* of a persistent map counts the time for which it was open, in all incarnations. It
//! is saved now and then, so a crash or a downtime can only make a removal seem younger.
//!
//! An operation is at least as old as all later ones of its log. So a few *steps* describe all
//! removals of a log: each says that the operations up to one existed at a certain uptime.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::hlc::Now;

use super::config::Config;
use super::entry::{Entry, LogName, MAX_AGE_MS, millis};
use super::epoch::Epoch;
use super::record::{RecordId, Unsaved};

/// The uptime of a step is rounded up to this fraction of the horizon.
const STEPS_PER_HORIZON: u32 = 16;

/// The most steps of a log. Beyond it the removals of one step take the age of the next.
pub const MAX_STEPS: usize = 64;

/// The uptime is saved with other records after the first interval, and alone after the second.
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The operations of a log up to `seq` existed at this uptime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    /// The operation.
    pub seq: u64,
    /// The uptime in milliseconds.
    pub uptime_ms: u64,
}

/// The time for which a map has been open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Uptime {
    /// Milliseconds, from an arbitrary beginning.
    pub ms: u64,
    /// See [`Ages::unsure_ms`](super::Ages::unsure_ms).
    pub unsure_ms: u64,
}

impl Uptime {
    /// Returns the least age of an operation.
    pub(super) fn age_ms(self, steps: &[Step], seq: u64) -> u64 {
        let step = steps.iter().find(|step| step.seq >= seq);
        step.map_or(0, |step| self.ms.saturating_sub(step.uptime_ms))
    }
}

#[derive(Clone, Debug)]
pub(super) struct StoredAges {
    is_persistent: bool,
    step_length: Duration,
    /// Turns an [`Entry::written_ms`] into an uptime, with wrapping.
    offset_ms: u64,
    /// In ascending order. The operation of each step is a live removal.
    steps: BTreeMap<LogName, Vec<Step>>,
    /// The record, and when it was made. It exists only while something ages.
    saved: Option<(Duration, Uptime)>,
}

impl StoredAges {
    pub(super) fn new(config: &Config) -> Self {
        // The short horizon of a provisional replica would cause a write every few seconds.
        let horizon = if config.is_provisional {
            Config::default().horizon
        } else {
            config.horizon
        };
        Self {
            is_persistent: config.persist,
            step_length: horizon / STEPS_PER_HORIZON,
            offset_ms: 0,
            steps: BTreeMap::new(),
            saved: None,
        }
    }

    pub(super) fn set_horizon(&mut self, horizon: Duration) {
        self.step_length = horizon / STEPS_PER_HORIZON;
    }

    /// Continues the uptime of an earlier incarnation.
    pub(super) fn restore(&mut self, now: Now, uptime: Uptime) {
        self.offset_ms = uptime.ms.wrapping_sub(millis(now.mono) + MAX_AGE_MS);
        self.saved = Some((now.mono, uptime));
    }

    pub(super) fn uptime(&self) -> Option<Uptime> {
        self.saved.map(|(_, uptime)| uptime)
    }

    pub(super) fn steps(&self) -> &BTreeMap<LogName, Vec<Step>> {
        &self.steps
    }

    pub(super) fn insert(&mut self, removal: &Entry, unsaved: &mut Unsaved) {
        let (log, seq) = removal.dot();
        // No node has the last incarnation, whose key on the disk is that of another replica.
        if !self.is_persistent || log.inc == u64::MAX {
            return;
        }
        let exact_ms = removal.written_ms().wrapping_add(self.offset_ms);
        let rounded_ms = exact_ms.checked_next_multiple_of(millis(self.step_length));
        let uptime_ms = rounded_ms.unwrap_or(exact_ms);
        let steps = self.steps.entry(log).or_default();
        let is_implied_by = |step: &Step| step.seq >= seq && step.uptime_ms <= uptime_ms;
        if steps.iter().any(is_implied_by) {
            return;
        }
        steps.retain(|step| step.seq > seq || step.uptime_ms < uptime_ms);
        let at = steps.partition_point(|step| step.seq < seq);
        steps.insert(at, Step { seq, uptime_ms });
        if steps.len() > MAX_STEPS {
            // Held removals span days. Merging the closest steps keeps the error small for all.
            let span = |at: &usize| steps[at + 1].uptime_ms.abs_diff(steps[at - 1].uptime_ms);
            let closest = (1..MAX_STEPS).min_by_key(span).unwrap_or(0);
            steps.remove(closest);
        }
        unsaved.insert(RecordId::Steps(log));
    }

    pub(super) fn remove(&mut self, removal: &Entry, unsaved: &mut Unsaved) {
        let (log, seq) = removal.dot();
        if let Some(steps) = self.steps.get_mut(&log)
            && let Some(at) = steps.iter().position(|step| step.seq == seq)
        {
            steps.remove(at);
            if steps.is_empty() {
                self.steps.remove(&log);
            }
            unsaved.insert(RecordId::Steps(log));
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        let (saved_at, _) = self.saved?;
        Some(saved_at + self.step_length.clamp(MIN_SAVE_INTERVAL, MAX_SAVE_INTERVAL))
    }

    /// Renews or deletes the record of the uptime, if it is time.
    pub(super) fn save(&mut self, now: Now, epoch: &Epoch, unsaved: &mut Unsaved) {
        let is_ageing = !self.steps.is_empty() || epoch.unsure_peers().next().is_some();
        if !is_ageing || !self.is_persistent {
            if self.saved.take().is_some() {
                unsaved.insert(RecordId::Uptime);
            }
            return;
        }
        let due_at = match self.saved {
            // The replica may have a new reason to be unsure.
            Some(_) if unsaved.contains(RecordId::Map) => None,
            Some((saved_at, _)) if !unsaved.is_empty() => Some(saved_at + MIN_SAVE_INTERVAL),
            _ => self.poll_timeout(),
        };
        if due_at.is_none_or(|at| at <= now.mono) {
            let uptime = Uptime {
                ms: (millis(now.mono) + MAX_AGE_MS).wrapping_add(self.offset_ms),
                unsure_ms: epoch.unsure_ms(now),
            };
            self.saved = Some((now.mono, uptime));
            unsaved.insert(RecordId::Uptime);
        }
    }
}
