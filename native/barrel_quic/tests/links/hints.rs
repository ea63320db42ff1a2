//! ICMP *port unreachable* reports: links to dead peers end, and links to running peers do not.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::common::{Node, PacketStream, Plan, poll_until};
use barrel_quic::seam::{Code, LinkEnd, OpenError, StreamEnd};
use parking_lot::Mutex;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

/// Simulates a killed process: closes the socket without sending CONNECTION_CLOSE.
fn kill(node: Node) {
    drop(node.endpoint);
}

/// A node with a short keep-alive interval and the usual long idle timeout.
fn fast_keep_alive(name: &str) -> Node {
    Plan {
        keep_alive: Duration::from_millis(100),
        ..Plan::member(name)
    }
    .start()
}

fn assert_unanswered(handle: &PacketStream) {
    let end = LinkEnd::Local(Code::Unanswered);
    assert_eq!(handle.ended(), StreamEnd::Link(end));
}

#[test]
fn a_peer_that_dies_silently_is_noticed_by_its_closed_port() {
    let (a, b) = (fast_keep_alive("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (near, _far) = a.pair(&b);
    kill(b);
    // The idle timeout is 30 s.
    assert_unanswered(&near);
    assert_eq!(a.down(), LinkEnd::Local(Code::Unanswered));
    assert!(a.endpoint.links().is_empty());
}

#[test]
fn a_peer_that_dies_under_full_load_is_noticed_too() {
    let (a, b) = (fast_keep_alive("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (near, far) = a.pair(&b);
    let echo = far.echo();
    let block = crate::common::noise(1, 100_000);
    let queued =
        (0..100).take_while(|_| near.offer(&block) == barrel_quic::stream::channel::Sent::Ok);
    assert!(queued.count() > 0);
    kill(b);
    assert_unanswered(&near);
    assert!(echo.join().is_ok());
}

#[test]
fn a_peer_over_ipv6_and_one_over_a_dual_stack_socket_are_noticed() {
    let both = Plan {
        ip: None,
        keep_alive: Duration::from_millis(100),
        ..Plan::member("a@127.0.0.1")
    };
    let a = both.start();
    let v4 = Node::start("b@127.0.0.1");
    let (near, _far) = a.pair(&v4);
    kill(v4);
    assert_unanswered(&near);
    let plan = Plan {
        ip: Some(std::net::Ipv6Addr::LOCALHOST.into()),
        ..Plan::member("c@127.0.0.1")
    };
    let Ok(v6) = plan.try_start() else {
        return; // no IPv6 on this host
    };
    let (near, _far) = a.pair(&v6);
    kill(v6);
    assert_unanswered(&near);
}

#[test]
fn reports_about_a_dead_peer_cause_no_loss_on_other_links() {
    let a = fast_keep_alive("a@127.0.0.1");
    let (dying, living) = (Node::start("b@127.0.0.1"), Node::start("c@127.0.0.1"));
    let (to_dying, _gone) = a.pair(&dying);
    let (to_living, far) = a.pair(&living);
    let echo = far.echo();
    kill(dying);
    // Each datagram to the dead peer leaves a pending error on the socket.
    let block = crate::common::noise(2, 1000);
    while to_dying.is_open() {
        to_dying.offer(&block);
        to_living.send(&block);
        assert_eq!(to_living.recv().unwrap(), block);
    }
    assert_unanswered(&to_dying);
    a.down();
    let lost: Vec<u64> = a.endpoint.links().iter().map(|l| l.lost_packets).collect();
    assert_eq!(lost, [0]);
    to_living.close();
    assert!(echo.join().is_ok());
}

/// Dials a closed port once.
fn dial_in_vain(from: &Node, address: SocketAddr) {
    let (request, handle) = from.request(&crate::common::node("b@127.0.0.1"), &[address]);
    let error = from.opening(request, handle).wait().err();
    assert_eq!(error, Some(OpenError::ClosedPort(address)));
}

#[test]
fn a_port_that_stays_closed_shows_a_death_only_with_hints() {
    let a = Node::start("a@127.0.0.1");
    let without_hints = Plan {
        icmp_hints: false,
        ..Plan::member("c@127.0.0.1")
    }
    .start();
    let (_held, closed) = crate::common::closed_port();
    dial_in_vain(&without_hints, closed);
    let start = Instant::now();
    dial_in_vain(&a, closed);
    poll_until("the reports show a death", || {
        assert!(!without_hints.endpoint.check_closed_port(closed));
        a.endpoint.check_closed_port(closed).then_some(())
    });
    assert!(start.elapsed() >= Duration::from_millis(1200));
}

#[test]
fn a_node_answers_the_check_of_a_port() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (socket, address) = crate::common::closed_port();
    socket
        .set_read_timeout(Some(crate::common::DEADLINE))
        .unwrap();
    dial_in_vain(&a, address);
    socket.connect(a.address()).unwrap();
    assert!(!a.endpoint.check_closed_port(address));
    // Packets of the dial may come first. They have version 1.
    let mut packet = [0; 1200];
    while packet[1] == 0 {
        socket.recv(&mut packet).unwrap();
    }
    let asking = UdpSocket::bind("127.0.0.1:0").unwrap();
    asking
        .set_read_timeout(Some(crate::common::DEADLINE))
        .unwrap();
    asking.send_to(&packet, b.address()).unwrap();
    assert_eq!(asking.recv_from(&mut packet).unwrap().1, b.address());
}

/// Sends *port unreachable* as the host of `peer` would about a datagram from
/// `victim`. Needs the right to open raw sockets; `None` without it.
struct Forger(Socket);

impl Forger {
    fn new() -> Option<Self> {
        let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4)).ok()?;
        Some(Self(socket))
    }

    /// A forger that sends from another loopback address.
    fn at(address: [u8; 4]) -> Option<Self> {
        let forger = Self::new()?;
        let address = SocketAddr::from((address, 0));
        forger.0.bind(&SockAddr::from(address)).unwrap();
        Some(forger)
    }

    fn refuse(&self, victim: SocketAddr, peer: SocketAddr, quote: &[u8]) {
        let (SocketAddr::V4(from), SocketAddr::V4(to)) = (victim, peer) else {
            panic!("IPv4 only");
        };
        let mut ip = [0; 20];
        ip[0] = 0x45;
        ip[2..4].copy_from_slice(&(28 + quote.len() as u16).to_be_bytes());
        ip[8] = 64;
        ip[9] = 17;
        ip[12..16].copy_from_slice(&from.ip().octets());
        ip[16..20].copy_from_slice(&to.ip().octets());
        let mut udp = [0; 8];
        udp[0..2].copy_from_slice(&from.port().to_be_bytes());
        udp[2..4].copy_from_slice(&to.port().to_be_bytes());
        udp[4..6].copy_from_slice(&(8 + quote.len() as u16).to_be_bytes());
        let mut message = [&[3, 3, 0, 0, 0, 0, 0, 0], &ip[..], &udp[..], quote].concat();
        let sum = checksum(&message);
        message[2..4].copy_from_slice(&sum.to_be_bytes());
        let target = SockAddr::from(SocketAddr::V4(from));
        self.0.send_to(&message, &target).unwrap();
    }
}

/// The Internet checksum (RFC 1071).
fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes
        .chunks(2)
        .map(|pair| u32::from(u16::from_be_bytes([pair[0], *pair.get(1).unwrap_or(&0)])));
    let sum: u32 = words.sum();
    let sum = (sum & 0xffff) + (sum >> 16);
    !((sum & 0xffff) + (sum >> 16)) as u16
}

