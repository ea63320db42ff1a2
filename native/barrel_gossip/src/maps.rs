//! Handles map requests, and keeps persistent maps in step with the disk.
//!
//! The events for a write are emitted immediately. A write to a persistent map is acknowledged
//! when it is durable, all other writes when they are applied.
//!
//! Received changes wait for a shared commit. A local write, the confirmation of a copy and a goal
//! that has fetched entries all end that wait, and are answered after the commit.
//!
//! If the store file cannot be read, a map opens empty and is *unread*. When the file becomes
//! readable, and whenever it may have lost data, the map is merged with the rows on disk and the
//! missing rows are written.

mod incoming;
mod stored;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use barrel_node::{
    Event, Goal, MapConfig, MapLoader, Node, NodeId, Now, Progress, Saved, Table, Topic, Write,
    WriteError,
};
use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

pub(crate) use self::incoming::Page;
use self::incoming::{Incoming, page_sink};
use super::driver::{DiskOrCause, Driver, Input};
use super::{Answer, Notification, Shared, WriteFailure};
use crate::persist::{DiskError, Rows, clock_row, incarnation_row, is_incarnation_row, peers_row};

/// Interval at which changes to the saved peers are written. It can be long, because the list
/// only matters after a long absence.
const PEERS_PERIOD: Duration = Duration::from_secs(30);

/// Entries per [`MapRequest::ReadPage`]. They take about 1 ms on the node thread.
const PAGE_SIZE: usize = 1000;

/// A page also ends with the entry that reaches this size, because one NIF call copies it.
const PAGE_BYTES: usize = 128 << 10;

/// A request that concerns a map.
pub(super) enum MapRequest {
    Open {
        id: u64,
        map: Topic,
        config: MapConfig,
    },
    Close {
        id: u64,
        map: Topic,
    },
    Write {
        id: u64,
        map: Topic,
        write: WriteMap,
    },
    Pursue {
        id: u64,
        map: Topic,
        ticket: u64,
        goal: Goal,
    },
    LoadStored {
        id: u64,
        skipped: Vec<Topic>,
    },
    ReadPage {
        id: u64,
        map: Topic,
        after: Box<[u8]>,
    },
    Sort {
        id: u64,
        map: Topic,
        keys: Vec<Box<[u8]>>,
    },
}

/// A write into a map.
pub(super) type WriteMap = Box<dyn FnOnce(&mut Node, Now) -> Result<(), WriteError> + Send>;

/// A map that is about to be opened.
pub(super) struct Opening {
    id: u64,
    map: Topic,
    config: MapConfig,
}

/// The state of the disk's copy of an open map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DiskCopy {
    /// The copy is up to date, except for queued writes.
    Current,
    /// The disk thread is reading the copy.
    Reading,
    /// The content of the copy is unknown and must be read again.
    Unknown,
}

/// Tracks the writes handed to the disk thread and the requests that wait for them.
pub(super) struct Persistence {
    disk: DiskOrCause,
    /// Why the disk cannot be used.
    failure: Option<Arc<str>>,
    /// The open persistent maps.
    persistent: BTreeMap<Topic, DiskCopy>,
    /// Maps that are being loaded before they open, with the id of the latest open request.
    loading: BTreeMap<Topic, u64>,
    stored: stored::Load,
    incoming: Incoming,
    /// Sequence numbers of disk jobs: the last one submitted, the last one that is durable, and
    /// the last one reported as written or failed.
    submitted: u64,
    durable: u64,
    reported: u64,
    /// The last job that brings a copy up to date after it was read again.
    merged: u64,
    /// (sequence number, token of the gossip node) for each pending batch, oldest first.
    tokens: VecDeque<(u64, u64)>,
    /// (sequence number, map, request id) of requests that wait for the disk, oldest first.
    /// Bounded by the number of callers, because each caller waits for its reply.
    waiting: VecDeque<(u64, Topic, u64)>,
    /// (sequence number, reply) of goals and openings that wait for the disk, whatever its result.
    /// Bounded like `waiting`.
    goals: VecDeque<(u64, Notification)>,
    /// Writes that wait until their map has been read from disk.
    awaiting_read: Vec<(Topic, u64)>,
    /// The peer list that was written last, and the ids of the records written with it.
    peers: Vec<NodeId>,
    records: BTreeSet<NodeId>,
    /// The bytes of those records. A peer that restarts may keep its id and change its address.
    record_bytes: Vec<Bytes>,
    peers_checked_at: Instant,
}

