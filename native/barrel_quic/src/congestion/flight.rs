//! Limits the bytes that a link has in flight to what its path holds.
//!
//! A congestion controller sends more until a queue overflows, and the buffer of a socket holds
//! megabytes. This limit grows while round trips stay short, and falls when they get longer.

use std::time::{Duration, Instant};

/// The smallest limit: enough for full speed within a machine or a rack. Below it the congestion
/// controller alone decides, so a link keeps its share of a slow line that others fill.
pub(crate) const FLOOR: u64 = 1 << 20;

/// Accepted time in queues is the round trip of the empty path divided by this.
const QUEUE_SHARE: u32 = 6;

/// The limit of one path.
#[derive(Clone)]
pub(crate) struct Flight {
    limit: u64,
    /// The shortest round trip seen.
    base: Duration,
    round_start: Instant,
    /// The packets acknowledged in this round: the sum of their round trips, their number and bytes.
    total: Duration,
    packets: u32,
    acked: u64,
}

impl Flight {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            limit: FLOOR,
            base: Duration::MAX,
            round_start: now,
            total: Duration::ZERO,
            packets: 0,
            acked: 0,
        }
    }

    pub(crate) fn limit(&self) -> u64 {
        self.limit
    }

    /// Counts an acknowledged packet. The first that was sent in the current round ends the round.
    pub(crate) fn handle_ack(&mut self, now: Instant, sent: Instant, bytes: u64) {
        let rtt = now.saturating_duration_since(sent);
        self.base = self.base.min(rtt);
        self.total += rtt;
        self.packets += 1;
        self.acked += bytes;
        if sent < self.round_start {
            return;
        }
        let target = self.base + self.base / QUEUE_SHARE;
        let factor =
            target.div_duration_f64((self.total / self.packets).max(Duration::from_micros(1)));
        // A limit that is not used must not grow.
        if factor < 1.0 || self.acked > self.limit / 4 * 3 {
            self.limit = FLOOR.max((self.limit as f64 * factor.max(0.875)) as u64);
        }
        (self.round_start, self.total, self.packets, self.acked) = (now, Duration::ZERO, 0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limit after 100 rounds on a line with an endless queue, for a sender of at most `offered`
    /// bytes a round.
    fn limit_on(rate: f64, base: Duration, offered: u64) -> u64 {
        let mut now = Instant::now();
        let mut flight = Flight::new(now);
        for round in 0..100 {
            let bytes = if round == 0 {
                1200
            } else {
                flight.limit().min(offered)
            };
            let sent = now;
            now += base.max(Duration::from_secs_f64(bytes as f64 / rate));
            flight.handle_ack(now, sent, bytes);
        }
        flight.limit()
    }

    #[test]
    fn a_long_path_is_filled_and_its_queue_stays_short() {
        let limit = limit_on(200e6, Duration::from_millis(20), u64::MAX);
        assert!((4_000_000..=5_000_000).contains(&limit), "{limit}");
    }

    #[test]
    fn the_limit_does_not_grow_on_a_short_path_or_while_it_is_unused() {
        assert_eq!(limit_on(1e9, Duration::from_micros(50), u64::MAX), FLOOR);
        assert_eq!(limit_on(200e6, Duration::from_millis(20), 10_000), FLOOR);
    }
}
