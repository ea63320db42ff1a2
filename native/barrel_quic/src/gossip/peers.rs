//! Which peers have a gossip stream with this node, and which are being asked for one.
//!
//! Two nodes that dial each other at the same moment would have two streams, and each
//! might keep the other one. So the one with the *smaller* key refuses a stream while
//! its own request is under way; the other one is told so, and finds the smaller key's
//! stream arrive instead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use barrel_node::Link;

use crate::identity::PublicKey;
use crate::identity::name::NodeName;

/// A stream of ours that is younger than this may cross one that the peer had opened
/// before it saw ours. A few round trips of a slow path; a guess.
const CROSSING: Duration = Duration::from_secs(1);

/// The streams of one node, by peer.
pub(super) struct Wires {
    own: PublicKey,
    asked: BTreeSet<NodeName>,
    up: BTreeMap<NodeName, Up>,
    last: u64,
    /// Nobody is let in.
    closed: bool,
}

/// A stream that serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Up {
    link: Link,
    /// This side opened it.
    ours: bool,
    since: Instant,
}

impl Wires {
    pub(super) fn new(own: PublicKey) -> Self {
        Self {
            own,
            asked: BTreeSet::new(),
            up: BTreeMap::new(),
            last: 0,
            closed: false,
        }
    }

    /// From now on nobody is let in, or everybody again.
    pub(super) fn set_closed(&mut self, closed: bool) {
        self.closed = closed;
    }

    /// A stream is about to be asked for.
    pub(super) fn ask(&mut self, name: &NodeName) {
        self.asked.insert(name.clone());
    }

    /// It came to nothing.
    pub(super) fn give_up(&mut self, name: &NodeName) {
        self.asked.remove(name);
    }

    /// The peer opens a stream. Its number, unless ours is to serve.
    pub(super) fn enter(&mut self, name: &NodeName, key: &PublicKey, now: Instant) -> Option<Link> {
        let smaller = self.own < *key;
        let crossing = self
            .up
            .get(name)
            .is_some_and(|up| up.ours && now.saturating_duration_since(up.since) < CROSSING);
        if self.closed || smaller && (crossing || self.asked.contains(name)) {
            return None;
        }
        Some(self.begin(name, false, now))
    }

    /// The peer accepted ours. Its number, unless the peer's own came first and serves.
    pub(super) fn accepted(
        &mut self,
        name: &NodeName,
        key: &PublicKey,
        now: Instant,
    ) -> Option<Link> {
        self.asked.remove(name);
        let theirs = self.up.get(name).is_some_and(|up| !up.ours);
        if self.closed || theirs && self.own > *key {
            return None;
        }
        Some(self.begin(name, true, now))
    }

    fn begin(&mut self, name: &NodeName, ours: bool, since: Instant) -> Link {
        self.last += 1;
        let link = Link(self.last);
        self.up.insert(name.clone(), Up { link, ours, since });
        link
    }

    /// A stream has ended.
    pub(super) fn end(&mut self, name: &NodeName, link: Link) {
        if self.up.get(name).is_some_and(|up| up.link == link) {
            self.up.remove(name);
        }
    }

    /// The stream that serves this peer.
    pub(super) fn serving(&self, name: &NodeName) -> Option<Link> {
        self.up.get(name).map(|up| up.link)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wires(own: u8) -> Wires {
        Wires::new(PublicKey([own; 32]))
    }

    fn name(text: &str) -> NodeName {
        NodeName::parse(text).expect("a good name")
    }

    #[test]
    fn of_two_streams_that_cross_the_one_of_the_smaller_key_serves_both_ends() {
        let now = Instant::now();
        let (small, large) = (PublicKey([1; 32]), PublicKey([2; 32]));
        let (a, b) = (name("a@h"), name("b@h"));
        let (mut at_a, mut at_b) = (wires(1), wires(2));
        at_a.ask(&b);
        at_b.ask(&a);
        assert_eq!(at_a.enter(&b, &large, now), None, "ours is under way");
        let served_at_b = at_b.enter(&a, &small, now);
        assert!(served_at_b.is_some());
        let served_at_a = at_a.accepted(&b, &large, now);
        assert_eq!(at_a.serving(&b), served_at_a);
        at_b.give_up(&a);
        assert_eq!(at_b.serving(&a), served_at_b);
    }

    #[test]
    fn a_stream_that_the_peer_opened_before_it_saw_ours_is_refused_late_too() {
        let (start, key) = (Instant::now(), PublicKey([2; 32]));
        let (mut at_a, b) = (wires(1), name("b@h"));
        at_a.ask(&b);
        let ours = at_a.accepted(&b, &key, start);
        assert_eq!(at_a.enter(&b, &key, start + CROSSING / 2), None);
        assert_eq!(at_a.serving(&b), ours);
        let later = at_a.enter(&b, &key, start + CROSSING * 2);
        assert!(later.is_some() && later != ours, "the peer has lost ours");
        assert_eq!(at_a.serving(&b), later);
    }

    #[test]
    fn the_larger_key_gives_its_own_up_for_one_that_came_first() {
        let (now, key) = (Instant::now(), PublicKey([1; 32]));
        let (mut at_b, a) = (wires(2), name("a@h"));
        at_b.ask(&a);
        let theirs = at_b.enter(&a, &key, now);
        assert_eq!(at_b.accepted(&a, &key, now), None);
        assert_eq!(at_b.serving(&a), theirs);
    }

    #[test]
    fn the_end_of_an_older_stream_leaves_the_newer_one() {
        let (now, key) = (Instant::now(), PublicKey([1; 32]));
        let (mut wires, peer) = (wires(2), name("a@h"));
        let older = wires.enter(&peer, &key, now).expect("let in");
        let newer = wires.enter(&peer, &key, now);
        wires.end(&peer, older);
        assert_eq!(wires.serving(&peer), newer);
    }

    #[test]
    fn a_closed_door_is_closed() {
        let (now, key) = (Instant::now(), PublicKey([1; 32]));
        let mut wires = wires(2);
        wires.set_closed(true);
        assert_eq!(wires.enter(&name("a@h"), &key, now), None);
        wires.set_closed(false);
        assert!(wires.enter(&name("a@h"), &key, now).is_some());
    }
}
