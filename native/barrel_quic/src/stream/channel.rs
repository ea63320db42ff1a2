//! A channel carries whole packets both ways over one stream, with bounded queues.
//!
//! It is the layer above the [seam](crate::seam) for distribution and gossip. The transport calls its
//! [`StreamEvents`], and its user calls [`Channel::send`] and [`Channel::recv`], both under short locks.
//!
//! ```text
//! send ─► Outbox ─► write(offer) ─► transport      `Busy` at Limits::high, `writable` at Limits::low
//! transport ─► data() ─► Incoming ─► recv          want() = 0 at Limits::inbox, resumed at half
//! ```
//!
//! # Where messages wait when the peer is slow
//!
//! Distribution messages pass these queues, from the sending process to the receiving one. When a
//! queue is full, the one above it fills.
//!
//! | node | queue | limit | when it is full |
//! |---|---|---|---|
//! | sender | distribution queue in ERTS | `+zdbbl` (1 MiB) | ERTS suspends the senders, or `nosuspend` returns false |
//! | sender | [`Outbox`] of this channel | `pull_budget` (4 MiB); see below for a port | [`Sent::Busy`]: the controller takes no more from ERTS |
//! | sender | unacknowledged bytes in quinn | what the path holds (`congestion/flight.rs`), at most `send_window` | the transport takes no more from the outbox |
//! | receiver | unread bytes in quinn | four round trips of data, at least 1 MiB, plus `receive_window` for a stalled stream (`engine/receive_window.rs`) | QUIC flow control stops the sender |
//! | receiver | incoming packets of this channel | [`Limits::inbox`] (512 KiB) | [`want`](StreamEvents::want) returns 0, and the stream is not read |
//! | receiver | mailbox of the process | none | never full |
//!
//! So a slow *process* only grows its own mailbox. A slow *VM* fills all other queues, and a slow
//! *network* fills those of the sender. No message is dropped. If the peer's VM has stopped,
//! `net_ticktime` ends the channel.
//!
//! A driver port uses the whole `pull_budget` only for a burst. Under sustained load its limit is
//! what the link sends in 0.4 ms, at least 128 KiB ([`Channel::enqueue`]), plus a few packets
//! ([`Fairness`]). Application streams have their own window; see [`pipe`](super::pipe).
//!
//! # Notifications
//!
//! `readable` and `writable` each fire once and must then be armed again. `readable` is armed by a
//! [`Channel::recv`] that finds nothing, `writable` by a send that returns [`Sent::Busy`].

mod direct;
mod fairness;
mod polling;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;

pub use self::fairness::Fairness;
pub use self::polling::Polling;
use crate::seam::{Offer, StreamEnd, StreamEvents};
use crate::stream::Stream;
use crate::stream::frame::{Chunks, MAX_PACKET, Outbox, Reader, Scanner};

/// Notifies the user of a channel or pipe. Called on the threads that call the [`StreamEvents`].
pub trait Bell: Send + Sync + 'static {
    /// Data has arrived. Call [`Channel::recv`] until it finds nothing.
    fn readable(&self);
    /// There is room again after [`Sent::Busy`].
    fn writable(&self);
    /// The stream has ended. Exactly once, and last.
    fn closed(&self, end: &StreamEnd);
}

/// Sizes of the queues of one channel, bytes.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// A send that leaves this much queued returns [`Sent::Busy`].
    pub high: usize,
    /// `writable` fires when no more than this is queued. The wide gap to `high` keeps bulk senders
    /// from starving senders of small messages.
    pub low: usize,
    /// Reading stops while this much waits to be taken.
    pub inbox: usize,
    /// The largest packet that a peer may send; a larger one ends the stream.
    pub packet: usize,
}

impl Limits {
    /// Limits for the `pull_budget` setting and an inbox size. Each is raised to at least 64 KiB.
    pub fn new(pull_budget: usize, inbox: usize) -> Self {
        Self {
            high: pull_budget.max(64 << 10),
            low: pull_budget.max(64 << 10) / 4,
            inbox: inbox.max(64 << 10),
            packet: MAX_PACKET,
        }
    }
}

