//! Sizes the receive window of a link by the bytes that it delivers in a round trip.
//!
//! Bytes that a slow reader has not taken wait in this window, and every later message waits
//! behind them. So it is only as large as the path needs.

use std::time::{Duration, Instant};

/// The smallest window of a single busy link: enough for full speed within a machine or a rack.
const FLOOR: u64 = 1 << 20;

/// The bulk of all links competes for the processors, and on the main socket for one buffer. So up
/// to this many links divide the floor. A smaller part
/// makes the sender wait for every update of the window.
const MAX_SHARING: u64 = super::bulk_links::MAX_COUNT as u64;

/// Round trips of data that fit: one in flight, and the rest behind a packet that is lost twice.
const ROUND_TRIPS: f64 = 4.0;

/// The shortest time over which the rate is measured.
const MIN_PERIOD: Duration = Duration::from_millis(10);

/// The window of a link is at most this many times that of a stream.
const STREAM_WINDOWS: u64 = 4;

/// A stream that is not read for this time gets extra window, so that it does not block the others.
pub(super) const STALL: Duration = Duration::from_millis(50);

/// Several stalled streams fill any window, and so does one whose sender ignores its
/// [credits](super::credit). The streams of a peer take turns, so gossip gets through if the window
/// opens by `TRICKLE` bytes at this interval.
const TRICKLE_INTERVAL: Duration = Duration::from_millis(100);
const TRICKLE: u64 = 8 << 10;

/// How far those steps may take the window beyond its limit: enough for about a minute, after which
/// `net_ticktime` ends the channel of a VM that is stuck.
const TRICKLE_RESERVE: u64 = 10 << 20;

/// The streams of a link after a turn.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    /// Bytes that readers have taken in this turn.
    pub(super) read: u64,
    /// Bytes that were taken from quinn and still wait. quinn counts them as read.
    pub(super) held: u64,
    pub(super) stalled: u64,
}

pub(super) struct ReceiveWindow {
    stream_window: u64,
    /// The limit of bytes that the peer has sent and readers have not taken.
    size: u64,
    /// The size that quinn uses: `size` without the held bytes.
    open: u64,
    held: u64,
    /// The size that the path needs.
    needed: u64,
    /// Credit that the peer still has from a larger window. It cannot be taken back.
    excess: u64,
    /// While a stream is stalled: the least size, and when it is raised next.
    trickle: Option<(u64, Instant)>,
    period_start: Instant,
    period_bytes: u64,
    /// The most links of this node that carried bulk at once in this period.
    sharing: u64,
}

impl ReceiveWindow {
    pub(super) fn new(now: Instant, stream_window: u32) -> Self {
        Self {
            stream_window: stream_window.into(),
            size: 0,
            open: 0,
            held: 0,
            needed: FLOOR,
            excess: 0,
            trickle: None,
            period_start: now,
            period_bytes: 0,
            sharing: 1,
        }
    }

    /// Notes that this link is one of `links` that carry bulk now.
    pub(super) fn share_floor(&mut self, links: usize) {
        self.sharing = self.sharing.max(links as u64).min(MAX_SHARING);
    }