impl Persistence {
    pub(super) fn new(disk: DiskOrCause, incarnation: u64) -> Self {
        let failure = match &disk {
            Ok(disk) => disk.state().err().map(|error| error.to_string().into()),
            Err(cause) => Some(Arc::clone(cause)),
        };
        let mut persistence = Self {
            disk,
            failure,
            persistent: BTreeMap::new(),
            loading: BTreeMap::new(),
            stored: stored::Load::default(),
            incoming: Incoming::default(),
            submitted: 0,
            durable: 0,
            reported: 0,
            merged: 0,
            tokens: VecDeque::new(),
            waiting: VecDeque::new(),
            goals: VecDeque::new(),
            awaiting_read: Vec::new(),
            peers: Vec::new(),
            records: BTreeSet::new(),
            record_bytes: Vec::new(),
            peers_checked_at: Instant::now(),
        };
        // The incarnation must be on disk before any entry that is written in it.
        persistence.write(vec![incarnation_row(incarnation)]);
        persistence
    }

    /// Submits a batch to the disk. Returns the token if there is nothing to wait for.
    pub(super) fn persist(&mut self, token: u64, mut batch: Vec<Write>) -> Option<u64> {
        // Maps in any other state are written in full after they have been read.
        batch.retain(|write| match write.table {
            Table::Map(map) => self.persistent.get(&map) == Some(&DiskCopy::Current),
            Table::Node | Table::Peers => true,
        });
        let Some(disk) = self.disk.as_ref().ok().filter(|_| !batch.is_empty()) else {
            return Some(token);
        };
        let has_incarnation = batch.iter().any(is_incarnation_row);
        self.submitted = disk.write_later(batch);
        if has_incarnation {
            self.commit();
        }
        self.tokens.push_back((self.submitted, token));
        None
    }

    /// Has the disk write all submitted batches now.
    pub(super) fn commit(&self) {
        if let Ok(disk) = &self.disk {
            disk.commit(self.submitted);
        }
    }

    /// Has the disk write the batches up to `token` now.
    fn commit_through(&self, token: u64) {
        let count = self.tokens.partition_point(|(_, other)| *other <= token);
        if let Ok(disk) = &self.disk
            && let Some((number, _)) = self.tokens.range(..count).next_back()
        {
            disk.commit(*number);
        }
    }

    /// Whether the disk has a map as it was at the batch `token`, or the map is not persistent.
    fn is_durable(&self, map: Topic, token: u64) -> bool {
        self.persistent.get(&map).is_none_or(|copy| {
            // After a failed job, `tokens` no longer lists every batch that is missing.
            *copy == DiskCopy::Current
                && self.durable >= self.reported.max(self.merged)
                && self.tokens.front().is_none_or(|(_, first)| token < *first)
        })
    }

    pub(super) fn is_full(&self) -> bool {
        self.disk.as_ref().is_ok_and(|disk| disk.is_full())
    }

    /// Returns `true` once per [`PEERS_PERIOD`].
    pub(super) fn peers_due(&mut self, now: Instant) -> bool {
        let due = self.disk.is_ok() && now.duration_since(self.peers_checked_at) >= PEERS_PERIOD;
        if due {
            self.peers_checked_at = now;
        }
        due
    }

    /// Writes the peers to contact after a restart, if they have changed.
    pub(super) fn save_peers(&mut self, saved: &Saved) {
        let lost = saved.peers.lost.iter().map(|(peer, _)| *peer);
        let peers: Vec<NodeId> = lost.chain(saved.peers.seeds.iter().copied()).collect();
        let records = saved.records.iter().map(|record| record.bytes().clone());
        let records: Vec<Bytes> = records.collect();
        if self.disk.is_ok() && (peers != self.peers || records != self.record_bytes) {
            (self.peers, self.record_bytes) = (peers, records);
            let batch = peers_row(saved, &mut self.records);
            self.write(batch);
        }
    }

