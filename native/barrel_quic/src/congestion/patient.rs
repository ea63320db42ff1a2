//! The window of the `patient` controller: [Cubic](super::cubic) with two additions, and
//! with an exception for the [overflow] of the peer's socket.
//!
//! Cubic cuts its rate at each loss, so it is very slow on a path that loses 1% of its packets at
//! random. If the [background loss](super::loss) would keep Cubic far below the current window, the
//! path is *lossy*. There a loss means congestion only if it comes with a queue or exceeds the
//! background. On every other path each loss counts, and Cubic flows keep their share.
//!
//! Cubic also needs many seconds to regain a large window. So while the path shows no queue, a *search*
//! enlarges the window quickly. A search that finds little room has disturbed the other flows of a
//! full path. Its gain is returned, and the next one waits longer.

use std::time::{Duration, Instant};

use super::cubic::{BETA, Cubic};
use super::delay::Delay;
use super::loss::{Load, Loss};
use super::overflow::{self, Overflow};

/// The smallest window in packets. quinn sends only while a whole further packet would fit.
const MIN_WINDOW: f64 = 3.0;

/// One reduction never takes more than Cubic would from a window of this size.
const SMALL_WINDOW: f64 = 24.0;

/// Loss counts towards the background below this part of the window at the latest congestion.
const SAFE_PART: f64 = 0.85;

/// A path is lossy if the background times the squared window exceeds this. Cubic reaches about 1.5.
const LOSSY: f64 = 5.0;

/// A search grows by this part in each round trip, until it is successful. Then it doubles.
const GROWTH: f64 = 0.125;

/// A search is successful if it multiplies the window by this. Flows that share a full path leave less.
const GAIN: f64 = 2.5;

/// The time between two searches. It is four times as long after each.
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(16);

/// A window has collapsed if it carries less than this part of the best recent rate. One reduction
/// leaves more.
const COLLAPSED: f64 = 0.6;

/// A rate is the mean of about four rounds and at least this many seconds, because a policer lets
/// bursts pass.
const RATE_SPAN: f64 = 0.25;

/// The best rate falls to half in this many seconds of sending.
const RATE_HALF_LIFE: f64 = 8.0;

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    /// The window doubles until the first congestion.
    SlowStart,
    Cubic,
    /// A search, with the window that Cubic alone would have.
    Search(f64),
    /// The window doubles while the path has room.
    Regain,
}

/// An acknowledged packet.
pub(crate) struct Ack {
    pub(crate) now: Instant,
    pub(crate) sent: Instant,
    pub(crate) bytes: u64,
    pub(crate) is_new_round: bool,
    /// The window limits the sender. Otherwise it must not grow.
    pub(crate) is_window_used: bool,
}

/// The window of one path.
#[derive(Clone)]
pub(crate) struct Patient {
    mtu: f64,
    /// In packets, like all other sizes here.
    window: f64,
    phase: Phase,
    cubic: Cubic,
    loss: Loss,
    overflow: Overflow,
    /// The time of the latest reduction, and the window before it.
    reduced: Option<(Instant, f64)>,
    latest_ack: Instant,
    is_window_used: bool,
    /// The start of the current round, and the bytes acknowledged in it.
    round: (Instant, u64),
    previous_round: u64,
    /// Bytes a second.
    rate: f64,
    best_rate: f64,
    /// The window that carries the best rate on the current route.
    best_window: f64,
    /// The base in the previous round.
    base: Duration,
    next_search: Instant,
    pause: Duration,
}

impl Patient {
    pub(crate) fn new(now: Instant, window: u64, mtu: u16) -> Self {
        Self {
            mtu: mtu.into(),
            window: window as f64 / f64::from(mtu),
            phase: Phase::SlowStart,
            cubic: Cubic::default(),
            loss: Loss::default(),
            overflow: Overflow::default(),
            reduced: None,
            latest_ack: now,
            is_window_used: false,
            round: (now, 0),
            previous_round: 0,
            rate: 0.0,
            best_rate: 0.0,
            best_window: 0.0,
            base: Duration::MAX,
            next_search: now,
            pause: MIN_PAUSE,
        }
    }

    /// In bytes.
    pub(crate) fn window(&self) -> u64 {
        (self.window * self.mtu).round() as u64
    }

