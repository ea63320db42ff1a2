// SPDX-License-Identifier: Apache-2.0

//! Dials contacts, and executes the outputs of the first exchanges with them.

use bytes::Bytes;

use super::Node;
use crate::event::{Contact, Output};
use crate::exchange::ExchangeOutput;
use crate::{NodeId, Now};

impl Node {
    pub(super) fn dial_contact(&mut self, now: Now, seed: Bytes) {
        if self.contacts.add(now.mono, seed.clone()) {
            self.outputs.push_back(Output::Dial {
                contact: Contact::Seed(seed),
                record: None,
            });
        }
    }

    pub(super) fn dial_contacts(&mut self, now: Now) {
        let (alone, members) = (self.needs_contact(), &self.members);
        let is_member = |name: &Bytes| {
            let holder = std::str::from_utf8(name).map(|name| members.by_name(name));
            holder.is_ok_and(|holder| holder.is_some_and(|holder| members.is_up(holder)))
        };
        let due = self.contacts.due(now.mono, alone, is_member, &mut self.rng);
        self.outputs
            .extend(due.into_iter().map(|seed| Output::Dial {
                contact: Contact::Seed(seed),
                record: None,
            }));
    }

    /// Whether this node has no neighbour, and waits for no peer that answers. Each further JOIN would
    /// cost a busy contact a random walk and a sync.
    pub(super) fn needs_contact(&self) -> bool {
        let mut requested = self.overlay.requested();
        self.overlay.active().next().is_none()
            && !requested.any(|peer| self.links.is_answering(peer))
    }

    /// Starts an exchange with a contact that has answered the dial.
    pub(super) fn begin_exchange(&mut self, now: Now, contact: Bytes, peer: NodeId) {
        self.exchanges
            .begin(now, contact, peer, !self.config.directory);
        if self.overlay.is_active(peer) {
            self.with_syncs(now, |syncs, cx| syncs.sync_all(cx, peer));
        }
    }

    /// Starts the sync with a contact that has refused to become a neighbour.
    pub(super) fn on_contact_refused(&mut self, now: Now, peer: NodeId) {
        if self.exchanges.has_peer(peer) && !self.overlay.is_active(peer) {
            self.with_syncs(now, |syncs, cx| syncs.sync_all(cx, peer));
        }
    }

    pub(super) fn on_exchange(&mut self, now: Now, output: ExchangeOutput) {
        match output {
            ExchangeOutput::Sync(peer, topic) => self.start_sync(now, peer, topic),
            ExchangeOutput::KeepLink(peer) => self.links.touch(now.mono, peer),
            ExchangeOutput::Dial(seed) => self.dial_contact(now, seed),
            ExchangeOutput::Event(event) => self.emit(event),
        }
    }
}
