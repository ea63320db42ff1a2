//! Opens and closes gossip links, and moves frames between them and the gossip node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use barrel_node::{CloseReason, Contact, Link, LinkDown, NodeId, Now, Record};
use barrel_quic::identity::name::NodeName;
use barrel_quic::seam::{Code, LinkEnd, OpenError, StreamEnd};
use barrel_quic::stream::channel::Sent;
use bytes::Bytes;

use super::{Driver, PeerLink};
use crate::dials::UNUSED;
use crate::{Notification, Shared};

/// Bytes and frames read from one link before the next link is served.
const READ_BYTES: usize = 64 << 10;
const READ_FRAMES: usize = 64;

impl Driver {
    /// Opens a link to a contact, or reuses the existing one.
    pub(super) fn dial(&mut self, contact: Contact, record: Option<&Record>) {
        let now = self.now();
        if let Some((peer, link)) = self.existing_link(&contact) {
            return self.node.handle_link_up(now, peer, link, Some(contact));
        }
        if let Contact::Peer(peer) = contact
            && self.node.has_link(peer)
        {
            return; // the gossip node got this link after it had asked for the dial
        }
        let known = self.suspended.is_none().then_some(());
        let dialling = known.and_then(|()| {
            let shared = self.shared.upgrade()?;
            let (endpoint, hooks) = (&self.endpoint, &self.hooks);
            let claims = record.map(Record::claims);
            self.dials
                .start(&shared, endpoint, hooks, contact.clone(), claims)
        });
        if dialling.is_none() {
            self.node.handle_dial_failed(now, contact);
        }
    }

    /// Tells the gossip node which of its dials are slow, and not in vain.
    pub(super) fn report_dial_progress(&mut self, now: Now) {
        for progress in self.dials.check_progress(Instant::now(), &self.endpoint) {
            for contact in &progress.contacts {
                self.node
                    .handle_dial_progress(now, contact, progress.answered_for);
            }
        }
    }

    /// Returns the existing link to a contact that is known only by name.
    fn existing_link(&self, contact: &Contact) -> Option<(NodeId, Link)> {
        let Contact::Seed(name) = contact else {
            return None; // the gossip node tracks links to known peers itself
        };
        let name = NodeName::parse(name).ok()?;
        let link = self.shared.upgrade()?.peers.lock().link_of(&name)?;
        Some((self.links.get(&link)?.peer, link))
    }

    pub(super) fn on_up(&mut self, shared: &Shared, link: Link, entry: PeerLink) {
        let name = entry.name.clone();
        let peer = entry.peer;
        shared.peers.lock().mark_received(&name, link);
        let mut contacts = self.dials.finish(&name);
        if shared.peers.lock().has_opened(&name) {
            self.close_replaced(peer);
            // A stream of the peer may have answered the dial while this open was slow. The link
            // must still count as dialled, because only its initiator closes an idle link.
            if !contacts.contains(&Contact::Peer(peer)) {
                contacts.push(Contact::Peer(peer));
            }
        }
        self.links.insert(link, entry);
        self.hooks.addresses_changed();
        let now = self.now();
        // A dial to this name under a different key has not reached the node that it meant.
        let is_other = |contact: &Contact| matches!(contact, Contact::Peer(id) if *id != peer);
        let (others, contacts): (Vec<_>, Vec<_>) = contacts.into_iter().partition(is_other);
        for other in others {
            self.node.handle_dial_failed(now, other);
        }
        let mut contacts = contacts.into_iter();
        self.node.handle_link_up(now, peer, link, contacts.next());
        for contact in contacts {
            self.node.handle_link_up(now, peer, link, Some(contact));
        }
    }

    /// Closes the streams of a peer that the gossip node no longer reads. Their successor has ended,
    /// but it may have been an open that the peer had given up. The peer then still uses one of these.
    fn close_unread(&mut self, peer: NodeId) {
        if !self.node.has_link(peer) {
            self.close_replaced(peer);
        }
    }

    /// Closes the earlier streams of a peer, which would keep their link open. While their successor
    /// lasts, its opener does that, because only it knows that both ends have the new one.
    fn close_replaced(&mut self, peer: NodeId) {
        let of_peer = self.links.iter().filter(|(_, entry)| entry.peer == peer);
        let replaced: Vec<Link> = of_peer.map(|(link, _)| *link).collect();
        for link in replaced {
            self.close(link, CloseReason::Unneeded);
        }
    }

