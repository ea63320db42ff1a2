//! The keep-alives of both ends of an idle link, in virtual time. All values are milliseconds.

use std::collections::VecDeque;
use std::ops::Range;

use super::*;

const IDLE: u64 = 5000;

#[derive(Clone, Copy, Debug)]
struct Pair {
    intervals: [u64; 2],
    delay: u64,
}

enum Packet {
    Ping,
    Ack,
}

struct End {
    silence: Silence,
    frames: Frames,
    inbox: VecDeque<(u64, Packet)>,
    pings: Vec<u64>,
    closed: Option<u64>,
}

impl Pair {
    /// Both ends start together, so their first keep-alives cross if their intervals are equal.
    fn run(self, outage: Range<u64>, until: u64) -> [End; 2] {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let mut ends = [0, 1].map(|index| {
            let (keep_alive, idle) = (ms(self.intervals[index]), ms(IDLE));
            let mut silence = Silence::new(start, Timeouts { keep_alive, idle });
            silence.role = [Role::Initiator, Role::Acceptor][index];
            End {
                silence,
                frames: Frames::default(),
                inbox: VecDeque::new(),
                pings: Vec::new(),
                closed: None,
            }
        });
        for (time, index) in (0..until).flat_map(|time| [(time, 0), (time, 1)]) {
            let (now, end) = (start + ms(time), &mut ends[index]);
            let (arrival, mut sent) = (time + self.delay, Vec::new());
            match end.silence.handle_timeout(now, ms(2 * self.delay)) {
                Some(Action::Close) => end.closed = end.closed.or(Some(time)),
                Some(Action::KeepAlive | Action::Probe) => {
                    end.pings.push(time);
                    sent.push((arrival, Packet::Ping));
                }
                None => {}
            }
            while end.inbox.front().is_some_and(|(at, _)| *at <= time) {
                end.frames.received += 1;
                if let Some((_, Packet::Ping)) = end.inbox.pop_front() {
                    end.frames.received_pings += 1;
                    sent.push((arrival, Packet::Ack));
                }
                end.silence.observe(now, end.frames);
            }
            if !outage.contains(&time) {
                ends[1 - index].inbox.extend(sent);
            }
        }
        ends
    }
}

fn pairs() -> Vec<Pair> {
    let mut pairs = Vec::new();
    for intervals in [[1000, 1000], [500, 1000], [1000, 500], [2400, 2400]] {
        pairs.extend([1, 15, 150].map(|delay| Pair { intervals, delay }));
    }
    pairs
}

#[test]
fn an_interval_has_one_keep_alive_also_after_an_outage() {
    for (pair, outage) in pairs()
        .into_iter()
        .flat_map(|pair| [(pair, 0..0), (pair, 3000..6000)])
    {
        let interval = pair.intervals[0].min(pair.intervals[1]);
        let ends = pair.run(outage, 10_000 + 20 * interval);
        let [a, b] = ends.map(|end| end.pings.iter().filter(|at| **at >= 10_000).count());
        assert!((12..=21).contains(&(a + b)), "{a} and {b} of {pair:?}");
        if pair.intervals == [interval; 2] {
            assert!(a.abs_diff(b) <= 1, "{pair:?}");
        }
    }
}

#[test]
fn each_end_probes_a_dead_peer_within_its_interval_and_closes_after_the_idle_timeout() {
    for pair in pairs() {
        for death in (5000..7000).step_by(330) {
            let ends = pair.run(death..u64::MAX, death + 9000);
            for (end, interval) in ends.iter().zip(pair.intervals) {
                let first = death + pair.delay + 25 + interval;
                assert!(end.pings.iter().any(|at| (death..=first).contains(at)));
                let limits = death + IDLE..first + IDLE + 400 + 5 * pair.delay;
                let closed = end.closed.expect("a close");
                assert!(limits.contains(&closed), "{death} {closed} {pair:?}");
            }
        }
    }
}

#[test]
fn both_ends_survive_an_outage_shorter_than_the_idle_timeout() {
    for pair in pairs() {
        for start in (5000..7000).step_by(330) {
            let ends = pair.run(start..start + IDLE - 1, start + 9000);
            assert_eq!(ends.map(|end| end.closed), [None; 2], "{start} {pair:?}");
        }
    }
}
