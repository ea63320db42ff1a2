//! quinn's connection, with an MTU search that runs only for data that gains from it.
//!
//! quinn sends the next probe of its search whenever it is polled and has no other packet. A search
//! costs more than a short link carries, and quinn has no call that pauses it. So without
//! [`SizeDemand`], quinn is polled only while a packet is [`Pending`]. The search then stays where it
//! is: at its start, before a repetition, or after a change of path.
//!
//! The functions here hide those of quinn that can give it something to send.

use std::ops::{Deref, DerefMut};
use std::time::Instant;

use bytes::Bytes;
use quinn_proto::{
    Connection, ConnectionEvent, FinishError, StreamId, Transmit, WriteError, Written,
};

use super::pending::{self, Packet, Pending, Received};
use super::sizes::SizeDemand;

pub(super) struct Quic {
    inner: Connection,
    pending: Pending,
    demand: SizeDemand,
    /// A PING on an idle connection is acknowledged without QUIC's delay of 25 ms, which would wake
    /// both nodes a second time.
    pub(super) answers_pings_at_once: bool,
}

impl Quic {
    pub(super) fn new(inner: Connection) -> Self {
        Self {
            inner,
            pending: Pending::default(),
            demand: SizeDemand::default(),
            answers_pings_at_once: false,
        }
    }

    /// Whether the MTU search may send its probes.
    pub(super) fn may_search(&self) -> bool {
        self.demand.is_present()
    }

    fn is_always_polled(&self) -> bool {
        self.may_search() || self.inner.is_handshaking() || self.inner.is_closed()
    }

    /// Makes the next [`poll_transmit`](Self::poll_transmit) reach quinn.
    pub(super) fn expect_packet(&mut self) {
        self.pending.raise(Packet::Certain);
    }

    pub(super) fn ping(&mut self) {
        self.inner.ping();
        self.expect_packet();
    }

    pub(super) fn send_stream(&mut self, id: StreamId) -> QuicStream<'_> {
        QuicStream {
            inner: self.inner.send_stream(id),
            pending: &mut self.pending,
        }
    }

    pub(super) fn handle_event(&mut self, event: ConnectionEvent) {
        if self.may_search() || self.pending.is_ack_due() {
            self.pending.raise(Packet::Possible);
            return self.inner.handle_event(event);
        }
        let was_idle = self.inner.poll_timeout().is_none();
        let before = Received::of(&self.inner);
        self.inner.handle_event(event);
        let after = Received::of(&self.inner);
        self.pending.handle_datagram(&before, &after);
        if self.answers_pings_at_once
            && was_idle
            && after.is_lone_ping_since(&before)
            && !self.inner.is_closed()
            && let Some(ack_at) = self.inner.poll_timeout()
        {
            self.handle_timeout(ack_at);
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if self.inner.poll_timeout().is_some_and(|at| at <= now) {
            self.inner.handle_timeout(now);
            self.pending.handle_timeout();
        }
    }

    pub(super) fn poll_transmit(
        &mut self,
        now: Instant,
        segments: usize,
        buffer: &mut Vec<u8>,
    ) -> Option<Transmit> {
        self.demand.expire(now);
        let is_always_polled = self.is_always_polled();
        if !is_always_polled {
            match self.pending.next_packet(&mut self.inner, now) {
                Packet::None => return None,
                // If quinn has nothing else, it sends this small packet instead of a probe.
                Packet::Possible => self.inner.ping(),
                Packet::Certain => {}
            }
        }
        let Some(transmit) = self.inner.poll_transmit(now, segments, buffer) else {
            self.pending.handle_empty_poll();
            return None;
        };
        if self.is_probe(&transmit) {
            self.demand.note_probe(now);
            // The expected packet may wait for the window. quinn has only one probe in flight.
            self.expect_packet();
            return Some(transmit);
        }
        let is_full = pending::ends_full(&transmit, self.inner.current_mtu());
        if is_always_polled {
            self.pending.raise(Packet::Possible);
        } else {
            (self.pending).handle_transmit(&self.inner, transmit.destination, is_full);
        }
        if (is_full || transmit.segment_size.is_some()) && !self.inner.is_handshaking() {
            self.demand.count_full(now, transmit.size);
        }
        Some(transmit)
    }

    /// Whether a transmit that was just made is a probe of the MTU search.
    pub(super) fn is_probe(&self, transmit: &Transmit) -> bool {
        transmit.segment_size.is_none() && transmit.size > self.inner.current_mtu().into()
    }
}

impl Deref for Quic {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.inner
    }
}

impl DerefMut for Quic {
    fn deref_mut(&mut self) -> &mut Connection {
        &mut self.inner
    }
}

/// quinn's sending half of a stream. It reports its data as [`Pending`].
pub(super) struct QuicStream<'a> {
    inner: quinn_proto::SendStream<'a>,
    pending: &'a mut Pending,
}

impl QuicStream<'_> {
    pub(super) fn write(&mut self, data: &[u8]) -> Result<usize, WriteError> {
        let result = self.inner.write(data);
        result.inspect(|_| self.pending.raise(Packet::Certain))
    }

    pub(super) fn write_chunks(&mut self, data: &mut [Bytes]) -> Result<Written, WriteError> {
        let result = self.inner.write_chunks(data);
        result.inspect(|_| self.pending.raise(Packet::Certain))
    }

    pub(super) fn finish(&mut self) -> Result<(), FinishError> {
        let result = self.inner.finish();
        result.inspect(|()| self.pending.raise(Packet::Certain))
    }
}

impl<'a> Deref for QuicStream<'a> {
    type Target = quinn_proto::SendStream<'a>;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

impl DerefMut for QuicStream<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.inner
    }
}
