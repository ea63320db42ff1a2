// SPDX-License-Identifier: Apache-2.0

//! Catches up peers whose send queue was full.
//!
//! A link's queue holds a few megabytes of payload. Payload that does not fit is dropped, and the
//! tree does not resend it. So this node remembers what the peer lacks:
//!
//! - A store that both nodes have is synced as soon as the payload that was queued has been sent.
//!   Until then no more deltas of that store are queued. The sync delivers them in order, at the
//!   speed of the link.
//! - Any other message is announced to the peer later, and the peer requests it.
//! - If there are too many of those, a map that the peer only relays is synced with a replica.

use std::collections::BTreeMap;
use std::time::Duration;

use barrel_plumtree::Message as TreeMessage;
use bytes::Bytes;

use super::{Context, SyncOutput, Syncs};
use crate::NodeId;
use crate::event::Refusal;
use crate::links::Links;
use crate::queue::{Class, FRAME_OVERHEAD};
use crate::topic::{MessageId, Topic};
use crate::wire::{self, Frame, SyncMessage};

/// The most pending announcements per peer, 25 KB in all. One message can hold 1024.
const MAX_UNANNOUNCED: usize = 512;

/// A deferred sync starts only when the link has room for this many bytes of repair frames.
const SYNC_ROOM: usize = 128 << 10;

/// The stores and messages that peers lack.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backlog {
    /// Deferred syncs. Each is due when the link has sent the given number of payload frames.
    stores: BTreeMap<(NodeId, Topic), u64>,
    /// Per peer: the payload count at which to announce, and the message ids with their rounds.
    messages: BTreeMap<NodeId, (u64, Vec<(MessageId, u16)>)>,
}

impl Backlog {
    /// Forgets a peer whose link is gone.
    pub(crate) fn drop_peer(&mut self, peer: NodeId) {
        self.stores.retain(|(other, _), _| *other != peer);
        self.messages.remove(&peer);
    }

    /// Forgets a store that is gone.
    pub(crate) fn drop_topic(&mut self, topic: Topic) {
        self.stores.retain(|(_, of_topic), _| *of_topic != topic);
    }

    /// The number of entries.
    pub(crate) fn len(&self) -> usize {
        let messages = self.messages.values().map(|(_, ids)| ids.len());
        self.stores.len() + messages.sum::<usize>()
    }

    /// The maximum of [`Self::len`].
    pub(crate) fn limit(links: usize, topics: usize) -> usize {
        links * (topics + MAX_UNANNOUNCED)
    }
}

impl Syncs {
    /// Queues a broadcast payload for a peer, or adds it to the backlog.
    pub(crate) fn send_payload(
        &mut self,
        cx: &mut Context,
        to: NodeId,
        (id, round): (MessageId, u16),
        body: Bytes,
    ) {
        let len = body.len() + wire::MAX_FRAME - wire::MAX_BODY;
        let has_room = cx.links.has_room(to, Class::Payload, len);
        let sent = cx.links.up(to).map_or(0, |up| up.queue.payloads());
        let is_shared = cx.stores.is_shared_with(id.topic, to);
        let backlog = &mut self.backlog;
        if is_shared {
            let waits = backlog.stores.contains_key(&(to, id.topic));
            // The peer is fetching this map, and the sync will include this write.
            let is_served = id.topic.is_map() && self.rounds.serves(to, id.topic);
            if !has_room || is_served {
                self.defer_sync(cx.links, to, id.topic);
            }
            if waits || !has_room || is_served {
                return;
            }
        } else if !has_room {
            let messages = backlog.messages.entry(to);
            let (_, ids) = messages.or_insert_with(|| (sent, Vec::new()));
            if ids.len() < MAX_UNANNOUNCED {
                ids.push((id, round));
            } else if cx.stores.is_replicated(id.topic) {
                cx.stores.incomplete.insert(id.topic);
                self.repair_soon(cx);
            } else if id.topic.is_broadcast() {
                self.outputs.push(SyncOutput::Refused(Refusal::Forward));
            }
            return;
        }
        let message = TreeMessage::Gossip { id, round, body };
        let frame = wire::encode(&Frame::Tree(message));
        self.outputs
            .push(SyncOutput::Send(to, Class::Payload, frame));
    }

