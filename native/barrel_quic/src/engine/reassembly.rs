//! Holds the received bytes of a stream until they are in order and its reader has room.
//!
//! quinn closes a connection when it holds more than 1024 pieces of one stream, which a burst of
//! loss or a busy reader can cause. So every piece is taken from quinn at once, and waits here.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use quinn_proto::{Connection, ReadError, StreamId};

use crate::seam::StreamEnd;

/// A smaller piece is copied when it has to wait, because it keeps the buffer of up to 64 KiB alive
/// into which the socket was read.
const MIN_SHARED: usize = 8 << 10;

/// Adjacent copies are joined up to this size.
const MAX_JOINED: usize = 16 << 10;

/// The pieces that a link may hold, beside one for every [`BYTES_PER_PIECE`]. Each costs about 100
/// bytes. A lossy path leaves at most one for every second packet in flight.
const FREE_PIECES: u64 = 1 << 16;
const BYTES_PER_PIECE: u64 = 512;

/// What one stream or all streams of a link hold.
#[derive(Clone, Copy, Default)]
pub(super) struct Held {
    pub(super) bytes: u64,
    pieces: u64,
}

impl Held {
    /// Updates a total for a stream that held `before` and now holds `after`.
    pub(super) fn replace(&mut self, before: Self, after: Self) {
        self.bytes = self.bytes - before.bytes + after.bytes;
        self.pieces = self.pieces - before.pieces + after.pieces;
    }

    /// Whether there are more pieces than loss can explain.
    pub(super) fn is_too_fragmented(self) -> bool {
        self.pieces > FREE_PIECES + self.bytes / BYTES_PER_PIECE
    }
}

enum Piece {
    Shared(Bytes),
    Copied(Vec<u8>),
}

pub(super) struct Reassembly {
    /// The offset in the QUIC stream of the first byte after the preamble or its answer.
    start: u64,
    /// The offset of the next byte for the reader.
    next: u64,
    /// The pieces from `next` on that the current turn may still deliver without a copy.
    fresh: VecDeque<Bytes>,
    /// All other pieces, by offset. quinn removes duplicates, so none overlap.
    waiting: BTreeMap<u64, Piece>,
    bytes: u64,
    is_unordered: bool,
    /// The end that follows the last piece.
    end: Option<StreamEnd>,
}

impl Reassembly {
    pub(super) fn new(start: u64) -> Self {
        Self {
            start,
            next: start,
            fresh: VecDeque::new(),
            waiting: BTreeMap::new(),
            bytes: 0,
            is_unordered: false,
            end: None,
        }
    }

    pub(super) fn held(&self) -> Held {
        Held {
            bytes: self.bytes,
            pieces: self.waiting.len() as u64,
        }
    }

    /// Bytes that [`pop`](Self::pop) has returned.
    pub(super) fn delivered(&self) -> u64 {
        self.next - self.start
    }

    /// Takes all pieces of the stream from quinn. Returns whether quinn has queued a frame that the
    /// peer waits for.
    pub(super) fn collect(&mut self, quic: &mut Connection, id: StreamId) -> bool {
        // Ordered reads of the preamble may have left duplicates in quinn. Only ordered reads drop them.
        let is_first = !std::mem::replace(&mut self.is_unordered, true);
        (is_first && self.read_all(quic, id, true)) | self.read_all(quic, id, false)
    }

    fn read_all(&mut self, quic: &mut Connection, id: StreamId, is_ordered: bool) -> bool {
        if self.end.is_some() {
            return false;
        }
        let mut stream = quic.recv_stream(id);
        let Ok(mut chunks) = stream.read(is_ordered) else {
            self.abort(StreamEnd::Local);
            return false;
        };
        while self.end.is_none() {
            match chunks.next(usize::MAX) {
                Ok(Some(chunk)) => self.insert(chunk.offset, chunk.bytes),
                Ok(None) => self.end = Some(StreamEnd::Finished),
                Err(ReadError::Reset(code)) => self.abort(StreamEnd::Reset(code.into_inner())),
                Err(ReadError::Blocked) => break,
            }
        }
        chunks.finalize().should_transmit()
    }

    /// Drops all pieces, and ends the stream.
    fn abort(&mut self, end: StreamEnd) {
        (self.fresh, self.waiting, self.bytes) = Default::default();
        self.end = Some(end);
    }

