// SPDX-License-Identifier: Apache-2.0

//! Routes the outputs of each protocol to the inputs of the others.
//!
//! ```text
//!            up, down                 deliver                 changed
//! overlay ─────────────> tree ───────────────────> stores ──────────────> application
//!    ^                     ^                          │ record
//!    │ cluster size        │ claims                   v
//!    └─────────────────────┴────────────────────── members ─────────────> application
//!                                                     │ hide, show, depart
//!                                                     └─────> stores
//! ```
//!
//! Every input of the node ends with `pump`, which loops until no part has an output left.
//! The tree is polled first, because it needs the result of a delivery before any other call.

use std::sync::Arc;

use barrel_hyparview::{Event as OverlayEvent, Output as OverlayOutput};
use barrel_members::{DownReason, Event as MembersEvent, Output as MembersOutput};
use barrel_plumtree::{
    DeliveryOutcome, Event as TreeEvent, Message as TreeMessage, Output as TreeOutput,
};
use bytes::Bytes;
use rand::seq::IteratorRandom;

use super::Node;
use crate::event::{Event, Refusal, Table, Violation, Write};
use crate::queue::Class;
use crate::stores::StoreOutput;
use crate::sync::Syncs;
use crate::topic::{MessageId, Topic};
use crate::wire::{self, Frame, claim_id};
use crate::{NodeId, Now, room};

/// How far an incarnation without a signature may be above this node's, so that a peer
/// cannot exhaust the number space. 70 years in milliseconds: the error of a clock set to 1970.
pub(super) const MAX_JUMP: u64 = 1 << 41;

impl Node {
    pub(super) fn pump(&mut self, now: Now) {
        loop {
            if let Some(output) = self.tree.poll_output() {
                self.on_tree(now, output);
            } else if let Some(output) = self.overlay.poll_output() {
                self.on_overlay(now, output);
            } else if let Some(output) = self.members.poll_output() {
                self.on_members(now, output);
            } else if let Some(output) = self.stores.poll_output() {
                self.on_stores(now, output);
            } else if let Some(member) = self.members.poll_questioned() {
                self.emit(Event::Questioned(member));
            } else {
                break;
            }
        }
        self.emit_persist_batch();
        if let Some(cause) = self.must_leave.take().filter(|_| !self.members.has_left()) {
            self.leave(now);
            self.emit(cause);
        }
    }

    fn on_overlay(&mut self, now: Now, output: OverlayOutput<NodeId>) {
        match output {
            OverlayOutput::Send { to, msg } => {
                let records = self.records_to_attach(now, &msg);
                self.send(now, to, Class::Control, &Frame::Overlay { msg, records });
            }
            OverlayOutput::Release { peer } => self.links.release(now.mono, peer),
            OverlayOutput::Up { peer, .. } => {
                self.links.mark_neighbor(peer);
                if self.overlay.active().nth(1).is_none() {
                    self.contacts.on_first_neighbor();
                }
                self.tree.handle_neighbor_up(now.mono, peer);
                if let Some(rtt) = self.links.up(peer).and_then(|up| up.rtt) {
                    self.tree.handle_rtt(peer, rtt);
                }
                self.emit(Event::PeerUp(peer));
                if !std::mem::replace(&mut self.joined, true) {
                    self.emit(Event::Joined);
                }
                self.with_syncs(now, |syncs, cx| syncs.sync_with_neighbor(cx, peer));
            }
            OverlayOutput::Down { peer, reason } => {
                self.links.release(now.mono, peer);
                self.tree.handle_neighbor_down(now.mono, peer);
                if reason == barrel_hyparview::DownReason::LinkClosed {
                    self.members.probe_next(peer);
                }
                let name = self.name(peer);
                self.emit(Event::PeerDown { peer, name, reason });
            }
            OverlayOutput::Event(event) => {
                if matches!(event, OverlayEvent::UnderFilled { active: 0, .. }) {
                    self.join_random_member(now);
                }
                match event {
                    OverlayEvent::ContactLeft { contact } => {
                        self.exchanges.remove_peer(contact);
                        self.emit(Event::ContactLeft(contact));
                    }
                    OverlayEvent::JoinFailed { contact } => self.on_contact_refused(now, contact),
                    _ => {}
                }
                self.emit(Event::Overlay(event));
            }
        }
    }

