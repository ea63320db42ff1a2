// SPDX-License-Identifier: Apache-2.0

//! One test per protocol rule, against a single node.

use std::time::Duration;

use barrel_hyparview::{
    Component, Config, DisconnectReason, DownReason, EvictionCap, HyParView, Link, LinkDown,
    MAX_PEERS, MAX_TTL, Message, Offence, Output, Priority, RateLimit,
};
use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, RngSeed};

const ME: u8 = 0;
const LINK: Link = Link(1);

/// A node with a virtual clock.
struct Harness {
    node: HyParView<u8>,
    now: Duration,
}

impl Harness {
    fn new(config: Config) -> Self {
        let node = HyParView::new(ME, config, 7);
        let now = Duration::from_secs(100);
        Self { node, now }
    }

    fn receive(&mut self, from: u8, msg: Message<u8>) -> Vec<Output<u8>> {
        let result = self.node.handle_message(self.now, from, LINK, msg);
        assert_eq!(result, Ok(()));
        self.outputs()
    }

    fn offence(&mut self, from: u8, msg: Message<u8>) -> Option<Offence> {
        let result = self.node.handle_message(self.now, from, LINK, msg);
        self.outputs();
        result.err().map(|error| {
            assert_eq!(error.peer, from);
            error.offence
        })
    }

    fn outputs(&mut self) -> Vec<Output<u8>> {
        std::iter::from_fn(|| self.node.poll_output()).collect()
    }

    fn fill(&mut self, peers: std::ops::RangeInclusive<u8>) {
        for peer in peers {
            self.receive(peer, low());
        }
    }
}

fn low() -> Message<u8> {
    Message::Neighbor {
        priority: Priority::Low,
        component: None,
    }
}

fn high() -> Message<u8> {
    Message::Neighbor {
        priority: Priority::High,
        component: None,
    }
}

/// The low-priority request that this node would send.
fn own_low(harness: &Harness) -> Message<u8> {
    Message::Neighbor {
        priority: Priority::Low,
        component: harness.node.component(),
    }
}

fn reply(accepted: bool) -> Message<u8> {
    Message::NeighborReply {
        accepted,
        peers: Vec::new(),
        component: None,
    }
}

fn disconnect(disconnect_reason: DisconnectReason) -> Message<u8> {
    Message::Disconnect { disconnect_reason }
}

fn sent(outputs: &[Output<u8>], to: u8) -> Vec<Message<u8>> {
    let of = |output: &Output<u8>| match output {
        Output::Send { to: other, msg } if *other == to => Some(msg.clone()),
        _ => None,
    };
    outputs.iter().filter_map(of).collect()
}

#[test]
fn a_full_view_drops_one_peer_and_sends_disconnect() {
    let mut harness = Harness::new(Config::paper());
    harness.fill(1..=5);
    let outputs = harness.receive(9, Message::Join);
    let down = outputs.iter().find_map(|output| match output {
        Output::Down { peer, reason } => Some((*peer, *reason)),
        _ => None,
    });
    let (dropped, reason) = down.unwrap();
    assert_eq!(reason, DownReason::Evicted);
    assert_ne!(reason, DownReason::LinkFailed);
    assert_eq!(
        sent(&outputs, dropped)[0],
        disconnect(DisconnectReason::Evicted)
    );
    assert!(outputs.contains(&Output::Release { peer: dropped }));
    assert!(harness.node.passive().any(|peer| peer == dropped));
    assert_eq!(sent(&outputs, 9), [reply(true)]);
    assert_eq!(harness.node.active().count(), 5);
}

#[test]
fn a_join_starts_a_walk_along_each_other_link() {
    let mut harness = Harness::new(Config::paper());
    harness.fill(1..=4);
    let outputs = harness.receive(9, Message::Join);
    let walk = Message::ForwardJoin { joiner: 9, ttl: 6 };
    assert!((1..=4).all(|peer| sent(&outputs, peer) == [walk.clone()]));
}

