//! A link in a tunnel ends when its peer is killed, and not when only the tunnel fails.

use std::net::{Ipv4Addr, Shutdown, TcpListener};
use std::sync::mpsc;
use std::time::Duration;

use barrel_quic::seam::{Code, LinkEnd, LinkPath, Protocol, StreamEnd};

use crate::common::{Node, PacketStream, Plan, SECRET, poll_until};
use crate::tunnels::{
    await_path, block, exchange, pair_through_tcp, plan, splice, start, tcp_address, through,
    with_tcp,
};

/// Closes the sockets without sending CONNECTION_CLOSE.
fn kill(node: Node) {
    drop(node.endpoint);
}

#[track_caller]
fn assert_end(stream: &PacketStream, end: LinkEnd) {
    assert_eq!(stream.ended(), StreamEnd::Link(end));
}

/// A node whose idle timeout is short, but longer than two liveness checks.
fn short_timeout(name: &str) -> Plan {
    Plan {
        idle_timeout: Duration::from_secs(5),
        ..plan(name)
    }
}

/// Kills the initiator or the acceptor, and checks how the stream of the other node ends.
fn kill_one(nodes: [Node; 2], path: &LinkPath, victim: &str, code: Code) {
    let [a, b] = nodes;
    let (near, far) = a.pair(&b);
    await_path(&a, &b, path);
    let (killed, _survivor, stream) = match victim {
        "initiator" => (a, b, &far),
        _ => (b, a, &near),
    };
    kill(killed);
    assert_end(stream, LinkEnd::Local(code));
}

#[test]
fn either_end_of_a_tcp_path_notices_a_kill_by_the_refusing_port() {
    for (victim, migration) in [("initiator", true), ("acceptor", true), ("acceptor", false)] {
        let plans = ["a", "b"].map(|name| {
            with_tcp(Plan {
                migration,
                ..plan(name)
            })
        });
        let (_cluster, [a, b]) = start(plans);
        block(&a, &[&b]);
        kill_one([a, b], &LinkPath::Tcp, victim, Code::Unanswered);
    }
}

#[test]
#[cfg(target_os = "linux")]
fn a_relay_reports_the_kill_of_either_end() {
    for victim in ["initiator", "acceptor"] {
        let (_cluster, [a, b, relay]) = start(["a", "b", "relay"].map(plan));
        block(&a, &[&b]);
        kill_one([a, b], &through(&relay), victim, Code::ReportedDead);
    }
}

#[test]
fn a_report_of_a_member_ends_a_link_only_if_the_peer_does_not_answer() {
    let (_cluster, [a, b]) = start([plan("a"), with_tcp(plan("b"))]);
    block(&a, &[&b]);
    let streams = a.pair(&b);
    let (name, incarnation) = (a.name(), a.plan.incarnation + 1);
    b.endpoint.handle_death_report(&name, incarnation);
    exchange(&streams);
    kill(a);
    // Frames that were in flight at the kill count as an answer to one report.
    poll_until("the link has ended", || {
        b.endpoint.handle_death_report(&name, incarnation);
        (!streams.1.is_open()).then_some(())
    });
    assert_end(&streams.1, LinkEnd::Local(Code::ReportedDead));
}

#[test]
fn a_killed_relay_and_a_report_about_a_former_start_leave_a_link_to_its_timeout() {
    let (_cluster, [a, b, relay]) = start([short_timeout("a"), plan("b"), with_tcp(plan("relay"))]);
    let (near, _far) = pair_through_tcp(&a, &relay, &b);
    kill(relay);
    a.endpoint
        .handle_death_report(&b.name(), b.plan.incarnation - 1);
    assert_end(&near, LinkEnd::Timeout);
}

#[test]
fn a_relay_does_not_report_a_silent_peer() {
    let patient = Plan {
        idle_timeout: Duration::from_secs(8),
        ..plan("a")
    };
    let (_cluster, [a, b, relay]) = start([patient, plan("b"), short_timeout("relay")]);
    block(&a, &[&b]);
    let (near, _far) = a.pair(&b);
    await_path(&a, &b, &through(&relay));
    block(&relay, &[&b]);
    assert_end(&near, LinkEnd::Timeout);
}

#[test]
fn a_killed_balancer_leaves_a_link_to_its_timeout() {
    let (cluster, [a, b]) = start([short_timeout("a"), with_tcp(plan("b"))]);
    block(&a, &[&b]);
    // The port of the record refuses too, as behind a firewall.
    let refusing = tokio::net::TcpSocket::new_v4().unwrap();
    refusing.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    cluster.change(&b, |member| {
        member.tcp_port = Some(refusing.local_addr().unwrap().port())
    });
    let balancer = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let (found, result) = mpsc::channel();
    let contact = (Protocol::Tcp, balancer.local_addr().unwrap());
    a.endpoint
        .identify(contact, SECRET, move |name| found.send(name).unwrap());
    let (connection, _) = balancer.accept().unwrap();
    splice(&connection, tcp_address(&b));
    result.recv().unwrap().unwrap();
    let (near, _far) = a.pair(&b);
    drop(balancer);
    connection.shutdown(Shutdown::Both).unwrap();
    assert_end(&near, LinkEnd::Timeout);
}
