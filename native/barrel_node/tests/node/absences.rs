// SPDX-License-Identifier: Apache-2.0

//! Removals stay for as long as a replica may lack them.

use std::ops::Range;
use std::time::Duration;

use barrel_node::{Config, LwwMap, MapConfig, Node, NodeId, Now, Table, Topic};
use barrel_ormap::Clock;
use barrel_ormap::map::{Absence, MAX_ABSENCES};
use bytes::Bytes;

use crate::net::{Net, id_of, key_of};

const MINUTE: Duration = Duration::from_mins(1);
const HOUR: Duration = Duration::from_hours(1);
const DAY: Duration = Duration::from_hours(24);

/// The kind of the frame with the absences.
const ABSENCES: u8 = 131;

fn topic() -> Topic {
    Topic::of_map(b"sessions")
}

fn id(node: u8) -> NodeId {
    id_of(&key_of(node))
}

fn name(node: u8) -> String {
    format!("n{node}@host")
}

fn key(number: usize) -> Vec<u8> {
    format!("session {number:06}").into_bytes()
}

fn holding() -> MapConfig {
    MapConfig {
        persist: true,
        max_hold: MapConfig::WEEK,
        ..MapConfig::default()
    }
}

/// Nodes with one persistent map. They are numbered from 1, and a deploy takes new numbers.
struct Fleet {
    net: Net,
    config: MapConfig,
    started: u8,
}

impl Fleet {
    /// Three nodes that have 100 keys.
    fn new(config: MapConfig) -> Self {
        let mut fleet = Self {
            net: Net::default(),
            config,
            started: 0,
        };
        for _ in 0..3 {
            fleet.add(1);
        }
        fleet.put(1, 0..100);
        fleet.pass(MINUTE);
        fleet
    }

    fn add(&mut self, contact: u8) -> u8 {
        self.started += 1;
        self.start(self.started, contact);
        self.started
    }

    fn start(&mut self, node: u8, contact: u8) {
        self.launch(node, contact);
        self.pass(MINUTE);
    }

    /// Starts a node from its disk, if it has one.
    fn launch(&mut self, node: u8, contact: u8) {
        self.pass(Duration::from_millis(2));
        let incarnation = self.net.now.wall_ms;
        self.net
            .start_as(node, &name(node), incarnation, Config::default());
        let (config, rows) = (self.config.clone(), self.rows(node));
        let opened = self.act(node, |node, now| node.open_map(now, topic(), config, rows));
        assert_eq!(opened, Ok(()));
        if contact != node {
            self.net.join(id(node), id(contact));
        }
    }

    fn leave(&mut self, node: u8) {
        self.act(node, Node::leave);
        self.net.kill(id(node));
    }

    /// Replaces the nodes one by one, under new names and with empty disks.
    fn deploy(&mut self, nodes: &mut [u8]) {
        for node in nodes {
            let new = self.add(*node);
            self.leave(std::mem::replace(node, new));
        }
    }

    fn act<T>(&mut self, node: u8, what: impl FnOnce(&mut Node, Now) -> T) -> T {
        let now = self.net.now;
        self.net.act(id(node), |node| {
            let result = what(node, now);
            node.commit(now);
            result
        })
    }

    fn put(&mut self, node: u8, keys: Range<usize>) {
        self.write(node, keys, |node, now, key| {
            assert_eq!(node.map_put(now, topic(), key, b"value"), Ok(()));
        });
    }

    fn remove(&mut self, node: u8, keys: Range<usize>) {
        self.write(node, keys, |node, now, key| {
            assert_eq!(node.map_remove(now, topic(), key), Ok(true));
        });
    }

    /// Writes a thousand keys in each second.
    fn write(&mut self, node: u8, keys: Range<usize>, write: fn(&mut Node, Now, &[u8])) {
        for batch in Vec::from_iter(keys).chunks(100) {
            self.act(node, |node, now| {
                for number in batch {
                    write(node, now, &key(*number));
                }
            });
            self.pass(Duration::from_millis(batch.len() as u64));
        }
    }

    fn pass(&mut self, time: Duration) {
        self.net.frames.clear();
        self.net.events.values_mut().for_each(Vec::clear);
        self.net.run(time);
    }

    /// Cuts node 3 off, which renews the keys. Node 1 removes them afterwards.
    fn renew_apart_and_remove(&mut self) {
        self.net.partition(&[id(3)]);
        self.put(3, 0..100);
        self.pass(MINUTE);
        self.remove(1, 0..100);
    }