#[test]
fn a_walk_is_forwarded_fills_a_passive_view_and_ends_with_a_request() {
    let mut harness = Harness::new(Config::paper());
    harness.fill(1..=2);
    let outputs = harness.receive(1, Message::ForwardJoin { joiner: 9, ttl: 4 });
    assert_eq!(
        sent(&outputs, 2),
        [Message::ForwardJoin { joiner: 9, ttl: 3 }]
    );
    assert_eq!(harness.node.passive().count(), 0);
    harness.receive(1, Message::ForwardJoin { joiner: 9, ttl: 3 });
    assert!(harness.node.passive().eq([9]) || harness.node.needs(9));
    let mut harness = Harness::new(Config::paper());
    harness.fill(1..=5);
    let outputs = harness.receive(1, Message::ForwardJoin { joiner: 9, ttl: 0 });
    assert_eq!(sent(&outputs, 9), [high()]);
    assert_eq!(
        harness.node.active().count(),
        5,
        "a pending request takes no slot"
    );
    harness.receive(9, reply(true));
    assert!(harness.node.is_active(9));
}

#[test]
fn a_full_node_refuses_low_priority_and_accepts_high() {
    let mut harness = Harness::new(Config::paper());
    harness.fill(1..=5);
    let outputs = harness.receive(8, low());
    assert_eq!(sent(&outputs, 8), [reply(false)]);
    let outputs = harness.receive(9, high());
    assert_eq!(sent(&outputs, 9), [reply(true)]);
}

#[test]
fn the_acceptance_is_sent_before_the_up_output() {
    for msg in [Message::Join, low(), high()] {
        let mut harness = Harness::new(Config::paper());
        let outputs = harness.receive(9, msg);
        let up = Output::Up {
            peer: 9,
            link: LINK,
        };
        let at = |wanted: &Output<u8>| outputs.iter().position(|output| output == wanted);
        let yes = Output::Send {
            to: 9,
            msg: reply(true),
        };
        assert!(at(&yes).is_some() && at(&yes) < at(&up), "{outputs:?}");
    }
}

#[test]
fn a_refusal_names_other_refused_peers() {
    let named = |config: Config, count: u8| {
        let mut harness = Harness::new(config);
        harness.fill(1..=5);
        let mut suggested = Vec::new();
        for seeker in 10..10 + count {
            let [Message::NeighborReply { peers, .. }] =
                &sent(&harness.receive(seeker, low()), seeker)[..]
            else {
                panic!("one answer");
            };
            suggested.push(peers.clone());
        }
        (harness, suggested)
    };
    let config = Config {
        seekers: Some(2),
        ..Config::paper()
    };
    let (mut harness, suggested) = named(config, 4);
    assert_eq!(suggested, [vec![], vec![10], vec![10, 11], vec![11, 12]]);
    // A seeker is forgotten when it becomes a neighbour, or after a shuffle period.
    harness.receive(13, high());
    let refused = |peers: &[u8]| Message::NeighborReply {
        accepted: false,
        peers: peers.to_vec(),
        component: None,
    };
    assert_eq!(sent(&harness.receive(20, low()), 20), [refused(&[12])]);
    harness.now += Duration::from_secs(11);
    assert_eq!(sent(&harness.receive(21, low()), 21), [refused(&[])]);
    let (_, suggested) = named(Config::paper(), 3);
    assert!(suggested.iter().all(Vec::is_empty), "not in the paper");
}

#[test]
fn two_seekers_find_each_other_through_a_full_node() {
    let mut full = Harness::new(Config::default());
    full.fill(1..=5);
    full.receive(8, low());
    let answer = sent(&full.receive(9, low()), 9).remove(0);
    let mut seeker = Harness::new(Config::default());
    seeker.fill(1..=4);
    // The seeker asks a node that it knows from a message.
    let outputs = seeker.receive(100, disconnect(DisconnectReason::Unwanted));
    seeker.node.handle_timeout(seeker.now);
    let outputs = [outputs, seeker.outputs()].concat();
    assert_eq!(sent(&outputs, 100), [own_low(&seeker)]);
    let outputs = seeker.receive(100, answer);
    assert_eq!(sent(&outputs, 8), [own_low(&seeker)]);
}

#[test]
fn an_isolated_node_sends_one_high_priority_request_and_several_low() {
    let mut harness = Harness::new(Config::paper());
    harness.fill(1..=1);
    harness.receive(
        1,
        Message::Shuffle {
            origin: 2,
            ttl: 1,
            peers: (3..9).collect(),
            component: None,
        },
    );
    harness
        .node
        .handle_timeout(harness.now + Duration::from_secs(5));
    harness.outputs();
    let mut harness = Harness::new(Config::paper());
    harness.node.join(harness.now, 1);
    harness.outputs();
    let outputs = harness.receive(
        1,
        Message::NeighborReply {
            accepted: false,
            peers: (2..9).collect(),
            component: None,
        },
    );
    let asked: Vec<Message<u8>> = (2..9).flat_map(|peer| sent(&outputs, peer)).collect();
    assert_eq!(asked.iter().filter(|msg| **msg == high()).count(), 1);
    assert_eq!(asked.len(), 4);
}

