// SPDX-License-Identifier: Apache-2.0

//! Requests to dial back.

use std::time::Duration;

use crate::net::Net;
use barrel_node::{Config, DialPurpose, NodeId};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_request_to_dial_back_is_passed_on_to_its_member_and_not_repeated_at_once() {
    let mut net = Net::default();
    let ids = net.cluster(30, &Config::default());
    net.run(20 * SECOND);
    let (asker, now) = (ids[0], net.now);
    let request = |net: &mut Net, name: &str| {
        let before = net.frames.len();
        net.act(asker, |node| {
            node.request_dial_back(now, name, DialPurpose::Application);
        });
        net.frames.len() - before
    };
    assert_eq!(request(&mut net, "unknown@host"), 0);
    assert_eq!(request(&mut net, "n1@host"), 0, "the node itself");
    let unlinked = |id: &&NodeId| net.link_between(asker, **id).is_none();
    let far = *ids[1..].iter().find(unlinked).expect("no full mesh");
    let name = net.nodes[&asker].name(far).expect("a member");
    assert!(request(&mut net, &name) > 0);
    assert_eq!(request(&mut net, &name), 0);
    net.run(SECOND);
    assert!(net.link_between(asker, far).is_some());
}
