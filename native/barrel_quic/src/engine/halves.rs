//! The two halves of a QUIC stream, for the few bytes that tasks exchange: hellos, preambles and
//! control messages. [`RecvStream::serve`] hands the stream to the pump.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::{Buf, Bytes};
use quinn_proto::{FinishError, ReadError, StreamEvent, StreamId, WriteError};
use tokio::sync::oneshot;

use super::credit::Granted;
use super::quic::Quic;
use super::reassembly::Reassembly;
use super::state::{State, varint};
use super::{Connection, Stream};
use crate::seam::{LinkEnd, StreamEnd, StreamEvents};

/// Dropping it finishes the stream.
pub(crate) struct SendStream {
    conn: Connection,
    id: StreamId,
    /// See [`into_control`].
    is_control: bool,
}

/// Dropping it stops the stream.
pub(crate) struct RecvStream {
    conn: Connection,
    id: StreamId,
    /// Bytes that `fill` was asked for.
    offset: u64,
    /// See [`into_control`].
    is_control: bool,
}

pub(super) fn pair(conn: &Connection, id: StreamId) -> (SendStream, RecvStream) {
    let send = SendStream {
        conn: conn.clone(),
        id,
        is_control: false,
    };
    let recv = RecvStream {
        conn: conn.clone(),
        id,
        offset: 0,
        is_control: false,
    };
    (send, recv)
}

/// Makes a stream end only with its connection, also if a cancelled handshake drops the halves. The
/// peer takes an earlier end of the control stream for a violation of the protocol.
pub(crate) fn into_control(
    (mut send, mut recv): (SendStream, RecvStream),
) -> (SendStream, RecvStream) {
    send.is_control = true;
    recv.is_control = true;
    (send, recv)
}

type WriteDone = oneshot::Sender<Result<(), StreamEnd>>;

/// The tasks that wait for a stream, at most one for each half.
#[derive(Default)]
pub(super) struct Waiters {
    readers: BTreeMap<StreamId, Waker>,
    /// A turn continues these writes itself, before the pump can use up the new room.
    writes: BTreeMap<StreamId, (Bytes, WriteDone)>,
}

impl Waiters {
    /// Returns whether a write has continued.
    pub(super) fn handle_event(&mut self, quic: &mut Quic, event: &StreamEvent) -> bool {
        match *event {
            StreamEvent::Readable { id } => {
                if let Some(reader) = self.readers.remove(&id) {
                    reader.wake();
                }
            }
            StreamEvent::Writable { id } | StreamEvent::Stopped { id, .. } => {
                if let Some((rest, done)) = self.writes.remove(&id) {
                    self.write(quic, id, rest, done);
                    return true;
                }
            }
            _ => {}
        }
        false
    }

    fn write(&mut self, quic: &mut Quic, id: StreamId, mut rest: Bytes, done: WriteDone) {
        let mut stream = quic.send_stream(id);
        let result = loop {
            if let Ok(Some(code)) = stream.stopped() {
                break Err(StreamEnd::Reset(code.into_inner()));
            }
            match stream.write(&rest) {
                Ok(written) if written == rest.len() => break Ok(()),
                Ok(written) => rest.advance(written),
                Err(WriteError::Blocked) => return drop(self.writes.insert(id, (rest, done))),
                Err(_) => break Err(StreamEnd::Local),
            }
        };
        // The writer may have timed out.
        let _ = done.send(result);
    }

    /// The connection has ended.
    pub(super) fn wake_all(&mut self) {
        let waiters = std::mem::take(self);
        waiters.readers.into_values().for_each(Waker::wake);
    }
}

impl SendStream {
    /// # Errors
    /// The stream or the link has ended.
    ///
    /// # Cancel safety
    /// A part of the bytes may be sent, so the stream must be dropped.
    pub(crate) async fn write_all(&mut self, bytes: Vec<u8>) -> Result<(), StreamEnd> {
        let (done, result) = oneshot::channel();
        self.conn.update(|state| {
            if state.end.is_none() {
                (state.waiters).write(&mut state.quic, self.id, bytes.into(), done);
            }
        });
        match result.await {
            Ok(result) => result,
            Err(_) => Err(StreamEnd::Link(self.conn.closed().await)),
        }
    }

