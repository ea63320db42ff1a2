//! The channel functions for a driver port. The port decides when to send, and may stop reading
//! within a packet.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::{Channel, Sent, StreamNotifier};
use crate::engine::BULK;
use crate::seam::StreamEnd;
use crate::stream::Stream;
use crate::stream::frame::{Outbox, Reader};

/// The shortest queue: two fragments of a large message.
const MIN_QUEUE: usize = 128 << 10;

/// A channel counts as saturated for this time after it was busy.
const SATURATED: Duration = Duration::from_secs(1);

impl<B: StreamNotifier> Channel<B> {
    /// The stream below, once there is one.
    pub fn stream(&self) -> Option<&Stream> {
        self.stream.get()
    }

    /// Queues one packet, which waits for [`send_now`](Self::send_now).
    ///
    /// A burst may use the whole budget. When senders are faster than the link for longer, a full
    /// queue would only add delay. The limit is then what the link sends in a short time.
    pub fn enqueue(&self, fill: impl FnOnce(&mut Outbox)) -> Sent {
        let mut out = self.out.lock();
        if out.closed || self.closing.load(Ordering::Acquire) {
            return Sent::Closed;
        }
        fill(&mut out.outbox);
        self.sent.fetch_add(1, Ordering::Relaxed);
        let target = self.stream().map_or(0, Stream::queue_target);
        let short = target.max(MIN_QUEUE).min(self.limits.high);
        let queued = out.outbox.queued() + out.offered;
        let is_saturated = || out.saturated_at.is_some_and(|at| at.elapsed() < SATURATED);
        if queued < short || queued < self.limits.high && !is_saturated() {
            return Sent::Ok;
        }
        (out.blocked, out.saturated_at) = (Some(short / 2), Some(Instant::now()));
        Sent::Busy
    }

    /// Sends what is queued: on the calling thread, unless it is bulk.
    pub fn send_now(&self) {
        let is_bulk = self.out.lock().outbox.queued() >= BULK;
        match self.stream() {
            Some(stream) if !is_bulk => stream.send_now(),
            _ => self.request_write(),
        }
    }

    /// Whether the channel has returned [`Sent::Busy`] and has not notified `writable` since.
    pub fn is_blocked(&self) -> bool {
        let out = self.out.lock();
        out.blocked.is_some() && !out.closed
    }

    /// Whether less than the burst budget, [`Limits::high`](super::Limits::high), is queued.
    pub fn has_budget(&self) -> bool {
        self.stat().queued < self.limits.high
    }

    /// Lets the next burst use the whole budget.
    pub fn restore_budget(&self) {
        let mut out = self.out.lock();
        (out.blocked, out.saturated_at) = (None, None);
    }

    /// Lets `take` read whole packets; `take` returns whether it has read all of them. Returns true if
    /// nothing is left, and then arms the `readable` notification.
    ///
    /// # Errors
    /// The stream has ended, and everything before its end was taken.
    pub fn drain(&self, take: impl FnOnce(&mut Reader) -> bool) -> Result<bool, StreamEnd> {
        let mut reader = self.reader.lock();
        self.refill_reader(&mut reader, false)?;
        let before = reader.buffered();
        let is_empty = take(&mut reader);
        self.release_bytes(before - reader.buffered());
        Ok(is_empty && !self.refill_reader(&mut reader, true)?)
    }
}
