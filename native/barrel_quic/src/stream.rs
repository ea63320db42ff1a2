//! One tagged stream: its handle for the layer above, and the task that moves
//! bytes between that layer and QUIC.
//!
//! A bidirectional QUIC stream starts with a preamble of its opener and one
//! byte of answer:
//!
//! ```text
//! opener:   | tag length: u8 (1..=255) | tag |  then data
//! acceptor: | answer: u8, 0 accepted, 1 no acceptor |  then data
//! ```
//!
//! Tags that begin with [`OWN_TAGS`] are ours, all others those of applications.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quinn::{ReadError, RecvStream, SendStream, VarInt, WriteError};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use crate::link;
use crate::seam::{Offer, StreamEnd, StreamEvents};
use crate::turns::{Turn, Turns};

/// How the tags of the distribution, the gossip and whatever else is ours begin.
pub const OWN_TAGS: &[u8] = b"barrel_p2p:";

/// Bytes offered to the layer above at once: enough to fill several sends of
/// the socket, small enough that a turn takes well under a millisecond.
const OFFER: usize = 256 << 10;

/// The same for an application: how much it writes before it is the turn of others.
const TURN: usize = 64 << 10;

/// Bytes that the gossip writes before the distribution may use the room in a full link: 65 ms on a
/// line of 1 Mbit/s.
const GOSSIP_SLICE: usize = 8 << 10;

/// How long a peer may take nothing of a stream that nobody here uses any more. Its reader may be
/// busy with what it took before, but not for ever.
const ABANDONED: Duration = Duration::from_mins(15);

/// Priorities for quinn, which sends the higher one first: what waits for no turn, and the rest.
pub(crate) const AT_ONCE: i32 = 1;
const IN_TURN: i32 = 0;

/// How long a stream of our own keeps those of applications waiting. On a link that is full
/// there is room sooner; what takes longer is a reader who does not read.
const HURRY: Duration = Duration::from_millis(100);

/// Chunks read at once, at most one datagram each.
const BURST: usize = 64;

/// How long a closed stream may take to send what is queued. Matches the time
/// that OTP's carriers give a dying connection (`death_row`).
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

const ACCEPTED: u8 = 0;
const NO_ACCEPTOR: u8 = 1;

/// The handle of the layer above. Cheap to clone; calls never block.
#[derive(Clone, Debug)]
pub struct Stream(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// Ours; it never waits for a turn.
    own: bool,
    is_gossip: bool,
    /// Of an application.
    priority: AtomicU8,
    poke: Notify,
    resume: Notify,
    /// What the layer above decided: `OPEN`, `FINISH`, or `RESET` + code.
    decision: AtomicU64,
    decided: Notify,
}

const OPEN: u64 = 0;
const FINISH: u64 = 1;
const RESET: u64 = 2;

impl Stream {
    pub(crate) fn new(tag: &[u8]) -> Self {
        Self(Arc::new(Shared {
            own: tag.starts_with(OWN_TAGS),
            is_gossip: tag == crate::gossip::TAG,
            priority: AtomicU8::new(0),
            poke: Notify::new(),
            resume: Notify::new(),
            decision: AtomicU64::new(OPEN),
            decided: Notify::new(),
        }))
    }

    /// Of two streams of applications the one with the higher priority sends first, as long as
    /// it has something to send.
    pub fn set_priority(&self, priority: u8) {
        self.0.priority.store(priority, Ordering::Relaxed);
    }

    /// There is something to write.
    pub fn poke(&self) {
        self.0.poke.notify_one();
    }

    /// Something is wanted again.
    pub fn resume(&self) {
        self.0.resume.notify_one();
    }

    /// Send what is queued, then end the stream.
    pub fn finish(&self) {
        self.decide(FINISH);
    }

    /// Drop what is queued and reset the stream with `code`.
    pub fn reset(&self, code: u64) {
        self.decide(RESET.saturating_add(code));
    }

    fn decide(&self, decision: u64) {
        self.0.decision.fetch_max(decision, Ordering::AcqRel);
        self.0.decided.notify_one();
        self.poke();
    }

    /// What the transport would be woken by: `resume` was called since.
    #[cfg(test)]
    pub(crate) fn was_resumed(&self) -> bool {
        let mut resumed = pin!(self.0.resume.notified());
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        resumed.as_mut().poll(&mut context).is_ready()
    }

