// SPDX-License-Identifier: Apache-2.0

//! Dispatches incoming frames, and handles the records that greetings and overlay messages carry.

use barrel_hyparview::{DisconnectReason, Message as Overlay, Offence};
use bytes::Bytes;

use super::Node;
use crate::event::{CloseReason, Event, Violation};
use crate::group::group_of;
use crate::links::per_second;
use crate::older::is_older;
use crate::queue::Class;
use crate::record::{BadRecord, Record};
use crate::topic::MessageId;
use crate::wire::{self, Frame, Greeting};
use crate::{Link, NodeId, Now};

/// The most unanswerable grafts (unknown message, or over the limit) per peer and second.
/// Slightly more than an honest peer can send: 64 every 20 ms.
const MAX_UNANSWERED: u32 = 4000;

impl Node {
    pub(super) fn on_frame(&mut self, now: Now, peer: NodeId, link: Link, frame: Frame) {
        let greeted = self.links.up(peer).is_some_and(|up| up.greeted);
        match frame {
            Frame::Greeting(greeting) if !greeted => self.on_greeting(now, peer, link, &greeting),
            _ if !greeted => self.report_violation(now, peer, Violation::Ungreeted),
            Frame::Greeting(_) => self.report_violation(now, peer, Violation::Ungreeted),
            Frame::Overlay { msg, records } => {
                self.on_overlay_message(now, peer, link, msg, records)
            }
            // The frame was in flight when this node left.
            Frame::Tree(_) | Frame::Members(_) | Frame::Sync(_) | Frame::Digest { .. }
                if self.members.has_left() => {}
            Frame::Tree(msg) => {
                // The sender is not a neighbour, or has not seen this node's disconnect yet.
                if !self.overlay.is_active(peer) {
                    let disconnect_reason = Overlay::Disconnect {
                        disconnect_reason: DisconnectReason::Unwanted,
                    };
                    self.send(
                        now,
                        peer,
                        Class::Control,
                        &Frame::Overlay {
                            msg: disconnect_reason,
                            records: Vec::new(),
                        },
                    );
                    return;
                }
                self.on_tree_message(now, peer, msg);
            }
            Frame::Ages(ages) => {
                for age in ages {
                    self.members.handle_age(now.mono, age);
                }
            }
            Frame::Members(msg) => {
                if self.members.handle_message(now.mono, peer, msg).is_err() {
                    self.report_violation(now, peer, Violation::Claims);
                }
            }
            Frame::Sync(msg) => self.on_sync_message(now, peer, msg),
            Frame::Digest { answer, digest } => {
                self.with_syncs(now, |syncs, cx| {
                    syncs.handle_digest(cx, peer, answer, digest)
                });
            }
            Frame::Copies(msg) => self.on_copies_message(now, peer, msg),
            Frame::Latest(stamp) => self.on_latest_stamp(now, peer, stamp),
            Frame::Clock { ahead_ms } => self.on_wrong_clock(peer, ahead_ms),
            Frame::Clocks { answer, clocks } => self.on_clocks(now, peer, answer, clocks),
            Frame::Ends(theirs, ours) => {
                if let Some(up) = self.links.up_mut(peer) {
                    up.is_direct = up.ends == Some((ours, theirs));
                }
            }
            Frame::Absences(map, absences) => {
                self.with_syncs(now, |syncs, cx| syncs.handle_absences(cx, map, absences));
            }
            Frame::Optional => {}
        }
    }

    fn on_tree_message(
        &mut self,
        now: Now,
        peer: NodeId,
        msg: barrel_plumtree::Message<MessageId>,
    ) {
        let unanswered = |tree: &barrel_plumtree::Plumtree<_, _>| {
            let stats = tree.stats();
            stats.graft_refused + stats.graft_unknown
        };
        let before = unanswered(&self.tree);
        let seen_index = self.stores.seen_index(&self.members);
        let result = self.tree.handle_message(now.mono, peer, msg, &seen_index);
        // An unanswerable graft is normal, but not at a high rate.
        let asks_too_much = unanswered(&self.tree) > before
            && self
                .links
                .up_mut(peer)
                .is_some_and(|up| !up.grafts.try_take(now.mono, per_second(MAX_UNANSWERED)));
        if result.is_err() || asks_too_much {
            self.report_violation(now, peer, Violation::Tree);
        }
    }

