// SPDX-License-Identifier: Apache-2.0

//! One test per protocol rule, mostly against a single node. With the feature `mutants`, the
//! rules listed in `rules!` are also broken on purpose, and their tests must then fail.

#![allow(clippy::unwrap_used, reason = "a test may fail")]

use std::time::Duration;

use crate::network::{Latency, Network, Summary, ms};
use barrel_plumtree::{
    CacheConfig, Config, DeliveryOutcome, Event, IdCache, Message, Misbehaved, Output, Plumtree,
    Seen,
};
use bytes::Bytes;

type Out = Output<char, u32>;

/// A node with its message cache.
struct TestNode {
    now: Duration,
    tree: Plumtree<char, u32>,
    cache: IdCache<u32>,
    outcome: DeliveryOutcome,
}

impl TestNode {
    fn new(config: &Config, neighbors: &str) -> Self {
        let mut node = Self {
            now: Duration::ZERO,
            tree: Plumtree::new(config.clone(), 1),
            cache: IdCache::new(CacheConfig::default()),
            outcome: DeliveryOutcome::New,
        };
        for peer in neighbors.chars() {
            node.neighbor_up(peer);
        }
        node
    }

    fn neighbor_up(&mut self, peer: char) -> Vec<Out> {
        self.tree.handle_neighbor_up(self.now, peer);
        self.drain()
    }

    fn neighbor_down(&mut self, peer: char) {
        self.tree.handle_neighbor_down(self.now, peer);
        assert_eq!(self.drain(), []);
    }

    fn receive(&mut self, from: char, msg: Message<u32>) -> Vec<Out> {
        self.tree
            .handle_message(self.now, from, msg, &self.cache)
            .unwrap();
        self.drain()
    }

    fn gossip(&mut self, from: char, id: u32) -> Vec<Out> {
        self.receive(from, gossip(id, 3))
    }

    fn announce(&mut self, from: char, id: u32) -> Vec<Out> {
        self.receive(from, ihave(&[(id, 2)]))
    }

    fn broadcast(&mut self, id: u32) -> Vec<Out> {
        self.cache.insert(self.now, id, body());
        self.tree.broadcast(self.now, id, body());
        self.drain()
    }

    /// Advances to the next timeout.
    fn wait(&mut self) -> Vec<Out> {
        self.now = self.tree.poll_timeout().unwrap();
        self.tree.handle_timeout(self.now, &self.cache);
        self.drain()
    }

    /// Advances by `time` and returns all outputs.
    fn wait_for(&mut self, time: Duration) -> Vec<Out> {
        let until = self.now + time;
        let mut all = Vec::new();
        while self.tree.poll_timeout().is_some_and(|at| at <= until) {
            all.extend(self.wait());
        }
        self.now = until;
        all
    }

    /// Answers deliveries and returns the other outputs, except `TreeChanged` events.
    fn drain(&mut self) -> Vec<Out> {
        let mut all = Vec::new();
        while let Some(output) = self.tree.poll_output() {
            match output {
                Output::Event(Event::TreeChanged { .. }) => {}
                Output::Deliver { from, id, body, .. } => {
                    if self.outcome == DeliveryOutcome::New {
                        assert!(self.cache.insert(self.now, id, body));
                    }
                    self.tree
                        .handle_delivery_outcome(self.now, from, id, self.outcome);
                }
                output => all.push(output),
            }
        }
        all
    }

    fn eager(&self) -> String {
        self.tree.eager().collect()
    }

    fn lazy(&self) -> String {
        self.tree.lazy().collect()
    }
}

fn body() -> Bytes {
    Bytes::from_static(b"a message")
}

fn gossip(id: u32, round: u16) -> Message<u32> {
    let body = body();
    Message::Gossip { id, round, body }
}

fn ihave(ids: &[(u32, u16)]) -> Message<u32> {
    Message::IHave { ids: ids.to_vec() }
}

