// SPDX-License-Identifier: Apache-2.0

//! The replica's side: confirms a request when its entry has arrived and is durable.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use barrel_ormap::LwwMap;

use super::{Copies, CopiesOutput, MAX_KEY_BYTES, NO_STAMP};
use crate::links::Links;
use crate::queue::Class;
use crate::stores::Stores;
use crate::topic::Topic;
use crate::wire::{CopiesMessage, CopyRequest, MAX_WAITS};
use crate::{Link, NodeId, Now};

/// The interval between checks of all missing entries. In between only the oldest is checked,
/// because the writes of one node mostly arrive in order.
const SCAN_INTERVAL: Duration = Duration::from_millis(100);

/// An entry that no broadcast has brought in this time is fetched by a sync with the writer.
const SYNC_AFTER: Duration = Duration::from_millis(500);

/// The least interval between these syncs. They cannot help while the map is full.
const SYNC_INTERVAL: Duration = Duration::from_secs(2);

/// How long a request waits for its entry. A writer that still waits repeats it.
const KEEP_FOR: Duration = Duration::from_secs(10);

/// The unconfirmed requests. Their ids are valid on one link only, because a writer that restarts
/// uses them again.
#[derive(Clone, Debug, Default)]
pub(super) struct Requests(BTreeMap<(Link, Topic), Pending>);

#[derive(Clone, Debug, Default)]
struct Pending {
    /// The requests whose entry has not arrived, by id, each with its time of arrival.
    missing: BTreeMap<u64, (Duration, CopyRequest)>,
    key_bytes: usize,
    /// The others, oldest first: the token of a batch that must be durable, and the id.
    applied: VecDeque<(u64, u64)>,
    scan_at: Duration,
    sync_at: Duration,
}

impl Requests {
    pub(super) fn drop_map(&mut self, map: Topic) {
        self.0.retain(|(_, of), _| *of != map);
    }
}

impl Pending {
    fn len(&self) -> usize {
        self.missing.len() + self.applied.len()
    }

    fn add(&mut self, now: Duration, request: CopyRequest) {
        let fits = self.len() < MAX_WAITS && self.key_bytes + request.key.len() <= MAX_KEY_BYTES;
        if fits && !self.missing.contains_key(&request.id) {
            self.key_bytes += request.key.len();
            self.missing.insert(request.id, (now, request));
        }
    }

    /// Moves the requests whose entry has arrived to `applied`, and drops the expired ones.
    fn check_missing(&mut self, now: Duration, store: &LwwMap, token: u64) {
        let checks_all = self.scan_at <= now;
        if checks_all {
            self.scan_at = now + SCAN_INTERVAL;
        }
        let mut ended = Vec::new();
        for (id, (since, request)) in &self.missing {
            let has_arrived = store.stamp(&request.key).unwrap_or(NO_STAMP) >= request.stamp;
            if has_arrived {
                self.applied.push_back((token, *id));
            }
            if has_arrived || *since + KEEP_FOR <= now {
                self.key_bytes -= request.key.len();
                ended.push(*id);
            } else if !checks_all {
                break;
            }
        }
        for id in ended {
            self.missing.remove(&id);
        }
    }

    fn take_durable(&mut self, is_durable: impl Fn(u64) -> bool) -> Vec<u64> {
        let count = self
            .applied
            .partition_point(|(token, _)| is_durable(*token));
        self.applied.drain(..count).map(|(_, id)| id).collect()
    }

    /// Returns whether a sync is due, and schedules the one after it.
    fn take_sync(&mut self, now: Duration) -> bool {
        let oldest = self.missing.values().next();
        let is_due =
            self.sync_at <= now && oldest.is_some_and(|(since, _)| *since + SYNC_AFTER <= now);
        if is_due {
            self.sync_at = now + SYNC_INTERVAL;
        }
        is_due
    }
}

impl Copies {
    pub(crate) fn handle_requests(
        &mut self,
        now: Now,
        stores: &Stores,
        links: &Links,
        peer: NodeId,
        map: Topic,
        requests: Vec<CopyRequest>,
    ) {
        if let [flush] = &requests[..]
            && flush.stamp == NO_STAMP
            && stores.unread.contains_key(&map)
        {
            // This node has run without its file since its start, as read-only containers do.
            let msg = CopiesMessage::Confirmations(vec![flush.id]);
            return self
                .outputs
                .push(CopiesOutput::Send(peer, Class::Repair, msg));
        }
        if let Some(up) = links.up(peer)
            && stores.maps.contains_key(&map)
        {
            let pending = self.requests.0.entry((up.link, map)).or_default();
            for request in requests {
                pending.add(now.mono, request);
            }
        }
    }

    /// Confirms the requests whose entries are durable. `last_token` is that of the last batch for
    /// the disk.
    pub(crate) fn confirm_durable(
        &mut self,
        now: Now,
        stores: &Stores,
        links: &Links,
        last_token: u64,
        is_durable: impl Fn(Topic, u64) -> bool,
    ) {
        self.requests.0.retain(|(link, map), pending| {
            let (Some(peer), Some(store)) = (links.peer(*link), stores.maps.get(map)) else {
                return false;
            };
            pending.check_missing(now.mono, store, last_token);
            let ids = pending.take_durable(|token| is_durable(*map, token));
            if !ids.is_empty() {
                let msg = CopiesMessage::Confirmations(ids);
                self.outputs
                    .push(CopiesOutput::Send(peer, Class::Repair, msg));
            }
            if pending.take_sync(now.mono) {
                self.outputs.push(CopiesOutput::Sync(peer, *map));
            }
            pending.len() > 0
        });
    }
}

#[cfg(test)]
mod tests {
    use barrel_ormap::{Hlc, map};

    use super::*;

    #[test]
    fn requests_for_entries_that_never_arrive_are_bounded_and_expire() {
        let store = LwwMap::new(NodeId::default(), 1, map::Config::default());
        for (key_len, kept) in [(1, MAX_WAITS), (1024, MAX_KEY_BYTES / 1024)] {
            let mut pending = Pending::default();
            for id in 0..20_000 {
                let (key, stamp) = (vec![0; key_len].into(), (Hlc::new(1, 0), NodeId::default()));
                pending.add(Duration::ZERO, CopyRequest { id, key, stamp });
            }
            assert_eq!(pending.len(), kept);
            pending.check_missing(KEEP_FOR, &store, 0);
            assert_eq!((pending.len(), pending.key_bytes), (0, 0));
        }
    }
}