    fn on_greeting(&mut self, now: Now, peer: NodeId, link: Link, greeting: &Greeting) {
        let checked = self.check_record(peer, greeting.record.clone());
        if let Ok(record) = &checked
            && record.id() == peer
            && is_older(record.claims())
        {
            return self.refuse_greeting(now, link, record.clone());
        }
        self.end_refusal(peer);
        let (ours, theirs) = (self.config.versions, greeting.versions);
        if theirs.1 < ours.0 || ours.1 < theirs.0 {
            self.emit(Event::Incompatible { peer, theirs, ours });
            self.close(now, link, CloseReason::Version);
            return;
        }
        match checked {
            Ok(record) if record.id() == peer => match self.conflicting_mode(record.claims()) {
                Some(mode) => return self.refuse_mode(now, link, &record, mode),
                None => self.cache_record(now, record),
            },
            Err(BadRecord::Untrusted) => {
                // A local trust decision, not a violation by the peer.
                self.close(now, link, CloseReason::Unneeded);
                return;
            }
            _ => {
                self.report_violation(now, peer, Violation::Forged);
                self.ban_peer(now, peer, link);
                return;
            }
        }
        if let Some(up) = self.links.up_mut(peer) {
            up.greeted = true;
            up.version = Some(ours.1.min(theirs.1));
        }
        self.copies.handle_greeting(now.mono);
        self.with_syncs(now, |syncs, cx| syncs.handle_greeting(cx, peer));
    }

    /// Reports at most once per link, because the peer's clock may be the wrong one.
    fn on_wrong_clock(&mut self, peer: NodeId, ahead_ms: u64) {
        self.clock.handle_report();
        let was_received = self
            .links
            .up_mut(peer)
            .map(|up| std::mem::replace(&mut up.clock_report_received, true));
        if was_received == Some(false) {
            self.emit(Event::ClockAhead { peer, ahead_ms });
        }
    }

    fn on_overlay_message(
        &mut self,
        now: Now,
        peer: NodeId,
        link: Link,
        mut msg: Overlay<NodeId>,
        records: Vec<Bytes>,
    ) {
        let mut forged = false;
        for bytes in records {
            match self.read_record(bytes) {
                Ok(Some(record)) => self.cache_record(now, record),
                Ok(None) | Err(BadRecord::Untrusted) => {}
                Err(BadRecord::Malformed | BadRecord::Forged) => {
                    forged = true;
                    break;
                }
            }
        }
        self.retain_dialable(&mut msg);
        let is_refused = matches!(
            msg,
            Overlay::NeighborReply {
                accepted: false,
                ..
            }
        );
        if forged {
            self.report_violation(now, peer, Violation::Forged);
        } else if let Err(error) = self.overlay.handle_message(now.mono, peer, link, msg) {
            // A correct node exceeds the rate of joins when its user leaves and joins often.
            if error.offence != Offence::UrgentFlood {
                self.report_violation(now, peer, Violation::Overlay);
            }
        } else if is_refused {
            self.on_contact_refused(now, peer);
        }
        self.prune_record_cache();
    }

    fn cache_record(&mut self, now: Now, record: Record) {
        if let Some(group) = group_of(&record.claims().addresses) {
            self.overlay.handle_group(now.mono, record.id(), group);
        }
        self.record_cache.insert(record);
    }

