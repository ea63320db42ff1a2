// SPDX-License-Identifier: Apache-2.0

//! The one place where what one protocol says reaches another.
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
//! Each verb of the node ends here, and here it ends: a loop over all outputs until no
//! part has any. The tree goes first, because it waits for a verdict on what it
//! delivered before it may be asked anything else.

use std::sync::Arc;

use barrel_hyparview::{Event as OverlayEvent, Output as OverlayOutput};
use barrel_members::{Claim, DownReason, Event as MembersEvent, Output as MembersOutput, Status};
use barrel_plumtree::{Event as TreeEvent, Message as TreeMessage, Output as TreeOutput};

use crate::event::{Event, Misdeed, Table, Write};
use bytes::Bytes;
use rand::seq::IteratorRandom;

use crate::node::Node;
use crate::queue::Class;
use crate::stores::{Change, Piece};
use crate::topic::{MessageId, Topic};
use crate::wire::{self, Frame};
use crate::{NodeId, Now};

/// How far above ours an incarnation is believed that nobody has signed: 70 years of
/// milliseconds, as far as a clock that stood at 1970 can be off. So nobody can use up
/// the numbers there are.
const MAX_JUMP: u64 = 1 << 41;

impl Node {
    pub(crate) fn pump(&mut self, now: Now) {
        loop {
            if let Some(output) = self.tree.poll_output() {
                self.on_tree(now, output);
            } else if let Some(output) = self.overlay.poll_output() {
                self.on_overlay(now, output);
            } else if let Some(output) = self.members.poll_output() {
                self.on_members(now, output);
            } else if let Some(change) = self.stores.poll_change() {
                self.on_change(now, change);
            } else {
                break;
            }
        }
        self.keep();
        if let Some(to) = self.yields_to.take().filter(|_| !self.members.has_left()) {
            self.leave(now);
            self.tell(Event::NameLost { to });
        }
    }

    fn on_overlay(&mut self, now: Now, output: OverlayOutput<NodeId>) {
        match output {
            OverlayOutput::Send { to, msg } => {
                let records = self.attach(now, &msg);
                self.send(now, to, Class::Control, &Frame::Overlay { msg, records });
            }
            OverlayOutput::Release { peer } => self.links.release(now.mono, peer),
            OverlayOutput::Up { peer, .. } => {
                self.links.claim(peer);
                if self.overlay.active().nth(1).is_none() {
                    self.contacts.on_first_neighbor();
                }
                self.tree.handle_neighbor_up(now.mono, peer);
                if let Some(rtt) = self.links.up(peer).and_then(|up| up.rtt) {
                    self.tree.handle_rtt(peer, rtt);
                }
                self.tell(Event::PeerUp(peer));
                if !std::mem::replace(&mut self.joined, true) {
                    self.tell(Event::Joined);
                }
                self.compare_with_neighbor(now, peer);
            }
            OverlayOutput::Down { peer, reason } => {
                self.links.release(now.mono, peer);
                self.tree.handle_neighbor_down(now.mono, peer);
                let name = self.name(peer);
                self.tell(Event::PeerDown { peer, name, reason });
            }
            OverlayOutput::Event(event) => {
                if matches!(event, OverlayEvent::UnderFilled { active: 0, .. }) {
                    self.join_anybody(now);
                }
                match event {
                    OverlayEvent::ContactLeft { contact } => {
                        self.exchanges.remove_peer(contact);
                        self.tell(Event::ContactLeft(contact));
                    }
                    OverlayEvent::JoinFailed { contact } => {
                        self.exchange_with_stranger(now, contact)
                    }
                    _ => {}
                }
                self.tell(Event::Overlay(event));
            }
        }
    }