    /// Writes the peers and the clock at an orderly shutdown.
    pub(super) fn save_at_shutdown(&mut self, saved: &Saved) {
        self.save_peers(saved);
        self.write(vec![clock_row(saved)]);
    }

    fn write(&mut self, batch: Vec<Write>) {
        if let Ok(disk) = &self.disk {
            self.submitted = disk.write(batch);
        }
    }
}

impl Driver {
    pub(super) fn on_map_request(
        &mut self,
        shared: &Arc<Shared>,
        request: MapRequest,
        permit: OwnedSemaphorePermit,
    ) {
        match request {
            MapRequest::Open { id, map, config } => {
                self.open_map(shared, Opening { id, map, config }, permit);
            }
            MapRequest::LoadStored { id, skipped } => self.load_stored(shared, id, skipped),
            MapRequest::Close { id, map } => self.close_map(id, map),
            MapRequest::Write { id, map, write } => self.write_map(id, map, write),
            MapRequest::Pursue {
                id,
                map,
                ticket,
                goal,
            } => self.pursue_goal(id, map, ticket, &goal),
            MapRequest::ReadPage { id, map, after } => self.read_map_page(id, map, &after),
            MapRequest::Sort { id, map, keys } => self.sort_keys(id, map, &keys),
        }
    }

    fn open_map(&mut self, shared: &Arc<Shared>, opening: Opening, permit: OwnedSemaphorePermit) {
        let map = opening.map;
        if self.is_provisional(map) {
            return self.open_provisional(opening);
        }
        if self.node.map(map).is_some() {
            self.reply(opening.id, Ok(()));
            if self.node.is_map_ready(map) {
                self.events.push(Notification::Event {
                    event: Event::MapReady(map),
                    name: None,
                    error: None,
                });
            }
            return;
        }
        if !opening.config.persist {
            return self.open(opening, None);
        }
        match &self.persistence.disk {
            Ok(disk) => {
                self.persistence.loading.insert(map, opening.id);
                let inputs = shared.inputs.clone();
                let sink = page_sink(shared, opening.config.clone());
                let loaded = move |result| {
                    // Sending fails only if the node has stopped.
                    let _ = inputs.send(Input::Loaded(opening, result, permit));
                };
                disk.load(map, sink, Box::new(loaded));
            }
            // There is no disk until the node restarts. The map opens anyway, and the caller
            // decides whether it is useful without persistence.
            Err(cause) => {
                let refused = WriteFailure::Disk(Arc::clone(cause));
                let id = opening.id;
                self.open_unread(opening);
                self.reply(id, Err(refused));
            }
        }
    }

    pub(super) fn on_loaded(&mut self, opening: Opening, result: Result<(), DiskError>) {
        let mut incoming = std::mem::take(&mut self.persistence.incoming);
        let loader = incoming.loaders.remove(&opening.map);
        match result {
            // The map was closed or opened again in the meantime.
            _ if self.persistence.loading.get(&opening.map) != Some(&opening.id) => {
                self.reply(opening.id, Err(WriteError::NoSuchMap.into()));
            }
            _ if self.is_provisional(opening.map) => self.open_provisional(opening),
            Ok(()) => self.open(opening, loader),
            Err(_) => {
                let id = opening.id;
                self.open_unread(opening);
                self.reply(id, Ok(()));
            }
        }
    }

    /// A map without rows has no loader.
    fn open(&mut self, opening: Opening, loader: Option<MapLoader>) {
        let (map, now) = (opening.map, self.now());
        self.persistence.loading.remove(&map);
        if opening.config.persist {
            self.persistence.persistent.insert(map, DiskCopy::Current);
        }
        match loader.map(|loader| self.node.open_loaded_map(now, map, loader)) {
            Some(Ok(())) => {}
            Some(Err(_)) => return self.open_instead_of_invalid(opening),
            None => self.node.open_empty_map(now, map, opening.config),
        }
        self.process_outputs();
        self.reply(opening.id, Ok(()));
    }

