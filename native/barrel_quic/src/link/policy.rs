//! Decides which paths a link tries, when it tries them, and when it moves. Does no I/O.
//!
//! ```text
//!                 silence            no answer in time
//!    ┌─► Working ─────────► Doubted ───────────────────► Searching ◄── a dial, or
//!    │    │   ▲                │ an answer                   │         the end of a tunnel
//!    │    │   └────────────────┴─────────────────────────────┘ the first path that answers
//!    │    │ loss, which a trial confirms
//!    │    ▼
//!    └─ Degraded: the first path that passes a trial, or after 10 s
//! ```
//!
//! A working link moves to a path that is clearly faster, or that has a better [`Rank`] and is not
//! clearly slower. A path that it has left is held back, and for twice as long each time.
//!
//! A *comparison* is the trial of a path that could only be faster. A busy processor makes all links
//! of a node look slow at once, so each comparison waits for the node's [`budget`].

pub(crate) mod budget;
mod candidate;
pub(crate) mod entrances;
pub(crate) mod traffic;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use barrel_base::{Rate, RateLimiter};

use self::candidate::{Entry, Reason, Status};
pub(crate) use self::candidate::{Listed, Rank, direct_pause};
use self::traffic::{Sample, Usage};
use crate::seam::{Candidate, PathFailure};

/// The time for an answer, plus two round trips. Also the head start of each wave of attempts.
pub(crate) const ANSWER_TIME: Duration = Duration::from_millis(250);

/// The longest wait before a search. A round trip of seconds must not use up the idle timeout.
pub(crate) const MAX_DOUBT: Duration = Duration::from_secs(1);

/// Relays of one wave that may dial the peer. Each may cost two handshakes, also if the peer is dead.
const WAVE: usize = 3;

/// Offers that count at once: one for each address of this node, and one over TCP.
const OFFER_BURST: u32 = 4;

/// How often a working link asks for its candidates, while one could be better.
const LIST_INTERVAL: Duration = Duration::from_secs(4);

/// How long a confirmed loss counts.
const DEGRADED_TIME: Duration = Duration::from_secs(10);

/// The round trip of the current path is the least of this many samples.
const SAMPLES: usize = 5;

/// A smaller gain may be noise, and is not worth the work of a relay.
const MIN_GAIN: Duration = Duration::from_millis(5);

/// A path with a better rank may seem this much slower, until the link has left one as slow.
const PREFERENCE: Duration = Duration::from_millis(50);

/// The pause after the nth failure in a row: `first`, and then twice as long each time.
pub(crate) fn backoff(first: Duration, most: Duration, failures: u32) -> Duration {
    let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
    first.saturating_mul(factor).min(most)
}

/// A sign that the current path is bad.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// Packets, or the large ones, get no answer.
    Silence,
    /// Many packets are lost, and little data passes.
    Loss,
}

/// What a path must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Test {
    /// Open. A peer that has restarted answers no challenge, but resets the packets of the link.
    Open,
    /// Answer once.
    Answer,
    /// Answer a burst of challenges. The trial ends early if its first answer takes longer than this.
    Trial(Duration),
}

/// What a passed test has measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Quality {
    pub(crate) rtt: Duration,
    /// After a trial: the same measurement on the current path, if that has answered.
    pub(crate) current_rtt: Option<Duration>,
}

/// One test of a candidate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Attempt {
    pub(crate) candidate: Candidate,
    pub(crate) test: Test,
    /// A relay may dial the peer.
    pub(crate) may_dial: bool,
}

/// What the driver must do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Abandon all checks and attempts.
    Cancel,
    /// Call [`PathPolicy::set_candidates`].
    List,
    /// Ask the peer to offer a TCP connection, which perhaps only it can open.
    RequestOffer,
    /// Wait for the [`budget`], and call [`PathPolicy::start_comparison`].
    AwaitBudget,
    /// Test the current path, and call [`PathPolicy::handle_check`].
    Check(Test),
    /// Test a candidate, and call [`PathPolicy::handle_result`].
    Try(Attempt),
}

/// Whether the link takes the path of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Move,
    Stay,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Working,
    Degraded { until: Duration },
    Doubted { until: Duration },
    Searching,
}

/// The path that the link uses.
struct Current {
    candidate: Candidate,
    since: Duration,
    /// The peer has answered on it.
    is_proven: bool,
    has_ended: bool,
    /// The test that is running on it.
    check: Option<Test>,
    /// The round trips of the latest samples.
    rtts: VecDeque<Duration>,
    /// The round trip that the link has given up for the rank of this path. Several small steps must
    /// not add up to a path that it would leave again.
    concession: Duration,
}