fn graft(id: u32) -> Message<u32> {
    Message::Graft {
        id: Some(id),
        round: 2,
    }
}

fn send(to: char, msg: Message<u32>) -> Out {
    Output::Send { to, msg }
}

/// The GRAFT that a node sends to a new anchor.
const ANCHOR_GRAFT: Message<u32> = Message::Graft { id: None, round: 0 };

fn lost(id: u32, asked: u32) -> Out {
    Output::Event(Event::Lost { id, asked })
}

#[test]
fn the_first_broadcast_goes_to_all_neighbors() {
    let mut node = TestNode::new(&Config::default(), "ab");
    let all = [send('a', gossip(1, 0)), send('b', gossip(1, 0))];
    assert_eq!(node.broadcast(1), all);
}

#[test]
fn a_new_message_goes_to_all_but_its_sender() {
    let mut node = TestNode::new(&Config::default(), "abc");
    node.receive('b', Message::Prune);
    assert_eq!(node.gossip('a', 1), [send('c', gossip(1, 4))]);
    assert_eq!(node.wait(), [send('b', ihave(&[(1, 4)]))]);
    assert_eq!(node.tree.poll_timeout(), None);
}

fn the_sender_of_a_duplicate_becomes_lazy(config: &Config) {
    let mut node = TestNode::new(config, "abc");
    node.gossip('a', 1);
    node.gossip('b', 1);
    assert_eq!((node.eager().as_str(), node.lazy().as_str()), ("ac", "b"));
}

fn every_duplicate_is_answered_with_prune(config: &Config) {
    let mut node = TestNode::new(config, "ab");
    node.gossip('a', 1);
    for _ in 0..2 {
        // The first PRUNE may have been lost.
        assert_eq!(node.gossip('b', 1), [send('b', Message::Prune)]);
    }
}

fn announcers_are_grafted_in_turn(config: &Config) {
    let mut node = TestNode::new(config, "abc");
    node.receive('a', Message::Prune);
    node.announce('a', 1);
    node.announce('b', 1);
    assert_eq!(node.wait(), [send('a', graft(1))]);
    assert_eq!(node.eager(), "abc");
    assert_eq!(node.wait(), [send('b', graft(1))]);
    assert_eq!(node.wait(), [lost(1, 2)]);
    assert_eq!(node.tree.poll_timeout(), None);
}

fn a_lost_message_is_grafted_when_announced_again(config: &Config) {
    let mut node = TestNode::new(config, "a");
    node.announce('a', 1);
    assert_eq!(node.wait(), [send('a', graft(1))]);
    assert_eq!(node.wait(), [lost(1, 1)]);
    node.announce('a', 1);
    assert_eq!(node.wait(), [send('a', graft(1))]);
}

fn no_graft_is_sent_before_t1(config: &Config) {
    let mut node = TestNode::new(config, "ab");
    node.announce('a', 1);
    assert_eq!(node.wait_for(ms(999)), []);
    node.gossip('b', 1);
    assert_eq!(node.wait_for(ms(5000)), [send('a', ihave(&[(1, 4)]))]);
}

fn messages_from_non_neighbors_are_rejected(config: &Config) {
    let mut node = TestNode::new(config, "a");
    for msg in [gossip(1, 0), ihave(&[(2, 0)]), graft(3), Message::Prune] {
        let result = node.tree.handle_message(node.now, 'x', msg, &node.cache);
        assert_eq!(result, Err(Misbehaved::NotANeighbor { peer: 'x' }));
        assert_eq!(node.drain(), []);
    }
    assert_eq!(
        (node.eager().as_str(), node.tree.poll_timeout()),
        ("a", None)
    );
}

/// Many origins, over links whose latencies vary as on the Internet.
fn many_origins_keep_the_tree_stable(config: &Config) {
    let mut network = Network::random(100, Latency::Wan, config, 1);
    for _ in 0..12 {
        let peer = network.random_node();
        network.broadcast(peer);
        network.run();
    }
    let summary = Summary::of(&network.reports[4..]);
    assert!(summary.rmr <= 0.01, "{summary}");
}

