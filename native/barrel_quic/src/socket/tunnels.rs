//! Tunnels: the paths of links that direct UDP cannot connect.
//!
//! A tunnel is a [TCP connection](super::tcp), or a *circuit* through a [relay](super::forwarding). It
//! has a number like an additional socket, so a link starts on it and migrates to it in the same way.
//!
//! A circuit sends each datagram over the path of the link to its relay, after this header. Its first
//! byte lacks QUIC's fixed bit, like that of a [challenge](super::challenge).
//!
//! ```text
//! | 0: u8 | 5: u8 | ticket: 8 bytes | datagram |
//! ```

use std::cell::RefCell;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use quinn::udp::Transmit;
use tokio::sync::Notify;

use crate::identity::name::NodeName;
use crate::socket::paths::Paths;
use crate::socket::routes::Path;
use crate::socket::segments_that_fit;
use crate::socket::tcp::TcpIo;

const MARK: [u8; 2] = [0, 5];

/// Bytes that a circuit adds. With them QUIC's 1200 bytes still fit the smallest path of IPv6.
pub(crate) const HEADER: usize = 10;

/// The datagram with which a relay reports that the other hop of a circuit is a slow TCP connection.
pub(crate) const SLOW_HOP: &[u8] = &[0];

/// Most datagrams of one send call. Linux before 6.9 refuses more.
const MAX_SEGMENTS: usize = 64;

/// The random number that a relay has given to a circuit.
pub(crate) type Ticket = [u8; 8];

thread_local! {
    /// The datagrams of a circuit get their headers here.
    static WRAPPED: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// The path between a relay and one end of a circuit. It is never a circuit itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hop {
    pub(crate) path: Path,
    /// The address of this machine that the other node has dialled.
    pub(crate) local_ip: Option<IpAddr>,
}

/// One end of a circuit.
pub(crate) struct Circuit {
    pub(crate) relay: NodeName,
    pub(crate) hop: Hop,
    pub(crate) ticket: Ticket,
}

/// What carries the datagrams of a tunnel.
pub(crate) enum TunnelIo {
    Tcp(TcpIo),
    Circuit(Circuit),
}

/// One end of a tunnel.
pub(crate) struct Tunnel {
    pub(crate) io: TunnelIo,
    /// A test has cut the peer off.
    is_cut: AtomicBool,
    /// A datagram has arrived on the circuit.
    has_received: AtomicBool,
    has_ended: AtomicBool,
    ended: Notify,
    /// Guards the time of the latest [`note_slow`](Self::note_slow).
    slow_at: Mutex<Option<Instant>>,
}

impl Tunnel {
    pub(super) fn new(io: TunnelIo) -> Self {
        Self {
            io,
            is_cut: AtomicBool::new(false),
            has_received: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
            ended: Notify::new(),
            slow_at: Mutex::default(),
        }
    }

    pub(crate) fn circuit(&self) -> Option<&Circuit> {
        match &self.io {
            TunnelIo::Circuit(circuit) => Some(circuit),
            TunnelIo::Tcp(_) => None,
        }
    }

    pub(crate) fn set_cut(&self, is_cut: bool) {
        self.is_cut.store(is_cut, Ordering::Relaxed);
    }

    pub(crate) fn is_cut(&self) -> bool {
        self.is_cut.load(Ordering::Relaxed)
    }

    pub(super) fn note_received(&self) {
        self.has_received.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_received(&self) -> bool {
        self.has_received.load(Ordering::Relaxed)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst)
    }

    /// Records that the tunnel works, and that its datagrams wait for a slow line.
    pub(crate) fn note_slow(&self, now: Instant) {
        *self.slow_at.lock() = Some(now);
    }

    /// When the tunnel, or a hop of it, was last seen to be slow.
    pub(crate) fn slow_at(&self, paths: &Paths) -> Option<Instant> {
        let hop = (self.circuit()).and_then(|circuit| paths.tunnel(circuit.hop.path));
        let of_hop = hop.and_then(|hop| *hop.slow_at.lock());
        of_hop.max(*self.slow_at.lock())
    }