impl Current {
    fn new(now: Duration, candidate: Candidate) -> Self {
        Self {
            candidate,
            since: now,
            is_proven: true,
            has_ended: false,
            check: None,
            rtts: VecDeque::new(),
            concession: Duration::ZERO,
        }
    }
}

/// The paths of one link, or of one dial.
pub(crate) struct PathPolicy {
    phase: Phase,
    /// `None` in a dial.
    current: Option<Current>,
    usage: Usage,
    entries: BTreeMap<Candidate, Entry>,
    list_at: Duration,
    requested_at: Duration,
    /// The end of the head start of the latest wave.
    wave_at: Duration,
    /// Limits the attempts that the peer's offers cause.
    offers: RateLimiter,
    awaits_budget: bool,
    actions: VecDeque<Action>,
}

impl PathPolicy {
    /// The policy of a dial, which has no path yet.
    pub(crate) fn for_dial(now: Duration) -> Self {
        Self {
            phase: Phase::Searching,
            current: None,
            usage: Usage::Open,
            entries: BTreeMap::new(),
            list_at: now,
            requested_at: now,
            wave_at: now,
            offers: RateLimiter::default(),
            awaits_budget: false,
            actions: VecDeque::new(),
        }
    }

    /// The policy of a new link.
    pub(crate) fn for_link(now: Duration, path: Candidate) -> Self {
        Self {
            phase: Phase::Working,
            current: Some(Current::new(now, path)),
            ..Self::for_dial(now + ANSWER_TIME)
        }
    }

    /// Whether the current path is believed to answer.
    pub(crate) fn has_path(&self) -> bool {
        matches!(self.phase, Phase::Working | Phase::Degraded { .. })
    }

    pub(crate) fn current(&self) -> Option<&Candidate> {
        self.current.as_ref().map(|current| &current.candidate)
    }

    /// Whether every candidate has had a result.
    pub(crate) fn has_tried_all(&self) -> bool {
        let is_open = |entry: &Entry| entry.attempts == 0 && entry.status != Status::Excluded;
        !self.entries.values().any(is_open)
    }

    // Events

    /// Replaces the candidates. Those of one rank are tried in this order.
    pub(crate) fn set_candidates(&mut self, now: Duration, candidates: Vec<Listed>) {
        for entry in self.entries.values_mut() {
            entry.place = None;
        }
        for (place, listed) in candidates.into_iter().enumerate() {
            let entry = self.entry(&listed.candidate);
            if entry.place.is_none() {
                entry.list(place, &listed);
            }
        }
        self.entries.retain(|_, entry| entry.is_needed(now));
    }

    /// The peer has sent a datagram over this path, so an earlier failure no longer counts.
    pub(crate) fn handle_offer(&mut self, now: Duration, candidate: &Candidate) {
        if !self
            .offers
            .try_take(now, Rate::every(ANSWER_TIME, OFFER_BURST))
        {
            return;
        }
        self.list_at = now;
        let entry = self.entry(candidate);
        // The challenge of a running attempt may have met a NAT that has opened only now.
        if entry.status != Status::Trying || entry.rank == Rank::Direct {
            entry.status = Status::Untried;
        }
        self.entries
            .retain(|one, entry| one == candidate || entry.is_needed(now));
    }

    pub(crate) fn handle_sample(&mut self, sample: Sample) {
        self.usage = sample.usage;
        if let (Some(current), Some(rtt)) = (&mut self.current, sample.rtt) {
            current.rtts.push_front(rtt);
            current.rtts.truncate(SAMPLES);
        }
    }

    /// `answer_time`: how long the current path may take to answer.
    pub(crate) fn handle_trouble(
        &mut self,
        now: Duration,
        trouble: Trouble,
        answer_time: Duration,
    ) {
        match (trouble, self.phase) {
            (Trouble::Silence, Phase::Working | Phase::Degraded { .. }) => {
                let until = now + answer_time.min(MAX_DOUBT);
                self.phase = Phase::Doubted { until };
                self.start_check(Test::Answer);
            }
            (Trouble::Loss, Phase::Working) => self.start_check(Test::Trial(Duration::MAX)),
            _ => {}
        }
    }

