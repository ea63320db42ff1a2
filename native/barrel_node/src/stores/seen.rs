// SPDX-License-Identifier: Apache-2.0

//! Answers the tree's queries about past broadcasts from the stores.

use barrel_members::{Members, Status};
use barrel_plumtree::Seen;
use bytes::Bytes;

use super::Stores;
use crate::NodeId;
use crate::topic::{MessageId, Topic};
use crate::wire::{self, Piece, claim_of};

impl Stores {
    pub(crate) fn seen_index<'a>(&'a self, members: &'a Members<NodeId>) -> SeenIndex<'a> {
        SeenIndex {
            stores: self,
            members,
        }
    }
}

/// Tells the tree which messages were seen, and rebuilds their bodies from the stores.
pub(crate) struct SeenIndex<'a> {
    stores: &'a Stores,
    members: &'a Members<NodeId>,
}

impl Seen<MessageId> for SeenIndex<'_> {
    fn seen(&self, id: &MessageId) -> bool {
        let from = id.seq.saturating_sub(u64::from(id.span));
        if id.topic == Topic::CLAIMS && self.stores.directory.is_some() {
            return claim_of(id).is_some_and(|claim| self.members.covers(&claim));
        }
        if let Some(log) = self.stores.log(id.topic) {
            return log.covers(id.origin, id.incarnation, from, id.seq);
        }
        match self.stores.maps.get(&id.topic) {
            Some(map) => map.covers_all(id.origin, id.incarnation, from, id.seq),
            None => self.stores.cache.seen(id),
        }
    }

    /// Claims that a member is unreachable or has left, and reports of its closed port, are urgent:
    /// the loss of that member has damaged the tree that carries them.
    fn is_urgent(&self, id: &MessageId) -> bool {
        let status = || claim_of(id).map(|claim| claim.status);
        matches!(id.topic, Topic::CLOSED_PORT | Topic::VACANCY)
            || id.topic == Topic::CLAIMS
                && status().is_some_and(|status| status >= Status::Unreachable)
    }

    fn body(&self, id: &MessageId) -> Option<Bytes> {
        let from = id.seq.saturating_sub(u64::from(id.span));
        if id.topic == Topic::CLAIMS && self.stores.directory.is_some() {
            return claim_of(id).map(|claim| wire::encode_claim(&claim));
        }
        if let Some(log) = self.stores.log(id.topic) {
            return log
                .delta(id.origin, id.incarnation, from, id.seq)
                .map(|delta| wire::encode_piece(&Piece::Log(delta)));
        }
        match self.stores.maps.get(&id.topic) {
            Some(map) => map
                .delta(id.origin, id.incarnation, from, id.seq)
                .map(|delta| wire::encode_piece(&Piece::Map(delta))),
            None => self.stores.cache.body(id),
        }
    }
}
