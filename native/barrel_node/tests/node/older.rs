// SPDX-License-Identifier: Apache-2.0

//! Nodes of releases before 0.6.0 are refused and reported.

use std::sync::Arc;
use std::time::Duration;

use crate::net::frames::{Claim, DIRECTORY, Delta, LEFT, REGISTRY, Record, UNREACHABLE};
use crate::net::{Net, ToyKeys, attack::Attack, key_of};
use barrel_node::{Config, Event, NodeId, Standing, Status, VERSIONS};
use bytes::Bytes;

const MINUTE: Duration = Duration::from_secs(60);

/// The versions that the releases from 0.3.0 to 0.5.0 offer. The transport refuses earlier ones.
const OLDER_VERSIONS: (u16, u16) = (1, 3);

fn start_older(net: &mut Net, number: u8, versions: (u16, u16)) -> NodeId {
    let config = Config {
        versions,
        ..Config::default()
    };
    net.start(number, config)
}

fn standings(net: &Net, id: NodeId) -> Vec<Option<Standing>> {
    let standing = |event: &Event| match event {
        Event::OlderNode { standing, .. } => Some(*standing),
        _ => None,
    };
    net.events[&id].iter().filter_map(standing).collect()
}

#[test]
fn an_older_node_is_refused_whichever_side_joins() {
    for older_joins in [true, false] {
        let mut net = Net::default();
        let current = net.start(1, Config::default());
        let older = start_older(&mut net, 2, OLDER_VERSIONS);
        match older_joins {
            true => net.join(older, current),
            false => net.join(current, older),
        }
        let failed = Event::ContactOlder(Bytes::copy_from_slice(&older.0));
        let failures = net.count(current, |event| *event == failed);
        assert_eq!(failures, usize::from(!older_joins));
        net.run(10 * MINUTE);
        assert_eq!(standings(&net, current), [Some(Standing::Stranger)]);
        assert_eq!(net.count(current, |event| *event == Event::Joined), 0);
        for id in [current, older] {
            assert_eq!(net.nodes[&id].members().len(), 1);
        }
    }
}

#[test]
fn a_refused_node_is_reported_until_it_stops_or_is_upgraded() {
    for is_upgraded in [true, false] {
        let mut net = Net::default();
        let current = net.start(1, Config::default());
        let older = start_older(&mut net, 2, OLDER_VERSIONS);
        net.join(older, current);
        net.kill(older);
        if is_upgraded {
            let keys = Arc::new(ToyKeys(key_of(2)));
            net.start_with(2, "n2@host", 2, Config::default(), keys);
            net.join(older, current);
        }
        net.run(Duration::from_secs(6));
        assert_eq!(standings(&net, current), [Some(Standing::Stranger), None]);
        assert_eq!(net.nodes[&current].members().is_up(older), is_upgraded);
    }
}

#[test]
fn a_node_of_the_previous_release_is_a_member() {
    let mut net = Net::default();
    let current = net.start(1, Config::default());
    let previous = start_older(&mut net, 2, (1, 4));
    net.join(current, previous);
    net.run(MINUTE);
    let (_, status) = net.nodes[&current].member(previous).expect("a member");
    assert_eq!((status, standings(&net, current)), (Status::Alive, vec![]));
}

/// Starts a node without contacts, whose disk remembers a peer with these versions. The transport
/// refuses the node at that peer's address.
fn start_beside_older_transport(versions: (u16, u16)) -> (Net, NodeId, NodeId) {
    let mut net = Net::default();
    let current = net.start(1, Config::default());
    let mut saved = net.nodes[&current].saved(net.now);
    net.kill(current);
    let peer = start_older(&mut net, 2, versions);
    saved.peers.seeds.push(peer);
    saved.records.push(net.nodes[&peer].record().clone());
    net.saved.insert(current, saved);
    net.older_transports.insert(peer);
    net.start_as(1, "n1@host", 2, Config::default());
    net.run(10 * MINUTE);
    (net, current, peer)
}

