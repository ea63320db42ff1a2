//! Moves bytes between the streams of a connection and the layer above.
//!
//! quinn gets only what it can send soon, so the order is decided here: distribution and gossip
//! first, then applications by priority. Streams of equal rank take one slice each in rotation.
//! Applications keep a small part of a link that distribution fills.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use quinn_proto::{StreamEvent, StreamId, WriteError};
use tokio::sync::oneshot;

use super::credit::{Credits, Granted};
use super::handle::OWN_RANK;
use super::quic::Quic;
use super::reassembly::{Held, Reassembly};
use super::receive_window::STALL;
use super::turn::Runner;
use crate::engine::Stream;
use crate::seam::{LinkEnd, Offer, StreamEnd, StreamEvents};
use crate::util::panics::catch_panic;

/// For this many bytes of distribution and gossip, waiting application streams may send one.
const OWN_BYTES: isize = 15;

/// They get their part when it has reached this size.
const MIN_OWED: isize = 4 << 10;

/// A slice may be larger than their part. At most this much of the excess counts against the next.
const MAX_ADVANCE: isize = 64 << 10;

/// The streams of one connection that the layer above serves.
#[derive(Default)]
pub(super) struct Pump {
    streams: BTreeMap<StreamId, Box<ServedStream>>,
    /// Streams to read, each once.
    readable: Vec<StreamId>,
    /// Streams that may have something to write, by rank and ticket.
    writable: BTreeSet<(Reverse<u16>, u64, StreamId)>,
    latest_ticket: u64,
    /// Bytes that waiting application streams may send before distribution and gossip.
    owed: isize,
    /// When each paused stream was paused, that is, when `want` returned 0.
    paused: BTreeMap<StreamId, Instant>,
    /// What the reassemblies of all streams hold.
    held: Held,
    pub(super) credits: Credits,
}

struct ServedStream {
    id: StreamId,
    stream: Stream,
    events: Arc<dyn StreamEvents>,
    ended: oneshot::Sender<StreamEnd>,
    /// Bytes that were taken from the layer above and that quinn has not accepted yet.
    offer: Offer,
    writing: Writing,
    /// Renewed after each slice. A blocked stream keeps its place.
    ticket: u64,
    is_readable: bool,
    sent: u64,
    /// The peer's latest credit. The last slice may take `sent` beyond it.
    limit: u64,
    reassembly: Reassembly,
    granted: Granted,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Writing {
    Idle,
    /// In [`Pump::writable`].
    Queued,
    /// Waits for flow control.
    Blocked,
    /// Waits until the peer has acknowledged everything.
    Finishing,
    /// Everything is acknowledged, the peer has stopped the stream, or the link has ended. What has
    /// arrived is still delivered.
    Over,
}

/// What [`Pump::read`] has done.
#[derive(Default)]
pub(super) struct Delivery {
    pub(super) bytes: u64,
    /// The peer waits for a frame that is queued now.
    pub(super) must_transmit: bool,
    /// Received data waits for an earlier packet.
    pub(super) has_gap: bool,
}

impl Pump {
    pub(super) fn insert(
        &mut self,
        id: StreamId,
        stream: Stream,
        (reassembly, granted): (Reassembly, Granted),
        events: Arc<dyn StreamEvents>,
        ended: oneshot::Sender<StreamEnd>,
    ) {
        let served = ServedStream {
            id,
            stream,
            events,
            ended,
            offer: Offer::new(0),
            writing: Writing::Idle,
            ticket: self.latest_ticket,
            is_readable: false,
            sent: 0,
            limit: u64::MAX,
            reassembly,
            granted,
        };
        self.streams.insert(id, Box::new(served));
        self.mark(id);
    }

    pub(super) fn remove(&mut self, id: StreamId, end: StreamEnd) {
        self.paused.remove(&id);
        self.credits.forget(id);
        if let Some(served) = self.streams.remove(&id) {
            self.held.replace(served.reassembly.held(), Held::default());
            // The task of the stream may have ended it itself.
            let _ = served.ended.send(end);
        }
    }

    /// Schedules both directions after the layer above has written to, resumed or finished the stream.
    pub(super) fn mark(&mut self, id: StreamId) {
        if let Some(served) = self.streams.get(&id) {
            served.stream.clear_mark();
        }
        self.mark_readable(id);
        self.mark_writable(id);
    }

    fn mark_readable(&mut self, id: StreamId) {
        if let Some(served) = self.streams.get_mut(&id)
            && !std::mem::replace(&mut served.is_readable, true)
        {
            self.readable.push(id);
        }
    }

    pub(super) fn mark_writable(&mut self, id: StreamId) {
        self.enqueue(id, Writing::Idle);
    }

    fn enqueue(&mut self, id: StreamId, from: Writing) {
        if let Some(served) = self.streams.get_mut(&id).filter(|one| one.writing == from) {
            served.writing = Writing::Queued;
            let rank = Reverse(served.stream.rank());
            self.writable.insert((rank, served.ticket, id));
        }
    }