    /// Replies when the copy of the file is there, by which the caller knows that entries are missing.
    fn open_instead_of_invalid(&mut self, opening: Opening) {
        let Opening { id, map, config } = opening;
        let persistence = &mut self.persistence;
        if let Ok(disk) = &persistence.disk {
            persistence.submitted = disk.set_aside(map);
        }
        let reply = Notification::Written { id, result: Ok(()) };
        persistence.goals.push_back((persistence.submitted, reply));
        self.node.open_empty_map(self.now(), map, config);
        self.process_outputs();
    }

    /// Opens a map without its persisted entries.
    fn open_unread(&mut self, opening: Opening) {
        let (map, now) = (opening.map, self.now());
        self.persistence.loading.remove(&map);
        self.persistence.persistent.insert(map, DiskCopy::Unknown);
        self.node.open_unread_map(now, map, opening.config);
        self.notify_unread(map);
        self.process_outputs();
    }

    /// Reports that the persisted entries of a map cannot be read, and why.
    fn notify_unread(&mut self, map: Topic) {
        let cause = self.persistence.failure.clone().unwrap_or_default();
        self.events.push(Notification::MapUnread { map, cause });
    }

    /// The file may differ from what was written. Reads all persistent maps again and merges
    /// them with the maps in memory.
    pub(super) fn on_disk_unknown(&mut self, shared: &Arc<Shared>) {
        for copy in self.persistence.persistent.values_mut() {
            *copy = DiskCopy::Unknown;
        }
        let waiting = std::mem::take(&mut self.persistence.waiting);
        let is_write =
            |(_, map, _): &(u64, Topic, u64)| self.persistence.persistent.contains_key(map);
        let (writes, closings): (Vec<_>, Vec<_>) = waiting.into_iter().partition(is_write);
        self.persistence.waiting = closings.into();
        let writes = writes.into_iter().map(|(_, map, id)| (map, id));
        self.persistence.awaiting_read.extend(writes);
        self.read_maps(shared);
    }

    /// Starts reading each map whose copy on disk is unknown.
    fn read_maps(&mut self, shared: &Arc<Shared>) {
        let Ok(disk) = &self.persistence.disk else {
            return;
        };
        for (map, copy) in &mut self.persistence.persistent {
            if *copy == DiskCopy::Unknown {
                *copy = DiskCopy::Reading;
                let (map, inputs) = (*map, shared.inputs.clone());
                let sink = page_sink(shared, MapConfig::provisional());
                let read = move |result| {
                    // Sending fails only if the node has stopped.
                    let _ = inputs.send(Input::Read(map, result));
                };
                disk.load(map, sink, Box::new(read));
            }
        }
    }

    /// Handles the rows that were read for an open map.
    pub(super) fn on_read(&mut self, map: Topic, result: Result<(), DiskError>) {
        let mut incoming = std::mem::take(&mut self.persistence.incoming);
        if self.persistence.persistent.get(&map) != Some(&DiskCopy::Reading) {
            return; // closed or reopened in the meantime
        }
        match result {
            Ok(()) => self.merge_rows(map, incoming.rows.remove(&map).unwrap_or_default()),
            Err(error) => {
                self.persistence.persistent.insert(map, DiskCopy::Unknown);
                self.reply_awaiting_read(map, &Err(WriteFailure::Disk(error.to_string().into())));
            }
        }
    }

    fn merge_rows(&mut self, map: Topic, rows: Rows) {
        // Execute pending outputs first. The batch below includes their changes.
        self.process_outputs();
        let (now, unread) = (self.now(), self.node.is_map_unread(map));
        let joined = self.node.merge_map(now, map, rows);
        let batch = joined.or_else(|corrupt| {
            if let Ok(disk) = &self.persistence.disk {
                disk.set_aside(map);
            }
            self.node
                .merge_map(now, map, Rows::new())
                .map_err(|_| corrupt)
        });
        self.persistence.persistent.insert(map, DiskCopy::Current);
        // `batch` is never an error, because a join without rows cannot fail.
        self.persistence.write(batch.unwrap_or_default());
        self.persistence.merged = self.persistence.submitted;
        self.process_outputs();
        if unread {
            self.events.push(Notification::MapRead(map));
        }
        let (due, awaiting_read) = std::mem::take(&mut self.persistence.awaiting_read)
            .into_iter()
            .partition(|(of, _)| *of == map);
        self.persistence.awaiting_read = awaiting_read;
        let due: Vec<(Topic, u64)> = due;
        for (map, id) in due {
            self.reply_when_durable(map, id);
        }
    }