    /// The tunnel of the current path has closed.
    pub(crate) fn handle_end(&mut self, now: Duration) {
        if let Some(current) = &mut self.current {
            current.has_ended = true;
        }
        if self.phase != Phase::Searching {
            self.restart(now, Phase::Searching);
        }
    }

    pub(crate) fn handle_check(
        &mut self,
        now: Duration,
        test: Test,
        result: Result<(), PathFailure>,
    ) {
        let Some(current) = self.current.as_mut().filter(|current| !current.has_ended) else {
            return;
        };
        current.check.take_if(|running| *running == test);
        current.is_proven |= result.is_ok();
        match (self.phase, test, result) {
            (Phase::Doubted { .. }, Test::Answer, Ok(())) => self.phase = Phase::Working,
            (Phase::Searching, Test::Answer, Ok(())) => self.restart(now, Phase::Working),
            (Phase::Doubted { .. } | Phase::Searching, Test::Answer, Err(_)) => {
                self.start_check(Test::Answer);
            }
            (Phase::Working, Test::Trial(_), Err(_)) => {
                let until = now + DEGRADED_TIME;
                self.restart(now, Phase::Degraded { until });
            }
            _ => {}
        }
    }

    /// After [`Verdict::Move`] the policy takes the candidate for the current path.
    pub(crate) fn handle_result(
        &mut self,
        now: Duration,
        attempt: &Attempt,
        result: Result<Quality, PathFailure>,
    ) -> Verdict {
        let reason = result
            .ok()
            .and_then(|quality| self.reason_to_move(attempt, quality));
        let Some(reason) = reason else {
            let may_ask_again = !self.has_path() || self.current_rank() != Rank::Direct;
            let entry = self.entry(&attempt.candidate);
            if may_ask_again && !attempt.may_dial && result == Err(PathFailure::RelayRefused) {
                entry.allow_dial();
            } else {
                entry.note_result(now, result.map(|quality| quality.rtt));
            }
            return Verdict::Stay;
        };
        let concession = match (reason, result) {
            (Reason::Outranked, Ok(quality)) => self.concession_for(quality),
            _ => Duration::ZERO,
        };
        if let Some(left) = self.current.take() {
            self.entry(&left.candidate)
                .hold_back(now, reason, now - left.since);
        }
        let is_proven = attempt.test != Test::Open;
        self.current = Some(Current {
            is_proven,
            concession,
            ..Current::new(now, attempt.candidate.clone())
        });
        self.restart(now, Phase::Working);
        if !is_proven {
            self.handle_trouble(now, Trouble::Silence, 4 * ANSWER_TIME);
        }
        Verdict::Move
    }

    /// The budget allows one comparison. Returns `false` if the link no longer needs any.
    pub(crate) fn start_comparison(&mut self, now: Duration) -> bool {
        self.awaits_budget = false;
        let Some(candidate) = self.due_comparison(now) else {
            return false;
        };
        self.start_attempt(candidate);
        true
    }

    /// A dial has a connection on this candidate. If its handshake fails, another one would too.
    pub(crate) fn exclude(&mut self, candidate: &Candidate) {
        self.entry(candidate).status = Status::Excluded;
    }

    /// The link has moved without an attempt, as in a migration.
    pub(crate) fn handle_move(&mut self, now: Duration, to: Candidate) {
        self.current = Some(Current::new(now, to));
        self.restart(now, Phase::Working);
    }

    // Output

    /// Call this until it returns `None`, after each event and at [`poll_timeout`](Self::poll_timeout).
    pub(crate) fn poll_action(&mut self, now: Duration) -> Option<Action> {
        match self.phase {
            Phase::Doubted { until } if until <= now => self.start_search(now),
            Phase::Degraded { until } if until <= now => self.phase = Phase::Working,
            _ => {}
        }
        if self.actions.is_empty() && self.seeks_paths() {
            if self.list_at <= now {
                let interval = if self.has_path() {
                    LIST_INTERVAL
                } else {
                    ANSWER_TIME
                };
                self.list_at = now + interval;
                self.request_offer_if_due(now);
                return Some(Action::List);
            }
            self.start_wave(now);
            self.start_retries(now);
            if self.due_comparison(now).is_some() {
                self.awaits_budget = true;
                self.actions.push_back(Action::AwaitBudget);
            }
        }
        self.actions.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        let phase_end = match self.phase {
            Phase::Doubted { until } | Phase::Degraded { until } => Some(until),
            Phase::Working | Phase::Searching => None,
        };
        if !self.seeks_paths() {
            return phase_end;
        }
        let attempts = self
            .entries
            .iter()
            .filter_map(|(one, entry)| self.due_at(one, entry));
        attempts.chain([self.list_at]).chain(phase_end).min()
    }

