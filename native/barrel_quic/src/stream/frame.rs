//! Packets on a byte stream.
//!
//! ```text
//! +------------------+----------------------+
//! | length: u32, BE  | packet: length bytes |    length 0 is a tick
//! +------------------+----------------------+
//! ```
//!
//! [`Outbox`] queues outgoing packets and joins small ones. [`Scanner`] and [`Reader`] find whole
//! packets in the incoming [`Chunks`] without copying them. None of them does I/O.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Bytes of the length field.
pub const HEADER: usize = 4;

/// Largest packet taken from a peer, the same as over TCP. ERTS cuts messages into fragments of
/// 64 KiB, except those that are sent while the channel is being set up: each of them is one packet.
/// Memory is used only as the bytes arrive, as it is for the fragments of a message of any size.
pub const MAX_PACKET: usize = i32::MAX as usize;

/// Parts up to this size are copied into a shared chunk; larger ones are
/// kept by reference. Copying 4 KiB costs about as much as one allocation.
pub const COPY_BELOW: usize = 4 << 10;

/// Small packets are joined into chunks of about this size.
const CHUNK: usize = 16 << 10;

/// The first chunk of a queue is smaller, because an idle channel keeps its unused part allocated.
const FIRST_CHUNK: usize = 2 << 10;

/// A queue of outgoing packets.
#[derive(Debug, Default)]
pub struct Outbox {
    chunks: VecDeque<Bytes>,
    /// The chunk that small parts are copied to; the last of the queue.
    tail: BytesMut,
    /// Bytes in `chunks` and `tail`.
    queued: usize,
}

impl Outbox {
    /// Bytes queued, headers included.
    pub fn queued(&self) -> usize {
        self.queued
    }

    /// Starts a packet of `len` bytes; its parts must follow.
    pub fn start(&mut self, len: usize) {
        self.make_room(HEADER);
        self.tail.put_u32(len as u32);
        self.queued += HEADER;
    }

    /// Copies a part of the current packet.
    pub fn copy(&mut self, part: &[u8]) {
        self.make_room(part.len());
        self.tail.put_slice(part);
        self.queued += part.len();
    }

    /// Adds a part of the current packet by reference.
    pub fn refer(&mut self, part: Bytes) {
        self.cut_tail();
        self.queued += part.len();
        self.chunks.push_back(part);
    }

    /// Takes the next chunk.
    pub fn pop(&mut self) -> Option<Bytes> {
        self.pop_at_most(usize::MAX)
    }

    /// Takes the next chunk, or its first `most` bytes.
    pub fn pop_at_most(&mut self, most: usize) -> Option<Bytes> {
        if most == 0 {
            return None;
        }
        if self.chunks.is_empty() {
            self.cut_tail();
        }
        let first = self.chunks.front_mut()?;
        let chunk = if first.len() > most {
            first.split_to(most)
        } else {
            self.chunks.pop_front()?
        };
        self.queued -= chunk.len();
        Some(chunk)
    }

    /// Drops everything.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    fn make_room(&mut self, len: usize) {
        if self.tail.len() + len > CHUNK {
            self.cut_tail();
        }
        if self.tail.capacity() - self.tail.len() < len {
            let chunk = if self.queued < FIRST_CHUNK {
                FIRST_CHUNK
            } else {
                CHUNK
            };
            self.tail.reserve(len.max(chunk));
        }
    }

    fn cut_tail(&mut self) {
        if !self.tail.is_empty() {
            self.chunks.push_back(self.tail.split().freeze());
        }
    }
}

/// A header announced a packet above the size limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PacketTooLarge;

/// Counts the packets that end in a sequence of chunks. Looks at headers only.
#[derive(Debug)]
pub struct Scanner {
    header: [u8; HEADER],
    /// Bytes of `header` that have arrived. Stays at [`HEADER`] until the packet ends.
    header_len: usize,
    /// Bytes of the current packet still to come.
    missing: usize,
    largest: usize,
}

impl Scanner {
    /// A scanner for a new stream, whose packets have at most `largest` bytes.
    pub fn new(largest: usize) -> Self {
        Self {
            header: [0; HEADER],
            header_len: 0,
            missing: 0,
            largest,
        }
    }