    /// Joins a random live member, because the overlay has no candidates left.
    fn join_random_member(&mut self, now: Now) {
        let others = self
            .members
            .iter()
            .map(|(id, _)| id)
            .filter(|id| self.members.is_up(*id) && !self.older.is_member(*id));
        let me = self.record.id();
        if let Some(contact) = others.filter(|id| *id != me).choose(&mut self.rng) {
            self.overlay.join(now.mono, contact);
        }
    }

    fn on_tree(&mut self, now: Now, output: TreeOutput<NodeId, MessageId>) {
        match output {
            TreeOutput::Send {
                to,
                msg: TreeMessage::Gossip { id, round, body },
            } if id.topic != Topic::CLAIMS => {
                if id.topic == Topic::DIRECTORY {
                    self.send_age(now, to, id.origin);
                }
                self.with_syncs(now, |syncs, cx| {
                    syncs.send_payload(cx, to, (id, round), body)
                });
            }
            // Claims are sent as control too: a leave claim must not arrive after the disconnect.
            TreeOutput::Send { to, msg } => self.send(now, to, Class::Control, &Frame::Tree(msg)),
            TreeOutput::Deliver { from, id, body, .. } => {
                let verdict = self.deliver(now, from, id, body);
                if verdict == DeliveryOutcome::New {
                    self.overdue.handle_arrival(now.mono, &id);
                }
                self.tree
                    .handle_delivery_outcome(now.mono, from, id, verdict);
            }
            TreeOutput::Event(TreeEvent::Lost { id, .. }) => {
                self.emit(Event::Lost(id));
                if id.topic.is_broadcast() && !self.members.has_left() {
                    self.overdue.insert(now.mono, id);
                    self.report_lost_broadcasts(now);
                }
                if self.stores.maps.contains_key(&id.topic) {
                    self.stores.incomplete.insert(id.topic);
                }
                self.with_syncs(now, Syncs::repair_soon);
            }
            TreeOutput::Event(TreeEvent::Flooding { peer }) => {
                self.report_violation(now, peer, Violation::Tree)
            }
            TreeOutput::Event(_) => {}
        }
    }

    fn on_members(&mut self, now: Now, output: MembersOutput<NodeId>) {
        match output {
            MembersOutput::Broadcast(claim) => {
                self.tree
                    .broadcast(now.mono, claim_id(&claim), wire::encode_claim(&claim));
            }
            MembersOutput::Send { to, msg } => {
                self.send(now, to, Class::Control, &Frame::Members(msg))
            }
            MembersOutput::Probe(peer) => self.probe(now, peer),
            MembersOutput::Hide(member) => self.hide_member(member),
            MembersOutput::Forget(member) => {
                self.report_refusal(now, Refusal::Member);
                let name = self.name(member);
                self.stores.forget(member);
                self.emit_member_removed(member, name);
            }
            MembersOutput::Show(member) if self.has_refused_record(member) => {
                self.hide_member(member)
            }
            MembersOutput::Show(member) => self.show_member(now, member),
            MembersOutput::Depart {
                member,
                incarnation,
            } => {
                // The member has left, unless it is back with a new incarnation.
                let left = self.members.record_summary(member).is_none();
                let name = self.name(member);
                self.end_refusal(member);
                if left && !self.overlay.is_active(member) {
                    // A neighbour is removed later, on `NodeDown`: `PeerDown` needs its name.
                    self.overlay.handle_left(now.mono, member);
                }
                self.stores.depart(now, member, incarnation, left);
                self.release_removals(now, member, incarnation);
                self.emit_member_removed(member, name);
            }
            MembersOutput::Reconsider(member) => {
                // The record may have lost its trust while it waited for the name.
                if let Some(record) = self.stores.find_record(member, &*self.keys) {
                    self.on_record(now, record.bytes());
                }
            }
            MembersOutput::Yield { to } => self.must_leave = Some(Event::NameLost { to }),
            MembersOutput::Refresh => {
                self.renew_record(now);
                self.repeat_ages(now);
            }
            MembersOutput::NewIncarnation { incarnation } => {
                self.identity.incarnation = incarnation;
                self.stores.restart(incarnation);
                self.unsaved.push(Write {
                    table: Table::Node,
                    key: Bytes::from_static(b"incarnation"),
                    value: Some(Bytes::copy_from_slice(&incarnation.to_be_bytes())),
                });
                self.renew_record(now);
            }
            MembersOutput::Event(event) => self.on_members_event(now, event),
        }
    }

