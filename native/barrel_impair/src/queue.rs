//! One direction of the path, without clock, socket or thread.
//!
//! A packet that arrives passes these stages in turn:
//!
//! ```text
//! blackout -> mtu -> loss -> duplication -> line (rate, queue) -> delay, jitter, hold
//! ```
//!
//! Time is a monotonic [`Duration`] since the start. All decisions about a packet are made when
//! it arrives, so a changed setting affects only later packets.
//!
//! Every arrival draws the same number of random values, whatever the settings. So the lost
//! packets depend only on the seed, the loss settings and the packet count. Enabling jitter, for
//! example, does not change them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};

use crate::settings::Settings;

/// Maximum bytes in flight in one direction: one second at 1 Gbit/s. It keeps an unlimited sender
/// from using all memory.
pub const MAX_HELD: usize = 128 << 20;

/// What happened to a packet that arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It was queued for delivery, once or twice.
    Queued,
    /// Lost at random.
    Lost,
    /// The queue was full.
    Dropped,
    /// It exceeded the MTU.
    TooLarge,
    /// It was dropped by a blackout.
    Blackout,
}

/// Counters. All but the last four count packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Arrived.
    pub received: u64,
    /// Delivered, including duplicates.
    pub delivered: u64,
    /// Lost at random.
    pub lost: u64,
    /// Sent a second time.
    pub duplicated: u64,
    /// Held back. Whether other packets overtook them depends on the traffic.
    pub reordered: u64,
    /// Dropped because the queue was full.
    pub dropped: u64,
    /// Dropped because they exceeded the MTU.
    pub too_large: u64,
    /// Dropped by a blackout.
    pub blackout: u64,
    /// Currently in flight.
    pub held: u64,
    /// Bytes delivered.
    pub bytes: u64,
    /// Bytes of the largest packet that arrived.
    pub largest: u64,
    /// The longest time in microseconds by which a delivery was late, for lack of CPU.
    pub late_max_us: u64,
    /// The mean lateness of all deliveries in microseconds.
    pub late_mean_us: u64,
}

/// One direction of a path.
pub struct Queue<P> {
    settings: Settings,
    rng: ChaCha8Rng,
    /// Whether the previous packet was lost; the state of the burst model.
    in_burst: bool,
    line: Line,
    /// The earliest delivery time for the next packet that is not reordered.
    latest: Duration,
    /// By due time, then by arrival.
    waiting: BTreeMap<(Duration, u64), (usize, P)>,
    arrivals: u64,
    held_bytes: usize,
    /// The total lateness of all deliveries.
    late: Duration,
    stats: Stats,
}

/// The random numbers of one arrival, each uniform in [0, 1).
struct Draws {
    loss: f64,
    duplicate: f64,
    reorder: [f64; 2],
    jitter: [f64; 2],
}

impl<P: Clone> Queue<P> {
    /// Creates a queue without impairments. Queues with the same seed and different numbers draw
    /// independent random values.
    pub fn new(seed: u64, number: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(number);
        Self {
            settings: Settings::default(),
            rng,
            in_burst: false,
            line: Line::default(),
            latest: Duration::ZERO,
            waiting: BTreeMap::new(),
            arrivals: 0,
            held_bytes: 0,
            late: Duration::ZERO,
            stats: Stats::default(),
        }
    }

    /// Returns the settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the settings for modification.
    pub fn settings_mut(&mut self) -> &mut Settings {
        &mut self.settings
    }

    /// Returns the counters.
    pub fn stats(&self) -> Stats {
        Stats {
            held: self.waiting.len() as u64,
            late_mean_us: self.late.as_micros() as u64 / self.stats.delivered.max(1),
            ..self.stats
        }
    }

    /// Handles an arriving packet. `size` includes the IP header.
    pub fn handle_packet(&mut self, now: Duration, size: usize, packet: P) -> Outcome {
        let draws = self.draw();
        self.stats.received += 1;
        self.stats.largest = self.stats.largest.max(size as u64);
        let lost = self.is_lost(draws.loss);
        if self.settings.blackout {
            self.stats.blackout += 1;
            return Outcome::Blackout;
        }
        if self.settings.mtu.is_some_and(|mtu| size > mtu) {
            self.stats.too_large += 1;
            return Outcome::TooLarge;
        }
        if lost {
            self.stats.lost += 1;
            return Outcome::Lost;
        }
        if draws.duplicate < self.settings.duplicate {
            self.stats.duplicated += 1;
            let first = self.enqueue(now, size, packet.clone(), draws.reorder[0], draws.jitter[0]);
            let _ = self.enqueue(now, size, packet, draws.reorder[1], draws.jitter[1]);
            return first;
        }
        self.enqueue(now, size, packet, draws.reorder[0], draws.jitter[0])
    }

