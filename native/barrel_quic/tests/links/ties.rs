//! New streams while an old one keeps the loser of a simultaneous dial open.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use crate::common::{DEADLINE, Event, Node, PacketStream, Plan, poll_until};
use crate::tunnels::proxy;

/// Two nodes whose only stream is on a draining link, beside an unused winner.
fn stranded() -> ([Node; 2], [PacketStream; 2]) {
    let mut nodes = ["a@127.0.0.1", "b@127.0.0.1"].map(|name| {
        let plan = Plan {
            handshake_timeout: DEADLINE,
            ..Plan::member(name)
        };
        plan.start()
    });
    nodes.sort_by_key(Node::key);
    let [winner, loser] = &nodes;
    let [has_dialled, is_open] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
    let (seen, passes) = (Arc::clone(&has_dialled), Arc::clone(&is_open));
    let path = proxy(loser.address(), move |_, _| {
        seen.store(true, SeqCst);
        passes.load(SeqCst)
    });
    let (request, handle) = winner.request(&loser.name(), &[path]);
    let opening = winner.opening(request, handle);
    poll_until("the first dial", || has_dialled.load(SeqCst).then_some(()));
    let kept = exchange(loser, winner);
    // The first link that comes up serves this open, and its own dial goes on.
    let closed = [opening.wait().unwrap().0, loser.accepted()];
    closed.iter().for_each(PacketStream::close);
    is_open.store(true, SeqCst);
    poll_until("the tie is decided", || {
        let is_decided = |node: &Node| node.endpoint.link_count() == 2 && streams(node) == (1, 0);
        nodes.iter().all(is_decided).then_some(())
    });
    (nodes, kept)
}

/// The streams on draining links, and on the others.
fn streams(node: &Node) -> (usize, usize) {
    let links = node.endpoint.links();
    let count = |draining| {
        let selected = links.iter().filter(|link| link.draining == draining);
        selected.map(|link| link.streams).sum()
    };
    (count(true), count(false))
}

fn exchange(from: &Node, to: &Node) -> [PacketStream; 2] {
    let (near, far) = from.pair(to);
    near.send(b"new");
    assert_eq!(far.recv().unwrap(), b"new");
    [near, far]
}

#[test]
fn both_ends_use_the_loser_instead_of_dialling_and_it_closes_with_its_last_stream() {
    let ([a, b], kept) = stranded();
    a.wait_links(1);
    b.wait_links(1);
    let new = [exchange(&a, &b), exchange(&b, &a)];
    let events = a.events();
    let ups = events.iter().filter(|event| matches!(event, Event::Up(..)));
    assert_eq!(ups.count(), 2);
    kept[0].close();
    kept[0].ended();
    for [near, far] in &new {
        far.send(b"still open");
        assert_eq!(near.recv().unwrap(), b"still open");
        near.close();
    }
    a.wait_links(0);
}

#[test]
fn a_new_stream_does_not_keep_an_unused_winner_open() {
    let ([a, b], _kept) = stranded();
    let _new = [exchange(&a, &b), exchange(&b, &a)];
    assert_eq!([&a, &b].map(streams), [(3, 0); 2]);
}

#[test]
fn an_open_succeeds_while_the_loser_closes() {
    for round in 0..4 {
        let (nodes, kept) = stranded();
        kept[round / 2].close();
        exchange(&nodes[round % 2], &nodes[1 - round % 2]);
    }
}
