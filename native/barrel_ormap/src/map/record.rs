// SPDX-License-Identifier: Apache-2.0

//! Persistence of a replica as a set of records.
//!
//! Each update changes a few records, which [`LwwMap::poll_record`] returns. All records that it
//! returns before `None` must be persisted atomically. A write may be acknowledged after that.
//! [`LwwMap::restore`] builds a replica from the records, with a new incarnation. The logs of
//! earlier incarnations are kept.

use std::collections::{BTreeMap, BTreeSet};

use crate::delta::{Add, MAX_PAIR, MAX_SEQ};
use crate::hlc::{Hlc, Now};
use crate::node_id::NodeId;
use crate::pair::Pair;
use crate::ranges::{Coverage, RangeSet};

use super::LwwMap;
use super::config::Config;
use super::entry::{Birth, Entry, LogName};
use super::epoch::Epoch;
use super::log::is_sound;
use super::stored_ages::{Step, Uptime};

/// The key of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordId {
    /// A live entry, by its dot.
    Entry(LogName, u64),
    /// The state of a log, without its entries.
    Log(LogName),
    /// The incarnation up to which a writer's logs are closed.
    Floor(NodeId),
    /// The state of the map as a whole.
    Map,
    /// The ages of the removals of a log.
    Steps(LogName),
    /// The time to which the steps refer.
    Uptime,
}

/// The contents of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// A live entry.
    Entry {
        /// Key and value.
        pair: Pair,
        /// The time of its stamp.
        hlc: Hlc,
        /// The writer, if it is not the origin of the log.
        writer: Option<NodeId>,
        /// The entry's births.
        births: Vec<Birth>,
        /// Its stamp was too far in the future.
        parked: bool,
    },
    /// A log.
    Log {
        /// Which operations are applied.
        applied: Coverage,
        /// Operations that are not applied but known to be dead.
        dead: RangeSet,
        /// The last operation whose removal was collected.
        collected: u64,
    },
    /// The last closed incarnation.
    Floor(u64),
    /// The map.
    Map {
        /// See [`Collected`](super::Collected::epoch).
        epoch: u64,
    },
    /// The ages of the removals of a log. Without them, or without the uptime, they start at 0.
    Steps(Vec<Step>),
    /// The uptime.
    Uptime(Uptime),
}

/// The records that have changed, if the map is persistent.
#[derive(Clone, Debug)]
pub(super) struct Unsaved {
    is_persistent: bool,
    ids: BTreeSet<RecordId>,
}

impl Unsaved {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            is_persistent: config.persist,
            ids: BTreeSet::new(),
        }
    }

    pub(super) fn insert(&mut self, id: RecordId) {
        if self.is_persistent {
            self.ids.insert(id);
        }
    }

    pub(super) fn contains(&self, id: RecordId) -> bool {
        self.ids.contains(&id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }
}

/// Why records cannot be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corrupt {
    /// The record's contents are invalid or do not match its key, or an entry's log is missing or
    /// has not applied it.
    Record(RecordId),
    /// The requested incarnation is not new. This is the latest one in the records.
    Incarnation(u64),
}

impl LwwMap {
    /// Returns the next changed record with its contents, or with `None` if it is to be deleted.
    /// Changes are tracked only if [`Config::persist`] is set.
    #[must_use]
    pub fn poll_record(&mut self) -> Option<(RecordId, Option<Record>)> {
        let id = self.unsaved.ids.pop_first()?;
        Some((id, self.record(id)))
    }

    /// All records.
    pub fn snapshot(&self) -> impl Iterator<Item = (RecordId, Record)> {
        let entries = self.logs.open_logs().flat_map(|log| log.live.values());
        let ids = entries
            .map(|entry| RecordId::Entry(*entry.log, entry.seq))
            .chain(self.logs.names().map(RecordId::Log))
            .chain(self.floors.writers().map(RecordId::Floor))
            .chain([RecordId::Map])
            .chain(self.ages.steps().keys().copied().map(RecordId::Steps))
            .chain([RecordId::Uptime]);
        ids.filter_map(|id| Some((id, self.record(id)?)))
    }

    /// Builds a replica with a new incarnation from records in any order. All visible entries are
    /// reported as changes.
    ///
    /// If the records exceed the limits, all are kept, and new entries are refused until there is
    /// room.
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
        let mut map = Self::new(me, inc, config);
        map.now = now;
        let (mut entries, mut steps) = (BTreeMap::new(), BTreeMap::new());
        for (id, record) in records {
            match (id, record) {
                (RecordId::Entry(..), record @ Record::Entry { .. }) => {
                    entries.insert(id, record);
                }
                (RecordId::Steps(log), Record::Steps(of_log)) => {
                    steps.insert(log, of_log);
                }
                (id, record) => map.restore_metadata(id, record)?,
            }
        }
        let latest_inc = map.logs.latest_incarnation(me).max(map.floors.get(me));
        if let Some(latest_inc) = latest_inc.filter(|latest_inc| *latest_inc >= inc) {
            return Err(Corrupt::Incarnation(latest_inc));
        }
        for (id, record) in entries {
            map.restore_entry(id, record, &steps)?;
        }
        let has_collected = |name| map.logs.get(name).is_some_and(|log| log.collected > 0);
        if map.epoch.is_unset() && map.logs.names().any(has_collected) {
            let age_ms = map.ages.uptime().map_or(0, |uptime| uptime.unsure_ms);
            map.epoch.raise(now);
            map.epoch.continue_unsure(now, me, age_ms);
        }
        map.unsaved.ids.clear();
        // An older version may have added or collected removals without changing the steps.
        for log in steps.keys().chain(map.ages.steps().keys()) {
            if steps.get(log) != map.ages.steps().get(log) {
                map.unsaved.insert(RecordId::Steps(*log));
            }
        }
        map.finish_update();
        Ok(map)
    }

    fn record(&self, id: RecordId) -> Option<Record> {
        Some(match id {
            RecordId::Entry(name, seq) => {
                let entry = self.logs.entry(name, seq)?;
                let add = entry.add();
                Record::Entry {
                    pair: add.pair,
                    hlc: add.hlc,
                    writer: add.writer,
                    births: entry.births().to_vec(),
                    parked: self.index.is_parked(entry),
                }
            }
            RecordId::Log(name) => {
                let log = self.logs.get(name)?;
                Record::Log {
                    applied: log.applied.clone(),
                    dead: log.dead.clone(),
                    collected: log.collected,
                }
            }
            RecordId::Floor(origin) => Record::Floor(self.floors.get(origin)?),
            RecordId::Map => Record::Map {
                epoch: self.epoch.stored(),
            },
            RecordId::Steps(name) => Record::Steps(self.ages.steps().get(&name)?.clone()),
            RecordId::Uptime => Record::Uptime(self.ages.uptime()?),
        })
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
                (log.applied, log.dead, log.collected) = (applied, dead, collected);
                self.logs.refresh();
            }
            (RecordId::Floor(origin), Record::Floor(inc)) => self.floors.restore(origin, inc),
            (RecordId::Map, Record::Map { epoch }) => {
                self.epoch = Epoch::new(self.config.retention(), epoch);
            }
            (RecordId::Uptime, Record::Uptime(uptime)) => self.ages.restore(self.now, uptime),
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
        let Some(log) = log.filter(|log| fits && log.applied.contains(seq)) else {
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
