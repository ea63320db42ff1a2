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

use barrel_ormap::Summary;

use super::{Context, Syncs};
use crate::NodeId;
use crate::topic::Topic;

impl Syncs {
    /// Removes the summaries of the logs that `peer` has without names. If the peer is ahead in
    /// one, this node syncs with the origin instead.
    pub(super) fn skip_oversized_logs(
        &mut self,
        cx: &mut Context,
        peer: NodeId,
        all: &mut Vec<Summary>,
    ) {
        all.retain(|theirs| {
            let origin = theirs.origin;
            if origin == cx.me || !cx.links.has_version_1(peer) || !cx.room().is_oversized(origin) {
                return true;
            }
            if cx.stores.registry.context(origin) < Some((theirs.inc, theirs.base)) {
                self.start_sync(cx, origin, Topic::REGISTRY);
            }
            false
        });
    }
}