#[test]
fn a_refused_candidate_is_kept_and_not_asked_again_in_this_pass() {
    let mut harness = Harness::new(Config::paper());
    harness.fill(1..=1);
    harness.receive(1, disconnect(DisconnectReason::Evicted));
    // The node asks its only known peer when the next pass starts.
    let due = harness.node.poll_timeout().unwrap();
    harness.now = harness.now.max(due);
    harness.node.handle_timeout(harness.now);
    assert_eq!(sent(&harness.outputs(), 1), [high()]);
    let outputs = harness.receive(1, reply(false));
    assert!(sent(&outputs, 1).is_empty());
    assert!(harness.node.passive().eq([1]));
}

#[test]
fn a_candidate_that_cannot_be_reached_is_deleted_and_the_next_is_asked() {
    let mut harness = Harness::new(Config {
        dials_at_once: 1,
        ..Config::paper()
    });
    harness.node.join(harness.now, 1);
    harness.outputs();
    let outputs = harness.receive(
        1,
        Message::NeighborReply {
            accepted: false,
            peers: vec![2, 3],
            component: None,
        },
    );
    let first = if sent(&outputs, 2).is_empty() { 3 } else { 2 };
    harness.node.handle_dial_failed(harness.now, first);
    assert_eq!(sent(&harness.outputs(), 5 - first), [high()]);
    assert!(harness.node.passive().all(|peer| peer != first));
}

#[test]
fn a_late_or_unasked_accept_is_answered_with_a_disconnect() {
    let mut harness = Harness::new(Config::paper());
    let outputs = harness.receive(1, reply(true));
    assert_eq!(sent(&outputs, 1), [disconnect(DisconnectReason::Unwanted)]);
    assert!(outputs.contains(&Output::Release { peer: 1 }));
    assert!(!harness.node.is_active(1));
}

#[test]
fn a_disconnect_that_crosses_a_request_does_not_end_it() {
    let mut harness = Harness::new(Config::paper());
    harness.node.join(harness.now, 1);
    harness.receive(1, disconnect(DisconnectReason::Evicted));
    harness.receive(1, reply(true));
    assert!(harness.node.is_active(1));
}

#[test]
fn a_message_of_an_older_link_is_ignored() {
    let mut harness = Harness::new(Config::paper());
    harness.fill(1..=1);
    let node = &mut harness.node;
    node.handle_link_down(harness.now, 1, LINK, LinkDown::Failed);
    assert_eq!(node.handle_message(harness.now, 1, LINK, low()), Ok(()));
    assert!(!node.is_active(1));
    assert_eq!(node.stats().stale, 1);
    assert_eq!(node.handle_message(harness.now, 1, Link(2), low()), Ok(()));
    assert!(node.is_active(1));
    node.handle_link_down(harness.now, 1, LINK, LinkDown::Failed);
    assert!(node.is_active(1), "an older link has ended");
}

#[test]
fn only_a_failed_link_counts_as_a_failure() {
    for (how, reason) in [
        (LinkDown::Failed, DownReason::LinkFailed),
        (LinkDown::Closed, DownReason::LinkClosed),
        (LinkDown::Local, DownReason::LinkClosed),
    ] {
        let mut harness = Harness::new(Config::default());
        harness.fill(1..=1);
        harness.node.handle_link_down(harness.now, 1, LINK, how);
        assert!(
            harness
                .outputs()
                .contains(&Output::Down { peer: 1, reason })
        );
        assert_eq!(reason == DownReason::LinkFailed, how == LinkDown::Failed);
        assert_eq!(
            harness.node.lost().count(),
            usize::from(reason == DownReason::LinkFailed)
        );
    }
}

