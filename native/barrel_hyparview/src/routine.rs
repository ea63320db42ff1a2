// SPDX-License-Identifier: Apache-2.0

//! The work of one shuffle period.
//!
//! A shuffle, a switch, a probe of a seed and a request for a last free slot each cost a dial.
//! While nothing changes they gain little, so ever more periods are quiet and omit them. Several
//! lost peers are probed in all periods, because nothing else reports the end of a partition.
//!
//! The work also pauses while many nodes join. It would compete with their handshakes, and their
//! random walks refresh the passive views.

use std::time::Duration;

use rand::RngExt;

use crate::config::ACTIVE_SIZE;
use crate::{HyParView, Peer};

/// The kind of a shuffle period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Period {
    /// All routine work runs.
    Full,
    /// Routine work uses only the links to neighbours.
    Quiet,
}

impl<P: Peer> HyParView<P> {
    /// Makes only the dials that keep this node connected, until this time. The driver calls it when
    /// dials are slow. A request that fails ends the pause, because a dead peer is not slow.
    pub fn pause_routine(&mut self, until: Duration) {
        self.paused_until = self.paused_until.max(Some(until));
    }

    /// Whether [`Self::pause_routine`] is in effect.
    #[must_use]
    pub fn is_routine_paused(&self) -> bool {
        self.paused_until.is_some()
    }

    /// Begins the next period.
    pub(crate) fn tick(&mut self, now: Duration) {
        if let Some(lost_config) = &self.config.lost_peers {
            self.component_tracker.tick(lost_config.stale_after);
            self.lost.expire(now, lost_config.keep);
        }
        self.surroundings.forget_requests();
        self.merge_pause = self.merge_pause.saturating_sub(1);
        if self.active.is_empty() || self.component_tracker.is_overdue() {
            self.restore_pace(now);
        }
        self.period = self.choose_period(now);
        self.pause_for_growth();
        if self.is_routine_paused() && !self.active.is_empty() {
            self.extend_or_restart_pass();
            self.shrink(now);
            return self.send_component();
        }
        if !self.defers_repair() {
            self.extend_or_restart_pass();
        }
        self.shrink(now);
        match self.period {
            Period::Full => self.shuffle(),
            Period::Quiet => self.send_component(),
        }
        self.maybe_probe(now);
        self.search_other_components(now);
        if self.period == Period::Full {
            self.maybe_switch(now);
        }
    }

    /// Pauses routine work for this period if the previous one has brought more members than a
    /// contact takes as neighbours. Members that only replace others do not count.
    fn pause_for_growth(&mut self) {
        let before = self.members_at_tick.take();
        if before.is_some_and(|before| self.members > before + ACTIVE_SIZE) {
            self.paused_until = self.paused_until.max(self.shuffle_at);
        }
        if !self.active.is_empty() {
            self.members_at_tick = Some(self.members);
        }
    }

    /// Handles a change of the cluster or of the neighbours.
    pub(crate) fn restore_pace(&mut self, now: Duration) {
        self.pace.restart(now);
        if self.period == Period::Quiet {
            self.period = Period::Full;
            // The refusals may be many periods old.
            self.restart_pass();
        }
    }

    /// Chooses at random, so that nodes that saw the same change do not dial at the same time.
    fn choose_period(&mut self, now: Duration) -> Period {
        let period = self.config.shuffle_period;
        let interval = self.pace.interval(now, period, self.config.slowdown);
        if interval == period || self.rng.random_range(Duration::ZERO..interval) < period {
            Period::Full
        } else {
            Period::Quiet
        }
    }
}