#[test]
fn a_remembered_node_that_the_transport_refuses_is_reported_until_it_stops() {
    let (mut net, current, older) = start_beside_older_transport((1, 2));
    assert_eq!(standings(&net, current), [Some(Standing::Stranger)]);
    net.kill(older);
    net.run(Duration::from_secs(6));
    assert_eq!(standings(&net, current), [Some(Standing::Stranger), None]);
}

#[test]
fn a_current_node_is_not_reported_for_an_older_one_at_its_address() {
    let (net, current, _) = start_beside_older_transport(VERSIONS);
    assert_eq!(standings(&net, current), []);
}

fn older_record() -> Record {
    Record {
        versions: OLDER_VERSIONS,
        ..Record::of([0xee; 32], "older@host")
    }
}

/// The peer of the test acts as a node of 0.6.0, which has accepted the older node.
fn pass_on_record(cluster: &mut Attack, record: &Record) {
    let delta = Delta::of(record.id(), record.incarnation, 0, 1);
    let delta = delta.add(1, cluster.stamp(), record.name.as_bytes(), &record.bytes());
    cluster.send(delta.gossip(DIRECTORY));
}

fn pass_on_status(cluster: &mut Attack, record: &Record, status: u8) {
    let claim = Claim {
        member: record.id(),
        incarnation: record.incarnation,
        refutation_seq: 0,
        status,
    };
    cluster.send(claim.gossip());
}

/// Counts the events by which the layer above would take a node for a working member.
fn count_member_events(net: &Net, id: NodeId, member: NodeId) -> usize {
    net.count(id, |event| match event {
        Event::NodeUp { node, .. } | Event::NodeDown { node, .. } => *node == member,
        Event::ServiceUp { origin, .. } => *origin == member,
        _ => false,
    })
}

#[test]
fn an_older_member_of_another_node_is_reported_and_counts_as_unreachable() {
    for end in [UNREACHABLE, LEFT] {
        let (mut cluster, record) = (Attack::of(2), older_record());
        pass_on_record(&mut cluster, &record);
        let service = Delta::of(record.id(), 1, 0, 1).add(1, cluster.stamp(), b"name", b"");
        cluster.send(service.gossip(REGISTRY));
        for id in &cluster.honest {
            let (_, status) = cluster.net.nodes[id].member(record.id()).expect("a record");
            assert_eq!(status, Status::Unreachable);
            assert_eq!(standings(&cluster.net, *id), [Some(Standing::Member)]);
        }
        pass_on_status(&mut cluster, &record, end);
        cluster.net.run(Duration::from_secs(1));
        for id in &cluster.honest {
            assert_eq!(standings(&cluster.net, *id), [Some(Standing::Member), None]);
            assert_eq!(count_member_events(&cluster.net, *id, record.id()), 0);
        }
    }
}

#[test]
fn an_older_member_is_up_after_its_upgrade() {
    let (mut cluster, record) = (Attack::of(1), older_record());
    pass_on_record(&mut cluster, &record);
    let upgraded = Record {
        incarnation: 2,
        versions: VERSIONS,
        ..record
    };
    pass_on_record(&mut cluster, &upgraded);
    let (net, id) = (&cluster.net, cluster.honest[0]);
    assert_eq!(standings(net, id), [Some(Standing::Member), None]);
    assert_eq!(count_member_events(net, id, upgraded.id()), 1);
    let (_, status) = net.nodes[&id].member(upgraded.id()).expect("a record");
    assert_eq!(status, Status::Alive);
}

#[test]
fn an_older_member_that_is_unreachable_or_has_left_is_not_reported_to_a_new_node() {
    for end in [UNREACHABLE, LEFT] {
        let (mut cluster, record) = (Attack::of(1), older_record());
        pass_on_record(&mut cluster, &record);
        pass_on_status(&mut cluster, &record, end);
        let (mut net, contact) = (cluster.net, cluster.honest[0]);
        let new = net.start(2, Config::default());
        net.join(new, contact);
        net.run(MINUTE);
        assert!(net.nodes[&new].members().is_up(contact));
        assert_eq!(standings(&net, new), []);
    }
}
