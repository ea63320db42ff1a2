// SPDX-License-Identifier: Apache-2.0

//! A cluster whose nodes replicate one persistent map, and that stop and start as real nodes do.

use std::collections::BTreeMap;
use std::time::Duration;

use barrel_node::{Config, Event, LwwMap, MapConfig, Node, NodeId, Now, Table, Topic};
use bytes::Bytes;

use super::{Net, id_of, key_of};

/// Keys with their values.
pub type Contents = BTreeMap<String, String>;

/// The nodes are numbered from 0. Each has all others as its configured contacts.
pub struct Replicas {
    pub net: Net,
    pub count: usize,
    pub config: Config,
    pub map_config: MapConfig,
}

pub fn topic() -> Topic {
    Topic::of_map(b"replicated")
}

pub fn id(node: usize) -> NodeId {
    id_of(&key_of(node as u8 + 1))
}

pub fn name(node: usize) -> String {
    format!("n{node}@host")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_end().to_owned()
}

impl Replicas {
    /// Starts the nodes, and lets them find each other.
    pub fn new(net: Net, count: usize, config: Config, map_config: MapConfig) -> Self {
        let map_config = MapConfig {
            persist: true,
            ..map_config
        };
        let mut replicas = Self {
            net,
            count,
            config,
            map_config,
        };
        (0..count).for_each(|node| replicas.start(node));
        replicas.pass(Duration::from_secs(5));
        replicas
    }

    pub fn is_running(&self, node: usize) -> bool {
        self.net.nodes.contains_key(&id(node))
    }

    pub fn running(&self) -> Vec<usize> {
        let nodes = 0..self.count;
        nodes.filter(|node| self.is_running(*node)).collect()
    }

    /// Starts a node from its disk.
    pub fn start(&mut self, node: usize) {
        self.start_without_map(node);
        self.open_map(node);
    }

    pub fn open_map(&mut self, node: usize) {
        let (config, rows) = (self.map_config.clone(), self.rows(node));
        let opened = self.act(node, |node, now| node.open_map(now, topic(), config, rows));
        assert_eq!(opened, Ok(()));
    }

    /// Starts a node whose disk can be read only after some time.
    pub fn start_and_read_after(&mut self, node: usize, time: Duration) {
        let (config, rows) = (self.map_config.clone(), self.rows(node));
        let disk = self.net.disks.remove(&id(node)).unwrap_or_default();
        self.start_without_map(node);
        self.act(node, |node, now| node.open_unread_map(now, topic(), config));
        self.pass(time);
        self.net.disks.insert(id(node), disk);
        // The batch goes to the disk before any later write.
        let (now, running) = (self.net.now, self.net.nodes.get_mut(&id(node)));
        let merged = running.map(|node| node.merge_map(now, topic(), rows));
        let batch = merged.expect("the node runs").expect("valid records");
        self.net.write_disk(id(node), batch);
        self.act(node, |_, _| ());
    }

    fn start_without_map(&mut self, node: usize) {
        // The incarnation is the wall clock, which must differ from that of the last start.
        self.pass(Duration::from_millis(2));
        self.start_in(node, self.net.now.wall_ms);
    }

    /// Kills a node, and starts it without its disk and with a clock that repeats its incarnation.
    pub fn repeat_incarnation(&mut self, node: usize) {
        let incarnation = self.map(node).me().inc;
        self.net.kill(id(node));
        self.net.disks.remove(&id(node));
        self.start_in(node, incarnation);
        self.open_map(node);
    }

    pub fn start_in(&mut self, node: usize, incarnation: u64) {
        let config = Config {
            configured_contacts: self.contacts(node),
            ..self.config.clone()
        };
        self.net
            .start_as(node as u8 + 1, &name(node), incarnation, config);
        self.join(node);
    }

    pub fn join(&mut self, node: usize) {
        for contact in self.contacts(node) {
            self.net.join_by_name(id(node), &contact);
        }
    }

    fn contacts(&self, node: usize) -> Vec<Bytes> {
        let others = (0..self.count).filter(|other| *other != node);
        others.map(|other| name(other).into()).collect()
    }

    /// Kills a node. Its disk stays.
    pub fn stop(&mut self, node: usize) {
        let saved = self.net.nodes[&id(node)].saved(self.net.now);
        self.net.saved.insert(id(node), saved);
        self.net.kill(id(node));
    }

    /// The persisted rows of the map.
    pub fn rows(&self, node: usize) -> Vec<(Bytes, Bytes)> {
        let rows = self.net.disks.get(&id(node)).into_iter().flatten();
        rows.filter(|((table, _), _)| *table == Table::Map(topic()))
            .map(|((_, key), value)| (key.clone(), value.clone()))
            .collect()
    }

    /// Calls a node, and broadcasts its writes.
    pub fn act<T>(&mut self, node: usize, what: impl FnOnce(&mut Node, Now) -> T) -> T {
        let now = self.net.now;
        self.net.act(id(node), |node| {
            let result = what(node, now);
            node.commit(now);
            result
        })
    }

    pub fn put(&mut self, node: usize, key: &str, value: &str) {
        let (key, value) = (key.as_bytes(), value.as_bytes());
        let written = self.act(node, |node, now| node.map_put(now, topic(), key, value));
        assert_eq!(written, Ok(()));
    }

    /// Returns whether the key had a value.
    pub fn remove(&mut self, node: usize, key: &str) -> bool {
        let key = key.as_bytes();
        self.act(node, |node, now| node.map_remove(now, topic(), key))
            .expect("the map is open")
    }

    pub fn partition(&mut self, some: impl IntoIterator<Item = usize>) {
        let some: Vec<_> = some.into_iter().map(id).collect();
        self.net.partition(&some);
    }

    pub fn pass(&mut self, time: Duration) {
        self.net.run(time);
    }

    /// Advances time until the condition holds. Returns `false` if it does not within `limit`.
    pub fn pass_until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> bool {
        let end = self.net.now.mono + limit;
        while !condition(self) && self.net.now.mono < end {
            self.pass(Duration::from_secs(1));
        }
        condition(self)
    }

    pub fn map(&self, node: usize) -> &LwwMap {
        let map = self.net.nodes[&id(node)].map(topic());
        map.expect("the map is open")
    }

    /// The values that a node shows, without the spaces that pad them.
    pub fn contents(&self, node: usize) -> Contents {
        let pairs = self.map(node).iter();
        pairs
            .map(|pair| (text(pair.key()), text(pair.value())))
            .collect()
    }

    /// The services of `origin` that a node shows.
    pub fn services(&self, node: usize, origin: usize) -> Contents {
        let registry = self.net.nodes[&id(node)].registry();
        let pairs = registry.entries(id(origin)).map(|(pair, _)| pair);
        pairs
            .filter(|pair| registry.shows(id(origin)) && pair.key()[0] != 0)
            .map(|pair| (text(pair.key()), text(pair.value())))
            .collect()
    }

    /// Whether all running nodes have the same operations and values.
    pub fn are_maps_equal(&self) -> bool {
        let state = |node: usize| (self.map(node).root(), self.contents(node));
        let running = self.running();
        running.windows(2).all(|two| state(two[0]) == state(two[1]))
    }

    /// The violations that nodes have reported.
    pub fn violations(&self) -> Vec<&Event> {
        let events = self.net.events.values().flatten();
        events
            .filter(|event| matches!(event, Event::Misbehaved { .. }))
            .collect()
    }
}
