//! Links through relays and over TCP, and their moves between these and the direct path.

use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use barrel_base::{Rate, RateLimiter};
use barrel_quic::endpoint::CutPaths;
use barrel_quic::seam::{
    Candidate, Code, LinkEnd, LinkPath, MigrateError, OpenError, PathFailure, Protocol,
};
use parking_lot::Mutex;

use crate::common::cluster::Cluster;
use crate::common::tokens::{Issuer, token_trust};
use crate::common::{
    Event, Node, PacketStream, Plan, SECRET, TRANSIENT, Watched, closed_port, is_probe, noise,
    poll_until,
};

pub(crate) fn plan(name: &str) -> Plan {
    Plan {
        keep_alive: Duration::from_millis(200),
        // A move on a loaded machine can take longer than the default.
        idle_timeout: Duration::from_secs(30),
        ..Plan::member(&format!("{name}@127.0.0.1"))
    }
}

pub(crate) fn with_tcp(mut plan: Plan) -> Plan {
    plan.tunnels.tcp_port = Some(0);
    plan
}

pub(crate) fn tcp_address(node: &Node) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, node.endpoint.tcp_port().unwrap()).into()
}

pub(crate) fn start<const N: usize>(plans: [Plan; N]) -> (Arc<Cluster>, [Node; N]) {
    let cluster = Arc::new(Cluster::default());
    let nodes = plans.map(|plan| cluster.start(plan));
    (cluster, nodes)
}

/// Drops the UDP that a node sends to these nodes, or receives from them.
pub(crate) fn block(node: &Node, others: &[&Node]) {
    let addresses = others.iter().map(|other| other.address());
    node.endpoint.cut(CutPaths::Direct, addresses);
}

pub(crate) fn paths(node: &Node, to: &Node) -> Vec<LinkPath> {
    let links = node.endpoint.links().into_iter();
    let links = links.filter(|link| link.peer.key == to.key());
    links.map(|link| link.path).collect()
}

pub(crate) fn through(relay: &Node) -> LinkPath {
    LinkPath::Relay(Some(relay.name()))
}

#[track_caller]
pub(crate) fn await_path(one: &Node, other: &Node, path: &LinkPath) {
    poll_until(&format!("both ends use the path {path}"), || {
        let is_used = |paths: Vec<LinkPath>| paths.as_slice() == std::slice::from_ref(path);
        (is_used(paths(one, other)) && is_used(paths(other, one))).then_some(())
    });
}

/// Blocks the UDP of `from`, and opens a stream through a relay with a TCP port. The link to the relay
/// comes first, as in a join. A dial has only two seconds for a new hop and a circuit on it.
pub(crate) fn pair_through_tcp(
    from: &Node,
    relay: &Node,
    to: &Node,
) -> (PacketStream, PacketStream) {
    block(from, &[to, relay]);
    let _hop = from.pair(relay);
    from.pair(to)
}

/// Sends enough for large datagrams and their batches, in both directions.
#[track_caller]
pub(crate) fn exchange((near, far): &(PacketStream, PacketStream)) {
    for (from, to) in [(near, far), (far, near)] {
        let packet = noise(1, 300_000);
        from.send(&packet);
        assert!(to.recv() == Ok(packet));
    }
}

#[test]
fn a_dial_without_an_answer_is_relayed_and_moves_to_the_direct_path_when_that_opens() {
    let (_cluster, [a, b, relay]) = start(["a", "b", "relay"].map(plan));
    block(&a, &[&b]);
    let streams = a.pair(&b);
    exchange(&streams);
    await_path(&a, &b, &through(&relay));
    let stats = relay.endpoint.tunnel_stats();
    assert!(
        stats.circuits > 0 && stats.relayed_bytes > 600_000,
        "{stats:?}"
    );
    assert_eq!(b.endpoint.links().last().unwrap().peer.address, a.address());

    let (moved, result) = mpsc::channel();
    let done = move |result| moved.send(result).unwrap();
    a.endpoint
        .migrate(b.name(), None, Duration::from_secs(1), done);
    assert_eq!(result.recv().unwrap(), Err(MigrateError::Tunnelled));

    block(&a, &[]);
    await_path(&a, &b, &LinkPath::Direct);
    exchange(&streams);
    poll_until("the relay has forgotten the circuit", || {
        (relay.endpoint.tunnel_stats().circuits == 0).then_some(())
    });
}

