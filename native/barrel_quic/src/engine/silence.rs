//! Decides what a connection does while nothing arrives: keep-alives, probes, and the idle timeout.
//!
//! QUIC's idle timer is not used. It counts a pause of this process against the peer, and its probes
//! back off exponentially, so none may be sent between the end of an outage and the timeout.
//!
//! ```text
//!  last frame      first unanswered packet                   + idle timeout
//!      │ keep-alive    │ probe     probe     probe     probe    │ last probes │
//!      ├───────────────┼─────────┬─────────┬─────────┬──────────┼─┬─┬─┬─┬─┬───┤ close
//! ```
//!
//! An outage begins at most a round trip after the first unanswered packet was sent. So one that is
//! shorter than the idle timeout ends before the last probes do.
//!
//! One PING and its acknowledgement serve both ends. The end that has answered sends the next PING
//! slightly early, so that it arrives before the peer's is due. So the ends alternate, and both measure
//! the round trip.
//!
//! A keep-alive costs both ends traffic. So an end with a longer interval than the default announces
//! it, and its peer then waits as long.

use std::time::{Duration, Instant};

use quinn_proto::ConnectionStats;

/// After this much silence a link counts as *silent*, however long its idle timeout is. Its peer is
/// then suspected. It equals the default idle timeout.
pub const SILENT_AFTER: Duration = Duration::from_secs(5);

/// An end with a longer interval announces it. An end with a shorter one was configured for fast
/// detection, and ignores such an announcement.
const DEFAULT_KEEP_ALIVE: Duration = Duration::from_secs(1);

/// The longest interval that this end has not configured. Many NATs and firewalls forget a flow
/// after 30 s.
const MAX_KEEP_ALIVE: Duration = Duration::from_secs(25);

/// How early a keep-alive is sent, to allow for jitter and late timers. It is kept between a fiftieth
/// and a tenth of the interval.
const LEAD: Duration = Duration::from_millis(20);

/// The longest time between two probes, and so the longest delay after an outage.
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Duration of the last probes, plus two round trips. It allows for a peer that has just resumed.
const LAST_PROBES_TIME: Duration = Duration::from_millis(300);

/// Several, because the path may also lose packets.
const LAST_PROBES: u32 = 6;

/// Upper limit for the round trip used here. A longer one is caused by a queue or a pause.
const MAX_RTT: Duration = Duration::from_secs(2);

/// A timer that fires later than this, and than half its interval, shows that this process has paused.
const LATE: Duration = Duration::from_millis(50);

/// Linux keeps sending to a silent neighbour for at least this long. Afterwards it may hold
/// datagrams back until the neighbour answers ARP.
const NEIGHBOUR_LIFETIME: Duration = Duration::from_secs(8);

/// The longest time for which a slow tunnel postpones the probes. Its progress is not authenticated,
/// and does not show that the peer is alive. A line of 64 kbit/s carries 240 kB in this time.
const MAX_POSTPONEMENT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    pub(super) keep_alive: Duration,
    pub(super) idle: Duration,
}

/// How an end shares the keep-alives with its peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The ends alternate. After two keep-alives have crossed, this end sends the next.
    Initiator,
    Acceptor,
}

/// Frame counts of a connection. Only authenticated packets change them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Frames {
    received: u64,
    received_pings: u64,
    /// STREAM frames in both directions.
    data: u64,
    /// Sent frames that the peer must acknowledge. MTU probes do not count: a healthy path drops them.
    sent: u64,
}

impl From<&ConnectionStats> for Frames {
    fn from(stats: &ConnectionStats) -> Self {
        let (rx, tx) = (&stats.frame_rx, &stats.frame_tx);
        Self {
            received: rx.acks + rx.stream + rx.ping + rx.crypto,
            received_pings: rx.ping,
            data: rx.stream + tx.stream,
            sent: (tx.stream + tx.ping + tx.crypto).saturating_sub(stats.path.sent_plpmtud_probes),
        }
    }
}

