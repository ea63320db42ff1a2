//! Unauthenticated peers, and peers that break the protocol.

use std::net::UdpSocket;
use std::time::Duration;

use crate::common::{Node, Plan, Raw, noise};
use barrel_quic::identity::Identity;
use barrel_quic::seam::{Code, LinkEnd, StreamEnd};
use barrel_quic::stream::frame::MAX_PACKET;
use quinn::{ConnectionError, ReadError, VarInt};

fn application_code(error: &ConnectionError) -> Option<u64> {
    match error {
        ConnectionError::ApplicationClosed(close) => Some(close.error_code.into_inner()),
        _ => None,
    }
}

#[test]
fn garbage_in_place_of_a_hello_is_refused_without_a_reason() {
    let b = Node::start("b@127.0.0.1");
    let raw = Raw::new();
    let hello = |bytes: Vec<u8>| {
        let conn = raw.connect(b.address()).unwrap();
        raw.runtime.block_on(async {
            let (mut send, _recv) = conn.open_bi().await.unwrap();
            send.write_all(&bytes).await.unwrap();
            send.finish().unwrap();
            application_code(&conn.closed().await)
        })
    };
    let refused = Some(Code::Refused.to_wire());
    // Too long, cut short, empty, and of the right length but noise.
    assert_eq!(hello(vec![0xff, 0xff, 0, 0]), refused);
    assert_eq!(hello(vec![0, 200, 1, 2, 3]), refused);
    assert_eq!(hello(vec![0, 0]), refused);
    let mut noisy = vec![0, 250];
    noisy.extend(noise(1, 250));
    assert!(
        matches!(hello(noisy), Some(code) if code == Code::Refused.to_wire() || code == Code::Version.to_wire())
    );
    assert!(b.events().is_empty());
    assert!(b.recorder.secret_requests.inspect(Vec::is_empty));
    assert!(b.endpoint.links().is_empty());
    let a = Node::start("a@127.0.0.1");
    a.open(&b).unwrap();
}

#[test]
fn a_stream_without_a_tag_is_reset_and_the_link_stays() {
    let b = Node::start("b@127.0.0.1");
    let raw = Raw::new();
    let identity = Identity::generate().unwrap();
    let (conn, _control_send, _control_recv) = raw.link(&b, "raw@127.0.0.1", &identity);
    raw.runtime.block_on(async {
        let (mut send, mut recv) = conn.open_bi().await.unwrap();
        send.write_all(&[0]).await.unwrap();
        let mut answer = [0];
        let error = recv.read(&mut answer).await.unwrap_err();
        let protocol = VarInt::from_u64(Code::Protocol.to_wire()).unwrap();
        assert_eq!(error, ReadError::Reset(protocol));
    });
    let (_send, _recv) = raw.stream(&conn);
    assert_eq!(
        b.accepted().offer(b"x"),
        barrel_quic::stream::channel::Sent::Ok
    );
    assert_eq!(b.endpoint.links().len(), 1);
}

#[test]
fn a_packet_header_over_the_limit_ends_the_stream_with_a_protocol_error() {
    let b = Node::start("b@127.0.0.1");
    let raw = Raw::new();
    let identity = Identity::generate().unwrap();
    let (conn, _control_send, _control_recv) = raw.link(&b, "raw@127.0.0.1", &identity);
    let (mut send, mut recv) = raw.stream(&conn);
    let far = b.accepted();
    let protocol = VarInt::from_u64(Code::Protocol.to_wire()).unwrap();
    raw.runtime.block_on(async {
        send.write_all(&[0, 0, 0, 1, 7]).await.unwrap();
        send.write_all(&(MAX_PACKET as u32 + 1).to_be_bytes())
            .await
            .unwrap();
        let mut nothing = [0];
        assert_eq!(
            recv.read(&mut nothing).await.unwrap_err(),
            ReadError::Reset(protocol)
        );
        assert_eq!(send.stopped().await.unwrap(), Some(protocol));
    });
    assert_eq!(far.ended(), StreamEnd::Protocol("packet too large"));
    // The link and its other streams live on.
    let (_send, _recv) = raw.stream(&conn);
    assert!(b.accepted().is_open());
}

#[test]
fn a_broken_control_stream_ends_the_link_with_a_protocol_error() {
    let b = Node::start("b@127.0.0.1");
    let raw = Raw::new();
    let protocol = Some(Code::Protocol.to_wire());
    type Control = (quinn::SendStream, quinn::RecvStream);
    let breaks: [fn(&mut Control); 4] = [
        |control| control.0.finish().unwrap(),
        |control| control.0.reset(VarInt::from_u32(3)).unwrap(),
        // The acceptor notices on its next write.
        |control| {
            control.1.stop(VarInt::from_u32(3)).unwrap();
        },
        |_| {},
    ];
    for (n, break_it) in breaks.into_iter().enumerate() {
        let identity = Identity::generate().unwrap();
        let name = format!("raw{n}@127.0.0.1");
        let (conn, send, recv) = raw.link(&b, &name, &identity);
        let mut control = (send, recv);
        break_it(&mut control);
        let ended = raw.runtime.block_on(async {
            if n >= 2 {
                // A DRAIN that needs a reply, or an invalid message.
                let message = if n == 2 {
                    [1, 0, 0, 0, 0, 0, 0, 0, 0]
                } else {
                    [9; 9]
                };
                control.0.write_all(&message).await.unwrap();
            }
            conn.closed().await
        });
        assert_eq!(application_code(&ended), protocol, "break {n}");
    }
    b.wait_links(0);
    b.check_link_events();
}

