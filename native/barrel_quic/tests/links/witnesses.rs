//! Which links end at a port that stays closed. A killed peer stands for a firewall that rejects.

use std::sync::Arc;
use std::time::Duration;

use barrel_quic::endpoint::MemberNews;
use barrel_quic::seam::{Code, LinkEnd, StreamEnd};

use crate::common::cluster::Cluster;
use crate::common::{DEADLINE, Node, PacketStream, Plan, TRANSIENT, node, poll_until};
use crate::tunnels::{plan, start};

/// Two members, whose only neighbour is a third one.
fn start_watched() -> (Arc<Cluster>, [Node; 2]) {
    let (cluster, [a, b, neighbour]) = start(["a", "b", "neighbour"].map(plan));
    cluster.neighbours.lock().push(neighbour.key());
    (cluster, [a, b])
}

fn open_gossip(from: &Node, to: &Node) -> (PacketStream, PacketStream) {
    let (mut request, handle) = from.request(&to.name(), &[to.address()]);
    request.tag = TRANSIENT.to_vec();
    let (near, _peer) = from.opening(request, handle).wait().unwrap();
    (near, to.accepted())
}

/// Kills the peer, and waits until the link has outlasted a whole liveness check.
#[track_caller]
fn outlast_check(survivor: &Node, near: &PacketStream, peer: Node) {
    drop(peer.endpoint);
    near.send(b"finds the closed port");
    poll_until("a second check", || {
        assert!(near.is_open());
        (survivor.endpoint.links()[0].doubts > 1).then_some(())
    });
}

#[track_caller]
fn assert_unanswered(stream: &PacketStream) {
    let end = LinkEnd::Local(Code::Unanswered);
    assert_eq!(stream.ended(), StreamEnd::Link(end));
}

#[test]
fn a_link_to_a_neighbour_needs_no_report() {
    let (cluster, [a, b]) = start_watched();
    cluster.neighbours.lock().push(a.key());
    let (_near, far) = open_gossip(&a, &b);
    drop(a.endpoint);
    assert_unanswered(&far);
}

#[test]
fn another_link_ends_with_the_report_of_a_witness() {
    let (_cluster, [a, b]) = start_watched();
    let (near, _far) = a.pair(&b);
    let (name, incarnation) = (b.name(), b.plan.incarnation);
    outlast_check(&a, &near, b);
    a.endpoint.handle_death_report(&name, incarnation);
    assert_unanswered(&near);
}

#[test]
fn a_closed_port_at_a_nat_starts_no_check_and_a_witness_ends_the_link() {
    let (cluster, [a, b]) = start_watched();
    cluster.neighbours.lock().push(b.key());
    cluster.change(&b, |member| member.outside = Some(b.address()));
    let (near, _far) = a.pair(&b);
    let (name, incarnation) = (b.name(), b.plan.incarnation);
    drop(b.endpoint);
    near.send(b"finds the closed port");
    poll_until("a silent link", || a.endpoint.links()[0].silent_for);
    assert_eq!(a.endpoint.links()[0].doubts, 0);
    a.endpoint.handle_death_report(&name, incarnation);
    let end = LinkEnd::Local(Code::ReportedDead);
    assert_eq!(near.ended(), StreamEnd::Link(end));
}

#[test]
fn a_probe_makes_no_witness() {
    let (_cluster, [a, b]) = start_watched();
    let (_near, far) = open_gossip(&a, &b);
    outlast_check(&b, &far, a);
}

#[test]
fn a_link_to_a_neighbour_without_its_gossip_makes_no_witness() {
    let (cluster, [a, b]) = start_watched();
    cluster.neighbours.lock().push(b.key());
    let (near, _far) = a.pair(&b);
    outlast_check(&a, &near, b);
}

#[test]
fn the_deaths_of_several_members_replace_a_witness() {
    let (_cluster, [a, b]) = start_watched();
    let (near, _far) = a.pair(&b);
    outlast_check(&a, &near, b);
    for other in ["c@127.0.0.1", "d@127.0.0.1"] {
        a.endpoint.handle_death_report(&node(other), 1);
    }
    assert_unanswered(&near);
}

#[test]
fn a_node_that_loses_its_neighbours_needs_no_report() {
    let (cluster, [a, b]) = start_watched();
    let (near, _far) = a.pair(&b);
    outlast_check(&a, &near, b);
    cluster.neighbours.lock().clear();
    assert_unanswered(&near);
}

#[test]
fn a_link_waits_for_the_rare_keep_alive_that_either_end_has_announced() {
    for intervals in [[1, 5], [5, 1]] {
        let [a, b] = [("a", intervals[0]), ("b", intervals[1])].map(|(name, seconds)| {
            let keep_alive = Duration::from_secs(seconds);
            Plan {
                keep_alive,
                ..plan(name)
            }
            .start()
        });
        let (near, far) = a.pair(&b);
        far.send(b"follows the announcement");
        near.recv().unwrap();
        outlast_check(&a, &near, b);
        assert_unanswered(&near);
    }
}

#[test]
fn a_node_that_learns_of_its_own_vacancy_sends_on_its_links() {
    let [a, b] = ["a", "b"].map(|name| {
        let quiet = Plan {
            keep_alive: 2 * DEADLINE,
            idle_timeout: 8 * DEADLINE,
            ..plan(name)
        };
        quiet.start()
    });
    let _streams = a.pair(&b);
    let sent = || a.endpoint.links()[0].sent_packets;
    // More packets than the end of the handshake can explain.
    for _ in 0..20 {
        let before = sent();
        a.endpoint
            .handle_member_news(&a.name(), MemberNews::Vacancy);
        poll_until("a PING", || (sent() > before).then_some(()));
    }
}
