//! The UDP sockets under the engine. An endpoint has one main socket for both IP versions. It has
//! more while paths are busy (`used_paths`, `load`, `own`), and while links have migrated (`paths`,
//! `routes`, `challenge`). This file binds sockets and counts their traffic. `drops` counts their
//! overflows, and `room` shares a send buffer.
//!
//! `icmp`, `errqueue`, `quotes`, `probe` and `closed_ports` handle ICMP errors. `tunnels`, `tcp`
//! and `forwarding` carry datagrams where direct UDP does not.
//!
//! # Terms
//!
//! - *main socket*: the UDP socket on the node's port, on which every link begins.
//! - *own socket*: a socket on the same port that is connected to the peer of a busy path.
//! - *room*: space for bulk in a send buffer. A link that has waited for it gets a *permit* for one
//!   *share*.
//! - *route*: the table entry that maps the address by which quinn knows a peer to a path.

pub(crate) mod challenge;
pub(crate) mod closed_ports;
pub(crate) mod cut;
pub(crate) mod drops;
pub(crate) mod errqueue;
pub(crate) mod forwarding;
pub(crate) mod icmp;
pub(crate) mod interfaces;
#[cfg(any(target_os = "macos", all(test, target_os = "linux")))]
mod ipv4_source;
pub(crate) mod load;
pub(crate) mod own;
pub(crate) mod paths;
pub(crate) mod probe;
pub(crate) mod quotes;
pub(crate) mod room;
pub(crate) mod routes;
pub(crate) mod tcp;
pub(crate) mod tunnels;
pub(crate) mod udp;
pub(crate) mod unanswered;
pub(crate) mod used_paths;

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use quinn::udp::{RecvMeta, Transmit};
use socket2::{Domain, Protocol, SockRef, Socket, Type};

pub use self::interfaces::InterfaceChanges;
use crate::socket::icmp::Icmp;
use crate::socket::own::OwnSocketRule;
use crate::socket::paths::Paths;
use crate::socket::udp::UdpIo;
use crate::socket::used_paths::UsedPath;

/// Largest UDP payload of one send call: 65535 less the IPv4 and UDP headers.
const MAX_SEND: usize = 65_507;

/// Socket buffers asked for, bytes. The default of Linux (208 KiB) costs a
/// fifth of the bulk throughput on loopback.
const BUFFER: usize = 4 << 20;

/// The smallest request. A smaller buffer would be no larger than the default of FreeBSD.
const MIN_BUFFER: usize = 64 << 10;

/// A bound socket, not yet registered with a runtime.
pub struct Bound {
    pub(crate) socket: std::net::UdpSocket,
    /// Where it is bound.
    pub address: SocketAddr,
    /// The network interface to which it is bound.
    pub(crate) device: Option<String>,
    /// The size of the smaller socket buffer in bytes, if the system granted less than requested.
    pub small_buffer: Option<usize>,
}

/// Binds the first port of `ports` that is free. `ip` `None` is every address
/// of both IP versions, on one socket.
///
/// # Errors
/// The error of the last port tried, with the address in its text.
pub fn bind(ip: Option<IpAddr>, ports: &[u16]) -> Result<Bound, BindError> {
    bind_on(None, ip, ports)
}

/// Like [`bind`]. With a `device`, the socket sends and receives on that network interface only.
pub(crate) fn bind_on(
    device: Option<&str>,
    ip: Option<IpAddr>,
    ports: &[u16],
) -> Result<Bound, BindError> {
    let mut last = BindError {
        address: None,
        cause: io::Error::other("no port was given"),
        others: Vec::new(),
    };
    for (tried, &port) in ports.iter().enumerate() {
        match bind_one(device, ip, port) {
            Ok(bound) => return Ok(bound),
            Err(error) => {
                last = BindError {
                    others: ports[..tried].to_vec(),
                    ..error
                }
            }
        }
    }
    Err(last)
}

/// A socket that could not be bound.
#[derive(Debug)]
pub struct BindError {
    /// The address that was tried last.
    pub address: Option<SocketAddr>,
    /// The system's error.
    pub cause: io::Error,
    /// The ports tried before it.
    pub others: Vec<u16>,
}

impl fmt::Display for BindError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(address) => write!(f, "cannot bind UDP {address}: {}", self.cause)?,
            None => write!(f, "cannot bind: {}", self.cause)?,
        }
        match self.others.as_slice() {
            [] => Ok(()),
            [one] => write!(f, "; nor port {one}"),
            [first, .., last] => write!(f, "; nor the ports {first} to {last} before it"),
        }
    }
}

