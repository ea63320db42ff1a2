//! One UDP socket of an endpoint.
//!
//! All links share one; a link whose end here has [moved](crate::socket::paths) has its own.

use std::collections::VecDeque;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::socket::Bound;
use crate::socket::errqueue::{self, Report};
use crate::socket::quotes::Quotes;

/// Closed ports kept until somebody asks for them; those above are forgotten.
const MAX_REPORTS: usize = 64;

/// Calls in a row that fail before receiving is given up, or, when it is for what
/// ICMP said, before others have their turn.
const MAX_FAILURES: usize = 64;

/// Calls of one send that may fail for what ICMP said. Somebody who floods this
/// socket with forged messages makes the next call fail again and again.
const MAX_TRIES: usize = 4;

/// Reports taken at once.
const REPORTS: usize = 256;

/// See [`Wire::segments`].
const SINGLY: Duration = Duration::from_secs(60);

/// See [`Wire::writable`].
const FULL: Duration = Duration::from_millis(1);

/// What ICMP says of datagrams that were sent, by any socket of the endpoint.
pub(crate) struct Icmp {
    /// What reports are believed by.
    quotes: Quotes,
    /// Guards the closed ports that nobody asked for yet.
    closed: Mutex<VecDeque<SocketAddr>>,
    /// There are new ones.
    told: Notify,
}

impl Icmp {
    pub(crate) fn new() -> Self {
        Self {
            quotes: Quotes::new(),
            closed: Mutex::default(),
            told: Notify::new(),
        }
    }

    /// Waits for the next peer whose port was said to be closed by somebody who
    /// saw what was sent there, oldest first. For one caller at a time.
    ///
    /// # Cancel safety
    /// Nothing is lost.
    pub(crate) async fn port_closed(&self) -> SocketAddr {
        loop {
            if let Some(address) = self.closed.lock().pop_front() {
                return address;
            }
            self.told.notified().await;
        }
    }
}

/// A non-blocking socket that any thread may use.
pub(crate) struct Wire {
    io: UdpSocket,
    /// Guards what the system can do for this kind of socket.
    state: RwLock<UdpSocketState>,
    /// Guards when that was found out.
    looked: Mutex<Instant>,
    address: SocketAddr,
    /// The latest send found the socket full.
    full: AtomicBool,
    /// `None` when nobody wants to hear of closed ports.
    icmp: Option<Arc<Icmp>>,
}

impl Wire {
    /// # Errors
    /// What the system says when the socket options are refused.
    pub(crate) fn new(bound: Bound, icmp: Option<Arc<Icmp>>) -> io::Result<Self> {
        if icmp.is_some()
            && let Err(cause) = errqueue::ask(&bound.socket, bound.address)
        {
            tracing::info!(%cause, "the system does not report closed ports");
        }
        Ok(Self {
            state: RwLock::new(UdpSocketState::new((&bound.socket).into())?),
            looked: Mutex::new(Instant::now()),
            address: bound.address,
            io: bound.socket,
            full: AtomicBool::new(false),
            icmp,
        })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// What the system can do for this kind of socket.
    pub(crate) fn state(&self) -> RwLockReadGuard<'_, UdpSocketState> {
        self.state.read()
    }

    /// How many datagrams one call may carry.
    ///
    /// quinn-udp takes any send that is not valid for a sign that the system joins none, also one
    /// from an address that is gone. So this is found out anew after [`SINGLY`].
    pub(crate) fn segments(&self) -> usize {
        let known = self.state().max_gso_segments();
        if known > 1 {
            return known;
        }
        let mut looked = self.looked.lock();
        if looked.elapsed() >= SINGLY {
            *looked = Instant::now();
            if let Ok(state) = UdpSocketState::new((&self.io).into()) {
                *self.state.write() = state;
            }
        }
        drop(looked);
        self.state().max_gso_segments()
    }

