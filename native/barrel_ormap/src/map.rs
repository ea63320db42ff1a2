// SPDX-License-Identifier: Apache-2.0

//! A replicated map that any node can write.
//!
//! # Conflicts
//!
//! Each key is a last-writer-wins register. Every write gets a *stamp*, which consists of a
//! hybrid logical clock time and the writer. The greatest stamp wins on every replica, whatever
//! the order of arrival. A removal is a write without a value. [`Mode`] decides between a
//! removal and a concurrent value.
//!
//! # Replication
//!
//! Each incarnation of a writer has a log, and each write is one operation of it. Log and
//! operation number are the *dot* of the value. A replica stores which operations of each log it
//! has applied, and only those of their entries that are still live. A replaced value is simply
//! dropped. So a chunk of a log carries only live entries, and chunks can be applied in any
//! order, twice or in pieces.
//!
//! # Values outlive their writer
//!
//! A writer that restarts opens a new log. Its old log keeps its values until they are replaced.
//! The values of an unreachable or departed writer stay too. After a long absence, another node
//! *moves* them: it rewrites them into its own log with their old stamps ([`LwwMap::depart`]).
//!
//! # Collecting removals
//!
//! A removal must be remembered, or a replica that missed it would bring the value back. It is
//! kept for [`Config::horizon`], even if its key has a later value by then, and at least until
//! the value that it removed has been applied here. Then it is *collected*, and the log records
//! the last operation whose removal it has lost.
//!
//! A replica that lacks that operation cannot simply apply the rest of the log. It needs a
//! *reset*: for each log of which it holds values, it asks the peer for the live set, drops
//! the other values, and only then continues. Its own new writes stay, because the peer has not
//! applied them.
//!
//! The horizon has a cost: a removed value can reappear in four cases.
//!
//! - The value was written concurrently with the removal, has a lower stamp, and arrives after
//!   the removal was collected. A replica that still has the removal then writes it again.
//! - The value was replaced and then removed. A replica that was away for longer than the horizon
//!   sends it to a replica that has only seen the removal.
//! - A replica applied the collected removal, but not the value, in a sync that was interrupted.
//!   It then reached no informed replica for another horizon, and syncs with one that still has
//!   the value.
//! - The log of the value or of its removal was closed, and a replica that was away gets the writer's
//!   later logs only from replicas that do not know of that.
//!
//! # Clock errors
//!
//! A value with a stamp too far in the future is applied but *parked*. It is kept beside the
//! current value and takes effect when the local clock reaches its stamp.

mod answer;
mod apply;
mod check;
mod compare;
mod config;
mod delta;
mod entry;
mod expiry;
mod floors;
mod index;
mod limits;
mod log;
mod mark;
mod moving;
mod record;
mod rejoin;
mod reset;
mod restarts;
mod stranded;
mod sync;
mod view;

use std::borrow::Borrow;
use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use crate::delta::{Add, MAX_BATCH, MAX_CHUNK, MAX_PAIR};
use crate::digest::Digest;
use crate::hlc::{Clock, Hlc, Now};
use crate::node_id::NodeId;
use crate::pair::Pair;

use entry::{ByAge, Entry};
use log::Log;
use reset::Resets;

pub use apply::{Applied, ApplyError};
pub use compare::Difference;
pub use config::{Config, Mode};
pub use delta::{Collected, MapDelta};
pub use entry::{Birth, LogName};
pub use mark::Mark;
pub use record::{Corrupt, Record, RecordId};
pub use rejoin::RejoinError;
pub use view::Change;

/// Maximum number of removals collected, or logs queried for a reset, in one call. Keeps calls
/// short.
const PER_TURN: usize = 1_000;

/// Why a value was not written. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PutError {
    /// The value is empty.
    Empty,
    /// Key and value have more than [`MAX_PAIR`] bytes together.
    TooLarge,
    /// The limit on entries, bytes or logs is reached.
    Full,
}