/// Twenty messages per second from random nodes, each in flight for half a second. All links
/// start eager.
fn under_load_a_flood_becomes_a_tree(config: &Config) {
    let mut network = Network::random(100, Latency::Wan, config, 5);
    for _ in 0..1200 {
        let peer = network.random_node();
        network.broadcast(peer);
        network.run_for(ms(50));
    }
    network.run();
    let settled = Summary::of(&network.reports[1000..]);
    assert!(settled.reliability >= 1.0, "{settled}");
    assert!(settled.rmr <= 0.01, "{settled}");
    assert!(settled.worst_ms <= 800.0, "{settled}");
}

macro_rules! rules {
    ($($rule:ident, $mutant:ident;)*) => {
        mod intact {
            use super::Config;
            $(#[test] fn $rule() { super::$rule(&Config::default()); })*
        }

        #[cfg(feature = "mutants")]
        mod mutated {
            use super::Config;
            use barrel_base::Mutant;
            $(#[test] #[should_panic] fn $rule() {
                let _mutant = Mutant::enable(stringify!($mutant));
                super::$rule(&Config::default());
            })*
        }
    };
}

rules! {
    the_sender_of_a_duplicate_becomes_lazy, KeepDuplicateSender;
    every_duplicate_is_answered_with_prune, NoPrune;
    announcers_are_grafted_in_turn, AskOnce;
    a_lost_message_is_grafted_when_announced_again, KeepLost;
    no_graft_is_sent_before_t1, ImmediateGraft;
    messages_from_non_neighbors_are_rejected, AcceptNonNeighbors;
    many_origins_keep_the_tree_stable, ImmediateGraft;
    under_load_a_flood_becomes_a_tree, AlwaysReshape;
}

#[test]
fn announcements_are_batched() {
    let config = Config::default();
    let mut node = TestNode::new(&config, "ab");
    node.receive('b', Message::Prune);
    let ids: Vec<_> = (0..=32).map(|id| (id, 4)).collect();
    let sent: Vec<_> = (0..=32)
        .flat_map(|id| node.gossip('a', id))
        .filter(|output| matches!(output, Output::Send { to: 'b', .. }))
        .collect();
    assert_eq!(sent, [send('b', ihave(&ids[..32]))]);
    assert_eq!(
        node.wait_for(config.ihave_delay),
        [send('b', ihave(&ids[32..]))]
    );
}

#[test]
fn a_message_is_not_pushed_to_its_announcer() {
    let mut node = TestNode::new(&Config::default(), "abc");
    node.announce('b', 1);
    assert_eq!(node.gossip('a', 1), [send('c', gossip(1, 4))]);
    assert_eq!(node.eager(), "abc");
}

#[test]
fn a_graft_is_answered_and_makes_the_link_eager() {
    let mut node = TestNode::new(&Config::default(), "ab");
    node.gossip('a', 1);
    node.receive('b', Message::Prune);
    assert_eq!(node.receive('b', graft(1)), [send('b', gossip(1, 2))]);
    assert_eq!(node.gossip('a', 2), [send('b', gossip(2, 4))]);
    // A GRAFT for an unknown message gets no answer.
    assert_eq!(node.receive('b', graft(7)), []);
}

#[test]
fn graft_answers_are_rate_limited() {
    let config = Config {
        bodies_per_second: 10,
        ..Config::default()
    };
    let mut node = TestNode::new(&config, "ab");
    node.gossip('a', 1);
    let given = |node: &mut TestNode| (0..100).flat_map(|_| node.receive('b', graft(1))).count();
    assert_eq!(given(&mut node), 10);
    node.now += ms(500);
    assert_eq!(given(&mut node), 5);
    assert_eq!(node.tree.stats().graft_refused, 185);
}

