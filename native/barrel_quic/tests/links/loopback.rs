//! Opening streams, transferring data and closing, between endpoints on loopback.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crate::common::{Node, Plan, REFUSED_TAG, checksum, node, noise, poll_until};
use barrel_quic::seam::{Code, LinkEnd, OpenError, StreamEnd};
use barrel_quic::stream::channel::{Limits, Sent};
use barrel_quic::stream::pipe::FIRST_WINDOW;

#[test]
fn a_stream_carries_packets_both_ways() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (near, far) = a.pair(&b);
    near.send(b"there");
    assert_eq!(far.recv().unwrap(), b"there");
    far.send(b"and back");
    assert_eq!(near.recv().unwrap(), b"and back");
    near.channel().tick();
    assert_eq!(far.recv().unwrap(), b"");
    let ((_, to), (_, from)) = (a.up(), b.up());
    assert_eq!(
        (to.name.member(), to.key, to.dialled),
        (Some(&b.name()), b.key(), true)
    );
    assert_eq!(
        (from.name.member(), from.key, from.dialled),
        (Some(&a.name()), a.key(), false)
    );
    assert_eq!(to.address, b.address());
    assert_eq!(from.address, a.address());
}

#[test]
fn a_second_stream_uses_the_link_that_is_there_in_either_direction() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (_one, _) = a.pair(&b);
    let (_two, _) = a.pair(&b);
    let (_three, _) = b.pair(&a);
    assert_eq!((a.endpoint.links().len(), b.endpoint.links().len()), (1, 1));
    assert_eq!(a.endpoint.links()[0].streams, 3);
    assert_eq!(b.endpoint.links()[0].peer.name.member(), Some(&a.name()));
}

#[test]
fn an_unknown_tag_is_refused_and_the_link_stays() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (mut request, handle) = a.request(&b.name(), &[b.address()]);
    request.tag = REFUSED_TAG.to_vec();
    assert_eq!(
        a.opening(request, handle).wait().err(),
        Some(OpenError::NoAcceptor)
    );
    let (near, far) = a.pair(&b);
    near.send(b"still here");
    assert_eq!(far.recv().unwrap(), b"still here");
    assert_eq!(a.endpoint.links().len(), 1);
}

#[test]
fn without_an_address_or_a_secret_nothing_is_dialled() {
    let a = Node::start("a@127.0.0.1");
    let (request, handle) = a.request(&node("b@127.0.0.1"), &[]);
    assert_eq!(
        a.opening(request, handle).wait().err(),
        Some(OpenError::NoAddress)
    );
    let (mut request, handle) = a.request(&node("b@127.0.0.1"), &[a.address()]);
    request.secret.clear();
    assert_eq!(
        a.opening(request, handle).wait().err(),
        Some(OpenError::NoSecret)
    );
}

/// If the request names a key, a peer with another key is refused, both on a new dial and on an
/// existing link. The refused key is not pinned.
#[test]
fn a_peer_with_an_unexpected_key_is_refused() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let with_key = |key| {
        let (mut request, handle) = a.request(&b.name(), &[b.address()]);
        request.key = Some(key);
        a.opening(request, handle).wait().map(|_| ())
    };
    let refused = Err(OpenError::RefusedHere(Code::ChangedKey));
    assert_eq!(with_key(a.key()), refused);
    assert_eq!(a.plan.trust.lookup(&b.name()).unwrap(), None);
    assert_eq!(with_key(b.key()), Ok(()));
    assert_eq!(with_key(a.key()), refused, "though there is a link");
    poll_until("one link stays", || {
        (a.endpoint.links().len() == 1).then_some(())
    });
    assert_eq!(with_key(b.key()), Ok(()), "over it");
}

/// The acceptor has a link before the initiator checks its key, and passes it to waiting requests.
#[test]
fn a_dial_for_a_former_key_does_not_refuse_a_request_of_its_successor() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let (request, handle) = b.request(&a.name(), &[silent.local_addr().unwrap()]);
    let waiting = b.opening(request, handle);
    silent.recv(&mut [0; 1500]).unwrap();
    let dial_with = |key| {
        let (mut request, handle) = a.request(&b.name(), &[b.address()]);
        request.key = Some(key);
        a.opening(request, handle).wait().map(|_| ())
    };
    let refused = Err(OpenError::RefusedHere(Code::ChangedKey));
    assert_eq!(dial_with(a.key()), refused);
    assert_eq!(dial_with(b.key()), Ok(()));
    assert_eq!(waiting.wait().map(|_| ()), Ok(()));
}

