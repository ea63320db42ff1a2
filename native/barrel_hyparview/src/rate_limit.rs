// SPDX-License-Identifier: Apache-2.0

//! A bounded table of rate limiters.

use std::collections::BTreeMap;
use std::time::Duration;

use barrel_base::{Rate, RateLimiter};

/// Maximum number of limiters in one table. An attacker needs an accepted identity for each.
const MAX_LIMITERS: usize = 256;

/// Idle limiters are removed each time the table has grown by this many, so that a large number
/// of correct peers takes no memory.
const CLEANUP_STEP: usize = 32;

/// A limiter for each key.
#[derive(Clone, Debug)]
pub(crate) struct RateLimiters<K> {
    limiters: BTreeMap<K, RateLimiter>,
    /// The table size at which idle limiters are next removed.
    cleanup_at: usize,
}

impl<K: Copy + Ord> RateLimiters<K> {
    pub(crate) fn new() -> Self {
        Self {
            limiters: BTreeMap::new(),
            cleanup_at: CLEANUP_STEP,
        }
    }

    /// Records an event if it is allowed, and returns whether it was.
    pub(crate) fn try_take(&mut self, now: Duration, key: K, limit: (u32, Duration)) -> bool {
        let rate = Rate::every(limit.1, limit.0);
        if self.limiters.len() >= self.cleanup_at && !self.limiters.contains_key(&key) {
            self.make_room(now, rate);
        }
        self.limiters.entry(key).or_default().try_take(now, rate)
    }

    /// Removes idle limiters. If the table is still full, removes the one with the least debt.
    fn make_room(&mut self, now: Duration, rate: Rate) {
        self.limiters
            .retain(|_, limiter| !limiter.is_idle(now, rate));
        if self.limiters.len() >= MAX_LIMITERS {
            let least = self.limiters.iter().min_by_key(|(_, limiter)| **limiter);
            let least = least.map(|(key, _)| *key);
            least.and_then(|key| self.limiters.remove(&key));
        }
        self.cleanup_at = (self.limiters.len() + CLEANUP_STEP).min(MAX_LIMITERS);
    }

    pub(crate) fn check(&self) -> Result<(), &'static str> {
        if self.limiters.len() > MAX_LIMITERS {
            return Err("there are more rate limiters than allowed");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: (u32, Duration) = (3, Duration::from_secs(1));

    #[test]
    fn after_a_burst_one_event_is_allowed_per_period() {
        let mut limiters = RateLimiters::new();
        let at = Duration::from_secs(10);
        let taken = (0..9).filter(|_| limiters.try_take(at, 'a', LIMIT)).count();
        assert_eq!(taken, 3);
        assert!(limiters.try_take(at + LIMIT.1, 'a', LIMIT));
        assert!(!limiters.try_take(at + LIMIT.1, 'a', LIMIT));
    }

    #[test]
    fn many_keys_do_not_evict_the_limiter_with_the_most_debt() {
        let mut limiters = RateLimiters::new();
        let now = Duration::from_secs(10);
        while limiters.try_take(now, 0, LIMIT) {}
        (1..10_000).for_each(|key| assert!(limiters.try_take(now, key, LIMIT)));
        assert!(!limiters.try_take(now, 0, LIMIT));
        assert_eq!(limiters.check(), Ok(()));
    }
}
