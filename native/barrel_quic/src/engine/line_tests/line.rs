//! A simulated line that the data of several flows share.

use std::time::{Duration, Instant};

use proptest::prelude::Rng;
use proptest::test_runner::{RngAlgorithm, TestRng};

use super::flow::{End, Flow, Kind};
use crate::engine::Start;

/// Events within this time are handled together, as by one read of a socket.
const BATCH: Duration = Duration::from_micros(50);

/// The IPv4 and UDP headers.
pub(super) const HEADERS: usize = 28;

/// The properties of a line. Only loss and delay apply to acknowledgements.
#[derive(Clone, Copy, Debug)]
pub(super) struct Path {
    pub(super) mbit: f64,
    pub(super) rtt_ms: f64,
    /// A packet that would wait longer is dropped.
    pub(super) queue_ms: f64,
    /// The line has no queue. A packet that exceeds the rate by more than `queue_ms` is dropped.
    pub(super) is_policed: bool,
    /// The part of the packets that is lost at random.
    pub(super) loss: f64,
    /// The part of the packets that is late, and by how many milliseconds.
    pub(super) late: (f64, f64),
    /// Each packet is delayed by at most this time, and keeps its place.
    pub(super) jitter_ms: f64,
    /// Each machine pauses ten times a second on average, for at most this time.
    pub(super) pauses_ms: f64,
    pub(super) mtu: usize,
}

impl Path {
    pub(super) const fn new(mbit: f64, rtt_ms: f64, queue_ms: f64) -> Self {
        Self {
            mbit,
            rtt_ms,
            queue_ms,
            is_policed: false,
            loss: 0.0,
            late: (0.0, 0.0),
            jitter_ms: 0.0,
            pauses_ms: 0.0,
            mtu: 1500,
        }
    }

    pub(super) const fn losing(self, loss: f64) -> Self {
        Self { loss, ..self }
    }

    pub(super) const fn reordering(self, part: f64, late_ms: f64) -> Self {
        let late = (part, late_ms);
        Self { late, ..self }
    }

    pub(super) const fn policed(mut self) -> Self {
        self.is_policed = true;
        self
    }

    pub(super) const fn jittering(self, jitter_ms: f64) -> Self {
        Self { jitter_ms, ..self }
    }

    pub(super) const fn pausing(self, pauses_ms: f64) -> Self {
        Self { pauses_ms, ..self }
    }
}

fn millis(ms: f64) -> Duration {
    Duration::from_secs_f64(ms / 1000.0)
}

/// The result of a period.
#[derive(Debug, Default)]
pub(super) struct Period {
    /// The part of the line's rate that each flow has delivered. Headers take about 4 %.
    pub(super) rates: Vec<f64>,
    /// The part of the packets that the queue or the policer has dropped.
    pub(super) overflow: f64,
    /// The mean time of a packet in the queue.
    pub(super) queued_ms: f64,
}

impl Period {
    /// The first flow's part of what all flows have delivered.
    pub(super) fn share(&self) -> f64 {
        self.rates[0] / self.rates.iter().sum::<f64>()
    }
}

pub(super) struct Line {
    pub(super) path: Path,
    pub(super) flows: Vec<Flow>,
    /// Each entry drops the next datagram of a sender that has this size.
    pub(super) sizes_to_drop: Vec<usize>,
    origin: Instant,
    pub(super) now: Instant,
    /// When the queue is empty.
    free: Instant,
    /// When the latest packet has left the queue, with its jitter.
    latest: Instant,
    next_pause: Instant,
    datagrams: u64,
    /// The sums of the current period, and the number of its packets.
    sums: (Period, f64),
    rng: TestRng,
}