#[test]
fn a_link_leaves_a_failed_path_and_a_dead_relay_and_loses_nothing() {
    let (_cluster, [a, b, one, other]) = start(["a", "b", "one", "other"].map(plan));
    let (near, far) = a.pair(&b);
    let (echo, count) = (far.echo(), Watched::new(Some(0)));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while let Some(number) = count.update(|count| {
                count.as_mut().map(|n| {
                    *n += 1;
                    *n
                })
            }) {
                let packet = noise(number, 20_000);
                near.send(&packet);
                assert!(near.recv() == Ok(packet));
            }
        });
        let await_traffic = || {
            let before = count.inspect(|count| *count);
            count.until("more packets", |count| {
                (*count > before.map(|n| n + 2)).then_some(())
            });
        };
        block(&b, &[&a]);
        let (first, second) = poll_until("a relay is used", || match &paths(&a, &b)[0] {
            path if *path == through(&one) => Some((&one, &other)),
            path => (*path == through(&other)).then_some((&other, &one)),
        });
        await_traffic();
        block(first, &[&a, &b]);
        await_path(&a, &b, &through(second));
        await_traffic();
        block(first, &[]);
        second.endpoint.shut_down(Duration::ZERO);
        await_path(&a, &b, &through(first));
        await_traffic();
        block(&b, &[]);
        await_path(&a, &b, &LinkPath::Direct);
        await_traffic();
        count.update(Option::take);
    });
    near.close();
    echo.join().unwrap();
}

#[test]
fn a_link_returns_to_its_only_relay_which_has_restarted_and_knows_no_member() {
    let (cluster, [a, b, relay]) = start([plan("a"), plan("b"), with_tcp(plan("relay"))]);
    let streams = pair_through_tcp(&a, &relay, &b);
    await_path(&a, &relay, &LinkPath::Tcp);
    let mut again = Plan {
        port: relay.address().port(),
        incarnation: 2,
        directory: None,
        ..relay.plan.clone()
    };
    again.tunnels.tcp_port = relay.endpoint.tcp_port();
    let (udp, tcp) = (relay.address(), tcp_address(&relay));
    cluster.change(&relay, |member| member.is_up = false);
    drop(relay.endpoint);
    poll_until("the ports are free", || {
        UdpSocket::bind(udp).and(TcpListener::bind(tcp)).ok()
    });
    let _restarted = again.start();
    exchange(&streams);
}

/// Starts a proxy to a node for one initiator. `passes` gets each datagram, and whether it goes to the node.
pub(crate) fn proxy(
    node: SocketAddr,
    passes: impl Fn(&[u8], bool) -> bool + Send + 'static,
) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    std::thread::spawn(move || {
        let (mut buffer, mut initiator) = ([0; 9000], node);
        while let Ok((len, from)) = socket.recv_from(&mut buffer) {
            let (datagram, is_for_node) = (&buffer[..len], from != node);
            if !is_probe(datagram) && passes(datagram, is_for_node) {
                initiator = if is_for_node { from } else { initiator };
                let to = if is_for_node { node } else { initiator };
                socket.send_to(datagram, to).unwrap();
            }
        }
    });
    address
}

#[test]
fn a_link_leaves_a_path_that_passes_only_small_packets_in_one_direction() {
    for narrow_to_acceptor in [true, false] {
        let (_cluster, [a, b, _relay]) = start(["a", "b", "relay"].map(plan));
        let is_narrow = Arc::new(AtomicBool::new(false));
        let narrow = Arc::clone(&is_narrow);
        let path = proxy(b.address(), move |datagram, to_acceptor| {
            datagram.len() < 1000 || to_acceptor != narrow_to_acceptor || !narrow.load(SeqCst)
        });
        block(&a, &[&b]);
        let (request, handle) = a.request(&b.name(), &[path]);
        let streams = (a.opening(request, handle).wait().unwrap().0, b.accepted());
        is_narrow.store(true, SeqCst);
        exchange(&streams);
    }
}

/// Links two nodes through a proxy.
pub(crate) fn pair_at(from: &Node, to: &Node, path: SocketAddr) -> (PacketStream, PacketStream) {
    let (request, handle) = from.request(&to.name(), &[path]);
    (
        from.opening(request, handle).wait().unwrap().0,
        to.accepted(),
    )
}

#[test]
fn a_hop_that_becomes_too_narrow_for_circuits_moves_to_tcp_whichever_end_has_dialled() {
    for relay_dials in [true, false] {
        let (_cluster, [a, b, relay]) = start([plan("a"), plan("b"), with_tcp(plan("relay"))]);
        block(&a, &[&b, &relay]);
        block(&relay, &[&a]);
        let is_narrow = Arc::new(AtomicBool::new(false));
        let narrow = Arc::clone(&is_narrow);
        let (from, to) = if relay_dials {
            (&relay, &a)
        } else {
            (&a, &relay)
        };
        let path = proxy(to.address(), move |datagram, _| {
            datagram.len() <= 1200 || !narrow.load(SeqCst)
        });
        let _hop = pair_at(from, to, path);
        let streams = a.pair(&b);
        is_narrow.store(true, SeqCst);
        exchange(&streams);
        await_path(&a, &relay, &LinkPath::Tcp);
    }
}

