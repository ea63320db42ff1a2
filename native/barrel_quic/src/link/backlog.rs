//! The connection attempts that have passed the [gate](super::gate), and wait for their handshake.
//!
//! A node with little processor time cannot answer a burst of attempts before their initiators give
//! up, and would then work only for peers that have left. So it takes one attempt at a time, and keeps
//! the others alive with the cheap answer that QUIC has:
//!
//! 1. An attempt that would wait for long gets a Retry. Its initiator repeats it with the token.
//! 2. After [`RESTART_AFTER`] the initiator begins a new connection, which gets a Retry too.
//! 3. The attempt of that connection takes the place of the former one.
//!
//! quinn limits the number of attempts to [`MAX_HANDSHAKES`](crate::config::MAX_HANDSHAKES).

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use crate::engine::RESTART_AFTER;

/// The wait after which an attempt is answered with a Retry. A quarter of the default time of an attempt.
const LONG_WAIT: Duration = Duration::from_secs(1);

/// The attempts in the order of their handshakes.
pub(crate) struct Backlog<T> {
    waiting: VecDeque<Waiting<T>>,
}

struct Waiting<T> {
    attempt: T,
    from: SocketAddr,
    is_validated: bool,
    since: Duration,
}

/// What to do with an attempt.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Turn<T> {
    Accept(T),
    Retry(T),
    /// Its initiator has given this connection up.
    Ignore(T),
}

impl<T> Backlog<T> {
    pub(crate) fn new() -> Self {
        Self {
            waiting: VecDeque::new(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Whether a new attempt would wait for long.
    pub(crate) fn is_slow(&self, now: Duration) -> bool {
        self.waiting.iter().any(|one| now >= one.since + LONG_WAIT)
    }

    /// Adds an attempt. Returns the former one of its initiator, which must be ignored.
    pub(crate) fn push(
        &mut self,
        now: Duration,
        attempt: T,
        from: SocketAddr,
        is_validated: bool,
    ) -> Option<T> {
        let new = Waiting {
            attempt,
            from,
            is_validated,
            since: now,
        };
        // A younger attempt belongs to another dial from the same socket.
        let is_former = |one: &&mut Waiting<T>| {
            is_validated && one.from == from && now >= one.since + RESTART_AFTER / 2
        };
        match self.waiting.iter_mut().find(is_former) {
            Some(former) => Some(std::mem::replace(former, new).attempt),
            None => {
                self.waiting.push_back(new);
                None
            }
        }
    }

    /// Returns the next attempt. Those that need a Retry come first.
    pub(crate) fn pop(&mut self, now: Duration) -> Option<Turn<T>> {
        let needs_retry = |one: &Waiting<T>| !one.is_validated && now >= one.since + LONG_WAIT;
        if let Some(index) = self.waiting.iter().position(needs_retry) {
            return Some(Turn::Retry(self.waiting.remove(index)?.attempt));
        }
        let first = self.waiting.pop_front()?;
        if now >= first.since + RESTART_AFTER {
            Some(Turn::Ignore(first.attempt))
        } else {
            Some(Turn::Accept(first.attempt))
        }
    }

    /// Removes all attempts.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = T> {
        self.waiting.drain(..).map(|one| one.attempt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(port: u16) -> SocketAddr {
        ([192, 0, 2, 1], port).into()
    }

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_short_burst_is_accepted_in_its_order_without_a_retry() {
        let mut backlog = Backlog::new();
        for attempt in 0..3 {
            assert_eq!(backlog.push(at(0), attempt, from(1), true), None);
        }
        assert!(!backlog.is_slow(at(999)));
        for attempt in 0..3 {
            assert_eq!(backlog.pop(at(999)), Some(Turn::Accept(attempt)));
        }
        assert_eq!(backlog.pop(at(999)), None);
    }

    #[test]
    fn an_attempt_behind_slow_handshakes_gets_a_retry_before_them() {
        let mut backlog = Backlog::new();
        backlog.push(at(0), "validated", from(1), true);
        backlog.push(at(0), "new", from(2), false);
        assert!(backlog.is_slow(at(1000)));
        assert_eq!(backlog.pop(at(1000)), Some(Turn::Retry("new")));
        assert_eq!(backlog.pop(at(1000)), Some(Turn::Accept("validated")));
    }

    #[test]
    fn the_next_connection_of_an_initiator_keeps_its_place() {
        let mut backlog = Backlog::new();
        backlog.push(at(0), "former", from(1), true);
        backlog.push(at(5000), "other", from(2), true);
        assert_eq!(
            backlog.push(at(9000), "next", from(1), true),
            Some("former")
        );
        assert_eq!(backlog.pop(at(12_000)), Some(Turn::Accept("next")));
        assert_eq!(backlog.pop(at(12_000)), Some(Turn::Accept("other")));
    }

    #[test]
    fn a_forged_address_takes_no_place() {
        let mut backlog = Backlog::new();
        backlog.push(at(0), "honest", from(1), true);
        assert_eq!(backlog.push(at(9000), "forged", from(1), false), None);
        assert_eq!(backlog.pop(at(9000)), Some(Turn::Accept("honest")));
    }

    #[test]
    fn no_handshake_begins_for_an_initiator_that_has_left() {
        let mut backlog = Backlog::new();
        backlog.push(at(0), "left", from(1), true);
        assert_eq!(backlog.pop(RESTART_AFTER), Some(Turn::Ignore("left")));
    }
}
