//! Which peers are admitted, which of several links stays, and which errors both sides see.

use std::sync::Arc;
use std::time::Duration;

use crate::common::{Event, Node, Plan, SECRET, node, poll_until, trust};
use barrel_quic::identity::Identity;
use barrel_quic::identity::keydir;
use barrel_quic::identity::name::PeerName;
use barrel_quic::identity::newkey::NewKey;
use barrel_quic::identity::trust::{Mode, TrustStore};
use barrel_quic::seam::{Code, LinkEnd, OpenError, OpenRequest, StreamEnd};
use barrel_quic::stream::channel::{Limits, Sent};

/// Opens from `a` to `b` under the name `dialled`, and checks that the open fails with `expected`
/// and leaves no link behind.
#[track_caller]
fn refused(a: &Node, b: &Node, dialled: &str, expected: OpenError) {
    let (links_a, links_b) = (a.endpoint.links().len(), b.endpoint.links().len());
    let events = (a.events().len(), b.events().len());
    let (request, handle) = a.request(&node(dialled), &[b.address()]);
    assert_eq!(
        a.opening(request, handle).wait().err(),
        Some(expected.clone())
    );
    assert_eq!(a.endpoint.links().len(), links_a, "links of the initiator");
    if !matches!(expected, OpenError::RefusedHere(_)) {
        assert_eq!(b.endpoint.links().len(), links_b, "links of the acceptor");
        assert_eq!(
            (a.events().len(), b.events().len()),
            events,
            "no link event was reported"
        );
    }
}

#[test]
fn a_wrong_secret_is_refused_without_a_reason_and_nothing_is_pinned() {
    let a = Plan {
        secret: b"another secret".into(),
        ..Plan::member("a@127.0.0.1")
    }
    .start();
    let b = Node::start("b@127.0.0.1");
    refused(
        &a,
        &b,
        "b@127.0.0.1",
        OpenError::RefusedByPeer(Code::Refused),
    );
    assert_eq!(b.plan.trust.lookup(&a.name()).unwrap(), None);
    assert_eq!(a.plan.trust.lookup(&b.name()).unwrap(), None);
    assert_eq!(
        b.recorder.secret_requests.inspect(Clone::clone),
        [PeerName::Member(a.name())],
        "the secret was asked for once"
    );
}

/// Covers each step of a secret rotation. The initiator knows only one secret, like a node without
/// `accepted_secrets`.
#[test]
fn a_peer_may_prove_any_accepted_secret_and_is_answered_with_it() {
    let (old, new): (Vec<u8>, Vec<u8>) = (b"the old secret".into(), b"the new secret".into());
    for (proven, secret, accepted) in [
        (&old, &old, vec![new.clone()]),
        (&new, &old, vec![new.clone()]),
        (&old, &new, vec![b"an older one".to_vec(), old.clone()]),
    ] {
        let plan = |name: &str, secret: &Vec<u8>, accepted| Plan {
            secret: secret.clone(),
            accepted,
            ..Plan::member(name)
        };
        let a = plan("a@127.0.0.1", proven, Vec::new()).start();
        let b = plan("b@127.0.0.1", secret, accepted).start();
        a.open(&b).unwrap();
        assert_eq!(b.recorder.secret_requests.inspect(Vec::len), 1);
    }
}

#[test]
fn a_secret_that_is_not_accepted_any_more_is_refused() {
    let a = Plan {
        secret: b"the old secret".into(),
        accepted: vec![SECRET.to_vec()],
        ..Plan::member("a@127.0.0.1")
    }
    .start();
    let b = Node::start("b@127.0.0.1");
    refused(
        &a,
        &b,
        "b@127.0.0.1",
        OpenError::RefusedByPeer(Code::Refused),
    );
    b.open(&a).unwrap();
}

#[test]
fn an_acceptor_without_a_secret_refuses_with_the_same_code() {
    let a = Node::start("a@127.0.0.1");
    let b = Plan {
        secret: Vec::new(),
        ..Plan::member("b@127.0.0.1")
    }
    .start();
    refused(
        &a,
        &b,
        "b@127.0.0.1",
        OpenError::RefusedByPeer(Code::Refused),
    );
}

#[test]
fn a_node_that_is_not_the_dialled_one_refuses() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    refused(
        &a,
        &b,
        "c@127.0.0.1",
        OpenError::RefusedByPeer(Code::Refused),
    );
    assert!(
        b.recorder.secret_requests.inspect(Vec::is_empty),
        "no secret was asked for"
    );
    assert_eq!(b.plan.trust.lookup(&a.name()).unwrap(), None);
    // A dial under the right name still succeeds.
    a.open(&b).unwrap();
}

