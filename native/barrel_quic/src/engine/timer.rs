//! Decides when the task of a connection wakes up.
//!
//! On a busy link the deadline changes in every turn. The timer then only moves forward in time
//! when it has expired: one empty turn costs less than moving it each time. After a keep-alive it
//! moves at once, because there the empty turn would be an additional wake-up of a sleeping thread.

use std::time::{Duration, Instant};

/// A connection with no deadline within this time has nothing in flight.
const IDLE: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct Timer {
    at: Option<Instant>,
    phase: Phase,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Busy,
    Idle,
    /// The timer of an idle connection has expired, and the peer's answer is due.
    KeepAlive,
}

fn is_far(now: Instant, deadline: Option<Instant>) -> bool {
    deadline.is_none_or(|at| at > now + IDLE)
}

impl Timer {
    /// When the task takes its next turn at the latest.
    pub(super) fn at(&self) -> Option<Instant> {
        self.at
    }

    pub(super) fn has_expired(&self, now: Instant) -> bool {
        self.at.is_none_or(|at| at <= now)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.phase == Phase::Idle
    }

    /// Whether the task must call [`update`](Self::update) before the timer expires.
    pub(super) fn must_move(&self, now: Instant, deadline: Option<Instant>) -> bool {
        let is_sooner = deadline.is_some_and(|deadline| self.at.is_none_or(|at| deadline < at));
        let is_needless = !is_far(now, self.at) && is_far(now, deadline);
        is_sooner || self.phase != Phase::Busy && is_needless
    }

    pub(super) fn update(&mut self, now: Instant, deadline: Option<Instant>) {
        let has_expired = self.has_expired(now);
        if !has_expired && !self.must_move(now, deadline) {
            return;
        }
        self.at = deadline;
        self.phase = match self.phase {
            _ if is_far(now, deadline) => Phase::Idle,
            Phase::Idle if has_expired => Phase::KeepAlive,
            _ => Phase::Busy,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies pairs of time and deadline, and returns the timer after each. All in milliseconds.
    fn timers<const N: usize>(turns: [(u64, u64); N]) -> [u128; N] {
        let (start, mut timer) = (Instant::now(), Timer::default());
        let at = |ms| start + Duration::from_millis(ms);
        turns.map(|(now, deadline)| {
            timer.update(at(now), Some(at(deadline)));
            (timer.at().unwrap() - start).as_millis()
        })
    }

    #[test]
    fn the_timer_of_a_busy_link_stays_until_it_expires_or_a_deadline_is_sooner() {
        let turns = [(0, 25), (1, 1000), (2, 27), (3, 10), (10, 1000)];
        assert_eq!(timers(turns), [25, 25, 25, 10, 1000]);
    }

    #[test]
    fn a_keep_alive_of_the_peer_leaves_no_early_timer() {
        assert_eq!(timers([(0, 1000), (980, 1960)]), [1000, 1960]);
    }

    #[test]
    fn an_answered_keep_alive_leaves_no_early_timer() {
        let turns = [(0, 1000), (1000, 1030), (1001, 2001)];
        assert_eq!(timers(turns), [1000, 1030, 2001]);
    }
}