/// The result of a send. The packets were queued unless it is `Closed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sent {
    /// There is room for more.
    Ok,
    /// Wait for the `writable` notification.
    Busy,
    /// The stream has ended.
    Closed,
}

/// The counters that a carrier's `mf_getstat` reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stat {
    /// Packets received, ticks included. A burst that completes no packet counts as one, so that
    /// `net_kernel` sees activity on a slow link.
    pub received: u64,
    /// Packets taken for sending, ticks included.
    pub sent: u64,
    /// Bytes queued here.
    pub queued: usize,
}

/// One channel.
pub struct Channel<B> {
    notifier: B,
    limits: Limits,
    /// Guards what is queued for sending.
    out: Mutex<Outgoing>,
    /// Guards the received bytes that have not moved to `reader` yet.
    incoming: Mutex<Incoming>,
    /// Guards the received bytes that the user is reading. Never held during a wait.
    reader: Mutex<Reader>,
    /// Bytes that arrived and were not taken yet, in `incoming` and `reader`.
    waiting: AtomicUsize,
    /// The transport found `want() == 0` and waits to be resumed.
    paused: AtomicBool,
    received: AtomicU64,
    sent: AtomicU64,
    stream: OnceLock<Stream>,
    /// No more packets are accepted for sending.
    closing: AtomicBool,
}

#[derive(Default)]
struct Outgoing {
    outbox: Outbox,
    /// Bytes of the latest offer, still with the transport.
    offered: usize,
    /// Set after `Busy`: the queue size at which `writable` fires.
    blocked: Option<usize>,
    /// When [`Channel::enqueue`] last returned `Busy`.
    saturated_at: Option<Instant>,
    closed: bool,
}

struct Incoming {
    scanner: Scanner,
    chunks: Chunks,
    ended: usize,
    /// `readable` may fire.
    armed: bool,
    /// Packets that ended in the current burst.
    burst: u64,
    end: Option<StreamEnd>,
}

impl<B: Bell> Channel<B> {
    /// A channel without a stream: sends are queued, nothing is received.
    pub fn new(notifier: B, limits: Limits) -> Self {
        Self {
            notifier,
            limits,
            out: Mutex::default(),
            incoming: Mutex::new(Incoming {
                scanner: Scanner::new(limits.packet),
                chunks: Chunks::default(),
                ended: 0,
                armed: true,
                burst: 0,
                end: None,
            }),
            reader: Mutex::default(),
            waiting: AtomicUsize::new(0),
            paused: AtomicBool::new(false),
            received: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            stream: OnceLock::new(),
            closing: AtomicBool::new(false),
        }
    }

    /// Gives the channel its stream, once.
    pub fn attach(&self, stream: Stream) {
        // A second stream would be a bug of the caller; the first one stays.
        let _ = self.stream.set(stream);
        // Pairs with the fence in `close`. If two threads attach and close at once, at least one
        // sees the other's change.
        fence(Ordering::SeqCst);
        if self.closing.load(Ordering::Acquire) {
            self.close();
        }
        self.poke();
    }

    /// The notifier that was passed to [`new`](Self::new).
    pub fn bell(&self) -> &B {
        &self.notifier
    }

    /// Queues packets: `fill` writes them to the outbox and returns their number.
    pub fn send(&self, fill: impl FnOnce(&mut Outbox) -> u64) -> Sent {
        let answer = {
            let mut out = self.out.lock();
            if out.closed || self.closing.load(Ordering::Acquire) {
                return Sent::Closed;
            }
            let packets = fill(&mut out.outbox);
            self.sent.fetch_add(packets, Ordering::Relaxed);
            if out.outbox.queued() + out.offered >= self.limits.high {
                out.blocked = Some(self.limits.low);
                Sent::Busy
            } else {
                Sent::Ok
            }
        };
        self.poke();
        answer
    }

