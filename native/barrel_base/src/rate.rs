// SPDX-License-Identifier: Apache-2.0

//! A rate limiter that allows a burst, and then events at a steady rate.
//!
//! It is a token bucket whose only state is the time from which it holds a token. The caller passes
//! the [`Rate`] with each call, because some rates follow the size of the cluster. A smaller burst
//! then cuts only the tokens that exceed it.

use std::time::Duration;

const SECOND_NS: i128 = 1_000_000_000;

/// How many events are allowed.
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    /// Events in each `period_ns`. 0 allows no event.
    events: i128,
    /// 0 allows all events.
    period_ns: i128,
    /// How far the events may run ahead of the steady rate.
    ahead_ns: i128,
}

impl Rate {
    /// One event per `period`, and `burst` at once.
    pub fn every(period: Duration, burst: u32) -> Self {
        Self {
            events: burst.min(1).into(),
            ..Self::with_lead(period, period.saturating_mul(burst.saturating_sub(1)))
        }
    }

    /// One event per `period`. Events may run ahead of that rate by the time `lead`.
    pub fn with_lead(period: Duration, lead: Duration) -> Self {
        Self {
            events: 1,
            period_ns: nanos(period),
            ahead_ns: nanos(lead),
        }
    }

    /// `events` per second, and `burst` at once.
    pub fn per_second(events: u32, burst: u32) -> Self {
        let ahead_ns = u64::from(burst.saturating_sub(1)) * 1_000_000_000;
        Self {
            events: if burst == 0 { 0 } else { events.into() },
            period_ns: SECOND_NS,
            ahead_ns: ahead_ns.div_ceil(events.max(1).into()).into(),
        }
    }
}

/// The state of one limit. It starts with the whole burst. Of two limiters with one rate, the
/// greater has less left.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RateLimiter {
    /// The time from which one more event is allowed. It may precede the start of the clock.
    next_ns: i128,
}

impl Default for RateLimiter {
    fn default() -> Self {
        Self { next_ns: i128::MIN }
    }
}

impl RateLimiter {
    /// Whether one more event is allowed.
    pub fn allows(&self, now: Duration, rate: Rate) -> bool {
        rate.events > 0 && self.next_ns <= nanos(now)
    }

    /// Whether the whole burst is allowed, so that a new limiter can replace this one.
    pub fn is_idle(&self, now: Duration, rate: Rate) -> bool {
        self.next_ns <= nanos(now) - rate.ahead_ns
    }

    /// Records `count` events, allowed or not. An excess delays later events.
    pub fn take(&mut self, now: Duration, rate: Rate, count: usize) {
        let cost_ns = rate.period_ns.saturating_mul(count as i128) / rate.events.max(1);
        self.next_ns = self.start_ns(now, rate).saturating_add(cost_ns);
    }

    /// Records one event if it is allowed, and returns whether it was.
    pub fn try_take(&mut self, now: Duration, rate: Rate) -> bool {
        self.take_or_owe(now, rate, 1)
    }

    /// Records `count` events if at least one is allowed, so that an item larger than the burst can
    /// pass. Returns whether they were recorded.
    pub fn take_or_owe(&mut self, now: Duration, rate: Rate, count: usize) -> bool {
        let allows = self.allows(now, rate);
        if allows {
            self.take(now, rate, count);
        }
        allows
    }

    /// Records as many of `wanted` events as are allowed, and returns their number.
    pub fn take_up_to(&mut self, now: Duration, rate: Rate, wanted: usize) -> usize {
        if !self.allows(now, rate) {
            return 0;
        }
        let saved_ns = nanos(now) - self.start_ns(now, rate);
        let further = (saved_ns * rate.events).checked_div(rate.period_ns);
        let allowed = further.and_then(|further| usize::try_from(further + 1).ok());
        let taken = wanted.min(allowed.unwrap_or(usize::MAX));
        self.take(now, rate, taken);
        taken
    }

    /// `next_ns`, without the idle time that exceeds the burst.
    fn start_ns(&self, now: Duration, rate: Rate) -> i128 {
        self.next_ns.max(nanos(now) - rate.ahead_ns)
    }
}

/// A `Duration` has less than 2^94 nanoseconds.
fn nanos(time: Duration) -> i128 {
    time.as_nanos() as i128
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn the_limiter_saves_no_more_than_its_burst() {
        let (mut limiter, rate) = (RateLimiter::default(), Rate::per_second(100, 100));
        assert_eq!(limiter.take_up_to(ms(0), rate, 70), 70);
        assert_eq!(limiter.take_up_to(ms(0), rate, 70), 30);
        assert_eq!(limiter.take_up_to(ms(0), rate, 70), 0);
        assert_eq!(limiter.take_up_to(ms(500), rate, 70), 50);
        assert!(!limiter.is_idle(ms(1499), rate) && limiter.is_idle(ms(1500), rate));
        assert_eq!(limiter.take_up_to(ms(60_000), rate, 200), 100);
    }

    #[test]
    fn small_steps_fill_as_much_as_a_large_one() {
        let (mut limiter, rate) = (RateLimiter::default(), Rate::per_second(3, 3));
        assert_eq!(limiter.take_up_to(ms(0), rate, 3), 3);
        let taken: usize = (1..=1000).map(|n| limiter.take_up_to(ms(n), rate, 1)).sum();
        assert_eq!(taken, 3);
    }

    #[test]
    fn an_oversized_item_passes_once_and_leaves_a_debt() {
        let (mut limiter, rate) = (RateLimiter::default(), Rate::per_second(1000, 1000));
        assert!(limiter.take_or_owe(ms(0), rate, 3000));
        assert!(!limiter.take_or_owe(ms(2000), rate, 1));
        assert!(limiter.take_or_owe(ms(2001), rate, 1));
    }

    #[test]
    fn a_zero_rate_admits_nothing() {
        for rate in [Rate::per_second(0, 0), Rate::every(ms(1), 0)] {
            let mut limiter = RateLimiter::default();
            assert_eq!(limiter.take_up_to(ms(1000), rate, 1), 0);
            assert!(!limiter.take_or_owe(ms(2000), rate, 1));
        }
    }

    #[test]
    fn a_zero_period_admits_everything() {
        let (mut limiter, rate) = (RateLimiter::default(), Rate::every(ms(0), 1));
        assert_eq!(limiter.take_up_to(ms(0), rate, usize::MAX), usize::MAX);
        assert!(limiter.try_take(ms(0), rate));
    }

    /// The burst for claims shrinks by two with each member that leaves.
    #[test]
    fn a_shrinking_burst_cuts_only_the_tokens_that_exceed_it() {
        let mut limiter = RateLimiter::default();
        for members in (1..=1000).rev() {
            assert!(limiter.try_take(ms(0), Rate::per_second(64, 2 * members)));
        }
        assert_eq!(limiter.take_up_to(ms(0), Rate::per_second(64, 9), 9), 1);
    }
}