    /// Gives the gossip node the addresses of a new link, from which it detects a NAT.
    pub(super) fn report_ends(&mut self, link: Link, theirs: SocketAddr) {
        let endpoint = self.endpoint.upgrade();
        if let Some(ours) = endpoint.and_then(|endpoint| endpoint.address_towards(theirs)) {
            let now = self.now();
            self.node
                .handle_link_ends(now, link, format_end(ours), format_end(theirs));
        }
    }

    /// Completes our open with the stream that the peer opened.
    pub(super) fn on_superseded(&mut self, shared: &Arc<Shared>, name: &NodeName) {
        if shared.peers.lock().is_queued(name) {
            return; // `on_up` completes it
        }
        let current = shared.peers.lock().link_of(name);
        let Some((link, entry)) = current.and_then(|link| self.links.get_key_value(&link)) else {
            // That stream has ended in the meantime.
            return self.on_dial_failed(shared, name, &OpenError::Closed);
        };
        let (link, peer, now) = (*link, entry.peer, self.now());
        for contact in self.dials.finish(name) {
            self.node.handle_link_up(now, peer, link, Some(contact));
        }
    }

    pub(super) fn on_dial_failed(
        &mut self,
        shared: &Arc<Shared>,
        name: &NodeName,
        error: &OpenError,
    ) {
        shared.peers.lock().cancel_open(name);
        if *error == OpenError::NoAcceptor && self.dials.await_incoming(name, Instant::now()) {
            return; // the peer is probably opening its own stream
        }
        tracing::debug!(peer = %name, reason = %error, "no gossip link");
        self.check_places(name, error);
        let now = self.now();
        self.error = Some(error.clone());
        let contacts = self.dials.finish(name);
        if let OpenError::RefusedByPeer(Code::TokenExpired)
        | OpenError::Link(LinkEnd::PeerClosed(Code::TokenExpired)) = error
        {
            self.report_refused_token(name, &contacts);
        }
        for contact in contacts {
            match contact {
                // The peer is alive: it proved its key, but another node with its name has a link.
                Contact::Peer(peer) if *error == OpenError::RefusedHere(Code::Conflict) => {
                    self.node.handle_dial_answered(now, peer);
                }
                Contact::Peer(peer) if *error == OpenError::OlderRelease => {
                    self.node.handle_older_transport(now, peer);
                }
                contact => self.node.handle_dial_failed(now, contact),
            }
        }
        self.process_outputs();
        self.error = None;
    }

    fn report_refused_token(&mut self, name: &NodeName, contacts: &[Contact]) {
        let is_known = self.node.members().by_name(name.as_str()).is_some()
            || contacts.iter().any(|one| matches!(one, Contact::Peer(_)));
        if is_known && self.links.is_empty() {
            self.events.push(Notification::RefusedAsExpired);
        }
    }

    pub(super) fn on_closed(&mut self, shared: &Arc<Shared>, link: Link, end: &StreamEnd) {
        // Read the remaining frames first; the last one may give the reason for the close. The
        // channel's limits bound this loop.
        while self.read(link) {}
        let Some(entry) = self.links.remove(&link) else {
            return;
        };
        self.blocked.remove(&link);
        let is_accepted = !shared.peers.lock().has_opened(&entry.name);
        shared.peers.lock().remove_stream(&entry.name, link);
        let now = self.now();
        // The member may have moved behind a NAT since the link came up.
        if matches!(end, StreamEnd::Link(LinkEnd::Local(Code::Unanswered)))
            && shared.members.lock().outside_address(&entry.name).is_none()
        {
            self.node.handle_closed_port(now, link);
        } else if is_accepted {
            self.node
                .handle_accepted_link_down(now, link, link_down_reason(end));
        } else {
            self.node.handle_link_down(now, link, link_down_reason(end));
        }
        self.close_unread(entry.peer);
    }

    /// Reads a batch of frames from the next readable link.
    pub(super) fn read_one(&mut self, shared: &Arc<Shared>) {
        if shared.inbox.is_full() || self.persistence.is_full() {
            return;
        }
        if let Some(link) = self.unread.pop_front()
            && self.read(link)
        {
            self.unread.push_back(link);
        }
    }

