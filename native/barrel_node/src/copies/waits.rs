// SPDX-License-Identifier: Apache-2.0

//! The writer's side: chooses the replicas to ask, and counts their confirmations.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use barrel_members::Members;
use barrel_ormap::delta::MAX_CHUNK;

use super::{Copies, CopiesOutput, MAX_KEY_BYTES};
use crate::event::{CopiesError, Event};
use crate::links::Links;
use crate::queue::Class;
use crate::stores::Stores;
use crate::topic::Topic;
use crate::wire::{CopiesMessage, CopyRequest, MAX_WAITS};
use crate::{NodeId, Now};

/// Replicas that are asked beyond those needed, so that a slow or failed one delays no write.
const SPARE_REPLICAS: usize = 2;

/// The time until a request is repeated. Each repetition doubles it, and the replicas to ask.
const FIRST_REPEAT: Duration = Duration::from_millis(250);
const MAX_DOUBLINGS: u32 = 3;

/// The least interval between two searches for replicas to dial, which read the members' records.
const DIAL_INTERVAL: Duration = Duration::from_millis(100);

/// The most bytes of an encoded request without its key.
const REQUEST_BYTES: usize = 40;

/// The writes that wait for copies, by id.
#[derive(Clone, Debug, Default)]
pub(super) struct Waits {
    all: BTreeMap<u64, Wait>,
    key_bytes: usize,
    /// The waits for which the next commit sends the first request.
    unsent: BTreeSet<u64>,
    /// The `due` time of each other wait.
    timers: BTreeSet<(Duration, u64)>,
    dial_at: Duration,
}

#[derive(Clone, Debug)]
struct Wait {
    map: Topic,
    request: CopyRequest,
    needed: usize,
    /// The replicas that have confirmed, each with its incarnation at that time.
    holders: BTreeMap<NodeId, u64>,
    attempts: u32,
    /// The last attempt had links to fewer replicas than are needed.
    lacks_links: bool,
    due: Duration,
    deadline: Duration,
}

impl Waits {
    fn next_due(&self) -> Option<Duration> {
        self.timers.first().map(|(due, _)| *due)
    }

    fn take_due(&mut self, now: Duration) -> BTreeSet<u64> {
        let mut due = std::mem::take(&mut self.unsent);
        while self.next_due().is_some_and(|at| at <= now) {
            due.extend(self.timers.pop_first().map(|(_, id)| id));
        }
        due
    }

    fn remove(&mut self, id: u64) {
        if let Some(wait) = self.all.remove(&id) {
            self.key_bytes -= wait.request.key.len();
            self.unsent.remove(&id);
            self.timers.remove(&(wait.due, id));
        }
    }
}

impl Wait {
    /// Schedules the next attempt, and returns how many replicas this one asks.
    fn begin_attempt(&mut self, now: Duration, links: usize) -> usize {
        let doublings = self.attempts.min(MAX_DOUBLINGS);
        self.attempts = self.attempts.saturating_add(1);
        self.lacks_links = links < self.needed;
        self.due = self.deadline.min(now + FIRST_REPEAT * (1 << doublings));
        let first = self.needed.saturating_add(SPARE_REPLICAS);
        first.saturating_mul(1 << doublings)
    }
}

