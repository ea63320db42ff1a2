//! Remembers recently sent datagrams, to distinguish real ICMP reports from forged ones.
//!
//! An ICMP error quotes the datagram that caused it: at least the UDP header (RFC 792), on Linux all
//! that fits into 576 bytes (RFC 1812 section 4.3.2.3). An off-path attacker can guess the ports, but
//! not the encrypted bytes after them.

use std::ops::Range;
use std::time::Instant;

use parking_lot::Mutex;

/// Bytes compared: the connection id of a QUIC packet and some of its ciphertext.
pub(crate) const QUOTE: usize = 24;

/// Datagrams remembered: a few milliseconds at full speed. A later report is ignored, and the next
/// datagram causes another.
const REMEMBERED: usize = 1024;

/// The beginning of a datagram, and when it was sent.
type Sent = ([u8; QUOTE], Instant);

/// The beginnings of the latest datagrams.
pub(crate) struct Quotes {
    /// Guards a ring buffer, and the index of its next slot.
    ring: Mutex<(Vec<Sent>, usize)>,
}

impl Quotes {
    pub(crate) fn new() -> Self {
        Self {
            ring: Mutex::new((Vec::with_capacity(REMEMBERED), 0)),
        }
    }

    /// Remembers datagrams sent with one call, each of `segment` bytes but the last.
    pub(crate) fn sent(&self, contents: &[u8], segment: Option<usize>) {
        let now = Instant::now();
        let mut guard = self.ring.lock();
        let (ring, next) = &mut *guard;
        for datagram in contents.chunks(segment.unwrap_or(contents.len()).max(1)) {
            // No QUIC packet that expects an answer is shorter.
            let Some(quote) = datagram.first_chunk() else {
                continue;
            };
            if ring.len() < REMEMBERED {
                ring.push((*quote, now));
            } else {
                ring[*next] = (*quote, now);
            }
            *next = (*next + 1) % REMEMBERED;
        }
    }

    /// The first and the last time that a recent datagram started with `quote`. They differ if
    /// packets of a handshake start alike.
    pub(crate) fn sent_at(&self, quote: &[u8; QUOTE]) -> Option<Range<Instant>> {
        let guard = self.ring.lock();
        let matching = guard.0.iter().filter(|(start, _)| start == quote);
        let times = matching.map(|(_, at)| *at);
        Some(times.clone().min()?..times.max()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn datagram(n: usize) -> Vec<u8> {
        let mut bytes = vec![7; 100];
        bytes[10..18].copy_from_slice(&n.to_be_bytes());
        bytes
    }

    fn knows(quotes: &Quotes, n: usize) -> bool {
        quotes.sent_at(datagram(n).first_chunk().unwrap()).is_some()
    }

    #[test]
    fn each_datagram_of_a_send_is_known() {
        let quotes = Quotes::new();
        let mut contents: Vec<u8> = (0..10).flat_map(datagram).collect();
        contents.truncate(950);
        quotes.sent(&contents, Some(100));
        quotes.sent(&datagram(10), None);
        assert!((0..=10).all(|n| knows(&quotes, n)));
        assert!(!knows(&quotes, 11));
    }

    #[test]
    fn the_oldest_are_forgotten() {
        let quotes = Quotes::new();
        for n in 0..REMEMBERED + 3 {
            quotes.sent(&datagram(n), None);
        }
        assert!((0..3).all(|n| !knows(&quotes, n)));
        assert!((3..REMEMBERED + 3).all(|n| knows(&quotes, n)));
    }

    #[test]
    fn a_datagram_shorter_than_a_quote_is_not_remembered() {
        let quotes = Quotes::new();
        quotes.sent(&[0; QUOTE - 1], None);
        quotes.sent(&[], None);
        assert_eq!(quotes.sent_at(&[0; QUOTE]), None);
    }
}
