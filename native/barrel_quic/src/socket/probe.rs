//! Detects that a dialled address has a closed port or no route, so that the dial fails at once.
//!
//! TCP reports both to the caller of `connect`. For UDP there are ICMP messages, but the kernel
//! reports them only to a *connected* socket, and the endpoint's socket is not connected. So each dial
//! also sends a few bytes from a separate socket and waits for a report. QUIC drops them as too
//! short for a packet. The reports of the host itself are [recorded](super::closed_ports).
//!
//! The probe also shows whether datagrams leave this machine. Those for a switched-off host of the
//! local network wait seconds for ARP, and fill the buffer of their socket meanwhile. See [`await_departure`].
//!
//! ICMP is not authenticated. A forged report must guess the port of the probe. It fails dials to
//! one address until that address answers, and cannot affect a link.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

use ring::rand::{SecureRandom, SystemRandom};
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

use crate::socket::errqueue::{self, Report};
use crate::socket::icmp::Icmp;
use crate::socket::udp;

/// When the probe is repeated, in milliseconds. A network may lose one, and a node that is stopping
/// ignores dials for a while before its port closes.
///
/// The times avoid those of repeated QUIC packets (300, 900 and 2100 ms), because a simple relay sends
/// the answer to the port of the latest datagram.
const REPEATS_MS: [u64; 4] = [250, 800, 1500, 3000];

/// A datagram that fills half of the smallest send buffer of Linux, so that its socket is not writable
/// until it has left. QUIC drops it, because the fixed bit is not set.
const FILLER: [u8; 1000] = [0; 1000];

/// A datagram that is gone within this time was sent. The system drops one after three seconds without
/// an answer to ARP.
const DEPARTURE_TIME: Duration = Duration::from_secs(1);

/// `EACCES` and `EINVAL` on every Unix: the errors of a prohibit route and of a blackhole route.
const ROUTE_REFUSES: [i32; 2] = [13, 22];

/// What was reported about an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// No socket is bound to that port.
    ClosedPort,
    /// This system or a router has no route to it, or the route is prohibited.
    NoRoute,
}

impl Refusal {
    /// Classifies an error of a connected socket. `None` for errors that may not affect the next datagram,
    /// such as a full queue or a local packet filter.
    fn of(error: &io::Error) -> Option<Self> {
        match error.kind() {
            ErrorKind::ConnectionRefused => Some(Self::ClosedPort),
            ErrorKind::NetworkUnreachable
            | ErrorKind::HostUnreachable
            | ErrorKind::NetworkDown
            | ErrorKind::AddrNotAvailable => Some(Self::NoRoute),
            _ => {
                let code = error.raw_os_error()?;
                ROUTE_REFUSES.contains(&code).then_some(Self::NoRoute)
            }
        }
    }
}

/// The address and the interface to which the endpoint is bound. They decide the route of a probe.
#[derive(Clone, Copy)]
pub(crate) struct Local<'a> {
    pub(crate) ip: IpAddr,
    pub(crate) device: Option<&'a str>,
    /// Records the reports. `None` if `icmp_hints` is off.
    pub(crate) icmp: Option<&'a Icmp>,
}

/// A packet of a reserved QUIC version (RFC 9000 section 6.3), which a node answers without keeping
/// any state. Its connection ids are random, so that a report about it cannot be guessed.
pub(crate) fn version_request() -> Option<[u8; 1200]> {
    let mut packet = [0; 1200];
    SystemRandom::new().fill(&mut packet[6..23]).ok()?;
    // The long header, the version, and the length of each connection id.
    packet[..5].copy_from_slice(&[0xc0, 0x1a, 0x1a, 0x1a, 0x1a]);
    (packet[5], packet[14]) = (8, 8);
    Some(packet)
}

/// Ends when `address` is reported to refuse datagrams from `local`; never ends otherwise.
pub(crate) async fn refused(local: Local<'_>, address: SocketAddr) -> Refusal {
    let refusal = match probe(local, address).await {
        Err(error) => Refusal::of(&error),
        Ok(()) => None,
    };
    match refusal {
        Some(refusal) => refusal,
        // The probe is inconclusive, so the dial itself decides.
        None => std::future::pending().await,
    }
}

/// Waits until datagrams from `local` to `address` leave this machine. Returns at once if the system
/// does not show that. The caller must limit the time.
///
/// # Errors
/// The address is reported to refuse datagrams.
pub(crate) async fn await_departure(local: Local<'_>, address: SocketAddr) -> Result<(), Refusal> {
    // Only Linux charges a waiting datagram to its socket.
    if !cfg!(target_os = "linux") {
        return Ok(());
    }
    let error = send_fillers(local, address).await.err();
    error.as_ref().and_then(Refusal::of).map_or(Ok(()), Err)
}

async fn send_fillers(local: Local<'_>, address: SocketAddr) -> io::Result<()> {
    let Some(socket) = connect(local, address)? else {
        return Ok(());
    };
    // The system raises this to its minimum.
    SockRef::from(&socket).set_send_buffer_size(1)?;
    let start = Instant::now();
    let result = send_until_departed(&socket).await;
    record_report(local, &socket, address, &[start]);
    result
}