#[test]
fn missing_messages_are_limited_per_neighbor() {
    let mut node = TestNode::new(&Config::default(), "ab");
    let mut events = Vec::new();
    for first in (0..8192).step_by(1024) {
        let ids: Vec<_> = (first..first + 1024).map(|id| (id, 1)).collect();
        events.extend(node.receive('a', ihave(&ids)));
    }
    assert_eq!(events, [Output::Event(Event::Flooding { peer: 'a' })]);
    assert_eq!(node.tree.stats().pending, 4096);
    assert_eq!(node.tree.stats().ihave_ids_dropped, 4096);
    // The limit is per neighbour.
    node.announce('b', 9999);
    assert_eq!(node.tree.stats().pending, 4097);
}

#[test]
fn missing_messages_of_former_links_are_limited_together() {
    let config = Config {
        max_missing_per_neighbor: 2,
        ..Config::default()
    };
    for goes_down in [false, true] {
        let mut node = TestNode::new(&config, "ab");
        node.announce('b', 99);
        let mut outputs = Vec::new();
        for id in [0, 2, 4] {
            node.receive('a', ihave(&[(id, 1), (id + 1, 1)]));
            if goes_down {
                node.tree.handle_neighbor_down(node.now, 'a');
            }
            outputs.extend(node.neighbor_up('a'));
            assert_eq!(node.tree.stats().pending, 3);
        }
        outputs.retain(|output| matches!(output, Output::Event(_)));
        assert_eq!(outputs, [2, 3, 4, 5].map(|id| lost(id, 0)));
    }
}

#[test]
fn an_announcement_that_is_too_large_is_an_error() {
    let mut node = TestNode::new(&Config::default(), "a");
    let ids = vec![(1, 1); 1025];
    let msg = Message::IHave { ids };
    let result = node.tree.handle_message(node.now, 'a', msg, &node.cache);
    let (peer, ids) = ('a', 1025);
    assert_eq!(result, Err(Misbehaved::TooManyIds { peer, ids }));
    assert_eq!(node.tree.stats().pending, 0);
}

#[test]
fn pending_grafts_are_limited_per_neighbor() {
    let config = Config {
        max_pending_grafts: 2,
        ..Config::default()
    };
    let mut node = TestNode::new(&config, "a");
    for id in 0..5 {
        node.announce('a', id);
    }
    // Each GRAFT times out after T2, and then the next one is sent.
    let mut asked = 0;
    let before = node.tree.stats().graft_sent;
    while node.tree.poll_timeout().is_some() {
        let grafts = node.wait();
        asked += grafts
            .iter()
            .filter(|output| matches!(output, Output::Send { .. }))
            .count();
        let stats = node.tree.stats();
        assert!(stats.graft_sent - before - stats.graft_unanswered <= 2);
    }
    assert_eq!((asked, node.tree.stats().lost), (5, 5));
}

#[test]
fn a_neighbor_that_ignores_grafts_is_reported_once() {
    let mut node = TestNode::new(&Config::default(), "a");
    for id in 0..8 {
        node.announce('a', id);
    }
    let all = node.wait_for(ms(5000));
    let lagging = Output::Event(Event::Lagging { peer: 'a' });
    assert_eq!(all.iter().filter(|output| **output == lagging).count(), 1);
}

#[test]
fn a_graft_moves_to_the_next_announcer_when_a_neighbor_goes_down() {
    let mut node = TestNode::new(&Config::default(), "ab");
    node.announce('a', 1);
    node.announce('b', 1);
    assert_eq!(node.wait(), [send('a', graft(1))]);
    node.tree.handle_neighbor_down(node.now, 'a');
    assert_eq!(node.tree.poll_timeout(), Some(node.now));
    assert_eq!(node.wait(), [send('b', graft(1))]);
    node.tree.handle_neighbor_down(node.now, 'b');
    assert_eq!(node.wait(), [lost(1, 2)]);
}