    /// Queues an empty packet, unless something is queued anyway.
    pub fn tick(&self) {
        {
            let mut out = self.out.lock();
            let closed = out.closed || self.closing.load(Ordering::Acquire);
            if closed || out.outbox.queued() + out.offered > 0 {
                return;
            }
            out.outbox.start(0);
            self.sent.fetch_add(1, Ordering::Relaxed);
        }
        self.poke();
    }

    /// Takes whole packets, oldest first, up to about `max_bytes` or `max_packets`.
    ///
    /// `visit` gets the length of each packet and the reader to copy it from. A tick has length 0. A
    /// call that finds no packet arms `readable`.
    ///
    /// # Errors
    /// The stream has ended and everything before its end was taken.
    pub fn recv(
        &self,
        max_bytes: usize,
        max_packets: usize,
        mut visit: impl FnMut(usize, &mut Reader),
    ) -> Result<(), StreamEnd> {
        let mut reader = self.reader.lock();
        let (mut bytes, mut visited) = (0, 0);
        while bytes < max_bytes && visited < max_packets {
            let Some(len) = reader.next_len() else {
                if self.refill_reader(&mut reader, visited == 0)? {
                    continue;
                }
                break;
            };
            visit(len, &mut reader);
            visited += 1;
            bytes += len + crate::stream::frame::HEADER;
        }
        drop(reader);
        self.release_bytes(bytes);
        Ok(())
    }

    /// Moves the received bytes to the reader if they complete a packet, and returns whether it did.
    /// Otherwise, with `arm`, arms `readable` or returns the end of the stream.
    fn refill_reader(&self, reader: &mut Reader, arm: bool) -> Result<bool, StreamEnd> {
        let mut incoming = self.incoming.lock();
        let ended = std::mem::take(&mut incoming.ended);
        if ended > 0 {
            reader.extend(&mut incoming.chunks, ended);
            // The reader may have come before the notification. It is active now and needs none.
            incoming.armed = false;
            return Ok(true);
        }
        if !arm {
            return Ok(false);
        }
        match &incoming.end {
            Some(end) => Err(end.clone()),
            None => {
                incoming.armed = true;
                drop(incoming);
                // The remaining bytes are the start of one packet, which may be larger than the
                // inbox. Only further reading can complete it.
                self.unpause();
                Ok(false)
            }
        }
    }

    fn release_bytes(&self, bytes: usize) {
        let waiting = self.waiting.fetch_sub(bytes, Ordering::SeqCst) - bytes;
        if waiting <= self.limits.inbox / 2 {
            self.unpause();
        }
    }

    fn unpause(&self) {
        if self.paused.swap(false, Ordering::SeqCst)
            && let Some(stream) = self.stream.get()
        {
            stream.resume();
        }
    }

    /// Bytes that may arrive now. `None`: the reader must make room first.
    fn room(&self) -> Option<usize> {
        let waiting = self.waiting.load(Ordering::SeqCst);
        match self.limits.inbox.saturating_sub(waiting) {
            // An armed reader has no whole packet. The inbox then holds part of one large packet,
            // and must accept the rest.
            0 => self.incoming.lock().armed.then_some(self.limits.inbox),
            free => Some(free),
        }
    }

    /// Counters for `mf_getstat`.
    pub fn stat(&self) -> Stat {
        let queued = {
            let out = self.out.lock();
            out.outbox.queued() + out.offered
        };
        Stat {
            received: self.received.load(Ordering::Relaxed),
            sent: self.sent.load(Ordering::Relaxed),
            queued,
        }
    }

    /// Sends what is queued, then ends the stream.
    pub fn close(&self) {
        self.closing.store(true, Ordering::Release);
        fence(Ordering::SeqCst);
        if let Some(stream) = self.stream.get() {
            stream.finish();
        }
    }

