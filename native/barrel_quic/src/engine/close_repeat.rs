//! Repeats the CONNECTION_CLOSE of a link until the peer answers it.
//!
//! quinn repeats it only in answer to a packet, so an idle peer would take a lost close for a crash.
//! RFC 9000 section 10.2.1 allows the same packet to be sent again.

use std::time::{Duration, Instant};

use quinn_proto::Transmit;

use crate::socket::EndpointSocket;

/// How long a close is repeated. It fits into the second that `net_kernel` has to terminate.
pub(crate) const MAX_CLOSE_TIME: Duration = Duration::from_millis(500);

/// Pause between repetitions, so at most twenty are sent.
const PAUSE: Duration = Duration::from_millis(25);

pub(super) struct CloseRepeater {
    datagram: Option<(Transmit, Vec<u8>)>,
    next: Instant,
    until: Instant,
}

impl CloseRepeater {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            datagram: None,
            next: now + PAUSE,
            until: now + MAX_CLOSE_TIME,
        }
    }

    /// Keeps a datagram that the closed connection has sent.
    pub(super) fn remember(&mut self, transmit: Transmit, contents: &[u8]) {
        self.datagram = Some((transmit, contents.to_vec()));
    }

    pub(super) fn deadline(&self) -> Instant {
        self.next
    }

    /// Sends the datagram again if that is due. Returns false when the time is over.
    pub(super) fn repeat(&mut self, now: Instant, socket: &EndpointSocket) -> bool {
        if now >= self.next {
            self.next = now + PAUSE;
            if let Some((transmit, contents)) = &self.datagram {
                socket.send_or_drop(transmit, contents);
            }
        }
        now < self.until
    }
}