#[test]
fn a_narrow_hop_without_tcp_and_the_dial_that_fails_on_it_are_reported() {
    let (_cluster, [a, b, relay]) = start(["a", "b", "relay"].map(plan));
    block(&a, &[&b]);
    let path = proxy(relay.address(), |datagram, _| datagram.len() <= 1200);
    let _hop = pair_at(&a, &relay, path);
    assert!(a.open(&b).is_err());
    let report = poll_until("the hop is reported", || {
        Some(a.endpoint.path_report()).filter(|report| report.narrow == [relay.name()])
    });
    poll_until("its acceptor reports it too", || {
        (relay.endpoint.path_report().narrow == [a.name()]).then_some(())
    });
    let unreached = report.unreached.iter().find(|one| one.name == b.name());
    let (tried, failures): (Vec<_>, Vec<_>) = unreached.unwrap().failures.iter().cloned().unzip();
    assert_eq!(
        tried,
        [
            Candidate::Direct(b.address()),
            Candidate::Relay(relay.name())
        ]
    );
    assert_eq!(failures[0], PathFailure::NoAnswer);
}

#[test]
fn a_link_leaves_a_path_that_loses_the_data_of_either_end() {
    for (to_acceptor, listener) in [(true, "b"), (false, "b"), (true, "a")] {
        let plans = ["a", "b"].map(|name| {
            if name == listener {
                with_tcp(plan(name))
            } else {
                plan(name)
            }
        });
        let (_cluster, [a, b]) = start(plans);
        block(&a, &[&b]);
        let (began, limiter) = (Instant::now(), Mutex::new(RateLimiter::default()));
        let path = proxy(b.address(), move |datagram, is_for_acceptor| {
            let rate = Rate::per_second(16_000, 32_000);
            is_for_acceptor != to_acceptor
                || datagram.len() <= 1452
                    && limiter
                        .lock()
                        .take_or_owe(began.elapsed(), rate, datagram.len())
        });
        let (near, far) = pair_at(&a, &b, path);
        let (from, to) = if to_acceptor {
            (near, far)
        } else {
            (far, near)
        };
        let packet = noise(3, 2_000_000);
        from.send(&packet);
        assert!(to.recv() == Ok(packet));
        await_path(&a, &b, &LinkPath::Tcp);
    }
}

/// A path to a node that loses every third challenge. Returns its address, and counts the challenges.
fn lossy_path(node: SocketAddr) -> (SocketAddr, Arc<Watched<usize>>) {
    let challenges = Arc::new(Watched::new(0_usize));
    let counted = Arc::clone(&challenges);
    let address = proxy(node, move |datagram, is_for_node| {
        let is_lost = |count: &mut usize| {
            *count += 1;
            count.is_multiple_of(3)
        };
        !(is_for_node && datagram[0] == 0 && counted.update(is_lost))
    });
    (address, challenges)
}

#[test]
fn a_link_prefers_a_relay_to_a_lossy_direct_path_until_the_relay_fails() {
    let (cluster, [a, b, relay]) = start(["a", "b", "relay"].map(plan));
    block(&a, &[&b]);
    let streams = a.pair(&b);
    let (lossy, challenges) = lossy_path(b.address());
    cluster.change(&b, |member| member.addresses = vec![lossy]);
    // A link that had moved would send no further ones.
    challenges.until("a second trial", |count| (*count > 11).then_some(()));
    block(&relay, &[&a, &b]);
    await_path(&a, &b, &LinkPath::Direct);
    exchange(&streams);
}

#[test]
fn a_peer_that_stops_behind_a_relay_is_noticed_by_its_close() {
    let (_cluster, [a, b, _relay]) = start(["a", "b", "relay"].map(plan));
    block(&a, &[&b]);
    exchange(&a.pair(&b));
    b.endpoint.shut_down(Duration::from_secs(5));
    let end = a.wait_event("the relayed link ends", |event| match event {
        Event::Down(_, peer, end) if peer.key == b.key() => Some(end.clone()),
        _ => None,
    });
    assert_eq!(end, LinkEnd::PeerShutdown);
}

