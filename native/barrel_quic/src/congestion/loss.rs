//! Decides whether a packet loss means congestion, for the `patient` controller.
//!
//! Cubic (RFC 9438) cuts its rate at each loss. It is therefore very slow on a path that loses 1% of
//! its packets for other reasons, such as radio or a bad cable. But a queue delays packets before it
//! overflows. So a loss counts as congestion only in two cases:
//!
//! * The packets of the latest round trip were delayed (as in TCP Veno, Fu and Liew 2003).
//! * The loss rate is too high to be random (as in BBR version 2). This bounds the loss on lines
//!   whose queue is too short to measure.
//!
//! On a path with an ordinary queue, the result behaves and shares bandwidth like Cubic.

use std::time::{Duration, Instant};

/// A delay indicates a queue if it exceeds both a quarter of the round trip and this time, which
/// scheduling and delayed acknowledgements can cause.
const MIN_QUEUE_DELAY: Duration = Duration::from_millis(5);

/// Losing more than one in this many bytes means congestion.
const TOLERATED_LOSS: u64 = 20;

/// Up to this many lost packets are too few to estimate a loss rate.
const MIN_LOST: u64 = 3;

/// The byte counts are halved when they exceed both this many packets and two windows.
const MIN_HISTORY: u64 = 200;

/// The recent delay and loss of one path.
#[derive(Clone)]
pub(crate) struct LossClassifier {
    mtu: u64,
    /// The shortest round trip seen.
    base: Duration,
    /// The shortest round trips of the current round and of the previous one.
    shortest: [Duration; 2],
    round: Option<Instant>,
    /// Bytes recently acknowledged and lost.
    acked: u64,
    lost: u64,
}

impl LossClassifier {
    pub(crate) fn new(mtu: u16) -> Self {
        Self {
            mtu: u64::from(mtu),
            base: Duration::MAX,
            shortest: [Duration::MAX; 2],
            round: None,
            acked: 0,
            lost: 0,
        }
    }

    /// The datagram size has changed.
    pub(crate) fn set_mtu(&mut self, mtu: u16) {
        self.mtu = u64::from(mtu);
    }

    /// Records the acknowledgement of `bytes` that were sent at `sent`.
    pub(crate) fn handle_ack(&mut self, now: Instant, sent: Instant, bytes: u64, window: u64) {
        // The first acknowledged packet that was sent in the current round starts the next one.
        if self.round.is_none_or(|began| sent >= began) {
            self.round = Some(now);
            self.shortest = [Duration::MAX, self.shortest[0]];
        }
        let rtt = now.saturating_duration_since(sent);
        self.shortest[0] = self.shortest[0].min(rtt);
        self.base = self.base.min(rtt);
        self.remember(bytes, 0, window);
    }

    /// Records a loss, and returns whether it means congestion.
    pub(crate) fn handle_loss(&mut self, bytes: u64, window: u64) -> bool {
        self.remember(0, bytes, window);
        self.is_congested()
    }

    pub(crate) fn is_congested(&self) -> bool {
        self.queue_delay() > self.delay_limit() || self.loses_more_than_one_in(TOLERATED_LOSS)
    }

    /// Whether delay and loss are below half of what means congestion.
    pub(crate) fn has_room(&self) -> bool {
        self.queue_delay() <= self.delay_limit() / 2
            && !self.loses_more_than_one_in(2 * TOLERATED_LOSS)
    }

    fn remember(&mut self, acked: u64, lost: u64, window: u64) {
        self.acked += acked;
        self.lost += lost;
        if self.acked + self.lost > (MIN_HISTORY * self.mtu).max(2 * window) {
            self.acked /= 2;
            self.lost /= 2;
        }
    }

    /// The shortest time that a recent packet has spent in queues.
    fn queue_delay(&self) -> Duration {
        self.shortest[0]
            .min(self.shortest[1])
            .saturating_sub(self.base)
    }

    fn delay_limit(&self) -> Duration {
        MIN_QUEUE_DELAY.max(self.base / 4)
    }

    fn loses_more_than_one_in(&self, bytes: u64) -> bool {
        self.lost > MIN_LOST * self.mtu && self.lost * bytes > self.acked + self.lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MTU: u64 = 1200;
    const BASE: Duration = Duration::from_millis(20);

    /// A path in virtual time.
    struct Path {
        classifier: LossClassifier,
        now: Instant,
    }

    impl Path {
        fn new() -> Self {
            let mut path = Self {
                classifier: LossClassifier::new(MTU as u16),
                now: Instant::now(),
            };
            path.is_congested(100, 0, BASE);
            path
        }

        /// Simulates a round trip in which the last `handle_loss` packets are lost. Returns whether that counts
        /// as congestion.
        fn is_congested(&mut self, packets: u64, lost: u64, rtt: Duration) -> bool {
            let (sent, window) = (self.now, packets * MTU);
            self.now += rtt;
            for _ in lost..packets {
                self.classifier.handle_ack(self.now, sent, MTU, window);
            }
            self.now += Duration::from_micros(1);
            lost > 0 && self.classifier.handle_loss(lost * MTU, window)
        }
    }

    #[test]
    fn a_loss_without_a_queue_is_not_congestion() {
        let mut path = Path::new();
        assert!((0..100).all(|_| !path.is_congested(100, 1, BASE)));
    }

    #[test]
    fn a_loss_with_a_queue_is_congestion() {
        let mut path = Path::new();
        path.is_congested(100, 0, 2 * BASE);
        assert!(path.is_congested(100, 1, 2 * BASE));
    }

    #[test]
    fn a_queue_that_is_gone_is_forgotten() {
        let mut path = Path::new();
        path.is_congested(100, 0, 2 * BASE);
        path.is_congested(100, 0, BASE);
        assert!(!path.is_congested(100, 1, BASE));
    }

    #[test]
    fn heavy_loss_is_congestion_without_a_queue() {
        assert!(Path::new().is_congested(100, 40, BASE));
    }

    #[test]
    fn old_losses_are_forgotten() {
        let mut path = Path::new();
        path.is_congested(100, 40, BASE);
        for _ in 0..30 {
            path.is_congested(100, 0, BASE);
        }
        assert!(!path.is_congested(100, 1, BASE));
    }

    #[test]
    fn a_few_early_losses_are_not_congestion() {
        let mut classifier = LossClassifier::new(MTU as u16);
        assert!(!classifier.handle_loss(MIN_LOST * MTU, 10 * MTU));
        assert!(classifier.handle_loss(MTU, 10 * MTU));
    }
}
