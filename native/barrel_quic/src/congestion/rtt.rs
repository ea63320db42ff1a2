//! Round trips of a path, for whoever looks at it.
//!
//! Each acknowledgement gives a sample; the mean deviation is that of RFC 9002 section
//! 5.3. quinn keeps the same figures to itself, and shows the smoothed one alone.

use std::time::{Duration, Instant};

/// What is known of the round trips of one path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Trips {
    /// The latest.
    pub latest: Duration,
    /// The shortest of all.
    pub shortest: Duration,
    /// The mean deviation from the smoothed one.
    pub variation: Duration,
    /// Bytes sent, and neither acknowledged nor lost.
    pub in_flight: u64,
}

impl Trips {
    /// Something sent then was acknowledged.
    pub(crate) fn acked(&mut self, now: Instant, sent: Instant, smoothed: Duration) {
        let took = now.saturating_duration_since(sent);
        let off = took.abs_diff(smoothed);
        if self.latest == Duration::ZERO {
            self.shortest = took;
            self.variation = took / 2;
        } else {
            self.shortest = self.shortest.min(took);
            self.variation = (self.variation * 3 + off) / 4;
        }
        self.latest = took;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortest_stays_and_the_variation_follows() {
        let (mut trips, began) = (Trips::default(), Instant::now());
        let ms = Duration::from_millis;
        for took in [40, 20, 20, 60] {
            trips.acked(began + ms(took), began, ms(20));
        }
        assert_eq!((trips.latest, trips.shortest), (ms(60), ms(20)));
        // 20, then 15 and 11.25, then (33.75 + 40) / 4
        assert_eq!(
            trips.variation,
            Duration::from_micros(18_437) + Duration::from_nanos(500)
        );
    }
}
