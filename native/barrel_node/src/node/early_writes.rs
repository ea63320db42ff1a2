// SPDX-License-Identifier: Apache-2.0

//! Lets a write win against earlier values that its node has not fetched yet.
//!
//! The first sync of a large map takes long, and writes do not wait for its end. A removal is then
//! written although the key has no value here. A replica also sends its clock when a sync begins,
//! so that the peer stamps its writes above all entries that it is about to fetch.

use barrel_ormap::Hlc;

use super::Node;
use crate::queue::Class;
use crate::stores::WriteError;
use crate::topic::Topic;
use crate::wire::{Frame, SyncMessage};
use crate::{NodeId, Now};

impl Node {
    /// Like [`Node::map_remove`], but writes a removal also for a key without a value.
    ///
    /// # Errors
    /// As for [`Node::map_remove`].
    pub fn map_erase(&mut self, now: Now, map: Topic, key: &[u8]) -> Result<(), WriteError> {
        if !self.map_remove(now, map, key)?
            && let Some(store) = self.stores.maps.get_mut(&map)
        {
            store.remove_unseen(now, &mut self.clock, key);
            self.pump(now);
        }
        Ok(())
    }

    /// Sends the clock to a peer whose message shows that it may lack entries of a map.
    pub(super) fn share_clock(&mut self, now: Now, peer: NodeId, msg: &SyncMessage) {
        let may_lack_entries = match (self.map(msg.topic()), msg) {
            (Some(store), SyncMessage::Root { root, .. }) => store.root() != *root,
            (Some(_), SyncMessage::Wants { .. }) => true,
            _ => false,
        };
        if may_lack_entries {
            self.send(
                now,
                peer,
                Class::Repair,
                &Frame::Latest(self.clock.latest()),
            );
        }
    }

    pub(super) fn on_latest_stamp(&mut self, now: Now, peer: NodeId, stamp: Hlc) {
        self.clock.follow(now.wall_ms, stamp);
        if let Some(up) = self.links.up_mut(peer) {
            up.latest = Some(stamp);
        }
    }
}
