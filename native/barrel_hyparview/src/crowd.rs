// SPDX-License-Identifier: Apache-2.0

//! The time in which a newcomer is one of many.
//!
//! A contact refuses JOIN when many nodes join through it. Views then change all the time: most requests
//! for a place are refused, and most places that are given are lost again. Each such request costs a
//! handshake. So a refused newcomer asks one candidate at a time, is content with [`ENOUGH`] neighbours,
//! and fills its view when the cluster has stopped growing.

use std::time::Duration;

/// With two neighbours a node stays connected when one of them evicts it.
const ENOUGH: usize = 2;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Crowd {
    quiet: Duration,
    until: Duration,
    /// A cluster that grows all the time must not keep views short.
    latest: Duration,
}

impl Crowd {
    /// Ends when no member has appeared for `quiet`, and after `longest` in any case.
    pub(crate) fn new(now: Duration, quiet: Duration, longest: Duration) -> Self {
        let mut crowd = Self {
            quiet,
            until: now,
            latest: now.saturating_add(longest),
        };
        crowd.extend(now);
        crowd
    }

    /// The cluster has grown.
    pub(crate) fn extend(&mut self, now: Duration) {
        self.until = now.saturating_add(self.quiet).min(self.latest);
    }

    pub(crate) fn until(self) -> Duration {
        self.until
    }

    /// How many requests for a place a node with this many neighbours may have open.
    pub(crate) fn max_requests(neighbors: usize) -> usize {
        usize::from(neighbors < ENOUGH)
    }
}
