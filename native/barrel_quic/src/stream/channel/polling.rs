//! Decides whether a port keeps reading the socket after it has sent, instead of letting its
//! scheduler sleep.
//!
//! If the answer comes within a few tens of microseconds, sleeping and waking up take longer than the
//! wait. Processes run between the reads. Each miss doubles the number of sends after which the port
//! does not poll, so a slower peer or a loaded machine costs almost nothing.

use std::time::{Duration, Instant};

/// The most sends that are skipped after a miss.
const MAX_BACKOFF: u32 = 1024;

/// Reads before a miss. A busy scheduler makes one read between two timeslices, which wastes no time.
const MIN_READS: u32 = 8;

/// An answer that has come in time without polling counts as this many skipped sends. It does not end
/// the pause, because polling may have taken the processor from a peer on the same machine.
const PROMPT_ANSWER: u32 = 32;

/// The polling of one port.
#[derive(Default)]
pub struct Polling {
    limit: Duration,
    until: Option<Instant>,
    reads: u32,
    /// The time of the latest skipped send, until its answer.
    skipped_at: Option<Instant>,
    /// Sends to skip now, and after the next miss.
    skip: u32,
    backoff: u32,
}

impl Polling {
    /// A `limit` of zero never polls.
    pub fn new(limit: Duration) -> Self {
        Self {
            limit,
            ..Self::default()
        }
    }

    /// The port should read again.
    pub fn is_active(&self) -> bool {
        self.until.is_some()
    }

    /// Starts to poll, unless this send is skipped.
    pub fn handle_send(&mut self, now: Instant) {
        if self.skip > 0 {
            self.skip -= 1;
            self.skipped_at = Some(now);
        } else if !self.limit.is_zero() && !self.is_active() {
            (self.until, self.reads) = (Some(now + self.limit), 0);
        }
    }

    /// Shortens the pause after a miss, if the peer has become fast again.
    pub fn handle_delivery(&mut self, now: Instant) {
        if self
            .skipped_at
            .take()
            .is_some_and(|at| now < at + self.limit)
        {
            self.skip = self.skip.saturating_sub(PROMPT_ANSWER);
        }
    }

    /// Ends the polling if the answer has come, or the time is over.
    pub fn handle_read(&mut self, now: Instant, answered: bool) {
        self.reads += 1;
        match self.until {
            Some(until) if now > until && self.reads >= MIN_READS => {
                (self.until, self.skip) = (None, self.backoff);
                self.backoff = (2 * self.backoff).clamp(1, MAX_BACKOFF);
            }
            Some(_) if answered => (self.until, self.backoff) = (None, self.backoff * 7 / 8),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For how many of 10,000 sends the port polls, if the answer takes `answer_us`.
    fn polled(polling: &mut Polling, answer_us: u64) -> usize {
        let start = Instant::now();
        let polls = |_: &u32| {
            polling.handle_send(start);
            let mut us = 0;
            while polling.is_active() {
                us += 2;
                polling.handle_read(start + Duration::from_micros(us), us >= answer_us);
            }
            polling.handle_delivery(start + Duration::from_micros(answer_us));
            us > 0
        };
        (0..10_000).filter(polls).count()
    }

    #[test]
    fn a_port_polls_while_its_peer_answers_in_time() {
        let mut polling = Polling::new(Duration::from_micros(100));
        assert_eq!(polled(&mut polling, 30), 10_000);
        assert!(polled(&mut polling, 500) < 25);
        assert!(polled(&mut polling, 30) >= 10_000 - (MAX_BACKOFF / PROMPT_ANSWER) as usize);
    }

    #[test]
    fn a_limit_of_zero_never_polls() {
        assert_eq!(polled(&mut Polling::new(Duration::ZERO), 0), 0);
    }
}
