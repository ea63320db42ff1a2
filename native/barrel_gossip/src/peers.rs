//! Tracks the gossip stream of each peer, and the streams that are being opened.
//!
//! If two nodes open a stream to each other at once, each might keep a different one. To prevent
//! that, the stream of the node with the *smaller* key wins: that node refuses an incoming stream
//! while its own open is pending. The other node gets the refusal and then the winning stream.
//! A node that has already accepted a stream opens none, since a replaced stream ends a neighbourhood.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use barrel_node::Link;
use barrel_quic::identity::PublicKey;
use barrel_quic::identity::name::NodeName;

/// For this long after our stream was accepted, an incoming stream may be one that the peer
/// opened before it saw ours. An estimate of a few round trips on a slow path.
const CROSSING: Duration = Duration::from_secs(1);

/// The gossip streams of this node, by peer.
pub(super) struct PeerStreams {
    own: PublicKey,
    opening: BTreeSet<NodeName>,
    active: BTreeMap<NodeName, ActiveStream>,
    last_link: u64,
    /// All new streams are refused.
    closed: bool,
}

/// The stream in use for a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ActiveStream {
    link: Link,
    /// This side opened it.
    ours: bool,
    since: Instant,
    /// The stream still waits in the queue of the node thread.
    queued: bool,
}

impl PeerStreams {
    pub(super) fn new(own: PublicKey) -> Self {
        Self {
            own,
            opening: BTreeSet::new(),
            active: BTreeMap::new(),
            last_link: 0,
            closed: false,
        }
    }

    /// Starts or stops refusing all new streams.
    pub(super) fn set_closed(&mut self, closed: bool) {
        self.closed = closed;
    }

    /// Records that this node is opening a stream to the peer. Returns `false` instead if a
    /// queued stream will answer the dial.
    pub(super) fn start_open(&mut self, name: &NodeName) -> bool {
        if self.is_queued(name) {
            return false;
        }
        self.opening.insert(name.clone());
        true
    }

    /// Whether the peer has a stream that the node thread has not received yet.
    pub(super) fn is_queued(&self, name: &NodeName) -> bool {
        self.active.get(name).is_some_and(|active| active.queued)
    }

    /// Records that the node thread has received a stream.
    pub(super) fn mark_received(&mut self, name: &NodeName, link: Link) {
        if let Some(active) = self.active.get_mut(name)
            && active.link == link
        {
            active.queued = false;
        }
    }

    /// Records that the open has failed.
    pub(super) fn cancel_open(&mut self, name: &NodeName) {
        self.opening.remove(name);
    }

    /// Handles a stream opened by the peer. Returns its link, or `None` to refuse it.
    pub(super) fn accept_incoming(
        &mut self,
        name: &NodeName,
        key: &PublicKey,
        now: Instant,
    ) -> Option<Link> {
        let smaller = self.own < *key;
        let crossing = self.active.get(name).is_some_and(|active| {
            active.ours && now.saturating_duration_since(active.since) < CROSSING
        });
        if self.closed || smaller && (crossing || self.opening.contains(name)) {
            return None;
        }
        Some(self.insert_stream(name, false, now))
    }

    /// Handles the acceptance of our stream. Returns its link, or `None` to drop it.
    pub(super) fn complete_open(
        &mut self,
        name: &NodeName,
        key: &PublicKey,
        now: Instant,
    ) -> Option<Link> {
        self.opening.remove(name);
        let theirs = self.active.get(name).is_some_and(|active| !active.ours);
        if self.closed || theirs && self.own > *key {
            return None;
        }
        Some(self.insert_stream(name, true, now))
    }

    fn insert_stream(&mut self, name: &NodeName, ours: bool, since: Instant) -> Link {
        self.last_link += 1;
        let link = Link(self.last_link);
        let stream = ActiveStream {
            link,
            ours,
            since,
            queued: true,
        };
        self.active.insert(name.clone(), stream);
        link
    }