    /// The address book is used up; the directory knows more.
    fn join_anybody(&mut self, now: Now) {
        let others = self
            .members
            .iter()
            .map(|(id, _)| id)
            .filter(|id| self.members.is_up(*id));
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
            } if id.topic != Topic::CLAIMS => self.send_payload(now, to, (id, round), body),
            // also a good-bye: it must not come after the end of the neighbourhood
            TreeOutput::Send { to, msg } => self.send(now, to, Class::Control, &Frame::Tree(msg)),
            TreeOutput::Deliver { from, id, body, .. } => {
                let verdict = self.deliver(now, from, id, body);
                self.tree.handle_verdict(now.mono, from, id, verdict);
            }
            TreeOutput::Event(TreeEvent::Lost { id, .. }) => {
                self.tell(Event::Lost(id));
                if self.stores.maps.contains_key(&id.topic) {
                    self.stores.torn.insert(id.topic);
                }
                self.mend_soon(now);
            }
            TreeOutput::Event(TreeEvent::Flooding { peer }) => {
                self.accuse(now, peer, Misdeed::Tree)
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
            MembersOutput::Hide(member) => self.stores.hide(now, member),
            MembersOutput::Forget(member) => {
                let name = self.name(member);
                self.stores.forget(member);
                self.tell_gone(member, name);
            }
            MembersOutput::Show(member) => self.stores.show(member),
            MembersOutput::Depart {
                member,
                incarnation,
            } => {
                // unless it is back already, in another life
                let left = self.members.card(member).is_none();
                let name = self.name(member);
                if left && !self.overlay.is_active(member) {
                    // a neighbour goes when its end is told, which needs its name
                    self.overlay.handle_left(now.mono, member);
                }
                self.stores.depart(now, member, incarnation, left);
                self.tell_gone(member, name);
            }
            MembersOutput::Reconsider(member) => {
                if let Some(bytes) = self.stores.record_bytes(member) {
                    self.on_record(now, &bytes);
                }
            }
            MembersOutput::Yield { to } => self.yields_to = Some(to),
            MembersOutput::Refresh => self.renew_record(now),
            MembersOutput::Bump { incarnation } => {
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

    fn on_members_event(&mut self, now: Now, event: MembersEvent<NodeId>) {
        match event {
            MembersEvent::NodeUp { member, name, .. } => {
                self.overlay
                    .handle_cluster_size(now.mono, self.members.up());
                self.tell(Event::Member {
                    node: member,
                    name: Arc::clone(&name),
                });
                self.tell(Event::NodeUp { node: member, name });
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
                self.tell(Event::Member {
                    node: member,
                    name: Arc::clone(&name),
                });
                self.tell(Event::NodeDown {
                    node: member,
                    name,
                    left,
                });
            }
            MembersEvent::Partitioned { .. } => self.tell(Event::Partitioned(true)),
            MembersEvent::Healed => self.tell(Event::Partitioned(false)),
            MembersEvent::NameClash {
                name,
                kept,
                refused,
            } => {
                self.tell(Event::NameClash {
                    name,
                    keeps: kept,
                    refused,
                });
            }
            MembersEvent::IdentityClash { theirs } => {
                self.tell(Event::Clash {
                    incarnation: theirs,
                });
            }
            // who goes too far is named where its claims are refused
            MembersEvent::Misbehaves { .. } => {}
        }
    }

    /// Nothing is held of this member any more, unless another life of it has begun.
    pub(crate) fn tell_gone(&mut self, member: NodeId, name: Option<Arc<str>>) {
        if let Some(name) = name.filter(|_| self.members.card(member).is_none()) {
            self.tell(Event::Member { node: member, name });
        }
    }

    fn on_change(&mut self, now: Now, change: Change) {
        match change {
            Change::Record(pair) => self.on_record(now, pair.value()),
            Change::ServiceUp { origin, pair } => self.tell(Event::ServiceUp { origin, pair }),
            Change::ServiceDown { origin, pair, gone } => {
                self.tell(Event::ServiceDown { origin, pair, gone });
            }
            Change::ServicesReset => self.tell(Event::ServicesReset),
            Change::ServicesComplete => self.tell(Event::ServicesComplete),
            Change::MapPut { map, pair } => self.tell(Event::MapPut { map, pair }),
            Change::MapRemoved { map, key } => self.tell(Event::MapRemoved { map, key }),
            Change::Keeper { map, host } => self.on_keeper(now, map, host),
            Change::Clash(theirs) => {
                // Nobody has signed that. So it lifts us by no more than a claim can.
                if theirs.saturating_sub(self.members.incarnation()) <= MAX_JUMP {
                    self.members.handle_clash(now.mono, theirs);
                }
            }
        }
    }

    pub(crate) fn probe(&mut self, now: Now, peer: NodeId) {
        if self.links.is_up(peer) {
            self.members.handle_link_up(now.mono, peer);
        } else if self.links.is_dialled(peer) {
            // its outcome answers this too
        } else if self.links.visit(peer) {
            self.dial(now, peer);
        } else {
            self.members.handle_dial_failed(now.mono, peer);
        }
    }
}

/// The name of a claim's broadcast: the claim itself.
pub(crate) fn claim_id(claim: &Claim<NodeId>) -> MessageId {
    MessageId {
        topic: Topic::CLAIMS,
        origin: claim.member,
        incarnation: claim.incarnation,
        seq: u64::from(claim.beat) << 2 | status_number(claim.status),
        span: 0,
    }
}

/// The name of a piece's broadcast; nothing for one that claims no operations, or more
/// than a name can say.
pub(crate) fn piece_id(topic: Topic, piece: &Piece) -> Option<MessageId> {
    let delta = piece.delta();
    let span = u16::try_from(delta.to - delta.from)
        .ok()
        .filter(|span| *span > 0)?;
    Some(MessageId {
        topic,
        origin: delta.origin,
        incarnation: delta.inc,
        seq: delta.to,
        span,
    })
}

fn status_number(status: Status) -> u64 {
    match status {
        Status::Alive => 0,
        Status::Suspect => 1,
        Status::Unreachable => 2,
        Status::Left => 3,
    }
}

/// The claim that a broadcast's name says.
pub(crate) fn claim_of(id: &MessageId) -> Option<Claim<NodeId>> {
    let status = match id.seq & 3 {
        0 => Status::Alive,
        1 => Status::Suspect,
        2 => Status::Unreachable,
        _ => Status::Left,
    };
    let beat = u32::try_from(id.seq >> 2).ok()?;
    Some(Claim {
        member: id.origin,
        incarnation: id.incarnation,
        beat,
        status,
    })
}
