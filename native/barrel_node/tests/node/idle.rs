// SPDX-License-Identifier: Apache-2.0

//! The links of an idle cluster.

use std::time::Duration;

use crate::net::Net;
use barrel_node::{Config, LinkDown, NodeId};

const MINUTE: Duration = Duration::from_secs(60);

fn three_neighbours() -> Config {
    let mut config = Config::default();
    config.overlay.active_size = Some(3);
    config
}

/// Adds nodes with these numbers to the cluster of `contact`.
fn add(
    net: &mut Net,
    numbers: impl IntoIterator<Item = u8>,
    config: &Config,
    contact: NodeId,
) -> Vec<NodeId> {
    let start = |number| {
        let id = net.start(number, config.clone());
        net.join(id, contact);
        id
    };
    numbers.into_iter().map(start).collect()
}

#[test]
fn a_small_cluster_repeats_no_handshake_whatever_the_sizes_of_its_views() {
    for size in 5..=8 {
        for defaults in 1..=size {
            let mut net = Net::default();
            let contact = net.cluster(defaults, &Config::default())[0];
            add(&mut net, defaults + 1..=size, &three_neighbours(), contact);
            net.run(MINUTE);
            net.closed.clear();
            net.run(5 * MINUTE);
            assert_eq!(net.closed, [], "{defaults} of {size} have the defaults");
        }
    }
}

/// The other nodes close their idle links, because the cluster is not small for them.
#[test]
fn a_node_keeps_its_links_by_its_own_small_cluster_size() {
    let mut net = Net::default();
    let contact = net.cluster(15, &Config::default())[0];
    let mut config = three_neighbours();
    config.overlay.small_cluster_size = 16;
    let device = add(&mut net, [16], &config, contact)[0];
    net.run(10 * MINUTE);
    net.closed.clear();
    net.run(10 * MINUTE);
    assert_eq!(net.links_of(device), 15);
    // A neighbour that has dialled the device closes that link once, after a switch.
    let closed = net.closed.iter();
    assert!(
        closed
            .filter(|(a, b, _)| [*a, *b].contains(&device))
            .count()
            <= 3
    );
}

#[test]
fn kept_links_are_closed_when_the_cluster_grows() {
    let mut net = Net::default();
    let ids = net.cluster(8, &three_neighbours());
    net.run(2 * MINUTE);
    assert!(ids.iter().all(|id| net.links_of(*id) == 7));
    add(&mut net, [9], &three_neighbours(), ids[0]);
    net.run(MINUTE);
    assert!(ids.iter().all(|id| net.links_of(*id) < 7));
}

#[test]
fn a_node_that_has_left_keeps_no_link() {
    let mut net = Net::default();
    let ids = net.cluster(8, &three_neighbours());
    net.run(2 * MINUTE);
    let now = net.now;
    net.act(ids[4], |node| node.leave(now));
    net.run(MINUTE);
    assert_eq!(net.links_of(ids[4]), 0);
}

/// No link fails, so only a probe can find such a node.
#[test]
fn a_node_that_closes_its_links_and_stops_is_found_in_a_quiet_cluster() {
    let mut net = Net::default();
    let mut ids = net.cluster(40, &Config::default());
    for _ in 0..3 {
        net.run(10 * MINUTE);
        let (stopped, now) = (ids.remove(1), net.now);
        let link_from = |id: &NodeId| Some((*id, net.link_between(*id, stopped)?));
        let links: Vec<_> = ids.iter().filter_map(link_from).collect();
        for (peer, link) in links {
            let node = net.nodes.get_mut(&peer).expect("a node of this net");
            node.handle_link_down(now, link, LinkDown::Closed);
        }
        net.kill(stopped);
        net.run(Duration::from_secs(21));
        assert!(ids.iter().all(|id| !net.nodes[id].members().is_up(stopped)));
    }
}