#[test]
fn the_own_key_is_refused() {
    let a = Node::start("a@127.0.0.1");
    let b = Plan {
        identity: Arc::clone(&a.plan.identity),
        ..Plan::member("b@127.0.0.1")
    }
    .start();
    refused(
        &a,
        &b,
        "b@127.0.0.1",
        OpenError::RefusedByPeer(Code::Refused),
    );
    refused(&a, &a, "a@127.0.0.1", OpenError::OwnAddress(a.address()));
}

#[test]
fn the_own_name_is_refused() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("a@127.0.0.1"));
    refused(
        &a,
        &b,
        "a@127.0.0.1",
        OpenError::RefusedByPeer(Code::Refused),
    );
}

#[test]
fn strict_trust_refuses_a_key_that_was_not_placed() {
    let a = Node::start("a@127.0.0.1");
    let b = Plan {
        trust: trust(Mode::Strict),
        ..Plan::member("b@127.0.0.1")
    }
    .start();
    refused(
        &a,
        &b,
        "b@127.0.0.1",
        OpenError::RefusedByPeer(Code::UnknownKey),
    );
    b.plan.trust.pin(&a.name(), &a.key()).unwrap();
    a.open(&b).unwrap();
}

#[test]
fn a_strict_initiator_refuses_too_and_the_acceptor_gets_the_reason() {
    let a = Plan {
        trust: trust(Mode::Strict),
        ..Plan::member("a@127.0.0.1")
    }
    .start();
    let b = Node::start("b@127.0.0.1");
    refused(
        &a,
        &b,
        "b@127.0.0.1",
        OpenError::RefusedHere(Code::UnknownKey),
    );
    assert_eq!(b.down(), LinkEnd::PeerClosed(Code::UnknownKey));
    assert!(a.events().is_empty());
    b.check_link_events();
}

#[test]
fn a_changed_key_is_refused_by_either_side() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let other = Identity::generate().unwrap().public();
    b.plan.trust.pin(&a.name(), &other).unwrap();
    refused(
        &a,
        &b,
        "b@127.0.0.1",
        OpenError::RefusedByPeer(Code::ChangedKey),
    );
    a.plan.trust.pin(&b.name(), &other).unwrap();
    b.plan.trust.delete(&a.name()).unwrap();
    refused(
        &a,
        &b,
        "b@127.0.0.1",
        OpenError::RefusedHere(Code::ChangedKey),
    );
    assert_eq!(b.down(), LinkEnd::PeerClosed(Code::ChangedKey));
}

#[test]
fn a_name_that_a_live_node_holds_is_refused() {
    let b = Plan {
        trust: trust(Mode::Off),
        ..Plan::member("b@127.0.0.1")
    }
    .start();
    let (first, second) = (Node::start("a@127.0.0.1"), Node::start("a@127.0.0.1"));
    let (near, far) = first.pair(&b);
    refused(
        &second,
        &b,
        "b@127.0.0.1",
        OpenError::RefusedByPeer(Code::Conflict),
    );
    near.send(b"untouched");
    assert_eq!(far.recv().unwrap(), b"untouched");
    // Once the first has gone the name is free.
    first.endpoint.shut_down(crate::common::DEADLINE);
    b.down();
    second.open(&b).unwrap();
}

#[test]
fn a_key_that_a_live_node_uses_under_another_name_is_refused() {
    let b = Plan {
        trust: trust(Mode::Off),
        ..Plan::member("b@127.0.0.1")
    }
    .start();
    let first = Node::start("a@127.0.0.1");
    let second = Plan {
        identity: Arc::clone(&first.plan.identity),
        ..Plan::member("c@127.0.0.1")
    }
    .start();
    let (_near, far) = first.pair(&b);
    refused(
        &second,
        &b,
        "b@127.0.0.1",
        OpenError::RefusedByPeer(Code::Conflict),
    );
    assert!(far.is_open());
}

#[test]
fn an_older_incarnation_is_refused() {
    let b = Node::start("b@127.0.0.1");
    let new = Plan {
        incarnation: 7,
        ..Plan::member("a@127.0.0.1")
    }
    .start();
    let old = Plan {
        incarnation: 6,
        ..new.plan.clone()
    }
    .start();
    let (near, far) = new.pair(&b);
    refused(
        &old,
        &b,
        "b@127.0.0.1",
        OpenError::RefusedByPeer(Code::Stale),
    );
    near.send(b"untouched");
    assert_eq!(far.recv().unwrap(), b"untouched");
}