#[test]
fn sixty_four_mebibytes_come_back_unchanged() {
    const TOTAL: usize = 64 << 20;
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (near, far) = a.pair(&b);
    let echo = far.echo();
    // Mixed sizes: ticks, small packets, fragment-sized packets and much larger ones.
    let sizes = [0, 1, 3, 100, 4095, 4096, 65_536, 1_000_000, 7];
    let pattern = noise(7, 1_000_000);
    let near = Arc::new(near);
    let sender = {
        let (near, pattern) = (Arc::clone(&near), pattern);
        std::thread::spawn(move || {
            let (mut sent, mut sum) = (0, 0);
            for size in sizes.iter().cycle() {
                if sent >= TOTAL {
                    break;
                }
                let packet = &pattern[pattern.len() - size..];
                sum = checksum(sum, &(*size as u32).to_be_bytes());
                sum = checksum(sum, packet);
                near.send(packet);
                sent += size;
            }
            (sent, sum)
        })
    };
    let (mut received, mut sum) = (0, 0);
    while received < TOTAL {
        let packet = near.recv().unwrap();
        received += packet.len();
        sum = checksum(sum, &(packet.len() as u32).to_be_bytes());
        sum = checksum(sum, &packet);
    }
    assert_eq!(sender.join().unwrap(), (received, sum));
    near.close();
    assert_eq!(near.ended(), StreamEnd::Local);
    assert_eq!(echo.join().unwrap(), StreamEnd::Finished);
}

#[test]
fn the_datagram_size_reaches_its_upper_bound_on_loopback() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (near, far) = a.pair(&b);
    let _echo = far.echo();
    // Probes travel beside the data, one per round trip. 200 round trips are
    // many times what the search needs.
    let mtu = || a.endpoint.links()[0].mtu;
    for _ in 0..200 {
        if mtu() == 8900 {
            break;
        }
        near.send(&[1; 3000]);
        near.recv().unwrap();
    }
    assert_eq!(mtu(), 8900);
}

#[test]
fn a_stalled_reader_stops_the_sender_and_bounds_every_queue() {
    let plan = |name| Plan {
        limits: Limits::new(256 << 10, 256 << 10),
        receive_window: 256 << 10,
        ..Plan::member(name)
    };
    let (a, b) = (plan("a@127.0.0.1").start(), plan("b@127.0.0.1").start());
    let (near, far) = a.pair(&b);
    let packet = noise(1, 10_000);
    // The sum of all buffers between the two: both queues, both windows and the send window.
    let bound = (256 << 10) + (256 << 10) + 4 * (256 << 10) + (4 << 20) + (512 << 10);
    let mut sent = 0u64;
    loop {
        match near.offer(&packet) {
            Sent::Ok => sent += 1,
            Sent::Busy => {
                sent += 1;
                if (sent as usize) * packet.len() > bound {
                    panic!("{sent} packets were accepted though the receiver does not read");
                }
                // Wait for room. The sender is blocked for good if round trips on the same link
                // free nothing.
                if !becomes_writable(&a, &b, &near) {
                    break;
                }
            }
            Sent::Closed => panic!("closed"),
        }
    }
    assert!(near.channel().stat().queued <= (256 << 10) + packet.len() + 4);
    assert!(far.channel().stat().received < sent);
    // Everything arrives once the receiver reads.
    for _ in 0..sent {
        assert_eq!(far.recv().unwrap(), packet);
    }
    near.send(b"on we go");
    assert_eq!(far.recv().unwrap(), b"on we go");
}

/// Whether `near` becomes writable within ten round trips.
fn becomes_writable(a: &Node, b: &Node, near: &crate::common::PacketStream) -> bool {
    let (ping, pong) = a.pair(b);
    for _ in 0..10 {
        if near.is_writable() {
            near.wait_writable();
            return true;
        }
        ping.send(b"ping");
        pong.recv().unwrap();
        pong.send(b"pong");
        ping.recv().unwrap();
    }
    false
}

#[test]
fn a_packet_larger_than_the_inbox_arrives_behind_a_small_one() {
    let small = Limits::new(64 << 10, 64 << 10);
    let (a, b) = (
        Node::start("a@127.0.0.1"),
        Plan {
            limits: small,
            ..Plan::member("b@127.0.0.1")
        }
        .start(),
    );
    let (near, far) = a.pair(&b);
    let large = noise(3, 3 << 20);
    for round in 0..20u8 {
        near.send(&[round; 9]);
        near.send(&large);
        assert_eq!(far.recv().unwrap(), [round; 9]);
        assert!(far.recv().unwrap() == large);
    }
}

