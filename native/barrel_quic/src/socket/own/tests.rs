use std::io::IoSliceMut;
use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};

use nix::poll::{PollFd, PollFlags, poll};
use quinn::udp::{RecvMeta, Transmit};

use super::*;
use crate::socket::paths::Paths;
use crate::socket::{EndpointSocket, bind};

const WAIT_MS: u16 = 60_000;
const WAIT: Duration = Duration::from_millis(WAIT_MS as u64);
const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

fn endpoint(ip: Option<IpAddr>, icmp_hints: bool) -> Arc<Paths> {
    let bound = bind(ip, &[0]).unwrap();
    let socket = EndpointSocket::new(bound, icmp_hints, OwnSocketRule::Busy).unwrap();
    Arc::clone(socket.paths())
}

struct Peer {
    socket: UdpSocket,
    used: Arc<UsedPath>,
    paths: Arc<Paths>,
}

impl Peer {
    fn new(paths: &Arc<Paths>, ip: IpAddr) -> Self {
        let socket = UdpSocket::bind((ip, 0)).unwrap();
        socket.set_read_timeout(Some(WAIT)).unwrap();
        let used = paths.used().acquire(Path {
            socket_id: MAIN,
            remote: socket.local_addr().unwrap(),
        });
        let paths = Arc::clone(paths);
        Self {
            socket,
            used,
            paths,
        }
    }

    fn open(&self, source: Option<IpAddr>, busy: Busy) -> Option<OwnSocket> {
        let used = Arc::downgrade(&self.used);
        let request = Request { used, source, busy };
        self.paths.own().handle_request(self.paths.main(), &request)
    }

    fn endpoint_address(&self) -> SocketAddr {
        SocketAddr::new(
            self.used.path.remote.ip(),
            self.paths.main().address().port(),
        )
    }

    fn send_to_endpoint(&self, contents: &[u8]) {
        self.socket
            .send_to(contents, self.endpoint_address())
            .unwrap();
    }

    fn send_from_endpoint(&self, src_ip: Option<IpAddr>, length: usize) {
        let transmit = Transmit {
            destination: self.used.path.remote,
            ecn: None,
            contents: &vec![7; length],
            segment_size: None,
            src_ip,
        };
        self.paths.send(self.used.path, &transmit).unwrap();
    }

    /// The address from which the peer gets a datagram of the endpoint.
    fn seen_source(&self, src_ip: Option<IpAddr>) -> SocketAddr {
        self.send_from_endpoint(src_ip, 30);
        self.socket.recv_from(&mut [0; 30]).unwrap().1
    }
}

fn await_event(udp: &UdpIo) {
    let mut socket = [PollFd::new(udp.descriptor(), PollFlags::POLLIN)];
    assert_eq!(poll(&mut socket, WAIT_MS), Ok(1));
}

/// The next datagram, and its local address.
fn receive(udp: &UdpIo) -> (Vec<u8>, Option<IpAddr>) {
    await_event(udp);
    let (mut buffer, mut meta) = ([0; 100], [RecvMeta::default()]);
    udp.receive(&mut [IoSliceMut::new(&mut buffer)], &mut meta, true)
        .unwrap();
    (buffer[..meta[0].len].to_vec(), meta[0].dst_ip)
}

#[test]
fn an_own_socket_gets_only_its_peer_and_loses_nothing_at_its_end() {
    let mut cases = vec![(None, LOCALHOST), (Some(LOCALHOST), LOCALHOST)];
    if UdpSocket::bind("[::1]:0").is_ok() {
        cases.push((None, Ipv6Addr::LOCALHOST.into()));
    }
    for (listen_ip, ip) in cases {
        let paths = endpoint(listen_ip, true);
        let [peer, other] = [(); 2].map(|()| Peer::new(&paths, ip));
        let own = peer.open(None, Busy::Bulk).unwrap();
        assert_eq!(peer.seen_source(None), peer.endpoint_address());
        peer.send_to_endpoint(b"queued");
        other.send_to_endpoint(b"other");
        let (contents, local_ip) = receive(paths.main());
        assert_eq!(contents, b"other");
        await_event(&own.udp);
        own.disconnect();
        for sender in [&peer, &other] {
            sender.send_to_endpoint(b"later");
            assert_eq!(receive(paths.main()).0, b"later");
        }
        assert_eq!(receive(&own.udp), (b"queued".to_vec(), local_ip));
    }
}

