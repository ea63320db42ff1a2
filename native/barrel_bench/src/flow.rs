//! The stream handlers: sink, source, echo and requester. Their callbacks run on the I/O thread.

use std::collections::VecDeque;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use barrel_quic::seam::{Offer, StreamEnd, StreamEvents};
use barrel_quic::stream::Stream;
use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use crate::Failure;
use crate::node::StreamHandler;

/// Bytes of a round trip, each way: about what a small message between two
/// processes takes in a dist channel.
pub(crate) const PING: usize = 64;

/// Maximum wait for one response. A longer one means that the link has stalled.
const STALL: Duration = Duration::from_secs(120);

/// More than ever arrives at once, so that reading never stops.
const WANT: usize = 1 << 30;

/// Counts received bytes and drops them.
pub(crate) struct Sink(pub(crate) std::sync::Arc<AtomicU64>);

impl StreamEvents for Sink {
    fn want(&self) -> usize {
        WANT
    }

    fn data(&self, bytes: Bytes) {
        self.0.fetch_add(bytes.len() as u64, Ordering::Relaxed);
    }

    fn flush(&self) {}

    fn write(&self, _offer: &mut Offer) {}

    fn closed(&self, _end: StreamEnd) {}
}

/// Sends the same message repeatedly between `start` and `stop`.
pub(crate) struct Source {
    message: Bytes,
    running: AtomicBool,
    stream: OnceLock<Stream>,
}

impl Source {
    pub(crate) fn new(size: usize) -> Self {
        Self {
            message: vec![b'b'; size].into(),
            running: AtomicBool::new(false),
            stream: OnceLock::new(),
        }
    }

    pub(crate) fn start(&self) {
        self.running.store(true, Ordering::Release);
        if let Some(stream) = self.stream.get() {
            stream.request_write();
        }
    }

    pub(crate) fn stop(&self) {
        self.running.store(false, Ordering::Release);
    }
}

impl StreamHandler for Source {
    fn attach(&self, stream: Stream) {
        // Called once per stream.
        let _ = self.stream.set(stream);
    }
}

impl StreamEvents for Source {
    fn want(&self) -> usize {
        WANT
    }

    fn data(&self, _bytes: Bytes) {}

    fn flush(&self) {}

    fn write(&self, offer: &mut Offer) {
        while offer.room() > 0 && self.running.load(Ordering::Acquire) {
            offer.put(self.message.clone());
        }
    }

    fn closed(&self, _end: StreamEnd) {}
}

/// Replies to received bytes with the result of `answer`.
pub(crate) struct Echo<F> {
    answer: F,
    /// Guards the answers that were not sent yet.
    waiting: Mutex<VecDeque<Bytes>>,
    stream: Stream,
}

impl<F: Fn(Bytes) -> Bytes> Echo<F> {
    pub(crate) fn new(stream: Stream, answer: F) -> Self {
        Self {
            answer,
            waiting: Mutex::default(),
            stream,
        }
    }
}

impl<F: Fn(Bytes) -> Bytes + Send + Sync + 'static> StreamEvents for Echo<F> {
    fn want(&self) -> usize {
        WANT
    }

    fn data(&self, bytes: Bytes) {
        self.waiting.lock().push_back((self.answer)(bytes));
    }

    fn flush(&self) {
        self.stream.request_write();
    }

    fn write(&self, offer: &mut Offer) {
        self.waiting
            .lock()
            .drain(..)
            .for_each(|bytes| offer.put(bytes));
    }

    fn closed(&self, _end: StreamEnd) {}
}

/// Sends requests one at a time and waits for their responses.
pub(crate) struct Requester {
    /// Guards the current request and its partial response.
    state: Mutex<RequestState>,
    answered: Condvar,
    stream: OnceLock<Stream>,
}

#[derive(Default)]
struct RequestState {
    request: Option<Bytes>,
    /// Bytes of the answer still to come.
    missing: usize,
    answer: Vec<u8>,
    /// Until this time, the I/O thread sends the next request itself after each response.
    until: Option<Instant>,
    sent_at: Option<Instant>,
    times: Vec<Duration>,
    closed: bool,
}

impl Requester {
    pub(crate) fn new() -> Self {
        Self {
            state: Mutex::default(),
            answered: Condvar::new(),
            stream: OnceLock::new(),
        }
    }

    /// Sends one request and returns its response of `len` bytes.
    ///
    /// # Errors
    /// The stream has ended or stalled.
    pub(crate) fn request(&self, len: usize) -> Result<Vec<u8>, Failure> {
        self.start_requests(None, len);
        self.wait().map(|(answer, _)| answer)
    }

