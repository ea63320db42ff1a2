// SPDX-License-Identifier: Apache-2.0

//! A replicated map that any node can write.
//!
//! All replicas end with the latest write or removal of each key, however often nodes restart or are
//! replaced. A removed key can return only through a replica that was out of touch for longer than
//! removals are held for it. This holds for writes that reached a surviving node or disk.
//!
//! # The model
//!
//! ```text
//!   log            applied    live entries                          index
//!   A, start 1     1..=9      none: packed into a row of 40 bytes
//!   A, start 2     1..=4      2: sky = blue  <--------------------  sky
//!                             4: sea removed, was A/1/7  <--------  sea
//!   B, start 1     1..=2, 5   5: sand = white  <------------------  sand
//!        |
//!        +--> one summary each --> 256 buckets --> root
//! ```
//!
//! Each incarnation of a writer has a *log*, and each write is one operation of it. Log and operation
//! number are the *dot* of the entry. A replica stores which operations of each log it has applied,
//! and only those of their entries that are still live. So a chunk of a log carries only live entries,
//! and chunks can be applied in any order, twice or in pieces.
//!
//! Each key is a last-writer-wins register. Every write gets a *stamp*, which consists of a hybrid
//! logical clock time and the writer. The greatest stamp wins on every replica, and the value that
//! loses is dropped. A removal is a write without a value. An entry with a stamp too far in the future
//! is applied but *parked*: it takes effect when the local clock reaches its stamp.
//!
//! A value stays in the log that wrote it, and a log is never forgotten. An operation that is applied
//! and has no entry was replaced or removed. One that is not applied is new, however late it arrives.
//! A log without entries is therefore kept as a [`Row`].
//!
//! # Sync
//!
//! Equal roots end a sync. Otherwise a [`Comparison`] narrows the differing buckets down to logs, in
//! [pages](Page), which also carry the rows. The replica then requests the operations that it lacks.
//!
//! # Collecting removals
//!
//! A removal must be remembered, or a replica that missed it would bring the value back. It is
//! kept until it is [`Config::horizon`] old, even if its key has a later value by then, and at least
//! until the value that it removed has been applied here. Up to an age of [`Config::max_hold`] it also
//! stays while another replica may lack it ([`Absences`]). Its age is sent and stored with it. Then it
//! is *collected*, and the log records the last operation whose removal it has lost.
//!
//! A replica that lacks that operation cannot simply apply the rest of the log. It needs a
//! *reset*: for each log of which it holds values, it asks the peer for the live set, drops
//! the other values, and only then continues. Its own new writes stay, because the peer has not
//! applied them.
//!
//! So even if a replica has missed a collected removal, the value reappears only in three cases:
//!
//! - The value was written concurrently with the removal, has a lower stamp, and arrives after
//!   the removal was collected. A replica that still has the removal then writes it again.
//! - The value was replaced and then removed. A replica that was away sends it to a replica that has
//!   only seen the removal.
//! - A replica applied the collected removal, but not the value, in a sync that was interrupted.
//!   It then reached no informed replica for another horizon, and syncs with one that still has
//!   the value.
//!
//! Nodes of 0.1.0 and 0.2.0 did forget logs. `map/older.rs` describes what their files need.
//!
//! # Terms
//!
//! - *row*: a log of a map without live entries, in packed form.
//! - *span*: a range of log names.
//! - *page*: one message that describes the logs of some spans.
//! - *horizon*: the least time for which a map remembers a removal.
//! - *hold*: keeping a removal past the horizon, because another replica may lack it.
//! - *reset*: catching up with a peer that has forgotten a removal.
//! - *floor*: the incarnation up to which a peer with gossip version 1 or 2 has closed the logs of
//!   a writer.

mod absences;
mod answer;
mod apply;
mod awaited;
mod check;
mod compare;
mod config;
mod damage;
mod delta;
mod entry;
mod epoch;
mod expiry;
mod holding;
mod index;
mod limits;
mod log;
mod logs;
mod mark;
mod older;
mod own;
mod page;
mod presence;
mod provisional;
mod record;
mod rejoin;
mod removals;
mod reset;
mod restore;
mod rows;
mod span;
mod stored_ages;
mod sync;
mod update;
mod view;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Bound;

use crate::delta::{Add, MAX_PAIR};
use crate::hlc::{Clock, Hlc, Now};
use crate::node_id::NodeId;
use crate::pair::Pair;

use entry::Entry;

pub use absences::{Absence, Absences, MAX_ABSENCES, Return};
pub use apply::{Applied, ApplyError};
pub use compare::{Comparison, Difference};
pub use config::Config;
pub use damage::{DamagedEntry, DamagedKeys};
pub use delta::{Ages, Collected, MapDelta};
pub use entry::{Birth, LogName};
pub use limits::Limit;
pub use mark::Mark;
pub use page::{MAX_PAGE_ITEMS, MAX_QUESTIONS, Page, Part, Question};
pub use record::{Record, RecordId};
pub use rejoin::RejoinError;
pub use restore::{Corrupt, Restorer};
pub use rows::Row;
pub use span::Span;
pub use stored_ages::{MAX_STEPS, Step, Uptime};
pub use view::Change;

