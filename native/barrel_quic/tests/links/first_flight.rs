//! The post-quantum key share makes the first flight of each end two datagrams long.

use std::io::{self, Read};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use barrel_quic::identity::tls::SERVER_NAME;
use barrel_quic::link::gate::RETRY_AT;
use barrel_quic::seam::LinkPath;

use crate::common::{DEADLINE, Node, Plan, Raw};
use crate::engine::with_known_path;
use crate::tunnels::{
    await_path, block, exchange, pair_at, plan, proxy, start, tcp_address, through, with_tcp,
};

/// The form and type bits of a packet's first byte.
const INITIAL: u8 = 0xc;
const RETRY: u8 = 0xf;

/// The ciphertext of ML-KEM-768.
const KEY_SHARE: usize = 1088;

fn packet_type(datagram: &[u8]) -> u8 {
    datagram[0] >> 4
}

/// A node whose handshakes do not time out.
fn patient(name: &str) -> Node {
    let plan = Plan {
        handshake_timeout: Duration::from_secs(600),
        idle_timeout: Duration::from_secs(600),
        ..plan(name)
    };
    plan.start()
}

#[track_caller]
fn assert_post_quantum(node: &Node) {
    let links = node.endpoint.links();
    assert!(!links.is_empty());
    for link in links {
        assert_eq!(link.key_exchange, Some("x25519mlkem768"));
    }
}

fn socket() -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket
}

fn receive(socket: &UdpSocket) -> Vec<u8> {
    let mut buffer = [0; 9000];
    let len = socket.recv(&mut buffer).unwrap();
    buffer[..len].to_vec()
}

/// The first flight of a new connection, and a socket from which to send it.
struct Flight {
    datagrams: [Vec<u8>; 2],
    socket: UdpSocket,
    /// Keeps the port to which the real initiator still sends.
    _recorder: UdpSocket,
}

impl Flight {
    fn record(raw: &Raw) -> Self {
        let (recorder, _inside) = (socket(), raw.runtime.enter());
        let address = recorder.local_addr().unwrap();
        let _connecting = raw.endpoint.connect(address, SERVER_NAME).unwrap();
        let datagrams = [receive(&recorder), receive(&recorder)];
        assert!(datagrams.iter().all(|one| packet_type(one) == INITIAL));
        Self {
            datagrams,
            socket: socket(),
            _recorder: recorder,
        }
    }

    /// Sends one of the datagrams, and returns the next answer.
    fn send(&self, half: usize, to: &Node) -> Vec<u8> {
        self.socket
            .send_to(&self.datagrams[half], to.address())
            .unwrap();
        receive(&self.socket)
    }
}

/// Begins [`RETRY_AT`] handshakes, each with half of a flight. `node` then demands a Retry.
fn fill_gate(raw: &Raw, node: &Node) -> Vec<Flight> {
    let begin = |number| {
        let flight = Flight::record(raw);
        assert_eq!(packet_type(&flight.send(number % 2, node)), INITIAL);
        flight
    };
    (0..RETRY_AT).map(begin).collect()
}

/// Starts a path that loses the n-th datagram of a direction if bit n of its mask is set. The flag
/// shows that the acceptor has sent a Retry.
fn lossy_path(to: &Node, masks: [u8; 2]) -> (SocketAddr, Arc<AtomicBool>) {
    let counts = [AtomicUsize::new(0), AtomicUsize::new(0)];
    let has_retried = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&has_retried);
    let address = proxy(to.address(), move |datagram, to_acceptor| {
        flag.fetch_or(packet_type(datagram) == RETRY, SeqCst);
        let direction = usize::from(!to_acceptor);
        let number = counts[direction].fetch_add(1, SeqCst);
        number >= 8 || masks[direction] & (1 << number) == 0
    });
    (address, has_retried)
}

#[test]
fn a_link_opens_whichever_datagrams_of_the_first_flights_are_lost() {
    let b = patient("b");
    for lost in 0..16 {
        let a = patient(&format!("a{lost}"));
        let (path, _) = lossy_path(&b, [lost & 3, lost >> 2]);
        let _streams = pair_at(&a, &b, path);
        assert_post_quantum(&a);
    }
}

