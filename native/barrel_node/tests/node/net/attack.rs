// SPDX-License-Identifier: Apache-2.0

//! A cluster of honest nodes with one hostile peer, whose frames the test writes.

use std::collections::BTreeSet;
use std::time::Duration;

use barrel_node::{CloseReason, Config, Event, NodeId, Violation};
use bytes::Bytes;

use super::frames::{self, DIRECTORY, Delta, Record};
use super::{Net, key_of};

/// The number of the hostile peer.
const ATTACKER: u8 = 200;

/// Honest nodes, and an attacker that is a member and a neighbour of the first of them.
pub struct Attack {
    pub net: Net,
    pub honest: Vec<NodeId>,
    pub attacker: NodeId,
}

impl Attack {
    /// Starts `count` honest nodes, each with a service.
    pub fn of(count: u8) -> Self {
        Self::with(count, &Config::default())
    }

    pub fn with(count: u8, config: &Config) -> Self {
        let mut net = Net::default();
        let honest = net.cluster(count, config);
        Self::around(net, honest)
    }

    /// Adds the attacker to existing nodes.
    pub fn around(mut net: Net, honest: Vec<NodeId>) -> Self {
        net.run(Duration::from_secs(5));
        let attacker = net.add_fake_peer(ATTACKER);
        let mut attack = Self {
            net,
            honest,
            attacker,
        };
        for id in attack.honest.clone() {
            attack.register(id, &format!("before {id:?}"));
        }
        attack.connect();
        let record = attack.record();
        let delta = Delta::of(attack.attacker, 1, 0, 1).add(
            1,
            attack.stamp(),
            record.name.as_bytes(),
            &record.bytes(),
        );
        attack.send(delta.gossip(DIRECTORY));
        attack.net.run(Duration::from_secs(1));
        assert!(
            attack.all_violations().is_empty(),
            "a member like any other so far"
        );
        for id in &attack.honest {
            assert!(attack.net.nodes[id].members().is_up(attack.attacker));
        }
        attack
    }

    pub fn record(&self) -> Record {
        Record::of(key_of(ATTACKER), "ghost@host")
    }

    /// A timestamp of the current time.
    pub fn stamp(&self) -> u64 {
        self.net.now.wall_ms << 16
    }

    /// Opens a new link to the first node and becomes its neighbour.
    pub fn connect(&mut self) {
        let first = self.honest[0];
        self.net.link(self.attacker, first);
        self.send(frames::greeting(&self.record().bytes()));
        self.send(frames::join(&[]));
    }

    /// Sends a frame to the first node. Returns `false` if there is no link.
    pub fn send(&mut self, frame: impl Into<Bytes>) -> bool {
        self.net.inject(self.attacker, self.honest[0], frame)
    }

    /// Sends up to `times` frames, until the link is closed. Returns how many were sent.
    pub fn send_repeatedly(&mut self, times: usize, frame: impl Fn(usize) -> Vec<u8>) -> usize {
        (0..times).take_while(|at| self.send(frame(*at))).count()
    }

    pub fn is_neighbor(&self) -> bool {
        self.net.nodes[&self.honest[0]]
            .overlay()
            .is_active(self.attacker)
    }

    /// All reported violations, with their peers.
    pub fn all_violations(&self) -> BTreeSet<(NodeId, Violation)> {
        let all = self.net.events.values().flatten();
        all.filter_map(|event| match event {
            Event::Misbehaved { peer, what } => Some((*peer, *what)),
            _ => None,
        })
        .collect()
    }

    /// The attacker's reported violations. Asserts that no other node was reported.
    pub fn violations(&self) -> Vec<Violation> {
        let all = self.all_violations();
        assert!(
            all.iter().all(|(peer, _)| *peer == self.attacker),
            "{all:?}"
        );
        all.into_iter().map(|(_, what)| what).collect()
    }

    /// The reasons for which the first node has closed links to the attacker.
    pub fn closed(&self) -> Vec<CloseReason> {
        let first = self.honest[0];
        let of = |(who, peer, _): &&(NodeId, NodeId, CloseReason)| {
            (*who, *peer) == (first, self.attacker)
        };
        self.net
            .closed
            .iter()
            .filter(of)
            .map(|(.., reason)| *reason)
            .collect()
    }

    pub fn register(&mut self, who: NodeId, key: &str) {
        let now = self.net.now;
        self.net.act(who, |node| {
            node.register(now, key.as_bytes(), b"pid")
                .expect("room for a service");
            node.commit(now);
        });
    }

    /// Whether `who` has exactly one service of `owner` with this key.
    fn sees(&self, who: NodeId, owner: NodeId, key: &str) -> bool {
        let entries = self.net.nodes[&who].registry().entries(owner);
        entries
            .filter(|(pair, _)| pair.key() == key.as_bytes())
            .count()
            == 1
    }

    /// Asserts that all honest nodes are within their limits.
    pub fn assert_within_limits(&self) {
        for (id, node) in &self.net.nodes {
            let (usage, limit) = (node.usage(), node.max_usage(self.net.links_of(*id)));
            assert_eq!(usage.exceeds(&limit), None, "{id:?} {usage:?}");
        }
    }

    /// Asserts that the honest nodes converge, receive broadcasts, consider each other up, and
    /// have not reported each other.
    pub fn assert_recovers(&mut self) {
        self.assert_within_limits();
        self.net.run(Duration::from_secs(60));
        let (first, last) = (self.honest[0], self.honest[self.honest.len() - 1]);
        self.register(last, "after");
        let now = self.net.now;
        self.net.act(first, |node| {
            node.broadcast(now, Bytes::from_static(b"after"))
                .expect("room")
        });
        self.net.run(Duration::from_secs(20));
        self.violations();
        self.assert_within_limits();
        let is_broadcast =
            |event: &Event| matches!(event, Event::Broadcast { body, .. } if body == "after");
        for id in &self.honest {
            assert!(
                self.sees(*id, last, "after"),
                "{id:?} sees what was registered after"
            );
            assert_eq!(
                self.net.count(*id, is_broadcast),
                usize::from(*id != first),
                "{id:?} receives a broadcast"
            );
            for other in &self.honest {
                assert!(
                    self.sees(*id, *other, &format!("before {other:?}")),
                    "{id:?} {other:?}"
                );
                assert!(
                    self.net.nodes[id].members().is_up(*other),
                    "{id:?} considers {other:?} up"
                );
            }
            let overlay = self.net.nodes[id].overlay();
            assert!(
                self.honest.iter().any(|other| overlay.is_active(*other)),
                "{id:?} is alone"
            );
        }
    }
}
