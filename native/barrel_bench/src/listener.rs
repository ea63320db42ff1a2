//! The listening process. The tag of an incoming stream selects how it is handled.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use barrel_quic::identity::hello::Secret;
use barrel_quic::link::Upper;
use barrel_quic::seam::{LinkEnd, LinkId, Peer, SecretRequest, StreamEvents};
use barrel_quic::stream::Stream;
use bytes::Bytes;

use crate::flow::{Echo, Sink};
use crate::node::SECRET;
use crate::usage;

/// Received bytes are counted.
pub(crate) const BULK: &[u8] = b"barrel_p2p:bare bulk";
/// Received bytes are sent back.
pub(crate) const ECHO: &[u8] = b"barrel_p2p:bare echo";
/// Each request is answered with a [`Sample`].
pub(crate) const SAMPLE: &[u8] = b"barrel_p2p:bare look";

/// The listener's handler for the endpoint's callbacks.
pub(crate) struct Listener {
    began: Instant,
    received: Arc<AtomicU64>,
}

impl Listener {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            began: Instant::now(),
            received: Arc::default(),
        })
    }
}

impl Upper for Listener {
    fn secret(&self, request: SecretRequest) {
        // The receiver is gone if the handshake has ended.
        let _ = request
            .answer
            .send(Secret::new(SECRET).into_iter().collect());
    }

    fn incoming(&self, _peer: &Peer, tag: &[u8], stream: Stream) -> Option<Arc<dyn StreamEvents>> {
        let received = Arc::clone(&self.received);
        let began = self.began;
        match tag {
            BULK => Some(Arc::new(Sink(received))),
            ECHO => Some(Arc::new(Echo::new(stream, |bytes| bytes))),
            SAMPLE => Some(Arc::new(Echo::new(stream, move |_| {
                Sample::now(began, &received).encode()
            }))),
            _ => None,
        }
    }

    fn up(&self, _link: LinkId, _peer: &Peer) {}

    fn down(&self, _link: LinkId, _peer: &Peer, _end: &LinkEnd) {}

    fn failed(&self, _reason: &str) {}
}

/// The listener's counters at one moment, with its own clock.
///
/// ```text
/// | clock: u64 ns | received: u64 bytes | cpu: u64 us | memory: u64 KiB |   little endian
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Sample {
    pub(crate) clock: Duration,
    pub(crate) received: u64,
    pub(crate) cpu_micros: u64,
    pub(crate) private_kib: u64,
}

/// Bytes of a [`Sample`].
pub(crate) const SAMPLE_SIZE: usize = 32;

impl Sample {
    fn now(began: Instant, received: &AtomicU64) -> Self {
        Self {
            cpu_micros: usage::cpu_micros(),
            private_kib: usage::private_kib(),
            // Read these two last and together, because the rate is computed from them.
            clock: began.elapsed(),
            received: received.load(Ordering::Relaxed),
        }
    }

    fn encode(self) -> Bytes {
        let clock = self.clock.as_nanos() as u64;
        let words = [clock, self.received, self.cpu_micros, self.private_kib];
        words.iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let words: &[u8; SAMPLE_SIZE] = bytes.try_into().ok()?;
        let word = |n: usize| u64::from_le_bytes(std::array::from_fn(|i| words[n * 8 + i]));
        Some(Self {
            clock: Duration::from_nanos(word(0)),
            received: word(1),
            cpu_micros: word(2),
            private_kib: word(3),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_round_trips_through_its_encoding() {
        let sample = Sample {
            clock: Duration::from_nanos(1_234_567_890),
            received: u64::MAX,
            cpu_micros: 3,
            private_kib: 4,
        };
        let bytes = sample.encode();
        assert_eq!(bytes.len(), SAMPLE_SIZE);
        assert_eq!(Sample::decode(&bytes), Some(sample));
        assert_eq!(Sample::decode(&bytes[1..]), None);
    }
}