    /// Has the current runtime wait for datagrams and reports, until the result is dropped.
    pub(crate) fn register(&self) -> io::Result<AsyncFd<BorrowedFd<'_>>> {
        register(self.io.as_fd(), Interest::READABLE | Interest::ERROR)
    }

    /// Another descriptor of the socket.
    pub(crate) fn duplicate(&self) -> io::Result<OwnedFd> {
        self.io.as_fd().try_clone_to_owned()
    }

    /// Takes one report from the system.
    pub(crate) fn take_report(&self) -> io::Result<()> {
        if let Report::PortClosed(address, quote) = errqueue::next(&self.io)?
            && let Some(icmp) = &self.icmp
            && icmp.quotes.knows(&quote)
        {
            let mut closed = icmp.closed.lock();
            // Once each: whoever is reported again and again keeps no room from others.
            if closed.len() < MAX_REPORTS && !closed.contains(&address) {
                closed.push_back(address);
                icmp.told.notify_one();
            }
        }
        Ok(())
    }

    /// Takes all of them, so that no later call fails for one. Whether there were any.
    pub(crate) fn take_reports(&self) -> bool {
        let taken = (0..REPORTS)
            .take_while(|_| self.take_report().is_ok())
            .count();
        taken > 0
    }

    /// Sends what one call can carry; where the system takes one datagram a call, singly.
    pub(crate) fn send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Some(segment) = transmit.segment_size else {
            return self.send_at_once(transmit);
        };
        // quinn asks the main socket how many it may join. Others may have less to offer.
        if self.segments() > 1 {
            self.send_at_once(transmit)?;
            if self.state().max_gso_segments() > 1 {
                return Ok(());
            }
            // It has just been refused.
        }
        for contents in transmit.contents.chunks(segment) {
            self.send_at_once(&Transmit {
                destination: transmit.destination,
                ecn: transmit.ecn,
                contents,
                segment_size: None,
                src_ip: transmit.src_ip,
            })?;
        }
        Ok(())
    }

    fn send_at_once(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if let Some(icmp) = &self.icmp {
            // First: the answer may be there within the call.
            icmp.quotes.sent(transmit.contents, transmit.segment_size);
        }
        let sent = self.send_again(transmit);
        let full = matches!(&sent, Err(error) if error.kind() == io::ErrorKind::WouldBlock);
        self.full.store(full, Ordering::Relaxed);
        sent
    }

    /// A send may fail for what was reported of an earlier one, to anybody. An error
    /// of its own is logged, and QUIC repeats what was lost.
    fn send_again(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        for _ in 1..MAX_TRIES {
            match self.state().try_send((&self.io).into(), transmit) {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                    if !self.take_reports() {
                        break;
                    }
                }
                sent => return sent,
            }
        }
        self.state().send((&self.io).into(), transmit)
    }

    /// The latest send found the socket full.
    pub(crate) fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }

    /// Waits until the socket takes a datagram again, or for [`FULL`] if that cannot be observed.
    ///
    /// It is registered for this wait only: else each send would wake the I/O thread.
    pub(crate) async fn writable(&self) {
        if let Ok(descriptor) = self.duplicate()
            && let Ok(registered) = register(descriptor.as_fd(), Interest::WRITABLE)
            && let Ok(ready) = registered.writable().await
            && !ready.ready().is_write_closed()
        {
            return;
        }
        sleep(FULL).await;
    }

    /// Returns how many buffers were filled; 0 if nothing has arrived.
    ///
    /// # Errors
    /// The socket has failed; without `take_reports` also if a report waits.
    pub(crate) fn receive(
        &self,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
        take_reports: bool,
    ) -> io::Result<usize> {
        let mut failures = 0;
        loop {
            let error = match self.state().recv((&self.io).into(), bufs, meta) {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => error,
                received => return Ok(received.unwrap_or(0)),
            };
            if !take_reports {
                return Err(error);
            }
            failures += 1;
            // A call fails once for each report about a datagram that was sent.
            let was_reported = self.take_reports();
            if failures >= MAX_FAILURES {
                return if was_reported { Ok(0) } else { Err(error) };
            }
        }
    }
}

#[allow(
    deprecated,
    reason = "its successor is unsafe because a descriptor could be closed too early; a borrowed one cannot"
)]
fn register(descriptor: BorrowedFd<'_>, interest: Interest) -> io::Result<AsyncFd<BorrowedFd<'_>>> {
    AsyncFd::with_interest(descriptor, interest)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::socket::bind;
    use std::net::Ipv4Addr;

    #[tokio::test]
    async fn a_send_that_is_refused_stops_joined_datagrams_for_a_minute_and_not_for_good() {
        let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
        receiver
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        let bound = bind(Some(Ipv4Addr::LOCALHOST.into()), &[0]).unwrap();
        let wire = Wire::new(bound, None).unwrap();
        let joined = wire.segments();
        let contents = [7; 3000];
        let send_to = |port| {
            let transmit = Transmit {
                destination: (Ipv4Addr::LOCALHOST, port).into(),
                ecn: None,
                contents: &contents,
                segment_size: Some(1200),
                src_ip: None,
            };
            wire.send(&transmit)
        };
        wire.writable().await;
        // nobody has this port
        send_to(0).unwrap();
        assert_eq!(wire.segments(), 1);
        let port = receiver.local_addr().unwrap().port();
        for segments in [1, joined] {
            send_to(port).unwrap();
            let mut datagram = [0; 2000];
            let lengths = [(); 3].map(|()| receiver.recv(&mut datagram).unwrap());
            assert_eq!(lengths, [1200, 1200, 600]);
            assert_eq!(wire.segments(), segments);
            *wire.looked.lock() = Instant::now().checked_sub(SINGLY).unwrap();
        }
    }
}
