// SPDX-License-Identifier: Apache-2.0

//! Nodes in production and in development never share a cluster.

use std::time::Duration;

use barrel_node::{Config, Event, Mode, NodeId};
use bytes::Bytes;

use crate::net::Net;

const MINUTE: Duration = Duration::from_secs(60);

fn start(net: &mut Net, number: u8, mode: Mode) -> NodeId {
    let id = net.start(number, Config::default());
    let addresses = [format!("host:{number}"), format!("reach {}", mode.word())];
    let now = net.now;
    net.act(id, |node| {
        node.set_addresses(now, addresses.map(Bytes::from).into())
    });
    id
}

fn has_seen(net: &Net, observer: NodeId, other: NodeId) -> bool {
    let is_up = |event: &Event| matches!(event, Event::NodeUp { node, .. } if *node == other);
    net.count(observer, is_up) > 0
}

#[test]
fn the_two_modes_refuse_each_other_whichever_side_joins() {
    let modes = [Mode::Production, Mode::Development];
    for [own, other] in [modes, [modes[1], modes[0]]] {
        let mut net = Net::default();
        let joiner = start(&mut net, 1, own);
        let contact = start(&mut net, 2, other);
        net.join(joiner, contact);
        net.run(10 * MINUTE);
        let failed = Event::ContactInOtherMode(Bytes::copy_from_slice(&contact.0), other);
        // This network drops the frames of a closed link, so only the first to refuse knows why.
        let is_refusal =
            |event: &Event| matches!(event, Event::OtherMode { mode, .. } if *mode == own);
        assert!(net.count(joiner, |event| *event == failed) + net.count(contact, is_refusal) > 0);
        for id in [joiner, contact] {
            assert_eq!(net.nodes[&id].members().len(), 1);
        }
    }
}

#[test]
fn nodes_in_one_mode_join() {
    for mode in [Mode::Production, Mode::Development] {
        let mut net = Net::default();
        let [one, other] = [1, 2].map(|number| start(&mut net, number, mode));
        net.join(one, other);
        net.run(MINUTE);
        assert!(has_seen(&net, one, other) && has_seen(&net, other, one));
    }
}

#[test]
fn development_leaves_when_a_node_without_a_mode_brings_it_to_production() {
    for order in [[0, 1], [1, 0]] {
        let mut net = Net::default();
        let production = start(&mut net, 1, Mode::Production);
        let development = start(&mut net, 2, Mode::Development);
        let between = net.start(3, Config::default());
        for index in order {
            net.join([production, development][index], between);
            net.run(MINUTE);
        }
        net.run(10 * MINUTE);
        assert!(!has_seen(&net, production, development));
        assert_eq!(
            net.count(development, |event| *event == Event::LeftProduction),
            1
        );
        assert_eq!(net.nodes[&production].members().len(), 2);
    }
}
