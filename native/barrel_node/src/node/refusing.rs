// SPDX-License-Identifier: Apache-2.0

//! Refuses and reports the nodes that cannot be members. [`crate::older`] and [`crate::mode`] have the
//! rules.

use std::sync::Arc;

use barrel_members::Status;

use super::Node;
use crate::event::{CloseReason, Contact, Event, Output};
use crate::mode::{Mode, find_conflict};
use crate::older::is_older;
use crate::record::Record;
use crate::wire::RecordClaims;
use crate::{Link, NodeId, Now, wire};

impl Node {
    /// Closes the link on which an older node has greeted, and fails the joins through that node.
    pub(super) fn refuse_greeting(&mut self, now: Now, link: Link, record: Record) {
        let contacts = self.exchanges.remove_peer(record.id());
        self.begin_refusal(now, record);
        for contact in contacts {
            self.emit(Event::ContactOlder(contact));
        }
        self.close(now, link, CloseReason::Unneeded);
    }

    /// Reports that an [`Output::Dial`] has failed, because the transport has found an older release
    /// at the address. That is not authenticated, so it counts only if the peer's record agrees.
    pub fn handle_older_transport(&mut self, now: Now, peer: NodeId) {
        let record = self.find_record(peer);
        let is_listed = self.older.is_refused(peer);
        match record.filter(|record| is_older(record.claims())) {
            Some(record) => self.begin_refusal(now, record),
            None if is_listed => {}
            None => return self.handle_dial_failed(now, Contact::Peer(peer)),
        }
        self.forget_slow_dial(&Contact::Peer(peer));
        if self.links.on_dial_failed(peer) {
            self.on_unreachable(now, peer);
        }
        self.pump(now);
    }

    fn begin_refusal(&mut self, now: Now, record: Record) {
        let name = Arc::clone(&record.claims().name);
        if !self.has_departed(&record) && self.older.add_refused(now.mono, record) {
            self.report_older_node(name);
        }
    }

    /// Closes the link on which a node in the other mode has greeted, and fails the joins through it.
    pub(super) fn refuse_mode(&mut self, now: Now, link: Link, record: &Record, mode: Mode) {
        let contacts = self.exchanges.remove_peer(record.id());
        if contacts.is_empty() {
            let name = Arc::clone(&record.claims().name);
            self.emit(Event::OtherMode { name, mode });
        }
        for contact in contacts {
            self.emit(Event::ContactInOtherMode(contact, mode));
        }
        self.close(now, link, CloseReason::Unneeded);
    }

    /// Returns the mode in a record, if it conflicts with that of this node.
    pub(super) fn conflicting_mode(&self, claims: &RecordClaims) -> Option<Mode> {
        find_conflict(&self.identity.addresses, &claims.addresses)
    }

    fn has_departed(&self, record: &Record) -> bool {
        self.members.exceptions().any(|claim| {
            claim.member == record.id()
                && claim.status == Status::Left
                && claim.incarnation >= record.claims().incarnation
        })
    }

    /// Stops listing a refused node, because it has stopped, left or been upgraded.
    pub(super) fn end_refusal(&mut self, peer: NodeId) {
        if let Some(name) = self.older.remove_refused(peer) {
            self.report_older_node(name);
        }
    }

    /// Dials the refused nodes that are due.
    pub(super) fn check_refused_nodes(&mut self, now: Now) {
        for record in self.older.handle_timeout(now.mono) {
            let peer = record.id();
            if !self.links.is_up(peer) && !self.links.is_dialled(peer) && self.links.add_dial(peer)
            {
                self.outputs.push_back(Output::Dial {
                    contact: Contact::Peer(peer),
                    record: Some(record),
                });
            }
        }
    }

    /// Whether the directory has a record for this member whose greeting would be refused.
    pub(super) fn has_refused_record(&self, member: NodeId) -> bool {
        let claims = self.stored_claims(member);
        claims.is_some_and(|claims| is_older(&claims) || self.conflicting_mode(&claims).is_some())
    }

    fn stored_claims(&self, member: NodeId) -> Option<RecordClaims> {
        let (claims, _) = wire::decode_record(&self.stores.record_bytes(member)?)?;
        Some(claims)
    }

    /// Handles such a member that is up, in place of [`Event::NodeUp`].
    pub(super) fn add_refused_member(&mut self, member: NodeId, name: Arc<str>) {
        let claims = self.stored_claims(member);
        let mode = claims.and_then(|claims| self.conflicting_mode(&claims));
        self.older.add_member(member, Arc::clone(&name), mode);
        match mode {
            None => self.report_older_node(name),
            Some(mode) => self.emit(Event::OtherMode { name, mode }),
        }
        if mode == Some(Mode::Production) {
            self.must_leave = Some(Event::LeftProduction);
        }
    }

    /// Handles a member that is no longer up. Returns whether it was a refused one.
    pub(super) fn remove_refused_member(&mut self, member: NodeId) -> bool {
        let Some(name) = self.older.remove_member(member) else {
            return false;
        };
        self.report_older_node(name);
        true
    }

    fn report_older_node(&mut self, name: Arc<str>) {
        let standing = self.older.standing(&name);
        self.emit(Event::OlderNode { name, standing });
    }
}