#[test]
fn a_drained_link_waits_for_streams_that_are_still_on_their_way() {
    let b = Node::start("b@127.0.0.1");
    let raw = Raw::new();
    let identity = Identity::generate().unwrap();
    let (conn, mut control, mut answers) = raw.link(&b, "raw@127.0.0.1", &identity);
    // Announce two streams before opening them.
    raw.runtime.block_on(async {
        control
            .write_all(&[1, 0, 0, 0, 0, 0, 0, 0, 2])
            .await
            .unwrap();
        let mut drain = [9; 9];
        answers.read_exact(&mut drain).await.unwrap();
        assert_eq!(
            drain,
            [1, 0, 0, 0, 0, 0, 0, 0, 0],
            "it opened none and says so"
        );
    });
    for _ in 0..2 {
        let (mut send, _recv) = raw.stream(&conn);
        let far = b.accepted();
        raw.runtime.block_on(async {
            send.write_all(&[0, 0, 0, 1, 5]).await.unwrap();
            send.finish().unwrap();
        });
        assert_eq!(far.recv().unwrap(), [5]);
        assert_eq!(far.ended(), StreamEnd::Finished);
    }
    // Only the initiator closes a drained link.
    assert!(conn.close_reason().is_none());
    conn.close(VarInt::from_u64(Code::Drained.to_wire()).unwrap(), b"");
    assert_eq!(b.down(), LinkEnd::PeerClosed(Code::Drained));
}

#[test]
fn an_initiator_closes_a_drained_link_only_after_all_announced_streams() {
    let a = Node::start("a@127.0.0.1");
    let raw = Raw::new();
    let listener = raw.listen();
    let identity = Identity::generate().unwrap();
    let (request, handle) = a.request(
        &crate::common::node("raw@127.0.0.1"),
        &[listener.local_addr().unwrap()],
    );
    let opening = a.opening(request, handle);
    let (conn, mut control, mut answers) = raw.accept(&listener, "raw@127.0.0.1", &identity);
    raw.runtime.block_on(async {
        let (mut send, mut recv) = conn.accept_bi().await.unwrap();
        let mut preamble = [0; 5];
        recv.read_exact(&mut preamble).await.unwrap();
        send.write_all(&[0]).await.unwrap();
        // Announce one stream that is not open yet, then finish the existing one.
        control
            .write_all(&[1, 0, 0, 0, 0, 0, 0, 0, 1])
            .await
            .unwrap();
        let mut drain = [9; 9];
        answers.read_exact(&mut drain).await.unwrap();
        assert_eq!(drain, [1, 0, 0, 0, 0, 0, 0, 0, 1], "one was opened");
        send.finish().unwrap();
    });
    let (handle, _) = opening.wait().unwrap();
    assert_eq!(handle.ended(), StreamEnd::Finished);
    let (mut send, _recv) = raw.stream(&conn);
    let far = a.accepted();
    raw.runtime.block_on(async {
        send.write_all(&[0, 0, 0, 1, 5]).await.unwrap();
        assert!(conn.close_reason().is_none());
        send.finish().unwrap();
        let ended = conn.closed().await;
        assert_eq!(application_code(&ended), Some(Code::Drained.to_wire()));
    });
    assert_eq!(far.recv().unwrap(), [5]);
    assert_eq!(far.ended(), StreamEnd::Finished);
    assert_eq!(a.down(), LinkEnd::Local(Code::Drained));
}

#[test]
fn the_links_of_one_peer_are_limited() {
    let b = Node::start("b@127.0.0.1");
    let raw = Raw::new();
    let identity = Identity::generate().unwrap();
    // Each link keeps a stream open, so that draining cannot close it.
    let held: Vec<_> = (0..20)
        .map(|_| {
            let link = raw.link(&b, "raw@127.0.0.1", &identity);
            let stream = raw.stream(&link.0);
            (link, stream)
        })
        .collect();
    b.wait_links(barrel_quic::link::table::MAX_PER_PEER);
    let alive = held
        .iter()
        .filter(|(link, _)| link.0.close_reason().is_none())
        .count();
    assert!(alive >= barrel_quic::link::table::MAX_PER_PEER);
    // The newest is among them.
    assert!(held.last().unwrap().0.0.close_reason().is_none());
}

