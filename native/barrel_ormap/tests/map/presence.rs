// SPDX-License-Identifier: Apache-2.0

//! What a reader sees when another replica frees the values of a writer that still runs.

use barrel_ormap::Pair;
use barrel_ormap::map::{Change, Config};

use crate::cluster::key_of;
use crate::replica::{Node, config, node};

const KEYS: [&str; 3] = ["a", "b", "c"];

fn keys(node: &Node) -> Vec<&str> {
    let keys = node.map.iter().map(|pair| str::from_utf8(pair.key()));
    keys.map(Result::unwrap).collect()
}

fn removed(key: &str) -> Change {
    Change::Removed {
        key: key.as_bytes().into(),
    }
}

/// The writer has `a` and `c`, and the reader `b`.
fn cluster() -> [Node; 3] {
    let presence = Config {
        prune_on_peer_down: true,
        persist: false,
        ..config()
    };
    let [mut writer, mut reader, mut other] =
        [1, 2, 3].map(|number| node(number, 1, presence.clone()));
    writer.put("a", "online");
    reader.put("b", "online");
    writer.put("c", "online");
    reader.map.show(key_of(1));
    reader.map.show_from(key_of(1), 1);
    reader.pull(&writer);
    other.pull(&writer);
    reader.changes();
    [writer, reader, other]
}

/// Returns the writer and the reader. Only the reader knows that the values were freed.
fn free(is_collected: bool) -> [Node; 2] {
    let [mut writer, mut reader, mut other] = cluster();
    assert!(other.map.free(other.now, &other.clock, key_of(1), &(1..=1)));
    if is_collected {
        for node in [&mut writer, &mut reader, &mut other] {
            node.pass(120);
        }
        assert_eq!(other.map.stats().removals, 0);
    }
    reader.pull(&other);
    let stats = reader.map.stats();
    assert_eq!(stats.entries - stats.removals, 1);
    assert_eq!(reader.changes(), []);
    assert_eq!(keys(&reader), KEYS);
    assert_eq!(reader.get("a"), Some("online"));
    [writer, reader]
}

#[test]
fn a_freed_value_stays_visible_until_it_is_renewed() {
    for is_collected in [false, true] {
        let [mut writer, mut reader] = free(is_collected);
        writer.pull(&reader);
        reader.pull(&writer);
        reader.pass(600);
        assert_eq!(reader.changes(), []);
        assert_eq!(keys(&reader), KEYS);
    }
}

#[test]
fn a_freed_value_that_is_not_renewed_ends() {
    for is_collected in [false, true] {
        let [_, mut reader] = free(is_collected);
        reader.pass(60);
        assert_eq!(reader.changes(), [removed("a"), removed("c")]);
        assert_eq!(keys(&reader), ["b"]);
    }
}

#[test]
fn a_freed_value_ends_at_once_with_the_loss_or_restart_of_its_writer() {
    for is_collected in [false, true] {
        let [_, mut lost] = free(is_collected);
        let mut restarted = lost.clone();
        lost.map.hide(key_of(1));
        restarted.map.show_from(key_of(1), 2);
        for mut reader in [lost, restarted] {
            assert_eq!(reader.changes(), [removed("a"), removed("c")]);
            assert_eq!(keys(&reader), ["b"]);
        }
    }
}

#[test]
fn a_freed_value_can_be_replaced_and_removed() {
    for is_collected in [false, true] {
        let [mut writer, mut reader] = free(is_collected);
        writer.put("a", "away");
        reader.pull(&writer);
        writer.pass(1);
        reader.pass(1);
        assert!(reader.remove("c"));
        let away = Change::Put(Pair::new(b"a", b"away"));
        assert_eq!(reader.changes(), [away, removed("c")]);
        writer.pull(&reader);
        reader.pull(&writer);
        assert_eq!(keys(&reader), ["a", "b"]);
        assert_eq!(writer.get("c"), None);
    }
}

#[test]
fn a_value_that_its_writer_has_removed_during_a_long_absence_ends_with_the_sync() {
    let [mut writer, mut reader, _] = cluster();
    reader.map.hide(key_of(1));
    assert!(writer.remove("a"));
    writer.pass(120);
    reader.pass(120);
    reader.map.show(key_of(1));
    reader.pull(&writer);
    assert_eq!(keys(&reader), ["b", "c"]);
}
