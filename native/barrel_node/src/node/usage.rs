// SPDX-License-Identifier: Apache-2.0

//! The current and the maximum size of every container that peers can grow.
//!
//! Each container enforces its own limit; this file lists them all. A hostile peer can fill the
//! per-link containers and its share of the others:
//!
//! | container | per link | in total |
//! |---|---|---|
//! | queued frames | 5.25 MiB | |
//! | backlog of stores and messages | 512 and one for each store | |
//! | pending wants | 16,000 of about 150 B | |
//! | ranges in these wants | 33,000 of 16 B | |
//! | announced messages that are missing | 4,096 of about 200 B | |
//! | summaries of a map, during a sync | 40,000 of 72 B for each map | |
//! | logs that differ from a replica's | | 64 of 48 B for 16 replicas of each map |
//! | frames that wait for a dial | | 64 dials of 64 KiB |
//! | cached records | | views, links and dials, and 130, of at most 1.5 KiB |
//! | broadcasts of applications | | 32,768 ids, 8 MiB of bodies |
//! | overdue broadcasts | | 16,384 of about 200 B |
//! | recent messages of the tree | | 4,096 of about 100 B |
//! | requests for copies, not counted here | 16,384 of about 100 B and 4 MiB of keys, for each map | |
//! | banned peers | | 256 of about 50 B |
//! | claims about nodes without a record | 128 | 1,024 |
//! | members | | 16,384 |
//! | entries of the registry | | 18,432 logs, twice `max_names` and 65,536 entries, of 512 B |
//! | entries of the directory | | 18,432 logs, 2^20 entries, 512 MiB |
//! | entries of each map | | 4,000,000 logs, 2^20 entries, 256 MiB |
//!
//! The last four are replicated state, to which each member can write up to the per-origin limits.
//! A map has settings of its own, so [`Usage`] does not count its entries.

use barrel_ormap::digest::MAX_HAVE;
use barrel_ormap::map::Comparison;

use super::Node;
use crate::config::Config;
use crate::links::{MAX_DIALS, MAX_WAITING_BYTES};
use crate::overdue::MAX_OVERDUE;
use crate::queue::QUEUE_BYTES;
use crate::record_cache::SLACK;
use crate::room::max_records;
use crate::sync::{Backlog, MAX_SERVED, MAX_SERVED_RANGES};
use crate::wire::MAX_RECORDS;

/// The most rounds per topic that this node starts by itself before the first times out: one per
/// period and one per repair.
const OWN_ROUNDS: usize = 16;

/// The sizes of all containers that peers can grow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Links.
    pub links: usize,
    /// Bytes in send queues.
    pub queued: usize,
    /// Pending dials.
    pub dials: usize,
    /// Bytes queued for pending dials.
    pub dial_bytes: usize,
    /// Running sync rounds.
    pub rounds: usize,
    /// Summaries collected in syncs of maps.
    pub summaries: usize,
    /// Stores and messages that peers lack because their send queues were full.
    pub backlog: usize,
    /// Pending wants of peers.
    pub wants: usize,
    /// Ranges in these wants.
    pub want_ranges: usize,
    /// Cached records.
    pub records: usize,
    /// Messages that were announced and have not arrived.
    pub missing: usize,
    /// Broadcasts that the tree has given up, and that may still arrive.
    pub overdue: usize,
    /// Recent messages that the tree remembers.
    pub recent: usize,
    /// Ids of cached broadcasts.
    pub broadcasts: usize,
    /// Bytes of their bodies.
    pub broadcast_bytes: usize,
    /// Neighbours.
    pub active: usize,
    /// Nodes in the passive view.
    pub passive: usize,
    /// Members.
    pub members: usize,
    /// Logs of the directory and of the registry.
    pub logs: usize,
    /// Their entries.
    pub entries: usize,
    /// Bytes of these entries.
    pub entry_bytes: usize,
}

