//! The TLS handshake on a line that is equally slow in both directions.

use std::time::{Duration, Instant};

use super::PATIENT;
use super::flow::{End, Flow};
use super::line::HEADERS;
use crate::engine::Start;

/// The kernel's `net_setuptime`, within which the first `net_adm:ping/1` needs its link.
const SETUP_TIME: Duration = Duration::from_secs(7);

/// About the size of a hello with its headers.
const HELLO: usize = 300;

const MTU: usize = 1500;

/// One direction of the line, with an endless queue.
struct Direction {
    kbit: f64,
    delay: Duration,
    /// When the queue is empty.
    free: Instant,
}

impl Direction {
    /// Returns when these bytes arrive.
    fn enqueue(&mut self, now: Instant, bytes: usize) -> Instant {
        let seconds = bytes as f64 / 125.0 / self.kbit;
        self.free = self.free.max(now) + Duration::from_secs_f64(seconds);
        self.free + self.delay
    }

    fn carry(&mut self, now: Instant, datagrams: Vec<Vec<u8>>, to: &mut End) {
        for datagram in datagrams {
            let bytes = datagram.len() + HEADERS;
            if bytes <= MTU {
                to.inbox.insert((self.enqueue(now, bytes), 0), datagram);
            }
        }
    }
}

/// The time until the acceptor's hello has arrived. Each hello waits behind the copies of the handshake.
fn time_until_link(kbit: f64, rtt: Duration) -> Duration {
    let start = Instant::now();
    let mut flow = Flow::connect(PATIENT, Start::Dial, None, 1, start);
    let [mut up, mut down] = [(); 2].map(|()| Direction {
        kbit,
        delay: rtt / 2,
        free: start,
    });
    let mut hello_at = None;
    for ms in 0..60_000 {
        let now = start + Duration::from_millis(ms);
        let datagrams = flow.run_sender(now);
        up.carry(now, datagrams, &mut flow.receiver);
        let datagrams = flow.run_receiver(now);
        down.carry(now, datagrams, &mut flow.sender);
        match hello_at {
            None if flow.sender.is_established() => hello_at = Some(up.enqueue(now, HELLO)),
            Some(at) if at <= now => return down.enqueue(now, HELLO) - start,
            _ => {}
        }
    }
    panic!("no link at {kbit} kbit/s and {rtt:?}");
}

#[test]
fn a_link_opens_within_the_setup_time_on_a_slow_line() {
    let lines = [(16.0, 20), (16.0, 300), (32.0, 600), (64.0, 1200)];
    let times = lines.map(|(kbit, ms)| time_until_link(kbit, Duration::from_millis(ms)));
    assert!(times.iter().all(|time| *time < SETUP_TIME), "{times:?}");
}

/// Gossip dials a lost contact every ten seconds, at an address of each IP version.
#[test]
fn unanswered_redials_leave_half_of_a_slow_line_free() {
    const ATTEMPT_MS: u64 = 4000;
    const LINE_BYTES: usize = 10 * 16 * 125;
    let start = Instant::now();
    let mut flow = Flow::connect(PATIENT, Start::Redial, None, 1, start);
    let times = (0..ATTEMPT_MS).map(|ms| start + Duration::from_millis(ms));
    let datagrams = times.flat_map(|now| flow.run_sender(now));
    let bytes: usize = datagrams.map(|one| one.len() + HEADERS).sum();
    assert!(2 * bytes < LINE_BYTES / 2, "{bytes}");
}

#[test]
fn a_wake_repeats_a_lost_first_flight_after_a_few_of_its_known_round_trips() {
    for (rtt_ms, expected_ms) in [(1, 10..50), (20, 40..100), (3000, 500..1100)] {
        let start = Instant::now();
        let wake = Start::Wake(Duration::from_millis(rtt_ms));
        let mut flow = Flow::connect(PATIENT, wake, None, 1, start);
        let sends = |ms: &u64| {
            !flow
                .run_sender(start + Duration::from_millis(*ms))
                .is_empty()
        };
        let repeated_ms = (0..2000).filter(sends).nth(1).unwrap();
        assert!(
            expected_ms.contains(&repeated_ms),
            "{rtt_ms}: {repeated_ms}"
        );
    }
}