impl Copies {
    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        self.waits.next_due()
    }

    pub(crate) fn has_only_unsent(&self) -> bool {
        !self.waits.unsent.is_empty() && self.waits.timers.is_empty()
    }

    /// Makes the waits due that a new link may help.
    pub(crate) fn handle_greeting(&mut self, now: Duration) {
        for (id, wait) in self
            .waits
            .all
            .iter_mut()
            .filter(|(_, wait)| wait.lacks_links)
        {
            self.waits.timers.remove(&(wait.due, *id));
            self.waits.timers.insert((now, *id));
            wait.due = now;
        }
    }

    /// Begins to wait until `others` other replicas have the current entry of a key.
    pub(crate) fn add_wait(
        &mut self,
        stores: &Stores,
        id: u64,
        (map, key): (Topic, &[u8]),
        others: usize,
        deadline: Duration,
    ) {
        let Some(store) = stores.maps.get(&map) else {
            return self.finish_wait(id, Err(CopiesError::NoSuchMap));
        };
        let Some(stamp) = store.stamp(key) else {
            return self.finish_wait(id, Err(CopiesError::NoEntry));
        };
        if others == 0 {
            return self.finish_wait(id, Ok(()));
        }
        let waits = &mut self.waits;
        if waits.all.len() >= MAX_WAITS || waits.key_bytes + key.len() > MAX_KEY_BYTES {
            return self.finish_wait(id, Err(CopiesError::Busy));
        }
        let wait = Wait {
            map,
            request: CopyRequest {
                id,
                key: key.into(),
                stamp,
            },
            needed: others,
            holders: BTreeMap::new(),
            attempts: 0,
            lacks_links: false,
            due: Duration::ZERO,
            deadline,
        };
        waits.key_bytes += key.len();
        waits.all.insert(id, wait);
        waits.unsent.insert(id);
    }

    /// Sends the requests that are new or due again, and ends the waits whose time is over.
    pub(crate) fn send_requests(&mut self, now: Now, stores: &Stores, links: &Links) {
        let mut by_map: BTreeMap<Topic, Vec<u64>> = BTreeMap::new();
        for id in self.waits.take_due(now.mono) {
            match self.waits.all.get(&id) {
                Some(wait) if now.mono < wait.deadline => {
                    by_map.entry(wait.map).or_default().push(id)
                }
                _ => self.finish_wait(id, Err(CopiesError::Timeout)),
            }
        }
        for (map, ids) in by_map {
            self.request_from_replicas(now, map, &ids, &linked_replicas(stores, links, map));
        }
    }

    fn request_from_replicas(&mut self, now: Now, map: Topic, ids: &[u64], linked: &[NodeId]) {
        let mut requests: BTreeMap<NodeId, Vec<CopyRequest>> = BTreeMap::new();
        let mut wanted_links = 0;
        let waits = &mut self.waits;
        for id in ids {
            let Some(wait) = waits.all.get_mut(id) else {
                continue;
            };
            let count = wait.begin_attempt(now.mono, linked.len());
            waits.timers.insert((wait.due, *id));
            if wait.lacks_links || wait.attempts > 1 {
                wanted_links = wanted_links.max(count);
            }
            for peer in linked.iter().take(count) {
                if !wait.holders.contains_key(peer) {
                    requests
                        .entry(*peer)
                        .or_default()
                        .push(wait.request.clone());
                }
            }
        }
        for (peer, requests) in requests {
            for batch in batch_requests(requests) {
                // As payload, a request does not overtake its write.
                let msg = CopiesMessage::Requests(map, batch);
                self.outputs
                    .push(CopiesOutput::Send(peer, Class::Payload, msg));
            }
        }
        if wanted_links > linked.len() && self.waits.dial_at <= now.mono {
            self.waits.dial_at = now.mono + DIAL_INTERVAL;
            let count = wanted_links - linked.len();
            self.outputs.push(CopiesOutput::Dial { map, count });
        }
    }

    pub(crate) fn handle_confirmations(
        &mut self,
        stores: &Stores,
        members: &Members<NodeId>,
        peer: NodeId,
        ids: &[u64],
    ) {
        for id in ids {
            let Some(wait) = self.waits.all.get_mut(id) else {
                continue;
            };
            let incarnation = |holder: NodeId| {
                let record = members.record_summary(holder)?;
                let is_replica = stores.replicas.contains(wait.map, holder);
                is_replica.then_some(record.incarnation)
            };
            wait.holders
                .extend(incarnation(peer).map(|current| (peer, current)));
            // A replica may have died, restarted or closed the map since it confirmed.
            wait.holders
                .retain(|holder, then| incarnation(*holder) == Some(*then));
            if wait.holders.len() >= wait.needed {
                self.finish_wait(*id, Ok(()));
            }
        }
    }

    pub(super) fn cancel_waits(&mut self, map: Topic) {
        let waits = self.waits.all.values().filter(|wait| wait.map == map);
        for id in waits.map(|wait| wait.request.id).collect::<Vec<_>>() {
            self.finish_wait(id, Err(CopiesError::NoSuchMap));
        }
    }

    fn finish_wait(&mut self, id: u64, result: Result<(), CopiesError>) {
        self.waits.remove(id);
        self.outputs
            .push(CopiesOutput::Event(Event::Copied { id, result }));
    }
}

/// Splits requests into messages of at most [`MAX_CHUNK`] bytes.
fn batch_requests(requests: Vec<CopyRequest>) -> Vec<Vec<CopyRequest>> {
    let mut batches: Vec<Vec<CopyRequest>> = Vec::new();
    let mut bytes = 0;
    for request in requests {
        let size = REQUEST_BYTES + request.key.len();
        bytes += size;
        match batches.last_mut() {
            Some(last) if bytes <= MAX_CHUNK => last.push(request),
            _ => {
                batches.push(vec![request]);
                bytes = size;
            }
        }
    }
    batches
}

/// The replicas that can be asked now. Neighbours are first, so that other links become idle.
fn linked_replicas(stores: &Stores, links: &Links, map: Topic) -> Vec<NodeId> {
    let ranked = stores.replicas.of(map).filter_map(|peer| {
        let up = links.up(peer)?;
        let rtt = up.rtt.unwrap_or(Duration::MAX);
        up.greeted.then_some((!up.neighbor, rtt, peer))
    });
    let ranked: BTreeSet<_> = ranked.collect();
    ranked.into_iter().map(|(.., peer)| peer).collect()
}