/// Why a value was not written. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PutError {
    /// The value is empty.
    Empty,
    /// Key and value have more than [`MAX_PAIR`] bytes together.
    TooLarge,
    /// The limit on entries or bytes is reached.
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
    /// Ranges beyond the base, applied or dead, of all logs.
    pub holes: usize,
    /// Logs whose entries differed from those of a peer that had applied the same operations.
    pub audit_mismatches: u64,
    /// Values restored from such a peer.
    pub repaired: u64,
    /// Resets begun.
    pub resets: u64,
    /// Entries dropped because a peer's live set showed that they are dead.
    pub dropped: u64,
    /// Values that were moved to this node's log, because a peer had closed theirs.
    pub moved: u64,
    /// Entries that were parked because their stamp was too far in the future.
    pub ahead: u64,
    /// Removals forgotten before the horizon, because there were too many.
    pub shed: u64,
    /// Full comparisons begun.
    pub full_comparisons: u64,
}

/// One replica of a last-writer-wins map.
#[derive(Clone, Debug)]
pub struct LwwMap {
    config: Config,
    /// The time and the drift limit of the current call.
    now: Now,
    drift_ms: u64,

    // The replicated state, and its indexes.
    own: own::OwnLog,
    logs: logs::Logs,
    index: index::Index,
    removals: removals::Removals,

    // The other replicas. Their records are on the disk once the map has a log.
    absences: Absences,
    are_absences_stored: bool,

    // Syncs with peers.
    epoch: epoch::Epoch,
    resets: reset::Resets,
    repairs: sync::Repairs,
    refusal: Option<limits::Refusal>,
    damage: damage::Damage,

    // What older versions have pruned.
    floors: older::Floors,
    moved: older::Moved,

    // The outputs: to readers, to the disk and to metrics.
    view: view::View,
    ages: stored_ages::StoredAges,
    unsaved: record::Unsaved,
    stats: Stats,
}

impl LwwMap {
    /// Creates an empty replica. The node must not have used `inc` before; see
    /// [`ApplyError::Clash`].
    pub fn new(me: NodeId, inc: u64, config: Config) -> Self {
        Self::reopen(me, inc, 0, config)
    }

    /// Creates an empty replica to replace one that was dropped in the same incarnation. `written`
    /// is the result of [`LwwMap::written`] for the old replica.
    ///
    /// The new replica fetches its own operations from peers. A write before it has all of them
    /// goes into the log of the next incarnation, and causes a [clash](LwwMap::poll_clash).
    pub fn reopen(me: NodeId, inc: u64, written: u64, config: Config) -> Self {
        Self {
            now: Now::default(),
            drift_ms: 0,
            own: own::OwnLog::new(LogName::new(me, inc), written),
            logs: logs::Logs::new(config.audit_key),
            index: index::Index::default(),
            removals: removals::Removals::new(config.retention(), config.max_hold),
            absences: Absences::new(&config),
            are_absences_stored: false,
            epoch: epoch::Epoch::new(config.retention(), 0),
            resets: reset::Resets::default(),
            repairs: sync::Repairs::default(),
            refusal: None,
            damage: damage::Damage::default(),
            floors: older::Floors::default(),
            moved: older::Moved::default(),
            view: view::View::new(me, &config),
            ages: stored_ages::StoredAges::new(&config),
            unsaved: record::Unsaved::new(&config),
            stats: Stats::default(),
            config,
        }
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
        let before = self.index.current(key).map_or(Hlc::ZERO, |old| old.hlc);
        let hlc = clock.now_after(now.wall(), before);
        self.write(Pair::new(key, value), hlc, Vec::new());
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
        if self.index.current(key).is_some() {
            return Ok(());
        }
        self.check_put(key, value)?;
        self.set_time(now, clock);
        self.write(Pair::new(key, value), Hlc::new(0, 1), Vec::new());
        self.finish_update();
        Ok(())
    }

    fn check_put(&self, key: &[u8], value: &[u8]) -> Result<(), PutError> {
        if value.is_empty() {
            Err(PutError::Empty)
        } else if key.len() + value.len() > MAX_PAIR {
            Err(PutError::TooLarge)
        } else if !self.has_room([(key, Some(key.len() + value.len()), true)].into_iter()) {
            Err(PutError::Full)
        } else {
            Ok(())
        }
    }

    /// Removes a key and returns true if it had a value here. Removing an unknown key writes
    /// nothing, so that such calls cannot fill the map.
    pub fn remove(&mut self, now: Now, clock: &mut Clock, key: &[u8]) -> bool {
        let current = self.view.entry(&self.index, key);
        let Some(old) = current.filter(|old| !old.is_removal()) else {
            return false;
        };
        let hlc = clock.now_after(now.wall(), old.hlc);
        let birth = Birth {
            moves: 0,
            ..old.birth()
        };
        self.set_time(now, clock);
        self.write(Pair::new(key, &[]), hlc, vec![birth]);
        self.finish_update();
        true
    }