async fn send_until_departed(socket: &std::net::UdpSocket) -> io::Result<()> {
    // A single quick departure proves nothing: the system may have dropped the datagram together
    // with earlier ones for that host.
    let mut departed = 0;
    while departed < 2 {
        let sent_at = Instant::now();
        socket.send(&FILLER)?;
        // A new registration reports the current state, not an earlier event.
        let registered = udp::register(socket.as_fd(), Interest::WRITABLE)?;
        let _ready = registered.writable().await?;
        // An error also ends that wait.
        if let Some(error) = socket.take_error()? {
            return Err(error);
        }
        let is_quick = sent_at.elapsed() <= DEPARTURE_TIME;
        departed = if is_quick { departed + 1 } else { 0 };
    }
    Ok(())
}

/// A socket that reports the errors of datagrams to `address`. `None` if it cannot be bound.
fn connect(local: Local<'_>, address: SocketAddr) -> io::Result<Option<std::net::UdpSocket>> {
    let any: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let ip = local.ip.to_canonical();
    let from = if ip.is_ipv4() == any.is_ipv4() {
        ip
    } else {
        any
    };
    // A failure to bind says nothing about the remote address.
    let Ok(socket) = std::net::UdpSocket::bind((from, 0)) else {
        return Ok(None);
    };
    if let Some(device) = local.device
        && super::bind_device(&SockRef::from(&socket), device).is_err()
    {
        return Ok(None);
    }
    // Without it Linux reports closed ports only.
    let _ = errqueue::enable(&socket, SocketAddr::new(from, 0));
    socket.set_nonblocking(true)?;
    socket.connect(address)?;
    Ok(Some(socket))
}

async fn probe(local: Local<'_>, address: SocketAddr) -> io::Result<()> {
    let Some(socket) = connect(local, address)? else {
        return Ok(());
    };
    let socket = UdpSocket::from_std(socket)?;
    let mut sent = Vec::new();
    let result = send_until_error(&socket, &mut sent).await;
    record_report(local, &socket, address, &sent);
    result
}

/// Adds the time of each probe to `sent`. The nth probe has n bytes, which identifies it in a report.
async fn send_until_error(socket: &UdpSocket, sent: &mut Vec<Instant>) -> io::Result<()> {
    let (start, mut repeats) = (Instant::now(), REPEATS_MS.into_iter());
    loop {
        sent.push(Instant::now());
        socket.send(&FILLER[..sent.len()]).await?;
        let Some(ms) = repeats.next() else {
            return Err(next_error(socket).await);
        };
        let due = start + Duration::from_millis(ms);
        if let Ok(error) = timeout_at(due, next_error(socket)).await {
            return Err(error);
        }
    }
}

/// Records the socket's report if the host itself has sent it. If the report identifies no probe, it
/// counts as one about the first datagram.
fn record_report(local: Local<'_>, socket: &impl AsRawFd, address: SocketAddr, sent: &[Instant]) {
    let identified = match errqueue::next(socket) {
        Ok(Report::ShortQuote(length)) => sent.get(length.saturating_sub(1)),
        Ok(Report::PortClosed(..)) => None,
        Ok(Report::Other) | Err(_) => return,
    };
    if let (Some(icmp), Some(sent_at)) = (local.icmp, identified.or(sent.first())) {
        icmp.record(address, sent_at.into_std()..sent_at.into_std());
    }
}

async fn next_error(socket: &UdpSocket) -> io::Error {
    loop {
        if let Err(error) = socket.recv(&mut [0; 1]).await {
            return error;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANY: Local<'_> = Local {
        ip: IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        device: None,
        icmp: None,
    };

    #[tokio::test]
    async fn a_closed_port_is_noticed() {
        // A socket connected to itself reserves the port, which is closed to other senders.
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        socket.connect(address).unwrap();
        let refusal = tokio::time::timeout(Duration::from_secs(5), refused(ANY, address));
        assert_eq!(refusal.await, Ok(Refusal::ClosedPort));
    }

    #[tokio::test]
    async fn a_port_that_closes_during_the_dial_is_noticed() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let stopping = async {
            for _ in 0..3 {
                socket.recv(&mut [0; 8]).await.unwrap();
            }
            socket.connect(address).await.unwrap();
        };
        let both = async { tokio::join!(refused(ANY, address), stopping).0 };
        let refusal = tokio::time::timeout(Duration::from_secs(20), both);
        assert_eq!(refusal.await, Ok(Refusal::ClosedPort));
    }

    /// Linux refuses the broadcast address of loopback with the same error as a prohibit route.
    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn an_address_that_the_system_refuses_is_noticed() {
        let address = "127.255.255.255:9".parse().unwrap();
        let refusal = tokio::time::timeout(Duration::from_secs(5), refused(ANY, address));
        assert_eq!(refusal.await, Ok(Refusal::NoRoute));
    }

    #[tokio::test]
    async fn datagrams_to_a_host_that_is_up_depart_even_without_an_answer() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let departure = await_departure(ANY, socket.local_addr().unwrap());
        let departed = tokio::time::timeout(Duration::from_secs(20), departure);
        assert_eq!(departed.await, Ok(Ok(())));
    }

    #[test]
    fn a_packet_filter_or_a_lack_of_memory_is_no_refusal() {
        // EPERM, EAGAIN, ENOMEM
        for code in [1, 11, 12] {
            assert_eq!(Refusal::of(&io::Error::from_raw_os_error(code)), None);
        }
    }

    #[tokio::test]
    async fn an_open_port_is_no_refusal() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let mut received = [0; 8];
        tokio::select! {
            refusal = refused(ANY, address) => panic!("an open port was refused: {refusal:?}"),
            len = socket.recv(&mut received) => assert_eq!(len.unwrap(), 1),
        }
    }
}