#[test]
fn no_relay_is_used_if_it_refuses_or_the_member_is_down_or_cut_off_or_only_gossip_asks() {
    let short = |name| Plan {
        handshake_timeout: Duration::from_millis(2500),
        ..plan(name)
    };
    let refusing = |mut plan: Plan| {
        plan.tunnels.relay = false;
        plan
    };
    std::thread::scope(|scope| {
        for case in ["refuses", "down", "cut off", "gossip"] {
            scope.spawn(move || {
                let relay = if case == "refuses" {
                    refusing(plan("relay"))
                } else {
                    plan("relay")
                };
                let (cluster, [a, b, relay]) = start([short("a"), plan("b"), relay]);
                block(&a, &[&b]);
                let (mut request, handle) = a.request(&b.name(), &[b.address()]);
                match case {
                    "down" => cluster.change(&b, |member| member.is_up = false),
                    "cut off" => b.endpoint.cut(CutPaths::All, [a.address()]),
                    "gossip" => request.tag = TRANSIENT.to_vec(),
                    _ => {}
                }
                let error = a.opening(request, handle).wait().err();
                assert_eq!(
                    error,
                    Some(OpenError::Unreachable(vec![b.address()])),
                    "{case}"
                );
                assert_eq!(relay.endpoint.tunnel_stats().relayed_bytes, 0, "{case}");
            });
        }
    });
}

#[test]
fn a_failed_dial_of_gossip_finds_the_relay_for_later_dials_to_other_members() {
    let short = Plan {
        handshake_timeout: Duration::from_secs(6),
        ..plan("a")
    };
    let (_cluster, [a, b, c, relay]) = start([short, plan("b"), plan("c"), plan("relay")]);
    block(&a, &[&b, &c]);
    let gossip_with = |peer: &Node| {
        let (mut request, handle) = a.request(&peer.name(), &[peer.address()]);
        request.tag = TRANSIENT.to_vec();
        a.opening(request, handle).wait()
    };
    assert!(gossip_with(&b).is_err());
    await_path(&a, &b, &through(&relay));
    let _stream = gossip_with(&c).unwrap();
    await_path(&a, &c, &through(&relay));
}

#[test]
fn gossip_uses_the_relays_in_a_record_and_a_cut_ends_the_relayed_link() {
    let impatient = Plan {
        idle_timeout: Duration::from_secs(3),
        ..plan("a")
    };
    let (cluster, [a, b, relay]) = start([impatient, plan("b"), plan("relay")]);
    cluster.change(&b, |member| member.relays = vec![relay.name()]);
    block(&a, &[&b]);
    let (mut request, handle) = a.request(&b.name(), &[b.address()]);
    request.tag = TRANSIENT.to_vec();
    let _streams = (a.opening(request, handle).wait().unwrap(), b.accepted());
    let lasting = a.open(&b).unwrap();
    await_path(&a, &b, &through(&relay));
    a.endpoint.cut(CutPaths::All, [b.address()]);
    assert_eq!(
        lasting.ended(),
        barrel_quic::seam::StreamEnd::Link(LinkEnd::Timeout)
    );
}

#[test]
fn a_node_without_udp_dials_tcp_keeps_that_relay_and_reaches_others_through_it() {
    let (_cluster, [a, b, entry]) = start([plan("a"), plan("b"), with_tcp(plan("entry"))]);
    block(&a, &[&b, &entry]);
    let streams = a.pair(&entry);
    exchange(&streams);
    await_path(&a, &entry, &LinkPath::Tcp);
    poll_until("the relay is kept", || {
        (a.endpoint.kept_relays() == [(entry.name(), entry.key())]).then_some(())
    });
    exchange(&b.pair(&a));
    await_path(&a, &b, &through(&entry));
    block(&a, &[]);
    await_path(&a, &entry, &LinkPath::Direct);
    exchange(&streams);
    assert_eq!(entry.endpoint.tunnel_stats().tcp_refused, 0);
}

/// Forwards one TCP connection.
pub(crate) fn splice(near: &TcpStream, to: SocketAddr) {
    let far = TcpStream::connect(to).unwrap();
    for (from, to) in [(near, &far), (&far, near)] {
        let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
        std::thread::spawn(move || {
            let _ = std::io::copy(&mut from, &mut to);
            to.shutdown(Shutdown::Both)
        });
    }
}

/// Forwards TCP connections, as `ssh -L` does. Returns its address and the connections so far.
fn forward(to: SocketAddr) -> (SocketAddr, mpsc::Receiver<TcpStream>) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let (address, (report, accepted)) = (listener.local_addr().unwrap(), mpsc::channel());
    std::thread::spawn(move || {
        for near in listener.incoming().map(Result::unwrap) {
            splice(&near, to);
            let _ = report.send(near);
        }
    });
    (address, accepted)
}

