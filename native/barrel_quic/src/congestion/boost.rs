//! Adds to Cubic's window after a reduction that was too large, for the `patient` controller.
//!
//! Random loss can look like congestion, for example while a busy peer acknowledges late. Cubic
//! then needs many seconds to regain a large window, as it does after an outage. So while the path
//! shows neither delay nor much loss, a *search* enlarges the window quickly until it is congested.
//!
//! A search that finds little room has disturbed the other flows of a full path. Its gain is
//! returned, and each such search makes the next one wait longer.

use std::time::{Duration, Instant};

/// A round trip of a search adds the acknowledged bytes divided by this.
const GROWTH: u64 = 8;

/// A search is successful if it multiplies the window by this. One reduction of Cubic and the two
/// round trips until a full path shows together give a factor below 2.
const GAIN: u64 = 3;

/// The part of its window that Cubic gives up for a loss (RFC 9438, section 4.6).
const CUBIC_REDUCTION: f64 = 0.3;

/// The time between two searches. It is four times as long after each failure.
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(16);

/// What an acknowledgement shows about the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signal {
    /// The window limits the sender, and the path has room.
    Room,
    /// The window limits the sender, and the path shows some delay or loss. No search starts.
    Unclear,
    /// The window does not limit the sender, or slow start enlarges it.
    Enough,
    /// The path is congested.
    Full,
}

/// The start of a search.
#[derive(Clone, Copy)]
struct Search {
    window: u64,
    boost: u64,
}

/// The additional window of one path.
#[derive(Clone)]
pub(crate) struct Boost {
    bytes: u64,
    search: Option<Search>,
    /// The window at which a search last found the path full. Far below it no pause applies.
    full_window: u64,
    /// When a search last returned a gain that counts as a reduction.
    returned: Option<Instant>,
    next_search: Instant,
    pause: Duration,
}

impl Boost {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            bytes: 0,
            search: None,
            full_window: 0,
            returned: None,
            next_search: now,
            pause: MIN_PAUSE,
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Counts acknowledged bytes. `window` includes the boost.
    pub(crate) fn handle_ack(&mut self, now: Instant, bytes: u64, window: u64, signal: Signal) {
        match signal {
            Signal::Room => {
                self.start_search(now, window);
                self.grow(bytes);
            }
            Signal::Unclear => self.grow(bytes),
            Signal::Enough => self.search = None,
            Signal::Full => self.end_search(now, window),
        }
    }

    /// Shrinks the boost by the same factor as Cubic's window.
    pub(crate) fn handle_reduction(&mut self, before: u64, after: u64) {
        self.bytes = (self.bytes as f64 * after as f64 / before as f64) as u64;
    }

    /// Whether the window was already reduced for the loss of a packet that was sent at `sent`.
    pub(crate) fn has_answered(&self, sent: Instant) -> bool {
        self.returned.is_some_and(|returned| sent <= returned)
    }

    /// Ends a search, because the path is full.
    pub(crate) fn end_search(&mut self, now: Instant, window: u64) {
        let Some(start) = self.search.take() else {
            return;
        };
        if window / GAIN >= start.window {
            self.pause = MIN_PAUSE;
        } else {
            let gain = self.bytes.saturating_sub(start.boost);
            self.bytes -= gain;
            self.returned = (gain as f64 >= window as f64 * CUBIC_REDUCTION).then_some(now);
        }
        (self.full_window, self.next_search) = (window, now + self.pause);
        self.pause = MAX_PAUSE.min(4 * self.pause);
    }

    fn start_search(&mut self, now: Instant, window: u64) {
        if self.search.is_none() && (now >= self.next_search || window < self.full_window / GAIN) {
            let boost = self.bytes;
            self.search = Some(Search { window, boost });
        }
    }

    fn grow(&mut self, bytes: u64) {
        if self.search.is_some() {
            self.bytes += bytes / GROWTH;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CUBIC: u64 = 100_000;

    /// Acknowledges whole windows until the path of this capacity is full. Returns the largest window.
    fn search(boost: &mut Boost, now: Instant, cubic: u64, capacity: u64) -> u64 {
        let mut window = cubic + boost.bytes();
        for _ in 0..100 {
            if window < capacity {
                boost.handle_ack(now, window, window, Signal::Room);
                window = cubic + boost.bytes();
            }
        }
        boost.handle_ack(now, window, window, Signal::Full);
        window
    }

    #[test]
    fn a_large_gain_is_kept_and_shrinks_with_cubic() {
        let now = Instant::now();
        let mut boost = Boost::new(now);
        let gain = search(&mut boost, now, CUBIC, 10 * CUBIC) - CUBIC;
        assert!(gain >= 9 * CUBIC && boost.bytes() == gain, "{gain}");
        boost.handle_reduction(CUBIC, CUBIC / 2);
        assert_eq!(boost.bytes(), gain / 2);
    }

    #[test]
    fn a_small_gain_is_returned_and_the_pause_grows() {
        let mut now = Instant::now();
        let mut boost = Boost::new(now);
        for pause_ms in [250, 1000, 4000, 16_000, 16_000] {
            assert!(search(&mut boost, now, CUBIC, 2 * CUBIC) >= 2 * CUBIC);
            now += Duration::from_millis(pause_ms);
            let early = now - Duration::from_millis(1);
            assert_eq!(search(&mut boost, early, CUBIC, 2 * CUBIC), CUBIC);
        }
    }

    #[test]
    fn a_collapsed_window_does_not_wait_for_the_pause() {
        let now = Instant::now();
        let mut boost = Boost::new(now);
        search(&mut boost, now, CUBIC, 2 * CUBIC);
        assert!(search(&mut boost, now, CUBIC / 10, 2 * CUBIC) >= 2 * CUBIC);
    }

    #[test]
    fn a_sender_that_has_enough_keeps_its_gain_and_gets_no_more() {
        let now = Instant::now();
        let mut boost = Boost::new(now);
        for signal in [Signal::Room, Signal::Enough, Signal::Enough, Signal::Full] {
            boost.handle_ack(now, CUBIC, CUBIC, signal);
        }
        assert_eq!(boost.bytes(), CUBIC / GROWTH);
    }
}