    /// The layer above has decided to end the stream in some way.
    #[cfg(test)]
    pub(crate) fn was_decided(&self) -> bool {
        self.decision() != OPEN
    }

    fn decision(&self) -> u64 {
        self.0.decision.load(Ordering::Acquire)
    }
}

/// What the peer answered to a preamble.
pub(crate) enum Answer {
    Accepted,
    NoAcceptor,
}

/// Sends the preamble and reads the answer.
///
/// # Errors
/// The stream or the link ended first.
pub(crate) async fn open(
    send: &mut SendStream,
    recv: &mut RecvStream,
    turns: &Turns,
    tag: &[u8],
) -> Result<Answer, StreamEnd> {
    debug_assert!((1..=255).contains(&tag.len()), "the caller checks the tag");
    let mut preamble = Vec::with_capacity(1 + tag.len());
    preamble.push(tag.len() as u8);
    preamble.extend_from_slice(tag);
    begin(send, turns, preamble).await?;
    let mut answer = [0];
    read_exact(recv, &mut answer).await?;
    Ok(if answer[0] == ACCEPTED {
        Answer::Accepted
    } else {
        Answer::NoAcceptor
    })
}

/// Reads the preamble of a stream that the peer opened.
///
/// # Errors
/// The stream or the link ended first, or the tag is empty.
pub(crate) async fn read_tag(recv: &mut impl Source) -> Result<Vec<u8>, StreamEnd> {
    let mut len = [0];
    recv.fill(&mut len).await?;
    if len[0] == 0 {
        return Err(StreamEnd::Protocol("empty tag"));
    }
    let mut tag = vec![0; usize::from(len[0])];
    recv.fill(&mut tag).await?;
    Ok(tag)
}

/// Answers the preamble.
///
/// # Errors
/// The stream or the link ended first.
pub(crate) async fn answer(
    send: &mut SendStream,
    turns: &Turns,
    answer: Answer,
) -> Result<(), StreamEnd> {
    let byte = match answer {
        Answer::Accepted => ACCEPTED,
        Answer::NoAcceptor => NO_ACCEPTOR,
    };
    begin(send, turns, vec![byte]).await
}

/// The first bytes of a stream: whoever opens it waits for them, for whatever purpose.
async fn begin(send: &mut SendStream, turns: &Turns, bytes: Vec<u8>) -> Result<(), StreamEnd> {
    let mut offer = Offer::new(bytes.len());
    offer.put(bytes.into());
    // Fails for a stream that has ended, which the write finds out.
    let _ = send.set_priority(AT_ONCE);
    write_at_once(send, &mut offer, turns)
        .await
        .map_err(write_end)
}

/// Where a decoder gets its bytes: the stream of a peer, or the input of a fuzzer.
pub(crate) trait Source {
    /// Reads exactly `target.len()` bytes.
    ///
    /// # Errors
    /// The stream or the link ended first.
    async fn fill(&mut self, target: &mut [u8]) -> Result<(), StreamEnd>;
}

impl Source for RecvStream {
    async fn fill(&mut self, target: &mut [u8]) -> Result<(), StreamEnd> {
        read_exact(self, target).await
    }
}

/// Reads exactly `target.len()` bytes.
///
/// # Errors
/// The stream or the link ended first.
pub(crate) async fn read_exact(recv: &mut RecvStream, target: &mut [u8]) -> Result<(), StreamEnd> {
    recv.read_exact(target).await.map_err(|error| match error {
        quinn::ReadExactError::FinishedEarly(_) => StreamEnd::Finished,
        quinn::ReadExactError::ReadError(error) => read_end(error),
    })
}