/// Counters and sizes, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Stats {
    /// Live entries: values, removals and parked ones.
    pub entries: usize,
    /// Removals among them.
    pub removals: usize,
    /// Bytes of their keys.
    pub removal_bytes: usize,
    /// Removals past the horizon that wait for the value that they removed.
    pub waiting: usize,
    /// Entries with a stamp too far in the future.
    pub parked: usize,
    /// Bytes of keys and values of all live entries.
    pub bytes: usize,
    /// Logs known.
    pub logs: usize,
    /// Ranges applied beyond the base, of all logs.
    pub holes: usize,
    /// Logs whose entries differed from those of a peer that had applied the same operations.
    pub audit_mismatches: u64,
    /// Values restored from such a peer.
    pub repaired: u64,
    /// Resets begun.
    pub resets: u64,
    /// Entries dropped because a peer's live set showed that they are dead.
    pub dropped: u64,
    /// Values that were moved to this node's log.
    pub moved: u64,
    /// Entries that were parked because their stamp was too far in the future.
    pub ahead: u64,
    /// Removals forgotten before the horizon, because there were too many.
    pub shed: u64,
    /// Full comparisons begun.
    pub full_comparisons: u64,
}

/// A live entry that is ordered by its key only.
#[derive(Clone, Debug)]
struct ByKey(Arc<Entry>);

impl Borrow<[u8]> for ByKey {
    fn borrow(&self) -> &[u8] {
        self.0.key()
    }
}

impl Ord for ByKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.key().cmp(other.0.key())
    }
}

impl PartialOrd for ByKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ByKey {
    fn eq(&self, other: &Self) -> bool {
        self.0.key() == other.0.key()
    }
}

impl Eq for ByKey {}

/// One replica of a last-writer-wins map.
#[derive(Clone, Debug)]
pub struct LwwMap {
    config: Config,
    me: LogName,
    /// This node's last operation, and the last one that [`LwwMap::commit`] has returned.
    seq: u64,
    published: u64,
    /// A dropped replica of this incarnation wrote the operations up to this one. They are
    /// fetched back from peers.
    lost: u64,
    logs: BTreeMap<LogName, Log>,
    /// Logs up to this incarnation that are not in `logs` are closed.
    floors: BTreeMap<NodeId, u64>,
    /// The floors of peers that this replica has handled, where they were above its own.
    seen_floors: BTreeMap<NodeId, u64>,
    /// Higher floors, each with the peer that has it, until this replica has caught up with that peer.
    offered_floors: BTreeMap<NodeId, (u64, NodeId)>,
    /// The winning entry of each key. Includes removals and excludes parked entries.
    current: BTreeSet<ByKey>,
    /// Live entries with a stamp too far in the future, earliest first.
    parked: BTreeMap<(Hlc, LogName, u64), Arc<Entry>>,
    /// Live removals, the oldest first.
    removals: BTreeSet<ByAge>,
    /// Removals that are due for collection, but whose value has not arrived yet.
    waiting: BTreeSet<ByAge>,
    /// The limit on removals was exceeded, and shedding is not finished yet.
    is_shedding: bool,
    /// When `waiting` is checked again.
    recheck_at: Duration,
    /// Removals whose key has a later entry, oldest first, and their total number.
    replaced: BTreeMap<Box<[u8]>, VecDeque<Arc<Entry>>>,
    replaced_count: usize,
    /// Live entries that have moved, by birth and dot.
    moved: BTreeMap<(LogName, u64, LogName, u64), Arc<Entry>>,
    /// The number of live entries, and the bytes of their keys and values.
    entries: usize,
    bytes: usize,
    /// Bytes of the keys of removals.
    removal_bytes: usize,
    /// See [`Collected`].
    epoch: u64,
    resets: Resets,
    /// Logs with moved values that a peer has closed, each with that peer.
    stranded: BTreeMap<LogName, NodeId>,
    /// Peers whose collected removals this replica has taken over without having caught up with
    /// them yet, and since when.
    unsure: BTreeMap<NodeId, Duration>,
    /// A mark in `unsure` was dropped without a confirmation, and no peer has had the same root
    /// since, or confirmed all values.
    unsure_expired: bool,
    /// Peers with which a full comparison has begun, until this replica has caught up with them.
    comparing: BTreeSet<NodeId>,
    /// The progress of the repair of each log that differs from a peer's copy.
    repaired: BTreeMap<LogName, u64>,
    view: view::View,
    departed: BTreeMap<NodeId, Duration>,
    /// Peers have closed the log that this replica writes.
    disowned: bool,
    /// The highest clashing incarnation of this node, until `poll_clash` returns it.
    clash: Option<u64>,
    /// An incarnation that this replica has ended before its node, until `poll_clash` returns it.
    ended: Option<u64>,
    /// The sizes at restore, which may exceed the current limits.
    restored: limits::Restored,
    /// Whether this node moves the values of departed writers.
    lead: bool,
    /// This node's records have yet to be merged.
    is_unread: bool,
    digest: Digest,
    /// Logs that have changed since the digest was brought up to date.
    touched: BTreeSet<LogName>,
    unsaved: BTreeSet<RecordId>,
    now: Now,
    drift_ms: u64,
    stats: Stats,
}

