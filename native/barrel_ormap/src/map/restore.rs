// SPDX-License-Identifier: Apache-2.0

//! Builds a replica from its [records](super::record), one at a time.

use std::collections::BTreeMap;

use crate::delta::{Add, MAX_PAIR, MAX_SEQ};
use crate::hlc::Now;
use crate::node_id::NodeId;

use super::LwwMap;
use super::config::Config;
use super::damage::DamagedEntry;
use super::entry::{Entry, LogName};
use super::epoch::Epoch;
use super::log::{Log, is_sound};
use super::own::OwnLog;
use super::record::{Record, RecordId, Unsaved};
use super::stored_ages::Step;

/// Why records cannot be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corrupt {
    /// The record's contents are invalid or do not match its key, or an entry's log is missing or
    /// has not applied it.
    Record(RecordId),
    /// The requested incarnation is not new. This is the latest one in the records.
    Incarnation(u64),
}

/// A replica that is being restored. Its entries are not reported as changes: a reader begins with
/// [`LwwMap::iter`].
///
/// If the records exceed the limits, all are kept, and new entries are refused until there is room.
#[derive(Debug)]
pub struct Restorer {
    map: LwwMap,
    steps: BTreeMap<LogName, Vec<Step>>,
    damaged: BTreeMap<(LogName, u64), DamagedEntry>,
}

impl Restorer {
    /// Begins with no record.
    pub fn new(me: NodeId, config: Config, now: Now) -> Self {
        let mut map = LwwMap::new(me, 0, config);
        map.now = now;
        map.unsaved = Unsaved::default();
        map.view.is_tracking = false;
        Self {
            map,
            steps: BTreeMap::new(),
            damaged: BTreeMap::new(),
        }
    }

    /// Adds a record. The entries must come after the records of the logs and of the ages.
    ///
    /// # Errors
    /// The record does not fit the earlier ones.
    pub fn add(&mut self, id: RecordId, record: Record) -> Result<(), Corrupt> {
        match (id, record) {
            (RecordId::Entry(..), record) => self.map.restore_entry(id, record, &self.steps),
            (RecordId::Steps(log), Record::Steps(steps)) => {
                self.steps.insert(log, steps);
                Ok(())
            }
            (RecordId::Damaged(log, seq), Record::Damaged(entry)) => {
                self.damaged.insert((log, seq), entry);
                Ok(())
            }
            (_, record) => self.map.restore_metadata(id, record),
        }
    }

    /// The incarnations of this node that have a log.
    pub fn own_incarnations(&self) -> impl Iterator<Item = u64> {
        let me = self.map.me().origin;
        let own = self.map.logs.names().filter(move |log| log.origin == me);
        own.map(|log| log.inc)
    }

    /// Returns the replica, which writes under the incarnation `inc`.
    ///
    /// # Errors
    /// The incarnation is not new, or a log has too many damaged entries.
    pub fn finish(self, inc: u64) -> Result<LwwMap, Corrupt> {
        let Self {
            mut map,
            steps,
            damaged,
        } = self;
        let me = map.me().origin;
        let latest_inc = map.logs.latest_incarnation(me).max(map.floors.get(me));
        if let Some(latest_inc) = latest_inc.filter(|latest_inc| *latest_inc >= inc) {
            return Err(Corrupt::Incarnation(latest_inc));
        }
        map.own = OwnLog::new(LogName::new(me, inc), 0);
        let has_collected = |name| map.logs.get(name).is_some_and(|log| log.collected > 0);
        if map.epoch.is_unset() && map.logs.names().any(has_collected) {
            let age_ms = map.ages.uptime().map_or(0, |uptime| uptime.unsure_ms);
            map.epoch.raise(map.now);
            map.epoch.continue_unsure(map.now, me, age_ms);
        }
        map.view.is_tracking = true;
        map.unsaved = Unsaved::new(&map.config);
        for ((name, seq), entry) in damaged {
            map.restore_damaged(name, seq, entry)?;
        }
        // An older version may have added or collected removals without changing the steps.
        for log in steps.keys().chain(map.ages.steps().keys()) {
            if steps.get(log) != map.ages.steps().get(log) {
                map.unsaved.insert(RecordId::Steps(*log));
            }
        }
        map.finish_update();
        Ok(map)
    }
}

impl LwwMap {
    /// Runs a [`Restorer`] over records in any order.
    ///
    /// # Errors
    /// The records are inconsistent, or the incarnation is not new.
    pub fn restore(
        me: NodeId,
        inc: u64,
        config: Config,
        now: Now,
        records: impl IntoIterator<Item = (RecordId, Record)>,
    ) -> Result<Self, Corrupt> {
        let mut records: Vec<_> = records.into_iter().collect();
        records.sort_unstable_by_key(|(id, _)| (matches!(id, RecordId::Entry(..)), *id));
        let mut restorer = Restorer::new(me, config, now);
        for (id, record) in records {
            restorer.add(id, record)?;
        }
        restorer.finish(inc)
    }

    fn restore_metadata(&mut self, id: RecordId, record: Record) -> Result<(), Corrupt> {
        match (id, record) {
            (
                RecordId::Log(name),
                Record::Log {
                    applied,
                    dead,
                    collected,
                },
            ) if is_sound(&applied, &dead, collected) && !self.logs.contains(name) => {
                let log = self.logs.open(name);
                log.applied = applied;
                log.dead = dead;
                log.collected = collected;
                self.logs.refresh();
            }
            (RecordId::Floor(origin), Record::Floor(inc)) => self.floors.restore(origin, inc),
            (RecordId::Map, Record::Map { epoch }) => {
                self.epoch = Epoch::new(self.config.retention(), epoch);
            }
            (RecordId::Uptime, Record::Uptime(uptime)) => self.ages.restore(self.now, uptime),
            (RecordId::Replica(member), Record::Replica(stored)) => {
                self.are_absences_stored = true;
                // The disk may come from a node with another key.
                if member != self.me().origin {
                    self.absences.restore(self.now, member, stored);
                }
            }
            _ => return Err(Corrupt::Record(id)),
        }
        Ok(())
    }

    fn restore_entry(
        &mut self,
        id: RecordId,
        record: Record,
        steps: &BTreeMap<LogName, Vec<Step>>,
    ) -> Result<(), Corrupt> {
        let (
            RecordId::Entry(name, seq),
            Record::Entry {
                pair,
                hlc,
                writer,
                births,
                parked,
            },
        ) = (id, record)
        else {
            return Err(Corrupt::Record(id));
        };
        let log = self.logs.get(name);
        let fits = pair.bytes() <= MAX_PAIR && seq <= MAX_SEQ;
        let is_vacant = |log: &Log| log.applied.contains(seq) && !log.live.contains_key(&seq);
        let Some(log) = log.filter(|log| fits && is_vacant(log)) else {
            return Err(Corrupt::Record(id));
        };
        let add = Add {
            seq,
            hlc,
            writer,
            pair,
        };
        let age_ms = match (self.ages.uptime(), steps.get(&name)) {
            (Some(uptime), Some(steps)) => uptime.age_ms(steps, seq),
            _ => 0,
        };
        let entry = Entry::new(&log.name, add, births, self.now.mono).with_age(age_ms);
        if parked {
            self.park(entry);
        } else {
            self.insert_entry(entry);
        }
        Ok(())
    }
}
