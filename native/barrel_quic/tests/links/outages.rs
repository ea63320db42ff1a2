//! Links during an outage of their path. `engine/silence` tests the timing in virtual time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use crate::common::{DEADLINE, Node, Plan, poll_until};
use crate::tunnels::proxy;
use barrel_quic::endpoint::CutPaths;
use barrel_quic::identity::trust::Mode;
use barrel_quic::link::table::MAX_PER_PEER;
use barrel_quic::seam::{Code, LinkEnd, OpenError, StreamEnd};
use barrel_quic::stream::channel::Sent;

/// A node whose links outlast every deadline of a test.
fn patient(name: &str) -> Plan {
    Plan {
        keep_alive: Duration::from_millis(20),
        idle_timeout: 4 * DEADLINE,
        ..Plan::member(name)
    }
}

fn losses(node: &Node) -> Vec<(&'static str, u64)> {
    let total = node.endpoint.losses().total.into_iter();
    total.filter(|(_, count)| *count > 0).collect()
}

/// QUIC's own probes back off, and would number fewer than thirty within the deadline.
#[test]
fn probes_continue_while_unacknowledged_data_fills_the_window() {
    let (a, b) = (patient("a@127.0.0.1").start(), Node::start("b@127.0.0.1"));
    let (near, far) = a.pair(&b);
    b.endpoint.cut(CutPaths::All, [a.address()]);
    let mut queued = 1;
    while near.offer(&[1; 100_000]) == Sent::Ok {
        queued += 1;
    }
    let sent = || a.endpoint.links()[0].sent_packets;
    for _ in 0..50 {
        let before = sent();
        poll_until("another probe", || (sent() > before).then_some(()));
    }
    b.endpoint.cut(CutPaths::All, []);
    for _ in 0..queued {
        assert_eq!(far.recv().unwrap(), [1; 100_000]);
    }
}

#[test]
fn a_silent_link_ends_only_its_gossip_and_is_used_again_when_it_recovers() {
    let (a, b) = (
        patient("a@127.0.0.1").start(),
        patient("b@127.0.0.1").start(),
    );
    let (near, far) = a.pair(&b);
    let (mut request, handle) = a.request(&b.name(), &[]);
    request.tag = crate::common::TRANSIENT.to_vec();
    let (gossip, _) = a.opening(request, handle).wait().unwrap();
    let _far_gossip = b.accepted();
    a.endpoint.cut(CutPaths::All, [b.address()]);
    near.send(b"sent in the outage");
    assert_eq!(gossip.ended(), StreamEnd::Link(LinkEnd::Timeout));

    let (request, handle) = a.request(&b.name(), &[]);
    let failed = a.opening(request, handle).wait().err();
    assert_eq!(failed, Some(OpenError::NoAddress));

    // Only the old link can serve this open.
    let mute = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let (request, handle) = a.request(&b.name(), &[mute.local_addr().unwrap()]);
    let opening = a.opening(request, handle);
    mute.set_read_timeout(Some(DEADLINE)).unwrap();
    mute.recv(&mut [0; 2000]).unwrap();
    a.endpoint.cut(CutPaths::All, []);
    opening.wait().unwrap();
    assert_eq!(far.recv().unwrap(), b"sent in the outage");
    assert_eq!(a.endpoint.links().len(), 1);
    assert!(losses(&a).is_empty());
}

#[cfg(target_os = "linux")]
#[test]
fn an_open_on_a_silent_link_dials_another_address_and_the_old_streams_stay() {
    let b = Plan {
        ip: None,
        ..patient("b@127.0.0.1")
    };
    let (a, b) = (patient("a@127.0.0.1").start(), b.start());
    let (near, far) = a.pair(&b);
    a.endpoint.cut(CutPaths::All, [b.address()]);
    let other = ([127, 0, 0, 2], b.address().port()).into();
    let (request, handle) = a.request(&b.name(), &[other]);
    let (_new, peer) = a.opening(request, handle).wait().unwrap();
    assert_eq!(peer.address, other);
    a.endpoint.cut(CutPaths::All, []);
    near.send(b"still there");
    assert_eq!(far.recv().unwrap(), b"still there");
}

#[test]
fn without_pins_a_silent_link_gives_its_name_to_a_node_with_another_key() {
    let a = Plan {
        trust: crate::common::trust(Mode::Off),
        ..patient("a@127.0.0.1")
    };
    let (a, old) = (a.start(), patient("b@127.0.0.1").start());
    let (near, _far) = a.pair(&old);
    let (mut request, handle) = a.request(&old.name(), &[]);
    request.tag = crate::common::TRANSIENT.to_vec();
    let (gossip, _) = a.opening(request, handle).wait().unwrap();
    let new = Node::start("b@127.0.0.1");
    let refused = new.open(&a).err();
    assert_eq!(refused, Some(OpenError::RefusedByPeer(Code::Conflict)));
    a.endpoint.cut(CutPaths::All, [old.address()]);
    gossip.ended();
    new.open(&a).unwrap();
    let superseded = LinkEnd::Local(Code::Superseded);
    assert_eq!(near.ended(), StreamEnd::Link(superseded));
}