#[test]
fn a_newer_incarnation_takes_the_place_of_the_older_at_once() {
    let b = Node::start("b@127.0.0.1");
    let old = Node::start("a@127.0.0.1");
    let new = Plan {
        incarnation: 2,
        ..old.plan.clone()
    }
    .start();
    let (old_near, old_far) = old.pair(&b);
    let (near, far) = new.pair(&b);
    // The old stream has ended before the new one was accepted.
    assert!(!old_far.is_open());
    assert_eq!(
        old_far.ended(),
        StreamEnd::Link(LinkEnd::Local(Code::Superseded))
    );
    assert_eq!(
        old_near.ended(),
        StreamEnd::Link(LinkEnd::PeerClosed(Code::Superseded))
    );
    assert_eq!(b.down(), LinkEnd::Local(Code::Superseded));
    near.send(b"new");
    assert_eq!(far.recv().unwrap(), b"new");
    assert_eq!(b.endpoint.links().len(), 1);
    b.check_link_events();
}

#[test]
fn a_handshake_given_up_after_its_admission_leaves_nothing_behind() {
    // On a stalled machine an attempt may be inconclusive. Repeat it in that case.
    while !is_given_up_after_its_admission() {}
}

/// The streams of the old incarnation are not read and so do not end. The handshake of the new
/// incarnation waits for them and times out. Returns `false` if the attempt was inconclusive.
fn is_given_up_after_its_admission() -> bool {
    let b = Plan {
        handshake_timeout: Duration::from_millis(800),
        limits: Limits::new(64 << 10, 64 << 10),
        ..Plan::member("b@127.0.0.1")
    }
    .start();
    let old = Node::start("a@127.0.0.1");
    let Ok(near) = old.open(&b) else {
        return false;
    };
    let _far = b.accepted();
    while near.offer(&[1; 60_000]) == Sent::Ok {}
    poll_until("the reader of b is stopped", || {
        let links = b.endpoint.links();
        (links.iter().map(|link| link.received_bytes).sum::<u64>() > 128 << 10).then_some(())
    });
    let new = Plan {
        incarnation: 2,
        ..old.plan.clone()
    }
    .start();
    let Err(failure) = new.open(&b) else {
        return false;
    };
    assert_eq!(failure, OpenError::Unreachable(vec![b.address()]));
    b.wait_links(0);
    b.check_link_events();
    let near = poll_until("the second try", || new.open(&b).ok());
    near.send(b"second try");
    assert_eq!(b.accepted().recv().unwrap(), b"second try");
    true
}

/// Kills a node without notifying its peers, and restarts it on the same port.
fn restarted(a: Node) -> Node {
    let port = a.address().port();
    restarted_on(a, port)
}

/// Kills a node and restarts it on `port`; 0 means any port.
fn restarted_on(a: Node, port: u16) -> Node {
    let plan = Plan {
        port,
        incarnation: a.plan.incarnation + 1,
        ..a.plan.clone()
    };
    let Node {
        endpoint, recorder, ..
    } = a;
    drop(endpoint);
    // Wait for the I/O thread to end. It closes the socket and releases the recorder last.
    recorder.events.until("the old process is gone", |events| {
        events
            .iter()
            .any(|event| matches!(event, Event::Down(..)))
            .then_some(())
    });
    loop {
        match plan.try_start() {
            Ok(node) => return node,
            Err(barrel_quic::endpoint::StartError::Bind(_)) => std::thread::yield_now(),
            Err(error) => panic!("not started: {error}"),
        }
    }
}

/// A member that ignores ICMP. Only a stateless reset can reveal a peer's restart to it before the
/// idle timeout of 30 s.
fn resets_only(name: &str) -> Node {
    Plan {
        icmp_hints: false,
        ..Plan::member(name)
    }
    .start()
}

#[test]
fn the_peer_of_a_restarted_node_learns_of_it_from_its_next_packet() {
    for _ in 0..10 {
        let b = resets_only("b@127.0.0.1");
        let a = Node::start("a@127.0.0.1");
        let (_near, far) = a.pair(&b);
        let _a = restarted(a);
        // QUIC may have sent a packet of its own by now, and the stream is closed.
        far.offer(b"are you there?");
        assert_eq!(far.ended(), StreamEnd::Link(LinkEnd::Reset));
        assert_eq!(b.down(), LinkEnd::Reset);
    }
}

