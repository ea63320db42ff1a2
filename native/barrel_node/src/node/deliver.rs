// SPDX-License-Identifier: Apache-2.0

//! Validates and applies the broadcasts and sync chunks that a node receives.

use barrel_members::{Claim, ClaimOutcome, MAX_REFUTATION_SEQ, RecordSummary};
use barrel_ormap::delta::{Add, Delta, MAX_CHUNK};
use barrel_plumtree::DeliveryOutcome;
use bytes::Bytes;

use super::Node;
use crate::event::{Event, Refusal, Violation};
use crate::keys::KeyTrust;
use crate::links::per_second;
use crate::queue::Class;
use crate::record::BadRecord;
use crate::stores::{Arrival, PieceError};
use crate::sync::Syncs;
use crate::topic::{MessageId, Topic};
use crate::wire::{self, Frame, Piece, claim_id};
use crate::{NodeId, Now, room};

/// A peer is reported only above this multiple of the per-peer claim rate, because it forwards
/// the claims of its own neighbours. An estimate: nodes rarely have more neighbours.
const RELAY_FACTOR: u32 = 8;

impl Node {
    /// Applies a broadcast. The result tells the tree whether to forward it.
    pub(super) fn deliver(
        &mut self,
        now: Now,
        from: NodeId,
        id: MessageId,
        body: Bytes,
    ) -> DeliveryOutcome {
        match id.topic {
            Topic::CLAIMS if self.config.directory => self.deliver_claim(now, from, &id, body),
            Topic::BROADCAST => {
                if !self.stores.cache.insert(now.mono, id, body.clone()) {
                    return DeliveryOutcome::Duplicate;
                }
                self.emit(Event::Broadcast { id, body });
                DeliveryOutcome::New
            }
            Topic::INTERNAL | Topic::BUNDLE => self.deliver_internal(now, id, body),
            Topic::CLOSED_PORT | Topic::VACANCY => self.deliver_evidence(now, id, body),
            Topic::DIAL_BACK => self.deliver_dial_back(now, id, body),
            topic if self.stores.is_replicated(topic) => self.deliver_piece(now, from, &id, body),
            topic if topic.is_map() => self.relay_piece(now, from, id, body),
            // A topic of a newer version is forwarded without decoding.
            _ if body.len() > MAX_CHUNK => DeliveryOutcome::Rejected,
            _ if self.stores.cache.insert(now.mono, id, body) => DeliveryOutcome::New,
            _ => DeliveryOutcome::Duplicate,
        }
    }

    /// Forwards a piece of a map that is not open here. The piece is validated first, because the
    /// replicas would report this node for forwarding a malformed one.
    fn relay_piece(
        &mut self,
        now: Now,
        from: NodeId,
        id: MessageId,
        body: Bytes,
    ) -> DeliveryOutcome {
        if read_piece(&id, body.clone()).is_none() {
            self.report_violation(now, from, Violation::Malformed);
            return DeliveryOutcome::Rejected;
        }
        match self.stores.cache.insert(now.mono, id, body) {
            true => DeliveryOutcome::New,
            false => DeliveryOutcome::Duplicate,
        }
    }

    fn deliver_claim(
        &mut self,
        now: Now,
        from: NodeId,
        id: &MessageId,
        body: Bytes,
    ) -> DeliveryOutcome {
        let matches_id = |claim: &Claim<NodeId>| {
            claim_id(claim) == *id && claim.refutation_seq <= MAX_REFUTATION_SEQ
        };
        let Some(claim) = wire::decode_claim(body).ok().filter(matches_id) else {
            self.report_violation(now, from, Violation::Malformed);
            return DeliveryOutcome::Rejected;
        };
        match self.members.handle_claim(now.mono, from, claim) {
            ClaimOutcome::New => DeliveryOutcome::New,
            ClaimOutcome::Known => DeliveryOutcome::Duplicate,
            ClaimOutcome::Unwanted => DeliveryOutcome::Unwanted,
            ClaimOutcome::Refused => {
                self.on_refused_claim(now, from);
                DeliveryOutcome::Rejected
            }
        }
    }

    /// Handles a claim above the per-peer rate. That is a violation only if the peer sends more
    /// than all its neighbours together could make it forward.
    pub(super) fn on_refused_claim(&mut self, now: Now, from: NodeId) {
        let rate = self
            .config
            .members
            .claims_per_second
            .saturating_mul(RELAY_FACTOR);
        if self
            .links
            .up_mut(from)
            .is_some_and(|up| !up.claims.try_take(now.mono, per_second(rate)))
        {
            self.report_violation(now, from, Violation::Claims);
        }
    }

