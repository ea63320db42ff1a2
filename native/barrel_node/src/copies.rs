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

use crate::NodeId;
use crate::event::Event;
use crate::queue::Class;
use crate::topic::Topic;
use crate::wire::{CopiesMessage, CopyRequest};

/// The most bytes of their keys.
const MAX_KEY_BYTES: usize = 4 << 20;

/// The stamp of a key without an entry. A request for it waits only for the disk.
const NO_STAMP: (Hlc, NodeId) = (Hlc::ZERO, NodeId([0; 16]));

/// The state of this node as a writer and as a replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct Copies {
    waits: waits::Waits,
    requests: requests::Requests,
    outputs: Vec<CopiesOutput>,
}

/// What [`Copies`] needs from the node.
#[derive(Clone, Debug)]
pub(crate) enum CopiesOutput {
    /// Send a message, if the peer has a link with room for it.
    Send(NodeId, Class, CopiesMessage),
    /// Dial this many further replicas of a map.
    Dial { map: Topic, count: usize },
    /// Sync a map with a writer whose entry has not arrived.
    Sync(NodeId, Topic),
    /// A wait has ended.
    Event(Event),
}

impl Copies {
    /// Returns the outputs since the last call, in order.
    pub(crate) fn take_outputs(&mut self) -> Vec<CopiesOutput> {
        std::mem::take(&mut self.outputs)
    }

    /// Asks a replica to confirm `id` when all that it has now of a map is durable.
    pub(crate) fn request_flush(&mut self, peer: NodeId, map: Topic, id: u64) {
        let (key, stamp) = (Box::default(), NO_STAMP);
        let msg = CopiesMessage::Requests(map, vec![CopyRequest { id, key, stamp }]);
        self.outputs
            .push(CopiesOutput::Send(peer, Class::Repair, msg));
    }

    /// Ends the waits and drops the requests of a map that is closed.
    pub(crate) fn drop_map(&mut self, map: Topic) {
        self.requests.drop_map(map);
        self.cancel_waits(map);
    }
}
