//! Decides how long the acknowledgement of delivered data waits.
//!
//! Small messages are usually answered, and their acknowledgement then travels with the answer.
//! Otherwise it costs their sender almost as much as a message does. quinn acknowledges every second
//! datagram, whatever its size. Here, as in TCP, it takes the data of two full ones.

use std::time::{Duration, Instant};

/// The longest wait: QUIC's `max_ack_delay`.
const MAX_DELAY: Duration = Duration::from_millis(25);

/// A datagram that arrives later than this ends the wait. So a steady flow needs no timer, and its
/// sender still sees the true round trip.
const GATHERING: Duration = Duration::from_millis(16);

/// Less than two datagrams of the size that every path carries, which fit the smallest window of
/// the default controller.
const MAX_BYTES: u64 = 2300;

/// For this time after a loss, every second datagram is acknowledged. With fewer acknowledgements
/// the sender would lose its window on a lossy path.
const AFTER_LOSS: Duration = Duration::from_secs(10);

/// About the headers of a datagram.
const OVERHEAD: u64 = 48;

/// The datagrams of one connection whose acknowledgement waits.
#[derive(Default)]
pub(super) struct DelayedAck {
    since: Option<Instant>,
    datagrams: u64,
    bytes: u64,
    lost_at: Option<Instant>,
}

impl DelayedAck {
    /// Adds datagrams that have delivered `bytes`. Returns whether all may wait until the
    /// [`deadline`](Self::deadline).
    pub(super) fn add(&mut self, now: Instant, datagrams: u64, bytes: u64) -> bool {
        let since = *self.since.get_or_insert(now);
        self.datagrams += datagrams;
        self.bytes += bytes + datagrams * OVERHEAD;
        let is_lossy = self.lost_at.is_some_and(|at| now < at + AFTER_LOSS);
        let has_room = self.bytes <= MAX_BYTES && now < since + GATHERING;
        self.datagrams == 1 || has_room && !is_lossy
    }

    pub(super) fn note_loss(&mut self, now: Instant) {
        self.lost_at = Some(now);
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.since.map(|since| since + MAX_DELAY)
    }

    /// quinn is free to send the acknowledgement.
    pub(super) fn clear(&mut self) {
        (self.since, self.datagrams, self.bytes) = (None, 0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many datagrams of a steady flow share an acknowledgement.
    fn datagrams_per_ack(period_ms: u64, bytes: u64) -> u64 {
        let (start, mut ack) = (Instant::now(), DelayedAck::default());
        let mut count = 1;
        while ack.add(
            start + Duration::from_millis((count - 1) * period_ms),
            1,
            bytes,
        ) {
            assert_eq!(ack.deadline(), Some(start + MAX_DELAY));
            count += 1;
        }
        count
    }

    #[test]
    fn every_second_full_datagram_is_acknowledged() {
        for bytes in [1150, 1400, 8850] {
            assert_eq!(datagrams_per_ack(0, bytes), 2);
        }
    }

    #[test]
    fn every_second_small_datagram_is_acknowledged_for_a_while_after_a_loss() {
        let (start, mut ack) = (Instant::now(), DelayedAck::default());
        ack.note_loss(start);
        for (now, may_wait) in [(start + AFTER_LOSS / 2, false), (start + AFTER_LOSS, true)] {
            ack.clear();
            assert!(ack.add(now, 1, 20));
            assert_eq!(ack.add(now, 1, 20), may_wait);
        }
    }

    #[test]
    fn small_datagrams_share_an_acknowledgement_up_to_a_size_and_a_time() {
        assert_eq!(datagrams_per_ack(0, 250), 8);
        assert_eq!(datagrams_per_ack(3, 20), 7);
        assert_eq!(datagrams_per_ack(20, 20), 2);
    }
}