    /// Returns when the next packet is due.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Duration> {
        self.waiting.first_key_value().map(|((due, _), _)| *due)
    }

    /// Returns the next packet that is due. Call it until it returns `None`.
    #[must_use]
    pub fn poll_output(&mut self, now: Duration) -> Option<P> {
        let entry = self.waiting.first_entry().filter(|e| e.key().0 <= now)?;
        let late = now.saturating_sub(entry.key().0);
        let (size, packet) = entry.remove();
        self.held_bytes -= size;
        self.late += late;
        self.stats.late_max_us = self.stats.late_max_us.max(late.as_micros() as u64);
        self.stats.delivered += 1;
        self.stats.bytes += size as u64;
        Some(packet)
    }

    fn draw(&mut self) -> Draws {
        let mut next = || (self.rng.next_u64() >> 11) as f64 / (1u64 << 53) as f64;
        Draws {
            loss: next(),
            duplicate: next(),
            reorder: [next(), next()],
            jitter: [next(), next()],
        }
    }

    /// Decides whether a packet is lost: independently, or by the two-state Gilbert model.
    ///
    /// In a burst all packets are lost. A burst ends with probability `1 / burst`, so `burst` is its
    /// mean length. Bursts start at the rate that makes the overall loss equal to `loss`.
    fn is_lost(&mut self, draw: f64) -> bool {
        let loss = self.settings.loss;
        self.in_burst = match self.settings.burst {
            None => draw < loss,
            Some(_) if loss == 0.0 => false,
            Some(burst) if self.in_burst => draw >= 1.0 / burst,
            Some(burst) => draw < loss / (1.0 - loss) / burst,
        };
        self.in_burst
    }

    fn enqueue(
        &mut self,
        now: Duration,
        size: usize,
        packet: P,
        reorder: f64,
        jitter: f64,
    ) -> Outcome {
        if self.held_bytes + size > MAX_HELD {
            self.stats.dropped += 1;
            return Outcome::Dropped;
        }
        let Some(sent) = self
            .line
            .send(now, size, self.settings.rate, self.settings.queue)
        else {
            self.stats.dropped += 1;
            return Outcome::Dropped;
        };
        let due = sent + self.settings.delay + self.settings.jitter.mul_f64(jitter);
        let due = if reorder < self.settings.reorder {
            self.stats.reordered += 1;
            due + self.settings.hold
        } else {
            self.latest = self.latest.max(due);
            self.latest
        };
        self.waiting.insert((due, self.arrivals), (size, packet));
        self.arrivals += 1;
        self.held_bytes += size;
        Outcome::Queued
    }
}

/// A rate-limited line that sends one packet at a time.
#[derive(Default)]
struct Line {
    /// When the line becomes idle.
    free_at: Duration,
    /// The finish time and size of each packet that is waiting or being sent.
    passing: VecDeque<(Duration, usize)>,
    waiting: usize,
}

impl Line {
    /// Returns when the packet will have been sent, or `None` if the queue is full. An idle line
    /// accepts a packet of any size.
    fn send(
        &mut self,
        now: Duration,
        size: usize,
        rate: Option<u64>,
        capacity: usize,
    ) -> Option<Duration> {
        while let Some(&(end, size)) = self.passing.front()
            && end <= now
        {
            self.passing.pop_front();
            self.waiting -= size;
        }
        let Some(rate) = rate else {
            return Some(now);
        };
        if !self.passing.is_empty() && self.waiting + size > capacity {
            return None;
        }
        let nanos = size as u64 * 8 * 1_000_000_000 / rate;
        let end = self.free_at.max(now) + Duration::from_nanos(nanos);
        self.free_at = end;
        self.waiting += size;
        self.passing.push_back((end, size));
        Some(end)
    }
}