fn bind_one(device: Option<&str>, ip: Option<IpAddr>, port: u16) -> Result<Bound, BindError> {
    let candidates: &[IpAddr] = match &ip {
        Some(ip) => std::slice::from_ref(ip),
        // A host without IPv6 refuses the first, so fall back to IPv4 only.
        None => &[
            IpAddr::V6(Ipv6Addr::UNSPECIFIED),
            IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        ],
    };
    let mut last = None;
    for candidate in candidates {
        let address = SocketAddr::new(*candidate, port);
        match open(device, address, ip.is_none()) {
            Ok(bound) => return Ok(bound),
            Err(cause) => {
                let taken = cause.kind() == io::ErrorKind::AddrInUse;
                last = Some(BindError {
                    address: Some(address),
                    cause,
                    others: Vec::new(),
                });
                if taken {
                    break;
                }
            }
        }
    }
    Err(last.unwrap_or(BindError {
        address: None,
        cause: io::Error::other("no address"),
        others: Vec::new(),
    }))
}

/// Binds an additional socket. It is dual-stack if the address is `::`.
pub(crate) fn bind_at(device: Option<&str>, address: SocketAddr) -> io::Result<Bound> {
    open(device, address, address.ip() == Ipv6Addr::UNSPECIFIED)
}

#[cfg(target_os = "linux")]
fn bind_device(socket: &Socket, device: &str) -> io::Result<()> {
    socket.bind_device(Some(device.as_bytes()))
}

#[cfg(not(target_os = "linux"))]
fn bind_device(_socket: &Socket, _device: &str) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Fails if an IPv4 socket holds the port. macOS and BSD would bind a dual-stack socket beside that
/// one, which would then get all datagrams of IPv4.
fn check_ipv4_port(port: u16) -> io::Result<()> {
    match std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)) {
        Err(cause) if cause.kind() == io::ErrorKind::AddrInUse => Err(cause),
        _ => Ok(()),
    }
}

/// An unbound socket for the IP version of `address`.
fn new_socket(device: Option<&str>, address: SocketAddr, dual: bool) -> io::Result<Socket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;
    if address.is_ipv6() {
        socket.set_only_v6(!dual)?;
    }
    socket.set_nonblocking(true)?;
    if let Some(device) = device {
        bind_device(&socket, device).map_err(|cause| {
            io::Error::new(
                cause.kind(),
                format!("bind_to_device {device:?} of inet_dist_listen_options: {cause}"),
            )
        })?;
    }
    Ok(socket)
}

fn open(device: Option<&str>, address: SocketAddr, dual: bool) -> io::Result<Bound> {
    let socket = new_socket(device, address, dual)?;
    if !cfg!(target_os = "linux") && dual && address.is_ipv6() {
        check_ipv4_port(address.port())?;
    }
    socket.bind(&address.into())?;
    let small_buffer = enlarge_buffers(&SockRef::from(&socket));
    let socket = std::net::UdpSocket::from(socket);
    let address = socket.local_addr()?;
    Ok(Bound {
        socket,
        address,
        device: device.map(str::to_owned),
        small_buffer,
    })
}

/// Returns the granted size if it is smaller than requested.
fn enlarge_buffers(socket: &SockRef<'_>) -> Option<usize> {
    request_buffer(|size| socket.set_recv_buffer_size(size));
    request_buffer(|size| socket.set_send_buffer_size(size));
    let got = socket
        .recv_buffer_size()
        .unwrap_or(0)
        .min(socket.send_buffer_size().unwrap_or(0));
    too_small(got)
}

/// Halves the request until the system accepts it. macOS and BSD refuse a size above
/// `kern.ipc.maxsockbuf`, and keep the old one.
fn request_buffer(mut set_size: impl FnMut(usize) -> io::Result<()>) {
    let mut size = BUFFER;
    while size >= MIN_BUFFER && set_size(size).is_err() {
        size /= 2;
    }
}

/// The granted size, if it is below [`BUFFER`]. Linux clamps a request to `net.core.rmem_max`
/// (`wmem_max`), and reports twice the result.
fn too_small(reported: usize) -> Option<usize> {
    let granted = if cfg!(target_os = "linux") {
        reported / 2
    } else {
        reported
    };
    (granted < BUFFER).then_some(granted)
}

/// The sockets of an endpoint, as the engine uses them.
pub(crate) struct EndpointSocket {
    paths: Arc<Paths>,
    counters: Arc<Counters>,
}

/// Traffic counters. Each is exact, but they are not updated together.
#[derive(Debug, Default)]
pub struct Counters {
    /// Send calls.
    pub sends: AtomicU64,
    /// Bytes sent.
    pub sent_bytes: AtomicU64,
    /// Bytes received.
    pub received_bytes: AtomicU64,
}