#[test]
fn three_hundred_silent_handshakes_do_not_keep_an_honest_peer_out() {
    let plan = Plan {
        handshake_timeout: Duration::from_secs(30),
        ..Plan::member("b@127.0.0.1")
    };
    let (a, b) = (Node::start("a@127.0.0.1"), plan.start());
    let raw = Raw::new();
    // Complete TLS, but send no hello.
    let silent: Vec<_> = (0..300).map(|_| raw.connect(b.address())).collect();
    let connected = silent.iter().filter(|conn| conn.is_ok()).count();
    assert!(
        connected >= barrel_quic::link::gate::MAX_HANDSHAKES,
        "{connected} connected"
    );
    let (near, far) = a.pair(&b);
    near.send(b"honest");
    assert_eq!(far.recv().unwrap(), b"honest");
    assert!(b.recorder.secret_requests.inspect(|asked| asked.len() == 1));
    // The oldest handshakes were dropped to make room.
    crate::common::poll_until("the oldest are closed", || {
        let ended = |conn: &&quinn::Connection| conn.close_reason().is_some();
        let closed = silent.iter().flatten().filter(ended).count();
        (closed >= 300 - barrel_quic::link::gate::MAX_HANDSHAKES).then_some(())
    });
}

#[test]
fn a_handshake_that_stalls_is_given_up() {
    let plan = Plan {
        handshake_timeout: Duration::from_secs(4),
        ..Plan::member("b@127.0.0.1")
    };
    let b = plan.start();
    let raw = Raw::new();
    let conn = raw.connect(b.address()).unwrap();
    let ended = raw.runtime.block_on(conn.closed());
    assert_eq!(application_code(&ended), Some(Code::IdleTimeout.to_wire()));
}

#[test]
fn an_initiator_times_out_on_a_silent_acceptor() {
    // A server with our TLS settings that accepts connections and never sends a hello.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let _inside = runtime.enter();
    let material = barrel_quic::identity::certs::ephemeral(std::time::SystemTime::now()).unwrap();
    let crypto = barrel_quic::identity::tls::server_crypto(
        &material,
        barrel_quic::identity::tls::WITHOUT_TOKEN,
    )
    .unwrap();
    let mute = quinn::Endpoint::server(
        quinn::ServerConfig::with_crypto(crypto),
        (std::net::Ipv4Addr::LOCALHOST, 0).into(),
    )
    .unwrap();
    let address = mute.local_addr().unwrap();
    let serving = runtime.spawn(async move {
        let mut held = Vec::new();
        while let Some(incoming) = mute.accept().await {
            held.push(incoming.await);
        }
    });
    let a = Plan {
        handshake_timeout: Duration::from_millis(500),
        ..Plan::member("a@127.0.0.1")
    }
    .start();
    let (request, handle) = a.request(&crate::common::node("b@127.0.0.1"), &[address]);
    assert_eq!(
        a.opening(request, handle).wait().err(),
        Some(barrel_quic::seam::OpenError::Unreachable(vec![address]))
    );
    assert!(a.endpoint.links().is_empty());
    assert!(a.events().is_empty());
    serving.abort();
}

#[test]
fn garbage_datagrams_change_nothing() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (near, far) = a.pair(&b);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    for round in 0..2000u64 {
        let len = (round as usize * 7) % 1500;
        let mut datagram = noise(round, len);
        // Long headers, short headers, and Initial packets of valid and invalid versions.
        if let Some(first) = datagram.first_mut() {
            match round % 4 {
                0 => *first |= 0x80,
                1 => *first = 0xc3,
                2 => *first = 0x43,
                _ => {}
            }
        }
        if round % 8 == 1 && len > 20 {
            datagram[1..5].copy_from_slice(&1u32.to_be_bytes());
            datagram[5] = 8;
        }
        // Datagrams may be dropped when the buffer is full.
        let _ = socket.send_to(&datagram, b.address());
    }
    near.send(b"still here");
    assert_eq!(far.recv().unwrap(), b"still here");
    assert_eq!(b.endpoint.links().len(), 1);
    let c = Node::start("c@127.0.0.1");
    let (near, far) = c.pair(&b);
    near.send(b"and newcomers too");
    assert_eq!(far.recv().unwrap(), b"and newcomers too");
}

#[test]
fn an_unauthenticated_peer_gets_two_streams_and_a_small_window() {
    let b = Node::start("b@127.0.0.1");
    let raw = Raw::new();
    let conn = raw.connect(b.address()).unwrap();
    raw.runtime.block_on(async {
        let (mut hello, _unread) = conn.open_bi().await.unwrap();
        hello.write_all(&[0]).await.unwrap();
        let (mut other, _unread) = conn.open_bi().await.unwrap();
        let flood = vec![0; 1 << 20];
        let writing = async {
            let mut written = 0;
            while let Ok(Ok(count)) =
                tokio::time::timeout(Duration::from_millis(500), other.write(&flood)).await
            {
                written += count;
            }
            written
        };
        assert!(writing.await <= 16 << 10);
        let third = tokio::time::timeout(Duration::from_millis(100), conn.open_bi());
        assert!(
            third.await.is_err(),
            "an unauthenticated peer opened a third stream"
        );
    });
}