    /// Runs round trips for the duration `run` and returns their times. The last one is completed.
    ///
    /// # Errors
    /// The stream has ended or stalled.
    pub(crate) fn round_trips(&self, run: Duration) -> Result<Vec<Duration>, Failure> {
        self.start_requests(Some(Instant::now() + run), PING);
        self.wait().map(|(_, times)| times)
    }

    fn start_requests(&self, until: Option<Instant>, len: usize) {
        let mut state = self.state.lock();
        state.until = until;
        state.times.clear();
        state.queue_request(len);
        drop(state);
        self.request_write();
    }

    fn wait(&self) -> Result<(Vec<u8>, Vec<Duration>), Failure> {
        let mut state = self.state.lock();
        while state.sent_at.is_some() {
            if state.closed {
                return Err("the stream has ended".into());
            }
            let known = state.times.len();
            let late = self.answered.wait_for(&mut state, STALL).timed_out();
            if late && state.times.len() == known {
                return Err(format!("no answer within {STALL:?}").into());
            }
        }
        Ok((
            std::mem::take(&mut state.answer),
            std::mem::take(&mut state.times),
        ))
    }

    fn request_write(&self) {
        if let Some(stream) = self.stream.get() {
            stream.request_write();
        }
    }
}

impl RequestState {
    fn queue_request(&mut self, len: usize) {
        self.request = Some(Bytes::from_static(&[b'p'; PING]));
        self.missing = len;
        self.answer.clear();
        self.sent_at = Some(Instant::now());
    }

    /// Records the round trip. Returns true if another request was queued.
    fn handle_response(&mut self) -> bool {
        let now = Instant::now();
        if let Some(sent_at) = self.sent_at.take() {
            self.times.push(now - sent_at);
        }
        let more = self.until.is_some_and(|until| now < until);
        if more {
            self.queue_request(PING);
        }
        more
    }
}

impl StreamHandler for Requester {
    fn attach(&self, stream: Stream) {
        // Called once per stream.
        let _ = self.stream.set(stream);
    }
}

impl StreamEvents for Requester {
    fn want(&self) -> usize {
        WANT
    }

    fn data(&self, bytes: Bytes) {
        let mut state = self.state.lock();
        state.answer.extend_from_slice(&bytes);
        state.missing = state.missing.saturating_sub(bytes.len());
        if state.missing > 0 || state.sent_at.is_none() {
            return;
        }
        if state.handle_response() {
            drop(state);
            self.request_write();
        } else {
            self.answered.notify_all();
        }
    }

    fn flush(&self) {}

    fn write(&self, offer: &mut Offer) {
        if let Some(request) = self.state.lock().request.take() {
            offer.put(request);
        }
    }

    fn closed(&self, _end: StreamEnd) {
        let mut state = self.state.lock();
        state.closed = true;
        self.answered.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_fills_every_offer_between_its_start_and_its_stop() {
        let source = Source::new(100);
        let mut offer = Offer::new(250);
        source.write(&mut offer);
        assert!(offer.is_empty());
        source.start();
        source.write(&mut offer);
        assert_eq!(offer.chunks_mut().len(), 3);
        source.stop();
        let mut offer = Offer::new(250);
        source.write(&mut offer);
        assert!(offer.is_empty());
    }

    #[test]
    fn a_requester_counts_round_trips_until_its_deadline() {
        let requester = Requester::new();
        requester.start_requests(Some(Instant::now() + Duration::from_secs(3600)), PING);
        for answered in 1..=3 {
            let mut offer = Offer::new(1000);
            requester.write(&mut offer);
            assert_eq!(offer.chunks_mut()[0].len(), PING);
            // The network may deliver the response in two parts.
            requester.data(Bytes::from_static(&[0; PING - 1]));
            assert_eq!(requester.state.lock().times.len(), answered - 1);
            requester.data(Bytes::from_static(&[0]));
            assert_eq!(requester.state.lock().times.len(), answered);
        }
        requester.state.lock().until = Some(Instant::now());
        requester.data(Bytes::from_static(&[0; PING]));
        assert_eq!(requester.wait().expect("answered").1.len(), 4);
    }

    #[test]
    fn a_requester_fails_when_its_stream_has_ended() {
        let requester = Requester::new();
        requester.start_requests(None, 1);
        requester.closed(StreamEnd::Finished);
        assert!(requester.wait().is_err());
    }
}
