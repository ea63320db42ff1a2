//! Rate limit for log entries that unauthenticated peers can cause.
//!
//! Each kind of entry has a key. Within one window, each key is logged once and its repeats are
//! counted. All keys together are logged at most [`BUDGET`] times, so that a peer cannot fill the
//! disk by varying its name or address.
//!
//! The caller passes the time as a duration since any fixed start.

use std::collections::BTreeMap;
use std::time::Duration;

/// The target of an `info` event that is logged at Erlang's level `notice`, which `tracing` lacks.
pub const NOTICE: &str = "barrel_notice";

/// Maximum number of entries per window for all keys together: about one screen.
pub const BUDGET: u32 = 20;

/// Keys are truncated to this many bytes, enough for a name, an address and a reason.
const MAX_KEY: usize = 512;

/// Decides which reports are written.
#[derive(Debug)]
pub struct LogLimiter {
    window: Duration,
    capacity: usize,
    keys: BTreeMap<String, Entry>,
    /// The start of the current budget window. `spent` counts the entries since then.
    window_began: Option<Duration>,
    spent: u32,
    unreported: u64,
}

#[derive(Debug)]
struct Entry {
    reported: Duration,
    suppressed: u64,
}

impl LogLimiter {
    /// Remembers at most `capacity` keys, and at least one.
    pub fn new(window: Duration, capacity: usize) -> Self {
        let capacity = capacity.max(1);
        Self {
            window,
            capacity,
            keys: BTreeMap::new(),
            window_began: None,
            spent: 0,
            unreported: 0,
        }
    }

    /// Returns `None` to suppress the entry. Otherwise returns how many entries with this key
    /// were suppressed since the last one.
    #[must_use]
    pub fn admit(&mut self, now: Duration, key: &str) -> Option<u64> {
        let key = &key[..key.floor_char_boundary(MAX_KEY)];
        if let Some(entry) = self.keys.get_mut(key)
            && now.saturating_sub(entry.reported) < self.window
        {
            entry.suppressed += 1;
            return None;
        }
        if !self.spend(now) {
            match self.keys.get_mut(key) {
                Some(entry) => entry.suppressed += 1,
                None => self.unreported += 1,
            }
            return None;
        }
        let fresh = Entry {
            reported: now,
            suppressed: 0,
        };
        match self.keys.get_mut(key) {
            Some(entry) => Some(std::mem::replace(entry, fresh).suppressed),
            None => {
                self.make_room();
                self.keys.insert(key.to_owned(), fresh);
                Some(0)
            }
        }
    }

    /// Returns and resets the number of suppressed entries that [`Self::admit`] will never
    /// report: those of new keys over the budget, and those of evicted keys.
    pub fn take_unreported(&mut self) -> u64 {
        std::mem::take(&mut self.unreported)
    }

    fn spend(&mut self, now: Duration) -> bool {
        if self
            .window_began
            .is_none_or(|began| now.saturating_sub(began) >= self.window)
        {
            self.window_began = Some(now);
            self.spent = 0;
        }
        let left = self.spent < BUDGET;
        self.spent += u32::from(left);
        left
    }

