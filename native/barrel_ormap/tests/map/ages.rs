// SPDX-License-Identifier: Apache-2.0

//! A removal expires by its age, also if no replica lives for a horizon of 60 s.

use std::collections::BTreeSet;
use std::time::Duration;

use barrel_ormap::LwwMap;
use barrel_ormap::map::RecordId;

use crate::cluster::key_of;
use crate::replica::{Node, config, node, three};

fn with_a_removal() -> Node {
    let mut first = node(1, 1, config());
    first.put("key", "value");
    first.remove("key");
    first
}

/// Returns a node with a new key, whose monotonic clock starts at zero.
fn successor(old: &Node) -> Node {
    let inc = old.map.me().inc + 10;
    let mut new = node(inc as usize, inc, config());
    new.now.wall_ms = old.now.wall_ms;
    new.pull(old);
    new
}

/// Returns the running time after which the removal is gone, if each replica lives for 11 s.
fn seconds_to_expiry(replace: impl Fn(&mut Node)) -> u64 {
    let mut replica = with_a_removal();
    let expiry = (1..1_000).find(|second| {
        replica.pass(1);
        if second % 11 == 0 {
            replace(&mut replica);
        }
        replica.map.stats().removals == 0
    });
    expiry.expect("the removal expires")
}

#[test]
fn the_age_of_a_removal_passes_to_a_new_node() {
    let seconds = seconds_to_expiry(|old| *old = successor(old));
    assert!((60..=75).contains(&seconds), "{seconds}");
}

#[test]
fn the_age_of_a_removal_survives_a_restart_and_downtime_does_not_count() {
    let seconds = seconds_to_expiry(|replica| {
        replica.now.mono = Duration::ZERO;
        replica.now.wall_ms += 86_400_000;
        replica.restart();
    });
    // Each start loses the time since the uptime was last saved.
    assert!((60..=110).contains(&seconds), "{seconds}");
}

#[test]
fn a_later_removal_of_the_same_log_does_not_take_the_age_of_an_earlier_one() {
    let mut replica = with_a_removal();
    replica.pass(50);
    replica.put("later", "value");
    replica.remove("later");
    replica.restart();
    replica.pass(59);
    assert_eq!(replica.map.stats().removals, 1);
}

#[test]
fn a_removal_from_a_file_without_ages_stays_for_a_whole_horizon() {
    let mut replica = with_a_removal();
    replica.pass(50);
    let records = replica
        .map
        .snapshot()
        .filter(|(id, _)| *id <= RecordId::Map);
    replica.map = LwwMap::restore(key_of(1), 2, config(), replica.now, records).unwrap();
    replica.pass(59);
    assert_eq!(replica.map.stats().removals, 1);
    replica.pass(1);
    assert_eq!(replica.map.stats().removals, 0);
    assert_eq!(replica.map.poll_timeout(), None);
}

#[test]
fn old_removals_are_collected_in_few_batches_that_each_change_the_epoch() {
    let mut old = node(1, 1, config());
    for key in (0..59).map(|key| key.to_string()) {
        old.put(&key, "value");
        old.remove(&key);
        old.pass(1);
    }
    let mut new = successor(&old);
    let (mut epochs, mut counts) = (BTreeSet::new(), BTreeSet::new());
    for second in 1..59 {
        new.pass(1);
        assert!(
            new.map.stats().removals >= 59 - second,
            "none expires early"
        );
        epochs.insert(new.map.page(&[]).epoch);
        counts.insert(new.map.stats().removals);
    }
    assert_eq!(epochs.len(), counts.len());
    assert!((5..=9).contains(&epochs.len()), "{counts:?}");
}

/// The stale replica has just had its value confirmed, when the peer gets the old removal of it.
#[test]
fn a_confirmation_does_not_outlast_the_collection_of_an_old_removal() {
    let [mut remover, mut peer, mut stale] = three();
    stale.put("key", "value");
    remover.pull(&stale);
    peer.pull(&stale);
    peer.put("other", "value");
    peer.remove("other");
    remover.pass(5);
    remover.remove("key");
    remover.pass(55);
    peer.pass(60);
    stale.pass(60);
    stale.pull(&peer);
    peer.pull(&remover);
    peer.pass(15);
    stale.pass(15);
    assert_eq!(peer.map.stats().removals, 0);
    stale.requests(&peer);
    assert!(!stale.map.covers(key_of(1), 1, 1), "it needs a new reset");
    stale.pull(&peer);
    peer.pull(&stale);
    assert_eq!((stale.get("key"), peer.get("key")), (None, None));
}

#[test]
fn successors_of_a_replica_that_never_caught_up_become_sure_after_one_horizon() {
    let mut lost = with_a_removal();
    let mut other = node(2, 2, config());
    other.put("never fetched", "value");
    lost.pull(&other);
    lost.pass(60);
    let mut replica = node(3, 3, config());
    replica.requests(&lost);
    for _ in 0..6 {
        assert_eq!(replica.map.page(&[]).epoch, 0);
        let mut new = successor(&replica);
        new.map.begin_full_comparison(replica.map.me().origin);
        new.pull(&replica);
        assert_eq!(new.map.root(), replica.map.root());
        replica = new;
        replica.pass(11);
    }
    assert_ne!(replica.map.page(&[]).epoch, 0);
}