/// Keeps all processors busy until dropped.
struct Overload(Arc<AtomicBool>);

impl Overload {
    fn new(threads: usize) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        for _ in 0..threads {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || while !stop.load(Ordering::Relaxed) {});
        }
        Self(stop)
    }
}

impl Drop for Overload {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A proxy that sees all datagrams and drops 3% of them.
struct Eavesdropper {
    address: SocketAddr,
    /// The initiator's latest datagram.
    latest: Arc<Mutex<Vec<u8>>>,
    /// The time of the peer's last datagram, and the longest gap before it.
    activity: Arc<Mutex<(Instant, Duration)>>,
}

impl Eavesdropper {
    fn before(peer: SocketAddr) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let latest = Arc::new(Mutex::new(Vec::new()));
        let activity = Arc::new(Mutex::new((Instant::now(), Duration::ZERO)));
        let path = Self {
            address: socket.local_addr().unwrap(),
            latest: Arc::clone(&latest),
            activity: Arc::clone(&activity),
        };
        std::thread::spawn(move || {
            let (mut buffer, mut initiator) = ([0; 65_536], peer);
            for chance in crate::common::noise(u64::from(peer.port()), 1 << 20)
                .iter()
                .cycle()
            {
                // An ICMP error for an earlier datagram makes this call fail.
                let Ok((len, from)) = socket.recv_from(&mut buffer) else {
                    continue;
                };
                let datagram = &buffer[..len];
                if crate::common::is_probe(datagram) {
                    continue;
                }
                let to = if from == peer { initiator } else { peer };
                if from == peer {
                    let (last, longest) = &mut *activity.lock();
                    *longest = last.elapsed().max(*longest);
                    *last = Instant::now();
                } else {
                    initiator = from;
                    *latest.lock() = datagram.to_vec();
                }
                if *chance >= 8 {
                    let _ = socket.send_to(datagram, to);
                }
            }
        });
        path
    }

