//! Opens and accepts the streams of a link, and keeps each counted while it lives.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::{Counts, Link, MAX_APPLICATION_STREAMS};
use crate::engine::{self, RecvStream, SendStream};
use crate::link::circuit::{CircuitMessage, RELAY_TAG, RelayStream};
use crate::link::hub::Hub;
use crate::seam::{APPLICATION_CODE_BASE, Code, LinkEnd, OpenError, StreamEnd, StreamEvents};
use crate::stream::{self, Answer, OWN_TAGS, Stream};
use crate::util::panics::{catch_panic, catch_panic_async};

/// Time a peer has to send the preamble of a stream it opened.
const PREAMBLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time a peer has to answer the preamble of a circuit's stream, plus two round trips.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Most circuits of one link. It limits what one member can ask of a relay.
const MAX_RELAY_STREAMS: usize = 1024;

/// Whether a stream may be opened on a draining link.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfDraining {
    Refuse,
    /// DRAIN does not announce such a stream, so the peer may close the link before it arrives. The
    /// open then fails, and no data was sent.
    Share,
}

impl Link {
    /// Waits until the link has started, opens a tagged stream and starts to serve it.
    ///
    /// # Errors
    /// No stream was opened, or the peer refused it.
    ///
    /// # Cancel safety
    /// Dropping the future abandons the stream; the link is unaffected.
    pub(crate) async fn open(
        self: &Arc<Self>,
        tag: &[u8],
        if_draining: IfDraining,
        events: Arc<dyn StreamEvents>,
        started: impl FnOnce(Stream),
    ) -> Result<(), OpenError> {
        self.wait_for(|counts| counts.started || counts.ended).await;
        let opening = PendingOpen::new(self, if_draining)?;
        let is_application = !tag.starts_with(OWN_TAGS);
        let place = is_application.then(|| Place::take(self)).transpose()?;
        let (mut send, mut recv) = self.conn.open_bi().await.map_err(OpenError::Link)?;
        let active = opening.opened();
        match stream::open(&mut send, &mut recv, tag).await {
            Ok(Answer::Accepted) => {}
            Ok(Answer::NoAcceptor) => return Err(OpenError::NoAcceptor),
            Err(StreamEnd::Link(end)) => return Err(OpenError::Link(end)),
            // The acceptor's application has reset the stream, and QUIC has dropped the answer.
            Err(StreamEnd::Reset(code)) if code >= APPLICATION_CODE_BASE => {
                started(Stream::new(tag));
                let end = StreamEnd::Reset(code);
                drop(CloseGuard { events, end });
                return Ok(());
            }
            Err(_) => return Err(OpenError::NoAcceptor),
        }
        let stream = Stream::among(tag, Arc::clone(&self.pipes));
        active.register(&stream);
        started(stream.clone());
        let ending = CloseGuard::new(events);
        tokio::spawn(serve_stream(active, place, stream, send, recv, ending));
        Ok(())
    }

    /// Opens the stream of a circuit, and sends a request. `None`: the link takes no such stream.
    ///
    /// # Cancel safety
    /// Dropping the future abandons the stream; the link is unaffected.
    pub(crate) async fn open_relay_stream(
        self: &Arc<Self>,
        request: &CircuitMessage,
    ) -> Option<RelayStream> {
        self.wait_for(|counts| counts.started || counts.ended).await;
        let opening = PendingOpen::new(self, IfDraining::Refuse).ok()?;
        let (mut send, mut recv) = self.conn.open_bi().await.ok()?;
        let held = opening.opened().into_held()?;
        let first = [stream::preamble(RELAY_TAG), request.encode()].concat();
        send.write_all(first).await.ok()?;
        // A silent link gives no answer, but a caller that dials must not wait for its end.
        let answer = timeout(
            ANSWER_TIMEOUT + 2 * self.conn.rtt(),
            stream::read_answer(&mut recv),
        );
        matches!(answer.await, Ok(Ok(Answer::Accepted))).then_some(RelayStream { send, recv, held })
    }