pub(crate) fn client_via(address: SocketAddr) -> Node {
    let mut plan = Plan::client("laptop");
    plan.tunnels.via = Some(("localhost".into(), address.port()));
    plan.start()
}

pub(crate) fn open_via(client: &Node, to: &str) -> Result<PacketStream, OpenError> {
    let (request, handle) = client.request(&crate::common::node(to), &[]);
    Ok(client.opening(request, handle).wait()?.0)
}

#[test]
fn a_client_reaches_every_member_through_a_forwarded_port_and_survives_a_broken_connection() {
    let (_cluster, [entry, b]) = start([with_tcp(plan("entry")), plan("b")]);
    let (address, connections) = forward(tcp_address(&entry));
    let client = client_via(address);
    let streams = [&b, &entry].map(|to| {
        (
            open_via(&client, to.name().as_str()).unwrap(),
            to.accepted(),
        )
    });
    streams.iter().for_each(exchange);
    assert_eq!(
        [paths(&client, &entry), paths(&client, &b)],
        [[LinkPath::Tcp], [through(&entry)]]
    );
    connections
        .recv()
        .unwrap()
        .shutdown(Shutdown::Both)
        .unwrap();
    streams.iter().for_each(exchange);
    let Err(OpenError::Tcp(cause)) = open_via(&client, "absent@127.0.0.1") else {
        panic!("not an error of TCP");
    };
    assert!(
        cause.ends_with("does not relay to absent@127.0.0.1"),
        "{cause}"
    );
}

#[test]
fn a_contact_is_identified_over_tcp_and_dialled_there_again() {
    let (entry, a) = (with_tcp(plan("entry")).start(), plan("a").start());
    let (address, _connections) = forward(tcp_address(&entry));
    let identify = |address| {
        let (found, result) = mpsc::channel();
        let done = move |result| found.send(result).unwrap();
        a.endpoint.identify((Protocol::Tcp, address), SECRET, done);
        result.recv().unwrap()
    };
    let (_reserved, closed) = closed_port();
    assert!(matches!(identify(closed), Err(OpenError::Tcp(_))));
    assert_eq!(identify(address).as_ref(), Ok(&entry.plan.name));
    a.endpoint.close_excluded(entry.name().as_str());
    a.wait_links(0);
    block(&a, &[&entry]);
    exchange(&a.pair(&entry));
    await_path(&a, &entry, &LinkPath::Tcp);
}

#[test]
fn a_node_recognizes_itself_behind_a_forwarded_port() {
    let entry = with_tcp(plan("entry")).start();
    let (address, _connections) = forward(tcp_address(&entry));
    let (found, result) = mpsc::channel();
    let done = move |result| found.send(result).unwrap();
    (entry.endpoint).identify((Protocol::Tcp, address), SECRET, done);
    assert_eq!(result.recv().unwrap(), Err(OpenError::OwnAddress(address)));
}

#[test]
fn a_taken_tcp_port_is_an_error_that_names_it() {
    let first = with_tcp(plan("first")).start();
    let mut second = plan("second");
    second.tunnels.tcp_port = first.endpoint.tcp_port();
    let error = second.try_start().err().unwrap().to_string();
    assert!(
        error.contains(&format!("TCP port {}", tcp_address(&first).port())),
        "{error}"
    );
}

#[test]
fn a_relay_drops_what_exceeds_its_rate_and_the_link_delivers_everything() {
    let mut limited = plan("relay");
    limited.tunnels.relay_rate = Some(100_000);
    let (_cluster, [a, b, relay]) = start([plan("a"), plan("b"), limited]);
    block(&a, &[&b]);
    let ((near, far), packet) = (a.pair(&b), noise(2, 200_000));
    near.send(&packet);
    assert!(far.recv() == Ok(packet));
    assert!(relay.endpoint.tunnel_stats().relay_drops > 0);
}

/// The relay has no token, so both clusters link to it.
#[test]
fn nodes_with_different_cluster_names_refuse_each_other_through_a_relay() {
    let issuer = Issuer::new();
    let named = |name: &str| {
        let token = issuer.token_with(|request| request.cluster = Some(name.into()));
        let mut plan = plan(name);
        plan.tokens = Some(token_trust(&plan.name, &token, true));
        plan
    };
    let (_cluster, [a, b, _relay]) = start([named("a"), named("b"), plan("relay")]);
    block(&a, &[&b]);
    assert_eq!(
        a.open(&b).err(),
        Some(OpenError::RefusedByPeer(Code::OtherCluster))
    );
}