    fn deliver_piece(
        &mut self,
        now: Now,
        from: NodeId,
        id: &MessageId,
        body: Bytes,
    ) -> DeliveryOutcome {
        let Some(piece) = read_piece(id, body) else {
            self.report_violation(now, from, Violation::Malformed);
            return DeliveryOutcome::Rejected;
        };
        match self.apply_piece(now, from, id.topic, piece, Arrival::Broadcast) {
            Ok(true) => {
                if self.stores.has_hole(id.topic, id.origin) {
                    self.with_syncs(now, Syncs::repair_later);
                }
                DeliveryOutcome::New
            }
            Ok(false) => DeliveryOutcome::Duplicate,
            Err(PieceError::NotNow | PieceError::NeedsReset) => {
                // The missing record or the earlier operations may still arrive.
                self.with_syncs(now, Syncs::repair_later);
                DeliveryOutcome::Unwanted
            }
            Err(PieceError::Forged) => {
                self.report_violation(now, from, Violation::Forged);
                DeliveryOutcome::Rejected
            }
            Err(PieceError::Store) => {
                self.report_violation(now, from, Violation::Store);
                DeliveryOutcome::Rejected
            }
        }
    }

    /// Applies a piece and returns whether it contained anything new. Records are verified before
    /// they are stored or forwarded. Pieces of other stores need a known incarnation.
    pub(super) fn apply_piece(
        &mut self,
        now: Now,
        from: NodeId,
        topic: Topic,
        piece: Piece,
        arrival: Arrival,
    ) -> Result<bool, PieceError> {
        let delta = piece.delta();
        if topic == Topic::DIRECTORY {
            self.verify_directory_delta(delta)?;
            if !self.admits_record(now, from, delta) {
                return Err(PieceError::NotNow);
            }
            if delta.origin == self.id() && delta.inc > self.members.incarnation() {
                // The record is signed with this node's key.
                self.members.handle_clash(now.mono, delta.inc);
            }
        } else if !self
            .stores
            .is_known_incarnation(topic, delta.origin, delta.inc, arrival)
        {
            return Err(PieceError::NotNow);
        }
        let first_hand = from == delta.origin;
        let ahead = |add: &&Add| !self.clock.accepts(now.wall_ms, add.hlc);
        let latest = delta.adds.iter().filter(ahead).map(|add| add.hlc).max();
        if let Some(latest) = latest.filter(|_| first_hand) {
            let ahead_ms = latest.wall_time().saturating_sub(now.wall_ms);
            self.report_wrong_clock(now, from, ahead_ms);
        }
        let refused = self.stores.registry.refused_deltas();
        let applied = self
            .stores
            .apply(now, &mut self.clock, from, topic, piece, arrival);
        if topic == Topic::REGISTRY {
            room::limit_hidden_names(&mut self.stores.registry, self.config.max_names);
        }
        if applied == Ok(true) {
            self.with_syncs(now, |syncs, cx| syncs.handle_write(cx, topic));
        }
        if self.stores.registry.refused_deltas() > refused {
            self.report_refusal(now, Refusal::RemoteNames);
        }
        applied
    }

    /// Reports a peer's wrong clock, once per link, locally and to the peer, which alone can
    /// correct it. This does not count towards a ban.
    fn report_wrong_clock(&mut self, now: Now, peer: NodeId, ahead_ms: u64) {
        let was_reported = self
            .links
            .up_mut(peer)
            .map(|up| std::mem::replace(&mut up.clock_reported, true));
        if was_reported == Some(false) {
            self.emit(Event::Misbehaved {
                peer,
                what: Violation::Clock,
            });
            self.send(now, peer, Class::Control, &Frame::Clock { ahead_ms });
        }
    }

    /// Checks that a directory delta claims no more than its records prove. Each record must be
    /// signed by the delta's origin, for the delta's incarnation.
    ///
    /// A directory log has one live entry, the newest record, written by the last operation. So a
    /// delta must contain the record of its last operation, and the record's `seq` bounds the
    /// number of operations. A delta without a record may be a late but honest answer, so it is
    /// ignored and not reported.
    fn verify_directory_delta(&self, delta: &Delta) -> Result<(), PieceError> {
        for add in &delta.adds {
            self.verify_directory_entry(delta, add)?;
        }
        let proven = delta.adds.last().map_or(0, |add| add.seq);
        if proven == 0 || delta.from < delta.to && delta.to != proven {
            return Err(PieceError::NotNow);
        }
        Ok(())
    }