    // Phases

    fn restart(&mut self, now: Duration, phase: Phase) {
        self.phase = phase;
        self.actions = VecDeque::from([Action::Cancel]);
        self.awaits_budget = false;
        if let Some(current) = &mut self.current {
            current.check = None;
        }
        self.entries.values_mut().for_each(Entry::reset);
        self.wave_at = now;
        self.list_at = match phase {
            Phase::Working => now + ANSWER_TIME,
            _ => now,
        };
    }

    /// The check of the current path goes on, because its answer may only be late.
    fn start_search(&mut self, now: Duration) {
        self.phase = Phase::Searching;
        self.entries.values_mut().for_each(Entry::reset);
        (self.list_at, self.wave_at) = (now, now);
    }

    fn start_check(&mut self, test: Test) {
        if let Some(current) = &mut self.current
            && current.check.replace(test) != Some(test)
        {
            self.actions.push_back(Action::Check(test));
        }
    }

    fn request_offer_if_due(&mut self, now: Duration) {
        let pause = match (self.phase, self.usage) {
            (Phase::Working, Usage::Traffic) => 5 * LIST_INTERVAL,
            (Phase::Working, Usage::Idle | Usage::Open) => return,
            _ => 4 * ANSWER_TIME,
        };
        if self.requested_at + pause <= now {
            self.requested_at = now;
            self.actions.push_back(Action::RequestOffer);
        }
    }

    fn seeks_paths(&self) -> bool {
        match self.phase {
            Phase::Searching | Phase::Degraded { .. } => true,
            Phase::Doubted { .. } => false,
            Phase::Working => self.current_rank() != Rank::Direct || self.winning_rtt().is_some(),
        }
    }

    // Attempts

    fn entry(&mut self, candidate: &Candidate) -> &mut Entry {
        let entry = self.entries.entry(candidate.clone());
        entry.or_insert_with(|| Entry::new(Rank::of(candidate)))
    }

    /// When the next attempt of a candidate is due, if the candidate is worth one.
    fn due_at(&self, candidate: &Candidate, entry: &Entry) -> Option<Duration> {
        entry.place?;
        self.choose_test(candidate, entry)?;
        if self.awaits_budget && self.is_comparison(entry) {
            return None;
        }
        let is_running =
            |other: &Entry| other.status == Status::Trying && other.rank != Rank::Direct;
        let at = match entry.status {
            Status::Trying | Status::Excluded => return None,
            Status::Untried if entry.rank == Rank::Direct => Duration::ZERO,
            Status::Untried if self.entries.values().any(is_running) => self.wave_at,
            Status::Untried => Duration::ZERO,
            Status::Tried { at, .. } if self.phase == Phase::Working => {
                at + entry.pause(self.usage, self.winning_rtt())
            }
            Status::Tried { at, .. } => at + entry.pause_in_search(),
        };
        Some(if self.has_path() {
            at.max(entry.held_until)
        } else {
            at
        })
    }

    fn is_due(&self, now: Duration, candidate: &Candidate, entry: &Entry) -> bool {
        self.due_at(candidate, entry).is_some_and(|at| at <= now)
    }

    fn is_comparison(&self, entry: &Entry) -> bool {
        self.phase == Phase::Working && !self.is_preferred(entry)
    }

    /// Of the candidates whose comparison is due, the one that has waited longest.
    fn due_comparison(&self, now: Duration) -> Option<Candidate> {
        let entries = self.entries.iter();
        let (candidate, _) = entries
            .filter(|(one, entry)| self.is_comparison(entry) && self.is_due(now, one, entry))
            .min_by_key(|(_, entry)| (entry.tried_at(), entry.rank, entry.place))?;
        Some(candidate.clone())
    }

    /// The other due candidates with a status that `wanted` accepts, the best first.
    fn due(&self, now: Duration, wanted: fn(&Status) -> bool) -> Vec<(Rank, Candidate)> {
        let mut due = Vec::new();
        for (candidate, entry) in &self.entries {
            if wanted(&entry.status)
                && !self.is_comparison(entry)
                && self.is_due(now, candidate, entry)
            {
                due.push((entry.rank, candidate.clone()));
            }
        }
        due.sort_by_key(|(rank, candidate)| (*rank, self.entries[candidate].place));
        due
    }