#[test]
fn a_link_opens_after_a_retry_whichever_datagram_is_lost() {
    let (b, raw) = (patient("b"), Raw::new());
    let _strangers = fill_gate(&raw, &b);
    for lost in [0, 1, 2, 4, 8, 16, 32, 64, 128] {
        let a = patient(&format!("a{lost}"));
        let (path, has_retried) = lossy_path(&b, [lost & 15, lost >> 4]);
        let _streams = pair_at(&a, &b, path);
        assert!(has_retried.load(SeqCst));
        assert_post_quantum(&a);
    }
}

#[test]
fn half_a_flight_counts_as_a_handshake_and_a_retry_is_smaller_than_either_half() {
    let (b, raw) = (patient("b"), Raw::new());
    let _strangers = fill_gate(&raw, &b);
    let flight = Flight::record(&raw);
    for half in [0, 1] {
        let answer = flight.send(half, &b);
        assert_eq!(packet_type(&answer), RETRY);
        assert!(answer.len() < flight.datagrams[half].len());
    }
}

#[test]
fn a_flight_is_answered_when_both_halves_have_arrived_in_either_order() {
    let (b, raw) = (patient("b"), Raw::new());
    for [first, second] in [[0, 1], [1, 0]] {
        let flight = Flight::record(&raw);
        assert!(flight.send(first, &b).len() < KEY_SHARE);
        assert!(flight.send(second, &b).len() > KEY_SHARE);
    }
}

/// The `handshake_timeout` on a slow line. An attempt has two fifths of this time.
const SLOW_TIMEOUT: Duration = Duration::from_secs(15);

/// How long that line delays the second half of the acceptor's flight.
const SLOW_DELAY: Duration = Duration::from_millis(6500);

fn on_slow_line(name: &str) -> Plan {
    Plan {
        handshake_timeout: SLOW_TIMEOUT,
        ..plan(name)
    }
}

/// Forwards one connection, and delays what `to` sends after its first large datagram.
fn slow_tcp_path(to: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || -> io::Result<u64> {
        let (near, far) = (listener.accept()?.0, TcpStream::connect(to)?);
        std::thread::scope(|scope| {
            scope.spawn(|| io::copy(&mut &near, &mut &far));
            io::copy(&mut (&far).take(1800), &mut &near)?;
            std::thread::sleep(SLOW_DELAY);
            io::copy(&mut &far, &mut &near)
        })
    });
    address
}

#[test]
fn a_handshake_that_the_peer_has_begun_may_take_longer_than_an_attempt() {
    let [a, b] = ["a", "b"].map(|name| on_slow_line(name).start());
    let large_answers = AtomicUsize::new(0);
    let path = proxy(b.address(), move |datagram, to_acceptor| {
        if !to_acceptor && datagram.len() > KEY_SHARE && large_answers.fetch_add(1, SeqCst) == 1 {
            std::thread::sleep(SLOW_DELAY);
        }
        true
    });
    exchange(&pair_at(&a, &b, path));
}

#[test]
fn a_handshake_in_a_tunnel_may_end_after_the_direct_attempt_has_failed() {
    let (cluster, [a, b]) = start([on_slow_line("a"), with_tcp(on_slow_line("b"))]);
    block(&a, &[&b]);
    let path = slow_tcp_path(tcp_address(&b));
    cluster.change(&b, |member| member.tcp_port = Some(path.port()));
    exchange(&a.pair(&b));
    await_path(&a, &b, &LinkPath::Tcp);
}

/// Both ends start with the size that the path had, so each first flight is one datagram that is too large.
#[test]
fn a_link_opens_on_a_known_path_that_has_become_narrow() {
    let (a, b) = (with_known_path("a"), with_known_path("b"));
    let path = proxy(b.address(), |datagram, _| datagram.len() <= 1200);
    exchange(&pair_at(&a, &b, path));
    assert_post_quantum(&a);
}

#[test]
fn links_over_tcp_and_through_a_relay_are_post_quantum() {
    let (_cluster, [a, b, entry]) = start([plan("a"), plan("b"), with_tcp(plan("entry"))]);
    block(&a, &[&b, &entry]);
    let _over_tcp = a.pair(&entry);
    await_path(&a, &entry, &LinkPath::Tcp);
    let _relayed = a.pair(&b);
    await_path(&a, &b, &through(&entry));
    [&a, &b, &entry].into_iter().for_each(assert_post_quantum);
}
