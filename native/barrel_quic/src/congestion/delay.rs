//! Finds the *base* of a path: its round trip without the queue that this link causes.
//!
//! A shorter round trip lowers the base at once. Longer ones may come from a longer route, from other
//! traffic, or from this link, and only a packet that was sent with nothing else in flight tells
//! which. A busy link has no such packet, so it *drains*: it sends no new data until its flight is empty.

use std::time::{Duration, Instant};

/// A base may rise when no packet was prompt for this time, which is longer than a burst of other links.
const STALE_AFTER: Duration = Duration::from_secs(1);

/// A drain costs the data of one round trip. So it is repeated only after both this time and this
/// many round trips, or after a few rounds if the delay is too long to accept.
const DRAIN_INTERVAL: Duration = Duration::from_secs(5);
const DRAIN_ROUNDS: u32 = 32;
const URGENT_DRAIN_ROUNDS: u32 = 8;

/// A delay indicates a queue if it exceeds both a quarter of the base and this time, which
/// scheduling and delayed acknowledgements can cause.
const MIN_QUEUE_DELAY: Duration = Duration::from_millis(5);

/// What full datagrams on a slow line and delayed acknowledgements can add to the base.
const UNSHARED: Duration = Duration::from_millis(25);

/// The round trips of one path.
#[derive(Clone)]
pub(crate) struct Delay {
    /// The shortest round trip ever.
    lowest: Duration,
    base: Duration,
    confirmed: Instant,
    latest: Duration,
    /// The shortest round trips of the current round and of the previous one. A pause of a machine
    /// delays only some packets, and a queue all.
    shortest: [Duration; 2],
    round_start: Instant,
    /// The latest period in which nothing was in flight. It has no end while it lasts.
    empty: (Instant, Option<Instant>),
    is_draining: bool,
    drained: Option<Instant>,
}