impl EndpointSocket {
    /// # Errors
    /// The system refused a socket option.
    pub(crate) fn new(bound: Bound, hints: bool, rule: OwnSocketRule) -> io::Result<Self> {
        let used = Arc::default();
        let icmp = hints.then(|| Arc::new(Icmp::new(Arc::clone(&used))));
        let main = Arc::new(UdpIo::new(bound, icmp.clone())?);
        Ok(Self {
            paths: Arc::new(Paths::new(main, icmp, used, rule)),
            counters: Arc::default(),
        })
    }

    /// The individual sockets.
    pub(crate) fn paths(&self) -> &Arc<Paths> {
        &self.paths
    }

    /// The traffic counters.
    pub(crate) fn counters(&self) -> &Arc<Counters> {
        &self.counters
    }

    /// The system may fragment datagrams, so their size cannot be probed.
    pub(crate) fn may_fragment(&self) -> bool {
        self.paths.main().state().may_fragment()
    }

    /// How many datagrams of this size one system call carries.
    pub(crate) fn segments(&self, size: u16) -> usize {
        let header = usize::from(self.paths.has_moved()) * tunnels::HEADER;
        let fitting = segments_that_fit(usize::from(size) + header);
        self.paths.main().segments().min(fitting)
    }

    /// Sends the datagrams that quinn has written to `buffer`.
    ///
    /// # Errors
    /// The socket is full. Any other failure counts as loss.
    pub(crate) fn send(&self, transmit: &quinn_proto::Transmit, buffer: &[u8]) -> io::Result<()> {
        // quinn sets the source address only for accepted connections.
        let dialled = transmit.src_ip.is_none();
        let path = self.paths.path(transmit.destination, dialled);
        self.paths.send(path, &to_datagrams(transmit, buffer))?;
        self.count_sent(transmit.size);
        Ok(())
    }

    /// Like [`send`](Self::send), for a caller that knows the direct path and its socket.
    pub(crate) fn send_used(
        &self,
        used: &UsedPath,
        udp: &UdpIo,
        transmit: &quinn_proto::Transmit,
        buffer: &[u8],
        now: Instant,
    ) -> io::Result<()> {
        let datagrams = to_datagrams(transmit, buffer);
        self.paths.send_used(used, udp, &datagrams, now)?;
        self.count_sent(transmit.size);
        Ok(())
    }