#[test]
fn a_closed_stream_delivers_what_was_queued_first() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (near, far) = a.pair(&b);
    let packet = noise(5, 50_000);
    for _ in 0..10 {
        near.send(&packet);
    }
    near.close();
    assert_eq!(near.offer(b"too late"), Sent::Closed);
    for _ in 0..10 {
        assert_eq!(far.recv().unwrap(), packet);
    }
    assert_eq!(far.recv().unwrap_err(), StreamEnd::Finished);
    assert_eq!(far.ended(), StreamEnd::Finished);
    assert_eq!(near.ended(), StreamEnd::Local);
    assert_eq!(far.offer(b"never read"), Sent::Closed);
}

#[test]
fn an_owner_can_close_while_its_reader_is_paused() {
    let tiny = Limits::new(64 << 10, 64 << 10);
    let (a, b) = (
        Node::start("a@127.0.0.1"),
        Plan {
            limits: tiny,
            ..Plan::member("b@127.0.0.1")
        }
        .start(),
    );
    let (near, far) = a.pair(&b);
    while near.offer(&[1; 60_000]) == Sent::Ok {}
    far.send(b"last words");
    far.close();
    assert_eq!(far.ended(), StreamEnd::Local);
    assert_eq!(near.recv().unwrap(), b"last words");
    assert_eq!(near.ended(), near.recv().unwrap_err());
}

#[test]
fn streams_close_and_open_again_a_hundred_times() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    for round in 0..100u8 {
        let (from, to) = if round % 2 == 0 { (&a, &b) } else { (&b, &a) };
        let (near, far) = from.pair(to);
        near.send(&[round]);
        assert_eq!(far.recv().unwrap(), [round]);
        // Closed by either end, and opened again at once by either.
        if round % 3 == 0 {
            near.close()
        } else {
            far.close()
        }
    }
    assert_eq!((a.endpoint.links().len(), b.endpoint.links().len()), (1, 1));
}

#[test]
fn a_peer_that_shuts_down_delivers_its_queue_and_closes_the_link() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (near, far) = a.pair(&b);
    let packet = noise(5, 300_000);
    while near.offer(&packet) == Sent::Ok {}
    let queued = near.channel().stat().sent;
    let reader = std::thread::spawn(move || {
        let mut packets = 0;
        loop {
            match far.recv() {
                Ok(got) => {
                    assert!(got == packet);
                    packets += 1;
                }
                Err(end) => return (packets, end),
            }
        }
    });
    a.endpoint.shut_down(Duration::from_secs(30));
    assert_eq!(reader.join().unwrap(), (queued, StreamEnd::Finished));
    assert_eq!(b.down(), LinkEnd::PeerShutdown);
    assert_eq!(near.ended(), StreamEnd::Local);
    assert_eq!(a.down(), LinkEnd::Local(barrel_quic::seam::Code::Shutdown));
    a.check_link_events();
    b.check_link_events();
}

/// The data spans ten windows, and the last ones are sent after the shutdown has begun.
#[test]
fn a_shutdown_delivers_the_queue_of_an_application_stream() {
    const SENT: usize = 10 * FIRST_WINDOW;
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let near = crate::common::byte_stream();
    let (mut request, _) = a.request(&b.name(), &[b.address()]);
    (request.tag, request.events) = (crate::common::BYTES.to_vec(), Arc::clone(&near) as _);
    let opened = Arc::clone(&near);
    a.endpoint.open(
        request,
        move |stream, _| opened.attach(stream),
        |error| panic!("not opened: {error}"),
    );
    let far = b
        .recorder
        .byte_streams
        .until("an incoming stream", |waiting| waiting.pop());
    near.send(true, |out| out.refer(vec![7; SENT].into()));
    let reader = std::thread::spawn(move || crate::common::read_to_end(&far));
    a.endpoint.shut_down(crate::common::DEADLINE);
    assert_eq!(reader.join().unwrap(), (SENT, true));
}

/// A node that does not read what is sent to it, beyond a window of 64 KiB.
fn slow_reader() -> Node {
    let slow = Plan {
        receive_window: 64 << 10,
        limits: Limits::new(64 << 10, 64 << 10),
        ..Plan::member("b@127.0.0.1")
    };
    slow.start()
}

