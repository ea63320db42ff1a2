//! Tells a slow TCP connection from a failed one.
//!
//! When a line slows down, its queue holds seconds of data. TCP's acknowledgements for the other
//! direction wait in that queue too, so TCP stops sending there, and no answer reaches the sender of
//! the data. Only the system's [counters] show that the connection works.
//!
//! A connection is *slow* while segments pass and data is overdue. A black hole passes no segments.
//! A proxy whose backend hangs acknowledges in time, or not at all.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::counters::{self, Counters};

/// The time between two samples, plus a round trip. Longer than TCP delays an acknowledgement.
const INTERVAL: Duration = Duration::from_millis(250);

/// Upper limit for that round trip, so that a sample precedes each probe of a link.
const MAX_RTT: Duration = Duration::from_millis(650);

/// Sampling starts after this many bytes, so that most keep-alives cause no further wake-up.
const START_BYTES: usize = 1024;

/// After this many slow samples in a row, partial segments wait for the next sample. Otherwise a
/// datagram of 1452 bytes takes two segments, and each of QUIC's acknowledgements takes one.
const COALESCE_AFTER: u32 = 3;

/// What has passed one connection. The byte counts wrap.
#[derive(Default)]
pub(crate) struct Progress {
    /// Bytes of both directions.
    moved: AtomicUsize,
    /// Received bytes of complete frames.
    framed: AtomicUsize,
    active: Notify,
    /// Guards the time of the latest read.
    read_at: Mutex<Option<Instant>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    counters: Counters,
    framed: usize,
}

impl Progress {
    /// Counts a read of `bytes`, which has completed frames of `framed` bytes.
    pub(crate) fn count_read(&self, bytes: usize, framed: usize) {
        *self.read_at.lock() = Some(Instant::now());
        self.framed.fetch_add(framed, Ordering::Relaxed);
        self.count_moved(bytes);
    }

    pub(super) fn count_moved(&self, bytes: usize) {
        let before = self.moved.fetch_add(bytes, Ordering::Relaxed);
        if before % START_BYTES + bytes >= START_BYTES {
            self.active.notify_one();
        }
    }

    pub(crate) fn read_at(&self) -> Option<Instant> {
        *self.read_at.lock()
    }

    /// See [`TcpIo::watch`](super::TcpIo::watch).
    pub(super) async fn watch(&self, stream: &TcpStream, on_slow: impl Fn()) {
        loop {
            self.active.notified().await;
            if self.sample_until_idle(stream, &on_slow).await.is_none() {
                set_coalescing(stream, false);
                sleep(INTERVAL).await;
            }
        }
    }

    /// `None`: the system has no counters.
    async fn sample_until_idle(&self, stream: &TcpStream, on_slow: &impl Fn()) -> Option<()> {
        let (mut before, mut slow_samples) = (self.sample(stream)?, 0);
        loop {
            sleep(INTERVAL + before.counters.min_rtt.min(MAX_RTT)).await;
            let sample = self.sample(stream)?;
            if slow_samples >= COALESCE_AFTER {
                set_coalescing(stream, false);
            }
            if sample.is_slow_since(&before) {
                slow_samples += 1;
                set_coalescing(stream, slow_samples >= COALESCE_AFTER);
                on_slow();
            } else if sample.counters.acknowledged == sample.counters.written {
                return Some(());
            } else {
                slow_samples = 0;
            }
            before = sample;
        }
    }

    fn sample(&self, stream: &TcpStream) -> Option<Sample> {
        Some(Sample {
            counters: counters::read(stream)?,
            framed: self.framed.load(Ordering::Relaxed),
        })
    }
}

/// Switching it off sends the partial segment.
#[cfg(target_os = "linux")]
fn set_coalescing(stream: &TcpStream, is_on: bool) {
    // An emulator may lack the option, which only saves headers.
    let _ = socket2::SockRef::from(stream).set_tcp_cork(is_on);
}

#[cfg(not(target_os = "linux"))]
fn set_coalescing(_: &TcpStream, _: bool) {}

impl Sample {
    fn is_slow_since(&self, before: &Self) -> bool {
        let (old, new) = (&before.counters, &self.counters);
        let has_received = new.arrived != old.arrived;
        if new.acknowledged < old.written {
            has_received || new.delivered != old.delivered
        } else {
            has_received && self.framed == before.framed
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_is_slow_only_while_segments_pass_and_data_is_overdue() {
        let mut before = Sample::default();
        before.counters.written = 9000;
        for (case, acknowledged, delivered, arrived, framed, is_slow) in [
            ("a fast line", 9000, 7, 1, 50, false),
            ("a black hole", 0, 0, 0, 0, false),
            ("a proxy whose backend hangs", 9000, 7, 0, 0, false),
            ("a slow upload", 1448, 1, 0, 0, true),
            ("an upload behind a lost segment", 0, 1, 0, 0, true),
            ("acknowledgements behind a download", 0, 0, 1, 1200, true),
            ("a part of a datagram", 9000, 7, 1, 0, true),
        ] {
            let counters = Counters {
                written: 20_000,
                acknowledged,
                delivered,
                arrived,
                ..before.counters
            };
            let sample = Sample { counters, framed };
            assert_eq!(sample.is_slow_since(&before), is_slow, "{case}");
        }
    }
}
