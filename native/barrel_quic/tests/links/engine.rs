//! What the engine adds to QUIC: repeated closes, stateless resets, remembered datagram sizes, and
//! serving links from other threads.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use crate::common::{DEADLINE, Event, Node, PacketStream, Plan, Watched, is_probe, poll_until};
use crate::tunnels::{pair_at, proxy};
use barrel_quic::seam::{LinkEnd, StreamEnd};
use barrel_quic::stream::{Demand, Watch};
use parking_lot::Mutex;

/// A node that sends no keep-alive during a test.
fn quiet(name: &str) -> Plan {
    Plan {
        keep_alive: 2 * DEADLINE,
        idle_timeout: 4 * DEADLINE,
        icmp_hints: false,
        ..Plan::member(name)
    }
}

/// A NAT with two ports for each end of one link.
#[derive(Default)]
struct Router {
    port: AtomicUsize,
    acceptor_port: AtomicUsize,
    /// Datagrams of the initiator that are still to be dropped.
    to_drop: AtomicUsize,
    /// Datagrams above this size are dropped, unless it is 0.
    limit: AtomicUsize,
    initiator: Mutex<Option<SocketAddr>>,
}

impl Router {
    fn connect(a: &Node, b: &Node) -> (Arc<Self>, PacketStream, PacketStream) {
        let router = Arc::new(Self::default());
        let sockets = Arc::new([(); 4].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap()));
        for index in 0..4 {
            let (router, sockets, target) =
                (Arc::clone(&router), Arc::clone(&sockets), b.address());
            std::thread::spawn(move || router.forward(&sockets, index, target));
        }
        let (request, handle) = a.request(&b.name(), &[sockets[2].local_addr().unwrap()]);
        (
            router,
            a.opening(request, handle).wait().unwrap().0,
            b.accepted(),
        )
    }

    fn forward(&self, sockets: &[UdpSocket; 4], index: usize, target: SocketAddr) {
        let mut buffer = [0; 9000];
        while let Ok((len, from)) = sockets[index].recv_from(&mut buffer) {
            let datagram = &buffer[..len];
            if is_probe(datagram) || (1..len).contains(&self.limit.load(SeqCst)) {
                continue;
            }
            let front = 2 + self.acceptor_port.load(SeqCst);
            if index < 2 {
                sockets[front]
                    .send_to(datagram, self.initiator.lock().unwrap())
                    .unwrap();
            } else if index == front && self.to_drop.load(SeqCst) > 0 {
                self.to_drop.fetch_sub(1, SeqCst);
            } else if index == front {
                *self.initiator.lock() = Some(from);
                sockets[self.port.load(SeqCst)]
                    .send_to(datagram, target)
                    .unwrap();
            }
        }
    }
}

/// Sends enough from `node` to start its search.
fn reach_full_size(node: &Node, from: &PacketStream, to: &PacketStream) {
    from.send(&[0; 30_000]);
    to.recv().unwrap();
    poll_until("the search has ended", || {
        (node.endpoint.links()[0].mtu > 8800).then_some(())
    });
}

#[test]
fn a_connection_close_is_repeated_until_it_arrives() {
    let (a, b) = (quiet("a@127.0.0.1").start(), quiet("b@127.0.0.1").start());
    let (router, near, far) = Router::connect(&a, &b);
    near.close();
    let _ = (near.ended(), far.ended());
    router.to_drop.store(4, SeqCst);
    a.endpoint.shut_down(DEADLINE);
    assert_eq!(b.down(), LinkEnd::PeerShutdown);
}

#[test]
fn a_restarted_node_resets_every_packet_of_its_former_links() {
    let (a, b) = (quiet("a@127.0.0.1").start(), quiet("b@127.0.0.1").start());
    let (near, _far) = a.pair(&b);
    let address = b.address();
    let plan = Plan {
        port: address.port(),
        incarnation: 2,
        ..b.plan.clone()
    };
    drop(b.endpoint);
    // Its port receives one packet of the link.
    let socket = poll_until("the port is free", || UdpSocket::bind(address).ok());
    near.send(b"to the former process");
    let mut packet = [0; 200];
    let len = socket.recv(&mut packet).unwrap();
    drop(socket);
    let _restarted = plan.start();
    let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
    sender.set_read_timeout(Some(DEADLINE)).unwrap();
    for _ in 0..300 {
        sender.send_to(&packet[..len], address).unwrap();
        assert!(sender.recv(&mut [0; 200]).unwrap() < len);
    }
    assert_eq!(near.ended(), StreamEnd::Link(LinkEnd::Reset));
}