#[test]
fn an_open_to_a_restarted_node_succeeds_at_once() {
    for _ in 0..10 {
        let b = resets_only("b@127.0.0.1");
        let a = Node::start("a@127.0.0.1");
        let (_near, old) = a.pair(&b);
        let a = restarted(a);
        // The old link looks alive still.
        let (near, far) = b.pair(&a);
        assert_eq!(old.ended(), StreamEnd::Link(LinkEnd::Reset));
        near.send(b"welcome back");
        assert_eq!(far.recv().unwrap(), b"welcome back");
    }
}

#[test]
fn an_open_to_a_node_restarted_on_another_port_succeeds_long_before_the_idle_timeout() {
    let b = Node::start("b@127.0.0.1");
    let a = Node::start("a@127.0.0.1");
    let (_near, _old) = a.pair(&b);
    let a = restarted_on(a, 0);
    // The old link looks alive but is silent, and its idle timeout exceeds the open's timeout.
    let (near, far) = b.pair(&a);
    near.send(b"so this is where you are");
    assert_eq!(far.recv().unwrap(), b"so this is where you are");
}

#[test]
fn a_restarted_node_can_open_at_once_itself() {
    for _ in 0..10 {
        let b = Node::start("b@127.0.0.1");
        let a = Node::start("a@127.0.0.1");
        let (_near, old) = a.pair(&b);
        let a = restarted(a);
        let (near, far) = a.pair(&b);
        assert!(!old.is_open());
        near.send(b"back");
        assert_eq!(far.recv().unwrap(), b"back");
        b.wait_links(1);
    }
}

#[test]
fn clients_may_share_a_host_and_cannot_be_dialled() {
    let b = Node::start("b@127.0.0.1");
    let (one, two) = (
        Plan::client("127.0.0.1").start(),
        Plan::client("127.0.0.1").start(),
    );
    let (near_one, far_one) = one.pair(&b);
    let (near_two, far_two) = two.pair(&b);
    near_one.send(b"one");
    near_two.send(b"two");
    assert_eq!(far_one.recv().unwrap(), b"one");
    assert_eq!(far_two.recv().unwrap(), b"two");
    assert!(b.up().1.name.is_client());
    assert_eq!(b.endpoint.links().len(), 2);
    assert!(
        b.plan.trust.list().unwrap().trusted.is_empty(),
        "clients are not pinned"
    );
    // A client does not listen.
    let quick = Plan {
        idle_timeout: Duration::from_millis(300),
        ..Plan::member("c@127.0.0.1")
    };
    let c = quick.start();
    let (request, handle) = c.request(&node("d@127.0.0.1"), &[one.address()]);
    assert!(matches!(
        c.opening(request, handle).wait(),
        Err(OpenError::Unreachable(_))
    ));
}

#[test]
fn nodes_that_dial_each_other_at_once_keep_one_link_and_every_stream() {
    let mut ties = 0;
    for round in 0..100u64 {
        let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
        let (from_a, from_b) = (a.start_open(&b), b.start_open(&a));
        let near_a = from_a
            .wait()
            .unwrap_or_else(|error| panic!("round {round}: {error}"))
            .0;
        let near_b = from_b
            .wait()
            .unwrap_or_else(|error| panic!("round {round}: {error}"))
            .0;
        let (far_a, far_b) = (b.accepted(), a.accepted());
        // Both streams work, whichever link they are on.
        near_a.send(&round.to_be_bytes());
        near_b.send(&round.to_be_bytes());
        assert_eq!(far_a.recv().unwrap(), round.to_be_bytes());
        assert_eq!(far_b.recv().unwrap(), round.to_be_bytes());
        // Both sides can open new streams while the tie is being resolved.
        let (new_a, new_far_a) = a.pair(&b);
        let (new_b, new_far_b) = b.pair(&a);
        for (near, far) in [(&new_a, &new_far_a), (&new_b, &new_far_b)] {
            near.send(b"new");
            assert_eq!(far.recv().unwrap(), b"new");
        }
        for near in [near_a, near_b, new_a, new_b] {
            near.close();
            assert_eq!(near.ended(), StreamEnd::Local);
        }
        // The losing link closes with its last stream. Both ends keep the same link.
        let only = |node: &Node| match node.endpoint.links().as_slice() {
            [link] if !link.draining => Some(link.peer.dialled),
            _ => None,
        };
        let by_a = poll_until("one and the same link is left", || {
            let (by_a, by_b) = (only(&a)?, only(&b)?);
            (by_a != by_b).then_some(by_a)
        });
        let (events_a, events_b) = (a.events(), b.events());
        for event in events_a.iter().chain(&events_b) {
            if let Event::Down(.., end) = event {
                let drained = [
                    LinkEnd::Local(Code::Drained),
                    LinkEnd::PeerClosed(Code::Drained),
                ];
                assert!(drained.contains(end), "round {round}: {end}");
            }
        }
        let ups = |events: &[Event]| {
            let up = |event: &&Event| matches!(event, Event::Up(..));
            events.iter().filter(up).count()
        };
        if (ups(&events_a), ups(&events_b)) == (2, 2) {
            ties += 1;
            assert_eq!(
                by_a,
                a.key() < b.key(),
                "the smaller key stays the initiator"
            );
        }
        a.endpoint.shut_down(Duration::ZERO);
        b.endpoint.shut_down(Duration::ZERO);
        a.check_link_events();
        b.check_link_events();
    }
    assert!(ties > 0, "no round had two links at once");
}