    /// Forgets the key whose report is the oldest. The search is linear: it
    /// happens at most [`BUDGET`] times in a window.
    fn make_room(&mut self) {
        while self.keys.len() >= self.capacity {
            let oldest = self
                .keys
                .iter()
                .min_by_key(|(_, entry)| entry.reported)
                .map(|(key, _)| key.clone());
            let Some(entry) = oldest.and_then(|key| self.keys.remove(&key)) else {
                return;
            };
            self.unreported += entry.suppressed;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const WINDOW: Duration = Duration::from_secs(60);

    fn at(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    #[test]
    fn the_first_report_passes_and_repeats_are_counted_into_the_next() {
        let mut limiter = LogLimiter::new(WINDOW, 8);
        assert_eq!(limiter.admit(at(0), "a"), Some(0));
        assert_eq!(
            [limiter.admit(at(1), "a"), limiter.admit(at(59), "a")],
            [None, None]
        );
        assert_eq!(limiter.admit(at(60), "a"), Some(2));
        assert_eq!(limiter.admit(at(61), "a"), None);
        assert_eq!(limiter.admit(at(500), "a"), Some(1));
    }

    #[test]
    fn keys_do_not_hide_each_other() {
        let mut limiter = LogLimiter::new(WINDOW, 8);
        assert_eq!(
            [limiter.admit(at(0), "a"), limiter.admit(at(0), "b")],
            [Some(0), Some(0)]
        );
    }

    #[test]
    fn varied_keys_cannot_flood() {
        let mut limiter = LogLimiter::new(WINDOW, 1000);
        let admitted = (0..10_000)
            .filter(|n| limiter.admit(at(1), &n.to_string()).is_some())
            .count();
        assert_eq!(admitted, BUDGET as usize);
        assert_eq!(limiter.take_unreported(), 10_000 - u64::from(BUDGET));
        assert_eq!(limiter.take_unreported(), 0);
        assert_eq!(limiter.admit(at(61), "new"), Some(0));
    }

    #[test]
    fn a_known_key_beyond_the_budget_keeps_its_count() {
        let mut limiter = LogLimiter::new(WINDOW, 100);
        assert_eq!(limiter.admit(at(0), "a"), Some(0));
        for n in 0..BUDGET {
            assert_eq!(limiter.admit(at(60), &n.to_string()), Some(0));
        }
        assert_eq!(limiter.admit(at(61), "a"), None);
        assert_eq!(limiter.admit(at(120), "a"), Some(1));
    }

    #[test]
    fn the_oldest_key_is_forgotten_first_and_its_count_is_not_lost() {
        let mut limiter = LogLimiter::new(WINDOW, 2);
        assert_eq!(
            [limiter.admit(at(0), "a"), limiter.admit(at(0), "a")],
            [Some(0), None]
        );
        assert_eq!(
            [limiter.admit(at(1), "b"), limiter.admit(at(2), "c")],
            [Some(0), Some(0)]
        );
        assert_eq!(limiter.keys.len(), 2);
        assert_eq!(limiter.take_unreported(), 1);
        assert_eq!(
            [limiter.admit(at(3), "b"), limiter.admit(at(3), "a")],
            [None, Some(0)]
        );
    }

    #[test]
    fn a_clock_that_goes_back_suppresses_and_does_not_panic() {
        let mut limiter = LogLimiter::new(WINDOW, 2);
        assert_eq!(limiter.admit(at(100), "a"), Some(0));
        assert_eq!(limiter.admit(at(1), "a"), None);
    }

    proptest! {
        #[test]
        fn every_report_is_admitted_or_counted_once(
            steps in proptest::collection::vec((0u64..30, "[abcdé]{0,2}"), 0..300), capacity in 0usize..6,
        ) {
            let mut limiter = LogLimiter::new(WINDOW, capacity);
            let (mut now, mut admitted, mut counted) = (0, 0, 0);
            let total = steps.len() as u64;
            for (pause, key) in steps {
                now += pause;
                if let Some(suppressed) = limiter.admit(at(now), &key) {
                    admitted += 1;
                    counted += suppressed;
                }
                prop_assert!(limiter.keys.len() <= capacity.max(1));
            }
            let pending: u64 = limiter.keys.values().map(|entry| entry.suppressed).sum();
            prop_assert_eq!(admitted + counted + pending + limiter.take_unreported(), total);
        }

        #[test]
        fn any_key_is_taken(key in ".{0,700}") {
            let mut limiter = LogLimiter::new(WINDOW, 2);
            prop_assert_eq!([limiter.admit(at(0), &key), limiter.admit(at(0), &key)], [Some(0), None]);
        }
    }
}
