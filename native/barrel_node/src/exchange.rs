// SPDX-License-Identifier: Apache-2.0

//! The first exchange with a contact.
//!
//! A joining node reports when it has the members and services that its contact knew. A contact
//! that becomes a neighbour syncs with this node anyway. If the contact has no room for a neighbour
//! or is one already, this node starts the sync. A timer keeps the link to a slow contact open, and
//! restarts a sync that has ended without a result.

use std::time::Duration;

use bytes::Bytes;

use crate::event::{Contact, Event};
use crate::links::Links;
use crate::sync::Syncs;
use crate::topic::Topic;
use crate::{NodeId, Now};

/// The most sync rounds per store in an exchange. In a busy cluster two nodes are never equal,
/// because each round brings the writes since the previous one.
const MAX_ROUNDS: u8 = 4;

/// The interval between checks of an exchange; shorter than the idle timeout of a link.
const CHECK: Duration = Duration::from_secs(1);

/// Consecutive syncs without a result before the join fails. Each waits 10 s for an answer.
const MAX_RESTARTS: u8 = 3;

/// The same for a contact that has sent its greeting. It runs, and may serve hundreds of joiners at once.
const MAX_RESTARTS_IF_GREETED: u8 = 12;

/// Lost links before the join fails. A healthy contact replaces its link when dials cross, and with
/// each dial to a former key of this node. A dead contact fails the next dial.
const MAX_LOSSES: u8 = 8;

/// The most concurrent exchanges. Beyond it the oldest is not reported, but its sync goes on.
const MAX_OPEN: usize = 64;

/// What an exchange needs from the node.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ExchangeOutput {
    /// Start a sync of this store with the contact.
    Sync(NodeId, Topic),
    /// Restart the idle timer of the link to the contact.
    KeepLink(NodeId),
    /// Dial the contact of this name again.
    Dial(Bytes),
    /// The exchange has ended.
    Event(Event),
}

/// The exchanges that have not ended.
#[derive(Clone, Debug, Default)]
pub(crate) struct Exchanges(Vec<Exchange>);

#[derive(Clone, Debug)]
struct Exchange {
    /// The name that was passed to `join`.
    contact: Bytes,
    peer: NodeId,
    /// The records of members are applied.
    has_members: bool,
    /// The services of the members known at that time are applied.
    has_services: bool,
    /// Sync rounds of the current store.
    rounds: u8,
    /// How often the link was lost.
    losses: u8,
    /// Syncs that the timer has started since the last result.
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

    /// When [`Self::handle_timeout`] is to be called next.
    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        self.0.iter().map(|exchange| exchange.check_at).min()
    }

    /// Ends the exchanges with a peer, and returns their contacts.
    pub(crate) fn remove_peer(&mut self, peer: NodeId) -> Vec<Bytes> {
        let removed = self.0.extract_if(.., |exchange| exchange.peer == peer);
        removed.map(|exchange| exchange.contact).collect()
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// Starts an exchange with a contact that has answered the dial.
    /// `has_members`: this node keeps no directory, and needs only the services.
    pub(crate) fn begin(&mut self, now: Now, contact: Bytes, peer: NodeId, has_members: bool) {
        let before = self.take(&contact);
        let (losses, restarts) = before.map_or((0, 0), |old| (old.losses, old.restarts));
        if self.0.len() >= MAX_OPEN {
            self.0.remove(0);
        }
        self.0.push(Exchange {
            contact,
            peer,
            has_members,
            has_services: false,
            rounds: 0,
            losses,
            restarts,
            check_at: now.mono + CHECK,
        });
    }

    /// Continues the exchanges whose timer has expired.
    pub(crate) fn handle_timeout(
        &mut self,
        now: Now,
        links: &Links,
        syncs: &Syncs,
    ) -> Vec<ExchangeOutput> {
        let mut outputs = Vec::new();
        while let Some(exchange) = self.0.iter_mut().find(|one| one.check_at <= now.mono) {
            exchange.check_at = now.mono + CHECK;
            let peer = exchange.peer;
            let topic = if exchange.has_members {
                Topic::REGISTRY
            } else {
                Topic::DIRECTORY
            };
            outputs.push(ExchangeOutput::KeepLink(peer));
            let restart = ExchangeOutput::Sync(peer, topic);
            // Without a link, the contact is being dialled again.
            if !links.is_up(peer)
                || syncs.is_running(now, peer, topic)
                || outputs.contains(&restart)
            {
                continue;
            }
            let max_restarts = if links.is_greeted(peer) {
                MAX_RESTARTS_IF_GREETED
            } else {
                MAX_RESTARTS
            };
            if exchange.restarts < max_restarts {
                exchange.restarts += 1;
                outputs.push(restart);
            } else {
                let contact = exchange.contact.clone();
                outputs.push(self.fail(contact));
            }
        }
        outputs
    }

    fn fail(&mut self, contact: Bytes) -> ExchangeOutput {
        self.remove(&contact);
        ExchangeOutput::Event(Event::JoinFailed(Contact::Seed(contact)))
    }

    pub(crate) fn has_peer(&self, peer: NodeId) -> bool {
        self.0.iter().any(|exchange| exchange.peer == peer)
    }

    /// Advances an exchange after a sync round. `is_new`: the round brought new data, so another
    /// one follows.
    pub(crate) fn handle_round_end(
        &mut self,
        peer: NodeId,
        topic: Topic,
        is_new: bool,
    ) -> Option<ExchangeOutput> {
        let exchange = self.find(peer)?;
        let is_current = match topic {
            Topic::DIRECTORY => !exchange.has_members,
            Topic::REGISTRY => true,
            _ => false,
        };
        if !is_current {
            return None;
        }
        exchange.restarts = 0;
        if is_new && exchange.rounds + 1 < MAX_ROUNDS {
            exchange.rounds += 1;
            return None;
        }
        exchange.rounds = 0;
        if topic == Topic::DIRECTORY {
            exchange.has_members = true;
            // The registry sync skipped the services of members that were unknown then.
            let has_skipped = std::mem::take(&mut exchange.has_services);
            has_skipped.then_some(ExchangeOutput::Sync(peer, Topic::REGISTRY))
        } else if exchange.has_members {
            let contact = exchange.contact.clone();
            self.remove(&contact);
            Some(ExchangeOutput::Event(Event::ContactJoined(contact)))
        } else {
            exchange.has_services = true;
            None
        }
    }

    /// Dials the contact again after its link is lost: the link may only have been replaced.
    pub(crate) fn handle_link_down(&mut self, peer: NodeId) -> Option<ExchangeOutput> {
        let exchange = self.find(peer)?;
        let contact = exchange.contact.clone();
        exchange.losses += 1;
        if exchange.losses >= MAX_LOSSES {
            Some(self.fail(contact))
        } else {
            Some(ExchangeOutput::Dial(contact))
        }
    }
}