    pub(super) fn hide_member(&mut self, member: NodeId) {
        self.stores.hide(member);
        room::limit_hidden_names(&mut self.stores.registry, self.config.max_names);
    }

    pub(super) fn show_member(&mut self, now: Now, member: NodeId) {
        if self.stores.registry.is_given_up(member) {
            self.start_sync(now, member, Topic::REGISTRY);
        }
        self.stores.show(member);
    }

    fn on_members_event(&mut self, now: Now, event: MembersEvent<NodeId>) {
        match event {
            MembersEvent::NodeUp { member, name, .. } => {
                self.overlay
                    .handle_cluster_size(now.mono, self.members.up());
                self.overlay.handle_member_up(now.mono, member);
                self.emit(Event::Member {
                    node: member,
                    name: Arc::clone(&name),
                });
                if self.has_refused_record(member) {
                    self.add_refused_member(member, name);
                } else {
                    self.emit(Event::NodeUp { node: member, name });
                }
            }
            MembersEvent::NodeDown {
                member,
                name,
                reason,
                ..
            } => {
                self.overlay
                    .handle_cluster_size(now.mono, self.members.up());
                let left = reason == DownReason::Left;
                if left {
                    self.overlay.handle_left(now.mono, member);
                }
                self.emit(Event::Member {
                    node: member,
                    name: Arc::clone(&name),
                });
                if !self.remove_refused_member(member) {
                    self.emit(Event::NodeDown {
                        node: member,
                        name,
                        left,
                    });
                }
            }
            MembersEvent::Partitioned { .. } => self.emit(Event::Partitioned(true)),
            MembersEvent::Healed => self.emit(Event::Partitioned(false)),
            MembersEvent::NameClash {
                name,
                kept,
                refused,
            } => {
                self.emit(Event::NameClash {
                    name,
                    keeps: kept,
                    refused,
                });
            }
            MembersEvent::IdentityClash { theirs } => {
                self.suspect_reused_incarnation();
                self.emit(Event::Clash {
                    incarnation: theirs,
                });
            }
            MembersEvent::TakenForLeft => {
                self.suspect_reused_incarnation();
                self.stores.is_forgotten = true;
                self.emit(Event::TakenForLeft);
            }
            // The violation is reported where the peer's claims are refused.
            MembersEvent::Misbehaves { .. } => {}
        }
    }

    /// After a sync, the stores would have found the operations of another start.
    fn suspect_reused_incarnation(&mut self) {
        self.stores.may_be_reused |= !self.syncs.synced_at().contains_key(&Topic::REGISTRY);
    }

    /// Emits [`Event::Member`] for a removed member, unless a new incarnation or another key has
    /// replaced it. The driver keeps members by name, and would delete the successor.
    pub(super) fn emit_member_removed(&mut self, member: NodeId, name: Option<Arc<str>>) {
        if let Some(name) = name
            && self.members.record_summary(member).is_none()
            && self.members.by_name(&name).is_none()
        {
            self.emit(Event::Member { node: member, name });
        }
    }

    fn on_stores(&mut self, now: Now, output: StoreOutput) {
        match output {
            StoreOutput::Event(Event::EntryUp { origin, .. } | Event::EntryDown { origin, .. })
                if origin == self.id() => {}
            StoreOutput::Event(event) => self.emit(event),
            StoreOutput::Record(pair) => self.on_record(now, pair.value()),
            StoreOutput::NewReplica { map, replica } => {
                self.with_syncs(now, |syncs, cx| syncs.handle_new_replica(cx, map, replica))
            }
            StoreOutput::LostReplica {
                map,
                replica,
                cause,
            } => self.with_syncs(now, |syncs, cx| {
                syncs.handle_lost_replica(cx, map, replica, cause)
            }),
            StoreOutput::Clash(theirs) => {
                // No signature covers this incarnation, so it is bounded like one in a claim.
                if theirs.saturating_sub(self.members.incarnation()) <= MAX_JUMP {
                    self.members.handle_clash(now.mono, theirs);
                }
            }
        }
    }

    pub(super) fn probe(&mut self, now: Now, peer: NodeId) {
        if self.links.is_up(peer) {
            self.members.handle_link_up(now.mono, peer);
        } else if self.links.is_dialled(peer) {
            // The outcome of the pending dial answers the probe.
        } else if self.links.add_dial(peer) {
            self.dial(now, peer);
        } else {
            self.members.handle_dial_failed(now.mono, peer);
        }
    }
}