    fn heal(&mut self, node: u8, contact: u8) {
        self.net.heal();
        self.net.join(id(node), id(contact));
        self.pass(5 * MINUTE);
    }

    fn map(&self, node: u8) -> &LwwMap {
        let map = self.net.nodes[&id(node)].map(topic());
        map.expect("the map is open")
    }

    fn rows(&self, node: u8) -> Vec<(Bytes, Bytes)> {
        let rows = self.net.disks.get(&id(node)).into_iter().flatten();
        rows.filter(|((table, _), _)| *table == Table::Map(topic()))
            .map(|((_, key), value)| (key.clone(), value.clone()))
            .collect()
    }

    fn removals(&self, node: u8) -> usize {
        self.map(node).stats().removals
    }

    /// The replicas whose return a node reports, each with the number of keys to check.
    fn returns(&self, node: u8) -> Vec<(NodeId, usize)> {
        let map = self.map(node);
        let returns = map.absences().returns();
        returns
            .map(|one| (one.member, map.keys_written_away(one).count()))
            .collect()
    }

    #[track_caller]
    fn assert_nothing_is_revived(&self, nodes: &[u8]) {
        for node in nodes {
            assert_eq!(self.map(*node).iter().count(), 0, "values on {node}");
            assert_eq!(self.returns(*node), [], "returns on {node}");
        }
    }

    #[track_caller]
    fn assert_removals_go(&mut self, nodes: &[u8]) {
        self.pass(HOUR + 15 * MINUTE);
        for node in nodes {
            assert_eq!(self.removals(*node), 0, "removals on {node}");
        }
    }
}

#[test]
fn without_absent_members_a_removal_stays_for_the_horizon_and_no_longer() {
    let mut fleet = Fleet::new(holding());
    fleet.remove(1, 0..100);
    fleet.pass(HOUR - MINUTE);
    assert_eq!([1, 2, 3].map(|node| fleet.removals(node)), [100; 3]);
    fleet.pass(2 * MINUTE);
    assert_eq!([1, 2, 3].map(|node| fleet.removals(node)), [0; 3]);
    assert!(
        fleet
            .net
            .frames
            .iter()
            .all(|(.., frame)| frame[0] != ABSENCES)
    );
}

#[test]
fn a_map_without_a_hold_forgets_removals_that_an_absent_member_lacks() {
    let mut fleet = Fleet::new(MapConfig {
        max_hold: Duration::ZERO,
        ..holding()
    });
    fleet.renew_apart_and_remove();
    fleet.assert_removals_go(&[1, 2]);
    fleet.heal(3, 1);
    assert_eq!(fleet.map(2).iter().count(), 100);
}

#[test]
fn a_horizon_shorter_than_the_detection_of_a_failure_revives_nothing() {
    let mut fleet = Fleet::new(MapConfig {
        horizon: Duration::from_millis(200),
        ..holding()
    });
    fleet.net.partition(&[id(3)]);
    fleet.put(3, 0..100);
    fleet.remove(1, 0..100);
    fleet.pass(MINUTE);
    fleet.heal(3, 1);
    fleet.assert_nothing_is_revived(&[1, 2, 3]);
    assert_eq!([1, 2, 3].map(|node| fleet.removals(node)), [0; 3]);
}

#[test]
fn a_cut_of_three_days_revives_nothing_although_the_majority_is_deployed() {
    const COUNT: usize = 100_000;
    let mut fleet = Fleet::new(holding());
    fleet.put(1, 100..COUNT);
    fleet.net.partition(&[id(3)]);
    fleet.put(3, 0..COUNT);
    let mut majority = [1, 2];
    for day in 0..3 {
        fleet.remove(majority[0], COUNT * day / 3..COUNT * (day + 1) / 3);
        fleet.pass(DAY);
        fleet.deploy(&mut majority);
    }
    let members = fleet.net.nodes[&id(majority[0])].members();
    assert_eq!(
        members.record_summary(id(3)),
        None,
        "the record has expired"
    );
    assert_eq!(majority.map(|node| fleet.removals(node)), [COUNT; 2]);
    fleet.heal(3, majority[0]);
    fleet.assert_nothing_is_revived(&[majority[0], majority[1], 3]);
}

