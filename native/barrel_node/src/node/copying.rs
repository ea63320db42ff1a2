// SPDX-License-Identifier: Apache-2.0

//! Passes requests and frames to [`Copies`](crate::copies::Copies), and executes its outputs.

use std::time::Duration;

use rand::seq::SliceRandom;

use super::Node;
use crate::copies::CopiesOutput;
use crate::links::MAX_DIALS;
use crate::queue::Class;
use crate::topic::Topic;
use crate::wire::{self, CopiesMessage, Frame};
use crate::{CopiesError, Event, NodeId, Now};

impl Node {
    /// Waits until `others` other replicas have the current entry of a key, or a later one.
    /// [`Event::Copied`](crate::Event::Copied) reports the result under `id`, which must be higher
    /// than all earlier ones. The requests leave with the next [`Node::commit`].
    pub fn await_copies(
        &mut self,
        now: Now,
        id: u64,
        (map, key): (Topic, &[u8]),
        others: usize,
        timeout: Duration,
    ) {
        let deadline = now.mono.saturating_add(timeout);
        self.copies
            .add_wait(&self.stores, id, (map, key), others, deadline);
        self.pump_copies(now);
    }

    /// Like [`Node::await_copies`], but ends at once if too few replicas are reachable. The members
    /// with an `excluded` name do not count for that.
    pub fn await_reachable_copies(
        &mut self,
        now: Now,
        id: u64,
        (map, key): (Topic, &[u8]),
        others: usize,
        timeout: Duration,
        excluded: &[String],
    ) {
        let is_open = self.stores.maps.contains_key(&map);
        let reachable = self.with_syncs(now, |_, cx| cx.replicas_for_copies(map, excluded));
        if is_open && reachable.len() < others {
            let result = Err(CopiesError::TooFewReplicas);
            self.emit(Event::Copied { id, result });
        } else {
            self.await_copies(now, id, (map, key), others, timeout);
        }
    }

    /// Like [`Node::await_copies`], for all replicas that are reachable now. The members with an
    /// `excluded` name do not count.
    pub fn await_all_copies(
        &mut self,
        now: Now,
        id: u64,
        (map, key): (Topic, &[u8]),
        timeout: Duration,
        excluded: &[String],
    ) {
        let reachable = self.with_syncs(now, |_, cx| cx.replicas_for_copies(map, excluded));
        self.await_copies(now, id, (map, key), reachable.len(), timeout);
    }

    /// Whether requests for copies wait for the next [`Node::commit`], and no earlier one is unanswered.
    #[must_use]
    pub fn has_only_unsent_copy_requests(&self) -> bool {
        self.copies.has_only_unsent()
    }

    /// Confirms the writes of other nodes that this node has. Call it after the outputs of each
    /// input have been executed. `is_durable` says whether the disk has a map as it was at the
    /// [`Output::Persist`](crate::Output::Persist) with this token, or need not have it.
    pub fn confirm_copies(&mut self, now: Now, is_durable: impl Fn(Topic, u64) -> bool) {
        let token = self.persist_token;
        self.copies
            .confirm_durable(now, &self.stores, &self.links, token, is_durable);
        self.pump_copies(now);
    }

    pub(super) fn on_copies_message(&mut self, now: Now, peer: NodeId, msg: CopiesMessage) {
        match msg {
            _ if self.members.has_left() => {}
            CopiesMessage::Requests(map, requests) => {
                self.copies
                    .handle_requests(now, &self.stores, &self.links, peer, map, requests);
            }
            CopiesMessage::Confirmations(ids) => {
                self.syncs.handle_confirmations(peer, &ids);
                self.copies
                    .handle_confirmations(&self.stores, &self.members, peer, &ids);
            }
        }
        self.pump_copies(now);
    }

    pub(super) fn pump_copies(&mut self, now: Now) {
        for output in self.copies.take_outputs() {
            match output {
                CopiesOutput::Send(peer, class, msg) => {
                    self.send_copies_message(now, peer, class, msg)
                }
                CopiesOutput::Dial { map, count } => self.dial_replicas(now, map, count),
                CopiesOutput::Sync(peer, map) => self.syncs.defer_sync(&self.links, peer, map),
                CopiesOutput::Event(event) => self.emit(event),
            }
        }
    }

    /// Sends a message if the peer has a link with room for it.
    fn send_copies_message(&mut self, now: Now, peer: NodeId, class: Class, msg: CopiesMessage) {
        let frame = wire::encode(&Frame::Copies(msg));
        if self.links.is_up(peer) && self.links.has_room(peer, class, frame.len()) {
            self.send_bytes(now, peer, class, frame);
        }
    }

    /// Dials random replicas. Half of the dials stay free for the membership.
    fn dial_replicas(&mut self, now: Now, map: Topic, count: usize) {
        let is_unlinked = |peer: &NodeId| {
            *peer != self.id() && !self.links.is_up(*peer) && !self.links.is_dialled(*peer)
        };
        let mut peers: Vec<NodeId> = self.replicas(map).filter(is_unlinked).collect();
        peers.shuffle(&mut self.rng);
        let room = (MAX_DIALS / 2).saturating_sub(self.links.dialled().count());
        let chosen = peers.into_iter().take(count.min(room));
        for peer in chosen.collect::<Vec<_>>() {
            self.probe(now, peer);
        }
        self.pump(now);
    }
}
