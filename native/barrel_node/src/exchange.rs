// SPDX-License-Identifier: Apache-2.0

//! The first exchange with a contact.
//!
//! A node that joins reports when it knows the members and the services that its contact knew. A contact that
//! becomes a neighbour compares its stores with this node anyway. With one that does not, because it has too many
//! neighbours or is one already, this node begins the comparison. A timer keeps the link to a slow contact open, and
//! restarts a comparison that has ended without a result.

use std::time::Duration;

use bytes::Bytes;

use crate::event::{Contact, Event, Output};
use crate::node::Node;
use crate::topic::Topic;
use crate::{NodeId, Now};

/// Comparisons of one store in an exchange. In a busy cluster two nodes are never equal: each comparison brings
/// what was written since the one before.
const MAX_ROUNDS: u8 = 4;

/// Time between two checks of an exchange; less than an unused link is kept.
const CHECK: Duration = Duration::from_secs(1);

/// Comparisons in a row without a result before the join fails. Each waits 10 s for an answer.
const MAX_RESTARTS: u8 = 3;

/// Exchanges at the same time: as many as there can be contacts.
const MAX_OPEN: usize = 64;

/// The exchanges that have not ended.
#[derive(Clone, Debug, Default)]
pub(crate) struct Exchanges(Vec<Exchange>);

#[derive(Clone, Debug)]
struct Exchange {
    /// The name under which it was joined.
    contact: Bytes,
    peer: NodeId,
    /// The records of members are applied.
    has_members: bool,
    /// The services are applied, as far as they are of members that were known.
    has_services: bool,
    /// Comparisons of the store that is compared now.
    rounds: u8,
    /// Its link was lost before, and the contact was dialled again.
    was_lost: bool,
    /// Comparisons that the timer has started since the last result.
    restarts: u8,
    check_at: Duration,
}

impl Exchanges {
    fn find(&mut self, peer: NodeId) -> Option<&mut Exchange> {
        self.0.iter_mut().find(|exchange| exchange.peer == peer)
    }

    fn take(&mut self, contact: &Bytes) -> Option<Exchange> {
        let at = self.0.iter().position(|one| one.contact == *contact)?;
        Some(self.0.remove(at))
    }

    pub(crate) fn remove(&mut self, contact: &Bytes) {
        self.take(contact);
    }

    /// When [`Node::check_exchanges`] is to be called next.
    pub(crate) fn check_at(&self) -> Option<Duration> {
        self.0.iter().map(|exchange| exchange.check_at).min()
    }

    pub(crate) fn remove_peer(&mut self, peer: NodeId) {
        self.0.retain(|exchange| exchange.peer != peer);
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

impl Node {
    /// A contact has answered, and was asked to become a neighbour.
    pub(crate) fn begin_exchange(&mut self, now: Now, contact: Bytes, peer: NodeId) {
        let before = self.exchanges.take(&contact);
        let (was_lost, restarts) = before.map_or((false, 0), |old| (old.was_lost, old.restarts));
        if self.exchanges.0.len() >= MAX_OPEN {
            self.exchanges.0.remove(0);
        }
        self.exchanges.0.push(Exchange {
            contact,
            peer,
            has_members: !self.config.directory,
            has_services: false,
            rounds: 0,
            was_lost,
            restarts,
            check_at: now.mono + CHECK,
        });
        if self.overlay.is_active(peer) {
            self.compare_all(now, peer);
        }
    }

    /// Continues the exchanges whose timer has expired.
    pub(crate) fn check_exchanges(&mut self, now: Now) {
        while let Some(exchange) = self
            .exchanges
            .0
            .iter_mut()
            .find(|one| one.check_at <= now.mono)
        {
            exchange.check_at = now.mono + CHECK;
            let peer = exchange.peer;
            let topic = if exchange.has_members {
                Topic::REGISTRY
            } else {
                Topic::DIRECTORY
            };
            self.links.used(now.mono, peer);
            // without a link the contact is being dialled again
            if !self.links.is_up(peer) || self.rounds.runs_until(peer, topic) > Some(now.mono) {
                continue;
            }
            if exchange.restarts < MAX_RESTARTS {
                exchange.restarts += 1;
                self.compare(now, peer, topic);
            } else {
                let contact = exchange.contact.clone();
                self.fail_exchange(contact);
            }
        }
    }

    fn fail_exchange(&mut self, contact: Bytes) {
        self.exchanges.remove(&contact);
        self.tell(Event::JoinFailed(Contact::Seed(contact)));
    }

    /// The contact has refused to become a neighbour.
    pub(crate) fn exchange_with_stranger(&mut self, now: Now, peer: NodeId) {
        if self.exchanges.find(peer).is_some() && !self.overlay.is_active(peer) {
            self.compare_all(now, peer);
        }
    }

    /// A comparison of a store with a peer has ended. `is_new`: it has brought something, so another one follows.
    pub(crate) fn on_compared(&mut self, now: Now, peer: NodeId, topic: Topic, is_new: bool) {
        let Some(exchange) = self.exchanges.find(peer) else {
            return;
        };
        let is_current = match topic {
            Topic::DIRECTORY => !exchange.has_members,
            Topic::REGISTRY => true,
            _ => false,
        };
        if !is_current {
            return;
        }
        exchange.restarts = 0;
        if is_new && exchange.rounds + 1 < MAX_ROUNDS {
            exchange.rounds += 1;
            return;
        }
        exchange.rounds = 0;
        if topic == Topic::DIRECTORY {
            exchange.has_members = true;
            // services of members that were not known then were not applied
            if std::mem::take(&mut exchange.has_services) {
                self.compare(now, peer, Topic::REGISTRY);
            }
        } else if exchange.has_members {
            let contact = exchange.contact.clone();
            self.exchanges.remove(&contact);
            self.tell(Event::ContactJoined(contact));
        } else {
            exchange.has_services = true;
        }
    }

    /// The link to a peer is gone. It may have been replaced by another one, so the contact is dialled again, once.
    pub(crate) fn on_exchange_lost(&mut self, now: Now, peer: NodeId) {
        let Some(exchange) = self.exchanges.find(peer) else {
            return;
        };
        let contact = exchange.contact.clone();
        if std::mem::replace(&mut exchange.was_lost, true) {
            self.fail_exchange(contact);
        } else if self.contacts.add(now.mono, contact.clone()) {
            self.outputs.push_back(Output::Dial {
                contact: Contact::Seed(contact),
                record: None,
            });
        }
    }
}