    fn reply_awaiting_read(&mut self, map: Topic, result: &Result<(), WriteFailure>) {
        let awaiting_read = std::mem::take(&mut self.persistence.awaiting_read);
        for (of, id) in awaiting_read {
            if of == map {
                self.reply(id, result.clone());
            } else {
                self.persistence.awaiting_read.push((of, id));
            }
        }
    }

    /// Handles a change of the disk's state, including a change of the error.
    pub(super) fn on_disk_state(&mut self, shared: &Arc<Shared>, state: Result<(), DiskError>) {
        self.persistence.failure = state.as_ref().err().map(|error| error.to_string().into());
        if state.is_ok() {
            self.read_maps(shared);
        } else {
            let maps: Vec<Topic> = self.persistence.persistent.keys().copied().collect();
            let unread = maps.into_iter().filter(|map| self.node.is_map_unread(*map));
            for map in unread.collect::<Vec<_>>() {
                self.notify_unread(map);
            }
        }
        self.events.push(Notification::Disk(state));
    }

    pub(super) fn give_up_damaged(&mut self) {
        let entries = self.node.give_up_damaged(self.now());
        if entries > 0 {
            tracing::warn!(
                entries,
                cause = "the damaged file that was kept aside has been removed",
                remedy = "none; a node that has these entries can still send them",
                "damaged entries of maps are given up, and their keys count as missing"
            );
        }
    }

    fn close_map(&mut self, id: u64, map: Topic) {
        let now = self.now();
        self.node.close_map(now, map);
        self.process_outputs();
        self.persistence.persistent.remove(&map);
        self.persistence.loading.remove(&map);
        self.persistence.stored.skip(map);
        self.reply_awaiting_read(map, &Err(WriteError::NoSuchMap.into()));
        match &self.persistence.disk {
            Ok(disk) => {
                self.persistence.submitted = disk.forget(map);
                self.persistence
                    .waiting
                    .push_back((self.persistence.submitted, map, id));
            }
            Err(_) => self.reply(id, Ok(())),
        }
    }

    fn write_map(&mut self, id: u64, map: Topic, write: WriteMap) {
        let persists = self.persistence.persistent.contains_key(&map);
        if persists && self.persistence.is_full() {
            return self.reply(id, Err(WriteFailure::Busy));
        }
        let now = self.now();
        let written = write(&mut self.node, now);
        self.process_outputs();
        match written {
            Ok(()) if persists => self.reply_when_durable(map, id),
            written => self.reply(id, written.map_err(WriteFailure::from)),
        }
    }

    /// Replies when all jobs submitted so far are durable: any of them may hold the write.
    fn reply_when_durable(&mut self, map: Topic, id: u64) {
        let persistence = &mut self.persistence;
        match persistence.persistent.get(&map) {
            Some(DiskCopy::Reading) => return persistence.awaiting_read.push((map, id)),
            Some(DiskCopy::Current) if persistence.durable >= persistence.submitted => {
                return self.reply(id, Ok(()));
            }
            Some(DiskCopy::Current) if persistence.reported < persistence.submitted => {
                persistence.commit();
                return persistence
                    .waiting
                    .push_back((persistence.submitted, map, id));
            }
            _ => {}
        }
        let cause = persistence.failure.clone().unwrap_or_default();
        self.reply(id, Err(WriteFailure::Disk(cause)));
    }