/// The whole transfer takes longer than the shutdown's stall limit, but each packet takes less.
#[test]
fn a_shutdown_waits_for_a_peer_that_keeps_reading() {
    const PACKETS: usize = 16;
    let patient = Plan {
        shutdown_stall_timeout: Duration::from_secs(3),
        ..Plan::member("a@127.0.0.1")
    };
    let (a, b) = (patient.start(), slow_reader());
    let (near, far) = a.pair(&b);
    let packet = noise(6, 60_000);
    for _ in 0..PACKETS {
        near.send(&packet);
    }
    let reader = std::thread::spawn(move || {
        let mut packets = 0;
        while far.recv().is_ok_and(|got| got == packet) {
            packets += 1;
            std::thread::sleep(Duration::from_millis(300));
        }
        (packets, far.ended())
    });
    a.endpoint.shut_down(crate::common::DEADLINE);
    assert_eq!(reader.join().unwrap(), (PACKETS, StreamEnd::Finished));
}

/// Both peers acknowledge keep-alives all the time.
#[test]
fn a_shutdown_does_not_wait_for_a_peer_that_does_not_read() {
    let plan = Plan {
        keep_alive: Duration::from_millis(50),
        shutdown_stall_timeout: Duration::from_millis(500),
        ..Plan::member("a@127.0.0.1")
    };
    let (a, b, c) = (plan.start(), slow_reader(), Node::start("c@127.0.0.1"));
    let (_living, _other) = a.pair(&c);
    let (near, _far) = a.pair(&b);
    while near.offer(&[1; 100_000]) == Sent::Ok {}
    let ending = std::thread::spawn(move || a.endpoint.shut_down(Duration::from_secs(86400)));
    crate::common::poll_until("the end", || ending.is_finished().then_some(()));
    assert_eq!(b.down(), LinkEnd::PeerShutdown);
    assert_eq!(c.down(), LinkEnd::PeerShutdown);
}

#[test]
fn a_shutdown_with_a_zero_timeout_still_notifies_the_peer() {
    let (a, b) = (Node::start("a@127.0.0.1"), slow_reader());
    let (near, far) = a.pair(&b);
    // The peer does not read, so the queue cannot be sent in time.
    while near.offer(&[1; 100_000]) == Sent::Ok {}
    a.endpoint.shut_down(Duration::ZERO);
    assert_eq!(b.down(), LinkEnd::PeerShutdown);
    assert_eq!(near.ended(), StreamEnd::Local);
    while far.recv().is_ok() {}
    assert_eq!(far.ended(), StreamEnd::Link(LinkEnd::PeerShutdown));
}

#[test]
fn after_shutting_down_the_port_is_free_and_opens_are_refused() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    for round in 0..20 {
        let plan = Plan {
            port: a.address().port(),
            incarnation: round + 2,
            ..a.plan.clone()
        };
        if round == 0 {
            let (_near, _far) = b.pair(&a);
            a.endpoint.shut_down(Duration::from_secs(5));
            assert_eq!(a.open(&b).err(), Some(OpenError::Closed));
            assert!(a.endpoint.links().is_empty());
        }
        let again = plan.start();
        let (near, far) = again.pair(&b);
        near.send(b"x");
        assert_eq!(far.recv().unwrap(), b"x");
        again.endpoint.shut_down(Duration::from_secs(5));
    }
}

#[test]
fn a_dropped_endpoint_ends_its_local_streams() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (near, _far) = a.pair(&b);
    let Node {
        endpoint, recorder, ..
    } = a;
    drop(endpoint);
    assert_eq!(near.ended(), StreamEnd::Local);
    recorder.events.until("the link goes down", |events| {
        events
            .iter()
            .any(|event| matches!(event, crate::common::Event::Down(..)))
            .then_some(())
    });
}

#[test]
fn without_hints_a_peer_that_dies_silently_is_noticed_by_the_idle_timeout() {
    let b = Node::start("b@127.0.0.1");
    let quick = Plan {
        icmp_hints: false,
        idle_timeout: Duration::from_secs(4),
        keep_alive: Duration::from_millis(200),
        ..Plan::member("a@127.0.0.1")
    };
    let a = quick.start();
    let (near, _far) = a.pair(&b);
    drop(b.endpoint);
    assert_eq!(near.ended(), StreamEnd::Link(LinkEnd::Timeout));
    assert_eq!(a.down(), LinkEnd::Timeout);
    assert!(a.endpoint.links().is_empty());
}