impl LwwMap {
    /// Creates an empty replica. The node must not have used `inc` before; see
    /// [`ApplyError::Clash`].
    pub fn new(me: NodeId, inc: u64, config: Config) -> Self {
        Self {
            config,
            me: LogName { origin: me, inc },
            seq: 0,
            published: 0,
            lost: 0,
            logs: BTreeMap::new(),
            floors: BTreeMap::new(),
            seen_floors: BTreeMap::new(),
            offered_floors: BTreeMap::new(),
            current: BTreeSet::new(),
            parked: BTreeMap::new(),
            removals: BTreeSet::new(),
            waiting: BTreeSet::new(),
            is_shedding: false,
            recheck_at: Duration::ZERO,
            replaced: BTreeMap::new(),
            replaced_count: 0,
            moved: BTreeMap::new(),
            entries: 0,
            bytes: 0,
            removal_bytes: 0,
            epoch: 0,
            resets: Resets::default(),
            stranded: BTreeMap::new(),
            unsure: BTreeMap::new(),
            unsure_expired: false,
            comparing: BTreeSet::new(),
            repaired: BTreeMap::new(),
            view: view::View::default(),
            departed: BTreeMap::new(),
            disowned: false,
            clash: None,
            ended: None,
            restored: limits::Restored::default(),
            lead: false,
            is_unread: false,
            digest: Digest::default(),
            touched: BTreeSet::new(),
            unsaved: BTreeSet::new(),
            now: Now::default(),
            drift_ms: 0,
            stats: Stats::default(),
        }
    }

    /// Creates an empty replica to replace one that was dropped in the same incarnation. `written`
    /// is the result of [`LwwMap::written`] for the old replica.
    ///
    /// The new replica fetches its own operations from peers. A write before it has all of them
    /// goes into the log of the next incarnation, and causes a [clash](LwwMap::poll_clash).
    pub fn reopen(me: NodeId, inc: u64, written: u64, config: Config) -> Self {
        Self {
            lost: written,
            ..Self::new(me, inc, config)
        }
    }

    /// Returns the number of operations that this incarnation has written.
    pub fn written(&self) -> u64 {
        self.seq.max(self.lost)
    }

