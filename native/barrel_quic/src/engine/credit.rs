//! Flow control of single streams, by the bytes that their readers have taken.
//!
//! QUIC's own limit for a stream advances as soon as its bytes move to the
//! [reassembly](super::reassembly), so it does not stop the sender of a stream that is not read.
//! Each side therefore sends credits on one unidirectional stream:
//!
//! ```text
//! | stream id: u64 | bytes that the stream may carry after its preamble or answer: u64 |
//! ```
//!
//! The limit is `receive_window` ahead of the reader. A sender stops when it has passed the latest
//! limit, by at most one slice of 64 KiB. A credit for an unknown stream is ignored, and the first one
//! follows a sixteenth of the window.
//!
//! A stream has only QUIC's limit until its first credit. A peer that ignores credits is stopped only
//! by the [window of the link](super::receive_window).

use std::collections::BTreeMap;

use bytes::{Buf, BufMut};
use quinn_proto::{Dir, StreamId, VarInt};

use super::quic::Quic;

const CREDIT_LEN: usize = 16;

/// The credit stream in each direction of a link.
#[derive(Default)]
pub(super) struct Credits {
    outgoing: Option<StreamId>,
    /// The latest credit of each stream that is not encoded yet.
    due: BTreeMap<StreamId, u64>,
    /// Encoded credits that quinn has not accepted yet.
    unsent: Vec<u8>,
    incoming: Option<StreamId>,
    /// The start of a received credit.
    partial: Vec<u8>,
}

impl Credits {
    pub(super) fn grant(&mut self, id: StreamId, limit: u64) {
        self.due.insert(id, limit);
    }

    pub(super) fn forget(&mut self, id: StreamId) {
        self.due.remove(&id);
    }

    /// Passes the granted credits to quinn. Returns whether it has accepted any bytes.
    pub(super) fn send(&mut self, quic: &mut Quic) -> bool {
        if self.due.is_empty() && self.unsent.is_empty() {
            return false;
        }
        // The peer allows the stream when it has accepted the hello.
        self.outgoing = self.outgoing.or_else(|| quic.streams().open(Dir::Uni));
        let Some(outgoing) = self.outgoing else {
            return false;
        };
        let (mut stream, mut has_written) = (quic.send_stream(outgoing), false);
        // Credits overtake lost data that waits to be sent again. An error shows in `write` too.
        let _ = stream.set_priority(1);
        loop {
            if self.unsent.is_empty() {
                let Some((id, limit)) = self.due.pop_first() else {
                    return has_written;
                };
                self.unsent.put_u64(id.into());
                self.unsent.put_u64(limit);
            }
            // A full window is tried again in the next turn, before any other stream writes.
            let Ok(written) = stream.write(&self.unsent) else {
                return has_written;
            };
            self.unsent.drain(..written);
            has_written = true;
        }
    }

    /// Calls `apply` for each credit that has arrived.
    pub(super) fn receive(&mut self, quic: &mut Quic, mut apply: impl FnMut(StreamId, u64)) {
        self.incoming = self.incoming.or_else(|| quic.streams().accept(Dir::Uni));
        let Some(mut stream) = self.incoming.map(|id| quic.recv_stream(id)) else {
            return;
        };
        let Ok(mut chunks) = stream.read(true) else {
            return;
        };
        while let Ok(Some(chunk)) = chunks.next(CREDIT_LEN - self.partial.len()) {
            self.partial.extend_from_slice(&chunk.bytes);
            if self.partial.len() == CREDIT_LEN {
                let mut credit = &self.partial[..];
                if let Ok(id) = VarInt::from_u64(credit.get_u64()) {
                    apply(id.into(), credit.get_u64());
                }
                self.partial.clear();
            }
        }
    }
}

/// Decides when the sender of one stream gets a credit.
pub(super) struct Granted {
    window: u64,
    limit: Option<u64>,
}

impl Granted {
    pub(super) fn new(window: u32) -> Self {
        Self {
            window: window.into(),
            limit: None,
        }
    }

    /// Returns the new limit if a credit is due.
    pub(super) fn update(&mut self, delivered: u64, held: u64) -> Option<u64> {
        let limit = delivered + self.window;
        let is_due = match self.limit {
            // quinn first raises its limit after an eighth of the window. A stream that carries less
            // than half of that needs no credit.
            None => delivered + held >= self.window / 16,
            Some(granted) => limit - granted > self.window / 8,
        };
        is_due.then(|| *self.limit.insert(limit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_one_window_ahead_of_the_reader_however_much_is_held() {
        let mut granted = Granted::new(1600);
        assert_eq!(granted.update(50, 49), None);
        assert_eq!(granted.update(50, 50), Some(1650));
        assert_eq!(granted.update(250, 1400), None);
        assert_eq!(granted.update(251, 1399), Some(1851));
    }
}