    pub(super) async fn accept_streams(self: &Arc<Self>, hub: &Arc<Hub>) -> LinkEnd {
        loop {
            match self.conn.accept_bi().await {
                Ok((send, recv)) => {
                    #[cfg(feature = "faults")]
                    crate::util::faults::inject(crate::util::faults::Fault::Link);
                    let (active, allowed) = {
                        let mut counts = self.counts.lock();
                        counts.accepted += 1;
                        let active = ActiveStream::count(self, &mut counts);
                        (active, counts.more_streams())
                    };
                    if let Some(allowed) = allowed {
                        self.allow_streams(allowed);
                    }
                    tokio::spawn(accept_stream(active, Arc::clone(hub), send, recv));
                }
                Err(end) => return end,
            }
        }
    }
}

/// Counts an application stream that this end opens. At QUIC's limit an open would wait without an
/// answer, and so would a channel.
struct Place(Arc<Link>);

impl Place {
    fn take(link: &Arc<Link>) -> Result<Self, OpenError> {
        let mut counts = link.counts.lock();
        if counts.applications >= MAX_APPLICATION_STREAMS {
            return Err(OpenError::TooManyStreams);
        }
        counts.applications += 1;
        Ok(Self(Arc::clone(link)))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.counts.lock().applications -= 1;
    }
}

/// Delays DRAIN while an open may still become a stream.
struct PendingOpen(Option<Arc<Link>>);

impl PendingOpen {
    fn new(link: &Arc<Link>, if_draining: IfDraining) -> Result<Self, OpenError> {
        let mut counts = link.counts.lock();
        if counts.closing {
            return Err(OpenError::Closed);
        }
        if counts.draining && if_draining == IfDraining::Refuse {
            return Err(OpenError::Link(LinkEnd::Local(Code::Drained)));
        }
        counts.opening += 1;
        Ok(Self(Some(Arc::clone(link))))
    }

    fn opened(mut self) -> ActiveStream {
        let link = self.0.take().expect("taken once, here");
        let active = {
            let mut counts = link.counts.lock();
            counts.opening -= 1;
            counts.opened += 1;
            ActiveStream::count(&link, &mut counts)
        };
        link.changed.notify_one();
        active
    }
}

impl Drop for PendingOpen {
    fn drop(&mut self) {
        if let Some(link) = self.0.take() {
            link.counts.lock().opening -= 1;
            link.changed.notify_one();
        }
    }
}

/// Keeps one stream counted while it lives.
struct ActiveStream {
    link: Arc<Link>,
    number: u64,
}

impl ActiveStream {
    /// Counts a new stream.
    fn count(link: &Arc<Link>, counts: &mut Counts) -> Self {
        counts.next += 1;
        counts.active.insert(counts.next, None);
        Self {
            link: Arc::clone(link),
            number: counts.next,
        }
    }

    /// Counts the stream as that of a circuit. `None` if the link has too many.
    fn into_held(self) -> Option<HeldStream> {
        let mut counts = self.link.counts.lock();
        let has_room = counts.held < MAX_RELAY_STREAMS && !counts.closing;
        counts.held += usize::from(has_room);
        counts.has_held = true;
        has_room.then(|| HeldStream(Arc::clone(&self.link)))
    }

    /// Registers the stream's handle, so that [`Link::finish_streams`] can finish it.
    fn register(&self, stream: &Stream) {
        let mut counts = self.link.counts.lock();
        counts.active.insert(self.number, Some(stream.clone()));
        if counts.closing {
            stream.finish();
        }
    }
}

/// Keeps the stream of a circuit counted while it lives.
pub(super) struct HeldStream(pub(super) Arc<Link>);

impl Drop for HeldStream {
    fn drop(&mut self) {
        self.0.counts.lock().held -= 1;
        self.0.changed.notify_one();
    }
}