#[test]
fn many_opens_at_once_share_one_dial() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let openings: Vec<_> = (0..50).map(|_| a.start_open(&b)).collect();
    let handles: Vec<_> = openings
        .into_iter()
        .map(|opening| opening.wait().unwrap().0)
        .collect();
    assert_eq!(a.endpoint.links().len(), 1);
    assert_eq!(a.endpoint.links()[0].streams, 50);
    for handle in &handles {
        handle.send(b"x");
    }
    for _ in &handles {
        assert_eq!(b.accepted().recv().unwrap(), b"x");
    }
    assert_eq!(a.events().len(), 1);
    assert_eq!(a.plan.secret, SECRET);
}

/// This is the only way to find out whether the node with the requested key is running.
#[test]
fn an_open_to_one_key_dials_though_another_node_of_the_name_has_a_link() {
    let unchecked = |name: &str| {
        let trust = trust(Mode::Off);
        let plan = Plan::member(name);
        Plan { trust, ..plan }.start()
    };
    let a = unchecked("a@127.0.0.1");
    let (first, second) = (unchecked("b@127.0.0.1"), unchecked("b@127.0.0.1"));
    let _streams = a.pair(&first);
    let ask = |key, address| {
        let (request, handle) = a.request(&first.name(), &[address]);
        let request = OpenRequest {
            key: Some(key),
            ..request
        };
        a.opening(request, handle).wait().err()
    };
    let answered = OpenError::RefusedHere(Code::Conflict);
    assert_eq!(ask(second.key(), second.address()), Some(answered));
    let other = OpenError::RefusedHere(Code::ChangedKey);
    assert_eq!(ask(second.key(), first.address()), Some(other));
    assert_eq!(ask(first.key(), second.address()), None, "over its link");
}

/// A node without a key directory, and the path where that directory will be created.
fn newcomer(name: &str, root: &std::path::Path) -> (Plan, std::path::PathBuf) {
    let dir = root.join(name);
    let new = NewKey::of(&dir).unwrap().unwrap();
    let plan = Plan {
        identity: Arc::clone(new.identity()),
        new_key: Some(new),
        trust: TrustStore::shared(Some(&dir), Mode::Tofu, 100).unwrap(),
        ..Plan::member(name)
    };
    (plan, dir)
}

#[test]
fn new_nodes_write_nothing_until_one_of_them_stays() {
    let root = tempfile::tempdir().unwrap();
    let (plan_a, dir_a) = newcomer("a@127.0.0.1", root.path());
    let (plan_b, dir_b) = newcomer("b@127.0.0.1", root.path());
    let (a, b) = (plan_a.start(), plan_b.start());
    let streams = a.pair(&b);
    assert!(!dir_a.exists() && !dir_b.exists());
    assert_eq!(b.plan.trust.lookup(&a.name()).unwrap(), Some(a.key()));
    a.endpoint.write_key().unwrap();
    assert_eq!(keydir::load(&dir_a).unwrap().public(), a.key());
    // The key of b ends with its process, so it is not written here.
    assert!(!dir_a.join("trusted").exists());
    drop(streams);
    b.endpoint.shut_down(crate::common::DEADLINE);
    poll_until("the name of b is free", || {
        a.plan
            .trust
            .lookup(&b.name())
            .unwrap()
            .is_none()
            .then_some(())
    });
    assert!(!dir_b.exists());
}

#[test]
fn an_acceptor_that_runs_out_of_time_is_unreachable_and_refuses_nothing() {
    let a = Node::start("a@127.0.0.1");
    let b = Plan {
        handshake_timeout: Duration::from_secs(2),
        ..Plan::member("b@127.0.0.1")
    }
    .start();
    *b.recorder.held_requests.lock() = Some(Vec::new());
    refused(
        &a,
        &b,
        "b@127.0.0.1",
        OpenError::Unreachable(vec![b.address()]),
    );
}