#[test]
fn the_removals_go_once_the_member_is_back() {
    let mut fleet = Fleet::new(holding());
    fleet.renew_apart_and_remove();
    fleet.pass(2 * DAY);
    fleet.heal(3, 1);
    fleet.assert_nothing_is_revived(&[1, 2, 3]);
    assert_eq!([1, 2].map(|node| fleet.removals(node)), [0; 2]);
    fleet.assert_removals_go(&[3]);
}

#[test]
fn a_deploy_before_the_first_write_passes_the_absence_on() {
    let mut fleet = Fleet::new(holding());
    fleet.net.partition(&[id(3)]);
    fleet.put(3, 0..100);
    fleet.pass(2 * DAY);
    let mut majority = [1, 2];
    fleet.deploy(&mut majority);
    fleet.remove(majority[1], 0..100);
    fleet.pass(DAY);
    fleet.heal(3, majority[0]);
    fleet.assert_nothing_is_revived(&[majority[0], majority[1], 3]);
}

#[test]
fn a_deploy_right_after_the_verdict_passes_the_absence_on() {
    let mut fleet = Fleet::new(holding());
    fleet.net.partition(&[id(3)]);
    fleet.put(3, 0..100);
    while fleet.net.nodes[&id(1)].members().is_up(id(3)) {
        fleet.pass(Duration::from_millis(500));
    }
    fleet.pass(Duration::from_millis(500));
    fleet.launch(4, 1);
    fleet.leave(1);
    fleet.leave(2);
    fleet.remove(4, 0..100);
    fleet.pass(3 * HOUR);
    fleet.heal(3, 4);
    fleet.assert_nothing_is_revived(&[3, 4]);
}

#[test]
fn a_removal_from_before_the_absence_is_not_held() {
    let mut fleet = Fleet::new(holding());
    fleet.remove(1, 0..40);
    fleet.pass(15 * MINUTE);
    fleet.net.kill(id(3));
    fleet.remove(1, 40..100);
    fleet.pass(DAY);
    assert_eq!([1, 2].map(|node| fleet.removals(node)), [60; 2]);
}

#[test]
fn a_member_that_is_back_holds_the_removals_until_it_has_synced() {
    let mut fleet = Fleet::new(holding());
    fleet.renew_apart_and_remove();
    fleet.pass(3 * HOUR);
    // The broadcasts and the syncs of maps.
    fleet.net.drops =
        |frame| matches!(frame[0], 32 | 64..=74) && u64::from(frame[1]) >= Topic::RESERVED;
    fleet.heal(3, 1);
    fleet.pass(3 * HOUR);
    assert_eq!(fleet.net.nodes[&id(1)].replicas(topic()).count(), 3);
    assert_eq!(fleet.map(3).iter().count(), 100);
    assert_eq!([1, 2].map(|node| fleet.removals(node)), [100; 2]);
    fleet.net.drops = |_| false;
    fleet.pass(5 * MINUTE);
    fleet.assert_nothing_is_revived(&[1, 2, 3]);
    fleet.assert_removals_go(&[1, 2, 3]);
}

#[test]
fn comparisons_confirm_replicas_whose_roots_are_never_equal() {
    let mut fleet = Fleet::new(MapConfig {
        horizon: Duration::from_secs(4),
        ..holding()
    });
    fleet.net.delay = Duration::from_millis(30);
    fleet.remove(1, 0..100);
    for step in 0..1500 {
        fleet.put(1 + (step % 3) as u8, 101..102);
        fleet.pass(Duration::from_millis(9));
    }
    assert_eq!([1, 2, 3].map(|node| fleet.removals(node)), [0; 3]);
}

#[test]
fn a_cold_start_after_ten_days_waits_for_a_member_that_was_reachable() {
    let mut fleet = Fleet::new(holding());
    // The power fails before these writes are sent.
    fleet.net.partition(&[id(3)]);
    fleet.put(3, 0..100);
    [1, 2, 3]
        .map(id)
        .into_iter()
        .for_each(|node| fleet.net.kill(node));
    fleet.net.heal();
    fleet.pass(10 * DAY);
    fleet.start(1, 1);
    fleet.start(2, 1);
    fleet.remove(1, 0..100);
    fleet.pass(2 * DAY);
    for (node, contact) in [(1, 2), (2, 1)] {
        fleet.net.kill(id(node));
        fleet.start(node, contact);
    }
    fleet.pass(DAY);
    fleet.start(3, 1);
    fleet.assert_nothing_is_revived(&[1, 2, 3]);
    fleet.assert_removals_go(&[1, 2, 3]);
}

