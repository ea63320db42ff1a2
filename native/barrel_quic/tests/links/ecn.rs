//! Paths that drop datagrams with an ECN mark.

use std::io::IoSliceMut;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use barrel_quic::endpoint::OwnSocketRule;
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};

use crate::common::{Node, Plan, Raw, is_probe, poll_until};
use crate::tunnels::{exchange, pair_at};

/// A proxy that forwards ECN marks, and counts the datagrams that have one.
fn marks_counter(node: SocketAddr) -> (SocketAddr, Arc<AtomicUsize>) {
    let socket = UdpSocket::bind((node.ip(), 0)).unwrap();
    let state = UdpSocketState::new((&socket).into()).unwrap();
    socket.set_nonblocking(false).unwrap();
    let address = socket.local_addr().unwrap();
    let marks = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&marks);
    std::thread::spawn(move || {
        let mut buffer = vec![0; usize::from(u16::MAX)];
        let mut metas = [RecvMeta::default()];
        let mut initiator = node;
        loop {
            let buffers = &mut [IoSliceMut::new(&mut buffer)];
            state.recv((&socket).into(), buffers, &mut metas).unwrap();
            let [meta] = metas;
            let received = &buffer[..meta.len];
            if is_probe(received) {
                continue;
            }
            counted.fetch_add(usize::from(meta.ecn.is_some()), SeqCst);
            let destination = if meta.addr == node {
                initiator
            } else {
                initiator = meta.addr;
                node
            };
            for contents in received.chunks(meta.stride) {
                let transmit = Transmit {
                    destination,
                    ecn: meta.ecn,
                    contents,
                    segment_size: None,
                    src_ip: None,
                };
                state.send((&socket).into(), &transmit).unwrap();
            }
        }
    });
    (address, marks)
}

#[test]
fn no_datagram_of_a_node_has_a_mark() {
    let versions: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let available = versions
        .into_iter()
        .filter(|ip| UdpSocket::bind((*ip, 0)).is_ok());
    for ip in available {
        for own_sockets in [OwnSocketRule::Never, OwnSocketRule::Always] {
            let [a, b] = ["a@127.0.0.1", "b@127.0.0.1"].map(|name| {
                let plan = Plan {
                    ip: Some(ip),
                    own_sockets,
                    ..Plan::member(name)
                };
                plan.start()
            });
            let (path, marks) = marks_counter(b.address());
            exchange(&pair_at(&a, &b, path));
            assert_eq!(marks.load(SeqCst), 0, "{ip}, {own_sockets:?}");
        }
    }
}

/// Plain quinn marks its packets until an acknowledgement fails to count the marks.
#[test]
fn a_peer_stops_its_marks_after_the_handshake() {
    let (node, raw) = (Node::start("a@127.0.0.1"), Raw::new());
    let (path, marks) = marks_counter(node.address());
    let conn = raw.connect(path).unwrap();
    // This frame shows that all earlier datagrams have passed the proxy.
    poll_until("the end of the handshake", || {
        (conn.stats().frame_rx.handshake_done > 0).then_some(())
    });
    let in_handshake = marks.load(SeqCst);
    assert!(in_handshake > 0);
    conn.close(0u8.into(), &[]);
    raw.runtime.block_on(raw.endpoint.wait_idle());
    assert_eq!(marks.load(SeqCst), in_handshake);
}