/// What is due at the [deadline](Silence::deadline).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    KeepAlive,
    Probe,
    Close,
}

pub(super) struct Silence {
    pub(super) timeouts: Timeouts,
    /// The accepted interval of the peer, or zero.
    peer_keep_alive: Duration,
    /// Other links watch the peer, so this one needs only rare keep-alives.
    pub(super) is_relaxed: bool,
    pub(super) role: Role,
    /// The time of the latest keep-alive, if this end is to send the next one.
    leads_since: Option<Instant>,
    frames: Frames,
    received_at: Instant,
    /// See [`note_progress`](Self::note_progress).
    progress_at: Instant,
    wait: Option<Wait>,
}

/// The wait for an answer. Its durations exclude the pauses of this process.
struct Wait {
    /// The silence before the first unanswered packet.
    before: Duration,
    /// The time from that packet to the latest probe.
    unanswered: Duration,
    /// The time from the latest probe to `due`.
    interval: Duration,
    due: Instant,
}

impl Silence {
    pub(super) fn new(now: Instant, timeouts: Timeouts) -> Self {
        Self {
            timeouts,
            peer_keep_alive: Duration::ZERO,
            is_relaxed: false,
            role: Role::Acceptor,
            leads_since: None,
            frames: Frames::default(),
            received_at: now,
            progress_at: now,
            wait: None,
        }
    }

    /// The interval of this end, if the peer should learn of it.
    pub(super) fn keep_alive_to_announce(&self) -> Option<Duration> {
        Some(self.timeouts.keep_alive).filter(|own| *own > DEFAULT_KEEP_ALIVE)
    }

    /// Applies the interval that the peer has announced. It never causes more keep-alives, and does
    /// not change the wait for an answer.
    pub(super) fn set_peer_keep_alive(&mut self, interval: Duration) {
        if self.timeouts.keep_alive >= DEFAULT_KEEP_ALIVE {
            self.peer_keep_alive = interval.min(MAX_KEEP_ALIVE);
        }
    }

    /// The long interval that either end has announced, and that the peer may follow, or zero.
    pub(super) fn announced_keep_alive(&self) -> Duration {
        let own = self.keep_alive_to_announce().unwrap_or_default();
        own.min(MAX_KEEP_ALIVE).max(self.peer_keep_alive)
    }

