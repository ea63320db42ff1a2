// SPDX-License-Identifier: Apache-2.0

//! Nodes whose replies take longer than the timeouts of requests and of idle links.

use std::time::Duration;

use crate::net::Net;
use barrel_node::{Config, Event};

#[test]
fn a_join_with_slow_replies_keeps_its_link_and_succeeds() {
    let mut net = Net::default();
    let ids = net.cluster(20, &Config::default());
    net.run(Duration::from_secs(20));
    let late = net.start(100, Config::default());
    net.delay = Duration::from_secs(4);
    net.join(late, ids[0]);
    net.run(Duration::from_secs(9));
    assert!(net.nodes[&late].overlay().is_active(ids[0]));
    assert!(!net.closed.iter().any(|(by, ..)| *by == late));

    net.run(Duration::from_secs(120));
    assert_eq!(net.nodes[&late].members().up(), 21);
    let is_failure = |event: &Event| matches!(event, Event::JoinFailed(_) | Event::NodeDown { .. });
    assert!(!net.events.values().flatten().any(is_failure));
}