    /// Writes a value with a stamp above that of the key's current entry. [`LwwMap::commit`]
    /// returns the operation for broadcast.
    ///
    /// # Errors
    /// See [`PutError`]. Nothing has changed.
    pub fn put(
        &mut self,
        now: Now,
        clock: &mut Clock,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), PutError> {
        self.check_put(key, value)?;
        self.set_time(now, clock);
        let before = self.current.get(key).map_or(Hlc::ZERO, |old| old.0.hlc);
        let hlc = clock.now_after(now.wall_ms, before);
        self.write(Pair::new(key, value), hlc, None, Vec::new());
        self.finish_update();
        Ok(())
    }

    /// Restores a value that a reader has kept from a lost replica.
    ///
    /// It gets the lowest stamp, so it loses against any other write or removal of the key. Nothing
    /// is written if the key already has an entry here.
    ///
    /// # Errors
    /// See [`PutError`]. Nothing has changed.
    pub fn recall(
        &mut self,
        now: Now,
        clock: &Clock,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), PutError> {
        if self.current.contains(key) {
            return Ok(());
        }
        self.check_put(key, value)?;
        self.set_time(now, clock);
        self.write(Pair::new(key, value), Hlc::new(0, 1), None, Vec::new());
        self.finish_update();
        Ok(())
    }

    fn check_put(&mut self, key: &[u8], value: &[u8]) -> Result<(), PutError> {
        if value.is_empty() {
            Err(PutError::Empty)
        } else if key.len() + value.len() > MAX_PAIR {
            Err(PutError::TooLarge)
        } else if !self.has_room([(key, Some(key.len() + value.len()), true)].into_iter())
            || !self.has_room_for_log(self.me)
        {
            Err(PutError::Full)
        } else {
            Ok(())
        }
    }

    /// Removes a key and returns true if it had a value here. Removing an unknown key writes
    /// nothing, so that such calls cannot fill the map.
    pub fn remove(&mut self, now: Now, clock: &mut Clock, key: &[u8]) -> bool {
        let Some(old) = self.current.get(key).map(|old| Arc::clone(&old.0)) else {
            return false;
        };
        // A removal only needs room for this node's log.
        if old.is_removal() || !self.has_room_for_log(self.me) {
            return false;
        }
        self.set_time(now, clock);
        let above = clock.now_after(now.wall_ms, old.hlc);
        let (hlc, writer) = match self.config.mode {
            Mode::LastWrite => (above, None),
            Mode::ObservedRemove => (old.hlc, Some(old.writer())),
        };
        let birth = Birth {
            moves: 0,
            ..old.birth()
        };
        self.write(Pair::new(key, &[]), hlc, writer, vec![birth]);
        self.finish_update();
        true
    }

    /// Returns this node's next operations to broadcast, at most [`MAX_BATCH`] of them. Call it
    /// until it returns `None`.
    #[must_use]
    pub fn commit(&mut self) -> Option<MapDelta> {
        if self.published == self.seq {
            return None;
        }
        let until = self.seq.min(self.published + MAX_BATCH);
        let delta = self.chunk(self.me, self.published, until, MAX_CHUNK)?;
        self.published = delta.delta.to;
        Some(delta)
    }