    /// Sends the bytes of this stream before those of all others, including the credits.
    pub(crate) fn send_first(&mut self) {
        self.conn.update(|state| {
            // A stream that is closed has nothing to send.
            let _ = state.quic.send_stream(self.id).set_priority(2);
        });
    }

    /// Aborts both directions.
    pub(crate) fn reset(&mut self, code: u64) {
        self.conn.update(|state| {
            state.pump.remove(self.id, StreamEnd::Local);
            // A half that is closed needs no reset.
            let _ = state.quic.send_stream(self.id).reset(varint(code));
            let _ = state.quic.recv_stream(self.id).stop(varint(code));
        });
    }
}

impl Drop for SendStream {
    fn drop(&mut self) {
        if self.is_control {
            return;
        }
        self.conn.update(|state| {
            state.waiters.writes.remove(&self.id);
            let mut stream = state.quic.send_stream(self.id);
            if let Err(FinishError::Stopped(code)) = stream.finish() {
                let _ = stream.reset(code);
            }
        });
    }
}

impl RecvStream {
    /// Hands both directions to the pump, and waits for the end of the stream.
    ///
    /// # Cancel safety
    /// The stream is served until it is reset or this half is dropped.
    pub(crate) async fn serve(
        &mut self,
        stream: &Stream,
        events: Arc<dyn StreamEvents>,
    ) -> StreamEnd {
        let (ended, end) = oneshot::channel();
        stream.bind(self.conn.core(), self.id);
        let engine = self.conn.core().engine();
        let window = engine.map_or(0, |engine| engine.settings.receive_window);
        self.conn.update(|state| {
            let inbound = (Reassembly::new(self.offset), Granted::new(window));
            (state.pump).insert(self.id, stream.clone(), inbound, events, ended);
            if state.end.is_some() {
                state.pump.handle_link_end();
            }
        });
        end.await.unwrap_or(StreamEnd::Link(LinkEnd::Panicked))
    }

    /// Fills the start of `target`, and leaves the rest in it.
    fn poll_fill(
        &self,
        state: &mut State,
        waker: &Waker,
        target: &mut &mut [u8],
    ) -> Poll<Result<(), StreamEnd>> {
        let mut stream = state.quic.recv_stream(self.id);
        let mut chunks = stream.read(true).map_err(|_| StreamEnd::Local)?;
        let result = loop {
            if target.is_empty() {
                break Poll::Ready(Ok(()));
            }
            let end = match (chunks.next(target.len()), &state.end) {
                (Ok(Some(chunk)), _) => {
                    let (start, rest) = std::mem::take(target).split_at_mut(chunk.bytes.len());
                    start.copy_from_slice(&chunk.bytes);
                    *target = rest;
                    continue;
                }
                (Err(ReadError::Blocked), None) => {
                    state.waiters.readers.insert(self.id, waker.clone());
                    break Poll::Pending;
                }
                (Err(ReadError::Blocked), Some(end)) => StreamEnd::Link(end.clone()),
                (Err(ReadError::Reset(code)), _) => StreamEnd::Reset(code.into_inner()),
                (Ok(None), _) => StreamEnd::Finished,
            };
            break Poll::Ready(Err(end));
        };
        if chunks.finalize().should_transmit() {
            self.conn.core().wake_task();
        }
        result
    }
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
    async fn fill(&mut self, mut target: &mut [u8]) -> Result<(), StreamEnd> {
        self.offset += target.len() as u64;
        poll_fn(|cx| {
            let fill = |state: &mut State| self.poll_fill(state, cx.waker(), &mut target);
            self.conn.core().with_state(fill).map_err(StreamEnd::Link)?
        })
        .await
    }
}

impl Drop for RecvStream {
    fn drop(&mut self) {
        if self.is_control {
            return;
        }
        self.conn.update(|state| {
            state.waiters.readers.remove(&self.id);
            state.pump.remove(self.id, StreamEnd::Local);
            // Fails for a stream that was read to its end.
            let _ = state.quic.recv_stream(self.id).stop(varint(0));
        });
    }
}
