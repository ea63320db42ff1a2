//! One UDP socket of an endpoint.
//!
//! All links share the main one, except those that have [migrated](crate::socket::paths).

use std::collections::VecDeque;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::socket::Bound;
use crate::socket::closed_ports::ClosedPorts;
use crate::socket::errqueue::{self, Report};
use crate::socket::quotes::Quotes;

/// Most queued closed-port reports. Further ones are dropped.
const MAX_REPORTS: usize = 64;

/// Most consecutive failed receive calls. After them the socket counts as failed, or, if ICMP reports
/// caused the failures, the caller yields to other work.
const MAX_FAILURES: usize = 64;

/// Most attempts of one send. A pending ICMP report fails a send, and a flood of forged reports
/// could fail every attempt.
const MAX_TRIES: usize = 4;

/// Most reports taken from the error queue at once.
const REPORT_BATCH: usize = 256;

/// See [`UdpIo::segments`].
const GSO_RETRY: Duration = Duration::from_secs(60);

/// See [`UdpIo::writable`].
const FULL_PAUSE: Duration = Duration::from_millis(1);

/// The largest UDP payload of an Ethernet frame with IPv4.
const ETHERNET_PAYLOAD: usize = 1472;

/// The closed-port reports of all sockets of an endpoint.
pub(crate) struct Icmp {
    /// A report is accepted only if it quotes one of these datagrams.
    quotes: Quotes,
    /// Guards the queue of reported addresses.
    closed: Mutex<VecDeque<SocketAddr>>,
    /// The queue has a new entry.
    reported: Notify,
    /// Guards the record of the reports, including those to probes.
    pub(crate) ports: Mutex<ClosedPorts>,
    /// The record has a new report.
    recorded: Notify,
}

impl Icmp {
    pub(crate) fn new() -> Self {
        Self {
            quotes: Quotes::new(),
            closed: Mutex::default(),
            reported: Notify::new(),
            ports: Mutex::default(),
            recorded: Notify::new(),
        }
    }

    /// Records that the host of `address` has refused a datagram that was sent within `sent_at`.
    pub(crate) fn record(&self, address: SocketAddr, sent_at: Range<Instant>) {
        self.ports
            .lock()
            .note_report(Instant::now(), address, sent_at);
        self.recorded.notify_waiters();
    }

