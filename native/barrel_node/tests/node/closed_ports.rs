// SPDX-License-Identifier: Apache-2.0

//! On which links a closed port shortens a suspicion. `nat_SUITE` has real routers.

use std::time::Duration;

use crate::net::Net;
use barrel_node::{Config, Event};

/// The addresses of a witness and of the suspect, as one of them knows them.
type Ends = (&'static str, &'static str);

const DIRECT: Ends = ("witness", "suspect");

/// Whether a member is down a second after two witnesses have found its port closed.
fn is_down_early(at_witness: Ends, at_suspect: Option<Ends>) -> bool {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    net.run(Duration::from_secs(5));
    let (suspect, witnesses, now) = (ids[0], &ids[1..], net.now);
    let mut links = Vec::new();
    for &witness in witnesses {
        let link = net.link_between(witness, suspect).expect("neighbours");
        let back = net.link_between(suspect, witness).expect("neighbours");
        let node = net.nodes.get_mut(&witness).expect("a node of this net");
        node.handle_link_ends(now, link, at_witness.0.into(), at_witness.1.into());
        net.act(suspect, |node| {
            if let Some((theirs, ours)) = at_suspect {
                node.handle_link_ends(now, back, ours.into(), theirs.into());
            }
        });
        links.push((witness, link));
    }
    net.nodes.remove(&suspect);
    for (witness, link) in links {
        net.act(witness, |node| node.handle_closed_port(now, link));
    }
    let is_down = |net: &Net| {
        let is_down = |event: &Event| matches!(event, Event::NodeDown { .. });
        witnesses.iter().any(|id| net.count(*id, is_down) > 0)
    };
    net.run(Duration::from_secs(1));
    let is_early = is_down(&net);
    let is_report =
        |event: &Event| matches!(event, Event::ClosedPort { node, .. } if *node == suspect);
    for witness in witnesses {
        assert_eq!(net.count(*witness, is_report), usize::from(is_early));
    }
    net.run(Duration::from_secs(5));
    assert!(is_down(&net));
    is_early
}

#[test]
fn a_closed_port_on_direct_links_ends_a_member_early() {
    assert!(is_down_early(DIRECT, Some(DIRECT)));
}

#[test]
fn a_closed_port_is_no_evidence_if_either_end_is_behind_a_nat() {
    assert!(!is_down_early(("witness", "router"), Some(DIRECT)));
    assert!(!is_down_early(DIRECT, Some(("router", "suspect"))));
}

#[test]
fn a_closed_port_is_no_evidence_about_a_member_that_reports_no_addresses() {
    assert!(!is_down_early(DIRECT, None));
}

#[test]
fn the_shutdown_of_a_peer_is_reported_and_ends_no_member() {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    net.run(Duration::from_secs(5));
    let now = net.now;
    net.act(ids[1], |node| node.handle_peer_shutdown(now, ids[0]));
    net.run(Duration::from_secs(10));
    let is_report =
        |event: &Event| matches!(event, Event::ClosedPort { node, .. } if *node == ids[0]);
    assert_eq!(net.count(ids[2], is_report), 1);
    assert_eq!(
        net.count(ids[2], |event| matches!(event, Event::NodeDown { .. })),
        0
    );
}

#[test]
fn a_vacancy_reaches_all_members_ends_none_and_cannot_flood_them() {
    let mut net = Net::default();
    let ids = net.cluster(3, &Config::default());
    net.run(Duration::from_secs(5));
    let (now, name) = (net.now, net.nodes[&ids[1]].name(ids[0]).unwrap());
    for _ in 0..1000 {
        net.act(ids[1], |node| node.report_vacancy(now, &name));
    }
    net.run(Duration::from_secs(10));
    let is_vacancy =
        |event: &Event| matches!(event, Event::Vacancy { node, .. } if *node == ids[0]);
    let is_end = |event: &Event| matches!(event, Event::NodeDown { .. } | Event::ClosedPort { .. });
    assert_eq!(net.count(ids[2], is_vacancy), 64);
    assert_eq!(net.count(ids[2], is_end), 0);
}
