// SPDX-License-Identifier: Apache-2.0

//! Internal entries and internal broadcasts, which carry features of the library such as groups.
//!
//! An internal entry is a registry entry that is not a service. It travels and is hidden like a
//! service. Its key begins with a zero byte and a kind byte, and does not have the length of a key
//! that announces a map. This crate reads the kind only to decide how much room an entry has.

use barrel_ormap::delta::MAX_CHUNK;
use barrel_plumtree::DeliveryOutcome;
use bytes::Bytes;

use super::Node;
use crate::event::Event;
use crate::registry_keys::is_internal;
use crate::stores::WriteError;
use crate::topic::{MessageId, Topic};
use crate::{Now, wire};

/// The largest internal broadcast. A node that does not know the topic rejects a larger one.
const MAX_INTERNAL_BODY: usize = MAX_CHUNK;

impl Node {
    /// Writes an internal entry of this node, or removes it if `value` is `None`. The change is
    /// broadcast by the next [`Node::commit`]. Only other nodes emit an event for it.
    ///
    /// # Errors
    /// If the key is not internal, the entry is too large or the registry is full. Nothing has
    /// changed.
    pub fn write_entry(
        &mut self,
        now: Now,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), WriteError> {
        if !is_internal(key) {
            return Err(WriteError::Reserved);
        }
        match value {
            // Writers repeat their entries when they cannot know what this node has.
            _ if self.stores.registry.own_value(key) == value => Ok(()),
            Some(value) => self.insert_own(now, key, value),
            None => {
                self.stores.registry.remove(key);
                self.pump(now);
                Ok(())
            }
        }
    }

    pub(super) fn deliver_internal(
        &mut self,
        now: Now,
        id: MessageId,
        body: Bytes,
    ) -> DeliveryOutcome {
        if body.len() > MAX_INTERNAL_BODY {
            return DeliveryOutcome::Rejected;
        }
        let bodies = match id.topic {
            Topic::BUNDLE => wire::decode_bundle(body.clone()),
            _ => Ok(vec![body.clone()]),
        };
        let Ok(bodies) = bodies else {
            return DeliveryOutcome::Rejected;
        };
        if !self.stores.cache.insert(now.mono, id, body) {
            return DeliveryOutcome::Duplicate;
        }
        for body in bodies {
            self.emit(Event::InternalBroadcast(body));
        }
        DeliveryOutcome::New
    }
}