#[test]
fn own_sockets_admit_no_second_node_and_leave_the_port_exclusive() {
    for first in [None, Some(LOCALHOST)] {
        let paths = endpoint(first, true);
        let peer = Peer::new(&paths, LOCALHOST);
        let own = peer.open(None, Busy::Bulk).unwrap();
        for second in [None, Some(LOCALHOST)] {
            let error = bind(second, &[paths.main().address().port()])
                .err()
                .unwrap();
            assert_eq!(error.cause.kind(), io::ErrorKind::AddrInUse);
        }
        drop(own);
        let address = peer.endpoint_address();
        let sharing = new_socket(None, address, false).unwrap();
        sharing.set_reuse_port(true).unwrap();
        let error = sharing.bind(&address.into()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }
}

#[test]
fn each_link_of_a_path_keeps_its_source_address() {
    let dialled_at = IpAddr::from([127, 0, 0, 2]);
    for busy_source in [None, Some(dialled_at)] {
        let peer = Peer::new(&endpoint(None, true), LOCALHOST);
        let _own = peer.open(busy_source, Busy::Bulk).unwrap();
        assert_eq!(peer.seen_source(None).ip(), LOCALHOST);
        assert_eq!(peer.seen_source(Some(dialled_at)).ip(), dialled_at);
    }
}

#[test]
fn the_sockets_are_limited_and_small_messages_leave_some_to_bulk() {
    let paths = endpoint(Some(LOCALHOST), true);
    let peers: Vec<_> = (0..=MAX_SOCKETS)
        .map(|_| Peer::new(&paths, LOCALHOST))
        .collect();
    let open_all = |busy| Vec::from_iter(peers.iter().filter_map(|peer| peer.open(None, busy)));
    let small = open_all(Busy::SmallMessages);
    let mut bulk = open_all(Busy::Bulk);
    assert_eq!((small.len(), bulk.len()), (48, 16));
    let last = peers.last().unwrap();
    assert_eq!(last.seen_source(None), last.endpoint_address());
    for (peer, own) in peers.iter().zip(small.iter().chain(&bulk)) {
        peer.send_to_endpoint(b"own");
        assert_eq!(receive(&own.udp).0, b"own");
    }
    last.send_to_endpoint(b"shared");
    assert_eq!(receive(paths.main()).0, b"shared");
    bulk.pop();
    assert!(last.open(None, Busy::Bulk).is_some());
}

#[test]
fn the_main_socket_serves_where_the_system_refuses_an_own_one() {
    let peer = Peer::new(&endpoint(None, true), LOCALHOST);
    let vanished = IpAddr::from([192, 0, 2, 1]);
    assert!(peer.open(Some(vanished), Busy::Bulk).is_none());
    assert_eq!(peer.paths.own().count(), 0);
    assert_eq!(peer.seen_source(None), peer.endpoint_address());
}

#[test]
fn a_failed_send_releases_the_socket_and_is_repeated_on_the_main_one() {
    let peer = Peer::new(&endpoint(None, true), LOCALHOST);
    let mut own = peer.open(None, Busy::Bulk).unwrap();
    // A datagram that is too large is no failure of the socket.
    peer.send_from_endpoint(None, 70_000);
    assert_eq!(
        own.released.try_recv(),
        Err(oneshot::error::TryRecvError::Empty)
    );
    SockRef::from(&own.udp.descriptor())
        .shutdown(std::net::Shutdown::Write)
        .unwrap();
    assert_eq!(peer.seen_source(None), peer.endpoint_address());
    assert_eq!(
        own.released.try_recv(),
        Err(oneshot::error::TryRecvError::Closed)
    );
}

#[tokio::test]
async fn a_closed_port_is_reported_through_an_own_socket_and_does_not_fail_it() {
    for icmp_hints in [true, false] {
        let paths = endpoint(Some(LOCALHOST), icmp_hints);
        let peer = Peer::new(&paths, LOCALHOST);
        let own = peer.open(None, Busy::Bulk).unwrap();
        // A socket that is connected to itself is closed to other senders.
        peer.socket.connect(own.path.remote).unwrap();
        for _ in 0..2 {
            peer.send_from_endpoint(None, 30);
            await_event(&own.udp);
        }
        own.udp.take_reports();
        assert!(peer.used.own_socket(None).is_some());
        if let Some(icmp) = paths.icmp() {
            let report = timeout(WAIT, icmp.port_closed()).await.unwrap();
            assert_eq!(report.remote, own.path.remote);
        }
    }
}