    /// Removes an ended stream, unless a newer one has replaced it.
    pub(super) fn remove_stream(&mut self, name: &NodeName, link: Link) {
        if self
            .active
            .get(name)
            .is_some_and(|active| active.link == link)
        {
            self.active.remove(name);
        }
    }

    /// Whether this node has opened the stream that is in use for a peer.
    pub(super) fn has_opened(&self, name: &NodeName) -> bool {
        self.active.get(name).is_some_and(|active| active.ours)
    }

    /// Returns the link in use for a peer.
    pub(super) fn link_of(&self, name: &NodeName) -> Option<Link> {
        self.active.get(name).map(|active| active.link)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn streams(own: u8) -> PeerStreams {
        PeerStreams::new(PublicKey([own; 32]))
    }

    fn name(text: &str) -> NodeName {
        NodeName::parse(text).expect("a good name")
    }

    #[test]
    fn when_two_streams_cross_both_ends_use_that_of_the_smaller_key() {
        let now = Instant::now();
        let (small, large) = (PublicKey([1; 32]), PublicKey([2; 32]));
        let (a, b) = (name("a@h"), name("b@h"));
        let (mut at_a, mut at_b) = (streams(1), streams(2));
        at_a.start_open(&b);
        at_b.start_open(&a);
        assert_eq!(
            at_a.accept_incoming(&b, &large, now),
            None,
            "ours is under way"
        );
        let served_at_b = at_b.accept_incoming(&a, &small, now);
        assert!(served_at_b.is_some());
        let served_at_a = at_a.complete_open(&b, &large, now);
        assert_eq!(at_a.link_of(&b), served_at_a);
        at_b.cancel_open(&a);
        assert_eq!(at_b.link_of(&a), served_at_b);
    }

    #[test]
    fn a_stream_that_the_peer_opened_before_it_saw_ours_is_refused_late_too() {
        let (start, key) = (Instant::now(), PublicKey([2; 32]));
        let (mut at_a, b) = (streams(1), name("b@h"));
        at_a.start_open(&b);
        let ours = at_a.complete_open(&b, &key, start);
        assert_eq!(at_a.accept_incoming(&b, &key, start + CROSSING / 2), None);
        assert_eq!(at_a.link_of(&b), ours);
        let later = at_a.accept_incoming(&b, &key, start + CROSSING * 2);
        assert!(later.is_some() && later != ours, "the peer has lost ours");
        assert_eq!(at_a.link_of(&b), later);
    }

    #[test]
    fn the_larger_key_drops_its_stream_if_the_peers_came_first() {
        let (now, key) = (Instant::now(), PublicKey([1; 32]));
        let (mut at_b, a) = (streams(2), name("a@h"));
        at_b.start_open(&a);
        let theirs = at_b.accept_incoming(&a, &key, now);
        assert_eq!(at_b.complete_open(&a, &key, now), None);
        assert_eq!(at_b.link_of(&a), theirs);
    }

    #[test]
    fn the_end_of_an_older_stream_leaves_the_newer_one() {
        let (now, key) = (Instant::now(), PublicKey([1; 32]));
        let (mut streams, peer) = (streams(2), name("a@h"));
        let older = streams.accept_incoming(&peer, &key, now).expect("accepted");
        let newer = streams.accept_incoming(&peer, &key, now);
        streams.remove_stream(&peer, older);
        assert_eq!(streams.link_of(&peer), newer);
    }

    #[test]
    fn no_stream_is_accepted_while_closed() {
        let (now, key) = (Instant::now(), PublicKey([1; 32]));
        let mut streams = streams(2);
        streams.set_closed(true);
        assert_eq!(streams.accept_incoming(&name("a@h"), &key, now), None);
        streams.set_closed(false);
        assert!(streams.accept_incoming(&name("a@h"), &key, now).is_some());
    }
}