    /// Changes the size of a packet, and keeps the bytes of the window.
    pub(crate) fn set_mtu(&mut self, mtu: u16) {
        let factor = self.mtu / f64::from(mtu);
        self.mtu = mtu.into();
        self.window = MIN_WINDOW.max(self.window * factor);
        self.cubic = Cubic::starting_at(self.window);
        self.reduced = self.reduced.map(|(at, window)| (at, window * factor));
        if let Phase::Search(start) = &mut self.phase {
            *start = MIN_WINDOW.max(*start * factor);
        }
    }

    /// The packets that a recent round has delivered.
    fn delivered(&self) -> f64 {
        self.previous_round.max(self.round.1) as f64 / self.mtu
    }

    fn is_lossy(&self) -> bool {
        self.loss.background() * self.window.max(self.best_window).powi(2) > LOSSY
    }

    /// Whether the window was reduced after a packet was sent.
    fn has_reduced_since(&self, sent: Instant) -> bool {
        self.reduced.is_some_and(|(at, _)| sent <= at)
    }

    fn load(&self, delay: &Delay) -> Load {
        let is_doubling = matches!(self.phase, Phase::SlowStart | Phase::Regain);
        let is_low =
            |(_, window): (_, f64)| self.window < (SAFE_PART * window).max(MIN_WINDOW + 1.0);
        Load {
            window: self.window,
            // A window that doubles sends in bursts, which overflow a short queue at any size.
            is_safe: delay.is_prompt()
                && self.reduced.is_none_or(is_low)
                && !(is_doubling && self.is_window_used),
            is_doubling,
        }
    }

    pub(crate) fn handle_ack(&mut self, ack: &Ack, delay: &Delay) {
        let rtt = ack.now.saturating_duration_since(ack.sent);
        let elapsed = rtt.min(ack.now - std::mem::replace(&mut self.latest_ack, ack.now));
        self.measure_rate(ack, delay);
        self.is_window_used = ack.is_window_used;
        if self.has_reduced_since(ack.sent) {
            return;
        }
        let packets = ack.bytes as f64 / self.mtu;
        self.loss.handle_ack(packets, self.load(delay));
        self.overflow.handle_ack(packets);
        if ack.is_new_round {
            self.choose_phase(ack, delay);
        }
        if !ack.is_window_used {
            return;
        }
        let (seconds, rtt) = (elapsed.as_secs_f64(), delay.base().as_secs_f64());
        self.window = match &mut self.phase {
            Phase::SlowStart | Phase::Regain => self.window + packets,
            Phase::Cubic => self.cubic.grow(self.window, packets, seconds, rtt),
            Phase::Search(own) => {
                *own = self
                    .cubic
                    .grow(*own, packets * *own / self.window, seconds, rtt);
                own.max(self.window + packets * GROWTH)
            }
        };
    }

    fn measure_rate(&mut self, ack: &Ack, delay: &Delay) {
        self.round.1 += ack.bytes;
        if ack.is_new_round {
            let (start, bytes) = std::mem::replace(&mut self.round, (ack.now, 0));
            self.previous_round = bytes;
            let seconds = (ack.now - start)
                .max(Duration::from_micros(1))
                .as_secs_f64();
            let age = seconds.min(delay.recent().as_secs_f64());
            let remaining = self.best_rate * (-age / RATE_HALF_LIFE).exp2();
            let weight = (seconds / RATE_SPAN).min(0.25);
            self.rate += (bytes as f64 / seconds - self.rate) * weight;
            self.best_rate = remaining.max(self.rate);
            self.best_window = self.best_rate * delay.base().as_secs_f64() / self.mtu;
        }
    }

    fn choose_phase(&mut self, ack: &Ack, delay: &Delay) {
        let best_window = self.best_window;
        // Cubic regains a small window quickly enough.
        let has_collapsed =
            self.window < COLLAPSED * best_window && best_window > 2.0 * SMALL_WINDOW;
        let is_new_route = delay.base() / 2 > std::mem::replace(&mut self.base, delay.base());
        match self.phase {
            Phase::SlowStart => {}
            _ if is_new_route => self.phase = Phase::Regain,
            // The path is full without a loss, so no other flow was disturbed.
            Phase::Search(_) | Phase::Regain if !delay.has_room() && self.keeps_gain() => {
                self.keep_gain();
            }
            Phase::Search(own) if !delay.has_room() => {
                // Losses of this search may follow, and need no second answer.
                if own <= BETA * self.window {
                    self.reduced = Some((ack.now, self.window));
                }
                self.end_search(ack.now);
            }
            _ if !delay.has_room() => {}
            _ if !ack.is_window_used => {}
            _ if has_collapsed => self.phase = Phase::Regain,
            Phase::Search(start) if self.window >= GAIN * start => self.phase = Phase::Regain,
            Phase::Cubic
                if ack.now >= self.next_search
                    || self.is_lossy() && self.window < SAFE_PART * best_window =>
            {
                self.phase = Phase::Search(self.window);
            }
            _ => {}
        }
    }

