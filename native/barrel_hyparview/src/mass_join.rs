// SPDX-License-Identifier: Apache-2.0

//! Limits the requests of a joiner during a mass join.
//!
//! A contact refuses JOIN when many nodes join through it. Views then change constantly: most
//! requests are refused, most new neighbours are soon lost again, and each request costs a
//! handshake. So a refused joiner asks one candidate at a time, stops at [`MIN_NEIGHBORS`]
//! neighbours, and fills its view when the cluster has stopped growing.

use std::time::Duration;

/// With two neighbours a node stays connected when one of them evicts it.
const MIN_NEIGHBORS: usize = 2;

#[derive(Clone, Copy, Debug)]
pub(crate) struct MassJoin {
    quiet: Duration,
    until: Duration,
    /// Upper bound of `until`, so that constant growth cannot keep views small.
    latest: Duration,
}

impl MassJoin {
    /// Ends when the cluster has not grown for `quiet`, or after `longest`.
    pub(crate) fn new(now: Duration, quiet: Duration, longest: Duration) -> Self {
        let mut mass_join = Self {
            quiet,
            until: now,
            latest: now.saturating_add(longest),
        };
        mass_join.extend(now);
        mass_join
    }

    /// Restarts the quiet period because the cluster has grown.
    pub(crate) fn extend(&mut self, now: Duration) {
        self.until = now.saturating_add(self.quiet).min(self.latest);
    }

    pub(crate) fn until(self) -> Duration {
        self.until
    }

    /// The number of repair requests that a node with this many neighbours may have pending.
    pub(crate) fn max_requests(neighbors: usize) -> usize {
        usize::from(neighbors < MIN_NEIGHBORS)
    }
}