    /// Scans the next chunk, and returns how many packets ended in it.
    ///
    /// # Errors
    /// A header announced a packet above the limit. The scanner must not be used again.
    pub fn scan(&mut self, mut chunk: &[u8]) -> Result<usize, PacketTooLarge> {
        let mut ended = 0;
        while !chunk.is_empty() {
            if self.header_len < HEADER {
                let take = chunk.len().min(HEADER - self.header_len);
                self.header[self.header_len..self.header_len + take]
                    .copy_from_slice(&chunk[..take]);
                self.header_len += take;
                chunk = &chunk[take..];
                if self.header_len < HEADER {
                    break;
                }
                self.missing = u32::from_be_bytes(self.header) as usize;
                if self.missing > self.largest {
                    return Err(PacketTooLarge);
                }
            }
            let take = chunk.len().min(self.missing);
            self.missing -= take;
            chunk = &chunk[take..];
            if self.missing == 0 {
                self.header_len = 0;
                ended += 1;
            }
        }
        Ok(ended)
    }
}

/// A queue of received bytes, in the pieces in which they arrived.
#[derive(Debug, Default)]
pub struct Chunks {
    chunks: VecDeque<Bytes>,
    len: usize,
}

impl Chunks {
    /// The total number of bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no bytes.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Appends a chunk.
    pub fn push(&mut self, chunk: Bytes) {
        self.len += chunk.len();
        self.chunks.push_back(chunk);
    }

    /// Moves all chunks of `other` to the end.
    pub fn append(&mut self, other: &mut Self) {
        self.len += std::mem::take(&mut other.len);
        self.chunks.append(&mut other.chunks);
    }

    /// Takes the next `target.len()` bytes out.
    pub fn copy_to(&mut self, mut target: &mut [u8]) {
        self.for_each_part(target.len(), |part| target.put_slice(part));
    }

    /// Takes the next `len` bytes out, piece by piece.
    fn for_each_part(&mut self, mut len: usize, mut visit: impl FnMut(&[u8])) {
        while len > 0 {
            let Some(chunk) = self.chunks.front_mut() else {
                debug_assert!(false, "the caller has checked the length");
                return;
            };
            let take = chunk.len().min(len);
            visit(&chunk[..take]);
            chunk.advance(take);
            self.len -= take;
            len -= take;
            if chunk.is_empty() {
                self.chunks.pop_front();
            }
        }
    }

    /// The pieces, in order.
    pub fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.chunks.iter()
    }
}

/// Takes whole packets out of chunks that a [`Scanner`] has scanned.
#[derive(Debug, Default)]
pub struct Reader {
    chunks: Chunks,
    /// Whole packets not yet taken.
    ready: usize,
}

impl Reader {
    /// Whole packets that can be taken.
    pub fn ready(&self) -> usize {
        self.ready
    }

    /// Adds chunks in which `ended` more packets end.
    pub fn extend(&mut self, chunks: &mut Chunks, ended: usize) {
        self.chunks.append(chunks);
        self.ready += ended;
    }

    /// The length of the next packet. It must be taken with
    /// [`copy_to`](Self::copy_to) before the next is asked for.
    pub fn next_len(&mut self) -> Option<usize> {
        if self.ready == 0 {
            return None;
        }
        self.ready -= 1;
        let mut header = [0; HEADER];
        self.copy_to(&mut header);
        Some(u32::from_be_bytes(header) as usize)
    }

    /// Bytes that are not taken yet.
    pub(crate) fn buffered(&self) -> usize {
        self.chunks.len()
    }

    /// Takes the next `len` bytes, piece by piece.
    pub fn for_each_part(&mut self, len: usize, visit: impl FnMut(&[u8])) {
        self.chunks.for_each_part(len, visit);
    }