#[test]
fn a_new_link_to_a_neighbor_resets_its_state() {
    let mut node = TestNode::new(&Config::default(), "ab");
    node.receive('a', Message::Prune);
    node.announce('a', 1);
    assert_eq!(node.neighbor_up('a'), [send('a', ANCHOR_GRAFT)]);
    assert_eq!(node.eager(), "ab");
    assert_eq!(node.wait(), [lost(1, 0)]);
}

#[test]
fn a_new_node_takes_three_anchors_and_all_links_start_eager() {
    let mut node = TestNode::new(&Config::default(), "");
    for peer in ['a', 'b', 'c'] {
        assert_eq!(node.neighbor_up(peer), [send(peer, ANCHOR_GRAFT)]);
    }
    assert_eq!(node.neighbor_up('d'), []);
    assert_eq!(node.eager(), "abcd");
}

#[test]
fn a_new_link_of_a_node_in_the_tree_begins_lazy() {
    let mut node = TestNode::new(&Config::default(), "ab");
    node.gossip('a', 1);
    assert_eq!(node.neighbor_up('c'), []);
    // `b` is not the anchor, so repairing this link is up to `b`.
    node.neighbor_down('b');
    assert_eq!(node.neighbor_up('d'), []);
    assert_eq!((node.eager().as_str(), node.lazy().as_str()), ("a", "cd"));
    let mut sender = TestNode::new(&Config::default(), "ab");
    sender.broadcast(1);
    assert_eq!(sender.neighbor_up('c'), [send('c', ANCHOR_GRAFT)]);
    assert_eq!(sender.neighbor_up('d'), []);
    assert_eq!(sender.lazy(), "d");
}

#[test]
fn a_detached_node_takes_new_anchors_until_a_message_arrives() {
    let mut node = TestNode::new(&Config::default(), "ab");
    node.gossip('a', 1);
    node.neighbor_down('a');
    for peer in ['c', 'd', 'e'] {
        assert_eq!(node.neighbor_up(peer), [send(peer, ANCHOR_GRAFT)]);
    }
    assert_eq!(node.neighbor_up('f'), []);
    assert_eq!((node.eager().as_str(), node.lazy().as_str()), ("bcde", "f"));
    // After a delivery one anchor is enough again.
    node.gossip('c', 2);
    node.neighbor_down('d');
    assert_eq!(node.neighbor_up('g'), []);
    node.neighbor_down('c');
    assert_eq!(node.neighbor_up('h'), [send('h', ANCHOR_GRAFT)]);
}

/// Treats every message as urgent.
struct Urgent<'a>(&'a IdCache<u32>);

impl Seen<u32> for Urgent<'_> {
    fn seen(&self, id: &u32) -> bool {
        self.0.seen(id)
    }

    fn body(&self, id: &u32) -> Option<Bytes> {
        self.0.body(id)
    }

    fn is_urgent(&self, _id: &u32) -> bool {
        true
    }
}

#[test]
fn an_urgent_message_is_grafted_after_two_round_trips() {
    for (urgent, least) in [(false, 1000), (true, 200)] {
        let mut node = TestNode::new(&Config::default(), "ab");
        node.tree.handle_rtt('a', ms(20));
        node.tree.handle_rtt('b', ms(100));
        node.gossip('a', 9);
        node.wait_for(ms(50));
        let msg = ihave(&[(1, 2)]);
        let result = if urgent {
            node.tree
                .handle_message(node.now, 'b', msg, &Urgent(&node.cache))
        } else {
            node.tree.handle_message(node.now, 'b', msg, &node.cache)
        };
        assert_eq!(result, Ok(()));
        let due = node.tree.poll_timeout().unwrap() - node.now;
        assert!((ms(least)..=ms(least) * 5 / 4).contains(&due), "{due:?}");
    }
}