#[test]
fn a_dial_to_a_silent_port_fails() {
    let quick = Plan {
        idle_timeout: Duration::from_millis(300),
        ..Plan::member("a@127.0.0.1")
    };
    let a = quick.start();
    let mute = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = mute.local_addr().unwrap();
    let (request, handle) = a.request(&node("b@127.0.0.1"), &[address]);
    assert_eq!(
        a.opening(request, handle).wait().err(),
        Some(OpenError::Unreachable(vec![address]))
    );
    assert!(a.endpoint.links().is_empty());
}

#[test]
fn an_open_times_out_while_the_dial_continues() {
    let a = Node::start("a@127.0.0.1");
    let mute = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let (mut request, handle) = a.request(&node("b@127.0.0.1"), &[mute.local_addr().unwrap()]);
    request.timeout = Duration::from_millis(50);
    assert_eq!(
        a.opening(request, handle).wait().err(),
        Some(OpenError::Timeout)
    );
}

#[test]
fn of_several_addresses_the_first_that_answers_is_used() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let dead = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let (request, handle) = a.request(
        &b.name(),
        &[dead.local_addr().unwrap(), b.address(), b.address()],
    );
    let (_near, peer) = a.opening(request, handle).wait().unwrap();
    assert_eq!(peer.address, b.address());
    assert_eq!((a.endpoint.links().len(), b.endpoint.links().len()), (1, 1));
}

/// Linux refuses to send to the loopback broadcast address, as it does on a prohibited route.
#[cfg(target_os = "linux")]
#[test]
fn an_address_without_a_route_fails_at_once_and_the_next_one_is_tried() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let refused: Vec<SocketAddr> = (1..=40)
        .map(|port| ([127, 255, 255, 255], port).into())
        .collect();
    let (request, handle) = a.request(&b.name(), &refused[..1]);
    assert_eq!(
        a.opening(request, handle).wait().err(),
        Some(OpenError::NoRoute(refused[0]))
    );
    // With one attempt every 250 ms, the dial would time out before the last address.
    let (request, handle) = a.request(&b.name(), &[refused, vec![b.address()]].concat());
    let (_near, peer) = a.opening(request, handle).wait().unwrap();
    assert_eq!(peer.address, b.address());
}

/// Machines of two networks may have the same private addresses, and announce them to each other.
#[test]
fn a_node_does_not_dial_itself() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let any = Plan {
        ip: None,
        ..Plan::member("c@127.0.0.1")
    };
    let any = any.start();
    for node in [&a, &any] {
        let own = SocketAddr::from(([127, 0, 0, 1], node.address().port()));
        let (request, handle) = node.request(&b.name(), &[own]);
        assert_eq!(
            node.opening(request, handle).wait().err(),
            Some(OpenError::OwnAddress(own))
        );
        let (request, handle) = node.request(&b.name(), &[own, b.address()]);
        node.opening(request, handle).wait().unwrap();
    }
}

/// A NAT identifies a dial by its source port.
#[test]
fn every_third_dial_that_is_not_answered_leaves_from_a_port_of_its_own() {
    let quick = Plan {
        handshake_timeout: Duration::from_millis(500),
        ..Plan::member("a@127.0.0.1")
    };
    let a = quick.start();
    let mute = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    mute.set_nonblocking(true).unwrap();
    let address = mute.local_addr().unwrap();
    for own in [false, false, true, false] {
        let (request, handle) = a.request(&node("b@127.0.0.1"), &[address]);
        let failed = a.opening(request, handle).wait().err();
        assert_eq!(failed, Some(OpenError::Unreachable(vec![address])));
        let mut datagram = [0; 2000];
        let received = std::iter::from_fn(|| mute.recv_from(&mut datagram).ok());
        // One-byte datagrams are probes.
        let ports: Vec<u16> = received
            .filter(|(len, _)| *len > 1)
            .map(|(_, from)| from.port())
            .collect();
        assert!(!ports.is_empty());
        assert!(
            ports
                .iter()
                .all(|port| (*port != a.address().port()) == own)
        );
    }
}

#[test]
fn an_open_with_a_new_address_does_not_fail_with_a_dial_to_the_old_one() {
    let plan = Plan {
        idle_timeout: Duration::from_secs(3),
        ..Plan::member("a@127.0.0.1")
    };
    let (a, b) = (plan.start(), Node::start("b@127.0.0.1"));
    let dead = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let dead = dead.local_addr().unwrap();
    let (request, handle) = a.request(&b.name(), &[dead]);
    let first = a.opening(request, handle);
    let second = a.start_open(&b);
    assert_eq!(first.wait().err(), Some(OpenError::Unreachable(vec![dead])));
    assert!(second.wait().is_ok());
}