/// Moves bytes until the stream ends. The caller reports the end.
pub(crate) async fn serve(
    stream: &Stream,
    mut send: SendStream,
    mut recv: RecvStream,
    turns: &Turns,
    events: &dyn StreamEvents,
) -> StreamEnd {
    let end = {
        let mut reading = pin!(read_loop(stream, &mut recv, events));
        tokio::select! {
            biased;
            end = &mut reading => end,
            end = write_loop(stream, &mut send, turns, events) => match end {
                StreamEnd::Local => end,
                // Nothing more can be sent, but what has arrived is still to be
                // delivered, as fast as the layer above wants it.
                _ => tokio::select! {
                    end = reading => end,
                    () = decided(stream, FINISH) => StreamEnd::Local,
                },
            },
        }
    };
    let decision = stream.decision();
    if decision >= RESET {
        let code = VarInt::from_u64(decision - RESET).unwrap_or(VarInt::MAX);
        // Fails when the stream is closed already, which is what is wanted.
        let _ = send.reset(code);
        let _ = recv.stop(code);
    }
    match end {
        _ if decision == OPEN => end,
        // What this side had still to send did not arrive.
        StreamEnd::Link(_) | StreamEnd::Reset(_) if decision == FINISH && !stream.0.own => end,
        // The peer may have ended while this side was closing.
        _ => StreamEnd::Local,
    }
}

async fn read_loop(stream: &Stream, recv: &mut RecvStream, events: &dyn StreamEvents) -> StreamEnd {
    let mut chunks: [Bytes; BURST] = std::array::from_fn(|_| Bytes::new());
    loop {
        if events.want() == 0 {
            stream.0.resume.notified().await;
            continue;
        }
        match recv.read_chunks(&mut chunks).await {
            Ok(Some(count)) => {
                #[cfg(feature = "faults")]
                crate::faults::strike(crate::faults::Fault::Read);
                for chunk in &mut chunks[..count] {
                    events.data(std::mem::take(chunk));
                }
                events.flush();
            }
            Ok(None) => return StreamEnd::Finished,
            Err(error) => return read_end(error),
        }
    }
}

async fn write_loop(
    stream: &Stream,
    send: &mut SendStream,
    turns: &Turns,
    events: &dyn StreamEvents,
) -> StreamEnd {
    let moving = async {
        if !stream.0.own {
            // Fails for a stream that has ended, which the next write finds out.
            let _ = send.set_priority(IN_TURN);
        }
        let mut kept = None;
        let mut abandoned = None;
        loop {
            if let Err(error) = write_urgent(send, turns, events).await {
                return write_end(error);
            }
            // Looked at first: what was queued before the decision is sent.
            let decision = stream.decision();
            if decision != OPEN {
                events.ending();
            }
            let mut offer = Offer::new(if stream.0.own { OFFER } else { TURN });
            events.write(&mut offer);
            if !offer.is_empty() {
                #[cfg(feature = "faults")]
                crate::faults::strike(crate::faults::Fault::Write);
                let written = if stream.0.is_gossip {
                    write_in_slices(send, &mut offer, turns).await
                } else if stream.0.own {
                    write_at_once(send, &mut offer, turns).await
                } else {
                    write_in_turn(stream, send, &mut offer, turns, events, &mut kept).await
                };
                if let Err(error) = written {
                    return write_end(error);
                }
                abandoned = None;
                continue;
            }
            kept = None;
            if events.is_abandoned() {
                abandoned.get_or_insert_with(|| Instant::now() + ABANDONED);
            }
            if decision == OPEN || events.is_held_back() {
                tokio::select! {
                    () = stream.0.poke.notified() => {}
                    // What ends the stream of an application ends what it reads as well. Nobody is
                    // asked here: quinn would remember each stream that this side resets.
                    end = stopped(send), if stream.0.own => return end,
                    () = wait_until(abandoned) => {
                        stream.0.decision.fetch_max(RESET, Ordering::AcqRel);
                        return StreamEnd::Local;
                    }
                }
            } else {
                // Finished before is fine too.
                let _ = send.finish();
                return stopped(send).await;
            }
        }
    };
    let deadline = async {
        // What an application has sent takes as long as the link needs.
        decided(stream, if stream.0.own { FINISH } else { RESET }).await;
        tokio::select! {
            () = decided(stream, RESET) => {}
            () = sleep(CLOSE_TIMEOUT) => {
                // What could not be sent in time is given up: not a clean end.
                stream.0.decision.fetch_max(RESET, Ordering::AcqRel);
            }
        }
    };
    tokio::select! {
        end = moving => match end {
            StreamEnd::Finished => StreamEnd::Local,
            end => end,
        },
        () = deadline => StreamEnd::Local,
    }
}

