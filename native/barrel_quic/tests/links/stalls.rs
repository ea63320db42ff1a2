//! A stream that is not read: nothing is lost, its sender is stopped, and other streams go on.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use crate::common::{Node, PacketStream, Plan, Raw, noise, poll_until};
use barrel_quic::identity::Identity;
use barrel_quic::stream::channel::Limits;

const WINDOW: usize = 4 << 20;
const INBOX: usize = 64 << 10;

fn start(name: &str) -> Node {
    let plan = Plan {
        receive_window: WINDOW as u32,
        limits: Limits::new(64 << 20, INBOX),
        ..Plan::member(name)
    };
    plan.start()
}

/// Sends a packet in datagrams of its own, as a port does.
fn send_alone(stream: &PacketStream, packet: &[u8]) {
    stream.channel().enqueue(|outbox| {
        outbox.start(packet.len());
        outbox.copy(packet);
    });
    stream.channel().send_now();
}

fn round_trip(near: &PacketStream, far: &PacketStream) {
    near.send(b"there");
    assert_eq!(far.recv().unwrap(), b"there");
    far.send(b"back");
    assert_eq!(near.recv().unwrap(), b"back");
}

#[test]
fn a_stalled_reader_gets_every_packet_of_any_mix_of_sizes() {
    let (a, b) = (start("a@127.0.0.1"), start("b@127.0.0.1"));
    let (other_near, other_far) = a.pair(&b);
    for sizes in [&[4000, 20, 20][..], &[1, 1100], &[1], &[20, 300, 2500]] {
        let (near, far) = a.pair(&b);
        near.channel().stream().unwrap().set_direct();
        let packets = || (0..2800).map(|n| noise(n as u64, sizes[n % sizes.len()]));
        for (number, packet) in packets().enumerate() {
            send_alone(&near, &packet);
            // The receiver keeps up, so that no queue of the sender joins the packets.
            if number % 4 == 0 {
                round_trip(&other_near, &other_far);
            }
        }
        assert!(packets().all(|packet| far.recv().unwrap() == packet));
    }
}

#[test]
fn a_stalled_stream_takes_one_window_and_leaves_the_link_to_the_others() {
    let (a, b) = (start("a@127.0.0.1"), start("b@127.0.0.1"));
    let ((near, far), (other_near, other_far)) = (a.pair(&b), a.pair(&b));
    let (packet, count) = (noise(1, 32 << 10), 1000);
    (0..count).for_each(|_| near.send(&packet));
    // The queue and the window both count the four bytes of each length.
    let taken = || (count * (4 + packet.len())).saturating_sub(near.channel().stat().queued);
    poll_until("the window is full", || (taken() >= WINDOW).then_some(()));
    // The two streams have the same rank, so the stalled one could send as much.
    for _ in 0..count {
        other_near.send(&packet);
        assert!(other_far.recv().unwrap() == packet);
    }
    assert!(taken() < WINDOW + 4 * INBOX, "{}", taken());
    assert!((0..count).all(|_| far.recv().unwrap() == packet));
}

#[test]
fn a_sender_that_ignores_credits_is_stopped_by_the_link_and_its_other_streams_get_through() {
    let (node, raw) = (start("a@127.0.0.1"), Raw::new());
    let (conn, _send, _recv) = raw.link(&node, "raw@127.0.0.1", &Identity::generate().unwrap());
    let ((mut flood, _flood_recv), stalled) = (raw.stream(&conn), node.accepted());
    let ((mut other, _other_recv), reading) = (raw.stream(&conn), node.accepted());
    let frame = |packet: &[u8]| [&(packet.len() as u32).to_be_bytes(), packet].concat();
    let (packet, count, sent) = (noise(1, 1020), 24 << 10, Arc::new(AtomicUsize::new(0)));
    let (bytes, counter) = (frame(&packet), Arc::clone(&sent));
    raw.runtime.spawn(async move {
        for _ in 0..count {
            flood.write_all(&bytes).await.unwrap();
            counter.fetch_add(bytes.len(), SeqCst);
        }
    });
    poll_until("the link's window is full", || {
        (sent.load(SeqCst) > WINDOW + (1 << 20)).then_some(())
    });
    for _ in 0..10 {
        let written = raw.runtime.block_on(other.write_all(&frame(b"gossip")));
        written.unwrap();
        assert_eq!(reading.recv().unwrap(), b"gossip");
    }
    assert!(sent.load(SeqCst) < 4 * WINDOW, "{sent:?}");
    assert!((0..count).all(|_| stalled.recv().unwrap() == packet));
}

#[test]
fn garbage_on_the_stream_of_credits_harms_no_other_stream() {
    let (node, raw) = (start("a@127.0.0.1"), Raw::new());
    let (conn, _send, _recv) = raw.link(&node, "raw@127.0.0.1", &Identity::generate().unwrap());
    let ((_send, mut recv), accepted) = (raw.stream(&conn), node.accepted());
    raw.runtime.block_on(async {
        let mut credits = conn.open_uni().await.unwrap();
        // More than a window, so the node must have read most of it.
        credits.write_all(&noise(1, 2 * WINDOW + 5)).await.unwrap();
        accepted.send(b"on");
        let mut frame = [0; 6];
        recv.read_exact(&mut frame).await.unwrap();
        assert_eq!(&frame, b"\0\0\0\x02on");
    });
}