    /// Syncs a store with a peer once the payload that is queued now has been sent.
    pub(crate) fn defer_sync(&mut self, links: &Links, peer: NodeId, topic: Topic) {
        if let Some(up) = links.up(peer) {
            let due = up.queue.payloads();
            self.backlog.stores.entry((peer, topic)).or_insert(due);
        }
    }

    /// Starts the deferred syncs and sends the announcements of links that have room again.
    pub(super) fn catch_up(&mut self, cx: &mut Context) {
        let stores = self.backlog.stores.keys().copied();
        let at = |(peer, topic)| self.sync_due_at(cx.links, peer, topic);
        let due: Vec<_> = stores
            .filter(|key| at(*key).is_some_and(|at| at <= cx.now.mono))
            .collect();
        for (peer, topic) in due {
            // A sync that this loop has started may defer this one.
            if self
                .sync_due_at(cx.links, peer, topic)
                .is_some_and(|at| at <= cx.now.mono)
            {
                self.backlog.stores.remove(&(peer, topic));
                self.start_sync(cx, peer, topic);
            }
        }
        let peers = self.backlog.messages.keys().copied();
        let due: Vec<_> = peers
            .filter(|peer| self.is_announcement_due(cx.links, *peer))
            .collect();
        for peer in due {
            if let Some((_, ids)) = self.backlog.messages.remove(&peer)
                && cx.overlay.is_active(peer)
            {
                let message = TreeMessage::IHave { ids };
                let frame = wire::encode(&Frame::Tree(message));
                self.outputs
                    .push(SyncOutput::Send(peer, Class::Control, frame));
            }
        }
    }

    /// When [`Self::catch_up`] is due.
    pub(super) fn catch_up_at(&self, links: &Links) -> Option<Duration> {
        let stores = self.backlog.stores.keys();
        let stores = stores.filter_map(|(peer, topic)| self.sync_due_at(links, *peer, *topic));
        let mut peers = self.backlog.messages.keys();
        let messages = peers.any(|peer| self.is_announcement_due(links, *peer));
        stores.chain(messages.then_some(Duration::ZERO)).min()
    }

    /// When a deferred sync can start; zero means immediately. `None` if it waits for the link
    /// rather than for a deadline.
    fn sync_due_at(&self, links: &Links, peer: NodeId, topic: Topic) -> Option<Duration> {
        let due = *self.backlog.stores.get(&(peer, topic))?;
        let queue = &links.up(peer)?.queue;
        let has_room = queue.has_sent(due) && queue.has_room(Class::Repair, SYNC_ROOM);
        if !has_room || self.rounds.serves(peer, topic) {
            return None;
        }
        let runs_until = self.rounds.runs_until(peer, topic);
        let fetched_until = self.rounds.fetched_until(peer, topic);
        Some(runs_until.max(fetched_until).unwrap_or_default())
    }

    fn is_announcement_due(&self, links: &Links, peer: NodeId) -> bool {
        let messages = self.backlog.messages.get(&peer);
        let queue = links.up(peer).map(|up| &up.queue);
        messages
            .zip(queue)
            .is_some_and(|((due, _), queue)| queue.has_sent(*due))
    }

    /// Queues a sync message. If the queue is full, the sync is restarted later.
    pub(super) fn send_sync(&mut self, cx: &mut Context, peer: NodeId, msg: SyncMessage) {
        let (topic, is_initiator) = (msg.topic(), msg.is_from_initiator());
        let frame = wire::encode(&Frame::Sync(msg));
        let len = self.pending_bytes(peer) + frame.len();
        if cx.links.has_room(peer, Class::Repair, len) {
            return self
                .outputs
                .push(SyncOutput::Send(peer, Class::Repair, frame));
        }
        if is_initiator {
            self.rounds.end(peer, topic);
            self.abort_comparison(peer, topic);
        }
        self.defer_sync(cx.links, peer, topic);
    }

    /// The room that the sync messages among the outputs will take in a peer's queue.
    pub(super) fn pending_bytes(&self, peer: NodeId) -> usize {
        let size = |output: &SyncOutput| match output {
            SyncOutput::Send(to, Class::Repair, frame) if *to == peer => {
                frame.len() + FRAME_OVERHEAD
            }
            _ => 0,
        };
        self.outputs.iter().map(size).sum()
    }
}