    fn end_writing(&mut self, id: StreamId) {
        if let Some(served) = self.streams.get_mut(&id) {
            served.writing = Writing::Over;
        }
        self.mark_readable(id);
    }

    pub(super) fn handle_event(&mut self, event: &StreamEvent) {
        match *event {
            StreamEvent::Readable { id } => self.mark_readable(id),
            StreamEvent::Writable { id } => self.enqueue(id, Writing::Blocked),
            // In both cases the stream is read once more, and ends if the layer above has finished it.
            StreamEvent::Finished { id } | StreamEvent::Stopped { id, .. } => self.end_writing(id),
            StreamEvent::Opened { .. } | StreamEvent::Available { .. } => {}
        }
    }

    pub(super) fn receive_credits(&mut self, quic: &mut Quic) {
        let mut credits = std::mem::take(&mut self.credits);
        credits.receive(quic, |id, limit| {
            if let Some(served) = self.streams.get_mut(&id) {
                served.limit = limit;
                self.enqueue(id, Writing::Blocked);
            }
        });
        self.credits = credits;
    }

    pub(super) fn handle_link_end(&mut self) {
        for id in self.streams.keys().copied().collect::<Vec<_>>() {
            self.end_writing(id);
        }
    }

    pub(super) fn has_reads(&self) -> bool {
        !self.readable.is_empty()
    }

    pub(super) fn has_writes(&self) -> bool {
        !self.writable.is_empty()
    }

    /// When each paused stream counts as stalled.
    pub(super) fn stall_times(&self) -> impl Iterator<Item = Instant> {
        self.paused.values().map(|since| *since + STALL)
    }

    /// Received bytes that the layer above has not taken.
    pub(super) fn held(&self) -> u64 {
        self.held.bytes
    }

    /// Takes what has arrived from quinn. Returns whether the peer waits for a frame that is queued now.
    pub(super) fn collect(&mut self, quic: &mut Quic) -> bool {
        let (mut must_transmit, mut refused) = (false, Vec::new());
        for &id in &self.readable {
            if let Some(served) = self.streams.get_mut(&id) {
                let before = served.reassembly.held();
                must_transmit |= served.reassembly.collect(quic, id);
                self.held.replace(before, served.reassembly.held());
                if self.held.is_too_fragmented() && served.reassembly.held().bytes > before.bytes {
                    refused.push(id);
                }
            }
        }
        for id in refused {
            self.remove(id, StreamEnd::Protocol("too many gaps"));
        }
        must_transmit
    }

    /// Delivers what has arrived, on the streams that `runner` may serve.
    pub(super) fn read(
        &mut self,
        quic: &mut Quic,
        now: Instant,
        runner: Runner,
        link_end: Option<&LinkEnd>,
    ) -> Delivery {
        let mut delivery = Delivery {
            bytes: 0,
            must_transmit: self.collect(quic),
            has_gap: false,
        };
        let mut readable = std::mem::take(&mut self.readable);
        readable.retain(|&id| {
            let Some(served) = self.streams.get_mut(&id) else {
                return false;
            };
            let (before, held) = (delivery.bytes, served.reassembly.held());
            let read = runner.may_serve(&served.stream).then(|| {
                served.is_readable = false;
                catch_panic("stream", || served.read(quic, link_end, &mut delivery))
            });
            let reassembly = &mut served.reassembly;
            reassembly.compact();
            self.held.replace(held, reassembly.held());
            let credit = (served.granted).update(reassembly.delivered(), reassembly.held().bytes);
            if let Some(limit) = credit {
                self.credits.grant(id, limit);
            }
            let Some(read) = read else {
                return true;
            };
            match read.unwrap_or(Err(StreamEnd::Panicked)) {
                Err(end) => self.remove(id, end),
                Ok(Reading::Drained) => drop(self.paused.remove(&id)),
                Ok(Reading::Paused) if delivery.bytes > before => drop(self.paused.insert(id, now)),
                Ok(Reading::Paused) => drop(self.paused.entry(id).or_insert(now)),
            }
            false
        });
        self.readable = readable;
        delivery.must_transmit |= self.credits.send(quic);
        delivery
    }

    /// The stream that writes next.
    pub(super) fn next_writer(&mut self) -> Option<&Stream> {
        loop {
            let (_, _, id) = self.writable.first()?;
            match self.streams.get(id) {
                Some(served) if served.writing == Writing::Queued => return Some(&served.stream),
                _ => self.writable.pop_first(),
            };
        }
    }

