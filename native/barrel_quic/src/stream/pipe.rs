//! A pipe carries the bytes of an application both ways over one stream.
//!
//! All streams of a link share QUIC's connection window. A stalled reader would fill it and block the
//! distribution channel too. So a pipe has its own window above QUIC's, and the transport always
//! reads it. After the preamble of the [stream](crate::stream), each direction is a sequence of
//! frames:
//!
//! ```text
//! | kind: 2 bits | value: 30 bits |     u32, BE
//!
//! 0 DATA      value bytes follow, at least one
//! 1 WINDOW    the other side may send value more bytes, at least one
//! 2 BLOCKED   the sender has data but no credit; value 0
//! 3 END       no more data; value 0, or 1 if the data is incomplete
//! ```
//!
//! If both ends have the feature bit, the remaining values are *notices*:
//!
//! ```text
//! 1 RECALL    value 0: asks for a RETURN once nothing is queued, unless a WINDOW comes first
//! 2 RETURN    the sender gives up value bytes of its credit, at least one
//! 3 ARRIVED   value 2: the END of the other side has arrived, and so has all its data
//! ```
//!
//! Each side starts with [`FIRST_WINDOW`] bytes of credit. The reader returns credit for the bytes
//! it has taken, half a window at a time. A window doubles when it is the bottleneck: the sender is
//! blocked, and the reader has taken everything. What exceeds the first window is a loan from the
//! pool of the link (`engine/pipes.rs`). A window shrinks when the pool renews less of that loan.
//!
//! A pipe ends normally when both sides have sent END, or when one side closes it after its END.
//! A stream that ends without END was truncated.
//!
//! END with value 1 is a reset that follows the data, whereas QUIC's reset drops data in flight.

use std::sync::OnceLock;

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;

use crate::engine::Loan;
use crate::seam::{APPLICATION_CODE_BASE, Code, Offer, StreamEnd, StreamEvents};
use crate::stream::Stream;
use crate::stream::channel::StreamNotifier;
use crate::stream::frame::{COPY_BELOW, Chunks, Outbox};

/// The initial credit of each side. It is small, so that thousands of unread pipes use little
/// memory.
pub const FIRST_WINDOW: usize = 64 << 10;

const HEADER: usize = 4;
const MAX_VALUE: usize = (1 << 30) - 1;

const DATA: u32 = 0;
const WINDOW: u32 = 1;
const BLOCKED: u32 = 2;
const END: u32 = 3;

/// The values of END.
const COMPLETE: usize = 0;
const INCOMPLETE: usize = 1;
const ARRIVED: usize = 2;

/// The reset code that the other side sees after [`Pipe::abort`]: the highest of an application.
const ABORTED: u64 = APPLICATION_CODE_BASE + 0xffff_ffff;

/// Sizes of the queues of one pipe, bytes.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// A send is refused while this many bytes are queued.
    pub high: usize,
    /// The largest window.
    pub window: usize,
}

/// The result of [`Pipe::send`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendResult {
    /// All bytes were queued.
    Queued,
    /// Nothing was queued. Wait for the `writable` notification.
    Full,
    /// Nothing was queued, because the pipe or its sending direction has ended.
    Closed,
}

/// The result of [`Pipe::take`].
#[derive(Debug)]
pub enum TakeResult {
    /// The next bytes.
    Bytes(Chunks),
    /// Too few bytes have arrived. Wait for the `readable` notification.
    Nothing,
    /// The requested number of bytes will never arrive.
    Ended {
        /// The other side has sent END.
        fin: bool,
        /// The stream has ended.
        end: Option<StreamEnd>,
    },
}

/// The byte counts of a pipe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PipeStats {
    /// Bytes given to the transport.
    pub sent: u64,
    /// Bytes that arrived.
    pub received: u64,
    /// Bytes that wait to be sent.
    pub queued: usize,
    /// Bytes that wait to be taken.
    pub waiting: usize,
}

