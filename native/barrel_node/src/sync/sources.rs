// SPDX-License-Identifier: Apache-2.0

//! Keeps a first sync from ending with a part of the entries.
//!
//! A *source* is a replica that has entries which this node has begun to fetch. A first sync ends only
//! when every source has sent them all. Nodes that hold the same part are equal to each other, so each
//! names its sources in its announcement of the map, and they become the sources of its partners.

use std::collections::BTreeMap;

use super::Progress;
use crate::node::Node;
use crate::topic::Topic;
use crate::{NodeId, Now};

/// The most sources of one map. One that is lost is enough to show that entries are missing.
const MAX_SOURCES: usize = 8;

/// The bytes of a source in an announcement: its id and its incarnation.
const SOURCE_BYTES: usize = 24;

/// The sources of one map, each with the incarnation that had the entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sources(BTreeMap<NodeId, u64>);

impl Sources {
    pub(crate) fn decode(announcement: &[u8]) -> Self {
        let decode_one = |bytes: &[u8]| {
            let (id, incarnation) = bytes.split_first_chunk()?;
            Some((
                NodeId(*id),
                u64::from_be_bytes(incarnation.try_into().ok()?),
            ))
        };
        let all = announcement.chunks(SOURCE_BYTES).take(MAX_SOURCES);
        Self(all.filter_map(decode_one).collect())
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (id, incarnation) in &self.0 {
            bytes.extend(id.0);
            bytes.extend(incarnation.to_be_bytes());
        }
        bytes
    }

    fn insert(&mut self, source: NodeId, incarnation: u64) {
        if self.0.len() < MAX_SOURCES {
            self.0.entry(source).or_insert(incarnation);
        }
    }
}

impl Node {
    pub(super) fn pursue_first_sync(&mut self, now: Now, map: Topic, ticket: u64) -> Progress {
        let mut peers = self.oldest_replicas(map);
        self.update_sources(map, ticket, &peers);
        let sources = self.sources.get(&map).cloned().unwrap_or_default();
        for replica in self.other_replicas(map) {
            if sources.0.contains_key(&replica) && !peers.contains(&replica) {
                peers.push(replica);
            }
        }
        // Version 1 cannot be asked whether it has had its first sync, and is taken to be complete.
        let is_complete =
            sources.0.is_empty() || peers.iter().any(|peer| self.version_1.contains(peer));
        let progress = self.catch_up_with(now, map, ticket, peers);
        if progress == Progress::Reached && is_complete {
            return self.forget_sources(map);
        }
        self.announce_sources(map, &sources.encode());
        let may_return = |source: &NodeId| {
            self.incarnation_of(*source).is_some() && !self.members.is_up(*source)
        };
        match progress {
            Progress::Reached if sources.0.keys().any(may_return) => Progress::Waiting,
            Progress::Reached => Progress::SourceLost,
            unfinished => unfinished,
        }
    }

    pub(super) fn forget_sources(&mut self, map: Topic) -> Progress {
        self.sources.remove(&map);
        self.announce_sources(map, &[]);
        Progress::Reached
    }

    /// Adds the peers that are sending, and the sources of the partners. Removes those that are done.
    fn update_sources(&mut self, map: Topic, ticket: u64, partners: &[NodeId]) {
        for (peer, _) in self.rounds.sources(map).collect::<Vec<_>>() {
            self.add_source(map, peer);
        }
        let me = self.id();
        let sources = self.sources.entry(map).or_default();
        for partner in partners {
            let theirs = self.stores.replicas.sources(map, *partner);
            for (source, incarnation) in theirs.0 {
                if source != me {
                    sources.insert(source, incarnation);
                }
            }
        }
        for source in sources.clone().0.into_keys() {
            if self.has_caught_up(map, source, ticket) {
                self.finish_source(map, source);
            }
        }
    }

    pub(super) fn add_source(&mut self, map: Topic, peer: NodeId) {
        if let Some(incarnation) = self.incarnation_of(peer) {
            let sources = self.sources.entry(map).or_default();
            sources.insert(peer, incarnation);
        }
    }

    /// Records that this node has all entries of a peer. A source that has restarted without a disk no
    /// longer has the missing ones.
    pub(super) fn finish_source(&mut self, map: Topic, peer: NodeId) {
        let current = self.incarnation_of(peer);
        let is_persistent = self.map(map).is_some_and(|store| store.config().persist);
        if let Some(Sources(sources)) = self.sources.get_mut(&map)
            && (is_persistent || current <= sources.get(&peer).copied())
        {
            sources.remove(&peer);
        }
    }

    pub(super) fn incarnation_of(&self, member: NodeId) -> Option<u64> {
        Some(self.members.record_summary(member)?.incarnation)
    }
}