impl Usage {
    /// The name of the first container that is larger than in `limit`.
    #[must_use]
    pub fn exceeds(&self, limit: &Self) -> Option<&'static str> {
        let pairs = [
            ("links", self.links, limit.links),
            ("queued", self.queued, limit.queued),
            ("dials", self.dials, limit.dials),
            ("dial_bytes", self.dial_bytes, limit.dial_bytes),
            ("rounds", self.rounds, limit.rounds),
            ("summaries", self.summaries, limit.summaries),
            ("backlog", self.backlog, limit.backlog),
            ("wants", self.wants, limit.wants),
            ("want_ranges", self.want_ranges, limit.want_ranges),
            ("records", self.records, limit.records),
            ("missing", self.missing, limit.missing),
            ("overdue", self.overdue, limit.overdue),
            ("recent", self.recent, limit.recent),
            ("broadcasts", self.broadcasts, limit.broadcasts),
            (
                "broadcast_bytes",
                self.broadcast_bytes,
                limit.broadcast_bytes,
            ),
            ("active", self.active, limit.active),
            ("passive", self.passive, limit.passive),
            ("members", self.members, limit.members),
            ("logs", self.logs, limit.logs),
            ("entries", self.entries, limit.entries),
            ("entry_bytes", self.entry_bytes, limit.entry_bytes),
        ];
        pairs
            .into_iter()
            .find(|(_, usage, limit)| usage > limit)
            .map(|(name, ..)| name)
    }
}

impl Node {
    /// The current sizes.
    #[must_use]
    pub fn usage(&self) -> Usage {
        let logs = [self.stores.directory.as_ref(), Some(&self.stores.registry)];
        let logs: Vec<_> = logs.into_iter().flatten().map(|log| log.stats()).collect();
        let tree = self.tree.stats();
        let syncs = self.syncs.sizes();
        Usage {
            links: self.links.peers().count(),
            queued: self.links.queued(),
            dials: self.links.dialled().count(),
            dial_bytes: self.links.waiting(),
            rounds: syncs.rounds,
            summaries: syncs.summaries,
            backlog: syncs.backlog,
            wants: syncs.wants,
            want_ranges: syncs.want_ranges,
            records: self.record_cache.len(),
            missing: tree.pending,
            overdue: self.overdue.len(),
            recent: tree.cached,
            broadcasts: self.stores.cache.len(),
            broadcast_bytes: self.stores.cache.bytes(),
            active: self.overlay.active().count(),
            passive: self.overlay.passive().count(),
            members: self.members.len(),
            logs: logs.iter().map(|stats| stats.origins).sum(),
            entries: logs.iter().map(|stats| stats.entries).sum(),
            entry_bytes: logs.iter().map(|stats| stats.bytes).sum(),
        }
    }

    /// The maximum sizes for a node with `links` links.
    #[must_use]
    pub fn max_usage(&self, links: usize) -> Usage {
        let Config {
            overlay,
            tree,
            members,
            registry,
            cache,
            ..
        } = &self.config;
        let active = overlay
            .active_size
            .unwrap_or(barrel_hyparview::ACTIVE_SIZE)
            .max(overlay.small_cluster_size);
        let lost = overlay
            .lost_peers
            .as_ref()
            .map_or(0, |lost| lost.size + lost.seeds);
        let maps = self.stores.maps.len();
        let topics = self.stores.topics().len() + maps;
        Usage {
            links,
            queued: links * QUEUE_BYTES,
            dials: MAX_DIALS,
            dial_bytes: MAX_DIALS * MAX_WAITING_BYTES,
            rounds: (links + OWN_ROUNDS) * topics,
            summaries: (links + OWN_ROUNDS) * maps * Comparison::MAX_SIZE,
            backlog: Backlog::limit(links, topics),
            wants: links * MAX_SERVED,
            // The want being answered gains up to `MAX_HAVE` ranges.
            want_ranges: links * (MAX_SERVED_RANGES + MAX_HAVE),
            records: active + overlay.passive_size + lost + links + MAX_DIALS + SLACK + MAX_RECORDS,
            missing: links * tree.max_missing_per_neighbor,
            overdue: MAX_OVERDUE,
            recent: tree.max_recent_ids,
            broadcasts: cache.ids,
            broadcast_bytes: cache.bytes,
            active,
            passive: overlay.passive_size,
            members: members.max_members,
            logs: registry.limits.max_origins + max_records(&self.config),
            entries: 2 * registry.limits.max_entries,
            entry_bytes: 2 * registry.limits.max_bytes,
        }
    }
}