/// What has become of the bytes of a sending direction that has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The sending direction has not ended.
    Open,
    /// This many bytes wait to be sent. With 0, only acknowledgements are missing.
    Pending(usize),
    /// The pipe ended before this many bytes were sent, or before the others were acknowledged.
    Lost(usize),
    /// Nothing is left to do: the bytes were delivered, or one of the two sides has refused them.
    /// Without notices a half-closed pipe sees no acknowledgement, so it is done when the transport
    /// has its END.
    Done,
}

/// One pipe. It notifies `readable` when data or END has arrived, `writable` when there is room
/// again after [`SendResult::Full`], and `closed` at the end.
pub struct Pipe<B> {
    notifier: B,
    limits: Limits,
    /// Guards both directions.
    state: Mutex<State>,
    stream: OnceLock<Stream>,
}

struct State {
    has_notices: bool,

    out: Outbox,
    /// Bytes that this side may still send.
    credit: usize,
    /// Credit for the other side that is not yet sent in a WINDOW frame.
    grant: usize,
    /// BLOCKED was sent, and no WINDOW has arrived since.
    sent_blocked: bool,
    /// RECALL has arrived, and is neither answered nor outdated.
    is_recalled: bool,
    own_end: OwnEnd,
    /// A sender found no room.
    full: bool,

    header: [u8; HEADER],
    /// Bytes of `header` that have arrived.
    header_len: usize,
    /// Bytes of the current DATA still to come.
    missing: usize,
    /// The received bytes. Small parts are copied together, because a reference to one would keep its
    /// whole datagram in memory.
    inbox: Outbox,
    /// The sum of `inbox`, `missing`, `allowed` and `taken`, while data can arrive.
    window: usize,
    /// Covers the window beyond the first, except what a reader has asked for in one piece. `None`
    /// without a stream.
    loan: Option<Loan>,
    /// Bytes that the other side may still send.
    allowed: usize,
    /// Bytes that the reader has taken and that are not yet returned as credit.
    taken: usize,
    peer_blocked: bool,
    /// The reader has taken bytes since the window last grew.
    has_read: bool,
    peer_end: bool,
    /// ARRIVED must be sent.
    owes_arrived: bool,
    /// Data or END has arrived since the last notification.
    has_news: bool,

    /// This side has closed the pipe. Incoming data is dropped.
    closed: bool,
    /// The close has ended a direction that carried nothing of interest to the other side.
    is_end_idle: bool,
    /// No more bytes are accepted for sending.
    ending: bool,
    end: Option<StreamEnd>,
    sent: u64,
    received: u64,
    /// Bytes that were still queued when the stream ended.
    dropped: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OwnEnd {
    Open,
    /// END with this value follows what is queued.
    Queued(usize),
    /// The transport has END.
    Sent,
    /// The other side has confirmed END.
    Arrived,
}

impl<B: StreamNotifier> Pipe<B> {
    /// A pipe without a stream: what is sent is queued, nothing arrives.
    pub fn new(notifier: B, limits: Limits) -> Self {
        Self {
            notifier,
            limits,
            state: Mutex::new(State {
                has_notices: false,
                out: Outbox::default(),
                credit: FIRST_WINDOW,
                grant: 0,
                sent_blocked: false,
                is_recalled: false,
                own_end: OwnEnd::Open,
                full: false,
                header: [0; HEADER],
                header_len: 0,
                missing: 0,
                inbox: Outbox::default(),
                window: FIRST_WINDOW,
                loan: None,
                allowed: FIRST_WINDOW,
                taken: 0,
                peer_blocked: false,
                has_read: false,
                peer_end: false,
                owes_arrived: false,
                has_news: false,
                closed: false,
                is_end_idle: false,
                ending: false,
                end: None,
                sent: 0,
                received: 0,
                dropped: 0,
            }),
            stream: OnceLock::new(),
        }
    }

