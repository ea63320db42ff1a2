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
use crate::registry_keys::is_internal;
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
            has_room_for_broadcasts: self.can_broadcast(0) && self.tree.eager().all(has_room),
        }
    }

    fn write(&mut self, now: Now, key: &[u8], value: Option<&[u8]>) -> Result<(), WriteError> {
        match value {
            _ if is_internal(key) => self.write_entry(now, key, value),
            Some(value) => self.register(now, key, value),
            None => {
                self.unregister(now, key);
                Ok(())
            }
        }
    }

    /// Broadcasts the bodies in order, in as few messages as possible.
    fn broadcast_all(&mut self, now: Now, mut bodies: &[Bytes]) {
        while let [first, ..] = bodies {
            let count = wire::bundle_len(bodies);
            let (bundle, rest) = bodies.split_at(count.max(1));
            match bundle {
                [_] => self.start_broadcast(now, Topic::INTERNAL, first.clone()),
                _ => self.start_broadcast(now, Topic::BUNDLE, wire::encode_bundle(bundle)),
            };
            bodies = rest;
        }
    }
}
