// SPDX-License-Identifier: Apache-2.0

//! Measures the history of a map for the members of older versions, which can hold only a part of it.

use std::sync::Arc;

use super::Node;
use crate::topic::Topic;
use crate::wire::VERSION_3;

/// The counts that older versions limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapHistory {
    /// The older members that replicate the map, each with its newest version of the wire format.
    pub older_replicas: Vec<(Arc<str>, u16)>,
    /// All logs.
    pub logs: usize,
    /// The logs of nodes that are no longer in the directory.
    pub departed_logs: usize,
    /// The most logs of one node key.
    pub writer_logs: usize,
}

impl Node {
    /// Returns the history of a map, if a reachable member of an older version replicates it. Scans
    /// all logs in that case.
    #[must_use]
    pub fn map_history(&self, map: Topic) -> Option<MapHistory> {
        let store = self.map(map)?;
        let older_replicas: Vec<_> = self
            .replicas(map)
            .filter_map(|replica| self.member(replica))
            .map(|(claims, _)| (claims.name, claims.versions.1))
            .filter(|(_, version)| *version < VERSION_3)
            .collect();
        if older_replicas.is_empty() {
            return None;
        }
        let departed = store.writers().filter(|writer| !self.stores.knows(*writer));
        Some(MapHistory {
            older_replicas,
            logs: store.stats().logs,
            departed_logs: departed.count(),
            writer_logs: store.most_logs_of_one_writer(),
        })
    }
}
