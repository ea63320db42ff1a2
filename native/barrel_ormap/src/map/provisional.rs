// SPDX-License-Identifier: Apache-2.0

//! A persistent replica that runs before its settings are known.
//!
//! No single horizon is safe for it. With a short one it would forget removals early, and with a long
//! one it would rely on the confirmations of a [reset](super::reset) for too long. So it uses both.

use std::time::Duration;

use super::{Config, LwwMap};

/// Leaves a reset 30 s, which is many round trips.
const SHORT_HORIZON: Duration = Duration::from_secs(60);

/// Longer than a node runs.
const LONG_HORIZON: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

impl Config {
    /// The settings of a replica that collects no removal until [`LwwMap::configure`].
    #[must_use]
    pub fn provisional() -> Self {
        Self {
            horizon: SHORT_HORIZON,
            max_hold: Self::WEEK,
            persist: true,
            is_provisional: true,
            ..Self::default()
        }
    }

    /// How long this replica keeps a removal, and stays unsure.
    pub(super) fn retention(&self) -> Duration {
        if self.is_provisional {
            LONG_HORIZON
        } else {
            self.horizon
        }
    }
}

impl LwwMap {
    /// Gives a provisional replica its settings. The caller then [shows](LwwMap::show_at_start) the reachable
    /// writers, and reads all entries: values that become hidden are not reported as changes.
    pub fn configure(&mut self, config: Config) {
        debug_assert!(config.persist && config.audit_key == self.config.audit_key);
        self.removals
            .set_horizon(config.retention(), config.max_hold);
        self.absences.configure(&config);
        self.epoch.set_horizon(config.retention());
        self.ages.set_horizon(config.horizon);
        self.view = super::view::View::new(self.me().origin, &config);
        self.config = config;
        self.follow_absences();
    }
}
