// SPDX-License-Identifier: Apache-2.0

//! Syncs logs that are too large for a peer of version 1.
//!
//! That peer must get the library's entries, or it would elect another leader and own other
//! partitions. So its answers cover all operations, but describe the names as removed. Its copy has
//! no hole, and later broadcasts and syncs apply as usual. Each answer also removes the names that
//! broadcasts have added there.
//!
//! The copy fails the audit, so the peer keeps requesting a repair from the origin. That brings the
//! names once the log fits. It also completes the copy of a node that has joined through the peer.
//! A node that has the whole log must not lose its names to such a copy, and fetches elsewhere.

use barrel_ormap::{Delta, Removes, Summary};

use crate::node::Node;
use crate::stores::Arrival;
use crate::topic::Topic;
use crate::{NodeId, Now};

impl Node {
    /// Whether `peer` has greeted this node with version 1.
    pub(crate) fn has_version_1_link(&self, peer: NodeId) -> bool {
        self.links.up(peer).is_some_and(|up| up.version == 1)
    }

    /// Whether `peer` gets the log of `origin` without names.
    pub(super) fn is_oversized_for(&self, peer: NodeId, origin: NodeId) -> bool {
        self.has_version_1_link(peer) && self.is_oversized(origin)
    }

    /// Removes the summaries of the logs that `peer` has without names. If the peer is ahead in
    /// one, this node syncs with the origin instead.
    pub(super) fn skip_oversized_logs(&mut self, now: Now, peer: NodeId, all: &mut Vec<Summary>) {
        all.retain(|theirs| {
            let origin = theirs.origin;
            if origin == self.id() || !self.is_oversized_for(peer, origin) {
                return true;
            }
            if self.stores.registry.context(origin) < Some((theirs.inc, theirs.base)) {
                self.start_sync(now, origin, Topic::REGISTRY);
            }
            false
        });
    }

    /// Whether a delta may be the live set of a copy without names. The tree forwards the one with
    /// which a node has answered a graft.
    pub(crate) fn may_lack_names(&self, from: NodeId, delta: &Delta, arrival: Arrival) -> bool {
        matches!(delta.removes, Removes::LiveSet(_))
            && (self.is_oversized_for(from, delta.origin)
                || arrival == Arrival::Broadcast && self.exceeds_version_1(delta.origin))
    }
}
