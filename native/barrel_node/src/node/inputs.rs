// SPDX-License-Identifier: Apache-2.0

//! The driver's interface: link events, frames and timers in; frames and outputs out.

use std::time::Duration;

use barrel_hyparview::LinkDown;
use bytes::Bytes;

use super::Node;
use crate::event::{CloseReason, Contact, Event, Output, Violation};
use crate::links::Sent;
use crate::queue::Class;
use crate::sync::Syncs;
use crate::wire::{self, Frame, Greeting};
use crate::{Link, NodeId, Now};

/// The capacity that the queue of outputs keeps after a burst, such as the loss of a large log.
const KEPT_OUTPUTS: usize = 4096;

impl Node {
    /// Reports an authenticated link to `peer`. `dialled` is the contact of the [`Output::Dial`]
    /// that it answers, if any. The link replaces an older link to the same peer.
    pub fn handle_link_up(&mut self, now: Now, peer: NodeId, link: Link, dialled: Option<Contact>) {
        if peer == self.id() {
            self.close(now, link, CloseReason::Unneeded);
            return;
        }
        if self.links.is_banned(now.mono, peer) {
            self.outputs.push_back(Output::Close {
                link,
                reason: CloseReason::Misbehaved,
            });
            if let Some(contact) = dialled {
                self.handle_dial_failed(now, contact);
            }
            return;
        }
        if self.links.up(peer).is_none_or(|up| up.link != link) {
            if let Some(older) = self.links.up(peer).map(|up| up.link) {
                self.on_link_gone(now, older, LinkDown::Local);
            }
            let waiting = self.links.on_up(now.mono, peer, link, dialled.is_some());
            self.send_greeting(now, peer);
            for (class, frame) in waiting {
                self.send_bytes(now, peer, class, frame);
            }
            self.members.handle_link_up(now.mono, peer);
        }
        if let Some(Contact::Seed(seed)) = dialled {
            self.contacts.on_up(now.mono, &seed, &mut self.rng);
            // This node may have left while the dial was in progress.
            if !self.members.has_left() {
                self.overlay.join(now.mono, peer);
                self.begin_exchange(now, seed, peer);
            }
        }
        self.pump(now);
    }

    /// Whether a link to `peer` is up. An earlier [`Output::Dial`] then needs no answer.
    pub fn has_link(&self, peer: NodeId) -> bool {
        self.links.is_up(peer)
    }

    /// Reports that a link is down. Optional for links that this node closed.
    pub fn handle_link_down(&mut self, now: Now, link: Link, reason: LinkDown) {
        self.on_link_gone(now, link, reason);
        self.pump(now);
    }

    /// Like [`Node::handle_link_down`], for a link that the peer has opened.
    ///
    /// Such a link shows that the peer hears this node only once its greeting has arrived. A peer
    /// that hears nothing can still open one on an idle connection, and closes it when it gives up.
    /// That counts as a failure, because the link may have replaced a failed one or ended its redial.
    pub fn handle_accepted_link_down(&mut self, now: Now, link: Link, reason: LinkDown) {
        if let Some(peer) = self.links.peer(link)
            && !self.links.is_greeted(peer)
        {
            self.members.handle_link_lost(now.mono, peer, true);
        }
        self.handle_link_down(now, link, reason);
    }

    /// Reports the addresses of a new link, before its first frame. Each has at most 64 bytes, in
    /// one format for all nodes.
    pub fn handle_link_ends(&mut self, now: Now, link: Link, ours: Bytes, theirs: Bytes) {
        if let Some(peer) = self.links.peer(link)
            && let Some(up) = self.links.up_mut(peer)
        {
            up.ends = Some((ours.clone(), theirs.clone()));
            self.send(now, peer, Class::Control, &Frame::Ends(ours, theirs));
            self.pump(now);
        }
    }

    /// Reports that an [`Output::Dial`] has failed.
    pub fn handle_dial_failed(&mut self, now: Now, contact: Contact) {
        self.forget_slow_dial(&contact);
        match contact {
            Contact::Peer(peer) => {
                self.end_refusal(peer);
                // If the peer has opened a link meanwhile, no dial is pending.
                if self.links.on_dial_failed(peer) {
                    self.on_unreachable(now, peer);
                }
            }
            Contact::Seed(seed) => {
                self.contacts.on_failed(now.mono, &seed);
                self.exchanges.remove(&seed);
                self.emit(Event::JoinFailed(Contact::Seed(seed)));
            }
        }
        self.pump(now);
    }

