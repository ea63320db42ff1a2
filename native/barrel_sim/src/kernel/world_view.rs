//! Inspecting a world.

use super::conn::Phase;
use super::hash::LogHash;
use super::linklog::Incarnation;
use super::machine::{Machine, NodeNo, Now};
use super::slot::Counts;
use super::time::Time;
use super::world::{NodeEvent, World};

impl<M: Machine> World<M> {
    /// The current virtual time.
    #[must_use]
    pub fn now(&self) -> Time {
        self.now
    }

    /// The number of nodes, including those that are down.
    #[must_use]
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Whether the world has no nodes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The machine of a node, if it is running.
    #[must_use]
    pub fn machine(&self, node: NodeNo) -> Option<&M> {
        self.nodes.get(node as usize)?.machine.as_ref()
    }

    /// The numbers of all running nodes.
    #[must_use]
    pub fn running(&self) -> Vec<NodeNo> {
        let slots = self.nodes.iter().filter(|slot| slot.machine.is_some());
        slots.map(|slot| slot.who.node).collect()
    }

    /// The current or last incarnation of a node.
    #[must_use]
    pub fn incarnation(&self, node: NodeNo) -> Incarnation {
        self.nodes[node as usize].who
    }

    /// The clocks of a node.
    #[must_use]
    pub fn clock(&self, node: NodeNo) -> Now {
        self.nodes[node as usize].now(self.now, self.config.wall_ms)
    }

    /// The traffic counters of a node.
    #[must_use]
    pub fn counts(&self, node: NodeNo) -> &Counts {
        &self.nodes[node as usize].counts
    }

    /// The links of a node that are opening or up.
    #[must_use]
    pub fn open_links(&self, node: NodeNo) -> usize {
        self.nodes[node as usize].links.len()
    }

    /// Sets the counts of all nodes to zero.
    pub fn reset_counts(&mut self) {
        for slot in &mut self.nodes {
            slot.counts = Counts::default();
        }
    }

    /// The batches on a node's disk, oldest first.
    #[must_use]
    pub fn disk(&self, node: NodeNo) -> &[M::Batch] {
        &self.nodes[node as usize].disk
    }

    /// Takes the events that the nodes have emitted since the last call.
    pub fn take_events(&mut self) -> Vec<NodeEvent<M::Event>> {
        std::mem::take(&mut self.events)
    }

    /// The history hash: a running hash over all inputs and events.
    #[must_use]
    pub fn hash(&self) -> LogHash {
        self.hash
    }

    /// The number of executed events.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.steps
    }

    /// The number of scheduled events.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.queue.len()
    }

    /// Whether both nodes have the same link up.
    #[must_use]
    pub fn is_linked(&self, a: NodeNo, b: NodeNo) -> bool {
        let knows = |from: NodeNo, to: NodeNo| {
            let which = self.nodes[from as usize].links.get(&to)?;
            let conn = self.conns.find(*which)?;
            (conn.ends[conn.end_of(from)].phase == Phase::Up).then_some(*which)
        };
        knows(a, b).is_some() && knows(a, b) == knows(b, a)
    }
}