#[test]
fn a_member_that_left_holds_nothing_and_its_old_disk_revives_nothing() {
    let mut fleet = Fleet::new(holding());
    fleet.put(3, 0..100);
    fleet.leave(3);
    fleet.remove(1, 0..100);
    fleet.assert_removals_go(&[1, 2]);
    fleet.pass(2 * DAY);
    fleet.start(3, 1);
    fleet.assert_nothing_is_revived(&[1, 2, 3]);
}

#[test]
fn a_node_that_has_written_after_its_leave_reports_its_own_return() {
    let mut fleet = Fleet::new(holding());
    fleet.act(3, Node::leave);
    fleet.pass(2 * MINUTE);
    fleet.put(3, 0..30);
    fleet.remove(1, 0..100);
    fleet.assert_removals_go(&[1, 2]);
    fleet.heal(3, 1);
    assert_eq!(fleet.returns(3), [(id(3), 30)]);
}

#[test]
fn a_member_that_has_closed_the_map_holds_nothing() {
    let mut fleet = Fleet::new(holding());
    fleet.act(3, |node, now| node.close_map(now, topic()));
    fleet.remove(1, 0..100);
    fleet.assert_removals_go(&[1, 2]);
}

#[test]
fn a_node_that_was_down_learns_who_has_left_meanwhile() {
    let mut fleet = Fleet::new(holding());
    fleet.leave(2);
    fleet.leave(3);
    fleet.start(2, 1);
    fleet.remove(1, 0..100);
    fleet.assert_removals_go(&[1, 2]);
}

#[test]
fn forget_ends_the_hold_and_a_return_is_reported_even_after_a_deploy() {
    let mut fleet = Fleet::new(holding());
    fleet.renew_apart_and_remove();
    fleet.pass(3 * HOUR);
    assert_eq!(fleet.act(1, |node, now| node.forget(now, &name(3))), Ok(()));
    fleet.pass(3 * MINUTE);
    assert_eq!([1, 2].map(|node| fleet.removals(node)), [0; 2]);
    let mut majority = [1, 2];
    fleet.deploy(&mut majority);
    fleet.heal(3, majority[0]);
    assert_eq!(
        majority.map(|node| fleet.returns(node)),
        [[(id(3), 100)]; 2]
    );
}

#[test]
fn after_a_week_the_removals_go_and_the_return_is_reported_until_the_keys_are_settled() {
    let mut fleet = Fleet::new(holding());
    fleet.renew_apart_and_remove();
    fleet.pass(7 * DAY - HOUR);
    assert_eq!(fleet.removals(1), 100);
    fleet.assert_removals_go(&[1, 2]);
    fleet.heal(3, 1);
    assert_eq!(fleet.returns(2), [(id(3), 100)]);
    fleet.remove(1, 0..60);
    fleet.put(3, 60..100);
    assert_eq!(fleet.returns(2), [(id(3), 0)]);
}

#[test]
fn the_limit_forces_removals_out_and_only_an_absent_member_is_reported() {
    let mut fleet = Fleet::new(MapConfig {
        max_removals: 160,
        ..holding()
    });
    fleet.renew_apart_and_remove();
    fleet.pass(2 * HOUR);
    fleet.put(1, 100..200);
    fleet.remove(1, 100..200);
    let held = fleet.removals(1);
    assert!((150..=160).contains(&held));
    assert_eq!(fleet.map(1).stats().shed, 0, "none went before the horizon");
    fleet.net.kill(id(2));
    fleet.start(2, 1);
    fleet.heal(3, 1);
    let revived = fleet.map(1).iter().count();
    assert_eq!(revived, 200 - held);
    assert_eq!(
        [1, 2].map(|node| fleet.returns(node)),
        [[(id(3), revived)]; 2]
    );
}

