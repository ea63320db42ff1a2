// SPDX-License-Identifier: Apache-2.0

//! The writer's side: chooses the replicas to ask, and counts their confirmations.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use barrel_ormap::delta::MAX_CHUNK;
use rand::seq::SliceRandom;

use super::{CopiesMessage, CopyRequest, MAX_KEY_BYTES, MAX_WAITS};
use crate::event::Event;
use crate::links::MAX_DIALS;
use crate::node::Node;
use crate::queue::Class;
use crate::topic::Topic;
use crate::wire::VERSION_3;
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

/// Why a write was not confirmed. The write itself stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopiesError {
    /// Too few replicas have confirmed it in time.
    Timeout,
    /// Too many writes are waiting.
    Busy,
    /// The map is not open.
    NoSuchMap,
    /// The key's removal has been collected.
    NoEntry,
}

/// The writes that wait for copies, by id.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waits {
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
    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        self.timers.first().map(|(due, _)| *due)
    }

    /// Makes the waits due that a new link may help.
    pub(crate) fn on_greeting(&mut self, now: Duration) {
        for (id, wait) in self.all.iter_mut().filter(|(_, wait)| wait.lacks_links) {
            self.timers.remove(&(wait.due, *id));
            self.timers.insert((now, *id));
            wait.due = now;
        }
    }

    fn take_due(&mut self, now: Duration) -> BTreeSet<u64> {
        let mut due = std::mem::take(&mut self.unsent);
        while self.poll_timeout().is_some_and(|at| at <= now) {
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

impl Node {
    /// Waits until `others` other replicas have the current entry of a key, or a later one.
    /// [`Event::Copied`] reports the result under `id`, which must be higher than all earlier ones.
    /// The requests leave with the next [`Node::commit`].
    pub fn await_copies(
        &mut self,
        now: Now,
        id: u64,
        (map, key): (Topic, &[u8]),
        others: usize,
        timeout: Duration,
    ) {
        let Some(store) = self.map(map) else {
            return self.finish_wait(id, Err(CopiesError::NoSuchMap));
        };
        let Some(stamp) = store.stamp(key) else {
            return self.finish_wait(id, Err(CopiesError::NoEntry));
        };
        if others == 0 {
            return self.finish_wait(id, Ok(()));
        }
        let waits = &mut self.copies.waits;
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
            due: now.mono,
            deadline: now.mono.saturating_add(timeout),
        };
        waits.key_bytes += key.len();
        waits.all.insert(id, wait);
        waits.unsent.insert(id);
    }

    /// Sends the requests that are new or due again, and ends the waits whose time is over.
    pub(crate) fn request_copies(&mut self, now: Now) {
        let mut by_map: BTreeMap<Topic, Vec<u64>> = BTreeMap::new();
        for id in self.copies.waits.take_due(now.mono) {
            match self.copies.waits.all.get(&id) {
                Some(wait) if now.mono < wait.deadline => {
                    by_map.entry(wait.map).or_default().push(id)
                }
                _ => self.finish_wait(id, Err(CopiesError::Timeout)),
            }
        }
        for (map, ids) in by_map {
            self.request_from_replicas(now, map, &ids);
        }
    }

    fn request_from_replicas(&mut self, now: Now, map: Topic, ids: &[u64]) {
        let linked = self.linked_replicas(map);
        let mut requests: BTreeMap<NodeId, Vec<CopyRequest>> = BTreeMap::new();
        let mut wanted_links = 0;
        let waits = &mut self.copies.waits;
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
                self.send_copies_message(now, peer, Class::Payload, msg);
            }
        }
        if wanted_links > linked.len() && self.copies.waits.dial_at <= now.mono {
            self.copies.waits.dial_at = now.mono + DIAL_INTERVAL;
            self.dial_replicas(now, map, wanted_links - linked.len());
        }
    }

    /// The replicas that can be asked now. Neighbours are first, so that other links become idle.
    fn linked_replicas(&self, map: Topic) -> Vec<NodeId> {
        let ranked = self.replicas(map).filter_map(|peer| {
            let up = self.links.up(peer)?;
            let rtt = up.rtt.unwrap_or(Duration::MAX);
            (up.version >= VERSION_3).then_some((!up.neighbor, rtt, peer))
        });
        let ranked: BTreeSet<_> = ranked.collect();
        ranked.into_iter().map(|(.., peer)| peer).collect()
    }

    /// Dials random replicas that can confirm. Half of the dials stay free for the membership.
    fn dial_replicas(&mut self, now: Now, map: Topic, count: usize) {
        let is_unlinked = |peer: &NodeId| !self.links.is_up(*peer) && !self.links.is_dialled(*peer);
        let mut peers: Vec<NodeId> = self.replicas(map).filter(is_unlinked).collect();
        peers.shuffle(&mut self.rng);
        let can_confirm = |peer: &NodeId| {
            self.member(*peer)
                .is_some_and(|(claims, _)| claims.versions.1 >= VERSION_3)
        };
        let room = (MAX_DIALS / 2).saturating_sub(self.links.dialled().count());
        let chosen = peers.into_iter().filter(can_confirm).take(count.min(room));
        for peer in chosen.collect::<Vec<_>>() {
            self.probe(now, peer);
        }
        self.pump(now);
    }

    pub(super) fn on_confirmations(&mut self, peer: NodeId, ids: &[u64]) {
        for id in ids {
            let Some(wait) = self.copies.waits.all.get_mut(id) else {
                continue;
            };
            let incarnation = |holder: NodeId| {
                let record = self.members.record_summary(holder)?;
                let is_replica = self.stores.replicas.contains(wait.map, holder);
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
        let waits = self
            .copies
            .waits
            .all
            .values()
            .filter(|wait| wait.map == map);
        for id in waits.map(|wait| wait.request.id).collect::<Vec<_>>() {
            self.finish_wait(id, Err(CopiesError::NoSuchMap));
        }
    }

    fn finish_wait(&mut self, id: u64, result: Result<(), CopiesError>) {
        self.copies.waits.remove(id);
        self.emit(Event::Copied { id, result });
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