impl Drop for ActiveStream {
    fn drop(&mut self) {
        let last = {
            let mut counts = self.link.counts.lock();
            counts.active.remove(&self.number);
            counts.active.is_empty()
        };
        self.link.changed.notify_one();
        if last {
            self.link.phase_changed.notify_waiters();
        }
    }
}

async fn accept_stream(
    active: ActiveStream,
    hub: Arc<Hub>,
    mut send: SendStream,
    mut recv: RecvStream,
) {
    let Ok(Ok(tag)) = timeout(PREAMBLE_TIMEOUT, stream::read_tag(&mut recv)).await else {
        return send.reset(Code::Protocol.to_wire());
    };
    if tag == RELAY_TAG {
        let link = Arc::clone(&active.link);
        if let Some(held) = active.into_held()
            && stream::answer(&mut send, Answer::Accepted).await.is_ok()
        {
            // A panic is logged, and ends only this circuit.
            let serving = hub.serve_relay_stream(&link, RelayStream { send, recv, held });
            let _ = catch_panic_async("relay", Box::pin(serving)).await;
        }
        return;
    }
    let stream = Stream::among(&tag, Arc::clone(&active.link.pipes));
    let closing = active.link.counts.lock().closing;
    let offered = catch_panic("incoming stream", || {
        if closing {
            return None;
        }
        hub.upper.incoming(&active.link.peer, &tag, stream.clone())
    });
    match offered {
        Ok(Some(events)) => {
            let ending = CloseGuard::new(events);
            active.register(&stream);
            // `serve_stream` sees the same failure and reports it.
            let _ = stream::answer(&mut send, Answer::Accepted).await;
            serve_stream(active, None, stream, send, recv, ending).await;
        }
        Ok(None) => {
            let _ = stream::answer(&mut send, Answer::NoAcceptor).await;
        }
        Err(_) => active.link.close(Code::Internal),
    }
}

async fn serve_stream(
    active: ActiveStream,
    place: Option<Place>,
    stream: Stream,
    send: SendStream,
    recv: RecvStream,
    mut ending: CloseGuard,
) {
    let events = Arc::clone(&ending.events);
    let (link, is_transient) = (&active.link, stream.is_transient());
    if is_transient {
        link.conn.set_relaxed(false);
    }
    let served = catch_panic_async("stream", async {
        let mut serving = pin!(engine::serve(&stream, send, recv, events));
        tokio::select! {
            biased;
            end = &mut serving => end,
            // The other streams wait for the idle timeout.
            () = link.conn.silent(), if is_transient => {
                stream.reset(Code::IdleTimeout.to_wire());
                serving.await;
                StreamEnd::Link(LinkEnd::Timeout)
            }
        }
    });
    ending.end = served.await.unwrap_or(StreamEnd::Panicked);
    link.counts.lock().note_stream_end(&stream);
    if stream.is_own() && !is_transient {
        if ending.end == StreamEnd::Local && stream.is_reset() && link.is_silent() {
            link.losses.report_silent_channel(&link.peer);
        } else {
            (link.losses).report_channel(&link.peer, &ending.end, stream.is_reset());
        }
    }
    if ending.end == StreamEnd::Panicked {
        active.link.close(Code::Internal);
    }
    // An owner that learns of the end may open the next stream at once.
    drop(place);
    drop(ending);
    // Dropped last, so that `closed` was called for every stream when `wait_streamless` returns.
    drop(active);
}

/// Calls [`StreamEvents::closed`] when dropped, also when the task is dropped with the runtime.
struct CloseGuard {
    events: Arc<dyn StreamEvents>,
    end: StreamEnd,
}

impl CloseGuard {
    fn new(events: Arc<dyn StreamEvents>) -> Self {
        Self {
            events,
            end: StreamEnd::Local,
        }
    }
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        let end = self.end.clone();
        // A panic in `closed` is logged; there is nothing left to close.
        let _ = catch_panic("stream end", || self.events.closed(end));
    }
}