    /// Reports that an [`Output::Dial`] reached the peer but gave no link, because another node
    /// with the same name has one.
    pub fn handle_dial_answered(&mut self, now: Now, peer: NodeId) {
        self.end_refusal(peer);
        if self.links.on_dial_failed(peer) {
            self.overlay.handle_dial_failed(now.mono, peer);
            self.members.handle_dial_answered(now.mono, peer);
        }
        self.pump(now);
    }

    /// Handles a frame from a link. Any bytes are safe: a protocol violation is reported as
    /// [`Event::Misbehaved`], and repeated violations close the link.
    pub fn handle_message(&mut self, now: Now, link: Link, bytes: Bytes) {
        let Some(peer) = self.links.peer(link) else {
            return; // The link is already down.
        };
        self.links.touch(now.mono, peer);
        match wire::decode(bytes) {
            Ok(frame) => self.on_frame(now, peer, link, frame),
            Err(_) => self.report_violation(now, peer, Violation::Malformed),
        }
        self.pump(now);
    }

    /// Returns the next frame for a link: control first, then repair, then payload. After
    /// [`Output::Ready`], call it until it returns `None`.
    #[must_use]
    pub fn poll_send(&mut self, link: Link) -> Option<Bytes> {
        let peer = self.links.peer(link)?;
        if let Some(frame) = self.links.pop(link, Class::Repair) {
            return Some(frame);
        }
        if let Some(frame) = self.syncs.next_chunk(&self.stores, peer) {
            return Some(frame);
        }
        let frame = self.links.pop(link, Class::Payload);
        if frame.is_none() {
            self.links.rearm_ready(link);
        }
        frame
    }

    /// Reports that all [`Output::Persist`] batches up to `token` are durable.
    pub fn handle_persisted(&mut self, token: u64) {
        self.emit(Event::Durable(token));
    }

    /// Reports the smoothed round-trip time to a peer. Call it when the link comes up and when
    /// the time changes; otherwise the tree uses its longest timeouts.
    pub fn handle_rtt(&mut self, peer: NodeId, rtt: Duration) {
        if let Some(up) = self.links.up_mut(peer) {
            up.rtt = Some(rtt);
        }
        self.tree.handle_rtt(peer, rtt);
    }

    /// Reports that this process has not run for up to `pause`. Call it before the timers run.
    pub fn handle_pause(&mut self, now: Now, pause: Duration) {
        self.members.handle_pause(now.mono, pause);
        self.overdue.handle_pause(pause);
    }

    /// Reports that the layer above does not run. All members get [`Event::Questioned`](crate::Event::Questioned).
    pub fn handle_stall(&mut self, now: Now) {
        self.members.question_self(now.mono);
        self.pump(now);
    }

    /// Runs the expired timers.
    pub fn handle_timeout(&mut self, now: Now) {
        let is_due = |at: Option<Duration>| at.is_some_and(|at| at <= now.mono);
        self.stores.free_presence(now, &self.clock, &self.members);
        self.commit(now);
        if is_due(self.overlay.poll_timeout()) {
            self.overlay
                .extend_waits(now.mono, |peer| self.links.is_answering(peer));
            self.overlay.handle_timeout(now.mono);
            self.pump(now);
        }
        if is_due(self.tree.poll_timeout()) {
            self.tree
                .handle_timeout(now.mono, &self.stores.seen_index(&self.members));
            self.pump(now);
        }
        if is_due(self.members.poll_timeout()) {
            self.members.handle_timeout(now.mono);
        }
        self.report_lost_broadcasts(now);
        self.expire_opening_maps(now);
        self.stores.handle_timeout(now, &mut self.clock);
        self.with_syncs(now, Syncs::handle_timeout);
        for output in self.exchanges.handle_timeout(now, &self.links, &self.syncs) {
            self.on_exchange(now, output);
        }
        for link in self.links.stalled(now.mono) {
            self.close(now, link, CloseReason::TooSlow);
        }
        let expired = self.unneeded_links().filter(|(_, at)| *at <= now.mono);
        for (link, _) in expired.collect::<Vec<_>>() {
            self.close(now, link, CloseReason::Unneeded);
        }
        self.dial_contacts(now);
        self.check_refused_nodes(now);
        self.pump(now);
    }

    /// The links that this node closes unless they are used again, each with its deadline.
    fn unneeded_links(&self) -> impl Iterator<Item = (Link, Duration)> {
        let keeps_members =
            self.members.up() <= self.config.overlay.small_cluster_size && !self.members.has_left();
        self.links
            .temporary()
            .filter(move |(peer, ..)| !(keeps_members && self.members.is_up(*peer)))
            .filter(|(peer, ..)| !self.overlay.needs(*peer))
            .map(|(peer, link, last_use)| {
                let idle_at = last_use + self.config.linger;
                // The peer may be slow to answer a sync.
                let sync_ends_at = self.syncs.runs_until(peer).unwrap_or_default();
                (link, idle_at.max(sync_ends_at))
            })
    }

