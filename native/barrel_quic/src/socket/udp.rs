//! One UDP socket of an endpoint.
//!
//! All links share the main one, except those that are [busy](super::own) or have
//! [migrated](super::paths).

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use socket2::SockRef;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::sleep;

use crate::socket::errqueue::{self, Report};
use crate::socket::icmp::{ClosedPort, Icmp};
use crate::socket::room::{Permit, Room};
use crate::socket::{BUFFER, Bound};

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

/// The send buffer of an own socket until the rate of its link is known, in bytes.
pub(crate) const OWN_SEND_BUFFER: usize = 256 << 10;

/// A non-blocking socket that any thread may use.
pub(crate) struct UdpIo {
    io: UdpSocket,
    /// Guards the detected capabilities of the socket, such as segmentation offload (GSO).
    state: RwLock<UdpSocketState>,
    /// Guards the time of that detection.
    detected_at: Mutex<Instant>,
    address: SocketAddr,
    device: Option<String>,
    room: Room,
    /// It is the [own socket](super::own) of a path.
    is_own: bool,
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
        let room = Room::new();
        room.set_buffer(SockRef::from(&bound.socket).send_buffer_size()?);
        Ok(Self {
            state: RwLock::new(UdpSocketState::new((&bound.socket).into())?),
            detected_at: Mutex::new(Instant::now()),
            address: bound.address,
            device: bound.device,
            io: bound.socket,
            room,
            is_own: false,
            icmp,
        })
    }

    /// Makes an own socket beside this main one.
    ///
    /// # Errors
    /// The system refused a socket option.
    pub(super) fn new_own(&self, bound: Bound) -> io::Result<Self> {
        // ICMP errors fail the calls of a connected socket also without `icmp_hints`. Only the error
        // queue tells them from a failure of the socket.
        errqueue::enable(&bound.socket, bound.address)?;
        let own = Self {
            icmp: self.icmp.clone(),
            is_own: true,
            ..Self::new(bound, None)?
        };
        own.set_send_buffer(OWN_SEND_BUFFER);
        Ok(own)
    }

    pub(crate) fn is_own(&self) -> bool {
        self.is_own
    }

    /// Makes room for this many bytes of bulk. Linux doubles the size, which leaves the
    /// [other half](super::room) free. If the system refuses, the size stays.
    pub(crate) fn set_send_buffer(&self, bytes: usize) {
        let socket = SockRef::from(&self.io);
        if socket.set_send_buffer_size(bytes.min(BUFFER)).is_ok()
            && let Ok(granted) = socket.send_buffer_size()
        {
            self.room.set_buffer(granted);
        }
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
        if let Report::PortClosed(remote, quote) = errqueue::next(&self.io)?
            && let Some(icmp) = &self.icmp
        {
            let local_port = self.address.port();
            icmp.handle_report(ClosedPort { remote, local_port }, &quote);
        }
        Ok(())
    }

    /// Empties the error queue, so that no later call fails for a report. Returns whether there were any.
    pub(crate) fn take_reports(&self) -> bool {
        let taken = (0..REPORT_BATCH)
            .take_while(|_| self.take_report().is_ok())
            .count();
        taken > 0
    }

    /// Sends the datagrams in one call, or one by one without GSO.
    ///
    /// # Errors
    /// The socket is full, or it is an own socket and has failed.
    pub(crate) fn send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Some(segment) = transmit.segment_size else {
            return self.send_batch(transmit);
        };
        // quinn uses the GSO limit of the main socket. This socket may have none.
        if self.segments() > 1 {
            let sent = self.send_batch(transmit);
            if self.state().max_gso_segments() > 1 {
                return sent;
            }
            // This send has just disabled GSO, so repeat it one by one.
        }
        self.send_one_by_one(transmit, segment)
    }

    fn send_one_by_one(&self, transmit: &Transmit<'_>, segment: usize) -> io::Result<()> {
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
        self.room.count_sent(transmit.contents.len());
        self.send_with_retries(transmit)
    }

    /// Retries a send that failed because of an ICMP report about an earlier datagram, to any peer.
    /// Other errors of a shared socket are logged, and QUIC retransmits the lost data.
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
                // A full queue of the interface is ordinary loss.
                Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => return Ok(()),
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                    let was_reported = self.take_reports();
                    // Linux refuses the whole batch, although its short last datagram may fit. quinn
                    // reduces its size only after losses that spare the short datagrams.
                    if let Some(segment) = transmit.segment_size
                        && error.raw_os_error() == Some(Errno::EMSGSIZE as i32)
                    {
                        return self.send_one_by_one(transmit, segment);
                    }
                    if was_reported {
                        continue;
                    }
                    if self.is_own && !concerns_one_datagram(&error) {
                        return Err(error);
                    }
                    break;
                }
                sent => return sent,
            }
        }
        self.state().send((&self.io).into(), transmit)
    }

    /// Whether bulk may be sent now, see [`room`](super::room).
    pub(crate) fn has_room(&self) -> bool {
        self.room.is_free(|| self.is_half_full())
    }

    pub(crate) fn room(&self) -> &Room {
        &self.room
    }

    /// Waits until it is the caller's turn, and the socket has room.
    ///
    /// # Cancel safety
    /// The caller loses its place.
    pub(crate) async fn await_permit(self: Arc<Self>) -> Permit {
        self.room.await_permit(self.writable()).await
    }

    /// Whether half of the send buffer is in use. The system then no longer reports the socket as
    /// writable, although it accepts the other half.
    pub(crate) fn is_half_full(&self) -> bool {
        let mut socket = [PollFd::new(self.io.as_fd(), PollFlags::POLLOUT)];
        let is_writable = |events: PollFlags| events.contains(PollFlags::POLLOUT);
        poll(&mut socket, PollTimeout::ZERO).is_ok()
            && !socket[0].revents().is_some_and(is_writable)
    }

    /// Waits until the socket is less than half full. Without a free descriptor, it checks that after
    /// each [`FULL_PAUSE`].
    ///
    /// The socket is registered only for this wait. Otherwise each send would wake the I/O thread.
    async fn writable(&self) {
        if let Ok(descriptor) = self.duplicate()
            && let Ok(registered) = register(descriptor.as_fd(), Interest::WRITABLE)
            && let Ok(ready) = registered.writable().await
            && !ready.ready().is_write_closed()
        {
            return;
        }
        sleep(FULL_PAUSE).await;
        while self.is_half_full() {
            sleep(FULL_PAUSE).await;
        }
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

/// Whether a send has failed for a probe that is too large, or for an ICMP report that another
/// thread has taken.
fn concerns_one_datagram(error: &io::Error) -> bool {
    let code = error.raw_os_error().map(Errno::from_raw);
    matches!(code, Some(Errno::EMSGSIZE | Errno::ECONNREFUSED))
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
    #[test]
    fn the_short_end_of_a_batch_passes_although_its_other_datagrams_are_too_large() {
        let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
        receiver
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        let bound = bind(Some(Ipv4Addr::LOCALHOST.into()), &[0]).unwrap();
        let udp = UdpIo::new(bound, None).unwrap();
        let too_large = usize::from(u16::MAX);
        let transmit = Transmit {
            destination: receiver.local_addr().unwrap(),
            ecn: None,
            contents: &vec![7; too_large + 600],
            segment_size: Some(too_large),
            src_ip: None,
        };
        udp.send(&transmit).unwrap();
        assert_eq!(receiver.recv(&mut [0; 2000]).unwrap(), 600);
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
