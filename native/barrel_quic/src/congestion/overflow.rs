//! Excuses the losses that the peer's own socket causes.
//!
//! An ordinary receive buffer holds two milliseconds of a gigabit, so it overflows whenever its reader
//! waits that long for a processor. The network is not congested then, and a long path would need many
//! seconds to regain its window. A peer that is simply too slow loses more, and still slows the link.

use std::time::{Duration, Instant};

/// A report holds for this time, which covers the next overflow. Its own may be detected earlier.
const REPORT_LIFETIME: Duration = Duration::from_secs(2);

/// The part of the packets that may be lost in the long run.
const TOLERANCE: f64 = 0.02;

/// The part of the window that may be lost at once.
const BURST: f64 = 0.5;

/// A shorter path regains its window sooner than the repeated packets are worth.
pub(super) const MIN_RTT: Duration = Duration::from_millis(5);

/// All sizes are in packets.
#[derive(Clone, Default)]
pub(super) struct Overflow {
    reported_at: Option<Instant>,
    /// The excused losses that later acknowledgements have not made up for.
    excused: f64,
}

impl Overflow {
    pub(super) fn handle_report(&mut self, now: Instant) {
        self.reported_at = Some(now);
    }

    pub(super) fn handle_ack(&mut self, packets: f64) {
        self.excused = (self.excused - packets * TOLERANCE).max(0.0);
    }

    /// Counts a loss if the peer's socket explains it, and returns whether it does.
    pub(super) fn try_excuse(&mut self, now: Instant, packets: f64, window: f64) -> bool {
        let is_reported = self
            .reported_at
            .is_some_and(|at| now < at + REPORT_LIFETIME);
        let is_excused = is_reported && self.excused + packets <= BURST * window;
        if is_excused {
            self.excused += packets;
        }
        is_excused
    }
}