    /// Gives the pipe its stream, once.
    pub fn attach(&self, stream: Stream) {
        // A second stream would be a bug of the caller; the first one stays.
        if self.stream.set(stream.clone()).is_ok() {
            let mut state = self.state.lock();
            state.has_notices = stream.pipes().has_notices;
            state.loan = Some(Loan::new(stream, self.limits.window));
        }
        self.request_write();
    }

    /// The notifier that was passed to [`new`](Self::new).
    pub fn notifier(&self) -> &B {
        &self.notifier
    }

    /// The stream below, once there is one.
    pub fn stream(&self) -> Option<&Stream> {
        self.stream.get()
    }

    /// Queues the bytes that `fill` adds. With `end`, the sending direction ends after them.
    pub fn send(&self, end: bool, fill: impl FnOnce(&mut Outbox)) -> SendResult {
        {
            let mut state = self.state.lock();
            if state.end.is_some() || state.ending || state.own_end != OwnEnd::Open {
                return SendResult::Closed;
            }
            if state.out.queued() >= self.limits.high {
                state.full = true;
                return SendResult::Full;
            }
            fill(&mut state.out);
            if end {
                state.own_end = OwnEnd::Queued(COMPLETE);
            }
        }
        self.request_write();
        SendResult::Queued
    }

    /// Takes up to `most` bytes, if at least `least` have arrived. `least` counts as one or more.
    pub fn take(&self, least: usize, most: usize) -> TakeResult {
        let (found, granted) = {
            let mut state = self.state.lock();
            let found = state.take(least.max(1), most, self.limits.window);
            state.repay_if_over();
            (found, state.grant > 0)
        };
        if granted {
            self.request_write();
        }
        found
    }

    /// Sends what is queued, then ends the pipe. What arrives is dropped from now on.
    pub fn close(&self) {
        self.close_with(COMPLETE);
    }

    /// Like [`close`](Self::close), but the other side sees a reset after the data, unless the
    /// sending direction has already ended.
    pub fn abort(&self) {
        self.close_with(INCOMPLETE);
    }

    fn close_with(&self, value: usize) {
        {
            let mut state = self.state.lock();
            state.closed = true;
            if state.own_end == OwnEnd::Open {
                state.own_end = OwnEnd::Queued(value);
                // Where nothing was read either, a complete END says that the data is empty.
                let is_empty = state.sent == 0 && state.out.queued() == 0;
                state.is_end_idle = is_empty && (value == INCOMPLETE || state.received > 0);
            }
            let dropped = std::mem::take(&mut state.inbox).queued();
            state.grant(dropped);
            state.repay_if_over();
        }
        self.request_write();
    }

    /// Drops what is queued and resets the stream with `code`.
    pub fn reset(&self, code: u64) {
        {
            let mut state = self.state.lock();
            state.closed = true;
            state.end.get_or_insert(StreamEnd::Local);
            state.inbox.clear();
            state.out.clear();
            state.repay_if_over();
        }
        if let Some(stream) = self.stream.get() {
            stream.reset(code);
        }
    }

    /// Whether this side has closed the pipe, or it has ended.
    pub fn is_closed(&self) -> bool {
        let state = self.state.lock();
        state.closed || state.end.is_some()
    }

    /// How the pipe ended, if it has.
    pub fn end(&self) -> Option<StreamEnd> {
        self.state.lock().end.clone()
    }

    /// The current byte counts.
    pub fn stats(&self) -> PipeStats {
        let state = self.state.lock();
        PipeStats {
            sent: state.sent,
            received: state.received,
            queued: state.out.queued(),
            waiting: state.inbox.queued(),
        }
    }

    /// Whether the bytes of this side have reached the other one.
    pub fn delivery(&self) -> Delivery {
        self.state.lock().delivery()
    }

    fn request_write(&self) {
        if let Some(stream) = self.stream.get() {
            stream.request_write();
        }
    }

    /// Finishes the stream once END is sent and the other direction has ended or is closed locally.
    fn finish_if_over(&self, state: &State) {
        if state.has_sent_end()
            && (state.peer_end || state.closed)
            && let Some(stream) = self.stream.get()
        {
            stream.finish();
        }
    }
}

impl State {
    // Receiving