    /// Takes the frame counts after a turn.
    pub(super) fn observe(&mut self, now: Instant, frames: Frames) {
        let old = std::mem::replace(&mut self.frames, frames);
        if frames.data != old.data {
            self.leads_since = None;
        } else if frames.received_pings != old.received_pings {
            let must_yield = self.is_waiting() && self.role == Role::Acceptor;
            self.leads_since = (!must_yield).then_some(now);
        }
        if frames.received != old.received {
            (self.received_at, self.wait) = (now, None);
        }
        if frames.sent != old.sent && self.wait.is_none() {
            self.start_wait(now);
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout).
    pub(super) fn deadline(&self) -> Instant {
        let interval = self.keep_alive();
        let keep_alive = match self.leads_since {
            Some(since) => since + (interval - LEAD.clamp(interval / 50, interval / 10)),
            None => self.received_at + interval,
        };
        let keep_alive = keep_alive.max(self.progress_at + self.probe_interval());
        self.wait.as_ref().map_or(keep_alive, |wait| wait.due)
    }

    pub(super) fn handle_timeout(&mut self, now: Instant, rtt: Duration) -> Option<Action> {
        if now < self.deadline() {
            return None;
        }
        let Some(mut wait) = self.wait.take() else {
            // This reads the deadline, which depends on the lead.
            self.start_wait(now);
            self.leads_since = None;
            return Some(Action::KeepAlive);
        };
        self.leads_since = None;
        // After a pause, an answer may wait in the socket, or the peer may have paused as well.
        let has_paused = is_late(now, wait.due, wait.interval);
        if !has_paused {
            wait.unanswered += wait.interval;
        }
        let last_probes = LAST_PROBES_TIME + 2 * rtt.min(MAX_RTT);
        let is_over = !has_paused && wait.unanswered >= self.timeouts.idle + last_probes;
        wait.interval = if wait.unanswered < self.timeouts.idle {
            self.next_interval(wait.before, wait.unanswered)
        } else {
            last_probes / LAST_PROBES
        };
        wait.due = now + wait.interval;
        self.wait = Some(wait);
        Some(if is_over {
            Action::Close
        } else {
            Action::Probe
        })
    }

    /// Restarts the wait at a time when the link's tunnel has made progress. A probe would only lengthen
    /// the queue of a slow line. Call it before [`handle_timeout`](Self::handle_timeout).
    pub(super) fn note_progress(&mut self, at: Instant) {
        let interval = self.next_interval(Duration::ZERO, Duration::ZERO);
        let started = self.deadline() - self.wait.as_ref().map_or(interval, |wait| wait.interval);
        let limit = self.received_at + self.keep_alive() + MAX_POSTPONEMENT;
        if at <= started || at > limit {
            return;
        }
        self.progress_at = at;
        if let Some(wait) = &mut self.wait {
            (wait.before, wait.unanswered) = (Duration::ZERO, Duration::ZERO);
            (wait.interval, wait.due) = (interval, at + interval);
        }
    }

    pub(super) fn received_at(&self) -> Instant {
        self.received_at
    }

    /// Whether a packet waits for its answer.
    pub(super) fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    /// Whether nothing has arrived for [`SILENT_AFTER`], or for a shorter idle timeout.
    pub(super) fn is_silent(&self) -> bool {
        self.duration() >= self.silent_after()
    }

    /// Whether a packet has had no answer for so long that another path should be sought.
    pub(super) fn is_unanswered(&self) -> bool {
        let limit = MAX_PROBE_INTERVAL.min(self.timeouts.idle / 3);
        (self.wait.as_ref()).is_some_and(|wait| wait.unanswered >= limit)
    }

    /// Whether the system may hold datagrams to the peer back, at the cost of the socket's buffer.
    pub(super) fn may_wait_for_neighbour(&self) -> bool {
        self.duration() >= NEIGHBOUR_LIFETIME
    }

    fn duration(&self) -> Duration {
        let wait = self.wait.as_ref();
        wait.map_or(Duration::ZERO, |wait| wait.before + wait.unanswered)
    }

    fn silent_after(&self) -> Duration {
        self.timeouts.idle.min(SILENT_AFTER)
    }

    fn keep_alive(&self) -> Duration {
        let usual = self.timeouts.keep_alive.max(self.peer_keep_alive);
        if self.is_relaxed {
            usual.max(MAX_KEEP_ALIVE.min(self.timeouts.idle / 3))
        } else {
            usual
        }
    }

    fn probe_interval(&self) -> Duration {
        self.timeouts.keep_alive.min(MAX_PROBE_INTERVAL)
    }

    fn start_wait(&mut self, now: Instant) {
        // The silence between two rare keep-alives says nothing about the peer.
        let before = if is_late(now, self.deadline(), self.probe_interval()) {
            Duration::ZERO
        } else {
            (now - self.received_at).min(self.probe_interval())
        };
        let interval = self.next_interval(before, Duration::ZERO);
        self.wait = Some(Wait {
            before,
            unanswered: Duration::ZERO,
            interval,
            due: now + interval,
        });
    }

    /// The probe interval, shortened so that a probe falls on each of the two limits.
    fn next_interval(&self, before: Duration, unanswered: Duration) -> Duration {
        let limits = [
            self.silent_after().saturating_sub(before),
            self.timeouts.idle,
        ];
        let ahead = limits.into_iter().filter(|limit| *limit > unanswered);
        ahead.fold(self.probe_interval(), |interval, limit| {
            interval.min(limit - unanswered)
        })
    }
}

fn is_late(now: Instant, due: Instant, interval: Duration) -> bool {
    now > due + LATE.max(interval / 2)
}

#[cfg(test)]
mod pair_tests;
#[cfg(test)]
mod tests;