    /// Drops what is queued and resets the stream.
    pub fn reset(&self, code: u64) {
        self.closing.store(true, Ordering::Release);
        if let Some(stream) = self.stream.get() {
            stream.reset(code);
        }
    }

    fn poke(&self) {
        if let Some(stream) = self.stream.get() {
            stream.poke();
        }
    }
}

impl<B: Bell> StreamEvents for Channel<B> {
    fn want(&self) -> usize {
        if let Some(room) = self.room() {
            return room;
        }
        // Sequentially consistent, like the reader's accesses. Either the reader sees `paused`
        // after it has made room, or the room is seen here.
        self.paused.store(true, Ordering::SeqCst);
        self.room().unwrap_or(0)
    }

    fn data(&self, bytes: Bytes) {
        let mut incoming = self.incoming.lock();
        if incoming.end.is_some() {
            return;
        }
        match incoming.scanner.scan(&bytes) {
            Ok(ended) => {
                self.waiting.fetch_add(bytes.len(), Ordering::SeqCst);
                incoming.chunks.push(bytes);
                incoming.ended += ended;
                incoming.burst += ended as u64;
            }
            Err(_) => {
                incoming.end = Some(StreamEnd::Protocol("packet too large"));
                drop(incoming);
                if let Some(stream) = self.stream.get() {
                    stream.reset(crate::seam::Code::Protocol.to_wire());
                }
            }
        }
    }

    fn flush(&self) {
        let notify = {
            let mut incoming = self.incoming.lock();
            let burst = std::mem::take(&mut incoming.burst);
            self.received.fetch_add(burst.max(1), Ordering::Relaxed);
            incoming.ended > 0 && std::mem::take(&mut incoming.armed)
        };
        if notify {
            self.notifier.readable();
        }
    }

    fn write(&self, offer: &mut Offer) {
        let notify = {
            let mut out = self.out.lock();
            let mut offered = 0;
            while offer.room() > 0 {
                let Some(chunk) = out.outbox.pop_at_most(offer.room()) else {
                    break;
                };
                offered += chunk.len();
                offer.put(chunk);
            }
            out.offered = offered;
            let queued = out.outbox.queued() + offered;
            out.blocked.take_if(|low| queued <= *low).is_some()
        };
        if notify {
            self.notifier.writable();
        }
    }

    fn ending(&self) {
        self.closing.store(true, Ordering::Release);
    }

