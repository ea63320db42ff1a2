//! Remembers recently sent datagrams, to distinguish real ICMP reports from forged ones.
//!
//! An ICMP error quotes the datagram that caused it: at least the UDP header (RFC 792), on Linux all
//! that fits into 576 bytes (RFC 1812 section 4.3.2.3). An off-path attacker can guess the ports, but
//! not the encrypted bytes after them.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

/// Bytes compared: the connection id of a QUIC packet and some of its ciphertext.
pub(crate) const QUOTE: usize = 24;

/// Datagrams remembered: a few milliseconds at full speed. A later report is ignored, and the next
/// datagram causes another.
const REMEMBERED: usize = 1024;

/// Older datagrams are forgotten at the next send, so that a quiet path needs little memory.
const LIFETIME: Duration = Duration::from_secs(5);

/// The beginnings of the latest datagrams of a path, and when each was sent; the oldest first.
#[derive(Default)]
pub(crate) struct Quotes(VecDeque<([u8; QUOTE], Instant)>);

impl Quotes {
    /// Remembers datagrams sent with one call, each of `segment` bytes but the last.
    pub(crate) fn add(&mut self, now: Instant, contents: &[u8], segment: Option<usize>) {
        let Self(sent) = self;
        while sent.front().is_some_and(|(_, at)| *at + LIFETIME < now) {
            sent.pop_front();
        }
        for datagram in contents.chunks(segment.unwrap_or(contents.len()).max(1)) {
            // No QUIC packet that expects an answer is shorter.
            let Some(quote) = datagram.first_chunk() else {
                continue;
            };
            if sent.len() == REMEMBERED {
                sent.pop_front();
            }
            sent.push_back((*quote, now));
        }
        if sent.len() < sent.capacity() / 4 {
            sent.shrink_to(2 * sent.len());
        }
    }

    /// The first and the last time that a recent datagram started with `quote`. They differ if
    /// packets of a handshake start alike.
    pub(crate) fn sent_at(&self, quote: &[u8; QUOTE]) -> Option<Range<Instant>> {
        let matching = self.0.iter().filter(|(start, _)| start == quote);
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
        let (mut quotes, now) = (Quotes::default(), Instant::now());
        let mut contents: Vec<u8> = (0..10).flat_map(datagram).collect();
        contents.truncate(950);
        quotes.add(now, &contents, Some(100));
        quotes.add(now, &datagram(10), None);
        assert!((0..=10).all(|n| knows(&quotes, n)));
        assert!(!knows(&quotes, 11));
    }

    #[test]
    fn the_oldest_are_forgotten() {
        let (mut quotes, now) = (Quotes::default(), Instant::now());
        for n in 0..REMEMBERED + 3 {
            quotes.add(now, &datagram(n), None);
        }
        assert!((0..3).all(|n| !knows(&quotes, n)));
        assert!((3..REMEMBERED + 3).all(|n| knows(&quotes, n)));
    }

    #[test]
    fn a_datagram_shorter_than_a_quote_is_not_remembered() {
        let (mut quotes, now) = (Quotes::default(), Instant::now());
        quotes.add(now, &[0; QUOTE - 1], None);
        quotes.add(now, &[], None);
        assert_eq!(quotes.sent_at(&[0; QUOTE]), None);
    }

    #[test]
    fn the_memory_of_a_burst_is_freed_by_a_later_keep_alive() {
        let (mut quotes, now) = (Quotes::default(), Instant::now());
        quotes.add(now, &datagram(0).repeat(REMEMBERED), Some(100));
        quotes.add(now + 2 * LIFETIME, &datagram(1), None);
        assert_eq!([0, 1].map(|n| knows(&quotes, n)), [false, true]);
        assert!(quotes.0.capacity() < 10);
    }
}