    /// A quorum, a handover and a start rely on what their goal has fetched, so it is committed first.
    /// If the disk fails, the goal is still reached: the node then works from memory, and reports that.
    fn pursue_goal(&mut self, id: u64, map: Topic, ticket: u64, goal: &Goal) {
        let progress = self.node.pursue_goal(self.now(), map, ticket, goal);
        self.process_outputs();
        let persistence = &mut self.persistence;
        let is_final = matches!(progress, Progress::Reached | Progress::Refused(_));
        let has_fetched = is_final && !matches!(goal, Goal::Copy(_));
        let is_unwritten = persistence.persistent.contains_key(&map)
            && persistence.failure.is_none()
            && persistence.reported < persistence.submitted;
        let answer = Answer::Progress(progress);
        let reply = Notification::Answered { id, answer };
        if has_fetched && is_unwritten {
            persistence.commit();
            persistence.goals.push_back((persistence.submitted, reply));
        } else {
            self.events.push(reply);
        }
    }

    /// Confirms the writes of other nodes that have become durable. No output may be pending.
    pub(super) fn confirm_copies(&mut self) {
        let now = self.now();
        let is_durable = |map, token| {
            let is_durable = self.persistence.is_durable(map, token);
            if !is_durable {
                self.persistence.commit_through(token);
            }
            is_durable
        };
        self.node.confirm_copies(now, is_durable);
        self.process_outputs();
    }

    fn read_map_page(&mut self, id: u64, map: Topic, after: &[u8]) {
        let Some(kept) = self.node.map(map) else {
            return self.reply(id, Err(WriteError::NoSuchMap.into()));
        };
        let mut entries = kept.iter_after(after);
        let mut pairs = Vec::new();
        let mut bytes = 0;
        while pairs.len() < PAGE_SIZE
            && bytes < PAGE_BYTES
            && let Some(pair) = entries.next()
        {
            bytes += pair.bytes();
            pairs.push(pair.clone());
        }
        let has_more = entries.next().is_some();
        let keys = kept.damaged_keys();
        self.events.push(Notification::Page {
            id,
            pairs,
            has_more,
        });
        if !has_more {
            self.events.push(Notification::Event {
                event: Event::MapDamage { map, keys },
                name: None,
                error: None,
            });
        }
    }

    fn sort_keys(&mut self, id: u64, map: Topic, keys: &[Box<[u8]>]) {
        let Some(kept) = self.node.map(map) else {
            return self.reply(id, Err(WriteError::NoSuchMap.into()));
        };
        let sorted = kept.newest_first(keys.iter().map(|key| &**key));
        let keys = sorted.into_iter().map(Box::from).collect();
        self.events.push(Notification::Sorted { id, keys });
    }

    /// Handles the result of all disk jobs up to `number`.
    pub(super) fn on_persisted(&mut self, number: u64, result: &Result<(), DiskError>) {
        self.persistence.reported = number;
        let cause: Option<Arc<str>> = result.as_ref().err().map(|error| error.to_string().into());
        let tokens = &mut self.persistence.tokens;
        let covered = tokens.partition_point(|(submitted, _)| *submitted <= number);
        if result.is_ok() {
            self.persistence.durable = number;
            if let Some((_, token)) = tokens.drain(..covered).next_back() {
                self.node.handle_persisted(token);
            }
        } else {
            // Failed batches are retried with the next write. The last token covers them all.
            tokens.drain(..covered.saturating_sub(1));
        }
        let due = self
            .persistence
            .waiting
            .partition_point(|(submitted, ..)| *submitted <= number);
        let ids = self.persistence.waiting.drain(..due).map(|(.., id)| id);
        for id in ids.collect::<Vec<u64>>() {
            let result = cause
                .clone()
                .map_or(Ok(()), |cause| Err(WriteFailure::Disk(cause)));
            self.reply(id, result);
        }
        let goals = &mut self.persistence.goals;
        let due = goals.partition_point(|(submitted, _)| *submitted <= number);
        self.events
            .extend(goals.drain(..due).map(|(_, reply)| reply));
    }

    fn reply(&mut self, id: u64, result: Result<(), WriteFailure>) {
        self.events.push(Notification::Written { id, result });
    }
}