#[test]
fn a_leaving_node_disconnects_all_and_refuses_joins_until_it_rejoins() {
    let mut harness = Harness::new(Config::default());
    harness.fill(1..=3);
    harness.node.leave(harness.now);
    let outputs = harness.outputs();
    assert!((1..=3).all(|peer| sent(&outputs, peer) == [disconnect(DisconnectReason::Leaving)]));
    assert_eq!(
        harness.node.active().count() + harness.node.passive().count(),
        0
    );
    // The former neighbours are the seeds for the next start.
    assert_eq!(harness.node.saved(harness.now).seeds, [1, 2, 3]);
    let outputs = harness.receive(4, Message::Join);
    assert_eq!(sent(&outputs, 4), [disconnect(DisconnectReason::Leaving)]);
    harness.node.join(harness.now, 4);
    assert_eq!(sent(&harness.outputs(), 4), [Message::Join]);
}

#[test]
fn a_peer_that_left_is_forgotten() {
    let mut harness = Harness::new(Config::default());
    harness.fill(1..=2);
    let outputs = harness.receive(1, disconnect(DisconnectReason::Leaving));
    let reason = DownReason::PeerLeft;
    assert!(outputs.contains(&Output::Down { peer: 1, reason }));
    assert_eq!(
        harness.node.passive().count() + harness.node.lost().count(),
        0
    );
    harness.node.handle_forget(harness.now, 2);
    assert_eq!(
        harness.node.active().count() + harness.node.passive().count(),
        0
    );
    assert_eq!(
        sent(&harness.outputs(), 2),
        [disconnect(DisconnectReason::Unwanted)]
    );
}

#[test]
fn a_peer_reported_as_left_is_dropped_without_a_message() {
    let mut harness = Harness::new(Config::default());
    harness.fill(1..=2);
    harness.node.handle_left(harness.now, 1);
    let (outputs, reason) = (harness.outputs(), DownReason::PeerLeft);
    assert!(outputs.contains(&Output::Down { peer: 1, reason }));
    assert!(sent(&outputs, 1).is_empty());
    assert_eq!(
        harness.node.passive().count() + harness.node.lost().count(),
        0
    );
}

#[test]
fn the_answer_to_a_shuffle_goes_to_its_origin() {
    let mut harness = Harness::new(Config::paper());
    harness.fill(1..=5);
    let peers = vec![20, 21, 22];
    let shuffle = |ttl, peers: &[u8]| Message::Shuffle {
        origin: 9,
        ttl,
        peers: peers.to_vec(),
        component: None,
    };
    let outputs = harness.receive(1, shuffle(2, &peers));
    let next = (2..=5).find(|peer| !sent(&outputs, *peer).is_empty());
    assert_eq!(sent(&outputs, next.unwrap()), [shuffle(1, &peers)]);
    let outputs = harness.receive(1, shuffle(1, &peers));
    assert!(matches!(
        sent(&outputs, 9)[..],
        [Message::ShuffleReply { .. }]
    ));
    assert!(outputs.contains(&Output::Release { peer: 9 }));
    assert!(
        [9, 20, 21, 22]
            .iter()
            .all(|known| harness.node.passive().any(|peer| peer == *known))
    );
}

#[test]
fn an_unsolicited_shuffle_reply_is_ignored() {
    let mut harness = Harness::new(Config::paper());
    let peers = vec![20, 21, 22];
    let component = None;
    harness.receive(1, Message::ShuffleReply { peers, component });
    assert_eq!(harness.node.passive().count(), 0);
}

#[test]
fn a_configured_size_is_a_bound_even_in_a_small_cluster() {
    let mut harness = Harness::new(Config {
        active_size: Some(3),
        ..Config::default()
    });
    harness.node.handle_cluster_size(harness.now, 8);
    assert_eq!(harness.node.target(), 3);
    let mut harness = Harness::new(Config::default());
    harness.node.handle_cluster_size(harness.now, 8);
    assert_eq!(harness.node.target(), 7);
    harness.node.handle_cluster_size(harness.now, 9);
    assert_eq!(harness.node.target(), 5);
}

/// A node with the neighbours 1 to 4, which the full node 5 has evicted.
fn evicted_among(members: usize) -> Harness {
    let mut harness = Harness::new(Config {
        slowdown: 1,
        ..Config::default()
    });
    harness.node.handle_cluster_size(harness.now, members);
    harness.fill(1..=5);
    harness.receive(5, disconnect(DisconnectReason::Evicted));
    harness
}

