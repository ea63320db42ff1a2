//! Limits the time that the packets of a link wait in the queue of a slow line.
//!
//! Cubic sends more until the queue overflows. On a slow line that queue holds seconds of data. Every
//! call during a large transfer waits in it, and again for each retransmission. So when
//! round trips exceed a target, the window shrinks in proportion, as in LEDBAT (RFC 6817). The target
//! rises with the queue of other traffic, so that a flow without such a limit does not take the line.

use std::time::Duration;

use super::delay::Delay;

/// The accepted queueing delay; up to twice as much on a long path. It is far above the delays of
/// fast lines and busy machines, which are therefore not limited.
const ACCEPTED_DELAY: Duration = Duration::from_millis(100);

/// This link may queue this many times as much as other traffic, whose queue varies.
const SHARED_FACTOR: u32 = 4;

/// The smallest window, in datagrams: enough to detect a loss without a timer.
const MIN_DATAGRAMS: u64 = 4;

/// The limit of one path.
#[derive(Clone)]
pub(crate) struct Backlog {
    floor: u64,
    /// The largest window in bytes, while it is below that of the controller.
    limit: Option<u64>,
}

impl Backlog {
    pub(crate) fn new(mtu: u16) -> Self {
        Self {
            floor: MIN_DATAGRAMS * u64::from(mtu),
            limit: None,
        }
    }

    pub(crate) fn set_mtu(&mut self, mtu: u16) {
        self.floor = MIN_DATAGRAMS * u64::from(mtu);
    }

    /// The part of the controller's `window` that may be used.
    pub(crate) fn apply(&self, window: u64) -> u64 {
        self.limit
            .map_or(window, |limit| window.min(limit.max(self.floor)))
    }

    /// A packet was acknowledged. Over one round trip the limit moves by the factor between the target
    /// and that round trip.
    pub(crate) fn handle_ack(&mut self, rtt: Duration, target: Duration, bytes: u64, window: u64) {
        if rtt <= target && self.apply(window) == window {
            self.limit = None;
            return;
        }
        let scaled = (bytes as f64 * target.div_duration_f64(rtt)) as u64;
        let limit = self
            .apply(window)
            .saturating_add(scaled)
            .saturating_sub(bytes);
        self.limit = Some(limit);
    }
}

/// The longest accepted round trip.
pub(crate) fn target(delay: &Delay) -> Duration {
    let accepted = ACCEPTED_DELAY + delay.lowest().min(ACCEPTED_DELAY);
    (delay.lowest()).saturating_add(accepted + delay.shared() * (1 + SHARED_FACTOR))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MTU: u64 = 1200;
    const WINDOW: u64 = 256 << 10;
    const MS: Duration = Duration::from_millis(1);

    /// A line of 20 ms in virtual time, with a sender that always fills its window.
    struct Line {
        backlog: Backlog,
    }

    impl Line {
        fn new() -> Self {
            let backlog = Backlog::new(MTU as u16);
            Self { backlog }
        }

        /// Simulates round trips, and returns the window after them.
        fn run(&mut self, rounds: u32, delay: Duration, bytes_per_ms: u64) -> u64 {
            for _ in 0..rounds {
                let window = self.backlog.apply(WINDOW);
                let rtt = delay.max(Duration::from_millis(window / bytes_per_ms));
                for _ in 0..window / MTU {
                    self.backlog.handle_ack(rtt, 140 * MS, MTU, WINDOW);
                }
            }
            self.backlog.apply(WINDOW)
        }
    }

    #[test]
    fn a_line_of_one_megabit_gets_the_window_that_it_carries_in_the_target_time() {
        let window = Line::new().run(20, 20 * MS, 125);
        assert!((130..=150).contains(&(window / 125)), "{window}");
    }

    #[test]
    fn a_fast_line_is_not_limited_and_recovers_from_a_pause_of_the_peer() {
        let mut line = Line::new();
        assert_eq!(line.run(20, 20 * MS, 6250), WINDOW);
        assert!(line.run(1, 3000 * MS, 6250) < WINDOW);
        assert_eq!(line.run(2, 20 * MS, 6250), WINDOW);
    }

    #[test]
    fn a_queue_that_has_retired_is_not_filled_with_the_whole_window_again() {
        let mut line = Line::new();
        line.run(1, 9000 * MS, 125);
        let window = line.run(1, 20 * MS, 125);
        assert!(window / 125 <= 150, "{window}");
    }
}
