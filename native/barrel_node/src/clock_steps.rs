// SPDX-License-Identifier: Apache-2.0

//! The time of a node, which follows a step of the wall clock only if the neighbours confirm it.
//!
//! Stamps never go back, and what has expired stays gone. So a wall clock that is an hour off for a
//! moment would do harm for that hour, or for good.
//!
//! ```text
//!             the wall clock steps, and the node has other members
//!   following ───────────────────────────────────────────────────> holding
//!             <───────────────────────────────────────────────────
//!             most neighbours show the new time, the wall clock
//!             returns, or the node has no other member
//! ```
//!
//! While a node holds its time, that advances with the monotonic clock ([`NodeTime`]), and the node
//! asks its neighbours for their clocks ([`StepVote`]). A neighbour confirms a step also with a wall
//! clock that it does not follow yet. Otherwise nodes that all step would wait for each other.

use std::collections::BTreeMap;
use std::time::Duration;

use barrel_ormap::hlc::{DRIFT_CAP_MS, MAX_DRIFT_MS};

use crate::wire::Clocks;
use crate::{NodeId, Now};

/// A smaller step is followed at once, because peers accept the stamps that it causes.
const MIN_STEP_MS: u64 = MAX_DRIFT_MS;

/// How often a neighbour is asked while a step is held.
const ASK_INTERVAL: Duration = Duration::from_secs(1);

/// The time of a node, as an offset from the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct NodeTime {
    offset_us: i64,
}

impl NodeTime {
    /// Begins at the wall clock, whose offset from the monotonic clock is given.
    #[must_use]
    pub fn new(wall_offset_us: i64) -> Self {
        Self {
            offset_us: wall_offset_us,
        }
    }

    /// Applies a reading of the wall clock. Returns the step that is held: the milliseconds by which
    /// the wall clock is ahead of this time, or 0 if it is followed.
    pub fn handle_reading(&mut self, wall_offset_us: i64, has_other_members: bool) -> i64 {
        let step_ms = wall_offset_us.saturating_sub(self.offset_us) / 1000;
        if has_other_members && step_ms.unsigned_abs() > MIN_STEP_MS {
            return step_ms;
        }
        self.offset_us = wall_offset_us;
        0
    }

    /// Follows a step that the neighbours have confirmed. A later step needs its own confirmation.
    pub fn follow(&mut self, step_ms: i64) {
        self.offset_us = self.offset_us.saturating_add(step_ms.saturating_mul(1000));
    }

    /// The microseconds to add to the monotonic clock.
    #[must_use]
    pub fn offset_us(&self) -> i64 {
        self.offset_us
    }
}

/// The votes of the neighbours on the step that this node holds.
#[derive(Clone, Debug, Default)]
pub(crate) struct StepVote {
    /// 0 while the wall clock is followed.
    step_ms: i64,
    /// One for each neighbour that can answer. Empty without a step.
    ballots: BTreeMap<NodeId, Ballot>,
    /// There are neighbours, also if none of them can answer.
    has_neighbours: bool,
}

#[derive(Clone, Copy, Debug)]
struct Ballot {
    /// When the neighbour is to be asked again.
    ask_at: Duration,
    vote: Vote,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Vote {
    /// The neighbour shows the time after the step.
    For,
    /// The neighbour shows the time that is held, or has not answered.
    Against,
    /// The neighbour shows a third time. It must not keep a resumed machine in the past.
    Abstains,
}

impl StepVote {
    /// Sets the step that is held. The votes on another step are dropped.
    pub(crate) fn set_step(&mut self, step_ms: i64) {
        if self.step_ms.abs_diff(step_ms) > MIN_STEP_MS {
            *self = Self::default();
        }
        self.step_ms = step_ms;
    }

    /// Sets the neighbours, each with whether its release can answer. Returns those to ask now.
    pub(crate) fn set_neighbours(&mut self, now: Now, all: &[(NodeId, bool)]) -> Vec<NodeId> {
        self.has_neighbours = !all.is_empty();
        self.ballots.retain(|peer, _| all.contains(&(*peer, true)));
        let mut to_ask = Vec::new();
        for (peer, _) in all.iter().filter(|(_, can_answer)| *can_answer) {
            let ballot = self.ballots.entry(*peer).or_insert(Ballot {
                ask_at: now.mono,
                vote: Vote::Against,
            });
            if ballot.ask_at <= now.mono {
                ballot.ask_at = now.mono + ASK_INTERVAL;
                to_ask.push(*peer);
            }
        }
        to_ask
    }

    /// The clocks of this node.
    pub(crate) fn own_clocks(&self, now: Now) -> Clocks {
        Clocks {
            time_ms: now.wall_ms,
            wall_ms: now.wall_ms.saturating_add_signed(self.step_ms),
        }
    }

    /// Counts the clocks of a neighbour, which it has read `delay` ago. Ignores other peers.
    pub(crate) fn handle_clocks(&mut self, now: Now, peer: NodeId, of: Clocks, delay: Duration) {
        let own = self.own_clocks(now);
        let Some(ballot) = self.ballots.get_mut(&peer) else {
            return;
        };
        // No reading is close to both ends of the step.
        let tolerance_ms = (self.step_ms.unsigned_abs() / 2).min(DRIFT_CAP_MS);
        let theirs = [of.time_ms, of.wall_ms].map(|ms| ms.saturating_add(delay.as_millis() as u64));
        let shows = |own_ms: u64| theirs.iter().any(|ms| ms.abs_diff(own_ms) < tolerance_ms);
        ballot.vote = if shows(own.wall_ms) {
            Vote::For
        } else if shows(own.time_ms) {
            Vote::Against
        } else {
            Vote::Abstains
        };
    }

    /// Whether the step is to be followed. If all neighbours run the previous release, no
    /// confirmation can come. The node then follows its wall clock, as they do.
    pub(crate) fn is_confirmed(&self) -> bool {
        if self.ballots.is_empty() {
            return self.has_neighbours;
        }
        let count = |vote| {
            self.ballots
                .values()
                .filter(|ballot| ballot.vote == vote)
                .count()
        };
        count(Vote::For) > count(Vote::Against)
    }
}

#[cfg(test)]
mod tests;
