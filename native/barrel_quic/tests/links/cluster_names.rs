//! Links between nodes whose tokens name a cluster.

use barrel_quic::identity::token::Affiliation;
use barrel_quic::seam::{Code, LinkEnd, OpenError};

use crate::common::tokens::{Issuer, token_trust};
use crate::common::{Event, Node, Plan};

const REFUSED: Option<OpenError> = Some(OpenError::RefusedByPeer(Code::OtherCluster));

fn start(issuer: &Issuer, mut plan: Plan, cluster: Option<&str>) -> Node {
    let token = issuer.token_with(|request| request.cluster = cluster.map(str::to_owned));
    plan.tokens = Some(token_trust(&plan.name, &token, false));
    plan.start()
}

/// One member of production, one of staging, and two without a name.
fn members(issuer: &Issuer) -> [Node; 4] {
    let clusters = [
        ("p@h", Some("production")),
        ("s@h", Some("staging")),
        ("u@h", None),
        ("v@h", None),
    ];
    clusters.map(|(name, cluster)| start(issuer, Plan::member(name), cluster))
}

#[test]
fn a_member_or_client_of_another_cluster_gets_no_link() {
    let issuer = Issuer::new();
    let [production, staging, ..] = members(&issuer);
    let client = start(&issuer, Plan::client("h"), Some("staging"));
    assert_eq!(staging.open(&production).err(), REFUSED);
    assert_eq!(client.open(&production).err(), REFUSED);
    assert!(
        !production
            .events()
            .iter()
            .any(|event| matches!(event, Event::Up(..)))
    );
    client.pair(&staging);
}

#[test]
fn a_member_without_a_name_links_to_one_cluster_only() {
    let [production, staging, initiator, acceptor] = members(&Issuer::new());
    initiator.pair(&production);
    production.pair(&acceptor);
    for unnamed in [initiator, acceptor] {
        assert_eq!(unnamed.open(&staging).err(), REFUSED);
        assert_eq!(staging.open(&unnamed).err(), REFUSED);
    }
}

#[test]
fn a_link_ends_when_its_nodes_adopt_different_names() {
    let [production, staging, first, second] = members(&Issuer::new());
    let _streams = [
        first.pair(&second),
        first.pair(&production),
        second.pair(&staging),
    ];
    assert!(matches!(
        first.down(),
        LinkEnd::Local(Code::OtherCluster) | LinkEnd::PeerClosed(Code::OtherCluster)
    ));
}

#[test]
fn a_client_neither_adopts_a_name_nor_passes_one_on() {
    let issuer = Issuer::new();
    let [production, staging, unnamed, _] = members(&issuer);
    start(&issuer, Plan::client("h"), Some("staging")).pair(&unnamed);
    assert_eq!(unnamed.plan.tokens().affiliation(), Affiliation::Unnamed);
    let client = start(&issuer, Plan::client("h"), None);
    client.pair(&production);
    client.pair(&staging);
}