    /// Verifies a record from an overlay message. Returns `None` if it is known already.
    fn read_record(&self, bytes: Bytes) -> Result<Option<Record>, BadRecord> {
        let id = self
            .keys
            .id(&wire::record_key(&bytes).ok_or(BadRecord::Malformed)?);
        if id == self.id() || self.holds_record(id, &bytes) {
            Ok(None)
        } else {
            Record::verify(bytes, &*self.keys).map(Some)
        }
    }

    /// Checks a record that should belong to `id`. The same record arrives with random walks, each
    /// link and the directory, so its signature is verified only the first time.
    pub(super) fn check_record(&self, id: NodeId, bytes: Bytes) -> Result<Record, BadRecord> {
        if self.holds_record(id, &bytes) {
            Record::reread(bytes, &*self.keys)
        } else {
            Record::verify(bytes, &*self.keys)
        }
    }

    fn holds_record(&self, id: NodeId, bytes: &Bytes) -> bool {
        let cached = self.record_cache.find(id);
        cached.is_some_and(|known| known.bytes() == bytes) || self.stores.has_record(id, bytes)
    }

    /// Removes the ids that have no known record, because they cannot be dialled.
    fn retain_dialable(&self, msg: &mut Overlay<NodeId>) {
        if !self.config.carry_records {
            return;
        }
        match msg {
            Overlay::Shuffle { peers, .. }
            | Overlay::ShuffleReply { peers, .. }
            | Overlay::NeighborReply { peers, .. } => peers.retain(|id| self.knows(*id)),
            _ => {}
        }
    }

    fn knows(&self, id: NodeId) -> bool {
        id == self.id() || self.record_cache.find(id).is_some() || self.stores.knows(id)
    }

    /// The known records of the nodes that `msg` names, if the receiver may lack them. A record
    /// that has been in the directory for a while has reached all nodes by broadcast or sync.
    pub(super) fn records_to_attach(&self, now: Now, msg: &Overlay<NodeId>) -> Vec<Bytes> {
        if !self.config.carry_records {
            return Vec::new();
        }
        let mut named: Vec<NodeId> = match msg {
            Overlay::ForwardJoin { joiner, .. } => vec![*joiner],
            Overlay::Shuffle { origin, peers, .. } => std::iter::once(*origin)
                .chain(peers.iter().copied())
                .collect(),
            Overlay::ShuffleReply { peers, .. } | Overlay::NeighborReply { peers, .. } => {
                peers.clone()
            }
            Overlay::SwitchAsk { old } => vec![*old],
            Overlay::SwitchReplace { initiator, old } => vec![*initiator, *old],
            Overlay::SwitchLink { initiator } => vec![*initiator],
            Overlay::Join
            | Overlay::Neighbor { .. }
            | Overlay::Disconnect { .. }
            | Overlay::Probe { .. }
            | Overlay::ProbeReply { .. }
            | Overlay::SwitchRefuse => Vec::new(),
        };
        named.sort_unstable();
        named.dedup();
        let is_recent =
            |id: &NodeId| !self.stores.knows(*id) || self.newcomers.contains(now.mono, *id);
        named
            .into_iter()
            .filter(is_recent)
            .filter_map(|id| self.record_bytes(id))
            .collect()
    }

    fn record_bytes(&self, id: NodeId) -> Option<Bytes> {
        if id == self.id() {
            return Some(self.record.bytes().clone());
        }
        self.record_cache
            .find(id)
            .map(|record| record.bytes().clone())
            .or_else(|| self.stores.record_bytes(id))
    }

    /// Drops the cached records that are no longer in use.
    fn prune_record_cache(&mut self) {
        if !self.record_cache.needs_pruning() {
            return;
        }
        let overlay = &self.overlay;
        let in_use = overlay
            .active()
            .chain(overlay.passive())
            .chain(overlay.lost())
            .chain(overlay.seeds())
            .chain(self.links.peers())
            .chain(self.links.dialled())
            .collect();
        self.record_cache.prune(&in_use);
    }
}