#[test]
fn dropped_markers_are_reported_if_the_member_may_lack_them() {
    let mut fleet = Fleet::new(holding());
    fleet.pass(HOUR);
    let cut_ms = fleet.net.now.wall_ms;
    fleet.net.partition(&[id(3)]);
    fleet.pass(3 * HOUR);
    let needed_ms = fleet.map(1).needed_since_ms(fleet.net.now);
    assert!((cut_ms - 600_000..=cut_ms).contains(&needed_ms));
    fleet.act(1, |node, now| {
        node.map_note_dropped(now, topic(), needed_ms - 1)
    });
    fleet.heal(3, 1);
    assert_eq!(fleet.returns(1), []);
    let cut_ms = fleet.net.now.wall_ms;
    fleet.net.partition(&[id(3)]);
    fleet.pass(3 * HOUR);
    fleet.act(1, |node, now| {
        node.map_note_dropped(now, topic(), cut_ms + 1)
    });
    fleet.heal(3, 1);
    assert_eq!(fleet.returns(1), [(id(3), 0)]);
}

#[test]
fn a_replica_that_holds_nothing_causes_no_endless_sync() {
    let mut fleet = Fleet::new(holding());
    fleet.config.max_hold = Duration::ZERO;
    let previous = fleet.add(1);
    fleet.renew_apart_and_remove();
    fleet.pass(2 * HOUR);
    assert_eq!([1, previous].map(|node| fleet.removals(node)), [100, 0]);
    fleet.pass(HOUR);
    let is_sync = |frame: &Bytes| matches!(frame[0], 65..=74 | ABSENCES);
    let frames = fleet.net.frames.iter().map(|(.., frame)| frame);
    assert_eq!(frames.filter(|frame| is_sync(frame)).count(), 0);
}

fn at(time: Duration) -> Now {
    Now {
        mono: time,
        wall_ms: 1_700_000_000_000 + time.as_millis() as u64,
        micros: 0,
    }
}

#[test]
fn peers_can_neither_grow_the_record_nor_extend_a_hold_without_limit() {
    let (now, mut map) = (at(HOUR), LwwMap::new(id(1), 1, holding()));
    let endless = Absence {
        since_ms: 0,
        until_ms: u64::MAX,
        has_missed: false,
    };
    let members = (0..3 * MAX_ABSENCES as u128).map(NodeId::from);
    map.update_absences(|absences| absences.merge(now, members.map(|member| (member, endless))));
    assert_eq!(map.absences().len(), MAX_ABSENCES);
    map.update_absences(|absences| absences.review(at(HOUR + 28 * DAY), |_| false));
    assert!(map.absences().is_empty());
}

#[test]
fn removals_that_were_held_for_days_keep_their_ages_in_a_restart() {
    let (mut map, mut clock) = (LwwMap::new(id(1), 1, holding()), Clock::new(1000, 0));
    map.update_absences(|absences| absences.handle_announced(at(MINUTE), id(2)));
    for hour in 1..=144 {
        map.remove_unseen(at(hour * HOUR), &mut clock, &key(hour as usize));
    }
    let restored = LwwMap::restore(id(1), 2, holding(), at(6 * DAY), map.snapshot());
    let mut map = restored.expect("valid records");
    map.handle_timeout(at(9 * DAY), &mut clock);
    // The removals of the first two days are a week old.
    let removals = map.stats().removals;
    assert!((96..=100).contains(&removals), "{removals}");
}

#[test]
#[allow(clippy::print_stdout)]
fn daily_deploys_with_one_killed_node_level_off_in_memory_and_on_disk() {
    const PER_DAY: usize = 1_000;
    let mut fleet = Fleet::new(holding());
    let mut nodes = [1, 2, 3];
    let mut sizes = Vec::new();
    for day in 1..=35 {
        let keys = day * PER_DAY..(day + 1) * PER_DAY;
        fleet.put(nodes[0], keys.clone());
        fleet.remove(nodes[1], keys);
        fleet.pass(DAY / 2);
        fleet.net.kill(id(nodes[2]));
        nodes[2] = fleet.add(nodes[0]);
        fleet.deploy(&mut nodes[..2]);
        fleet.pass(DAY / 2);
        let map = fleet.map(nodes[0]);
        let rows = fleet.rows(nodes[0]);
        let disk: usize = rows
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum();
        let (removals, replicas) = (map.stats().removals, map.absences().len());
        println!("day {day}: {removals} removals, {replicas} replicas, {disk} bytes on the disk");
        assert!(removals <= 7 * PER_DAY && replicas <= 2 + 28);
        sizes.push((removals, disk));
    }
    let ((removals_before, disk_before), (removals, disk)) = (sizes[9], sizes[34]);
    assert_eq!([removals_before, removals], [6 * PER_DAY; 2]);
    // Each writer has left its log.
    assert!(disk < disk_before + disk_before / 100);
}
