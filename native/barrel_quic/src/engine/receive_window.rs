//! Sizes the receive window of a link by the bytes that it delivers in a round trip.
//!
//! Bytes that a slow reader has not taken wait in this window, and every later message waits
//! behind them. So it is only as large as the path needs.

use std::time::{Duration, Instant};

/// The smallest window: enough for full speed within a machine or a rack.
const FLOOR: u64 = 1 << 20;

/// Round trips of data that fit: one in flight, and the rest behind a packet that is lost twice.
const ROUND_TRIPS: f64 = 4.0;

/// The shortest time over which the rate is measured.
const MIN_PERIOD: Duration = Duration::from_millis(10);

/// The window of a link is at most this many times that of a stream.
const STREAM_WINDOWS: u64 = 4;

/// A stream that is not read for this time gets extra window, so that it does not block the others.
pub(super) const STALL: Duration = Duration::from_millis(50);

pub(super) struct ReceiveWindow {
    stream_window: u64,
    /// The size that quinn uses.
    size: u64,
    /// The size that the path needs.
    needed: u64,
    /// Credit that the peer still has from a larger window. It cannot be taken back.
    excess: u64,
    period_start: Instant,
    period_bytes: u64,
}

impl ReceiveWindow {
    pub(super) fn new(now: Instant, stream_window: u32) -> Self {
        Self {
            stream_window: stream_window.into(),
            size: 0,
            needed: FLOOR,
            excess: 0,
            period_start: now,
            period_bytes: 0,
        }
    }

    /// Counts bytes that were read. Returns the new size if it changes.
    pub(super) fn update(
        &mut self,
        now: Instant,
        rtt: Duration,
        read: u64,
        stalled: u64,
    ) -> Option<u64> {
        self.period_bytes += read;
        self.excess = self.excess.saturating_sub(read);
        let period = now.saturating_duration_since(self.period_start);
        if period >= rtt.max(MIN_PERIOD) {
            let measured = self.period_bytes as f64 * ROUND_TRIPS * rtt.div_duration_f64(period);
            self.needed = FLOOR.max(measured as u64).max(self.needed / 8 * 7);
            (self.period_start, self.period_bytes) = (now, 0);
        }
        let limit = STREAM_WINDOWS * self.stream_window - self.excess;
        let size = limit.min(self.needed + stalled * self.stream_window);
        if size == self.size || size < self.size && self.excess > 0 {
            return None;
        }
        self.excess += self.size.saturating_sub(size);
        self.size = size;
        Some(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const STREAM: u32 = 8 << 20;

    /// The size after a second at 100 MB/s.
    fn size_at(rtt: Duration) -> u64 {
        let start = Instant::now();
        let mut window = ReceiveWindow::new(start, STREAM);
        for ms in 1..=1000 {
            window.update(start + Duration::from_millis(ms), rtt, 100_000, 0);
        }
        window.size
    }

    #[test]
    fn the_window_grows_with_the_round_trip_up_to_its_limit() {
        assert_eq!(size_at(Duration::from_micros(100)), FLOOR);
        assert_eq!(size_at(Duration::from_millis(20)), 8_000_000);
        assert_eq!(size_at(Duration::from_millis(200)), 4 * u64::from(STREAM));
    }

    #[test]
    fn a_stalled_stream_leaves_room_for_the_others() {
        let now = Instant::now();
        let size = ReceiveWindow::new(now, STREAM).update(now, Duration::ZERO, 0, 1);
        assert_eq!(size, Some(u64::from(STREAM) + FLOOR));
    }

    proptest! {
        #[test]
        fn the_credit_of_the_peer_never_exceeds_the_limit(
            steps in prop::collection::vec((0..4_000_000u64, 0..6u64), 1..100),
        ) {
            let mut now = Instant::now();
            let mut window = ReceiveWindow::new(now, STREAM);
            for (read, stalled) in steps {
                now += MIN_PERIOD;
                window.update(now, MIN_PERIOD, read, stalled);
                prop_assert!(window.size >= FLOOR);
                prop_assert!(window.size + window.excess <= 4 * u64::from(STREAM));
            }
        }
    }
}
