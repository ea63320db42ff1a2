// SPDX-License-Identifier: Apache-2.0

//! A node whose packets are lost still accepts links, which its peer opens on an idle connection.

use std::time::Duration;

use crate::net::Net;
use barrel_hyparview::LinkDown;
use barrel_node::{Config, Link, NodeId};

const SECOND: Duration = Duration::from_secs(1);

/// A link that only the accepting node has.
const HALF_OPEN: Link = Link(1 << 40);

/// A cluster, one of its nodes, and a neighbour of that node.
fn neighbours(size: u8) -> (Net, NodeId, NodeId) {
    let mut net = Net::default();
    let node = net.cluster(size, &Config::default())[1];
    net.run(600 * SECOND);
    let peer = net.nodes[&node].overlay().active().next();
    (net, node, peer.expect("a neighbour"))
}

#[test]
fn a_link_that_its_opener_gives_up_before_the_greeting_leads_to_a_verdict() {
    for size in [2, 3, 8, 20] {
        for has_failed_first in [false, true] {
            let (mut net, mute, peer) = neighbours(size);
            let (now, old) = (net.now, net.link_between(mute, peer).expect("a link"));
            net.cut.insert(mute);
            net.act(mute, |node| {
                if has_failed_first {
                    node.handle_link_down(now, old, LinkDown::Failed);
                    // The redial gets no result, because the new link answers it.
                    while node.poll_output().is_some() {}
                }
                node.handle_link_up(now, peer, HALF_OPEN, None);
            });
            net.partition(&[mute]);
            net.run(5 * SECOND);
            assert!(net.nodes[&mute].members().is_up(peer));

            let now = net.now;
            net.act(mute, |node| {
                node.handle_accepted_link_down(now, HALF_OPEN, LinkDown::Closed)
            });
            net.run(4 * SECOND);
            let is_up = net.nodes[&mute].members().is_up(peer);
            assert!(!is_up, "{size} nodes, {has_failed_first}");
        }
    }
}

#[test]
fn an_opener_that_was_only_slow_answers_the_redial_and_is_not_suspected() {
    let (mut net, node, peer) = neighbours(3);
    let now = net.now;
    net.act(node, |node| {
        node.handle_link_up(now, peer, HALF_OPEN, None);
        node.handle_accepted_link_down(now, HALF_OPEN, LinkDown::Closed);
    });
    net.run(60 * SECOND);
    assert_eq!(net.nodes[&node].members().stats().suspicions, 0);
}

#[test]
fn a_close_after_the_greeting_is_no_failure() {
    let (mut net, node, peer) = neighbours(2);
    let (now, link) = (net.now, net.link_between(node, peer).expect("a link"));
    net.cut.insert(node);
    net.act(node, |node| {
        node.handle_accepted_link_down(now, link, LinkDown::Closed)
    });
    assert_eq!(net.nodes[&node].members().stats().suspicions, 0);
}
