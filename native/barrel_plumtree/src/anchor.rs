// SPDX-License-Identifier: Apache-2.0

//! Decides whether a new link starts eager or lazy.
//!
//! In the paper every new link starts eager. That is right while no tree exists: the first
//! message floods and finds the fastest paths. Later each such link costs one or two duplicates,
//! because most new links replace lazy ones or fill a view, and the tree is connected without
//! them. With five neighbours per node, three links in five are lazy.
//!
//! So after the first message a new link starts lazy, unless the node is *detached* from the
//! tree. A node's *anchor* is the neighbour that delivered the last message. On each tree link
//! one end has the other as its anchor. When the link fails, that end is detached and repairs the
//! tree: its next new links become anchors, start eager, and send GRAFT to make the other end
//! eager too. It takes several anchors because the first may be its own descendant, or detached
//! as well. The next message keeps the fastest of these links and prunes the others.
//!
//! For a detached node an announced message is more likely missing than late, so the node grafts
//! after two round trips instead of T1. Its descendants wait for T1 and get the message from it.
//! When all of them waited for T1, replacing one link near the origin cost 2 % duplicates of the
//! next message.
//!
//! Trade-off: when two partitions with a tree each merge, neither end of the new link is
//! detached, so the first message to cross it waits for T1.

use std::fmt::Debug;
use std::hash::Hash;

use crate::message::Message;
use crate::neighbor::Neighbor;
use crate::plumtree::Plumtree;

/// Anchors wanted by a node that is attached to the tree.
pub(crate) const ATTACHED_ANCHORS: usize = 1;

/// Anchors wanted by a node that is new or has lost an anchor.
///
/// Two random links per node connect a large random graph; with three, paths are nearly as short
/// as with five. Measured after 80 % of 4,000 nodes failed, with 10 ms links, the first message
/// reaches the last survivor in 130 ms with two anchors (0.75 duplicates per node), in 90 ms with
/// three (1.5) and in 70 ms with all links eager (2.3).
pub(crate) const DETACHED_ANCHORS: usize = 3;

impl<P: Copy + Ord + Debug, I: Clone + Ord + Debug + Hash> Plumtree<P, I> {
    pub(crate) fn add_neighbor(&mut self, peer: P) {
        let mut neighbor = Neighbor::new();
        neighbor.anchor = self.anchors().count() < self.anchors_wanted;
        neighbor.eager = neighbor.anchor || !self.has_tree;
        let is_anchor = neighbor.anchor;
        self.neighbors.insert(peer, neighbor);
        if is_anchor {
            self.send(peer, Message::Graft { id: None, round: 0 });
        }
    }

    pub(crate) fn remove_neighbor(&mut self, peer: P) {
        let gone = self.neighbors.remove(&peer);
        if gone.is_some_and(|neighbor| neighbor.anchor) {
            self.anchors_wanted = DETACHED_ANCHORS;
        }
    }

    /// Makes `from` the only anchor, and eager. The node is attached afterwards.
    pub(crate) fn set_anchor(&mut self, from: P) {
        self.has_tree = true;
        self.anchors_wanted = ATTACHED_ANCHORS;
        for (peer, neighbor) in &mut self.neighbors {
            neighbor.anchor = *peer == from;
        }
        self.set_eager(from, true);
    }

    /// Whether the node is new or has lost an anchor, and has received no message since.
    pub(crate) fn is_detached(&self) -> bool {
        self.anchors_wanted == DETACHED_ANCHORS
    }

    pub(crate) fn anchors(&self) -> impl Iterator<Item = P> {
        let anchors = self.neighbors.iter().filter(|(_, n)| n.anchor);
        anchors.map(|(peer, _)| *peer)
    }
}