    /// Removes a key only if it has this value. The removal gets the stamp of that value, so every
    /// later write of the key survives it, also one that this replica has not seen.
    pub fn remove_exact(&mut self, now: Now, clock: &Clock, key: &[u8], value: &[u8]) {
        let current = self.index.current(key);
        let Some(old) = current.filter(|old| !old.is_removal() && old.pair.value() == value) else {
            return;
        };
        let hlc = old.hlc;
        let writer = Some(old.writer());
        let birth = Birth {
            moves: 0,
            ..old.birth()
        };
        self.set_time(now, clock);
        self.append(|log, seq, now| {
            let add = Add {
                seq,
                hlc,
                writer,
                pair: Pair::new(key, &[]),
            };
            Entry::new(log, add, vec![birth], now)
        });
        self.finish_update();
    }

    /// Writes a removal for a key that has no value here, but may have one on another replica.
    pub fn remove_unseen(&mut self, now: Now, clock: &mut Clock, key: &[u8]) {
        if key.len() < MAX_PAIR {
            self.set_time(now, clock);
            let before = self.stamp(key).map_or(Hlc::ZERO, |(hlc, _)| hlc);
            let hlc = clock.now_after(now.wall(), before);
            self.write(Pair::new(key, &[]), hlc, Vec::new());
            self.finish_update();
        }
    }

    /// Returns the visible value of a key.
    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let entry = self.view.entry(&self.index, key)?;
        self.view.shows(entry).then(|| entry.pair.value())
    }

    /// Returns those of `keys` that have a value, newest first. The order follows the stamps, so it
    /// is the same on all replicas with the same values.
    pub fn newest_first<'a>(&self, keys: impl IntoIterator<Item = &'a [u8]>) -> Vec<&'a [u8]> {
        let entries = keys.into_iter().filter_map(|key| {
            let entry = self.index.current(key)?;
            (!entry.is_removal()).then(|| (Reverse(entry.rank()), key))
        });
        let mut entries: Vec<_> = entries.collect();
        entries.sort_unstable();
        entries.into_iter().map(|(_, key)| key).collect()
    }

    /// Iterates over the origins of all logs, once per log.
    pub fn writers(&self) -> impl Iterator<Item = NodeId> {
        self.logs.names().map(|log| log.origin)
    }

    /// The logs that lack an operation before an applied one.
    pub fn logs_with_holes(&self) -> &BTreeSet<LogName> {
        self.logs.with_holes()
    }

    /// Iterates over the visible entries in key order.
    pub fn iter(&self) -> impl Iterator<Item = &Pair> {
        self.iter_from(Bound::Unbounded)
    }

    /// Iterates over the visible entries after `key`, in key order.
    pub fn iter_after(&self, key: &[u8]) -> impl Iterator<Item = &Pair> {
        self.iter_from(Bound::Excluded(key))
    }

    fn iter_from(&self, from: Bound<&[u8]>) -> impl Iterator<Item = &Pair> {
        let entries = self.view.entries_from(&self.index, from);
        let shown = entries.filter(|entry| self.view.shows(entry));
        shown.map(|entry| &entry.pair)
    }

    /// Counters and sizes.
    pub fn stats(&self) -> Stats {
        Stats {
            entries: self.index.len(),
            removals: self.removals.len(),
            removal_bytes: self.removals.bytes(),
            waiting: self.removals.waiting(),
            parked: self.index.parked().len(),
            bytes: self.index.bytes(),
            logs: self.logs.len(),
            holes: self.logs.holes(),
            ..self.stats
        }
    }

    /// The settings.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Appends a local operation that must win its key.
    fn write(&mut self, pair: Pair, hlc: Hlc, births: Vec<Birth>) {
        let won = self.append(|log, seq, now| {
            let add = Add {
                seq,
                hlc,
                writer: None,
                pair,
            };
            Entry::new(log, add, births, now)
        });
        debug_assert!(won, "a local write lost against the current entry");
    }

    /// Sets the time for the methods that take none. Answers state the ages at this time.
    pub fn set_time(&mut self, now: Now, clock: &Clock) {
        self.now = now;
        self.drift_ms = clock.max_drift_ms();
    }

    /// Must be called at the end of every method that changes the map.
    fn finish_update(&mut self) {
        self.shed_removals();
        self.logs.refresh();
        self.follow_absences();
        if self.epoch.take_change() {
            self.unsaved.insert(RecordId::Map);
        }
        self.ages.save(self.now, &self.epoch, &mut self.unsaved);
        if cfg!(debug_assertions) && self.index.len().max(self.logs.len()) <= check::MAX_CHECKED {
            self.check();
        }
    }
}