#[test]
fn a_detached_node_grafts_after_two_round_trips() {
    let new = |_: &mut TestNode| {};
    let attached = |node: &mut TestNode| drop(node.gossip('a', 9));
    let detached = |node: &mut TestNode| {
        node.gossip('a', 9);
        node.neighbor_down('a');
    };
    let reattached = |node: &mut TestNode| {
        node.gossip('a', 8);
        node.neighbor_down('a');
        node.gossip('c', 9);
    };
    type Setup = fn(&mut TestNode);
    let setup: [(Setup, u64); 4] = [
        (new, 200),
        (attached, 1000),
        (detached, 200),
        (reattached, 1000),
    ];
    for (setup, least) in setup {
        let mut node = TestNode::new(&Config::default(), "abc");
        for peer in ['a', 'b', 'c'] {
            node.tree.handle_rtt(peer, ms(100));
        }
        setup(&mut node);
        node.wait_for(ms(50));
        node.announce('b', 1);
        let due = node.tree.poll_timeout().unwrap() - node.now;
        assert!((ms(least)..=ms(least) * 5 / 4).contains(&due), "{due:?}");
    }
}

#[test]
fn a_pruned_neighbor_stops_being_an_anchor() {
    let mut node = TestNode::new(&Config::default(), "a");
    node.gossip('a', 1);
    node.receive('a', Message::Prune);
    assert_eq!(node.neighbor_up('b'), [send('b', ANCHOR_GRAFT)]);
    assert_eq!(node.neighbor_up('c'), []);
}

#[test]
fn an_invalid_message_is_still_awaited_from_others() {
    let mut node = TestNode::new(&Config::default(), "abc");
    node.announce('b', 1);
    node.outcome = DeliveryOutcome::Rejected;
    assert_eq!(node.gossip('a', 1), []);
    node.outcome = DeliveryOutcome::New;
    assert_eq!(node.wait(), [send('b', graft(1))]);
    assert_eq!(node.gossip('b', 1).len(), 2);
}

#[test]
fn an_unwanted_message_is_neither_forwarded_nor_grafted() {
    let mut node = TestNode::new(&Config::default(), "abc");
    node.announce('b', 1);
    node.outcome = DeliveryOutcome::Unwanted;
    assert_eq!(node.gossip('a', 1), []);
    node.announce('c', 1);
    assert_eq!(node.tree.poll_timeout(), None);
}

#[test]
fn a_duplicate_reported_by_the_driver_is_pruned() {
    let mut node = TestNode::new(&Config::default(), "ab");
    node.outcome = DeliveryOutcome::Duplicate;
    assert_eq!(node.gossip('a', 1), [send('a', Message::Prune)]);
    assert_eq!(node.lazy(), "a");
}

#[test]
fn a_synced_message_is_forwarded_when_the_tree_delivers_it() {
    let mut node = TestNode::new(&Config::default(), "abc");
    node.announce('b', 1);
    let fetched = Bytes::from_static(b"as fetched");
    node.cache.insert(node.now, 1, fetched.clone());
    let (id, round, body) = (1, 4, fetched);
    let forwarded = Message::Gossip { id, round, body };
    assert_eq!(node.gossip('a', 1), [send('c', forwarded)]);
    assert_eq!(node.eager(), "abc");
    assert_eq!(node.gossip('b', 1), [send('b', Message::Prune)]);
}

#[test]
fn a_synced_message_is_not_grafted() {
    let mut node = TestNode::new(&Config::default(), "a");
    node.announce('a', 1);
    node.cache.insert(node.now, 1, body());
    assert_eq!(node.wait(), []);
    assert_eq!(node.tree.poll_timeout(), None);
}

#[test]
fn forwarding_of_replayed_messages_is_rate_limited() {
    let mut node = TestNode::new(&Config::default(), "ab");
    for id in 0..300 {
        node.cache.insert(node.now, id, body());
    }
    let sent: Vec<_> = (0..300).flat_map(|id| node.gossip('a', id)).collect();
    let to_b = |output: &&Out| matches!(output, Output::Send { to: 'b', .. });
    assert_eq!(sent.iter().filter(to_b).count(), 100);
}

