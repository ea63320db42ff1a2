//! Round-trip statistics of a path, for monitoring and for the choice of paths.
//!
//! Each acknowledgement gives a sample, and the mean deviation follows RFC 9002 section 5.3. quinn
//! computes the same values, but its statistics show only the smoothed round trip.

use std::time::{Duration, Instant};

/// Round-trip statistics of one path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RttStats {
    /// The latest sample.
    pub latest: Duration,
    /// The shortest sample.
    pub shortest: Duration,
    /// The mean deviation from the smoothed round trip.
    pub variation: Duration,
    /// Bytes sent, and neither acknowledged nor lost.
    pub in_flight: u64,
}

impl RttStats {
    /// Records the acknowledgement of a packet that was sent at `sent`.
    pub(crate) fn handle_ack(&mut self, now: Instant, sent: Instant, smoothed: Duration) {
        let sample = now.saturating_duration_since(sent);
        let deviation = sample.abs_diff(smoothed);
        if self.latest == Duration::ZERO {
            self.shortest = sample;
            self.variation = sample / 2;
        } else {
            self.shortest = self.shortest.min(sample);
            self.variation = (self.variation * 3 + deviation) / 4;
        }
        self.latest = sample;
    }
}

/// The sample that has moved quinn's smoothed round trip from `before` to `after`. Unlike a sample of
/// [`RttStats`], it lacks the time for which the peer has delayed its acknowledgement.
pub(crate) fn adjusted_sample(before: Duration, after: Duration) -> Duration {
    (8 * after).saturating_sub(7 * before)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortest_stays_and_the_variation_follows() {
        let (mut stats, began) = (RttStats::default(), Instant::now());
        let ms = Duration::from_millis;
        for sample in [40, 20, 20, 60] {
            stats.handle_ack(began + ms(sample), began, ms(20));
        }
        assert_eq!((stats.latest, stats.shortest), (ms(60), ms(20)));
        // 20, then 15 and 11.25, then (33.75 + 40) / 4
        assert_eq!(
            stats.variation,
            Duration::from_micros(18_437) + Duration::from_nanos(500)
        );
    }
}