    /// Parses the next bytes of the stream.
    fn parse(&mut self, mut bytes: Bytes) -> Result<(), &'static str> {
        while !bytes.is_empty() && self.end.is_none() {
            if self.missing > 0 {
                let part = bytes.split_to(bytes.len().min(self.missing));
                self.missing -= part.len();
                self.on_data(part);
                continue;
            }
            let part = bytes.split_to(bytes.len().min(HEADER - self.header_len));
            self.header[self.header_len..self.header_len + part.len()].copy_from_slice(&part);
            self.header_len += part.len();
            if self.header_len == HEADER {
                self.header_len = 0;
                self.on_frame(u32::from_be_bytes(self.header))?;
            }
        }
        Ok(())
    }

    fn on_frame(&mut self, frame: u32) -> Result<(), &'static str> {
        let value = frame as usize & MAX_VALUE;
        match (frame >> 30, value) {
            (DATA, 1..) if !self.peer_end => {
                let rest = self.allowed.checked_sub(value);
                self.allowed = rest.ok_or("more data than the window has room for")?;
                self.missing = value;
            }
            (WINDOW, 1..) => {
                self.credit = self.credit.saturating_add(value);
                self.sent_blocked = false;
                self.is_recalled = false;
            }
            (WINDOW, 0) if self.has_notices => self.is_recalled = true,
            (BLOCKED, 0) => self.peer_blocked = true,
            (BLOCKED, 1..) if self.has_notices => self.on_return(value)?,
            (END, INCOMPLETE) if !self.peer_end => {
                self.end = Some(StreamEnd::Reset(ABORTED));
                self.has_news = true;
            }
            (END, COMPLETE) if !self.peer_end => {
                self.peer_end = true;
                self.owes_arrived = self.has_notices;
                self.has_news = true;
            }
            (END, ARRIVED) if self.has_notices && self.own_end == OwnEnd::Sent => {
                self.own_end = OwnEnd::Arrived;
            }
            _ => return Err("unexpected frame"),
        }
        Ok(())
    }

    fn on_return(&mut self, bytes: usize) -> Result<(), &'static str> {
        let rest = self.allowed.checked_sub(bytes);
        self.allowed = rest.ok_or("more credit returned than granted")?;
        self.peer_blocked = false;
        self.taken = 0;
        self.window = self.committed();
        self.resize_window(FIRST_WINDOW);
        // A reader that waits for a large piece must ask for it again.
        self.has_news = true;
        Ok(())
    }

    fn on_data(&mut self, part: Bytes) {
        self.received += part.len() as u64;
        if self.closed {
            self.grant(part.len());
            return;
        }
        if part.len() < COPY_BELOW {
            self.inbox.copy(&part);
        } else {
            self.inbox.refer(part);
        }
        self.has_news = true;
    }

    fn take(&mut self, least: usize, most: usize, largest: usize) -> TakeResult {
        if self.closed {
            return TakeResult::Ended {
                fin: false,
                end: Some(StreamEnd::Local),
            };
        }
        if self.inbox.queued() >= least {
            let mut bytes = Chunks::default();
            while let Some(chunk) = self.inbox.pop_at_most(most - bytes.len()) {
                bytes.push(chunk);
            }
            self.taken += bytes.len();
            self.has_read = true;
            if self.taken >= self.window / 2 {
                self.resize_window(self.window.min(largest));
            }
            self.grow_window(largest);
            return TakeResult::Bytes(bytes);
        }
        if self.peer_end || self.end.is_some() {
            return TakeResult::Ended {
                fin: self.peer_end,
                end: self.end.clone(),
            };
        }
        self.fit_window_to(least, largest);
        TakeResult::Nothing
    }

    /// Bytes that wait, or that can arrive without further credit.
    fn committed(&self) -> usize {
        self.inbox.queued() + self.missing + self.allowed
    }

    fn is_receiving(&self) -> bool {
        !self.peer_end && !self.closed && self.end.is_none()
    }

    /// Grants credit up to a window of `wanted` bytes, as far as the pool lends them.
    fn resize_window(&mut self, wanted: usize) {
        if !self.is_receiving() {
            return;
        }
        let committed = self.committed();
        let in_use = committed.saturating_sub(FIRST_WINDOW);
        let all_taken = self.received - self.inbox.queued() as u64;
        let lent = self.loan.as_mut().map_or(0, |loan| {
            loan.renew(wanted.saturating_sub(FIRST_WINDOW), in_use, all_taken)
        });
        self.set_window(committed.max(FIRST_WINDOW + lent));
    }

    /// `window` is at least what is [committed](Self::committed).
    fn set_window(&mut self, window: usize) {
        self.grant(window - self.committed());
        self.window = window;
        self.taken = 0;
    }

    /// Once no more data is stored, the loan covers only the inbox.
    fn repay_if_over(&mut self) {
        if !self.is_receiving()
            && let Some(loan) = &mut self.loan
        {
            loan.reduce(self.inbox.queued().saturating_sub(FIRST_WINDOW));
        }
    }

    /// Doubles the window if it is the bottleneck.
    fn grow_window(&mut self, largest: usize) {
        if self.peer_blocked && self.has_read && self.inbox.queued() == 0 && self.is_receiving() {
            self.peer_blocked = false;
            self.has_read = false;
            let wanted = largest.min(self.window * 2);
            self.resize_window(wanted);
            if self.window < wanted
                && let Some(loan) = &self.loan
            {
                loan.recall_others();
            }
        }
    }

    /// Enlarges the window if the reader waits for more bytes than fit into it.
    fn fit_window_to(&mut self, least: usize, largest: usize) {
        if self.committed() < least {
            self.resize_window(self.window.min(largest));
            self.set_window(self.window.max(least));
        }
    }

    fn grant(&mut self, bytes: usize) {
        self.allowed += bytes;
        self.grant += bytes;
    }

    // Sending

    fn write_windows(&mut self, offer: &mut Offer) {
        while self.grant > 0 {
            let part = self.grant.min(MAX_VALUE);
            offer.put(header(WINDOW, part));
            self.grant -= part;
        }
    }

    fn write_notices(&mut self, offer: &mut Offer, must_recall: bool) {
        if must_recall && self.is_receiving() {
            offer.put(header(WINDOW, 0));
        }
        if self.must_return() {
            self.is_recalled = false;
            let unused = self.credit.saturating_sub(FIRST_WINDOW).min(MAX_VALUE);
            if unused > 0 {
                self.credit -= unused;
                offer.put(header(BLOCKED, unused));
            }
        }
        // After both ENDs the stream is finished, and QUIC's acknowledgement takes its place.
        if std::mem::take(&mut self.owes_arrived) && !self.has_sent_end() {
            offer.put(header(END, ARRIVED));
        }
    }

    fn must_return(&self) -> bool {
        self.is_recalled && self.own_end == OwnEnd::Open && self.out.queued() == 0
    }

    fn has_sent_end(&self) -> bool {
        matches!(self.own_end, OwnEnd::Sent | OwnEnd::Arrived)
    }

    fn write(&mut self, offer: &mut Offer) {
        // A reset has dropped the queue. END would overtake it, and declare the data complete.
        if self.end == Some(StreamEnd::Local) {
            return;
        }
        loop {
            let len = self
                .out
                .queued()
                .min(self.credit)
                .min(offer.room())
                .min(MAX_VALUE);
            if len == 0 {
                break;
            }
            offer.put(header(DATA, len));
            self.credit -= len;
            self.sent += len as u64;
            let mut rest = len;
            while rest > 0 {
                let Some(chunk) = self.out.pop_at_most(rest) else {
                    debug_assert!(false, "`len` bytes are queued");
                    break;
                };
                rest -= chunk.len();
                offer.put(chunk);
            }
        }
        if self.out.queued() == 0 {
            if let OwnEnd::Queued(value) = self.own_end {
                self.own_end = OwnEnd::Sent;
                offer.put(header(END, value));
            }
        } else if self.credit == 0 && !self.sent_blocked {
            self.sent_blocked = true;
            offer.put(header(BLOCKED, 0));
        }
    }

    fn delivery(&self) -> Delivery {
        let unsent = self.out.queued() + self.dropped;
        let is_unconfirmed = match self.own_end {
            OwnEnd::Open if self.end.is_none() => return Delivery::Open,
            OwnEnd::Open | OwnEnd::Arrived => false,
            _ if self.is_end_idle => false,
            OwnEnd::Queued(_) => true,
            OwnEnd::Sent => self.has_notices || self.closed || self.peer_end || self.ending,
        };
        match self.end {
            _ if !is_unconfirmed => Delivery::Done,
            None => Delivery::Pending(unsent),
            Some(StreamEnd::Finished | StreamEnd::Unread | StreamEnd::Reset(_)) => Delivery::Done,
            Some(StreamEnd::Local) if unsent == 0 => Delivery::Done,
            Some(_) => Delivery::Lost(unsent),
        }
    }

    fn has_to_write(&self) -> bool {
        let has_notice = self.owes_arrived || self.must_return();
        self.grant > 0 || has_notice || (self.credit > 0 && self.out.queued() > 0)
    }
}