    fn verify_directory_entry(&self, delta: &Delta, add: &Add) -> Result<(), PieceError> {
        let bytes = Bytes::copy_from_slice(add.pair.value());
        let (claims, _) = wire::decode_record(&bytes).ok_or(PieceError::Forged)?;
        let fits = self.keys.id(&claims.key) == delta.origin
            && claims.incarnation == delta.inc
            && claims.name.as_bytes() == add.pair.key()
            && add.seq <= claims.seq.saturating_add(1);
        if !fits {
            return Err(PieceError::Forged);
        }
        if self.stores.has_record(delta.origin, &bytes) {
            return Ok(());
        }
        match self.check_record(delta.origin, bytes) {
            Ok(_) => Ok(()),
            // The sender need not know the local trust settings.
            Err(BadRecord::Untrusted) => Err(PieceError::NotNow),
            Err(BadRecord::Forged | BadRecord::Malformed) => Err(PieceError::Forged),
        }
    }

    /// Handles a record that is new in the directory.
    pub(super) fn on_record(&mut self, now: Now, bytes: &[u8]) {
        let Some((claims, _)) = wire::decode_record(&Bytes::copy_from_slice(bytes)) else {
            return;
        };
        let record_summary = RecordSummary {
            name: claims.name.clone(),
            incarnation: claims.incarnation,
            seq: claims.seq,
            ttl: claims.ttl,
            pinned: self.keys.record_trust(&claims) == KeyTrust::Placed,
        };
        let (id, incarnation) = (self.keys.id(&claims.key), record_summary.incarnation);
        // Lookups try the cache first, so it must not hold an older record.
        if self.record_cache.find(id).is_some()
            && let Some(record) = self.stores.find_record(id, &*self.keys)
        {
            self.record_cache.insert(record);
        }
        let (name, known) = (
            record_summary.name.clone(),
            self.members.record_summary(id).cloned(),
        );
        let is_new = known
            .as_ref()
            .is_none_or(|known| known.incarnation < incarnation);
        let is_rejoin = known.as_ref().is_some_and(|known| {
            is_new && crate::rejoin::continues(&claims.addresses, known.incarnation)
        });
        let former_name = known.as_ref().map(|known| known.name.clone());
        let is_newer = known.is_some_and(|known| {
            known.incarnation == record_summary.incarnation
                && known.seq < record_summary.seq
                && id != self.id()
        });
        for before in self.keys.apply_vouchers(&claims) {
            self.members.handle_successor(now.mono, before, incarnation);
        }
        self.recheck_holder(now, &name, id);
        self.members.check_keys(self.keys.are_checked());
        let accepted = if is_rejoin {
            self.members
                .handle_continuing_record(now.mono, id, record_summary)
        } else {
            self.members.handle_record(now.mono, id, record_summary)
        };
        let former_name = former_name.filter(|former| self.members.by_name(former).is_none());
        if let Some(name) = former_name.clone() {
            self.emit(Event::Member { node: id, name });
        }
        match accepted {
            Ok(()) => {
                if is_newer || is_rejoin || is_new && !self.members.is_up(id) {
                    // Another new incarnation that is up is reported with `NodeUp` instead.
                    self.emit(Event::Member { node: id, name });
                }
                self.newcomers.add(now.mono, id);
                self.stores.begin(now, id, &claims);
            }
            // A member has this name, so the services of this node must stay hidden.
            Err(barrel_members::RecordError::NameTaken { .. })
                if self.members.record_summary(id).is_none() =>
            {
                self.hide_member(id);
            }
            Err(barrel_members::RecordError::Departed) => {
                let left = self.members.record_summary(id).is_none();
                self.stores.depart(now, id, incarnation, left);
            }
            // `members` emits its own events for the other refusals.
            Err(_) => {}
        }
        if former_name.is_some() {
            // The layer above keeps entries by name, and would get their removals under the new one.
            self.stores.registry.report_all();
        }
        self.overlay
            .handle_cluster_size(now.mono, self.members.up());
    }
}

/// Decodes the body of a broadcast and checks that it matches the id.
fn read_piece(id: &MessageId, body: Bytes) -> Option<Piece> {
    let piece = wire::decode_piece(id.topic, body).ok()?;
    let delta = piece.delta();
    let matches_id = delta.origin == id.origin
        && delta.inc == id.incarnation
        && delta.to == id.seq
        && delta.to - delta.from == u64::from(id.span);
    matches_id.then_some(piece)
}