    /// Ends when the record lets a dial that begins now count as refused.
    ///
    /// # Cancel safety
    /// Holds no state.
    pub(crate) async fn await_presumed_refusal(&self, address: SocketAddr) {
        let start = Instant::now();
        loop {
            let recorded = self.recorded.notified();
            let due = self.ports.lock().refusal_time(start, address);
            match due.map(|at| at.checked_duration_since(Instant::now())) {
                None => recorded.await,
                Some(None) => return,
                Some(Some(rest)) => {
                    sleep(rest).await;
                    // If this thread was held up, the answer may still be in the socket.
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    /// Waits for the next address whose port was reported as closed, oldest first. Only one task may
    /// call this at a time.
    ///
    /// # Cancel safety
    /// Nothing is lost.
    pub(crate) async fn port_closed(&self) -> SocketAddr {
        loop {
            if let Some(address) = self.closed.lock().pop_front() {
                return address;
            }
            self.reported.notified().await;
        }
    }
}

/// A non-blocking socket that any thread may use.
pub(crate) struct UdpIo {
    io: UdpSocket,
    /// Guards the detected capabilities of the socket, such as segmentation offload (GSO).
    state: RwLock<UdpSocketState>,
    /// Guards the time of that detection.
    detected_at: Mutex<Instant>,
    address: SocketAddr,
    device: Option<String>,
    /// The latest send found the socket full.
    full: AtomicBool,
    /// `None` if `icmp_hints` is off.
    icmp: Option<Arc<Icmp>>,
}

impl UdpIo {
    /// # Errors
    /// The system refused a socket option.
    pub(crate) fn new(bound: Bound, icmp: Option<Arc<Icmp>>) -> io::Result<Self> {
        if icmp.is_some()
            && let Err(cause) = errqueue::enable(&bound.socket, bound.address)
        {
            tracing::info!(%cause, "the system does not report closed ports");
        }
        Ok(Self {
            state: RwLock::new(UdpSocketState::new((&bound.socket).into())?),
            detected_at: Mutex::new(Instant::now()),
            address: bound.address,
            device: bound.device,
            io: bound.socket,
            full: AtomicBool::new(false),
            icmp,
        })
    }

    /// The network interface to which the socket is bound.
    pub(crate) fn device(&self) -> Option<&str> {
        self.device.as_deref()
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// The detected capabilities of the socket.
    pub(crate) fn state(&self) -> RwLockReadGuard<'_, UdpSocketState> {
        self.state.read()
    }

    /// How many datagrams one call may carry.
    ///
    /// quinn-udp disables GSO after any invalid send, even one from an address that no longer exists.
    /// So support is detected again after [`GSO_RETRY`].
    pub(crate) fn segments(&self) -> usize {
        let known = self.state().max_gso_segments();
        if known > 1 {
            return known;
        }
        let mut detected_at = self.detected_at.lock();
        if detected_at.elapsed() >= GSO_RETRY {
            *detected_at = Instant::now();
            if let Ok(state) = UdpSocketState::new((&self.io).into()) {
                *self.state.write() = state;
            }
        }
        drop(detected_at);
        self.state().max_gso_segments()
    }

    /// Registers the socket with the current runtime for datagrams and errors, until the result is dropped.
    pub(crate) fn register(&self) -> io::Result<AsyncFd<BorrowedFd<'_>>> {
        register(self.io.as_fd(), Interest::READABLE | Interest::ERROR)
    }

    pub(crate) fn descriptor(&self) -> BorrowedFd<'_> {
        self.io.as_fd()
    }

    /// Another descriptor of the socket.
    pub(crate) fn duplicate(&self) -> io::Result<OwnedFd> {
        self.io.as_fd().try_clone_to_owned()
    }

    /// Takes one report from the error queue.
    pub(crate) fn take_report(&self) -> io::Result<()> {
        if let Report::PortClosed(address, quote) = errqueue::next(&self.io)?
            && let Some(icmp) = &self.icmp
            && let Some(sent_at) = icmp.quotes.sent_at(&quote)
        {
            icmp.record(address, sent_at);
            let mut closed = icmp.closed.lock();
            // Each address is queued once, so that repeated reports do not displace others.
            if closed.len() < MAX_REPORTS && !closed.contains(&address) {
                closed.push_back(address);
                icmp.reported.notify_one();
            }
        }
        Ok(())
    }

    /// Takes the sources of these datagrams out of the endpoint's record of closed ports.
    pub(crate) fn note_answers(&self, received: &[RecvMeta]) {
        if let Some(icmp) = &self.icmp {
            for meta in received {
                icmp.ports.lock().note_answer(meta.addr);
            }
        }
    }

    /// Empties the error queue, so that no later call fails for a report. Returns whether there were any.
    pub(crate) fn take_reports(&self) -> bool {
        let taken = (0..REPORT_BATCH)
            .take_while(|_| self.take_report().is_ok())
            .count();
        taken > 0
    }

    /// Sends the datagrams in one call, or one by one without GSO.
    pub(crate) fn send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Some(segment) = transmit.segment_size else {
            return self.send_batch(transmit);
        };
        // quinn uses the GSO limit of the main socket. This socket may have none.
        if self.segments() > 1 {
            self.send_batch(transmit)?;
            if self.state().max_gso_segments() > 1 {
                return Ok(());
            }
            // This send has just disabled GSO, so repeat it one by one.
        }
        for contents in transmit.contents.chunks(segment) {
            self.send_batch(&Transmit {
                destination: transmit.destination,
                ecn: transmit.ecn,
                contents,
                segment_size: None,
                src_ip: transmit.src_ip,
            })?;
        }
        Ok(())
    }

    fn send_batch(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if !cfg!(target_os = "linux") && would_fragment(transmit) {
            return Ok(());
        }
        if let Some(icmp) = &self.icmp {
            // Record before sending: the report may arrive during the call.
            icmp.quotes.sent(transmit.contents, transmit.segment_size);
        }
        let sent = self.send_with_retries(transmit);
        let full = matches!(&sent, Err(error) if error.kind() == io::ErrorKind::WouldBlock);
        self.full.store(full, Ordering::Relaxed);
        sent
    }

    /// Retries a send that failed because of an ICMP report about an earlier datagram, to any peer.
    /// Other errors are logged, and QUIC retransmits the lost data.
    fn send_with_retries(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // macOS has no GSO, so this is one datagram. After a failure quinn-udp tries, and reports its error.
        #[cfg(target_os = "macos")]
        if let Some(std::net::IpAddr::V4(source)) = transmit.src_ip
            && super::ipv4_source::send(&self.io, source, transmit).is_ok()
        {
            return Ok(());
        }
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

    /// Whether half of the send buffer is in use. The system then no longer reports the socket as
    /// writable, although it accepts the other half.
    pub(crate) fn is_half_full(&self) -> bool {
        let mut socket = [PollFd::new(self.io.as_fd(), PollFlags::POLLOUT)];
        let is_writable = |events: PollFlags| events.contains(PollFlags::POLLOUT);
        poll(&mut socket, PollTimeout::ZERO).is_ok()
            && !socket[0].revents().is_some_and(is_writable)
    }

    /// Waits until the socket takes a datagram again, or for [`FULL_PAUSE`] if that cannot be observed.
    ///
    /// The socket is registered only for this wait. Otherwise each send would wake the I/O thread.
    pub(crate) async fn writable(&self) {
        if let Ok(descriptor) = self.duplicate()
            && let Ok(registered) = register(descriptor.as_fd(), Interest::WRITABLE)
            && let Ok(ready) = registered.writable().await
            && !ready.ready().is_write_closed()
        {
            return;
        }
        sleep(FULL_PAUSE).await;
    }

    /// Receives with system calls of at most `per_call` buffers, which is one on macOS.
    fn fill_buffers(
        &self,
        per_call: usize,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> io::Result<usize> {
        let mut filled = 0;
        for (bufs, meta) in bufs.chunks_mut(per_call).zip(meta.chunks_mut(per_call)) {
            match self.state().recv((&self.io).into(), bufs, meta) {
                Ok(count) if count < bufs.len() => return Ok(filled + count),
                Ok(count) => filled += count,
                Err(error) if filled == 0 => return Err(error),
                Err(_) => break,
            }
        }
        Ok(filled)
    }

    /// Returns how many buffers were filled; 0 if nothing has arrived. If one stays empty, so is the
    /// socket, and the caller may wait for the next event.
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
            let error = match self.fill_buffers(BATCH_SIZE, bufs, meta) {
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

/// Whether a datagram must be dropped on macOS and BSD, where a dual-stack socket cannot forbid
/// fragments of IPv4. The search for the datagram size would succeed there with any size, and one lost
/// fragment would cost a whole datagram.
fn would_fragment(transmit: &Transmit<'_>) -> bool {
    let SocketAddr::V6(to) = transmit.destination else {
        return false;
    };
    transmit.segment_size.unwrap_or(transmit.contents.len()) > ETHERNET_PAYLOAD
        && to.ip().to_ipv4_mapped().is_some_and(|ip| !ip.is_loopback())
}

#[allow(
    deprecated,
    reason = "its successor is unsafe because a descriptor could be closed too early; a borrowed one cannot"
)]
pub(super) fn register(
    descriptor: BorrowedFd<'_>,
    interest: Interest,
) -> io::Result<AsyncFd<BorrowedFd<'_>>> {
    AsyncFd::with_interest(descriptor, interest)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::socket::bind;
    use std::net::Ipv4Addr;

    #[test]
    fn all_buffers_are_filled_however_few_one_system_call_takes() {
        let bound = bind(Some(Ipv4Addr::LOCALHOST.into()), &[0]).unwrap();
        let udp = UdpIo::new(bound, None).unwrap();
        let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
        let witness = UdpSocket::bind("127.0.0.1:0").unwrap();
        for per_call in [1, 3.min(BATCH_SIZE), BATCH_SIZE] {
            for len in 1..=6 {
                sender.send_to(&[0; 6][..len], udp.address()).unwrap();
            }
            // Loopback keeps the order, so the others have arrived before this one.
            sender.send_to(&[0], witness.local_addr().unwrap()).unwrap();
            witness.recv(&mut [0]).unwrap();
            let receive = || {
                let mut buffers = [[0; 8]; 4];
                let mut slices = buffers.each_mut().map(|one| IoSliceMut::new(one));
                let mut meta = [RecvMeta::default(); 4];
                let count = udp.fill_buffers(per_call, &mut slices, &mut meta)?;
                io::Result::Ok(meta[..count].iter().map(|one| one.len).collect::<Vec<_>>())
            };
            assert_eq!(receive().unwrap(), [1, 2, 3, 4]);
            assert_eq!(receive().unwrap(), [5, 6]);
            assert_eq!(receive().unwrap_err().kind(), io::ErrorKind::WouldBlock);
        }
    }

    #[test]
    fn only_large_datagrams_to_other_hosts_over_mapped_ipv4_would_fragment() {
        let fragments = |to: &str, len| {
            would_fragment(&Transmit {
                destination: to.parse().unwrap(),
                ecn: None,
                contents: &vec![0; len],
                segment_size: None,
                src_ip: None,
            })
        };
        assert!(fragments("[::ffff:192.0.2.1]:9", 1473));
        assert!(!fragments("[::ffff:192.0.2.1]:9", 1472));
        for to in ["[::ffff:127.0.0.1]:9", "[2001:db8::1]:9", "192.0.2.1:9"] {
            assert!(!fragments(to, 8900), "{to}");
        }
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_refused_send_disables_gso_for_only_a_minute() {
        let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
        receiver
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        let bound = bind(Some(Ipv4Addr::LOCALHOST.into()), &[0]).unwrap();
        let udp = UdpIo::new(bound, None).unwrap();
        let joined = udp.segments();
        let contents = [7; 3000];
        let send_to = |port| {
            let transmit = Transmit {
                destination: (Ipv4Addr::LOCALHOST, port).into(),
                ecn: None,
                contents: &contents,
                segment_size: Some(1200),
                src_ip: None,
            };
            udp.send(&transmit)
        };
        udp.writable().await;
        // Port 0 is invalid, so the system refuses the send.
        send_to(0).unwrap();
        assert_eq!(udp.segments(), 1);
        let port = receiver.local_addr().unwrap().port();
        for segments in [1, joined] {
            send_to(port).unwrap();
            let mut datagram = [0; 2000];
            let lengths = [(); 3].map(|()| receiver.recv(&mut datagram).unwrap());
            assert_eq!(lengths, [1200, 1200, 600]);
            assert_eq!(udp.segments(), segments);
            *udp.detected_at.lock() = Instant::now().checked_sub(GSO_RETRY).unwrap();
        }
    }
}