#[test]
fn a_new_port_of_a_router_keeps_the_datagram_size() {
    let b = Plan {
        ip: None,
        ..quiet("b@127.0.0.1")
    };
    let (a, b) = (quiet("a@127.0.0.1").start(), b.start());
    let (router, near, far) = Router::connect(&a, &b);
    reach_full_size(&b, &far, &near);
    let before = b.endpoint.links()[0].remote;
    // A new search could not succeed.
    router.limit.store(1300, SeqCst);
    router.port.store(1, SeqCst);
    near.send(b"from another port");
    far.recv().unwrap();
    let link = &b.endpoint.links()[0];
    assert_ne!(link.remote, before);
    assert!(link.mtu > 8800, "{}", link.mtu);
}

/// QUIC itself follows only the initiator.
#[test]
fn a_link_follows_an_acceptor_whose_router_gives_it_a_new_port() {
    let start = |name| {
        let plan = Plan {
            idle_timeout: DEADLINE / 2,
            ..Plan::member(name)
        };
        plan.start()
    };
    let (a, b) = (start("a@127.0.0.1"), start("b@127.0.0.1"));
    let (router, near, far) = Router::connect(&a, &b);
    router.acceptor_port.store(1, SeqCst);
    near.send(b"to the new port");
    assert!(far.recv().unwrap() == b"to the new port"[..]);
    far.send(b"from the new port");
    assert!(near.recv().unwrap() == b"from the new port"[..]);
}

/// A node that has already discovered the datagram size of loopback.
pub(crate) fn with_known_path(name: &str) -> Node {
    let a = Node::start(&format!("{name}@127.0.0.1"));
    let b = Node::start("first@127.0.0.1");
    let (near, far) = a.pair(&b);
    reach_full_size(&a, &near, &far);
    b.endpoint.shut_down(DEADLINE);
    a.wait_links(0);
    a
}

#[test]
fn a_link_over_a_known_path_sends_no_probes() {
    let (a, b) = (with_known_path("a"), Node::start("b@127.0.0.1"));
    let (near, far) = a.pair(&b);
    reach_full_size(&b, &far, &near);
    let link = &a.endpoint.links()[0];
    assert!(link.mtu > 8800 && link.sent_bytes < 20_000, "{link:?}");
}

#[test]
fn a_known_path_that_has_become_narrow_still_carries_everything() {
    let (a, b) = (with_known_path("a"), Node::start("b@127.0.0.1"));
    let (router, near, far) = Router::connect(&a, &b);
    router.limit.store(1400, SeqCst);
    for size in [5000, 500_000] {
        let packet = crate::common::noise(1, size);
        near.send(&packet);
        assert!(far.recv().unwrap() == packet);
    }
}

/// Each answer to a probe postpones quinn's own timeout, which is longer here than the probes' interval.
#[test]
fn a_path_that_becomes_narrow_delivers_everything_to_a_peer_that_keeps_probing() {
    let b = Plan {
        keep_alive: Duration::from_millis(100),
        ..quiet("b@127.0.0.1")
    };
    let (a, b) = (with_known_path("a"), b.start());
    let too_large = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&too_large);
    let is_first = AtomicBool::new(true);
    let path = proxy(b.address(), move |datagram, to_acceptor| {
        if is_first.swap(false, SeqCst) {
            // This delay of the path becomes the first round trip.
            std::thread::sleep(Duration::from_millis(800));
        }
        let fits = datagram.len() < 3000;
        count.fetch_add(usize::from(to_acceptor && !fits), SeqCst);
        fits
    });
    let (near, far) = pair_at(&a, &b, path);
    let packet = crate::common::noise(1, 1_000_000);
    near.send(&packet);
    assert!(far.recv().unwrap() == packet);
    // Without small answers, each probe would cost another large packet.
    assert!(too_large.load(SeqCst) < 60, "{too_large:?}");
}

