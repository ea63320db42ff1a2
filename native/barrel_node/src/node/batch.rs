// SPDX-License-Identifier: Apache-2.0

//! Applies the batches of the write queue in Erlang: services, internal entries and internal
//! broadcasts.
//!
//! The outcome says whether there is plenty of room. The queue then accepts further requests without
//! waiting for this node, up to the amounts below.

use barrel_ormap::Size;
use barrel_ormap::delta::{MAX_BATCH, MAX_CHUNK};
use bytes::Bytes;

use super::Node;
use crate::queue::Class;
use crate::registry_keys::{is_internal, is_name};
use crate::stores::WriteError;
use crate::topic::Topic;
use crate::{Now, wire};

/// At least the names that the queue accepts in advance.
const AMPLE_NAMES: Size = Size {
    entries: 8192,
    bytes: 4 << 20,
};

/// At least the bytes of broadcasts that the queue accepts in advance.
const AMPLE_BROADCASTS: usize = 1 << 20;

/// The key of this node's tags.
const TAGS: &[u8] = b"\0\x08\0\0\0\0\0\0\0\0\0\0";

/// One request of a batch.
#[derive(Clone, Debug)]
pub enum Request {
    /// Writes a service or an internal entry, or removes it if there is no value.
    Write(Box<[u8]>, Option<Box<[u8]>>),
    /// An internal broadcast, which is refused if the links have no room.
    Broadcast(Bytes),
    /// An internal broadcast that the queue has accepted in advance.
    Accepted(Bytes),
}

/// The result of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchOutcome {
    /// The positions of the refused requests, from 1 and ascending.
    pub refused: Vec<usize>,
    /// The queue may accept names in advance.
    pub has_room_for_names: bool,
    /// The queue may accept broadcasts in advance.
    pub has_room_for_broadcasts: bool,
}

impl Node {
    /// Applies requests in order. A refused one does not affect the others.
    pub fn apply_batch(&mut self, now: Now, requests: Vec<Request>) -> BatchOutcome {
        let (mut refused, mut bodies) = (Vec::new(), Vec::new());
        let mut bytes = 0;
        for (position, request) in (1..).zip(requests) {
            let is_done = match request {
                Request::Write(key, value) => self.write(now, &key, value.as_deref()).is_ok(),
                Request::Broadcast(body) if !self.can_broadcast(bytes + body.len()) => false,
                Request::Broadcast(body) | Request::Accepted(body) => {
                    let fits = body.len() <= MAX_CHUNK;
                    bytes += body.len();
                    bodies.extend(fits.then_some(body));
                    fits
                }
            };
            refused.extend((!is_done).then_some(position));
        }
        self.broadcast_all(now, &bodies);
        // These operations fill whole deltas, so a later commit would save no message. The log also
        // keeps a limited number of removals for its deltas.
        if self.stores.registry.unannounced() >= 4 * MAX_BATCH {
            self.commit(now);
        }
        let has_room = |peer| self.links.has_room(peer, Class::Payload, AMPLE_BROADCASTS);
        BatchOutcome {
            refused,
            has_room_for_names: self.room().has_room_for_names(AMPLE_NAMES),
            // Single messages at the rate of batches would exceed the rate limits of the tree.
            has_room_for_broadcasts: self.can_bundle()
                && self.can_broadcast(0)
                && self.tree.eager().all(has_room),
        }
    }

    fn write(&mut self, now: Now, key: &[u8], value: Option<&[u8]>) -> Result<(), WriteError> {
        let write = |node: &mut Self| match value {
            _ if is_internal(key) => node.write_entry(now, key, value),
            Some(value) => node.register(now, key, value),
            None => {
                node.unregister(now, key);
                Ok(())
            }
        };
        match write(self) {
            // Version 1 has no tags, so they must not take the room that a name has there. The queue
            // writes them again while room is scarce.
            Err(WriteError::Full)
                if is_name(key)
                    && self.room().has_version_1_member()
                    && !self.room().exceeds_version_1(self.id())
                    && self.stores.registry.remove(TAGS) =>
            {
                self.pump(now);
                write(self)
            }
            result => result,
        }
    }

    /// Whether all members read bundles. A node that is joining does not know the members yet.
    fn can_bundle(&self) -> bool {
        let is_old = |peer| self.links.has_version_1(peer);
        (self.syncs.is_initial_sync_done() || !self.joined)
            && !self.room().has_version_1_member()
            && !self.overlay.active().any(is_old)
    }

    /// Broadcasts the bodies in order, in as few messages as the members allow.
    fn broadcast_all(&mut self, now: Now, mut bodies: &[Bytes]) {
        let can_bundle = self.can_bundle();
        while let [first, ..] = bodies {
            let count = if can_bundle {
                wire::bundle_len(bodies)
            } else {
                1
            };
            let (bundle, rest) = bodies.split_at(count.max(1));
            match bundle {
                [_] => self.start_broadcast(now, Topic::INTERNAL, first.clone()),
                _ => self.start_broadcast(now, Topic::BUNDLE, wire::encode_bundle(bundle)),
            };
            bodies = rest;
        }
    }
}
