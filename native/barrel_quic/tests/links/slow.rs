//! Peers that answer a dial, and then take longer than its timeouts.

use std::time::{Duration, Instant};

use crate::common::{Node, Plan, SECRET, poll_until, secrets};
use barrel_quic::seam::OpenError;

const TIMEOUT: Duration = Duration::from_secs(2);

fn start(name: &str, longest_dial: Duration) -> Node {
    let plan = Plan {
        handshake_timeout: TIMEOUT,
        longest_dial: Some(longest_dial),
        ..Plan::member(name)
    };
    plan.start()
}

fn hold_requests(node: &Node) {
    *node.recorder.held_requests.lock() = Some(Vec::new());
}

fn hang_vm(node: &Node) {
    hold_requests(node);
    *node.recorder.held_checks.lock() = Some(Vec::new());
}

#[test]
fn a_dial_ends_when_the_vm_of_the_acceptor_is_stuck() {
    let longest = Duration::from_secs(3600);
    let (a, b) = (start("a@127.0.0.1", longest), start("b@127.0.0.1", longest));
    hang_vm(&b);
    let opening = a.start_open(&b);
    poll_until("only the transport answers", || {
        (a.endpoint.is_answering(&b.name()) && !a.endpoint.poll_vm(&b.name())).then_some(())
    });
    let error = opening.wait().err();
    assert_eq!(error, Some(OpenError::Unreachable(vec![b.address()])));
}

#[test]
fn either_end_of_a_link_finds_a_stuck_vm_and_its_recovery() {
    let (a, b) = (Node::start("a@127.0.0.1"), Node::start("b@127.0.0.1"));
    let _streams = a.pair(&b);
    for (waiting, stuck) in [(&a, &b), (&b, &a)] {
        let (endpoint, name) = (&waiting.endpoint, stuck.name());
        hang_vm(stuck);
        poll_until("only the transport answers", || {
            (!endpoint.poll_vm(&name) && endpoint.is_answering(&name)).then_some(())
        });
        for answer in stuck.recorder.held_checks.lock().take().unwrap() {
            let _ = answer.send(());
        }
        poll_until("the VM answers", || endpoint.poll_vm(&name).then_some(()));
    }
}

#[test]
fn a_dial_waits_for_an_acceptor_that_answers() {
    let longest = Duration::from_secs(60);
    let (a, b) = (start("a@127.0.0.1", longest), start("b@127.0.0.1", longest));
    hold_requests(&b);
    assert!(!a.endpoint.is_answering(&b.name()));
    let (began, opening) = (Instant::now(), a.start_open(&b));
    poll_until(
        "the timeouts and the time of a stuck VM have passed",
        || (began.elapsed() > 3 * TIMEOUT).then_some(()),
    );
    assert!(a.endpoint.is_answering(&b.name()));
    for request in b.recorder.held_requests.lock().take().unwrap() {
        assert!(request.answer.send(secrets(&[SECRET])).is_ok());
    }
    assert!(opening.wait().is_ok());
}

#[test]
fn a_dial_whose_peer_answers_and_never_finishes_has_a_limit() {
    let a = start("a@127.0.0.1", 2 * TIMEOUT);
    let b = start("b@127.0.0.1", Duration::from_secs(600));
    hold_requests(&b);
    let error = a.open(&b).err();
    assert_eq!(error, Some(OpenError::Unreachable(vec![b.address()])));
}

#[test]
fn a_silent_address_does_not_get_the_time_of_a_slow_peer() {
    let a = start("a@127.0.0.1", Duration::from_secs(600));
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap();
    let (request, handle) = a.request(&crate::common::node("b@127.0.0.1"), &[address]);
    let error = a.opening(request, handle).wait().err();
    assert_eq!(error, Some(OpenError::Unreachable(vec![address])));
}

#[test]
fn a_refusal_at_one_address_is_no_answer_from_the_others() {
    // The attempt at the silent address outlasts the test.
    let patient = |name| Plan {
        handshake_timeout: Duration::from_secs(3600),
        ..Plan::member(name)
    };
    let a = patient("a@127.0.0.1").start();
    let stranger = patient("b@127.0.0.1").start();
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let addresses = [silent.local_addr().unwrap(), stranger.address()];
    hold_requests(&stranger);
    let (request, handle) = a.request(&stranger.name(), &addresses);
    let _opening = a.opening(request, handle);
    let held = poll_until("the stranger has the hello", || {
        stranger.recorder.held_requests.lock().as_mut()?.pop()
    });
    poll_until("the dial has an answer", || {
        a.endpoint.is_dial_answered(&stranger.name()).then_some(())
    });
    assert!(held.answer.send(secrets(&["another secret"])).is_ok());
    poll_until("the dial has no answer", || {
        (!a.endpoint.is_dial_answered(&stranger.name())).then_some(())
    });
}