/// Lets node 5 refuse all requests for some shuffle periods, and returns their number.
fn refuse_requests(harness: &mut Harness, periods: u32) -> u32 {
    let mut requests = 0;
    for _ in 0..periods {
        harness.now += harness.node.config().shuffle_period;
        harness.node.handle_timeout(harness.now);
        if sent(&harness.outputs(), 5).contains(&own_low(harness)) {
            requests += 1;
            harness.receive(5, reply(false));
        }
    }
    requests
}

#[test]
fn requests_become_rare_only_when_all_members_have_refused() {
    assert_eq!(refuse_requests(&mut evicted_among(6), 36), 3);
    assert_eq!(refuse_requests(&mut evicted_among(100), 36), 36);
}

#[test]
fn a_lost_neighbour_or_a_new_member_ends_the_wait_after_refusals() {
    let mut harness = evicted_among(6);
    assert_eq!(refuse_requests(&mut harness, 3), 1);
    harness.node.handle_cluster_size(harness.now, 7);
    harness.fill(6..=6);
    assert_eq!(refuse_requests(&mut harness, 3), 1);
    harness.receive(1, disconnect(DisconnectReason::Evicted));
    assert_eq!(refuse_requests(&mut harness, 1), 1);
}

#[test]
fn forced_evictions_are_capped_and_spare_the_oldest_links() {
    let mut harness = Harness::new(Config {
        eviction_cap: Some(EvictionCap::default()),
        ..Config::paper()
    });
    harness.fill(1..=5);
    for peer in 10..200 {
        harness.receive(peer, high());
    }
    assert!(harness.node.is_active(1) && harness.node.is_active(2));
    assert_eq!(harness.node.stats().evictions, 10);
    let mut harness = Harness::new(Config {
        eviction_cap: Some(EvictionCap::default()),
        ..Config::paper()
    });
    harness.fill(1..=5);
    for peer in 10..200 {
        harness.node.handle_group(harness.now, peer, 77);
        harness.receive(peer, high());
    }
    assert_eq!(harness.node.stats().evictions, 4, "one group");
}

#[test]
fn a_contact_redirects_joiners_after_a_burst() {
    let mut harness = Harness::new(Config::default());
    harness.fill(1..=5);
    (10..15).for_each(|peer| drop(harness.receive(peer, Message::Join)));
    let outputs = harness.receive(50, Message::Join);
    let [
        Message::NeighborReply {
            accepted, peers, ..
        },
    ] = &sent(&outputs, 50)[..]
    else {
        panic!("{outputs:?}");
    };
    assert!(!accepted && !peers.is_empty());
    let walks = harness.node.active().map(|peer| sent(&outputs, peer).len());
    assert_eq!(walks.sum::<usize>(), 1);
    assert_eq!(harness.node.stats().declined_joins, 1);
}

#[test]
fn a_join_that_waits_for_its_answer_is_not_repeated() {
    let mut harness = Harness::new(Config::default());
    let joins = |outputs: &[Output<u8>]| sent(outputs, 7).len();
    harness.node.join(harness.now, 7);
    assert_eq!(joins(&harness.outputs()), 1);
    harness.node.join(harness.now + Duration::from_secs(1), 7);
    assert_eq!(joins(&harness.outputs()), 0);
    harness.receive(7, reply(false));
    harness.node.join(harness.now + Duration::from_secs(2), 7);
    assert_eq!(joins(&harness.outputs()), 1);
}

#[test]
fn lost_peers_and_contacts_outlive_a_restart() {
    let mut harness = Harness::new(Config::default());
    harness.node.join(harness.now, 7);
    harness.fill(1..=1);
    harness
        .node
        .handle_link_down(harness.now, 1, LINK, LinkDown::Failed);
    let saved = harness.node.saved(harness.now + Duration::from_secs(5));
    assert_eq!(saved.lost, [(1, Duration::from_secs(5))]);
    assert_eq!(saved.seeds, [7]);
    let mut again = Harness::new(Config::default());
    again.node.restore(again.now, saved.clone());
    assert_eq!(again.node.saved(again.now), saved);
}