impl Line {
    /// Connects the flows, none of which sends yet.
    pub(super) fn idle(path: Path, kinds: &[Kind], known: Option<u16>, seed: u8) -> Self {
        let now = Instant::now();
        let connect = |kind: &Kind| Flow::connect(*kind, Start::Dial, known, seed, now);
        // The size of a TLS signature varies. On a line without a rate that changes no time, so
        // every run has the same result.
        let mut ideal = Path::new(f64::INFINITY, path.rtt_ms, 0.0);
        ideal.mtu = path.mtu;
        let mut line = Self {
            path: ideal,
            flows: kinds.iter().map(connect).collect(),
            sizes_to_drop: Vec::new(),
            origin: now,
            now,
            free: now,
            latest: now,
            next_pause: now,
            datagrams: 0,
            sums: Default::default(),
            rng: TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]),
        };
        line.run(2.0 + path.rtt_ms / 10.0);
        line.rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
        (line.path, line.next_pause) = (path, line.now);
        line
    }

    /// Connects the flows, and starts them together.
    pub(super) fn busy(path: Path, kinds: &[Kind], seed: u8) -> Self {
        let mut line = Self::idle(path, kinds, None, seed);
        line.flows.iter_mut().for_each(Flow::start);
        line
    }

    pub(super) fn run(&mut self, seconds: f64) -> Period {
        let before: Vec<_> = self.flows.iter().map(Flow::delivered).collect();
        let end = self.now + Duration::from_secs_f64(seconds);
        self.step(true);
        while let Some(next) = self.next_event().filter(|next| *next < end) {
            self.now = next.max(self.now + BATCH);
            self.step(false);
        }
        self.now = self.now.max(end);
        let capacity = self.path.mbit * 125_000.0 * seconds;
        let rate = |(flow, before): (&Flow, u64)| (flow.delivered() - before) as f64 / capacity;
        let (sums, packets) = std::mem::take(&mut self.sums);
        Period {
            rates: self.flows.iter().zip(before).map(rate).collect(),
            overflow: sums.overflow / packets,
            queued_ms: sums.queued_ms / packets,
        }
    }

    fn next_event(&mut self) -> Option<Instant> {
        let flows = self.flows.iter_mut();
        let ends = flows.flat_map(|flow| [&mut flow.sender, &mut flow.receiver]);
        ends.filter_map(|end| end.next_event(self.origin)).min()
    }

    fn draw(&mut self) -> f64 {
        f64::from(self.rng.next_u32()) / 2f64.powi(32)
    }

    /// Gives a turn to each end that has something to do, or to all.
    fn step(&mut self, is_for_all: bool) {
        let (now, origin) = (self.now, self.origin);
        self.pause_machines();
        let is_due = |end: &mut End| {
            let has_event = end.next_event(origin).is_some_and(|at| at <= now);
            has_event || is_for_all && end.paused_until <= now
        };
        for index in 0..self.flows.len() {
            if is_due(&mut self.flows[index].receiver) {
                for datagram in self.flows[index].run_receiver(now) {
                    if let Some(key) = self.propagate(now, &datagram) {
                        self.flows[index].sender.inbox.insert(key, datagram);
                    }
                }
            }
            if is_due(&mut self.flows[index].sender) {
                for datagram in self.flows[index].run_sender(now) {
                    let sent = self.enqueue(&datagram);
                    if let Some(key) = sent.and_then(|sent| self.propagate(sent, &datagram)) {
                        self.flows[index].receiver.inbox.insert(key, datagram);
                    }
                }
            }
        }
    }

    fn pause_machines(&mut self) {
        if self.path.pauses_ms == 0.0 || self.now < self.next_pause {
            return;
        }
        self.next_pause = self.now + millis(100.0 * self.draw());
        let until = self.now + millis(self.path.pauses_ms * self.draw());
        let is_sender = self.draw() < 0.5;
        for flow in &mut self.flows {
            let end = if is_sender {
                &mut flow.sender
            } else {
                &mut flow.receiver
            };
            end.paused_until = end.paused_until.max(until);
        }
    }

    /// Returns when a packet of a sender starts on its way, unless it is dropped.
    fn enqueue(&mut self, datagram: &[u8]) -> Option<Instant> {
        let to_drop = &mut self.sizes_to_drop;
        if let Some(index) = to_drop.iter().position(|size| *size == datagram.len()) {
            to_drop.remove(index);
            return None;
        }
        let (path, size, (sums, packets)) = (self.path, datagram.len() + HEADERS, &mut self.sums);
        if size > path.mtu {
            return None;
        }
        *packets += 1.0;
        let wait = self.free.saturating_duration_since(self.now);
        if wait > millis(path.queue_ms) {
            sums.overflow += 1.0;
            return None;
        }
        self.free = self.now + wait + millis(size as f64 / 125.0 / path.mbit);
        let mut sent = self.now;
        if !path.is_policed {
            sums.queued_ms += wait.as_secs_f64() * 1000.0;
            sent = self.free;
        }
        if path.jitter_ms > 0.0 {
            sent = (sent + millis(path.jitter_ms * self.draw())).max(self.latest);
            self.latest = sent;
        }
        let is_late = self.draw() < path.late.0;
        Some(sent + millis(if is_late { path.late.1 } else { 0.0 }))
    }

    /// Returns the place of a packet in the inbox, unless it is lost.
    fn propagate(&mut self, sent: Instant, datagram: &[u8]) -> Option<(Instant, u64)> {
        self.datagrams += 1;
        let arrives = self.draw() >= self.path.loss && datagram.len() + HEADERS <= self.path.mtu;
        arrives.then(|| (sent + millis(self.path.rtt_ms / 2.0), self.datagrams))
    }
}