    fn keeps_gain(&self) -> bool {
        self.phase == Phase::Regain || self.is_lossy()
    }

    /// Ends a quick growth that has disturbed no other flow.
    fn keep_gain(&mut self) {
        self.phase = Phase::Cubic;
        self.cubic = Cubic::starting_at(self.window);
        self.pause = MIN_PAUSE;
    }

    fn end_search(&mut self, now: Instant) {
        match self.phase {
            Phase::Cubic => return,
            Phase::Search(own) if !self.keeps_gain() => self.window = own,
            _ => {}
        }
        self.phase = Phase::Cubic;
        self.next_search = now + self.pause;
        self.pause = MAX_PAUSE.min(4 * self.pause);
    }

    /// Handles the loss of `bytes`, the last of which were sent at `sent`.
    pub(crate) fn handle_loss(
        &mut self,
        (now, sent): (Instant, Instant),
        bytes: u64,
        delay: &Delay,
    ) {
        if self.has_reduced_since(sent) {
            return;
        }
        let packets = bytes as f64 / self.mtu;
        // The estimate of a lossy path needs every loss.
        let may_be_overflow = !delay.has_queue() && !self.is_lossy();
        if may_be_overflow && self.overflow.try_excuse(now, packets, self.window) {
            // Frequent overflows must not postpone the next search for ever.
            if self.phase != Phase::Cubic {
                self.next_search = now + MIN_PAUSE;
                self.keep_gain();
            }
            return;
        }
        let had_background = self.loss.background() > 0.0;
        let is_explained = self.loss.handle_loss(packets, self.load(delay));
        if !had_background && self.loss.background() > 0.0 {
            // Earlier searches have failed for losses that are tolerated now.
            self.next_search = now;
        }
        let is_tolerant = self.phase != Phase::Cubic || self.is_lossy();
        // A link that sends next to nothing cannot relieve a path.
        let is_quiet = !self.is_window_used && self.delivered() + packets < MIN_WINDOW;
        if !is_quiet && (delay.has_queue() || !(is_explained && is_tolerant)) {
            self.reduce(now, delay);
        }
    }

    /// The peer's socket has dropped datagrams.
    pub(crate) fn handle_overflow(&mut self, now: Instant, delay: &Delay) {
        if delay.base() >= overflow::MIN_RTT {
            self.overflow.handle_report(now);
            // The latest search may have failed for that reason.
            self.next_search = self.next_search.min(now + MIN_PAUSE);
        }
    }

    /// Handles the loss of all packets for several round trips (RFC 9002, section 7.6).
    pub(crate) fn handle_outage(&mut self, now: Instant) {
        self.loss.handle_congestion(true);
        self.reduced = Some((now, self.window));
        (self.window, self.phase) = (MIN_WINDOW, Phase::Regain);
    }

    fn reduce(&mut self, now: Instant, delay: &Delay) {
        self.loss.handle_congestion(delay.has_queue());
        // A window that has doubled, or that is not used, is far more than the path has delivered.
        let least = match self.phase {
            Phase::Cubic if self.is_window_used => self.window,
            Phase::Search(own) if self.is_window_used => own,
            // The flows that have filled the queue do not give up more either.
            Phase::SlowStart if self.is_window_used && !delay.shared().is_zero() => self.window,
            Phase::Cubic | Phase::Search(_) => self.window / 2.0,
            Phase::SlowStart | Phase::Regain => self.window / 4.0,
        };
        let used = self
            .delivered()
            .max(self.best_window)
            .max(least)
            .max(SMALL_WINDOW)
            .min(self.window);
        self.reduced = Some((now, used));
        self.end_search(now);
        // A gain that was returned counts towards the reduction.
        if self.window > BETA * used {
            self.window = MIN_WINDOW.max(self.cubic.reduce(used));
        }
    }
}
