// SPDX-License-Identifier: Apache-2.0

//! Shortcuts for simulations: start from a converged cluster, and fit a thousand nodes into the
//! memory of one machine.

use std::sync::Arc;

use barrel_members::Members;
use barrel_ormap::Want;
use barrel_ormap::delta::MAX_CHUNK;

use super::Node;
use crate::Now;
use crate::stores::{Arrival, Pool};
use crate::topic::Topic;
use crate::wire::{self, Piece};

impl Node {
    /// Stores the entries from other nodes in `pool` from now on.
    pub fn share_entries(&mut self, pool: Arc<Pool>) {
        self.stores.pool = Some(pool);
    }

    /// Verifies and stores a copy of another node's record, as if it had arrived over a link. Does
    /// nothing if either node has no directory.
    pub fn import_record(&mut self, now: Now, other: &Self) {
        let Some(directory) = &other.stores.directory else {
            return;
        };
        let want = Want::after(other.id(), directory.incarnation(), 0);
        for delta in directory.answer(&want, MAX_CHUNK) {
            let bytes = wire::encode_piece(&Piece::Log(delta));
            if let Ok(piece) = wire::decode_piece(Topic::DIRECTORY, bytes) {
                let applied =
                    self.apply_piece(now, other.id(), Topic::DIRECTORY, piece, Arrival::Answer);
                debug_assert!(applied.is_ok(), "an honest record: {applied:?}");
            }
        }
        self.pump(now);
    }

    /// Adopts the members of `other` and shares their memory, for simulations that start from a
    /// converged cluster. Both nodes must use the same clock, and this node must be among the
    /// members.
    pub fn adopt_members_of(&mut self, other: &Self) {
        let (me, incarnation) = (self.id(), self.members.incarnation());
        if let Some(directory) = &other.stores.directory {
            self.stores.directory = Some(directory.clone_for(me, incarnation));
        }
        self.members = Members::with_directory(
            me,
            self.identity.name.clone(),
            incarnation,
            self.config.members.clone(),
            rand::Rng::next_u64(&mut self.rng),
            other.members.directory(),
        );
        self.syncs.skip_initial_sync();
    }
}