fn header(kind: u32, value: usize) -> Bytes {
    let mut header = BytesMut::with_capacity(HEADER);
    header.put_u32(kind << 30 | value as u32);
    header.freeze()
}

impl<B: StreamNotifier> StreamEvents for Pipe<B> {
    /// Unlimited, because the pipe's own window limits what arrives.
    fn want(&self) -> usize {
        usize::MAX
    }

    fn data(&self, bytes: Bytes) {
        let fault = {
            let mut state = self.state.lock();
            if state.end.is_some() {
                return;
            }
            let parsed = state.parse(bytes);
            if let Err(fault) = parsed {
                state.end = Some(StreamEnd::Protocol(fault));
            }
            parsed.is_err()
        };
        if fault && let Some(stream) = self.stream.get() {
            stream.reset(Code::Protocol.to_wire());
        }
    }

    fn flush(&self) {
        let (has_news, write) = {
            let mut state = self.state.lock();
            state.grow_window(self.limits.window);
            state.repay_if_over();
            self.finish_if_over(&state);
            (std::mem::take(&mut state.has_news), state.has_to_write())
        };
        if write {
            self.request_write();
        }
        if has_news {
            self.notifier.readable();
        }
    }

    fn write_urgent(&self, offer: &mut Offer) {
        let must_recall = self.stream.get().is_some_and(Stream::take_recall);
        let mut state = self.state.lock();
        state.write_windows(offer);
        state.write_notices(offer, must_recall);
    }

    fn write(&self, offer: &mut Offer) {
        let room = {
            let mut state = self.state.lock();
            state.write(offer);
            self.finish_if_over(&state);
            state.out.queued() <= self.limits.high / 4 && std::mem::take(&mut state.full)
        };
        if room {
            self.notifier.writable();
        }
    }

    fn is_held_back(&self) -> bool {
        self.state.lock().out.queued() > 0
    }

    fn is_abandoned(&self) -> bool {
        self.state.lock().closed
    }

    fn ending(&self) {
        self.state.lock().ending = true;
    }

    fn closed(&self, end: StreamEnd) {
        let end = {
            let mut state = self.state.lock();
            // The peer finished before all queued bytes were sent.
            let is_truncated =
                end == StreamEnd::Finished && !state.closed && state.out.queued() > 0;
            state.dropped = state.out.queued();
            state.out.clear();
            let end = if is_truncated { StreamEnd::Unread } else { end };
            let end = state.end.get_or_insert(end).clone();
            state.repay_if_over();
            end
        };
        self.notifier.closed(&end);
    }
}

#[cfg(test)]
mod tests;