    /// Resets the measurement of the peer's silence.
    fn reset_silence(&self) {
        *self.activity.lock() = (Instant::now(), Duration::ZERO);
    }

    /// The longest silence of the peer.
    fn silence(&self) -> Duration {
        let (last, longest) = *self.activity.lock();
        last.elapsed().max(longest)
    }
}

fn doubts(node: &Node) -> Vec<u64> {
    let links = node.endpoint.links();
    links.iter().map(|link| link.doubts).collect()
}

#[test]
fn reports_that_quote_no_real_packet_are_ignored() {
    let Some(forger) = Forger::new() else {
        return; // not allowed to open raw sockets
    };
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (near, far) = a.pair(&b);
    let echo = far.echo();
    // The forger knows all unencrypted fields, and sends faster than the node reads.
    for quote in [&[][..], &[0x40; 24], &[0; 500]] {
        for n in 0..10_000 {
            forger.refuse(a.address(), b.address(), quote);
            if n % 100 == 0 {
                near.send(b"still there?");
                assert_eq!(near.recv().unwrap(), b"still there?");
            }
        }
    }
    assert_eq!(doubts(&a), [0]);
    near.close();
    assert!(echo.join().is_ok());
}

/// A router or firewall on the path can quote packets, but knows nothing about the peer's process.
#[test]
fn reports_from_a_host_other_than_the_peers_are_ignored() {
    let (Some(router), Some(host)) = (Forger::at([127, 0, 0, 9]), Forger::new()) else {
        return; // not allowed to open raw sockets
    };
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let path = Eavesdropper::before(b.address());
    let (request, handle) = a.request(&b.name(), &[path.address]);
    a.opening(request, handle.share()).wait().unwrap();
    let echo = b.accepted().echo();
    let refuse = |forger: &Forger| {
        let latest = path.latest.lock().clone();
        forger.refuse(a.address(), path.address, &latest[..latest.len().min(100)]);
    };
    for _ in 0..100 {
        refuse(&router);
        handle.send(b"still there?");
        assert_eq!(handle.recv().unwrap(), b"still there?");
    }
    assert_eq!(doubts(&a), [0]);
    poll_until("the peer was probed", || {
        refuse(&host);
        (doubts(&a) == [1]).then_some(())
    });
    handle.close();
    assert!(echo.join().is_ok());
}

/// An on-path attacker quotes real packets to report five peers as gone, repeatedly, under
/// twofold CPU overload and packet loss. A link may end only if the overload silenced its peer for
/// more than a second.
#[test]
fn reports_by_an_on_path_attacker_end_no_link_to_a_running_peer() {
    let Some(forger) = Forger::new() else {
        return; // not allowed to open raw sockets
    };
    let full = std::env::var("BARREL_P2P_PROVE").is_ok_and(|set| set == "full");
    let rounds = if full { 200 } else { 10 };
    let a = Node::start("a@127.0.0.1");
    let peers: Vec<Node> = (0..5)
        .map(|n| Node::start(&format!("b{n}@127.0.0.1")))
        .collect();
    let mut paths = Vec::new();
    for peer in &peers {
        let path = Eavesdropper::before(peer.address());
        let (request, handle) = a.request(&peer.name(), &[path.address]);
        a.opening(request, handle.share()).wait().unwrap();
        paths.push((path, handle, peer.accepted()));
    }
    let _overload = Overload::new(4);
    for round in 1..=rounds {
        paths.iter().for_each(|(path, ..)| path.reset_silence());
        poll_until("each peer was probed", || {
            for (path, ..) in &paths {
                let latest = path.latest.lock();
                forger.refuse(a.address(), path.address, &latest[..latest.len().min(100)]);
            }
            // Leave time for the liveness probes.
            std::thread::park_timeout(Duration::from_millis(10));
            paths.retain(|(path, near, _)| {
                let is_open = near.is_open();
                let silence = path.silence();
                assert!(
                    is_open || silence > Duration::from_secs(1),
                    "round {round}, after {silence:?}"
                );
                is_open
            });
            let probed = doubts(&a).iter().all(|&doubts| doubts >= round);
            probed.then_some(())
        });
    }
}