    /// Lets the [next writer](Self::next_writer) write about `slice` bytes. Returns how many.
    pub(super) fn write(&mut self, quic: &mut Quic, slice: usize) -> usize {
        let next = self.writable.pop_first();
        let Some(served) = next.and_then(|(_, _, id)| self.streams.get_mut(&id)) else {
            return 0;
        };
        let (id, mut written) = (served.id, 0);
        let outcome = catch_panic("stream", || served.write(quic, slice, &mut written));
        if written > 0 {
            self.latest_ticket += 1;
            served.ticket = self.latest_ticket;
        }
        if served.stream.is_own() {
            self.owed += written as isize / OWN_BYTES;
        } else {
            self.owed = (self.owed - written as isize).max(-MAX_ADVANCE);
        }
        match outcome {
            Ok(Ok(Writing::Queued)) => self.enqueue(id, Writing::Queued),
            Ok(Ok(writing)) => served.writing = writing,
            Ok(Err(WriteError::Blocked)) => served.writing = Writing::Blocked,
            Ok(Err(_)) => self.end_writing(id),
            Err(_) => self.remove(id, StreamEnd::Panicked),
        }
        if self.owed >= MIN_OWED {
            self.promote_application();
        }
        written
    }

    /// Makes the first waiting application stream the next writer, for one slice.
    fn promote_application(&mut self) {
        let own_rank = Reverse(OWN_RANK);
        let first = self.writable.iter().find(|(rank, ..)| *rank != own_rank);
        if let Some(&(rank, ticket, id)) = first {
            self.writable.remove(&(rank, ticket, id));
            self.writable.insert((own_rank, 0, id));
        } else {
            self.owed = 0;
        }
    }
}

enum Reading {
    Drained,
    Paused,
}

impl ServedStream {
    fn read(
        &mut self,
        quic: &mut Quic,
        link_end: Option<&LinkEnd>,
        delivery: &mut Delivery,
    ) -> Result<Reading, StreamEnd> {
        let reading = self.deliver(delivery)?;
        match (&reading, link_end, self.writing) {
            (Reading::Drained, Some(end), _) => return Err(StreamEnd::Link(end.clone())),
            (_, _, Writing::Over) if self.stream.is_decided() => return Err(StreamEnd::Local),
            // The peer's sending must not wait until this stream is the next writer.
            (_, _, Writing::Queued) if self.offer.is_empty() => {
                self.events.write_urgent(&mut self.offer);
                delivery.must_transmit |= !self.offer.is_empty();
                // The next write sees the same error and handles it.
                let _ = self.flush(quic, &mut 0);
            }
            _ => {}
        }
        Ok(reading)
    }

    fn deliver(&mut self, delivery: &mut Delivery) -> Result<Reading, StreamEnd> {
        let (before, mut wanted) = (delivery.bytes, 0);
        let result = loop {
            if wanted == 0 {
                if delivery.bytes > before {
                    // What the layer above wants depends on whether its reader was notified.
                    self.events.flush();
                }
                wanted = self.events.want();
            }
            if wanted == 0 {
                break Ok(Reading::Paused);
            }
            match self.reassembly.pop() {
                Ok(Some(bytes)) => {
                    #[cfg(feature = "faults")]
                    crate::util::faults::inject(crate::util::faults::Fault::Read);
                    wanted = wanted.saturating_sub(bytes.len());
                    delivery.bytes += bytes.len() as u64;
                    self.events.data(bytes);
                }
                Ok(None) => {
                    delivery.has_gap |= self.reassembly.held().bytes > 0;
                    break Ok(Reading::Drained);
                }
                Err(end) => break Err(end),
            }
        };
        if delivery.bytes > before && wanted > 0 {
            self.events.flush();
        }
        result
    }

    fn write(
        &mut self,
        quic: &mut Quic,
        slice: usize,
        written: &mut usize,
    ) -> Result<Writing, WriteError> {
        loop {
            self.flush(quic, written)?;
            if *written >= slice {
                return Ok(Writing::Queued);
            }
            if self.sent > self.limit {
                return Err(WriteError::Blocked);
            }
            // Check before filling the offer, so that all data queued before `finish` is sent.
            let is_decided = self.stream.is_decided();
            if is_decided {
                self.events.ending();
            }
            self.offer.set_room(slice - *written);
            self.events.write_urgent(&mut self.offer);
            self.events.write(&mut self.offer);
            if !self.offer.is_empty() {
                #[cfg(feature = "faults")]
                crate::util::faults::inject(crate::util::faults::Fault::Write);
                continue;
            }
            if is_decided && !self.events.is_held_back() && !self.stream.is_reset() {
                let finished = quic.send_stream(self.id).finish();
                return finished
                    .map(|()| Writing::Finishing)
                    .map_err(|_| WriteError::ClosedStream);
            }
            if self.events.is_abandoned() {
                self.stream.note_abandoned(self.sent);
            }
            return Ok(Writing::Idle);
        }
    }

    fn flush(&mut self, quic: &mut Quic, written: &mut usize) -> Result<(), WriteError> {
        while !self.offer.is_empty() {
            let accepted = quic
                .send_stream(self.id)
                .write_chunks(self.offer.chunks_mut())?;
            self.offer.discard(accepted.chunks);
            *written += accepted.bytes;
            self.sent += accepted.bytes as u64;
        }
        Ok(())
    }
}