    /// When bytes last arrived over TCP. `None` for a circuit: bytes of its relay say nothing about
    /// the peer.
    pub(crate) fn read_at(&self) -> Option<Instant> {
        match &self.io {
            TunnelIo::Tcp(tcp) => tcp.progress.read_at(),
            TunnelIo::Circuit(_) => None,
        }
    }

    /// Wakes the task that serves the tunnel, and the link that must leave it.
    pub(crate) fn end(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
        self.ended.notify_waiters();
    }

    /// Waits for [`end`](Self::end).
    ///
    /// # Cancel safety
    /// Holds no state.
    pub(crate) async fn ended(&self) {
        let mut ended = pin!(self.ended.notified());
        ended.as_mut().enable();
        if !self.has_ended.load(Ordering::SeqCst) {
            ended.await;
        }
    }

    /// # Errors
    /// The UDP socket below a circuit is full.
    pub(super) fn send(&self, paths: &Paths, contents: &[u8], stride: usize) -> io::Result<()> {
        match &self.io {
            _ if self.is_cut() => Ok(()),
            TunnelIo::Tcp(tcp) => {
                tcp.send(contents, stride);
                Ok(())
            }
            TunnelIo::Circuit(Circuit { hop, ticket, .. }) => WRAPPED.with_borrow_mut(|wrapped| {
                wrapped.clear();
                for datagram in contents.chunks(stride) {
                    wrap(ticket, datagram, wrapped);
                }
                hop.send(paths, wrapped, stride + HEADER)
            }),
        }
    }
}

impl Hop {
    /// Sends datagrams of `stride` bytes, of which the last may be shorter.
    ///
    /// # Errors
    /// The UDP socket is full.
    pub(super) fn send(&self, paths: &Paths, contents: &[u8], stride: usize) -> io::Result<()> {
        let per_call = stride * segments_that_fit(stride).min(MAX_SEGMENTS);
        contents.chunks(per_call).try_for_each(|contents| {
            let transmit = Transmit {
                destination: self.path.remote,
                ecn: None,
                contents,
                segment_size: (contents.len() > stride).then_some(stride),
                src_ip: self.local_ip,
            };
            paths.send(self.path, &transmit)
        })
    }
}

/// Appends a datagram with the header of a circuit.
pub(crate) fn wrap(ticket: &Ticket, datagram: &[u8], to: &mut Vec<u8>) {
    to.extend_from_slice(&MARK);
    to.extend_from_slice(ticket);
    to.extend_from_slice(datagram);
}

fn ticket(datagram: &[u8]) -> Option<Ticket> {
    let (ticket, rest) = datagram.strip_prefix(&MARK)?.split_first_chunk()?;
    (!rest.is_empty()).then_some(*ticket)
}

/// If the first of these datagrams belongs to a circuit, returns its ticket, and the bytes of the
/// leading datagrams with that ticket. Each of them is longer than [`HEADER`].
pub(crate) fn leading_run(joined: &[u8], stride: usize) -> Option<(Ticket, usize)> {
    let first = ticket(&joined[..stride.min(joined.len())])?;
    let run = joined.chunks(stride);
    let run = run.take_while(|datagram| ticket(datagram) == Some(first));
    Some((first, run.map(<[u8]>::len).sum()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_ends_at_another_ticket_at_a_direct_datagram_and_at_an_empty_one() {
        let wrapped = |ticket: u8, length| {
            let mut datagram = Vec::new();
            wrap(&[ticket; 8], &vec![9; length], &mut datagram);
            datagram
        };
        for (last, more) in [
            (wrapped(1, 1), HEADER + 1),
            (wrapped(1, 0), 0),
            (wrapped(2, 20), 0),
            (vec![0x40; 30], 0),
        ] {
            let joined = [wrapped(1, 20), wrapped(1, 20), last].concat();
            assert_eq!(leading_run(&joined, 30), Some(([1; 8], 60 + more)));
        }
        for stride in [0, 1, HEADER] {
            assert_eq!(leading_run(&wrapped(1, 20), stride), None);
        }
        assert_eq!(leading_run(&[], 30), None);
    }
}