#[test]
fn a_known_peer_is_probed_for_thirty_periods_after_the_cluster_has_shrunk_by_over_a_quarter() {
    const GATEWAY: u8 = 9;
    for (members, expected) in [(30, 0), (29, 30)] {
        let mut harness = Harness::new(Config {
            switch: None,
            ..Config::default()
        });
        harness.fill(1..=5);
        let (joiner, ttl) = (GATEWAY, harness.node.config().prwl);
        harness.receive(1, Message::ForwardJoin { joiner, ttl });
        harness.node.handle_cluster_size(harness.now, 40);
        harness.node.handle_cluster_size(harness.now, members);
        let mut probes = 0;
        for _ in 0..40 {
            harness.now += harness.node.config().shuffle_period;
            harness.node.handle_timeout(harness.now);
            let messages = sent(&harness.outputs(), GATEWAY);
            probes += usize::from(matches!(messages[..], [Message::Probe { .. }]));
        }
        assert_eq!(probes, expected, "{members} members");
    }
}

#[test]
fn a_lost_peer_of_another_component_is_merged_with_once() {
    let mut harness = Harness::new(Config::default());
    harness.fill(1..=2);
    for peer in [1, 2] {
        harness
            .node
            .handle_link_down(harness.now, peer, LINK, LinkDown::Failed);
    }
    harness.outputs();
    let mut probed: Vec<u8> = Vec::new();
    while probed.len() < 2 {
        harness.now = harness.node.poll_timeout().unwrap();
        harness.node.handle_timeout(harness.now);
        let outputs = harness.outputs();
        let is_probe = |msg: &Message<u8>| matches!(msg, Message::Probe { .. });
        probed.extend(
            [1, 2]
                .iter()
                .filter(|p| sent(&outputs, **p).iter().any(is_probe)),
        );
    }
    let elsewhere = || Message::ProbeReply {
        component: Some(Component { min: 1, epoch: 9 }),
    };
    let receive = |harness: &mut Harness, from: u8, msg| {
        harness
            .node
            .handle_message(harness.now, from, Link(5), msg)
            .unwrap();
        sent(&harness.outputs(), from)
    };
    let asked = receive(&mut harness, 1, elsewhere());
    assert!(matches!(
        asked[..],
        [Message::Neighbor {
            priority: Priority::High,
            ..
        }]
    ));
    receive(&mut harness, 1, reply(true));
    assert!(harness.node.is_active(1));
    let asked = receive(&mut harness, 2, elsewhere());
    assert!(asked.iter().all(|msg| !matches!(
        msg,
        Message::Neighbor {
            priority: Priority::High,
            ..
        }
    )));
    assert_eq!(harness.node.stats().merges, 1);
}

#[test]
fn a_protocol_violation_names_its_sender() {
    let mut harness = Harness::new(Config {
        rate_limit: Some(RateLimit::default()),
        ..Config::paper()
    });
    let many = Message::ShuffleReply {
        peers: vec![1; MAX_PEERS + 1],
        component: None,
    };
    assert_eq!(harness.offence(1, many), Some(Offence::TooManyPeers));
    let ttl = MAX_TTL + 1;
    let long = Message::ForwardJoin { joiner: 3, ttl };
    assert_eq!(harness.offence(1, long), Some(Offence::LongWalk));
    assert_eq!(harness.offence(ME, Message::Join), Some(Offence::OwnId));
    let itself = Message::SwitchLink { initiator: 1 };
    assert_eq!(harness.offence(1, itself), Some(Offence::InvalidId));
    let joins = (0..10).map(|_| harness.offence(1, Message::Join));
    assert_eq!(
        joins.flatten().collect::<Vec<_>>(),
        [Offence::UrgentFlood; 4]
    );
}

fn message() -> impl Strategy<Value = Message<u8>> {
    let peers = || prop::collection::vec(any::<u8>(), 0..=MAX_PEERS);
    let component = || {
        prop::option::of(any::<(u8, u64)>())
            .prop_map(|c| c.map(|(min, epoch)| Component { min, epoch }))
    };
    let disconnect_reason = prop::sample::select(vec![
        DisconnectReason::Evicted,
        DisconnectReason::Unwanted,
        DisconnectReason::Switched,
        DisconnectReason::Leaving,
    ]);
    prop_oneof![
        Just(Message::Join),
        any::<(u8, u8)>().prop_map(|(joiner, ttl)| Message::ForwardJoin { joiner, ttl }),
        Just(low()),
        Just(high()),
        (any::<bool>(), peers(), component()).prop_map(|(accepted, peers, component)| {
            Message::NeighborReply {
                accepted,
                peers,
                component,
            }
        }),
        disconnect_reason.prop_map(disconnect),
        (any::<u8>(), 0..=MAX_TTL, peers(), component()).prop_map(
            |(origin, ttl, peers, component)| Message::Shuffle {
                origin,
                ttl,
                peers,
                component
            }
        ),
        (peers(), component())
            .prop_map(|(peers, component)| Message::ShuffleReply { peers, component }),
        component().prop_map(|component| Message::Probe { component }),
        component().prop_map(|component| Message::ProbeReply { component }),
        any::<u8>().prop_map(|old| Message::SwitchAsk { old }),
        any::<(u8, u8)>().prop_map(|(initiator, old)| Message::SwitchReplace { initiator, old }),
        Just(Message::SwitchRefuse),
        any::<u8>().prop_map(|initiator| Message::SwitchLink { initiator }),
    ]
}

