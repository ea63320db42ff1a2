//! What the [policy](super) knows of one candidate, and how long it waits before the next attempt.

use std::time::Duration;

use super::traffic::Usage;
use super::{ANSWER_TIME, backoff};
use crate::seam::{Candidate, PathFailure};

/// The longest pause of a direct path. A NAT keeps an unanswered mapping for at least 30 seconds.
const DIRECT_PAUSE: Duration = Duration::from_secs(8);

/// The first and the longest pause of a tunnel. A faster path is found within a minute.
const TUNNEL_PAUSES: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(20));

/// The pause of a path that works and is no faster.
const SLOWER_PAUSE: Duration = Duration::from_secs(40);

/// The longest pause where a better path would gain little.
const IDLE_PAUSE: Duration = Duration::from_mins(5);

/// The longest hold. A candidate that is no longer listed is remembered for as long.
const MAX_HOLD: Duration = Duration::from_mins(30);

/// The kinds of candidates, in the order in which they are tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    Direct,
    Tcp,
    /// The path of another link to the same peer.
    Sibling,
    /// A relay that either end keeps, or that has worked.
    KnownRelay,
    /// A linked member. It is first asked only for a link that it has.
    LinkedRelay,
    OtherRelay,
    /// A member that needs relays itself. Its line is probably slow or metered.
    NatRelay,
}

impl Rank {
    /// The rank of a candidate that has not been listed.
    pub(crate) fn of(candidate: &Candidate) -> Self {
        match candidate {
            Candidate::Direct(_) => Self::Direct,
            Candidate::Tcp(_) => Self::Tcp,
            Candidate::Relay(_) => Self::KnownRelay,
        }
    }

    /// The best rank that is tried together with this one.
    pub(super) fn wave(self) -> Self {
        match self {
            Self::Sibling => Self::Tcp,
            Self::LinkedRelay => Self::KnownRelay,
            other => other,
        }
    }

    /// The best rank that is no better once the path works.
    pub(super) fn cost(self) -> Self {
        match self {
            Self::OtherRelay => Self::KnownRelay,
            other => other.wave(),
        }
    }
}

/// A candidate as the driver lists it.
#[derive(Clone, Debug)]
pub(crate) struct Listed {
    pub(crate) candidate: Candidate,
    pub(crate) rank: Rank,
    /// The round trip to a linked relay, and otherwise zero.
    pub(crate) least_rtt: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Untried,
    Trying,
    Excluded,
    /// With the round trip of a path that works, and is no better than the current one.
    Tried {
        at: Duration,
        result: Result<Duration, PathFailure>,
    },
}

/// Why a link leaves a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    Failed,
    Lossy,
    Slow,
    Outranked,
}

pub(super) struct Entry {
    pub(super) rank: Rank,
    /// The position in the latest list, if that had the candidate.
    pub(super) place: Option<usize>,
    pub(super) least_rtt: Duration,
    pub(super) status: Status,
    /// Attempts in this phase that have not moved the link.
    pub(super) attempts: u32,
    /// The relay has no link to the peer.
    must_dial: bool,
    /// A link with a working path does not return before this time.
    pub(super) held_until: Duration,
    /// Why the link has left this path, and how many short stays in a row have ended so.
    departures: Option<(Reason, u32)>,
    pub(super) was_slow: bool,
}

/// The pause after this many attempts at a direct path, for both ends of a tunnelled link.
pub(crate) fn direct_pause(usage: Usage, attempts: u32) -> Duration {
    let most = match usage {
        Usage::Idle => IDLE_PAUSE,
        Usage::Open | Usage::Traffic => DIRECT_PAUSE,
    };
    backoff(ANSWER_TIME, most, attempts)
}

impl Entry {
    pub(super) fn new(rank: Rank) -> Self {
        Self {
            rank,
            place: None,
            least_rtt: Duration::ZERO,
            status: Status::Untried,
            attempts: 0,
            must_dial: false,
            held_until: Duration::ZERO,
            departures: None,
            was_slow: false,
        }
    }

    pub(super) fn list(&mut self, place: usize, listed: &Listed) {
        self.place = Some(place);
        self.least_rtt = listed.least_rtt;
        self.rank = match listed.rank {
            Rank::LinkedRelay if self.must_dial => Rank::OtherRelay,
            rank => rank,
        };
    }

    pub(super) fn is_needed(&self, now: Duration) -> bool {
        let is_remembered = self.departures.is_some() && now < self.held_until + MAX_HOLD;
        self.place.is_some() || self.status == Status::Trying || is_remembered
    }

    pub(super) fn tried_at(&self) -> Option<Duration> {
        match self.status {
            Status::Tried { at, .. } => Some(at),
            Status::Untried | Status::Trying | Status::Excluded => None,
        }
    }

    /// Forgets the attempts of a phase. The next attempt waits for a new list.
    pub(super) fn reset(&mut self) {
        self.place = None;
        self.status = Status::Untried;
        self.attempts = 0;
        self.must_dial = false;
    }

    /// Moves a linked relay to a later wave, in which it may dial the peer.
    pub(super) fn allow_dial(&mut self) {
        self.must_dial = true;
        self.rank = Rank::OtherRelay;
        self.status = Status::Untried;
    }

    pub(super) fn note_result(&mut self, at: Duration, result: Result<Duration, PathFailure>) {
        self.attempts = self.attempts.saturating_add(1);
        self.status = Status::Tried { at, result };
    }

    /// The pause while the link has a working path. `winning`: a round trip that would move it now.
    pub(super) fn pause(&self, usage: Usage, winning: Option<Duration>) -> Duration {
        let is_slower = match self.status {
            Status::Tried {
                result: Ok(rtt), ..
            } => self.attempts > 2 && Some(rtt) > winning,
            _ => false,
        };
        let (first, most) = TUNNEL_PAUSES;
        match usage {
            _ if self.rank == Rank::Direct && !(is_slower && self.was_slow) => {
                direct_pause(usage, self.attempts)
            }
            Usage::Traffic if is_slower => SLOWER_PAUSE,
            Usage::Traffic => backoff(first, most, self.attempts),
            Usage::Idle | Usage::Open => backoff(first, IDLE_PAUSE, self.attempts),
        }
    }

    /// The pause while the link needs another path. The few likely candidates get several attempts
    /// within the default idle timeout.
    pub(super) fn pause_in_search(&self) -> Duration {
        match self.rank <= Rank::KnownRelay {
            true => backoff(ANSWER_TIME, 4 * ANSWER_TIME, 1 + self.attempts / 8),
            false => backoff(2 * ANSWER_TIME, DIRECT_PAUSE, self.attempts),
        }
    }

    /// Records that the link leaves this path after a stay of this length.
    pub(super) fn hold_back(&mut self, now: Duration, reason: Reason, stay: Duration) {
        let seconds = Duration::from_secs;
        // A throttled path passes every trial and stays good until the next bulk, so its holds grow most.
        let (first, most, short_stay) = match reason {
            Reason::Outranked => return,
            Reason::Failed => (ANSWER_TIME, seconds(30), seconds(10)),
            Reason::Slow => (seconds(10), MAX_HOLD, seconds(30)),
            Reason::Lossy => (seconds(30), MAX_HOLD, MAX_HOLD),
        };
        let count = match self.departures {
            Some((before, count)) if before == reason && stay < short_stay => count + 1,
            _ => 1,
        };
        self.departures = Some((reason, count));
        self.held_until = now + backoff(first, most, count);
        self.was_slow |= reason == Reason::Slow;
    }
}