impl Delay {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            lowest: Duration::MAX,
            base: Duration::MAX,
            confirmed: now,
            latest: Duration::ZERO,
            shortest: [Duration::MAX; 2],
            round_start: now,
            empty: (now, None),
            is_draining: false,
            drained: None,
        }
    }

    /// [`Duration::MAX`] until the first acknowledgement.
    pub(crate) fn base(&self) -> Duration {
        self.base
    }

    pub(crate) fn lowest(&self) -> Duration {
        self.lowest
    }

    /// What other traffic or a longer route has added to the base.
    pub(crate) fn added(&self) -> Duration {
        self.base - self.lowest
    }

    /// The part of [`added`](Self::added) that this link cannot have caused.
    pub(crate) fn shared(&self) -> Duration {
        self.added().saturating_sub(UNSHARED)
    }

    /// The shortest round trip of a recent packet.
    pub(crate) fn recent(&self) -> Duration {
        self.shortest[0].min(self.shortest[1])
    }

    /// Whether all recent packets have waited in a queue.
    pub(crate) fn has_queue(&self) -> bool {
        self.recent().saturating_sub(self.base) > self.queue_threshold()
    }

    /// Whether the delay is below half of what indicates a queue.
    pub(crate) fn has_room(&self) -> bool {
        self.recent().saturating_sub(self.base) <= self.queue_threshold() / 2
    }

    /// The same for the latest packet alone.
    pub(crate) fn is_prompt(&self) -> bool {
        self.latest.saturating_sub(self.base) <= self.queue_threshold() / 2
    }

    fn queue_threshold(&self) -> Duration {
        MIN_QUEUE_DELAY.max(self.base / 4)
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining
    }

    /// Records a transmit that follows other packets in flight.
    pub(crate) fn handle_load(&mut self, now: Instant) {
        self.empty.1.get_or_insert(now);
    }

    /// Records that nothing is in flight.
    pub(crate) fn handle_empty(&mut self, now: Instant) {
        if self.empty.1.is_some() {
            self.empty = (now, None);
        }
        self.is_draining = false;
    }

    /// Starts a drain if the base is stale. `is_urgent`: the link slows down because of the delay.
    pub(crate) fn consider_drain(&mut self, now: Instant, is_urgent: bool) {
        let interval = if is_urgent {
            self.recent().saturating_mul(URGENT_DRAIN_ROUNDS)
        } else {
            DRAIN_INTERVAL.max(self.base.saturating_mul(DRAIN_ROUNDS))
        };
        let is_allowed = self.drained.is_none_or(|at| now - at > interval);
        if is_allowed && self.is_stale(now) {
            (self.is_draining, self.drained) = (true, Some(now));
        }
    }

    fn is_stale(&self, at: Instant) -> bool {
        at > self.confirmed + STALE_AFTER
    }

    /// Records an acknowledgement. Returns whether it starts a round: it is the first for a packet
    /// that was sent in the current one.
    pub(crate) fn handle_ack(&mut self, now: Instant, sent: Instant) -> bool {
        let is_new_round = sent >= self.round_start;
        if is_new_round {
            self.round_start = now;
            self.shortest = [Duration::MAX, self.shortest[0]];
        }
        let rtt = now.saturating_duration_since(sent);
        self.shortest[0] = self.shortest[0].min(rtt);
        self.latest = rtt;
        self.lowest = self.lowest.min(rtt);
        self.base = self.base.min(rtt);
        // Frames of the transport itself are sent during a drain, and may keep the flight from emptying.
        self.is_draining &= self.drained.is_some_and(|at| sent <= at + rtt);
        let was_alone = sent >= self.empty.0 && self.empty.1.is_none_or(|end| sent <= end);
        if was_alone && self.is_stale(sent) {
            self.base = self.recent();
            self.confirmed = now;
        } else if self.is_prompt() {
            self.confirmed = now;
        }
        is_new_round
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// A link in virtual time that has found a base of 20 ms.
    fn link() -> (Delay, Instant) {
        let start = Instant::now();
        let mut delay = Delay::new(start);
        delay.handle_ack(start + 20 * MS, start);
        (delay, start + 20 * MS)
    }

    /// Simulates round trips with a full flight, until a drain starts or `rounds` are over.
    fn load(delay: &mut Delay, now: &mut Instant, rounds: u32, rtt: Duration) -> u32 {
        let mut done = 0;
        while done < rounds && !delay.is_draining() {
            delay.handle_load(*now);
            let sent = *now + MS;
            *now = sent + rtt;
            delay.handle_ack(*now, sent);
            delay.consider_drain(*now, false);
            done += 1;
        }
        done
    }

    fn send_alone(delay: &mut Delay, now: &mut Instant, rtt: Duration) {
        delay.handle_empty(*now);
        delay.handle_ack(*now + rtt, *now);
        *now += rtt;
    }

    #[test]
    fn a_queue_of_this_link_does_not_raise_the_base_and_is_drained_rarely() {
        let (mut delay, mut now) = link();
        assert_eq!(load(&mut delay, &mut now, 100, 99 * MS), 11);
        assert!(delay.has_queue());
        send_alone(&mut delay, &mut now, 20 * MS);
        assert_eq!(delay.base(), 20 * MS);
        assert_eq!(load(&mut delay, &mut now, 100, 99 * MS), 50);
    }

    #[test]
    fn a_delay_that_outlasts_a_drain_is_the_base_until_a_packet_is_faster() {
        let (mut delay, mut now) = link();
        load(&mut delay, &mut now, 100, 99 * MS);
        send_alone(&mut delay, &mut now, 90 * MS);
        assert_eq!((delay.base(), delay.added()), (90 * MS, 70 * MS));
        assert!(delay.has_room());
        load(&mut delay, &mut now, 1, 30 * MS);
        assert_eq!(delay.base(), 30 * MS);
    }

    #[test]
    fn a_drain_ends_even_if_the_flight_never_empties() {
        let (mut delay, mut now) = link();
        load(&mut delay, &mut now, 100, 99 * MS);
        delay.handle_ack(now + 100 * MS, now + MS);
        assert!(delay.is_draining());
        delay.handle_ack(now + 200 * MS, now + 101 * MS);
        assert!(!delay.is_draining());
    }

    #[test]
    fn one_late_packet_does_not_raise_the_base() {
        let (mut delay, mut now) = link();
        now += 2 * STALE_AFTER;
        send_alone(&mut delay, &mut now, 3000 * MS);
        assert_eq!(delay.base(), 20 * MS);
    }

    #[test]
    fn a_link_without_a_queue_never_drains() {
        let (mut delay, mut now) = link();
        assert_eq!(load(&mut delay, &mut now, 1000, 21 * MS), 1000);
    }
}
