// SPDX-License-Identifier: Apache-2.0

//! Keeps a first sync from ending with a part of the entries.
//!
//! A *source* is a replica that has entries which this node has begun to fetch. A first sync ends only
//! when every source has sent them all. Nodes that hold the same part are equal to each other, so each
//! names its sources in its announcement of the map, and they become the sources of its partners.

use super::{Context, Progress, SyncOutput, Syncs};
use crate::NodeId;
use crate::stores::Sources;
use crate::topic::Topic;

impl Syncs {
    pub(super) fn pursue_first_sync(
        &mut self,
        cx: &mut Context,
        map: Topic,
        ticket: u64,
    ) -> Progress {
        let mut peers = cx.oldest_replicas(map);
        peers.extend(cx.missing_keeper(map, &peers));
        self.update_sources(cx, map, ticket, &peers);
        let sources = self.sources.get(&map).cloned().unwrap_or_default();
        if cx.await_keepers(map) {
            self.outputs.push(SyncOutput::Sources(map, sources));
            return Progress::CutOff;
        }
        for replica in cx.other_replicas(map) {
            if sources.0.contains_key(&replica) && !peers.contains(&replica) {
                peers.push(replica);
            }
        }
        let progress = self.catch_up_with(cx, map, ticket, peers);
        if progress == Progress::Reached && sources.0.is_empty() {
            return self.forget_sources(cx, map);
        }
        self.outputs.push(SyncOutput::Sources(map, sources.clone()));
        let may_return =
            |source: &NodeId| cx.incarnation_of(*source).is_some() && !cx.members.is_up(*source);
        match progress {
            Progress::Reached if sources.0.keys().any(may_return) => Progress::Waiting,
            Progress::Reached => Progress::SourceLost,
            unfinished => unfinished,
        }
    }

    pub(super) fn forget_sources(&mut self, cx: &mut Context, map: Topic) -> Progress {
        cx.stores.blank.remove(&map);
        self.sources.remove(&map);
        self.outputs
            .push(SyncOutput::Sources(map, Sources::default()));
        Progress::Reached
    }

    /// Adds the peers that are sending, and the sources of the partners. Removes those that are done.
    fn update_sources(&mut self, cx: &Context, map: Topic, ticket: u64, partners: &[NodeId]) {
        for (peer, _) in self.rounds.sources(map).collect::<Vec<_>>() {
            self.add_source(cx, map, peer);
        }
        let me = cx.me;
        let sources = self.sources.entry(map).or_default();
        for partner in partners {
            let theirs = cx.stores.replicas.sources(map, *partner);
            for (source, incarnation) in theirs.0 {
                if source != me {
                    sources.insert(source, incarnation);
                }
            }
        }
        for source in sources.clone().0.into_keys() {
            if self.has_caught_up(cx, map, source, ticket) {
                self.finish_source(cx, map, source);
            }
        }
    }

    pub(super) fn add_source(&mut self, cx: &Context, map: Topic, peer: NodeId) {
        if let Some(incarnation) = cx.incarnation_of(peer) {
            let sources = self.sources.entry(map).or_default();
            sources.insert(peer, incarnation);
        }
    }

    /// Records that this node has all entries of a peer. A source that has restarted without a disk no
    /// longer has the missing ones.
    pub(super) fn finish_source(&mut self, cx: &Context, map: Topic, peer: NodeId) {
        let current = cx.incarnation_of(peer);
        let is_persistent = cx.map(map).is_some_and(|store| store.config().persist);
        if let Some(Sources(sources)) = self.sources.get_mut(&map)
            && (is_persistent || current <= sources.get(&peer).copied())
        {
            sources.remove(&peer);
        }
    }
}