    /// When [`update`](Self::update) must be called even if nothing is read.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.trickle.map(|(_, at)| at)
    }

    /// Returns the new size for quinn if it changes.
    pub(super) fn update(&mut self, now: Instant, rtt: Duration, usage: Usage) -> Option<u64> {
        self.measure(now, rtt, usage.read);
        // Held bytes have used their credit earlier.
        let was_held = self.held.saturating_sub(usage.held);
        self.excess = (self.excess).saturating_sub(usage.read.saturating_sub(was_held));
        self.held = usage.held;
        let is_step = usage.stalled > 0 && self.deadline().is_none_or(|at| at <= now);
        if is_step {
            self.trickle = Some((self.held + TRICKLE, now + TRICKLE_INTERVAL));
        } else if usage.stalled == 0 {
            self.trickle = None;
        }
        let size = self.choose_size(usage.stalled);
        let has_grown = size > self.size;
        if has_grown || self.excess == 0 {
            self.excess += self.size.saturating_sub(size);
            self.size = size;
        }
        let open = self.size.saturating_sub(self.held);
        // Each increase costs a frame, so small ones are collected.
        let is_due = is_step || has_grown || open >= self.open + self.size / 8;
        (open < self.open || open > self.open && is_due).then(|| {
            self.open = open;
            open
        })
    }

    fn measure(&mut self, now: Instant, rtt: Duration, read: u64) {
        self.period_bytes += read;
        let period = now.saturating_duration_since(self.period_start);
        if period >= rtt.max(MIN_PERIOD) {
            let measured = self.period_bytes as f64 * ROUND_TRIPS * rtt.div_duration_f64(period);
            let floor = FLOOR / std::mem::replace(&mut self.sharing, 1);
            self.needed = floor.max(measured as u64).max(self.needed / 8 * 7);
            (self.period_start, self.period_bytes) = (now, 0);
        }
    }

    fn choose_size(&self, stalled: u64) -> u64 {
        let limit = STREAM_WINDOWS * self.stream_window;
        let wanted = self.needed + stalled * self.stream_window;
        let least = self.trickle.map_or(0, |(least, _)| least);
        let least = least.min((limit + TRICKLE_RESERVE).saturating_sub(self.excess));
        let floor = FLOOR.min(limit);
        wanted
            .min(limit.saturating_sub(self.excess).max(floor))
            .max(least)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const STREAM: u32 = 8 << 20;
    const LIMIT: u64 = 4 * STREAM as u64;

    /// The size after a second at 100 MB/s.
    fn size_at(rtt: Duration) -> u64 {
        shared_size_at(rtt, |_| 1)
    }

    /// The same, with the number of busy links for each millisecond.
    fn shared_size_at(rtt: Duration, links: impl Fn(u64) -> usize) -> u64 {
        let start = Instant::now();
        let mut window = ReceiveWindow::new(start, STREAM);
        let usage = Usage {
            read: 100_000,
            ..Usage::default()
        };
        for ms in 1..=1000 {
            window.share_floor(links(ms));
            window.update(start + Duration::from_millis(ms), rtt, usage);
        }
        window.size
    }

    /// A window, quinn's accounting of it, and a peer that ignores credits.
    struct Link {
        window: ReceiveWindow,
        now: Instant,
        /// Bytes that the peer may still send.
        credit: u64,
        /// quinn's window, and the reads that return no credit because that window has shrunk.
        open: u64,
        debt: u64,
        held: u64,
    }

    impl Link {
        fn new() -> Self {
            let now = Instant::now();
            Self {
                window: ReceiveWindow::new(now, STREAM),
                now,
                credit: 0,
                open: 0,
                debt: 0,
                held: 0,
            }
        }

        /// One turn, in which at most `arriving` bytes arrive and at most `read` are read.
        fn turn(&mut self, arriving: u64, read: u64, stalled: u64) {
            self.now += MIN_PERIOD;
            let arrived = arriving.min(self.credit);
            let paid = arrived.min(self.debt);
            (self.credit, self.debt) = (self.credit - paid, self.debt - paid);
            let read = read.min(self.held + arrived);
            self.held = self.held + arrived - read;
            let held = self.held;
            let usage = Usage {
                read,
                held,
                stalled,
            };
            if let Some(open) = self.window.update(self.now, MIN_PERIOD, usage) {
                self.credit += open.saturating_sub(self.open);
                self.debt += self.open.saturating_sub(open);
                self.open = open;
            }
        }
    }

    #[test]
    fn the_window_grows_with_the_round_trip_up_to_its_limit() {
        assert_eq!(size_at(Duration::from_micros(100)), FLOOR);
        assert_eq!(size_at(Duration::from_millis(20)), 8_000_000);
        assert_eq!(size_at(Duration::from_millis(200)), LIMIT);
    }

    #[test]
    fn busy_links_share_the_floor_but_keep_what_their_paths_need() {
        let (short, long) = (Duration::from_micros(100), Duration::from_millis(20));
        assert_eq!(shared_size_at(short, |_| 2), FLOOR / 2);
        assert_eq!(shared_size_at(short, |_| 8), FLOOR / 4);
        assert_eq!(shared_size_at(long, |_| 8), size_at(long));
        let until_980_ms = |ms| if ms < 980 { 4 } else { 1 };
        assert_eq!(shared_size_at(short, until_980_ms), FLOOR);
    }

    #[test]
    fn a_stalled_stream_leaves_room_for_the_others() {
        let mut link = Link::new();
        link.turn(0, 0, 1);
        assert_eq!(link.credit, u64::from(STREAM) + FLOOR);
    }

    #[test]
    fn a_peer_that_ignores_credits_can_send_in_every_interval_of_a_stall_until_the_reserve_is_used()
    {
        let (mut link, mut open_intervals) = (Link::new(), 0);
        loop {
            let before = link.held;
            (0..10).for_each(|_| link.turn(64 << 10, 0, 1));
            if link.held == before {
                break;
            }
            open_intervals += 1;
        }
        assert!(open_intervals * TRICKLE_INTERVAL > Duration::from_mins(3));
        assert!(link.held <= LIMIT + TRICKLE_RESERVE + (64 << 10));
    }

    proptest! {
        #[test]
        fn held_bytes_and_the_credit_of_the_peer_stay_within_the_limit_and_the_window_reopens(
            steps in prop::collection::vec(
                (0..4_000_000u64, prop_oneof![Just(0), 0..8_000_000u64], 0..6u64),
                1..300,
            ),
        ) {
            let mut link = Link::new();
            for (arriving, read, stalled) in steps {
                link.turn(arriving, read, stalled);
                prop_assert!(link.window.size >= FLOOR);
                // quinn returns the credit for the bytes of one turn before the window can shrink.
                prop_assert!(link.held + link.credit <= LIMIT + TRICKLE_RESERVE + 4_000_000);
            }
            link.turn(0, u64::MAX, 0);
            prop_assert!(link.credit >= FLOOR / 8 * 7);
        }

        #[test]
        fn the_credit_of_the_peer_never_exceeds_the_limit_while_nothing_is_held(
            steps in prop::collection::vec((0..4_000_000u64, 0..6u64), 1..100),
        ) {
            let mut link = Link::new();
            for (read, stalled) in steps {
                link.turn(read, read, stalled);
                prop_assert!(link.window.size >= FLOOR);
                prop_assert!(link.credit <= LIMIT);
            }
        }
    }
}