    fn count_sent(&self, bytes: usize) {
        let counters = &*self.counters;
        counters.sends.fetch_add(1, Ordering::Relaxed);
        counters
            .sent_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Like [`send`](Self::send), but drops the datagram if the socket is full.
    pub(crate) fn send_or_drop(&self, transmit: &quinn_proto::Transmit, buffer: &[u8]) {
        let _ = self.send(transmit, buffer);
    }

    /// Counts what socket `number` has received, and translates the source addresses for quinn.
    pub(crate) fn handle_received(
        &self,
        number: u32,
        bufs: &[IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) {
        self.count_received(meta.iter().map(|one| one.len).sum());
        if let Some(icmp) = self.paths.icmp() {
            icmp.note_answers(meta);
        }
        self.paths.cut().discard(meta);
        self.paths.demultiplex(number, bufs, meta);
    }

    pub(crate) fn count_received(&self, bytes: usize) {
        (self.counters.received_bytes).fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// Leaves out quinn's ECN mark. Some paths drop marked packets, and quinn never notices that.
fn to_datagrams<'a>(transmit: &quinn_proto::Transmit, buffer: &'a [u8]) -> Transmit<'a> {
    Transmit {
        destination: transmit.destination,
        ecn: None,
        contents: &buffer[..transmit.size],
        segment_size: transmit.segment_size,
        src_ip: transmit.src_ip,
    }
}

/// How many segments of this size one send call can carry. The kernel refuses a larger call, and
/// every datagram in it is lost.
fn segments_that_fit(segment: usize) -> usize {
    (MAX_SEND / segment.max(1)).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    #[cfg(target_os = "linux")]
    fn a_buffer_is_small_below_the_size_that_was_asked_for() {
        // Linux reports twice what it grants.
        assert_eq!(too_small(2 * BUFFER), None);
        for limit in [212_992, 2 << 20, 3 << 20, BUFFER - 1] {
            assert_eq!(too_small(2 * limit), Some(limit));
        }
    }

    #[test]
    fn a_refused_buffer_is_halved_until_the_system_accepts_it() {
        let granted = |limit| {
            let mut granted = None;
            request_buffer(|size| {
                if size > limit {
                    return Err(nix::errno::Errno::ENOBUFS.into());
                }
                assert_eq!(granted.replace(size), None);
                Ok(())
            });
            granted
        };
        assert_eq!(granted(8 << 20), Some(BUFFER));
        // FreeBSD keeps a ninth of its default limit for itself.
        assert_eq!(granted((2 << 20) / 9 * 8), Some(1 << 20));
        assert_eq!(granted(MIN_BUFFER), Some(MIN_BUFFER));
        assert_eq!(granted(MIN_BUFFER - 1), None);
    }

    #[test]
    fn a_large_datagram_leaves_room_for_few_segments() {
        assert_eq!(segments_that_fit(8900), 7);
        assert_eq!(segments_that_fit(1452), 45);
        assert_eq!(segments_that_fit(0), MAX_SEND);
        assert!(segments_that_fit(8900) * 8900 <= MAX_SEND);
    }

    #[test]
    fn a_port_that_an_ipv4_socket_holds_is_taken_for_both_versions() {
        for ip in [Ipv4Addr::UNSPECIFIED, Ipv4Addr::LOCALHOST] {
            let holder = bind(Some(ip.into()), &[0]).unwrap();
            let port = holder.address.port();
            assert!(check_ipv4_port(port).is_err());
            let error = bind(None, &[port]).err().unwrap();
            assert_eq!(error.cause.kind(), io::ErrorKind::AddrInUse);
        }
        assert!(check_ipv4_port(0).is_ok());
    }

    #[test]
    fn a_taken_port_is_skipped() {
        let first = bind(Some(Ipv4Addr::LOCALHOST.into()), &[0]).unwrap();
        let taken = first.address.port();
        let second = bind(Some(Ipv4Addr::LOCALHOST.into()), &[taken, 0]).unwrap();
        assert_ne!(second.address.port(), taken);
    }

    #[test]
    fn a_taken_port_alone_is_an_error_that_names_it() {
        let first = bind(Some(Ipv4Addr::LOCALHOST.into()), &[0]).unwrap();
        let Err(error) = bind(Some(Ipv4Addr::LOCALHOST.into()), &[first.address.port()]) else {
            panic!("bound twice");
        };
        assert_eq!(error.cause.kind(), io::ErrorKind::AddrInUse);
        assert!(error.to_string().contains(&first.address.to_string()));
        let second = bind(Some(Ipv4Addr::LOCALHOST.into()), &[0]).unwrap();
        let range = [first.address.port(), second.address.port()];
        let Err(error) = bind(Some(Ipv4Addr::LOCALHOST.into()), &range) else {
            panic!("bound twice");
        };
        assert!(
            error
                .to_string()
                .ends_with(&format!("nor port {}", range[0]))
        );
    }

    #[tokio::test]
    async fn a_datagram_from_port_zero_is_dropped() {
        let bound = bind(Some(Ipv4Addr::LOCALHOST.into()), &[0]).unwrap();
        let socket = EndpointSocket::new(bound, true, OwnSocketRule::Busy).unwrap();
        let mut received = [7; 1200];
        let mut lengths = |port| {
            let mut meta = [RecvMeta::default()];
            (meta[0].addr, meta[0].len, meta[0].stride) =
                ((Ipv4Addr::LOCALHOST, port).into(), 1200, 1200);
            socket
                .paths
                .demultiplex(0, &[IoSliceMut::new(&mut received)], &mut meta);
            meta[0].len
        };
        assert_eq!([lengths(1), lengths(0)], [1200, 0]);
    }

    #[test]
    fn the_largest_transmit_arrives_whole() {
        let localhost = || bind(Some(Ipv4Addr::LOCALHOST.into()), &[0]).unwrap();
        let receiver = localhost().socket;
        receiver.set_nonblocking(false).unwrap();
        receiver
            .set_read_timeout(Some(Duration::from_secs(5)))
            .unwrap();
        let socket = EndpointSocket::new(localhost(), true, OwnSocketRule::Busy).unwrap();
        for size in [1200u16, 1452, 8900] {
            let (count, size) = (socket.segments(size), usize::from(size));
            let contents: Vec<u8> = (0..count * size).map(|n| (n / size) as u8).collect();
            let transmit = quinn_proto::Transmit {
                destination: receiver.local_addr().unwrap(),
                ecn: None,
                size: contents.len(),
                segment_size: Some(size),
                src_ip: None,
            };
            socket.send(&transmit, &contents).unwrap();
            let mut datagram = [0; 9000];
            for sent in contents.chunks(size) {
                let len = receiver.recv(&mut datagram).unwrap();
                assert_eq!(&datagram[..len], sent);
            }
        }
    }
}