#[test]
fn a_nearer_announcer_replaces_the_sender_with_optimize_at() {
    let config = Config {
        optimize_at: Some(3),
        ..Config::default()
    };
    for (round, replaced) in [(4, false), (5, true)] {
        let mut node = TestNode::new(&config, "ab");
        node.receive('b', Message::Prune);
        node.announce('b', 1);
        let sent = node.receive('a', gossip(1, round));
        let link = Message::Graft { id: None, round: 2 };
        let swap = [send('b', link), send('a', Message::Prune)];
        assert_eq!(sent == swap, replaced, "{sent:?}");
        assert_eq!(node.eager(), if replaced { "b" } else { "a" });
    }
}

#[test]
fn an_announcer_that_is_much_earlier_replaces_the_sender() {
    for (late, lazy) in [(ms(79), "b"), (ms(80), "a")] {
        let mut node = TestNode::new(&Config::default(), "ab");
        for peer in ['a', 'b'] {
            node.tree.handle_rtt(peer, ms(10));
        }
        node.gossip('a', 9);
        node.receive('b', Message::Prune);
        node.announce('b', 1);
        node.wait_for(late);
        node.gossip('a', 1);
        assert_eq!(node.lazy(), lazy);
    }
}

/// Returns a node that received 32 messages from `a`. `b` announced each one `by(id)` ms earlier
/// (later if negative), and the last one 1 ms earlier.
fn ahead(by: impl Fn(u32) -> i64) -> TestNode {
    let mut node = TestNode::new(&Config::default(), "ab");
    for peer in ['a', 'b'] {
        node.tree.handle_rtt(peer, ms(20));
    }
    node.gossip('a', 1000);
    node.receive('b', Message::Prune);
    for id in 0..32 {
        let lead = if id < 31 { by(id) } else { 1 };
        let (first, second) = if lead > 0 { ('b', 'a') } else { ('a', 'b') };
        for peer in [first, second] {
            if peer == 'a' {
                node.gossip('a', id);
            } else {
                node.announce('b', id);
            }
            node.wait_for(ms(lead.unsigned_abs()));
        }
        node.wait_for(ms(100));
    }
    node
}

#[test]
fn an_announcer_with_an_average_lead_replaces_the_sender() {
    // The threshold is one round trip, 20 ms.
    assert_eq!(ahead(|_| 24).eager(), "b");
    assert_eq!(ahead(|_| 18).eager(), "a");
    // Some origins are on the other side of the tree.
    assert_eq!(ahead(|id| if id % 3 == 0 { -1 } else { 40 }).eager(), "b");
    assert_eq!(ahead(|id| if id % 3 == 0 { 40 } else { -1 }).eager(), "a");
}

#[test]
fn a_premature_graft_raises_t1() {
    let mut node = TestNode::new(&Config::default(), "ab");
    node.tree.handle_rtt('a', ms(10));
    for id in 0..128 {
        node.gossip('a', id);
    }
    let short = node.tree.stats().t1;
    assert!(short < ms(100));
    for id in [200, 201] {
        node.announce('b', id);
        let asked = node.wait_for(ms(120));
        assert!(asked.contains(&send('b', graft(id))));
        node.gossip('b', id);
        node.wait_for(ms(180));
        node.gossip('a', id);
    }
    // The delay of 300 ms, times 1.5.
    assert_eq!(node.tree.stats().t1, ms(450));
    node.announce('b', 202);
    let waited = node.wait_for(ms(449));
    assert!(!waited.contains(&send('b', graft(202))));
}

#[test]
fn a_delivered_message_is_cached() {
    let mut node = TestNode::new(&Config::default(), "ab");
    node.gossip('a', 1);
    assert!(node.cache.seen(&1));
    assert_eq!(node.cache.body(&1), Some(body()));
}
