// SPDX-License-Identifier: Apache-2.0

//! Confirms that other replicas have a write to a map.
//!
//! ```text
//! writer                                     replica
//!   | the write, as a broadcast . . . . . . . > |
//!   | request: id, key and stamp -------------> |   waits until the key has that stamp or a
//!   |                                           |   greater one, and then for the disk
//!   | <----------------------- confirmation: id |
//! ```
//!
//! A request names the stamp and not the operation. A chunk omits replaced values, so a replica can
//! have applied an operation and hold neither its value nor the one that replaced it.
//!
//! The requests of one commit share a frame, and so do the confirmations of one disk sync. Either
//! side may drop a frame, because the writer repeats its requests. `copies/waits.rs` is the side of
//! the writer, and `copies/requests.rs` that of the replica.

mod requests;
mod waits;

use barrel_ormap::Hlc;

use crate::node::Node;
use crate::queue::Class;
use crate::topic::Topic;
use crate::wire::{self, Frame};
use crate::{NodeId, Now};

pub use waits::CopiesError;

/// The most writes that wait for copies on one node. A replica holds as many requests for each link
/// and map, at about 100 bytes and the key.
pub(crate) const MAX_WAITS: usize = 16_384;

/// The most bytes of their keys.
const MAX_KEY_BYTES: usize = 4 << 20;

/// The stamp of a key without an entry. A request for it waits only for the disk.
const NO_STAMP: (Hlc, NodeId) = (Hlc::ZERO, NodeId([0; 16]));

/// Asks whether the entry of a key has at least this stamp.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CopyRequest {
    pub(crate) id: u64,
    pub(crate) key: Box<[u8]>,
    pub(crate) stamp: (Hlc, NodeId),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CopiesMessage {
    Requests(Topic, Vec<CopyRequest>),
    Confirmations(Vec<u64>),
}

/// The state of this node as a writer and as a replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct Copies {
    pub(crate) waits: waits::Waits,
    requests: requests::Requests,
}

impl Node {
    pub(crate) fn on_copies_message(&mut self, now: Now, peer: NodeId, msg: CopiesMessage) {
        match msg {
            _ if self.members.has_left() => {}
            CopiesMessage::Requests(map, requests) => {
                self.on_copy_requests(now, peer, map, requests);
            }
            CopiesMessage::Confirmations(ids) => {
                self.partners.on_confirmations(peer, &ids);
                self.on_confirmations(peer, &ids);
            }
        }
    }

    /// Whether a node is linked, and of a version that confirms nothing.
    pub(crate) fn lacks_confirmations(&self, peer: NodeId) -> bool {
        self.links.is_up(peer) && !self.links.has_version_3(peer)
    }

    /// Asks a replica to confirm `id` when all that it has now of a map is durable.
    pub(crate) fn request_flush(&mut self, now: Now, peer: NodeId, map: Topic, id: u64) {
        let (key, stamp) = (Box::default(), NO_STAMP);
        let msg = CopiesMessage::Requests(map, vec![CopyRequest { id, key, stamp }]);
        self.send_copies_message(now, peer, Class::Repair, msg);
    }

    /// Ends the waits and drops the requests of a map that is closed.
    pub(crate) fn drop_copies(&mut self, map: Topic) {
        self.copies.requests.drop_map(map);
        self.cancel_waits(map);
    }

    /// Sends a message if the peer has a link with room for it.
    fn send_copies_message(&mut self, now: Now, peer: NodeId, class: Class, msg: CopiesMessage) {
        let frame = wire::encode(&Frame::Copies(msg));
        if self.links.is_up(peer) && self.links.has_room(peer, class, frame.len()) {
            self.send_bytes(now, peer, class, frame);
        }
    }
}
