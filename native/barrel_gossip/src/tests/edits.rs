//! The stamps and the limits of edits.

use std::sync::mpsc::{SyncSender, sync_channel};

use barrel_node::hlc::Hlc;
use barrel_node::{Edit, Event, MapConfig, Pair, Topic};

use super::common::{DEADLINE, poll_until};
use super::{Addresses, Member, cluster};
use crate::edits::MAX_EDITS;
use crate::{NotQueued, clock};

fn topic() -> Topic {
    Topic::of_map(b"m")
}

fn open(member: &mut Member, config: MapConfig) {
    member.gossip().open_map(1, topic(), config).unwrap();
    member.until_event("the map is ready", |event| {
        matches!(event, Event::MapReady(_))
    });
}

fn put(member: &Member, key: &[u8], value: &[u8]) -> Result<(), NotQueued> {
    let edit = Edit::Put(Pair::new(key, value));
    member.gossip().edit_map(topic(), 1, edit)
}

fn read(member: &Member, key: &'static [u8]) -> Option<(Hlc, Vec<u8>)> {
    member.call_node(move |node, _| {
        let map = node.map(topic())?;
        Some((map.stamp(key)?.0, map.get(key)?.to_vec()))
    })
}

/// Keeps the node thread in a request, until the result is dropped.
fn block(member: &Member) -> SyncSender<()> {
    let (entered, is_blocked) = sync_channel(1);
    let (release, released) = sync_channel(1);
    let wait = move |_: &mut _, _| {
        entered.send(()).unwrap();
        let _ = released.recv();
    };
    member.gossip().call(wait).unwrap();
    is_blocked.recv_timeout(DEADLINE).unwrap();
    release
}

#[test]
fn an_edit_that_is_applied_late_loses_against_the_write_that_it_has_caused() {
    let mut members = cluster(2, &Addresses::default());
    for member in &mut members {
        member.until_knows(1);
        open(member, MapConfig::default());
    }
    let blocked = block(&members[0]);
    put(&members[0], b"key", b"cause").unwrap();
    put(&members[1], b"key", b"effect").unwrap();
    members[1].call_node(|node, now| node.commit(now));
    drop(blocked);
    for member in &members {
        poll_until("the later write has won", || {
            read(member, b"key").filter(|(_, value)| value == b"effect")
        });
    }
}

#[test]
fn the_stamp_of_an_edit_has_the_time_of_its_call() {
    let mut member = Member::start(0, &Addresses::default(), |_| {});
    open(&mut member, MapConfig::default());
    let blocked = block(&member);
    let before = clock::read();
    put(&member, b"key", b"value").unwrap();
    let after = clock::read();
    poll_until("the time has passed", || {
        (clock::read().time_ms() > after.time_ms() + 1).then_some(())
    });
    drop(blocked);
    let (stamp, _) = read(&member, b"key").unwrap();
    assert!(before.stamp() <= stamp && stamp.wall_time() <= after.time_ms());
}

#[test]
fn edits_are_refused_when_their_queue_is_full_and_before_their_map_is() {
    let mut member = Member::start(0, &Addresses::default(), |_| {});
    assert_eq!(put(&member, b"key", b"value"), Err(NotQueued), "not open");
    let max_entries = 3 * MAX_EDITS;
    let config = MapConfig {
        max_entries,
        ..MapConfig::default()
    };
    open(&mut member, config);
    assert_eq!(put(&member, b"key", &[0; 62 << 10]), Err(NotQueued));
    let mut keys = (0u32..).map(u32::to_be_bytes);
    let mut fill_queue = || {
        let _blocked = block(&member);
        let results = keys.by_ref().map(|key| put(&member, &key, b"value"));
        results.take_while(Result::is_ok).count()
    };
    let accepted = [(); 3].map(|()| fill_queue());
    assert_eq!(accepted, [MAX_EDITS, MAX_EDITS, 0]);
    let entries = member.call_node(|node, _| node.map(topic()).unwrap().stats().entries);
    assert_eq!(entries, 2 * MAX_EDITS);
}