/// Each end has a full window, so a packet with room for data is too large, even if it is a probe.
#[test]
fn a_path_that_becomes_narrow_under_bulk_in_both_directions_keeps_its_link() {
    let [a, b] = ["a@127.0.0.1", "b@127.0.0.1"].map(|name| {
        let plan = Plan {
            keep_alive: Duration::from_secs(1),
            idle_timeout: Duration::from_secs(5),
            ..quiet(name)
        };
        plan.start()
    });
    let (router, near, far) = Router::connect(&a, &b);
    reach_full_size(&a, &near, &far);
    reach_full_size(&b, &far, &near);
    let packet = crate::common::noise(1, 1_000_000);
    // The first round opens the congestion windows.
    for limit in [0, 1400] {
        router.limit.store(limit, SeqCst);
        near.send(&packet);
        far.send(&packet);
        assert!(far.recv().unwrap() == packet);
        assert!(near.recv().unwrap() == packet);
    }
}

fn watch(handle: &PacketStream, revoked: &Arc<Watched<bool>>) -> Watch {
    let (stream, mut demand) = (handle.channel().stream().unwrap(), Demand::default());
    stream.set_direct();
    let (watch, _descriptor) = poll_until("a watch", || {
        let revoked = Arc::clone(revoked);
        stream.request_watch(&mut demand, move || revoked.update(|flag| *flag = true))
    });
    watch
}

#[test]
fn the_io_thread_takes_the_socket_from_a_holder_that_does_not_read() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (near, far) = a.pair(&b);
    let revoked = Arc::new(Watched::new(false));
    let watch = watch(&far, &revoked);
    poll_until("the watch has ended, though it is renewed", || {
        near.send(b"unread");
        assert_eq!(far.recv().unwrap(), b"unread");
        (!watch.renew(true)).then_some(())
    });
    revoked.until("the holder is notified", |flag| flag.then_some(()));
}

/// quinn alone would acknowledge every second one. A busy machine spaces some rounds too widely.
#[test]
fn small_messages_in_one_direction_share_their_acknowledgements() {
    const MESSAGES: u64 = 12;
    let (a, b) = (quiet("a@127.0.0.1").start(), quiet("b@127.0.0.1").start());
    let (near, far) = a.pair(&b);
    let acknowledgements = || b.endpoint.links()[0].sent_packets;
    poll_until("a round with one acknowledgement for four messages", || {
        let before = acknowledgements();
        for _ in 0..MESSAGES {
            near.send(b"small");
            assert_eq!(far.recv().unwrap(), b"small");
        }
        (acknowledgements() - before <= MESSAGES / 4).then_some(())
    });
}

/// A busy machine delays some answers, which are then asked for again.
#[test]
fn an_idle_link_has_two_packets_in_each_interval() {
    const INTERVAL: Duration = Duration::from_millis(250);
    for factors in [[1, 1], [1, 3], [3, 1]] {
        let [a, b] = [0, 1].map(|index| {
            let plan = Plan {
                keep_alive: factors[index] * INTERVAL,
                ..quiet(["a@127.0.0.1", "b@127.0.0.1"][index])
            };
            plan.start()
        });
        let _handles = a.pair(&b);
        let sent = || a.endpoint.links()[0].sent_packets + b.endpoint.links()[0].sent_packets;
        poll_until("twelve packets take five intervals", || {
            let (began, before) = (Instant::now(), sent());
            poll_until("twelve packets", || (sent() >= before + 12).then_some(()));
            (began.elapsed() > 5 * INTERVAL).then_some(())
        });
    }
}

#[test]
fn a_link_with_small_messages_does_not_search_for_its_size() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (near, far) = a.pair(&b);
    let _echo = far.echo();
    for _ in 0..200 {
        near.send(&[1; 500]);
        near.recv().unwrap();
    }
    // A stalled machine can cause a single probe, as `engine/pending.rs` says. Each probe halves
    // the distance to 8900, which a search reaches.
    let sizes = [a, b].map(|node| node.endpoint.links()[0].mtu);
    assert!(sizes.iter().all(|size| *size <= 5050), "{sizes:?}");
}