fn runs() -> ProptestConfig {
    ProptestConfig {
        cases: 64,
        failure_persistence: None,
        rng_algorithm: RngAlgorithm::XorShift,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(runs())]

    /// The invariants cover every limit.
    #[test]
    fn views_stay_within_their_limits_for_any_input(
        inputs in prop::collection::vec((any::<u8>(), 0..3_u64, message(), 0..500_u64), 0..300),
    ) {
        let mut harness = Harness::new(Config::default());
        for (from, link, msg, wait) in inputs {
            let result = harness.node.handle_message(harness.now, from, Link(link), msg);
            prop_assert!(result.is_ok_and(|()| true) || result.is_err_and(|error| error.peer == from));
            harness.now += Duration::from_millis(wait);
            harness.node.handle_timeout(harness.now);
            prop_assert_eq!(harness.node.check(), Ok(()));
            prop_assert!(harness.outputs().len() < 200);
        }
    }
}

/// The receivers of the NEIGHBOR requests in `outputs`.
fn asked(outputs: &[Output<u8>]) -> Vec<u8> {
    let request = |output: &Output<u8>| match output {
        Output::Send {
            to,
            msg: Message::Neighbor { .. },
        } => Some(*to),
        _ => None,
    };
    outputs.iter().filter_map(request).collect()
}

/// Returns a node whose contact refused it and suggested seven peers, and the peers it then asked.
fn refused_joiner() -> (Harness, Vec<u8>) {
    let mut harness = Harness::new(Config::default());
    harness.node.join(harness.now, 1);
    harness.outputs();
    let refusal = Message::NeighborReply {
        accepted: false,
        peers: (2..=8).collect(),
        component: None,
    };
    let first = asked(&harness.receive(1, refusal));
    (harness, first)
}

/// A refused joiner after two peers have accepted it in turn.
fn joiner_with_two_neighbours() -> Harness {
    let (mut harness, mut candidates) = refused_joiner();
    for _ in 0..2 {
        assert_eq!(candidates.len(), 1);
        candidates = asked(&harness.receive(candidates[0], reply(true)));
    }
    assert_eq!((candidates.len(), harness.node.active().count()), (0, 2));
    harness
}

/// Grows the cluster once per second for `growing` seconds. Returns the second in which the node
/// sends its next request.
fn second_of_next_request(harness: &mut Harness, growing: usize) -> Option<usize> {
    (1..=60).find(|second| {
        harness.now += Duration::from_secs(1);
        let members = 10 + growing.min(*second);
        harness.node.handle_cluster_size(harness.now, members);
        if harness
            .node
            .poll_timeout()
            .is_some_and(|due| due <= harness.now)
        {
            harness.node.handle_timeout(harness.now);
        }
        !asked(&harness.outputs()).is_empty()
    })
}

#[test]
fn a_refused_joiner_fills_its_view_when_the_cluster_has_stopped_growing() {
    let mut harness = joiner_with_two_neighbours();
    assert_eq!(second_of_next_request(&mut harness, 4), Some(6));
}

#[test]
fn a_cluster_that_keeps_growing_delays_a_joiner_by_one_shuffle_period() {
    let mut harness = joiner_with_two_neighbours();
    assert_eq!(second_of_next_request(&mut harness, 60), Some(10));
}

#[test]
fn a_refused_joiner_asks_several_peers_at_once_after_a_failure() {
    let (mut harness, first) = refused_joiner();
    harness.node.handle_dial_failed(harness.now, first[0]);
    assert_eq!(asked(&harness.outputs()).len(), 4);

    let mut harness = joiner_with_two_neighbours();
    let lost = harness.node.active().next().unwrap();
    (harness.node).handle_link_down(harness.now, lost, LINK, LinkDown::Failed);
    assert_eq!(asked(&harness.outputs()).len(), 4);
}

