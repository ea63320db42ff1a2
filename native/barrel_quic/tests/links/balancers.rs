//! Nodes that reach the cluster only through a TCP load balancer.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use barrel_quic::seam::{self, LinkPath, Protocol};
use parking_lot::Mutex;

use crate::common::cluster::Cluster;
use crate::common::{Node, Plan, SECRET, Watched, poll_until};
use crate::tunnels::{
    block, client_via, exchange, open_via, paths, plan, splice, start, tcp_address, through,
    with_tcp,
};

/// Passes each connection to the next backend.
struct Balancer {
    address: SocketAddr,
    backends: Mutex<VecDeque<SocketAddr>>,
    connections: Watched<Vec<TcpStream>>,
}

impl Balancer {
    fn start(backends: &[&Node]) -> Arc<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let balancer = Arc::new(Self {
            address: listener.local_addr().unwrap(),
            backends: Mutex::default(),
            connections: Watched::new(Vec::new()),
        });
        balancer.set(backends);
        let shared = Arc::clone(&balancer);
        std::thread::spawn(move || {
            for near in listener.incoming().map(Result::unwrap) {
                let mut backends = shared.backends.lock();
                splice(&near, backends[0]);
                backends.rotate_left(1);
                shared.connections.update(|all| all.push(near));
            }
        });
        balancer
    }

    fn set(&self, backends: &[&Node]) {
        *self.backends.lock() = backends.iter().map(|node| tcp_address(node)).collect();
    }

    fn reset(&self) {
        for connection in self.connections.update(std::mem::take) {
            // A spare connection has closed already.
            let _ = connection.shutdown(Shutdown::Both);
        }
    }

    fn enter(&self, device: &Node) {
        let (found, result) = mpsc::channel();
        let done = move |result| found.send(result).unwrap();
        device
            .endpoint
            .identify((Protocol::Tcp, self.address), SECRET, done);
        result.recv().unwrap().unwrap();
    }
}

/// A dial of a device can need two new links and a circuit. The default leaves three seconds for
/// them, which is too little for unoptimized code on a loaded machine.
fn plan_device(name: &str) -> Plan {
    Plan {
        handshake_timeout: Duration::from_secs(30),
        ..plan(name)
    }
}

/// Two backends and two devices. The TCP port in the records of the backends never answers.
fn start_network() -> (Arc<Cluster>, [Node; 4], TcpListener) {
    let (cluster, nodes) = start([
        with_tcp(plan("g1")),
        with_tcp(plan("g2")),
        plan_device("d1"),
        plan_device("d2"),
    ]);
    let firewall = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = firewall.local_addr().unwrap().port();
    for backend in &nodes[..2] {
        block(backend, &[&nodes[2], &nodes[3]]);
        cluster.change(backend, |member| member.tcp_port = Some(port));
    }
    for device in &nodes[2..] {
        block(device, &nodes.each_ref());
    }
    (cluster, nodes, firewall)
}

#[test]
fn a_device_dials_again_until_it_keeps_two_backends() {
    let (_cluster, [g1, g2, device, _], _firewall) = start_network();
    Balancer::start(&[&g1, &g1, &g1, &g2]).enter(&device);
    poll_until("two relays are kept", || {
        (device.endpoint.kept_relays().len() == 2).then_some(())
    });
    poll_until("each backend has one link", || {
        ([paths(&device, &g1), paths(&device, &g2)] == [[LinkPath::Tcp], [LinkPath::Tcp]])
            .then_some(())
    });
}

#[test]
fn devices_that_always_get_different_backends_reach_each_other_through_both() {
    let (cluster, [g1, g2, d1, d2], _firewall) = start_network();
    Balancer::start(&[&g1]).enter(&d1);
    Balancer::start(&[&g2]).enter(&d2);
    cluster.change(&d2, |member| member.relays = vec![g2.name()]);
    exchange(&d1.pair(&d2));
    assert_eq!(
        [paths(&d1, &d2), paths(&d2, &d1)],
        [[through(&g1)], [through(&g2)]]
    );
}

#[test]
fn a_stream_survives_the_stop_of_the_backend_that_relays_it_whichever_end_has_dialled() {
    for device_dials in [true, false] {
        let (_cluster, [g1, g2, device, _], _firewall) = start_network();
        let balancer = Balancer::start(&[&g1]);
        balancer.enter(&device);
        let streams = if device_dials {
            device.pair(&g2)
        } else {
            g2.pair(&device)
        };
        balancer.set(&[&g2]);
        g1.endpoint.shut_down(Duration::ZERO);
        exchange(&streams);
        assert!(
            paths(&device, &g2)
                .iter()
                .all(|path| *path == LinkPath::Tcp)
        );
    }
}

#[test]
fn streams_survive_resets_after_which_the_balancer_chooses_another_backend() {
    let (_cluster, [g1, g2, device, _], _firewall) = start_network();
    let balancer = Balancer::start(&[&g1]);
    balancer.enter(&device);
    let streams = [device.pair(&g1), g2.pair(&device)];
    for backend in [&g2, &g1, &g1, &g2] {
        balancer.set(&[backend]);
        balancer.reset();
        streams.iter().for_each(exchange);
    }
}

#[test]
fn an_address_that_several_members_announce_is_taken_for_a_balancer() {
    let (cluster, [g1, g2, device, _], _firewall) = start_network();
    let balancer = Balancer::start(&[&g1, &g1, &g2]);
    for backend in [&g1, &g2] {
        cluster.change(backend, |member| {
            member.tcp_port = Some(balancer.address.port())
        });
    }
    balancer.enter(&device);
    poll_until("two relays are kept", || {
        (device.endpoint.kept_relays().len() == 2).then_some(())
    });
    assert!(!g1.endpoint.handshakes().contains_key("refused"));
}

#[test]
fn a_device_dials_again_if_its_backend_does_not_relay() {
    let (cluster, [g1, g2, device, _], firewall) = start_network();
    let mut refusing = with_tcp(plan("refusing"));
    refusing.tunnels.relay = false;
    let refusing = cluster.start(refusing);
    cluster.change(&refusing, |member| {
        member.is_open_relay = false;
        member.tcp_port = Some(firewall.local_addr().unwrap().port());
    });
    cluster.change(&g2, |member| member.is_open_relay = false);
    block(&refusing, &[&device]);
    Balancer::start(&[&refusing, &g1]).enter(&device);
    exchange(&device.pair(&g2));
}

#[test]
fn a_client_dials_again_if_a_backend_hangs() {
    let (_cluster, [g1, ..], hanging) = start_network();
    let balancer = Balancer::start(&[&g1]);
    balancer
        .backends
        .lock()
        .push_front(hanging.local_addr().unwrap());
    let client = client_via(balancer.address);
    exchange(&(
        open_via(&client, g1.name().as_str()).unwrap(),
        g1.accepted(),
    ));
}

#[test]
fn a_balancer_that_stops_answering_is_reported() {
    let (_cluster, [g1, _, device, _], hanging) = start_network();
    let balancer = Balancer::start(&[&g1]);
    balancer.enter(&device);
    let _streams = device.pair(&g1);
    let has_state = |state| (device.endpoint.path_report().balancer == state).then_some(());
    poll_until("it is used", || has_state(seam::Balancer::Used));
    *balancer.backends.lock() = [hanging.local_addr().unwrap()].into();
    balancer.reset();
    poll_until("it is silent", || has_state(seam::Balancer::Silent));
}
