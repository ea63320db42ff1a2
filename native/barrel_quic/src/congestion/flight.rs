//! Limits the bytes that a link has in flight to what its path holds.
//!
//! A congestion controller sends more until a queue overflows, and the buffer of a socket holds
//! megabytes. This limit grows while round trips stay short, and falls when they get longer. A queue
//! delays every packet. A pause of either machine delays only some, and does not lower the limit.

use std::time::Duration;

use super::delay::Delay;

/// The smallest limit: enough for full speed within a machine or a rack. Below it the congestion
/// controller alone decides, so a link keeps its share of a slow line that others fill.
pub(crate) const FLOOR: u64 = 1 << 20;

/// Accepted time in queues is the base divided by this. Beside a queue of other traffic it is up to
/// one round trip of the empty path longer, so that a link keeps a share of a fast line.
const QUEUE_SHARE: u32 = 6;

/// The limit of one path.
#[derive(Clone)]
pub(crate) struct Flight {
    limit: u64,
    round: Round,
}

/// The packets that were acknowledged in one round.
#[derive(Clone, Default)]
struct Round {
    /// The sum of their round trips.
    total: Duration,
    packets: u32,
    bytes: u64,
    /// One of them has waited for at most half of the accepted time.
    has_prompt_packet: bool,
}

impl Flight {
    pub(crate) fn new() -> Self {
        Self {
            limit: FLOOR,
            round: Round::default(),
        }
    }

    pub(crate) fn limit(&self) -> u64 {
        self.limit
    }

    /// Counts an acknowledged packet. One that starts a round is the last of the previous one.
    pub(crate) fn handle_ack(
        &mut self,
        rtt: Duration,
        bytes: u64,
        is_new_round: bool,
        delay: &Delay,
    ) {
        let base = delay.base();
        let accepted = base / QUEUE_SHARE + delay.added().min(delay.lowest());
        self.round.total += rtt;
        self.round.packets += 1;
        self.round.bytes += bytes;
        self.round.has_prompt_packet |= rtt <= base + accepted / 2;
        if !is_new_round {
            return;
        }
        let round = std::mem::take(&mut self.round);
        let mean = (round.total / round.packets).max(Duration::from_micros(1));
        let factor = (base + accepted).div_duration_f64(mean);
        let applies = if factor < 1.0 {
            !round.has_prompt_packet
        } else {
            // A limit that is not used must not grow.
            round.bytes > self.limit / 4 * 3
        };
        if applies {
            self.limit = FLOOR.max((self.limit as f64 * factor.max(0.875)) as u64);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    fn ack((flight, delay): &mut (Flight, Delay), now: Instant, sent: Instant, bytes: u64) {
        let is_new_round = delay.handle_ack(now, sent);
        delay.handle_load(sent);
        flight.handle_ack(now - sent, bytes, is_new_round, delay);
    }

    /// The limit after 100 rounds on a line with an endless queue, for a sender of at most `offered`
    /// bytes a round.
    fn limit_on(rate: f64, base: Duration, offered: u64) -> u64 {
        let mut now = Instant::now();
        let mut path = (Flight::new(), Delay::new(now));
        for round in 0..100 {
            let bytes = if round == 0 {
                1200
            } else {
                path.0.limit().min(offered)
            };
            let sent = now;
            now += base.max(Duration::from_secs_f64(bytes as f64 / rate));
            ack(&mut path, now, sent, bytes);
        }
        path.0.limit()
    }

    #[test]
    fn a_long_path_is_filled_and_its_queue_stays_short() {
        let limit = limit_on(200e6, Duration::from_millis(20), u64::MAX);
        assert!((4_000_000..=5_000_000).contains(&limit), "{limit}");
    }

    #[test]
    fn pauses_that_delay_some_packets_do_not_keep_the_limit_low() {
        let ms = Duration::from_millis;
        let mut now = Instant::now();
        let mut path = (Flight::new(), Delay::new(now));
        for round in 0..30 {
            let (sent, half) = (now, path.0.limit() / 2);
            let pause = ms(if round % 3 == 0 { 0 } else { 15 });
            ack(&mut path, sent + ms(19), sent - ms(1), half);
            now += ms(20) + pause;
            ack(&mut path, now, sent, half);
        }
        assert!(path.0.limit() > 4 * FLOOR, "{}", path.0.limit());
    }

    #[test]
    fn the_limit_does_not_grow_on_a_short_path_or_while_it_is_unused() {
        assert_eq!(limit_on(1e9, Duration::from_micros(50), u64::MAX), FLOOR);
        assert_eq!(limit_on(200e6, Duration::from_millis(20), 10_000), FLOOR);
    }
}
