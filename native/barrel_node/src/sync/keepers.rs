// SPDX-License-Identifier: Apache-2.0

//! Finds the members whose entries a starting node needs.
//!
//! A replica that is opened without records and with `awaits_keepers` is *blank* until its first sync
//! has ended, and says so in its announcement. A member with any other replica is a *keeper*. So two
//! new nodes that are cut off together do not take each other for the cluster.

use std::time::Duration;

use barrel_ormap::map::Limit;

use super::goal::MAX_PARTNERS;
use super::{Context, Progress, Syncs};
use crate::NodeId;
use crate::registry_keys::replica_key;
use crate::stores::announces_blank;
use crate::topic::Topic;

/// A keeper that has restarted announces the map, or that it is loading, within this time. Otherwise
/// it has lost its entries. An estimate.
const ANNOUNCE_WITHIN: Duration = Duration::from_secs(10);

impl Context<'_> {
    fn is_keeper(&self, map: Topic, peer: NodeId) -> bool {
        self.stores.replicas.is_keeper(map, peer)
    }

    fn reachable_keeper(&self, map: Topic) -> Option<NodeId> {
        let mut replicas = self.other_replicas(map).into_iter();
        replicas.find(|peer| self.is_keeper(map, *peer))
    }

    /// Returns a keeper, if this replica and all its partners are blank.
    pub(super) fn missing_keeper(&self, map: Topic, partners: &[NodeId]) -> Option<NodeId> {
        let has_keeper = partners.iter().any(|peer| self.is_keeper(map, *peer));
        if has_keeper || !self.stores.blank.contains_key(&map) {
            return None;
        }
        self.reachable_keeper(map)
    }

    /// Notes the unreachable keepers of a blank replica, and returns whether it must wait for them.
    pub(super) fn await_keepers(&mut self, map: Topic) -> bool {
        let Some(mut awaited) = self.stores.blank.remove(&map) else {
            return false;
        };
        let now = self.now.mono;
        let reachable = self.reachable_keeper(map);
        // A keeper can restart before it is found unreachable.
        awaited.extend(reachable.map(|keeper| (keeper, now)));
        if reachable.is_none() {
            let members = self.members.iter().map(|(member, _)| member);
            let absent = members.filter(|member| self.is_absent_keeper(map, *member));
            awaited.extend(absent.map(|keeper| (keeper, now)));
        }
        awaited.retain(|keeper, seen_at| {
            self.incarnation_of(*keeper).is_some() && now < *seen_at + ANNOUNCE_WITHIN
        });
        let is_loading = !self.other_replicas(Topic::loading()).is_empty();
        let must_wait = reachable.is_none() && (is_loading || !awaited.is_empty());
        self.stores.blank.insert(map, awaited);
        must_wait
    }

    /// The announcements of an unreachable member are only in its hidden log.
    fn is_absent_keeper(&self, map: Topic, member: NodeId) -> bool {
        let key = replica_key(map);
        let mut entries = self.stores.registry.entries(member);
        !self.members.is_up(member)
            && entries.any(|(pair, _)| pair.key() == key && !announces_blank(pair.value()))
    }

    /// Returns those of the members that are still up in the given incarnation.
    fn find_running(&self, members: &[(String, u64)]) -> Vec<NodeId> {
        let find = |(name, incarnation): &(String, u64)| {
            let id = self.members.by_name(name)?;
            (self.members.is_up(id) && self.incarnation_of(id) == Some(*incarnation)).then_some(id)
        };
        members.iter().filter_map(find).collect()
    }
}

impl Syncs {
    pub(super) fn collect_from(
        &mut self,
        cx: &mut Context,
        map: Topic,
        ticket: u64,
        preferred: &[(String, u64)],
        others: &[(String, u64)],
    ) -> Progress {
        let mut peers = cx.find_running(preferred);
        if peers.iter().any(|peer| cx.is_keeper(map, *peer)) {
            peers.retain(|peer| cx.is_keeper(map, *peer));
            return self.collect_from_any(cx, map, ticket, peers);
        }
        peers.extend(cx.find_running(others));
        if peers.len() < preferred.len() + others.len() {
            return Progress::SourceLost;
        }
        let has_replica = |peer: &NodeId| cx.stores.replicas.contains(map, *peer);
        let (replicas, mut rest): (Vec<_>, Vec<_>) = peers.into_iter().partition(has_replica);
        if rest
            .iter()
            .any(|peer| self.partners.was_asked(map, *peer, ticket))
        {
            return Progress::SourceLost;
        }
        if !rest.is_empty() && cx.refusals.may_lack_replicas(cx.now) {
            return Progress::Refused(Limit::Full);
        }
        if rest
            .iter()
            .any(|peer| cx.stores.replicas.contains(Topic::loading(), *peer))
        {
            return Progress::Waiting;
        }
        rest.retain(|peer| !self.has_announcements(cx, *peer, ticket));
        if !rest.is_empty() {
            rest.truncate(MAX_PARTNERS);
            return self.sync_for_goal(cx, Topic::REGISTRY, ticket, &rest);
        }
        self.catch_up_with(cx, map, ticket, replicas)
    }

    fn collect_from_any(
        &mut self,
        cx: &mut Context,
        map: Topic,
        ticket: u64,
        mut peers: Vec<NodeId>,
    ) -> Progress {
        let mut all = peers.iter().copied();
        if let Some(peer) = all.find(|peer| self.has_caught_up(cx, map, *peer, ticket)) {
            peers = vec![peer];
        }
        peers.sort_by_key(|peer| !cx.links.is_up(*peer));
        peers.truncate(MAX_PARTNERS);
        self.catch_up_with(cx, map, ticket, peers)
    }

    /// Whether this node has each announcement that precedes an entry of the peer which it has seen.
    /// A peer with a link is asked for the later ones too. Asking all would dial the whole cluster.
    fn has_announcements(&mut self, cx: &Context, peer: NodeId, ticket: u64) -> bool {
        let log = cx.stores.registry.context(peer);
        let has_entries =
            log.is_some_and(|(inc, base)| Some(inc) == cx.incarnation_of(peer) && base > 0);
        let needs_sync = !has_entries || cx.links.is_up(peer);
        !cx.stores.registry.has_hole(peer)
            && (!needs_sync || self.has_caught_up(cx, Topic::REGISTRY, peer, ticket))
    }
}