#[test]
fn concurrent_opens_to_an_old_and_a_current_address_both_complete() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (_held, closed) = crate::common::closed_port();
    for _ in 0..20 {
        let (request, handle) = a.request(&b.name(), &[closed]);
        let there = a.opening(request, handle);
        let here = a.start_open(&b);
        let (_near, _far) = (here.wait().unwrap(), b.accepted());
        // The first open may also succeed, over the link that the second one created.
        if let Err(error) = there.wait() {
            assert_eq!(error, OpenError::ClosedPort(closed));
        } else {
            b.accepted();
        }
    }
}

#[test]
fn links_work_over_ipv6() {
    let six = |name| Plan {
        ip: Some(Ipv6Addr::LOCALHOST.into()),
        ..Plan::member(name)
    };
    let (a, b) = (six("a@localhost").start(), six("b@localhost").start());
    let (near, far) = a.pair(&b);
    near.send(b"six");
    assert_eq!(far.recv().unwrap(), b"six");
    assert!(b.up().1.address.is_ipv6());
}

#[test]
fn a_dual_stack_endpoint_dials_and_accepts_both_versions() {
    let dual = |name| Plan {
        ip: None,
        ..Plan::member(name)
    };
    let (a, b) = (dual("a@localhost").start(), dual("b@localhost").start());
    let four = Node::start("c@127.0.0.1");
    let (near, far) = a.pair(&four);
    near.send(b"four");
    assert_eq!(far.recv().unwrap(), b"four");
    assert!(four.up().1.address.is_ipv4());
    let (_near, _far) = four.pair(&b);
    // The address is reported as IPv4, not as mapped IPv6.
    assert_eq!(b.up().1.address.ip(), Ipv4Addr::LOCALHOST);
    let six = SocketAddr::new(Ipv6Addr::LOCALHOST.into(), b.address().port());
    let (request, handle) = a.request(&b.name(), &[six]);
    let (_near, peer) = a.opening(request, handle).wait().unwrap();
    assert_eq!(peer.address, six);
}

#[test]
fn an_endpoint_with_two_io_threads_works_the_same() {
    let two = |name| Plan {
        threads: 2,
        ..Plan::member(name)
    };
    let (a, b) = (two("a@127.0.0.1").start(), two("b@127.0.0.1").start());
    let (near, far) = a.pair(&b);
    let _echo = far.echo();
    let packet = noise(2, 200_000);
    for _ in 0..20 {
        near.send(&packet);
        assert!(near.recv().unwrap() == packet);
    }
    a.endpoint.shut_down(Duration::from_secs(5));
    assert_eq!(b.down(), LinkEnd::PeerShutdown);
}

#[test]
fn a_link_that_nothing_uses_is_given_up_and_the_next_open_dials_again() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let c = Node::start("c@127.0.0.1");
    // An idle but open stream keeps its link.
    let (silent, listener) = a.pair(&c);
    let (near, far) = a.pair(&b);
    near.close();
    far.ended();
    let closed = barrel_quic::seam::Code::Drained;
    assert_eq!(a.down(), LinkEnd::Local(closed));
    assert_eq!(b.down(), LinkEnd::PeerClosed(closed));
    assert_eq!((a.endpoint.links().len(), b.endpoint.links().len()), (1, 0));
    silent.send(b"not for ever");
    assert_eq!(listener.recv().unwrap(), b"not for ever");
    let (near, far) = b.pair(&a);
    near.send(b"again");
    assert_eq!(far.recv().unwrap(), b"again");
    a.check_link_events();
}

#[test]
fn a_node_that_stops_during_a_bulk_transfer_notifies_the_peer() {
    for _ in 0..10 {
        let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
        let (near, far) = a.pair(&b);
        let reader = std::thread::spawn(move || {
            while far.recv().is_ok() {}
            far.ended()
        });
        let packet = noise(4, 500_000);
        let sender = std::thread::spawn(move || {
            loop {
                if let Err(end) = near.try_send(&packet) {
                    return end;
                }
            }
        });
        b.up();
        a.endpoint.shut_down(Duration::from_millis(20));
        // The close must arrive even if the congestion window is full; the idle timeout is 30 s.
        assert_eq!(b.down(), LinkEnd::PeerShutdown);
        assert_eq!(sender.join().unwrap(), StreamEnd::Local);
        reader.join().unwrap();
    }
}