/// The keep-alives of a link between two nodes with the default interval serve as the clock.
#[test]
fn a_node_sends_fewer_keep_alives_only_to_the_peers_that_ask_for_it() {
    let [server, usual] = ["server@127.0.0.1", "usual@127.0.0.1"].map(Node::start);
    let devices = ["a@127.0.0.1", "b@127.0.0.1"].map(|name| quiet(name).start());
    let _handles = [
        devices[0].pair(&server),
        server.pair(&devices[1]),
        server.pair(&usual),
    ];
    let sent = |node: &Node| node.endpoint.links()[0].sent_packets;
    let mut last_change = (devices.each_ref().map(sent), sent(&usual));
    poll_until("several keep-alives on the usual link alone", || {
        let now = (devices.each_ref().map(sent), sent(&usual));
        if now.0 != last_change.0 {
            last_change = now;
        }
        (now.1 >= last_change.1 + 4).then_some(())
    });
}

/// QUIC's own probes back off, and would number fewer than thirty within the deadline.
#[test]
fn a_node_whose_window_is_full_answers_the_probes_of_its_peer() {
    let b = Plan {
        keep_alive: Duration::from_millis(20),
        ..quiet("b@127.0.0.1")
    };
    let (a, b) = (quiet("a@127.0.0.1").start(), b.start());
    let (router, near, far) = Router::connect(&a, &b);
    router.to_drop.store(usize::MAX, SeqCst);
    let packet = crate::common::noise(1, 900_000);
    near.send(&packet);
    let sent = || a.endpoint.links()[0].sent_packets;
    for _ in 0..50 {
        let before = sent();
        poll_until("another answer", || (sent() > before).then_some(()));
    }
    router.to_drop.store(0, SeqCst);
    assert!(far.recv().unwrap() == packet);
}

/// Keep-alives are off, so nothing else would send a packet that was left in the queue.
#[test]
fn no_packet_is_forgotten_when_its_sender_finds_the_link_locked() {
    let (a, b) = (quiet("a@127.0.0.1").start(), quiet("b@127.0.0.1").start());
    let (near, far) = a.pair(&b);
    let _echo = far.echo();
    near.channel().stream().unwrap().set_direct();
    let (a, done) = (Arc::new(a), Arc::new(AtomicBool::new(false)));
    let (locker, stop) = (Arc::clone(&a), Arc::clone(&done));
    std::thread::spawn(move || {
        while !stop.load(SeqCst) {
            locker.endpoint.links();
        }
    });
    for number in 0..2000u32 {
        near.channel().enqueue(|outbox| {
            outbox.start(4);
            outbox.copy(&number.to_be_bytes());
        });
        near.channel().send_now();
        assert_eq!(near.recv().unwrap(), number.to_be_bytes());
    }
    done.store(true, SeqCst);
    a.endpoint.shut_down(Duration::ZERO);
}

/// Keep-alives are off, so an idle link would never send it.
#[test]
fn a_postponed_packet_leaves_though_its_sender_never_returns() {
    let (a, b) = (quiet("a@127.0.0.1").start(), quiet("b@127.0.0.1").start());
    let (near, far) = a.pair(&b);
    let stream = near.channel().stream().unwrap();
    stream.set_direct();
    let mut postponed = 0;
    poll_until("ten packets were postponed", || {
        near.channel().enqueue(|outbox| {
            outbox.start(4);
            outbox.copy(b"late");
        });
        if stream.send_later() {
            postponed += 1;
        } else {
            stream.send_now();
        }
        assert_eq!(far.recv().unwrap(), b"late");
        (postponed == 10).then_some(())
    });
}

#[test]
fn an_unused_link_is_closed_sooner_when_it_has_carried_gossip_only() {
    const GOSSIP: &[u8] = crate::common::TRANSIENT;
    let [a, b, c] = ["a", "b", "c"].map(|name| Node::start(&format!("{name}@127.0.0.1")));
    for (peer, tag) in [(&b, &b"other"[..]), (&b, GOSSIP), (&c, GOSSIP)] {
        let (mut request, handle) = a.request(&peer.name(), &[peer.address()]);
        request.tag = tag.to_vec();
        let (near, _) = a.opening(request, handle).wait().unwrap();
        let far = peer.accepted();
        near.close();
        far.ended();
        far.close();
        near.ended();
    }
    let first = a.wait_event("a link goes down", |event| match event {
        Event::Down(_, peer, _) => Some(peer.key),
        _ => None,
    });
    assert_eq!(first, c.key());
}