    /// The time at which to call [`Node::handle_timeout`] next.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Duration> {
        [
            self.overlay.poll_timeout(),
            self.tree.poll_timeout(),
            self.members.poll_timeout(),
            self.stores.poll_timeout(),
            self.unneeded_links().map(|(_, at)| at).min(),
            Some(self.syncs.poll_timeout(&self.links)),
            self.exchanges.poll_timeout(),
            self.copies.poll_timeout(),
            self.older.poll_timeout(),
            self.overdue.poll_timeout(),
            self.contacts.due_at(self.needs_contact()),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the next output. After each input, call it until it returns `None`.
    #[must_use]
    pub fn poll_output(&mut self) -> Option<Output> {
        if self.outputs.is_empty() {
            self.outputs.shrink_to(KEPT_OUTPUTS);
        }
        self.outputs.pop_front()
    }

    /// Queues a frame for a peer, and dials the peer if there is no link.
    pub(super) fn send(&mut self, now: Now, to: NodeId, class: Class, frame: &Frame) {
        self.send_bytes(now, to, class, wire::encode(frame));
    }

    pub(super) fn send_bytes(&mut self, now: Now, to: NodeId, class: Class, frame: Bytes) {
        match self.links.send(now.mono, to, class, frame) {
            Sent::Queued => {}
            Sent::Notify(link) => self.outputs.push_back(Output::Ready(link)),
            Sent::Dial => self.dial(now, to),
            Sent::Dropped(Some(link)) if class == Class::Control => {
                self.close(now, link, CloseReason::TooSlow)
            }
            // `sync/backlog.rs` checks for room first, and `ages.rs` repeats its frames.
            // The next sync sends the clock again.
            Sent::Dropped(Some(_)) => {}
            Sent::Dropped(None) => self.on_unreachable(now, to),
        }
    }

    /// Asks the driver to dial a peer. Fails at once if the peer is banned or refused, or has no
    /// record.
    pub(super) fn dial(&mut self, now: Now, peer: NodeId) {
        let is_shut_out = self.links.is_banned(now.mono, peer) || self.older.is_refused(peer);
        let record = self.find_record(peer);
        if is_shut_out || (record.is_none() && self.config.carry_records) {
            self.links.on_dial_failed(peer);
            self.on_unreachable(now, peer);
        } else {
            self.outputs.push_back(Output::Dial {
                contact: Contact::Peer(peer),
                record,
            });
        }
    }

    fn send_greeting(&mut self, now: Now, peer: NodeId) {
        let greeting = Greeting {
            versions: self.config.versions,
            record: self.record.bytes().clone(),
        };
        self.send(now, peer, Class::Control, &Frame::Greeting(greeting));
    }

    pub(super) fn on_unreachable(&mut self, now: Now, peer: NodeId) {
        self.overlay.handle_dial_failed(now.mono, peer);
        self.members.handle_dial_failed(now.mono, peer);
    }

    fn on_link_gone(&mut self, now: Now, link: Link, reason: LinkDown) {
        if let Some(peer) = self.links.on_down(link) {
            self.syncs.drop_peer(peer);
            for store in self.stores.maps.values_mut() {
                store.update_absences(|absences| absences.handle_link_lost(peer));
            }
            self.overlay.handle_link_down(now.mono, peer, link, reason);
            self.members
                .handle_link_lost(now.mono, peer, reason == LinkDown::Failed);
            if let Some(output) = self.exchanges.handle_link_down(peer) {
                self.on_exchange(now, output);
            }
        }
    }

    pub(super) fn close(&mut self, now: Now, link: Link, reason: CloseReason) {
        self.on_link_gone(now, link, LinkDown::Local);
        self.outputs.push_back(Output::Close { link, reason });
    }

    /// Reports a protocol violation, and bans the peer after too many.
    pub(super) fn report_violation(&mut self, now: Now, peer: NodeId, what: Violation) {
        self.emit(Event::Misbehaved { peer, what });
        let Some(up) = self.links.up_mut(peer) else {
            return;
        };
        if up.violations.add(now.mono) {
            let link = up.link;
            self.ban_peer(now, peer, link);
        }
    }

    /// Closes a peer's link and refuses new links from and to it for a while.
    pub(super) fn ban_peer(&mut self, now: Now, peer: NodeId, link: Link) {
        self.links.ban(now.mono, peer);
        self.close(now, link, CloseReason::Misbehaved);
    }
}