#[test]
fn a_changed_timeout_applies_to_existing_links() {
    let (a, b) = (
        patient("a@127.0.0.1").start(),
        patient("b@127.0.0.1").start(),
    );
    let _streams = a.pair(&b);
    b.endpoint.cut(CutPaths::All, [a.address()]);
    a.endpoint.set_idle_timeout(Duration::from_millis(100));
    assert_eq!(a.down(), LinkEnd::Timeout);
    assert_eq!(losses(&a), [("idle_timeout", 1)]);
}

#[test]
fn a_channel_that_is_reset_counts_as_lost_on_both_nodes_and_a_closed_one_does_not() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let (near, far) = a.pair(&b);
    near.close();
    assert_eq!(
        (far.ended(), near.ended()),
        (StreamEnd::Finished, StreamEnd::Local)
    );
    let (near, far) = a.pair(&b);
    near.channel().reset(Code::Protocol.to_wire());
    near.ended();
    far.ended();
    for node in [a, b] {
        assert_eq!(losses(&node), [("channel_reset", 1)]);
    }
}

#[test]
fn a_channel_that_is_closed_in_an_outage_is_reported_with_that_cause() {
    let (a, b) = (
        patient("a@127.0.0.1").start(),
        patient("b@127.0.0.1").start(),
    );
    let (near, _far) = a.pair(&b);
    let (mut request, handle) = a.request(&b.name(), &[]);
    request.tag = crate::common::TRANSIENT.to_vec();
    let (gossip, _) = a.opening(request, handle).wait().unwrap();
    a.endpoint.cut(CutPaths::All, [b.address()]);
    near.send(b"sent in the outage");
    // It ends when the link is silent.
    gossip.ended();
    near.close();
    near.ended();
    assert_eq!(losses(&a), [("channel_reset", 1)]);
    let ((_, cause), _) = a.endpoint.losses().recent.pop_first().unwrap();
    assert!(cause.remedy.contains("net_ticktime"), "{cause:?}");
}

/// QUIC needs two seconds to send its first packet six times.
#[test]
fn the_idle_timeout_does_not_end_a_dial_whose_first_packets_are_lost() {
    let plan = Plan {
        idle_timeout: Duration::from_millis(300),
        handshake_timeout: DEADLINE,
        ..patient("a@127.0.0.1")
    };
    let (a, b) = (plan.start(), Node::start("b@127.0.0.1"));
    let lost = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&lost);
    let path = proxy(b.address(), move |_, _| counted.fetch_add(1, SeqCst) >= 5);
    let (request, handle) = a.request(&b.name(), &[path]);
    let opening = a.opening(request, handle);
    poll_until("a packet has passed", || {
        (lost.load(SeqCst) > 5).then_some(())
    });
    a.endpoint.set_idle_timeout(DEADLINE);
    assert_eq!(opening.wait().err(), None);
}

#[test]
fn outages_do_not_add_links_until_the_oldest_is_closed() {
    // A probe that is late by half its interval counts as a pause, and not as silence. With short
    // intervals, a link on a busy machine would never become silent.
    let plan = |name| Plan {
        keep_alive: Duration::from_secs(1),
        ..patient(name)
    };
    let [a, b] = ["a@127.0.0.1", "b@127.0.0.1"].map(|name| plan(name).start());
    let open_at = |path, tag: Option<&[u8]>| {
        let (mut request, handle) = a.request(&b.name(), &[path]);
        if let Some(tag) = tag {
            request.tag = tag.to_vec();
        }
        let opened = a.opening(request, handle).wait();
        opened.map(|(near, _)| (near, b.accepted()))
    };
    let mut links = Vec::new();
    for _ in 0..MAX_PER_PEER / 2 {
        let is_open = Arc::new(AtomicBool::new(true));
        let passes = Arc::clone(&is_open);
        let path = proxy(b.address(), move |_, _| passes.load(SeqCst));
        let streams = open_at(path, None).unwrap();
        let (gossip, _far) = open_at(path, Some(crate::common::TRANSIENT)).unwrap();
        is_open.store(false, SeqCst);
        // It ends when its link is silent.
        assert_eq!(gossip.ended(), StreamEnd::Link(LinkEnd::Timeout));
        links.push((is_open, streams));
    }
    assert!(matches!(
        open_at(b.address(), None),
        Err(OpenError::Unreachable(_))
    ));
    // A silent link may have moved to the path of a later one, before that was cut too.
    for (is_open, _) in &links {
        is_open.store(true, SeqCst);
    }
    for (_, (near, far)) in &links {
        far.send(b"kept");
        assert_eq!(near.recv().unwrap(), b"kept");
    }
    assert_eq!(a.endpoint.link_count(), links.len());
}
