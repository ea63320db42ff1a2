//! A channel carries whole packets both ways over one stream, with bounded queues.
//!
//! Distribution and gossip use it on top of the transport's interface ([`seam`](crate::seam)). The
//! transport calls its [`StreamEvents`], and its user calls [`Channel::send`] and [`Channel::recv`],
//! both under short locks.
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
//! | receiver | unread bytes in `engine/reassembly.rs` | the link's receive window, at least 256 KiB (`engine/receive_window.rs`), or the stream's credit (`engine/credit.rs`) | flow control stops the sender |
//! | receiver | incoming packets of this channel | [`Limits::inbox`] (512 KiB) | [`want`](StreamEvents::want) returns 0, and the stream is not read |
//! | receiver | mailbox of the process | none | never full |
//!
//! So a slow *process* only grows its own mailbox. A slow *VM* fills all other queues, and a slow
//! *network* fills those of the sender. No message is dropped. If the peer's VM has stopped,
//! `net_ticktime` ends the channel.
//!
//! A driver port uses `pull_budget` only for a burst, and only for 0.1 s of sending. Under sustained
//! load it keeps the outbox short: about 0.4 ms of sending. Both limits are at least 128 KiB
//! ([`Channel::enqueue`]). A few more packets are accepted so that small senders do not starve
//! ([`Fairness`]). Application streams have their own window; see [`pipe`](super::pipe).
//!
//! # Notifications
//!
//! `readable` and `writable` each fire once and must then be armed again. `readable` is armed by a
//! [`Channel::recv`] that finds nothing, `writable` by a send that returns [`Sent::Busy`].

mod batching;
mod direct;
mod fairness;
mod mix;
mod polling;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;

pub use self::batching::{Batching, Step};
pub use self::fairness::Fairness;
pub use self::mix::Mix;
pub use self::polling::Polling;
use crate::seam::{Offer, StreamEnd, StreamEvents};
use crate::stream::Stream;
use crate::stream::frame::{Chunks, MAX_PACKET, Outbox, Reader, Scanner};

/// Notifies the user of a channel or pipe. Called on the threads that call the [`StreamEvents`].
pub trait StreamNotifier: Send + Sync + 'static {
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
    /// When [`Channel::enqueue`] last returned `Busy`, or the wait after that ended.
    saturated_at: Option<Instant>,
    /// See [`Channel::restore_budget`].
    is_flushing: bool,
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

impl<B: StreamNotifier> Channel<B> {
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
        self.request_write();
    }

    /// The notifier that was passed to [`new`](Self::new).
    pub fn notifier(&self) -> &B {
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
        self.request_write();
        answer
    }

    /// Moves the queued packets of a channel without a stream behind those of `to`.
    pub fn move_queued(&self, to: &Self) -> Sent {
        let mut moved = std::mem::take(&mut *self.out.lock()).outbox;
        to.send(|outbox| {
            while let Some(chunk) = moved.pop() {
                outbox.refer(chunk);
            }
            self.sent.swap(0, Ordering::Relaxed)
        })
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
        self.request_write();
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

    fn request_write(&self) {
        if let Some(stream) = self.stream.get() {
            stream.request_write();
        }
    }
}

impl<B: StreamNotifier> StreamEvents for Channel<B> {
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
            let is_released = out.blocked.take_if(|low| queued <= *low).is_some();
            if is_released && out.saturated_at.is_some() {
                // On a slow line the wait itself is longer than a channel counts as saturated.
                out.saturated_at = Some(Instant::now());
            }
            is_released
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
mod tests;
