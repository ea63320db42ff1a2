// SPDX-License-Identifier: Apache-2.0

//! Stretches the interval of routine work while nothing changes.

use std::time::Duration;

/// The time of the last change, from which the interval of routine work follows.
///
/// The interval is half of the time since the change, within a period and a multiple of it. With
/// a period of 10 s, the work runs 10, 20, 30, 45, 68, 101 and 152 s after the change.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pace {
    changed_at: Duration,
}

impl Pace {
    /// Restores the quick pace. The caller also brings forward work that it has scheduled.
    pub fn restart(&mut self, now: Duration) {
        self.changed_at = now;
    }

    /// The time until the next run: at least `period`, and at most `slowdown` times that.
    #[must_use]
    pub fn interval(&self, now: Duration, period: Duration, slowdown: u32) -> Duration {
        let quiet = now.saturating_sub(self.changed_at);
        (quiet / 2).min(period.saturating_mul(slowdown)).max(period)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interval(pace: Pace, now: u64, slowdown: u32) -> u64 {
        let (now, period) = (Duration::from_secs(now), Duration::from_secs(10));
        pace.interval(now, period, slowdown).as_secs()
    }

    #[test]
    fn the_interval_grows_to_its_limit_and_a_change_restores_the_period() {
        let mut pace = Pace::default();
        let intervals = [0, 20, 30, 100, 3_600].map(|now| interval(pace, now, 16));
        assert_eq!(intervals, [10, 10, 15, 50, 160]);
        pace.restart(Duration::from_secs(3_600));
        assert_eq!(interval(pace, 3_610, 16), 10);
    }

    #[test]
    fn a_slowdown_of_one_keeps_the_period() {
        assert_eq!(interval(Pace::default(), 3_600, 1), 10);
    }
}