/// Writes when it is the turn of this stream, and keeps the turn for what it writes next. Until then
/// what arrives goes on arriving.
async fn write_in_turn(
    stream: &Stream,
    send: &mut SendStream,
    offer: &mut Offer,
    turns: &Turns,
    events: &dyn StreamEvents,
    kept: &mut Option<Turn>,
) -> Result<(), WriteError> {
    let priority = stream.0.priority.load(Ordering::Relaxed);
    let before = kept.take();
    let mut taking = pin!(async {
        match before {
            Some(turn) => turns.keep(turn, priority).await,
            None => turns.take(priority).await,
        }
    });
    *kept = loop {
        tokio::select! {
            biased;
            turn = &mut taking => break Some(turn),
            () = stream.0.poke.notified() => write_urgent(send, turns, events).await?,
        }
    };
    send.write_all_chunks(offer.chunks_mut()).await
}

/// Writes what the other direction waits for, if there is anything.
async fn write_urgent(
    send: &mut SendStream,
    turns: &Turns,
    events: &dyn StreamEvents,
) -> Result<(), WriteError> {
    let mut offer = Offer::new(TURN);
    events.write_urgent(&mut offer);
    if offer.is_empty() {
        return Ok(());
    }
    let _ = send.set_priority(AT_ONCE);
    let written = write_at_once(send, &mut offer, turns).await;
    let _ = send.set_priority(IN_TURN);
    written
}

/// Writes without waiting for a turn. Nobody else's begins meanwhile, unless it is the reader that
/// this waits for.
async fn write_at_once(
    send: &mut SendStream,
    offer: &mut Offer,
    turns: &Turns,
) -> Result<(), WriteError> {
    hold_turns(turns, send.write_all_chunks(offer.chunks_mut())).await
}

/// The same in slices. In a full link the stream that is woken first takes all new room, so a call would
/// wait until a whole chunk of a map is written.
async fn write_in_slices(
    send: &mut SendStream,
    offer: &mut Offer,
    turns: &Turns,
) -> Result<(), WriteError> {
    let writing = async {
        for chunk in offer.chunks_mut() {
            while chunk.len() > GOSSIP_SLICE {
                send.write_chunk(chunk.split_to(GOSSIP_SLICE)).await?;
                tokio::task::yield_now().await;
            }
            send.write_chunk(std::mem::take(chunk)).await?;
        }
        Ok(())
    };
    hold_turns(turns, writing).await
}

/// Lets no turn of an application begin during a write, for [`HURRY`] at most.
async fn hold_turns<T>(turns: &Turns, writing: impl Future<Output = T>) -> T {
    let turn = turns.own();
    let mut writing = pin!(writing);
    tokio::select! {
        biased;
        written = &mut writing => return written,
        () = sleep(HURRY) => drop(turn),
    }
    writing.await
}

async fn wait_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Ends once the layer above has decided on `least` or something stronger.
/// Awaited by one task at a time: the notification has one permit.
async fn decided(stream: &Stream, least: u64) {
    while stream.decision() < least {
        stream.0.decided.notified().await;
    }
}

/// Ends when the peer stops the stream, when everything was acknowledged after
/// `finish`, or with the link.
async fn stopped(send: &mut SendStream) -> StreamEnd {
    match send.stopped().await {
        Ok(Some(code)) => StreamEnd::Reset(code.into_inner()),
        Ok(None) => StreamEnd::Finished,
        Err(quinn::StoppedError::ConnectionLost(error)) => StreamEnd::Link(link::end_of(&error)),
        Err(quinn::StoppedError::ZeroRttRejected) => StreamEnd::Reset(0),
    }
}

fn read_end(error: ReadError) -> StreamEnd {
    match error {
        ReadError::Reset(code) => StreamEnd::Reset(code.into_inner()),
        ReadError::ConnectionLost(error) => StreamEnd::Link(link::end_of(&error)),
        ReadError::ClosedStream | ReadError::ZeroRttRejected => StreamEnd::Local,
        ReadError::IllegalOrderedRead => StreamEnd::Protocol("unordered read"),
    }
}

fn write_end(error: WriteError) -> StreamEnd {
    match error {
        WriteError::Stopped(code) => StreamEnd::Reset(code.into_inner()),
        WriteError::ConnectionLost(error) => StreamEnd::Link(link::end_of(&error)),
        WriteError::ClosedStream | WriteError::ZeroRttRejected => StreamEnd::Local,
    }
}