    fn insert(&mut self, offset: u64, bytes: Bytes) {
        let is_next = self.waiting.is_empty() && offset == self.next + self.bytes;
        self.bytes += bytes.len() as u64;
        if is_next {
            self.fresh.push_back(bytes);
        } else {
            self.store(offset, bytes);
        }
    }

    fn store(&mut self, offset: u64, bytes: Bytes) {
        if bytes.len() >= MIN_SHARED {
            self.waiting.insert(offset, Piece::Shared(bytes));
        } else if let Some((at, Piece::Copied(last))) = self.waiting.range_mut(..offset).next_back()
            && at + last.len() as u64 == offset
            && last.len() + bytes.len() <= MAX_JOINED
        {
            last.extend_from_slice(&bytes);
        } else {
            self.waiting.insert(offset, Piece::Copied(bytes.to_vec()));
        }
    }

    /// Prepares the pieces that the current turn has not delivered for a longer wait.
    pub(super) fn compact(&mut self) {
        let mut offset = self.next;
        while let Some(bytes) = self.fresh.pop_front() {
            let len = bytes.len() as u64;
            self.store(offset, bytes);
            offset += len;
        }
    }

    /// The next bytes in order. `None`: they have not arrived.
    ///
    /// # Errors
    /// The stream has ended.
    pub(super) fn pop(&mut self) -> Result<Option<Bytes>, StreamEnd> {
        let next = self.fresh.pop_front().or_else(|| {
            let first = self.waiting.first_entry()?;
            (*first.key() == self.next).then(|| match first.remove() {
                Piece::Shared(bytes) => bytes,
                Piece::Copied(bytes) => bytes.into(),
            })
        });
        let Some(bytes) = next else {
            return self.end.clone().map_or(Ok(None), Err);
        };
        self.next += bytes.len() as u64;
        self.bytes -= bytes.len() as u64;
        Ok(Some(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn pattern(range: std::ops::Range<u64>) -> Bytes {
        range.map(|offset| (offset % 251) as u8).collect()
    }

    proptest! {
        #[test]
        fn pieces_that_arrive_in_any_order_leave_in_order(
            // the size of a piece, by how many places it is late, and how many pops follow it
            plan in prop::collection::vec(
                (prop_oneof![9 => 1..1500u64, 1 => 7000..9000u64], prop_oneof![Just(0), 0..20usize], 0..3usize),
                1..60,
            ),
        ) {
            let (mut end, mut arrivals) = (7, Vec::new());
            for (place, (size, late, pops)) in plan.into_iter().enumerate() {
                arrivals.push((place + late, end..end + size, pops));
                end += size;
            }
            arrivals.sort_by_key(|(place, ..)| *place);
            let (mut reassembly, mut output, mut arrived) = (Reassembly::new(7), Vec::new(), 0);
            for (_, range, pops) in arrivals {
                arrived += range.end - range.start;
                reassembly.insert(range.start, pattern(range));
                for _ in 0..pops {
                    output.extend(reassembly.pop().ok().flatten().unwrap_or_default());
                }
                if pops == 1 {
                    reassembly.compact();
                }
                prop_assert_eq!(reassembly.held().bytes + reassembly.delivered(), arrived);
            }
            reassembly.end = Some(StreamEnd::Finished);
            while let Ok(Some(bytes)) = reassembly.pop() {
                output.extend(bytes);
            }
            prop_assert!(output == pattern(7..end));
            prop_assert_eq!(reassembly.pop(), Err(StreamEnd::Finished));
        }
    }

    #[test]
    fn small_pieces_that_wait_are_joined_and_release_their_buffer() {
        let (mut reassembly, buffer) = (Reassembly::new(0), pattern(0..64_000));
        for offset in (0..64_000).step_by(16) {
            reassembly.insert(offset as u64, buffer.slice(offset..offset + 16));
            reassembly.compact();
        }
        assert!(buffer.is_unique());
        assert_eq!(reassembly.held().pieces, 4);
    }

    #[test]
    fn every_second_packet_may_be_missing_but_not_every_second_byte() {
        for (size, is_refused) in [(1100, false), (1, true)] {
            let (mut reassembly, piece) = (Reassembly::new(0), pattern(0..size));
            for number in 0..70_000 {
                reassembly.insert((2 * number + 1) * size, piece.clone());
            }
            assert_eq!(reassembly.held().is_too_fragmented(), is_refused);
        }
    }
}