    /// Returns the visible value of a key.
    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let entry = &self.current.get(key)?.0;
        self.shows(entry).then(|| entry.pair.value())
    }

    /// Returns those of `keys` that have a value, newest first. The order follows the stamps, so it
    /// is the same on all replicas with the same values.
    pub fn newest_first<'a>(&self, keys: impl IntoIterator<Item = &'a [u8]>) -> Vec<&'a [u8]> {
        let entries = keys.into_iter().filter_map(|key| {
            let entry = &self.current.get(key)?.0;
            (!entry.is_removal()).then(|| (Reverse(entry.rank()), key))
        });
        let mut entries: Vec<_> = entries.collect();
        entries.sort_unstable();
        entries.into_iter().map(|(_, key)| key).collect()
    }

    /// Iterates over the origins of all logs, once per log.
    pub fn writers(&self) -> impl Iterator<Item = NodeId> {
        self.logs.keys().map(|log| log.origin)
    }

    /// Iterates over the visible entries in key order.
    pub fn iter(&self) -> impl Iterator<Item = &Pair> {
        let shown = self.current.iter().filter(|entry| self.shows(&entry.0));
        shown.map(|entry| &entry.0.pair)
    }

    /// Iterates over the visible entries after `key`, in key order.
    pub fn iter_after(&self, key: &[u8]) -> impl Iterator<Item = &Pair> {
        let after = (Bound::Excluded(key), Bound::Unbounded);
        let shown = self.current.range::<[u8], _>(after);
        shown
            .filter(|entry| self.shows(&entry.0))
            .map(|entry| &entry.0.pair)
    }

    /// Counters and sizes.
    pub fn stats(&self) -> Stats {
        Stats {
            entries: self.entries,
            removals: self.removal_count(),
            removal_bytes: self.removal_bytes,
            waiting: self.waiting.len(),
            parked: self.parked.len(),
            bytes: self.bytes,
            logs: self.logs.len(),
            holes: self.logs.values().map(|log| log.applied.cloud.len()).sum(),
            ..self.stats
        }
    }

    /// The settings.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The log that this replica writes.
    pub fn me(&self) -> LogName {
        self.me
    }

    /// Activates parked entries that are due, collects old removals, and moves the values of
    /// departed writers.
    pub fn handle_timeout(&mut self, now: Now, clock: &mut Clock) {
        self.set_time(now, clock);
        self.expire_unsure();
        self.unpark(clock);
        self.collect();
        self.move_values();
        self.finish_update();
    }

    /// Returns when [`LwwMap::handle_timeout`] should be called.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Duration> {
        let collect = self.removals.first();
        let collect = collect.map(|ByAge(entry)| entry.since().saturating_add(self.config.horizon));
        let unpark = self.parked.first_key_value().map(|((hlc, ..), _)| {
            let wall_ms = hlc.wall_time().saturating_add(1);
            let wait = wall_ms.saturating_sub(self.now.wall_ms.saturating_add(self.drift_ms));
            self.now.mono.saturating_add(Duration::from_millis(wait))
        });
        let unsure_until = self.unsure.values().min();
        let unsure_until = unsure_until.map(|since| since.saturating_add(self.config.horizon));
        let recheck = (!self.waiting.is_empty()).then_some(self.recheck_at);
        [collect, recheck, unsure_until, unpark, self.move_at()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Appends a local operation that must win its key.
    fn write(&mut self, pair: Pair, hlc: Hlc, writer: Option<NodeId>, births: Vec<Birth>) {
        let won = self.append(|log, seq, now| {
            let add = Add {
                seq,
                hlc,
                writer,
                pair,
            };
            Entry::new(log, add, births, now)
        });
        debug_assert!(won, "a local write lost against the current entry");
    }

    /// Appends a local operation and returns true if it won its key. The caller has checked the
    /// limits.
    fn append(&mut self, entry: impl FnOnce(&Arc<LogName>, u64, Duration) -> Entry) -> bool {
        if self.seq < self.lost {
            // Peers may have a different operation with the next number.
            self.end_incarnation();
        }
        let (now, seq) = (self.now.mono, self.seq + 1);
        let log = self.open(self.me);
        let entry = entry(&log.name, seq, now);
        log.cover(seq - 1, seq);
        self.seq = seq;
        self.mark_unsaved(RecordId::Log(self.me));
        self.touched.insert(self.me);
        self.insert_entry(entry)
    }

    /// Stores the time and drift limit of the current call.
    fn set_time(&mut self, now: Now, clock: &Clock) {
        self.now = now;
        self.drift_ms = clock.max_drift_ms();
    }

    /// Must be called at the end of every method that changes the map.
    fn finish_update(&mut self) {
        self.shed_removals();
        self.refresh_digest();
        if cfg!(debug_assertions) && self.entries <= check::MAX_CHECKED_ENTRIES {
            self.check();
        }
    }
}
