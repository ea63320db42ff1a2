// SPDX-License-Identifier: Apache-2.0

//! Estimates T1, the time to wait for an announced message before sending GRAFT.
//!
//! T1 is the larger of two estimates:
//!
//! - **Observed delay** between the first announcement of a message and its arrival: 1.5 times
//!   the 99th percentile of recent messages.
//! - **Longest detour** through the tree between the two ends of a lazy link. The observed delay
//!   says nothing about origins that have not sent yet. If an origin is near one end of the link,
//!   the other end gets the announcement immediately and the message by the detour. For any one
//!   message, the detour is at most the sum of both ends' hop counts, and both are known: the
//!   local count and the round in the announcement. Each hop counts as half a round trip.

use std::collections::VecDeque;
use std::time::Duration;

use crate::config::Config;

/// Number of delay samples kept, and messages per window of `hops`. A 99th percentile needs at
/// least 100 samples.
const WINDOW: usize = 128;

/// With fewer samples the 99th percentile is unreliable, and T1 gets a 50 % margin.
const RELIABLE_SAMPLES: usize = 100;

/// With fewer samples T1 is `t1_max`. Estimate: after this many messages, several neighbours have
/// announced their hop counts.
const MIN_SAMPLES: usize = 8;

#[derive(Clone, Debug)]
pub(crate) struct T1Estimator {
    /// Delay samples in microseconds, in order of arrival.
    order: VecDeque<u32>,
    /// The same samples, sorted.
    sorted: Vec<u32>,
    /// The longest detour in the current and in the previous window.
    hops: [u32; 2],
    /// Messages in the current window.
    seen: usize,
}

impl T1Estimator {
    pub(crate) fn new() -> Self {
        Self {
            order: VecDeque::new(),
            sorted: Vec::new(),
            hops: [0; 2],
            seen: 0,
        }
    }

    /// Records the delay between announcement and arrival of a message; zero if unannounced.
    pub(crate) fn record_delay(&mut self, delay: Duration) {
        let delay = u32::try_from(delay.as_micros()).unwrap_or(u32::MAX);
        if self.order.len() == WINDOW
            && let Some(oldest) = self.order.pop_front()
        {
            let at = self.sorted.partition_point(|&l| l < oldest);
            self.sorted.remove(at);
        }
        let at = self.sorted.partition_point(|&l| l < delay);
        self.sorted.insert(at, delay);
        self.order.push_back(delay);
        self.seen += 1;
        if self.seen == WINDOW {
            self.seen = 0;
            self.hops = [0, self.hops[0]];
        }
    }

    /// Records the hop counts of one message at this node and at a neighbour.
    pub(crate) fn record_hops(&mut self, own: u16, other: u16) {
        self.hops[0] = self.hops[0].max(u32::from(own) + u32::from(other));
    }

    /// Returns T1. `rtt` is the mean and the maximum round-trip time to the neighbours, if known.
    pub(crate) fn t1(&self, config: &Config, rtt: Option<(Duration, Duration)>) -> Duration {
        let Some((mean, longest)) = rtt.filter(|_| self.order.len() >= MIN_SAMPLES) else {
            return config.t1_max;
        };
        let delay = Duration::from_micros(u64::from(self.p99_delay())) * 3 / 2;
        let hops = self.hops[0].max(self.hops[1]);
        if hops == 0 && self.order.len() < RELIABLE_SAMPLES {
            // Nothing was announced yet, so the detour is unknown.
            return config.t1_max;
        }
        let detour = (mean / 2).saturating_mul(hops);
        let estimate = delay.max(detour);
        let margin = if self.order.len() < RELIABLE_SAMPLES {
            estimate / 2
        } else {
            Duration::ZERO
        };
        estimate
            .saturating_add(margin)
            .max(longest.saturating_mul(2))
            .max(config.t1_min)
            .min(config.t1_max)
    }

    fn p99_delay(&self) -> u32 {
        let at = (self.sorted.len() * 99).div_ceil(100);
        self.sorted.get(at.saturating_sub(1)).copied().unwrap_or(0)
    }

    /// Whether both sample lists have the same size, within the window, and `sorted` is sorted.
    pub(crate) fn is_consistent(&self) -> bool {
        self.order.len() == self.sorted.len()
            && self.order.len() <= WINDOW
            && self.sorted.is_sorted()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    const RTT: Option<(Duration, Duration)> = Some((ms(20), ms(40)));

    fn with_delay(delay: u64) -> T1Estimator {
        let mut estimator = T1Estimator::new();
        for _ in 0..RELIABLE_SAMPLES {
            estimator.record_delay(ms(delay));
        }
        estimator
    }

    #[test]
    fn t1_starts_at_the_maximum_and_has_a_margin_with_few_samples() {
        let config = Config::default();
        let mut estimator = T1Estimator::new();
        for count in 0..=RELIABLE_SAMPLES {
            let t1 = match count {
                0..MIN_SAMPLES => config.t1_max,
                MIN_SAMPLES..RELIABLE_SAMPLES => ms(225),
                _ => ms(150),
            };
            assert_eq!(estimator.t1(&config, RTT), t1, "{count}");
            assert_eq!(estimator.t1(&config, None), config.t1_max);
            estimator.record_delay(ms(100));
            estimator.record_hops(1, 1);
        }
    }

    #[test]
    fn t1_stays_at_the_maximum_until_a_detour_is_known() {
        let config = Config::default();
        let mut estimator = T1Estimator::new();
        (0..MIN_SAMPLES).for_each(|_| estimator.record_delay(Duration::ZERO));
        assert_eq!(estimator.t1(&config, RTT), config.t1_max);
        estimator.record_hops(6, 6);
        assert_eq!(estimator.t1(&config, RTT), ms(180));
    }

    #[test]
    fn t1_covers_the_longest_detour() {
        let mut estimator = with_delay(0);
        estimator.record_hops(9, 8);
        assert_eq!(estimator.t1(&Config::default(), RTT), ms(170));
    }

    #[test]
    fn t1_stays_within_its_bounds() {
        let config = Config::default();
        assert_eq!(with_delay(0).t1(&config, RTT), ms(80));
        assert_eq!(
            with_delay(0).t1(&config, Some((ms(1), ms(1)))),
            config.t1_min
        );
        assert_eq!(with_delay(5000).t1(&config, RTT), config.t1_max);
        let mut estimator = with_delay(0);
        estimator.record_hops(u16::MAX, u16::MAX);
        let far = Some((Duration::MAX, Duration::MAX));
        assert_eq!(estimator.t1(&config, far), config.t1_max);
    }

    #[test]
    fn old_samples_expire() {
        let mut estimator = with_delay(400);
        estimator.record_hops(50, 50);
        for _ in 0..2 * WINDOW {
            estimator.record_delay(ms(10));
            assert!(estimator.is_consistent());
        }
        assert_eq!(estimator.t1(&Config::default(), RTT), ms(80));
    }
}