    /// Starts the best untried candidates.
    fn start_wave(&mut self, now: Duration) {
        let mut due = self.due(now, |status| *status == Status::Untried);
        let Some(best) = due.first().map(|(rank, _)| *rank) else {
            return;
        };
        due.retain(|(rank, _)| rank.wave() == best.wave());
        if best >= Rank::OtherRelay {
            due.truncate(WAVE);
        }
        if best != Rank::Direct {
            self.wave_at = now + ANSWER_TIME;
        }
        for (_, candidate) in due {
            self.start_attempt(candidate);
        }
    }

    fn start_retries(&mut self, now: Duration) {
        for (_, candidate) in self.due(now, |status| *status != Status::Untried) {
            self.start_attempt(candidate);
        }
    }

    fn start_attempt(&mut self, candidate: Candidate) {
        let Some(test) = self.choose_test(&candidate, &self.entries[&candidate]) else {
            return;
        };
        let entry = self.entry(&candidate);
        entry.status = Status::Trying;
        let may_dial = entry.rank != Rank::LinkedRelay;
        self.actions.push_back(Action::Try(Attempt {
            candidate,
            test,
            may_dial,
        }));
    }

    /// `None`: no result would move the link to this candidate.
    fn choose_test(&self, candidate: &Candidate, entry: &Entry) -> Option<Test> {
        let Some(current) = &self.current else {
            return Some(Test::Answer);
        };
        let is_current = *candidate == current.candidate;
        let is_reconnect = is_current && entry.rank == Rank::Tcp && current.has_ended;
        match self.phase {
            Phase::Searching if is_reconnect && current.is_proven => Some(Test::Open),
            Phase::Searching => Some(Test::Answer),
            _ if is_current => None,
            Phase::Doubted { .. } => None,
            Phase::Degraded { .. } => Some(Test::Trial(Duration::MAX)),
            Phase::Working if self.is_preferred(entry) => Some(Test::Trial(Duration::MAX)),
            Phase::Working => {
                let winning = self.winning_rtt()?;
                (entry.least_rtt <= winning).then_some(Test::Trial(winning))
            }
        }
    }

    // Comparison

    fn current_rank(&self) -> Rank {
        let Some(Current { candidate, .. }) = &self.current else {
            return Rank::NatRelay;
        };
        self.entries
            .get(candidate)
            .map_or(Rank::of(candidate), |entry| entry.rank)
    }

    fn is_preferred(&self, entry: &Entry) -> bool {
        entry.rank.cost() < self.current_rank().cost()
    }

    /// The round trip with which any candidate is clearly faster. Only links with traffic compare.
    fn winning_rtt(&self) -> Option<Duration> {
        let rtts = &self.current.as_ref()?.rtts;
        if self.usage != Usage::Traffic || rtts.len() < SAMPLES {
            return None;
        }
        clearly_below(*rtts.iter().min()?)
    }

    fn concession_for(&self, quality: Quality) -> Duration {
        match (&self.current, quality.current_rtt) {
            (Some(current), Some(rtt)) => (quality.rtt + current.concession).saturating_sub(rtt),
            _ => Duration::ZERO,
        }
    }

    fn reason_to_move(&self, attempt: &Attempt, quality: Quality) -> Option<Reason> {
        match (self.phase, attempt.test) {
            (Phase::Searching, _) => return Some(Reason::Failed),
            (_, Test::Trial(limit)) if quality.rtt > limit => return None,
            (Phase::Degraded { .. }, _) => return Some(Reason::Lossy),
            _ => {}
        }
        let entry = self.entries.get(&attempt.candidate)?;
        if self.is_preferred(entry) {
            let margin = if self.entries.values().any(|one| one.was_slow) {
                MIN_GAIN / 2
            } else {
                PREFERENCE
            };
            let is_close = Some(quality.rtt) <= quality.current_rtt
                || self.concession_for(quality) <= margin.max(quality.rtt / 5);
            return is_close.then_some(Reason::Outranked);
        }
        // Both measurements must agree, because a busy node inflates either.
        let mut winning = self.winning_rtt()?;
        if let Some(current) = quality.current_rtt {
            winning = winning.min(clearly_below(current)?);
        }
        (quality.rtt <= winning).then_some(Reason::Slow)
    }
}

fn clearly_below(rtt: Duration) -> Option<Duration> {
    rtt.checked_sub(MIN_GAIN.max(rtt / 3))
}

#[cfg(test)]
mod tests;