#[test]
fn a_node_does_not_repeat_a_circle_of_requests() {
    let mut harness = Harness::new(Config::default());
    harness.fill(1..=5);
    let evicted = disconnect(DisconnectReason::Evicted);
    harness.receive(5, evicted);
    harness.now += Config::default().shuffle_period;
    harness.node.handle_timeout(harness.now);
    assert!(sent(&harness.outputs(), 5).contains(&own_low(&harness)));
    // Node 6 takes the slot, but has given its own last slot to node 5.
    harness.receive(6, low());
    harness.receive(5, reply(true));
    let outputs = harness.receive(6, disconnect(DisconnectReason::Unwanted));
    assert_eq!(sent(&outputs, 5), []);
}

/// Advances by one second at a time, while these peers answer. Returns the outputs.
fn wait_for_slow_peers(harness: &mut Harness, seconds: u32, slow: &[u8]) -> Vec<Output<u8>> {
    let mut outputs = Vec::new();
    for _ in 0..seconds {
        harness.now += Duration::from_secs(1);
        (harness.node).extend_waits(harness.now, |peer| slow.contains(&peer));
        harness.node.handle_timeout(harness.now);
        outputs.extend(harness.outputs());
    }
    outputs
}

#[test]
fn a_request_to_a_peer_that_answers_outlasts_its_timeout() {
    let (mut harness, first) = refused_joiner();
    let outputs = wait_for_slow_peers(&mut harness, 60, &first);
    assert!(!outputs.contains(&Output::Release { peer: first[0] }));
    harness.receive(first[0], reply(true));
    assert!(harness.node.is_active(first[0]));
}

#[test]
fn a_peer_that_answers_and_never_replies_is_given_up() {
    let (mut harness, first) = refused_joiner();
    wait_for_slow_peers(&mut harness, 119, &first);
    assert!(!harness.node.lost().any(|peer| peer == first[0]));
    let outputs = wait_for_slow_peers(&mut harness, 1, &first);
    assert!(outputs.contains(&Output::Release { peer: first[0] }));
    assert!(harness.node.lost().any(|peer| peer == first[0]));
}

#[test]
fn a_node_with_two_neighbours_dials_nobody_while_its_routine_is_paused() {
    let mut harness = joiner_with_two_neighbours();
    (harness.node).pause_routine(harness.now + Duration::from_secs(40));
    let outputs = wait_for_slow_peers(&mut harness, 39, &[]);
    let is_dial = |output: &Output<u8>| match output {
        Output::Send { to, .. } => !harness.node.is_active(*to),
        _ => false,
    };
    assert!(!outputs.iter().any(is_dial));
    assert_eq!(harness.node.stats().shuffles, 0);
    assert_eq!(asked(&wait_for_slow_peers(&mut harness, 1, &[])).len(), 3);
}

#[test]
fn a_silent_candidate_ends_the_pause_of_the_routine() {
    let (mut harness, _) = refused_joiner();
    (harness.node).pause_routine(harness.now + Duration::from_secs(40));
    assert_eq!(asked(&wait_for_slow_peers(&mut harness, 2, &[])), []);
    assert_eq!(asked(&wait_for_slow_peers(&mut harness, 1, &[])).len(), 4);
}

/// Sets the cluster size before each of these periods. Returns how many shuffles each has begun.
fn shuffles_with_sizes(sizes: &[usize]) -> Vec<u64> {
    let mut harness = Harness::new(Config::default());
    harness.fill(1..=5);
    let mut shuffles = Vec::new();
    for &members in sizes {
        let before = harness.node.stats().shuffles;
        harness.node.handle_cluster_size(harness.now, members);
        harness.now += Config::default().shuffle_period;
        harness.node.handle_timeout(harness.now);
        shuffles.push(harness.node.stats().shuffles - before);
    }
    shuffles
}

#[test]
fn the_routine_pauses_for_as_long_as_many_nodes_join() {
    let sizes = [20, 26, 50, 100, 101, 107, 107];
    assert_eq!(shuffles_with_sizes(&sizes), [1, 0, 0, 0, 1, 0, 1]);
}

#[test]
fn neither_the_first_members_nor_a_few_joins_pause_the_routine() {
    assert_eq!(shuffles_with_sizes(&[1000, 1005, 1010, 1000]), [1; 4]);
}