    /// Takes the next `len` bytes in one piece, which is a copy only if they arrived in several.
    pub fn with_bytes(&mut self, len: usize, mut visit: impl FnMut(&[u8])) {
        if len > 0
            && self
                .chunks
                .iter()
                .next()
                .is_some_and(|first| first.len() >= len)
        {
            return self.chunks.for_each_part(len, visit);
        }
        let mut joined = vec![0; len];
        self.copy_to(&mut joined);
        visit(&joined);
    }

    /// Copies the next `target.len()` bytes.
    pub fn copy_to(&mut self, target: &mut [u8]) {
        self.chunks.copy_to(target);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn chunks(pieces: impl IntoIterator<Item = Bytes>) -> Chunks {
        let mut chunks = Chunks::default();
        pieces.into_iter().for_each(|piece| chunks.push(piece));
        chunks
    }

    fn drain(outbox: &mut Outbox) -> Vec<Bytes> {
        std::iter::from_fn(|| outbox.pop()).collect()
    }

    fn packets(reader: &mut Reader) -> Vec<Vec<u8>> {
        let mut packets = Vec::new();
        while let Some(len) = reader.next_len() {
            let mut packet = vec![0; len];
            reader.copy_to(&mut packet);
            packets.push(packet);
        }
        packets
    }

    #[test]
    fn small_packets_share_a_chunk_and_large_parts_are_not_copied() {
        let mut outbox = Outbox::default();
        outbox.start(3);
        outbox.copy(b"abc");
        let large = Bytes::from(vec![7; COPY_BELOW]);
        let address = large.as_ptr();
        outbox.start(large.len());
        outbox.refer(large);
        outbox.start(0);
        assert_eq!(outbox.queued(), 3 + COPY_BELOW + 3 * HEADER);
        let chunks = drain(&mut outbox);
        assert_eq!(chunks.len(), 3);
        assert_eq!(chunks[1].as_ptr(), address);
        assert_eq!(outbox.queued(), 0);
    }

    #[test]
    fn a_packet_over_the_limit_is_refused_at_its_header() {
        let mut scanner = Scanner::new(MAX_PACKET);
        let header = ((MAX_PACKET + 1) as u32).to_be_bytes();
        assert_eq!(scanner.scan(&header[..2]), Ok(0));
        assert_eq!(scanner.scan(&header[2..]), Err(PacketTooLarge));
    }

    #[test]
    fn a_tick_is_a_packet() {
        let mut scanner = Scanner::new(MAX_PACKET);
        assert_eq!(scanner.scan(&[0, 0, 0, 0, 0]), Ok(1));
    }

    proptest! {
        #[test]
        fn packets_survive_any_cut_of_the_stream(
            sent in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..6000), 0..20),
            cuts in prop::collection::vec(1usize..4000, 1..50),
        ) {
            let mut outbox = Outbox::default();
            for packet in &sent {
                outbox.start(packet.len());
                for part in packet.chunks(4500) {
                    if part.len() > COPY_BELOW {
                        outbox.refer(Bytes::copy_from_slice(part));
                    } else {
                        outbox.copy(part);
                    }
                }
            }
            let mut stream = BytesMut::new();
            for chunk in drain(&mut outbox) {
                stream.extend_from_slice(&chunk);
            }
            let mut stream = stream.freeze();
            let (mut scanner, mut reader) = (Scanner::new(MAX_PACKET), Reader::default());
            let mut received = Vec::new();
            let mut cuts = cuts.iter().cycle();
            while !stream.is_empty() {
                let chunk = stream.split_to(stream.len().min(*cuts.next().unwrap()));
                let ended = scanner.scan(&chunk).unwrap();
                reader.extend(&mut chunks([chunk]), ended);
                received.append(&mut packets(&mut reader));
            }
            prop_assert_eq!(received, sent);
            prop_assert!(reader.chunks.is_empty());
        }

        #[test]
        fn garbage_never_panics(pieces in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..50), 0..50)) {
            let (mut scanner, mut reader) = (Scanner::new(MAX_PACKET), Reader::default());
            for chunk in pieces {
                let Ok(ended) = scanner.scan(&chunk) else { break };
                reader.extend(&mut chunks([Bytes::from(chunk)]), ended);
                packets(&mut reader);
            }
        }
    }
}
