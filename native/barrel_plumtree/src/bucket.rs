// SPDX-License-Identifier: Apache-2.0

//! A token bucket for per-second rate limits.

use std::time::Duration;

/// Refills at `rate` tokens per second and holds at most `rate` tokens.
#[derive(Clone, Debug)]
pub(crate) struct TokenBucket {
    rate: u32,
    /// Tokens, in millionths so that rounding loses no refill.
    millionths: u64,
    refilled_at: Duration,
}

impl TokenBucket {
    /// Creates a full bucket.
    pub(crate) fn new(now: Duration, rate: u32) -> Self {
        Self {
            rate,
            millionths: u64::from(rate) * 1_000_000,
            refilled_at: now,
        }
    }

    /// Takes up to `wanted` tokens and returns the number taken.
    pub(crate) fn take_up_to(&mut self, now: Duration, wanted: usize) -> usize {
        self.refill(now);
        // At most `rate`, so it fits.
        let available = (self.millionths / 1_000_000) as usize;
        let taken = wanted.min(available);
        self.millionths -= taken as u64 * 1_000_000;
        taken
    }

    /// Takes `wanted` tokens, going into debt if necessary, so that one oversized item can pass.
    /// Returns `false` and takes nothing if the bucket is empty.
    pub(crate) fn take_or_owe(&mut self, now: Duration, wanted: usize) -> bool {
        self.refill(now);
        if self.millionths < 1_000_000 {
            return false;
        }
        let wanted = (wanted as u64).saturating_mul(1_000_000);
        if wanted <= self.millionths {
            self.millionths -= wanted;
        } else {
            // The debt is paid by delaying the next refill.
            let debt = (wanted - self.millionths) / u64::from(self.rate.max(1));
            self.millionths = 0;
            self.refilled_at = now.saturating_add(Duration::from_micros(debt));
        }
        true
    }

    fn refill(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.refilled_at).as_micros();
        if elapsed == 0 {
            return;
        }
        // The bucket is full after one second.
        let micros = elapsed.min(1_000_000) as u64;
        let full = u64::from(self.rate) * 1_000_000;
        self.millionths = (self.millionths + micros * u64::from(self.rate)).min(full);
        self.refilled_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn the_bucket_holds_one_second_of_tokens() {
        let mut bucket = TokenBucket::new(ms(0), 100);
        assert_eq!(bucket.take_up_to(ms(0), 70), 70);
        assert_eq!(bucket.take_up_to(ms(0), 70), 30);
        assert_eq!(bucket.take_up_to(ms(0), 70), 0);
        assert_eq!(bucket.take_up_to(ms(500), 70), 50);
        assert_eq!(bucket.take_up_to(ms(60_000), 200), 100);
    }

    #[test]
    fn small_steps_fill_as_much_as_a_large_one() {
        let mut bucket = TokenBucket::new(ms(0), 3);
        assert_eq!(bucket.take_up_to(ms(0), 3), 3);
        let taken: usize = (1..=1000).map(|n| bucket.take_up_to(ms(n), 1)).sum();
        assert_eq!(taken, 3);
    }

    #[test]
    fn an_oversized_item_passes_once_and_leaves_a_debt() {
        let mut bucket = TokenBucket::new(ms(0), 1000);
        assert!(bucket.take_or_owe(ms(0), 3000));
        assert!(!bucket.take_or_owe(ms(2000), 1));
        assert!(bucket.take_or_owe(ms(2001), 1));
    }

    #[test]
    fn a_zero_rate_admits_nothing() {
        let mut bucket = TokenBucket::new(ms(0), 0);
        assert_eq!(bucket.take_up_to(ms(1000), 1), 0);
        assert!(!bucket.take_or_owe(ms(2000), 1));
    }
}