    fn closed(&self, end: StreamEnd) {
        {
            let mut out = self.out.lock();
            out.closed = true;
            out.outbox.clear();
            out.offered = 0;
        }
        let (end, notify) = {
            let mut incoming = self.incoming.lock();
            let end = incoming.end.get_or_insert(end).clone();
            (end, std::mem::take(&mut incoming.armed))
        };
        if notify {
            // The reader finds the end behind the last packet.
            self.notifier.readable();
        }
        self.notifier.closed(&end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stream::frame::{HEADER, MAX_PACKET};
    use proptest::prelude::*;
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    /// Counts the notifications.
    #[derive(Default)]
    struct Counter {
        readable: AtomicUsize,
        writable: AtomicUsize,
        ends: Mutex<Vec<StreamEnd>>,
    }

    impl Counter {
        fn readable(&self) -> usize {
            self.readable.load(Ordering::SeqCst)
        }

        fn writable(&self) -> usize {
            self.writable.load(Ordering::SeqCst)
        }
    }

    impl Bell for Counter {
        fn readable(&self) {
            assert!(self.ends.lock().is_empty(), "`closed` comes last");
            self.readable.fetch_add(1, Ordering::SeqCst);
        }

        fn writable(&self) {
            assert!(self.ends.lock().is_empty(), "`closed` comes last");
            self.writable.fetch_add(1, Ordering::SeqCst);
        }

        fn closed(&self, end: &StreamEnd) {
            self.ends.lock().push(end.clone());
        }
    }

    const LIMITS: Limits = Limits {
        high: 100,
        low: 25,
        inbox: 100,
        packet: MAX_PACKET,
    };

    fn channel() -> Channel<Counter> {
        Channel::new(Counter::default(), LIMITS)
    }

    fn attached() -> (Channel<Counter>, Stream) {
        let (channel, stream) = (channel(), Stream::new(b"barrel_p2p:test"));
        channel.attach(stream.clone());
        (channel, stream)
    }

    fn framed(packet: &[u8]) -> Vec<u8> {
        let mut bytes = (packet.len() as u32).to_be_bytes().to_vec();
        bytes.extend_from_slice(packet);
        bytes
    }

    fn deliver(channel: &Channel<Counter>, bytes: &[u8]) {
        channel.data(Bytes::copy_from_slice(bytes));
        channel.flush();
    }

    fn send(channel: &Channel<Counter>, packet: &[u8]) -> Sent {
        channel.send(|outbox| {
            outbox.start(packet.len());
            outbox.copy(packet);
            1
        })
    }

    /// One call of `recv`, as an owner makes it.
    fn recv(channel: &Channel<Counter>, max: usize) -> Result<Vec<Vec<u8>>, StreamEnd> {
        let mut packets = Vec::new();
        channel.recv(max, 1000, |len, reader| {
            let mut packet = vec![0; len];
            reader.copy_to(&mut packet);
            packets.push(packet);
        })?;
        Ok(packets)
    }

    fn offered(channel: &Channel<Counter>, room: usize) -> Vec<u8> {
        let mut offer = Offer::new(room);
        channel.write(&mut offer);
        offer.chunks_mut().concat()
    }

    #[test]
    fn a_sender_is_busy_at_high_and_is_notified_once_at_low() {
        let channel = channel();
        assert_eq!(send(&channel, &[1; 50]), Sent::Ok);
        assert_eq!(send(&channel, &[2; 42]), Sent::Busy);
        assert_eq!(channel.stat().queued, 100);
        // Taken by the transport, and not yet accepted by it: still queued.
        assert_eq!(offered(&channel, 1000).len(), 100);
        assert_eq!(
            (channel.stat().queued, channel.notifier.writable()),
            (100, 0)
        );
        assert_eq!(offered(&channel, 1000).len(), 0);
        assert_eq!((channel.stat().queued, channel.notifier.writable()), (0, 1));
        offered(&channel, 1000);
        assert_eq!(channel.notifier.writable(), 1);
    }

    #[test]
    fn a_sender_that_was_never_busy_is_not_notified() {
        let channel = channel();
        assert_eq!(send(&channel, &[1; 90]), Sent::Ok);
        offered(&channel, 1000);
        offered(&channel, 1000);
        assert_eq!(channel.notifier.writable(), 0);
    }

    #[test]
    fn readable_fires_once_until_a_reader_finds_nothing() {
        let (channel, _stream) = attached();
        deliver(&channel, &framed(b"one"));
        deliver(&channel, &framed(b"two"));
        assert_eq!(channel.notifier.readable(), 1);
        assert_eq!(recv(&channel, 1).unwrap(), [b"one"]);
        deliver(&channel, &framed(b"three"));
        assert_eq!(channel.notifier.readable(), 1, "the reader is still active");
        assert_eq!(recv(&channel, 1000).unwrap(), [&b"two"[..], b"three"]);
        assert!(recv(&channel, 1000).unwrap().is_empty());
        deliver(&channel, &framed(b"four"));
        assert_eq!(channel.notifier.readable(), 2);
    }

    #[test]
    fn part_of_a_packet_does_not_notify_the_reader() {
        let (channel, _stream) = attached();
        let bytes = framed(b"whole");
        deliver(&channel, &bytes[..6]);
        assert_eq!(channel.notifier.readable(), 0);
        assert!(recv(&channel, 1000).unwrap().is_empty());
        deliver(&channel, &bytes[6..]);
        assert_eq!(channel.notifier.readable(), 1);
        assert_eq!(recv(&channel, 1000).unwrap(), [b"whole"]);
    }

    #[test]
    fn a_full_inbox_stops_the_transport_and_a_half_empty_one_resumes_it() {
        let (channel, stream) = attached();
        assert_eq!(channel.want(), 100);
        for _ in 0..4 {
            deliver(&channel, &framed(&[7; 21]));
        }
        assert_eq!(channel.want(), 0);
        assert_eq!(recv(&channel, 1).unwrap().len(), 1);
        assert!(!stream.was_resumed(), "three quarters are still full");
        assert_eq!(recv(&channel, 1).unwrap().len(), 1);
        assert!(stream.was_resumed());
        assert_eq!(channel.want(), 50);
        assert_eq!(recv(&channel, 1000).unwrap().len(), 2);
        assert!(!stream.was_resumed(), "the transport is not paused");
    }

    #[test]
    fn a_packet_larger_than_the_inbox_makes_progress() {
        let (channel, stream) = attached();
        let packet = vec![5; 1000];
        let bytes = framed(&packet);
        for part in bytes.chunks(90) {
            assert!(channel.want() > 0 || stream.was_resumed());
            deliver(&channel, part);
        }
        assert_eq!(recv(&channel, 1000).unwrap(), [packet]);
    }

    #[test]
    fn a_packet_larger_than_the_inbox_makes_progress_behind_a_small_one() {
        let (channel, stream) = attached();
        let mut bytes = framed(b"small");
        bytes.extend(framed(&[5; 1000]));
        deliver(&channel, &bytes[..120]);
        // `readable` has fired for the small packet, so the transport stops.
        assert_eq!(channel.want(), 0);
        assert_eq!(recv(&channel, 1000).unwrap(), [b"small"]);
        // The reader has taken every whole packet, and the rest is still over the limit.
        assert!(recv(&channel, 1000).unwrap().is_empty());
        assert!(stream.was_resumed());
        assert!(channel.want() > 0);
    }

    #[test]
    fn a_tick_is_sent_only_when_nothing_else_is() {
        let channel = channel();
        channel.tick();
        channel.tick();
        assert_eq!(offered(&channel, 1000), [0; HEADER]);
        assert_eq!(channel.stat().sent, 1);
        offered(&channel, 1000);
        send(&channel, b"data");
        channel.tick();
        assert_eq!(offered(&channel, 1000).len(), HEADER + 4);
        assert_eq!(channel.stat().sent, 2);
    }

    #[test]
    fn every_burst_counts_as_received() {
        let (channel, _stream) = attached();
        deliver(&channel, &framed(b""));
        assert_eq!(channel.stat().received, 1);
        channel.data(Bytes::from(framed(b"a")));
        channel.data(Bytes::from(framed(b"b")));
        channel.flush();
        assert_eq!(channel.stat().received, 3);
        // Part of a large packet over a slow link.
        deliver(&channel, &[0, 0]);
        assert_eq!(channel.stat().received, 4);
        assert_eq!(recv(&channel, 1000).unwrap(), [&b""[..], b"a", b"b"]);
    }

    #[test]
    fn the_end_waits_behind_the_last_packet() {
        let (channel, _stream) = attached();
        deliver(&channel, &framed(b"last"));
        channel.closed(StreamEnd::Finished);
        assert_eq!(recv(&channel, 1000).unwrap(), [b"last"]);
        assert_eq!(recv(&channel, 1000), Err(StreamEnd::Finished));
        assert_eq!(recv(&channel, 1000), Err(StreamEnd::Finished));
        assert_eq!(*channel.notifier.ends.lock(), [StreamEnd::Finished]);
        assert_eq!(send(&channel, b"x"), Sent::Closed);
        channel.tick();
        assert_eq!(channel.stat().queued, 0);
    }

    #[test]
    fn a_reader_that_waits_is_woken_by_the_end() {
        let (channel, _stream) = attached();
        assert!(recv(&channel, 1000).unwrap().is_empty());
        channel.closed(StreamEnd::Reset(4));
        assert_eq!(channel.notifier.readable(), 1);
        assert_eq!(recv(&channel, 1000), Err(StreamEnd::Reset(4)));
    }

    #[test]
    fn a_channel_closed_before_it_has_a_stream_closes_the_stream() {
        let (channel, stream) = (channel(), Stream::new(b"barrel_p2p:test"));
        channel.close();
        assert_eq!(send(&channel, b"x"), Sent::Closed);
        channel.attach(stream.clone());
        assert!(stream.is_decided());
    }

    #[test]
    fn attach_and_close_at_once_never_miss_each_other() {
        for _ in 0..2000 {
            let (channel, stream) = (Arc::new(channel()), Stream::new(b"barrel_p2p:test"));
            let closing = {
                let channel = Arc::clone(&channel);
                std::thread::spawn(move || channel.close())
            };
            channel.attach(stream.clone());
            closing.join().unwrap();
            assert!(stream.is_decided());
        }
    }

    #[test]
    fn a_packet_over_the_limit_ends_the_channel() {
        let (channel, stream) = attached();
        deliver(&channel, &(MAX_PACKET as u32 + 1).to_be_bytes());
        assert!(stream.is_decided());
        deliver(&channel, &framed(b"ignored"));
        // The transport reports a reset as `Local`.
        channel.closed(StreamEnd::Local);
        let end = StreamEnd::Protocol("packet too large");
        assert_eq!(recv(&channel, 1000), Err(end.clone()));
        assert_eq!(*channel.notifier.ends.lock(), [end]);
    }

    /// The transport and the reader run on two threads. Neither may miss a wake-up.
    #[test]
    fn a_transport_and_a_reader_never_wait_for_each_other() {
        const PACKETS: u32 = 100_000;
        let (channel, stream) = attached();
        let channel = Arc::new(channel);
        /// On a busy machine each hand-over may take a time slice.
        fn until(what: &str, condition: impl Fn() -> bool) {
            let deadline = Instant::now() + Duration::from_secs(60);
            while !condition() {
                assert!(Instant::now() < deadline, "never {what}");
                std::thread::yield_now();
            }
        }
        let transport = {
            let channel = Arc::clone(&channel);
            std::thread::spawn(move || {
                for n in 0..PACKETS {
                    while channel.want() == 0 {
                        until("resumed", || stream.was_resumed());
                    }
                    deliver(&channel, &framed(&n.to_be_bytes()));
                }
            })
        };
        let (mut next, mut handled) = (0u32, 0);
        while next < PACKETS {
            until("notified", || channel.notifier.readable() != handled);
            handled += 1;
            loop {
                let packets = recv(&channel, 30).unwrap();
                if packets.is_empty() {
                    break;
                }
                for packet in packets {
                    assert_eq!(packet, next.to_be_bytes());
                    next += 1;
                }
            }
        }
        transport.join().unwrap();
    }

    #[derive(Clone, Debug)]
    enum Step {
        /// The transport reads up to this number of bytes, unless it is paused.
        Data(usize),
        Flush,
        /// The owner takes up to this number of bytes, if it was notified.
        Recv(usize),
        Send(usize),
        Write(usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            (1..70usize).prop_map(Step::Data),
            Just(Step::Flush),
            (1..200usize).prop_map(Step::Recv),
            (0..120usize).prop_map(Step::Send),
            (1..150usize).prop_map(Step::Write),
        ]
    }

    /// A model of the transport and the owner of one channel.
    struct Model {
        channel: Channel<Counter>,
        stream: Stream,
        /// Bytes that the peer sent and the transport has not read.
        unread: Vec<u8>,
        stopped: bool,
        unflushed: bool,
        /// `readable` notifications that the owner has handled.
        handled: usize,
        reading: bool,
        received: Vec<Vec<u8>>,
        /// Bytes taken for sending, and bytes that left.
        taken: Vec<u8>,
        left: Vec<u8>,
        busy: bool,
    }

    impl Model {
        /// Returns whether the step had an effect.
        fn step(&mut self, step: Step) -> bool {
            match step {
                Step::Data(len) => self.data(len),
                Step::Flush => self.flush(),
                Step::Recv(max) => self.recv(max),
                Step::Send(len) => self.send(len),
                Step::Write(room) => self.write(room),
            }
        }

        fn data(&mut self, len: usize) -> bool {
            if self.stopped && !self.stream.was_resumed() {
                return false;
            }
            // `want` is asked between bursts only.
            if !self.unflushed {
                self.stopped = self.channel.want() == 0;
            }
            if self.stopped || self.unread.is_empty() {
                return false;
            }
            let part = self
                .unread
                .drain(..len.min(self.unread.len()))
                .collect::<Vec<_>>();
            self.channel.data(part.into());
            self.unflushed = true;
            true
        }

        fn flush(&mut self) -> bool {
            let flushed = std::mem::take(&mut self.unflushed);
            if flushed {
                self.channel.flush();
            }
            flushed
        }

        fn recv(&mut self, max: usize) -> bool {
            let fired = self.channel.notifier.readable();
            assert!(fired <= self.handled + 1, "fires once until it is handled");
            if fired > self.handled {
                assert!(!self.reading, "only an empty result arms it");
                self.handled = fired;
                self.reading = true;
            }
            if !self.reading {
                return false;
            }
            let packets = recv(&self.channel, max).unwrap();
            self.reading = !packets.is_empty();
            self.received.extend(packets);
            true
        }

        fn send(&mut self, len: usize) -> bool {
            if self.busy {
                return false;
            }
            let packet = vec![self.taken.len() as u8; len];
            let sent = send(&self.channel, &packet);
            self.taken.extend(framed(&packet));
            let queued = self.channel.stat().queued;
            assert_eq!(sent == Sent::Busy, queued >= LIMITS.high);
            self.busy = sent == Sent::Busy;
            true
        }

        fn write(&mut self, room: usize) -> bool {
            let before = self.channel.notifier.writable();
            let bytes = offered(&self.channel, room);
            self.left.extend(&bytes);
            let fired = self.channel.notifier.writable() - before;
            let low = self.channel.stat().queued <= LIMITS.low;
            assert_eq!(
                fired,
                usize::from(self.busy && low),
                "fires once, at low, after busy"
            );
            self.busy &= !low;
            !bytes.is_empty() || fired > 0
        }
    }

    proptest! {
        #[test]
        fn no_packet_and_no_wake_up_is_lost(
            sizes in prop::collection::vec(prop_oneof![0..20usize, 0..400usize], 0..30),
            steps in prop::collection::vec(step(), 0..200),
        ) {
            let (channel, stream) = attached();
            let sent: Vec<Vec<u8>> =
                sizes.iter().enumerate().map(|(n, len)| vec![n as u8; *len]).collect();
            let mut model = Model {
                channel,
                stream,
                unread: sent.iter().flat_map(|packet| framed(packet)).collect(),
                stopped: false,
                unflushed: false,
                handled: 0,
                reading: false,
                received: Vec::new(),
                taken: Vec::new(),
                left: Vec::new(),
                busy: false,
            };
            for step in steps {
                model.step(step);
            }
            // Run both sides until neither can make progress.
            let all = [Step::Data(64), Step::Flush, Step::Recv(50), Step::Write(50)];
            while all.iter().filter(|step| model.step((*step).clone())).count() > 0 {}
            prop_assert_eq!(model.received, sent);
            prop_assert_eq!(model.left, model.taken);
            prop_assert!(!model.busy);
            prop_assert_eq!(model.channel.stat().queued, 0);
            prop_assert_eq!(model.channel.waiting.load(Ordering::SeqCst), 0);
        }
    }
}
