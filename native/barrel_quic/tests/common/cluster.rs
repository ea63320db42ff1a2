//! A directory that test nodes share in place of the gossip node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use barrel_quic::identity::PublicKey;
use barrel_quic::identity::name::NodeName;
use barrel_quic::link::{Directory, Member};
use parking_lot::Mutex;

use super::{Node, Plan, TRANSIENT};

#[derive(Default)]
pub(crate) struct Cluster {
    members: Mutex<BTreeMap<NodeName, Member>>,
    /// The keys that every node takes for those of its neighbours.
    pub(crate) neighbours: Mutex<Vec<PublicKey>>,
}

/// The directory as one node sees it.
struct View(Arc<Cluster>, Option<NodeName>);

impl Cluster {
    /// Starts a member.
    pub(crate) fn start(self: &Arc<Self>, mut plan: Plan) -> Node {
        plan.directory = Some(Arc::new(View(
            Arc::clone(self),
            plan.name.member().cloned(),
        )));
        let node = plan.start();
        let member = Member {
            key: node.key(),
            addresses: vec![node.address()],
            outside: None,
            is_up: true,
            tcp_port: node.endpoint.tcp_port(),
            relays: Vec::new(),
            is_open_relay: true,
        };
        self.members.lock().insert(node.name(), member);
        node
    }

    pub(crate) fn change(&self, node: &Node, change: impl FnOnce(&mut Member)) {
        change(self.members.lock().get_mut(&node.name()).unwrap());
    }
}

impl Directory for View {
    fn member(&self, name: &NodeName) -> Option<Member> {
        self.0.members.lock().get(name).cloned()
    }

    fn relay_candidates(&self, target: Option<&NodeName>, most: usize) -> Vec<NodeName> {
        let members = self.0.members.lock();
        let is_other = |name: &&NodeName| ![target, self.1.as_ref()].contains(&Some(name));
        members
            .keys()
            .filter(is_other)
            .take(most)
            .cloned()
            .collect()
    }

    fn may_search(&self, tag: &[u8]) -> bool {
        tag != TRANSIENT
    }

    fn is_behind_nat(&self) -> bool {
        false
    }

    fn handle_relays_changed(&self) {}

    fn has_neighbour(&self) -> bool {
        !self.0.neighbours.lock().is_empty()
    }

    fn is_neighbour(&self, key: &PublicKey) -> bool {
        self.0.neighbours.lock().contains(key)
    }

    fn is_shared(&self, _name: &NodeName, _address: SocketAddr, _heard_at: Instant) -> bool {
        false
    }

    fn report_vacancy(self: Arc<Self>, _name: &NodeName) {}

    fn request_probe(self: Arc<Self>, _name: &NodeName) {}
}
