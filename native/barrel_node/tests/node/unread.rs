// SPDX-License-Identifier: Apache-2.0

//! Maps whose records are unreadable when they are opened, and readable later.

use std::time::Duration;

use crate::net::Net;
use barrel_node::{Config, NodeId, Table, Topic, Write};
use barrel_ormap::map;
use bytes::Bytes;

type Rows = Vec<(Bytes, Bytes)>;

fn colours() -> Topic {
    Topic::of_map(b"colours")
}

fn persistent() -> map::Config {
    map::Config {
        persist: true,
        ..map::Config::default()
    }
}

fn put(net: &mut Net, who: NodeId, key: &str, value: &str) {
    let now = net.now;
    net.act(who, |node| {
        let written = node.map_put(now, colours(), key.as_bytes(), value.as_bytes());
        written.expect("room");
        node.commit(now);
    });
}

fn remove(net: &mut Net, who: NodeId, key: &str) {
    let now = net.now;
    net.act(who, |node| {
        let removed = node.map_remove(now, colours(), key.as_bytes());
        removed.expect("the map is open");
        node.commit(now);
    });
}

fn values(net: &Net, who: NodeId) -> Vec<(String, String)> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let map = net.nodes[&who].map(colours()).expect("the map is open");
    let pairs = map.iter();
    pairs
        .map(|pair| (text(pair.key()), text(pair.value())))
        .collect()
}

fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    let pairs = pairs.iter();
    pairs
        .map(|(key, value)| ((*key).into(), (*value).into()))
        .collect()
}

fn rows(net: &Net, who: NodeId) -> Rows {
    let rows = net.disks[&who].iter();
    let rows = rows.filter(|((table, _), _)| *table == Table::Map(colours()));
    rows.map(|((_, key), value)| (key.clone(), value.clone()))
        .collect()
}

fn join(net: &mut Net, who: NodeId, persisted: Rows) -> Vec<Write> {
    let now = net.now;
    let mut batch = Vec::new();
    net.act(who, |node| {
        batch = node
            .merge_map(now, colours(), persisted)
            .expect("valid records");
        node.commit(now);
    });
    batch
}

/// The rows on the disk after the batch is applied.
fn written(persisted: Rows, batch: Vec<Write>) -> Rows {
    let mut rows: std::collections::BTreeMap<_, _> = persisted.into_iter().collect();
    for write in batch {
        match write.value {
            Some(value) => rows.insert(write.key, value),
            None => rows.remove(&write.key),
        };
    }
    rows.into_iter().collect()
}

#[test]
fn a_late_merge_keeps_newer_values_and_removals() {
    let mut net = Net::default();
    let id = net.start(1, Config::default());
    let now = net.now;
    net.act(id, |node| {
        node.open_map(now, colours(), persistent(), [])
            .expect("no records")
    });
    for key in ["old", "changed", "removed", "gone"] {
        put(&mut net, id, key, "before");
    }
    remove(&mut net, id, "gone");
    let persisted = rows(&net, id);
    net.kill(id);
    net.run(Duration::from_secs(1));

    net.start_as(1, "n1@host", 2, Config::default());
    let now = net.now;
    net.act(id, |node| {
        node.open_unread_map(now, colours(), persistent())
    });
    put(&mut net, id, "changed", "after");
    put(&mut net, id, "new", "after");
    put(&mut net, id, "passing", "after");
    remove(&mut net, id, "removed");
    remove(&mut net, id, "passing");
    assert!(net.nodes[&id].is_map_unread(colours()));
    let batch = join(&mut net, id, persisted.clone());
    assert!(!net.nodes[&id].is_map_unread(colours()));
    let all = pairs(&[("changed", "after"), ("new", "after"), ("old", "before")]);
    assert_eq!(values(&net, id), all);

    // The disk is up to date, so a second merge writes nothing.
    let persisted = written(persisted, batch);
    assert_eq!(join(&mut net, id, persisted.clone()), []);
    net.kill(id);
    net.run(Duration::from_secs(1));
    net.start_as(1, "n1@host", 3, Config::default());
    let now = net.now;
    net.act(id, |node| {
        node.open_map(now, colours(), persistent(), persisted)
            .expect("valid records")
    });
    assert_eq!(values(&net, id), all);
}

#[test]
fn a_late_merge_spreads_its_values_and_respects_remote_removals() {
    let mut net = Net::default();
    let ids = net.cluster(2, &Config::default());
    net.run(Duration::from_secs(2));
    let now = net.now;
    for id in &ids {
        net.act(*id, |node| {
            node.open_map(now, colours(), persistent(), [])
                .expect("valid records")
        });
    }
    net.run(Duration::from_secs(1));
    put(&mut net, ids[1], "removed", "before");
    put(&mut net, ids[1], "changed", "before");
    net.run(Duration::from_secs(1));
    let mut persisted = rows(&net, ids[1]);
    net.kill(ids[1]);
    remove(&mut net, ids[0], "removed");
    put(&mut net, ids[0], "changed", "after");

    // Write one value while the node is alone.
    net.start_as(2, "n2@host", 2, Config::default());
    let now = net.now;
    net.act(ids[1], |node| {
        node.open_map(now, colours(), persistent(), persisted.clone())
            .expect("valid records")
    });
    put(&mut net, ids[1], "alone", "before");
    persisted = rows(&net, ids[1]);
    net.kill(ids[1]);

    net.start_as(2, "n2@host", 3, Config::default());
    let now = net.now;
    net.act(ids[1], |node| {
        node.open_unread_map(now, colours(), persistent())
    });
    net.join(ids[1], ids[0]);
    net.run(Duration::from_secs(5));
    assert_eq!(values(&net, ids[1]), pairs(&[("changed", "after")]));
    join(&mut net, ids[1], persisted);
    net.run(Duration::from_secs(5));
    for id in &ids {
        assert_eq!(
            values(&net, *id),
            pairs(&[("alone", "before"), ("changed", "after")])
        );
    }
}
