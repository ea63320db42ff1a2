// SPDX-License-Identifier: Apache-2.0

//! Refuses and reports the nodes of older releases. [`crate::older`] has the rules.

use std::sync::Arc;

use barrel_members::Status;

use super::Node;
use crate::event::{CloseReason, Contact, Event, Output};
use crate::older::is_older;
use crate::record::Record;
use crate::{Link, NodeId, Now, wire};

impl Node {
    /// Closes the link on which an older node has greeted, and fails the joins through that node.
    pub(super) fn refuse_greeting(&mut self, now: Now, link: Link, record: Record) {
        let name = Arc::clone(&record.claims().name);
        let contacts = self.exchanges.remove_peer(record.id());
        if !self.has_departed(&record) && self.older.add_refused(now.mono, record) {
            self.report_older_node(name);
        }
        for contact in contacts {
            self.emit(Event::ContactOlder(contact));
        }
        self.close(now, link, CloseReason::Unneeded);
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

    /// Whether the directory has the record of an older release for this member.
    pub(super) fn has_older_record(&self, member: NodeId) -> bool {
        let bytes = self.stores.record_bytes(member);
        let record = bytes.and_then(|bytes| wire::decode_record(&bytes));
        record.is_some_and(|(claims, _)| is_older(&claims))
    }

    /// Handles an older member that is up, in place of [`Event::NodeUp`].
    pub(super) fn add_older_member(&mut self, member: NodeId, name: Arc<str>) {
        self.older.add_member(member, Arc::clone(&name));
        self.report_older_node(name);
    }

    /// Handles a member that is no longer up. Returns whether it was an older one.
    pub(super) fn remove_older_member(&mut self, member: NodeId) -> bool {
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