    /// Reads a batch of frames. Returns `true` if there were any, so that more may follow.
    fn read(&mut self, link: Link) -> bool {
        let Some(channel) = self
            .links
            .get(&link)
            .map(|entry| Arc::clone(&entry.channel))
        else {
            return false;
        };
        let mut frames = Vec::new();
        let taken = channel.recv(READ_BYTES, READ_FRAMES, |length, reader| {
            let mut frame = Vec::with_capacity(length);
            reader.for_each_part(length, |part| frame.extend_from_slice(part));
            frames.push(Bytes::from(frame));
        });
        let more = taken.is_ok() && !frames.is_empty();
        // Only edits that are queued by now can have caused these frames.
        if !frames.is_empty() {
            self.apply_edits();
        }
        let now = self.now();
        for frame in frames.into_iter().filter(|frame| !frame.is_empty()) {
            #[cfg(feature = "faults")]
            barrel_quic::util::faults::inject(barrel_quic::util::faults::Fault::Gossip);
            self.node.handle_message(now, link, frame);
        }
        self.place_peer(link);
        more
    }

    /// Sends frames until the node has none left or the channel is full.
    pub(super) fn write(&mut self, link: Link) {
        let Some(entry) = self.links.get(&link) else {
            return;
        };
        while let Some(frame) = self.node.poll_send(link) {
            let sent = entry.channel.send(|outbox| {
                outbox.start(frame.len());
                outbox.refer(frame);
                1
            });
            if sent == Sent::Busy {
                self.blocked.insert(link);
                return;
            }
        }
    }

    pub(super) fn close(&mut self, link: Link, reason: CloseReason) {
        // Closing sends the queued frames first; the last one may give the reason.
        let Some(entry) = self.links.remove(&link) else {
            return;
        };
        self.blocked.remove(&link);
        if let Some(shared) = self.shared.upgrade() {
            shared.peers.lock().remove_stream(&entry.name, link);
        }
        match reason {
            CloseReason::Unneeded => entry.channel.close(),
            CloseReason::Misbehaved | CloseReason::TooSlow | CloseReason::Version => {
                tracing::warn!(peer = %entry.name, ?reason, "a gossip link is ended");
                entry.channel.close();
            }
        }
        self.close_unread(entry.peer);
    }

    /// Saves the state and closes all links after their queued frames are sent.
    pub(super) fn close_all(&mut self) {
        self.commit();
        self.process_outputs();
        self.persistence
            .save_at_shutdown(&self.node.saved(self.clock.now()));
        for entry in std::mem::take(&mut self.links).into_values() {
            entry.channel.close();
        }
    }

    /// Resets all links immediately.
    pub(super) fn reset_all(&mut self, code: Code) {
        let shared = self.shared.upgrade();
        for (link, entry) in std::mem::take(&mut self.links) {
            entry.channel.reset(code.to_wire());
            if let Some(shared) = &shared {
                shared.peers.lock().remove_stream(&entry.name, link);
            }
        }
        self.blocked.clear();
        self.unread.clear();
    }
}

/// Formats an address as both ends do. A machine answers from any of its loopback addresses.
fn format_end(address: SocketAddr) -> Bytes {
    match address.ip().to_canonical() {
        ip if ip.is_loopback() => format!("localhost:{}", address.port()).into(),
        ip => SocketAddr::new(ip, address.port()).to_string().into(),
    }
}

/// Classifies the end of a stream. A peer that shuts down without leaving the cluster counts as
/// failed.
fn link_down_reason(end: &StreamEnd) -> LinkDown {
    match end {
        StreamEnd::Finished | StreamEnd::Unread | StreamEnd::Local => LinkDown::Closed,
        // The peer has kept another stream, or this node was too slow to answer its close.
        StreamEnd::Reset(UNUSED) => LinkDown::Closed,
        // The peer did not answer a liveness probe, or is refused from now on.
        StreamEnd::Link(LinkEnd::Local(
            Code::Unanswered | Code::ReportedDead | Code::TokenExpired,
        )) => LinkDown::Failed,
        StreamEnd::Link(LinkEnd::Local(_)) => LinkDown::Closed,
        StreamEnd::Link(LinkEnd::PeerClosed(Code::Drained | Code::Superseded)) => LinkDown::Closed,
        StreamEnd::Reset(_) | StreamEnd::Link(_) | StreamEnd::Protocol(_) | StreamEnd::Panicked => {
            LinkDown::Failed
        }
    }
}
