// SPDX-License-Identifier: Apache-2.0

//! Persistence of a replica as a set of records.
//!
//! Each update changes a few records, which [`LwwMap::poll_record`] returns. All records that it
//! returns before `None` must be persisted atomically. A write may be acknowledged after that.
//! [`LwwMap::restore`] builds a replica from the records, with a new incarnation. The logs of
//! earlier incarnations are kept.

use std::collections::BTreeSet;

use crate::hlc::Hlc;
use crate::node_id::NodeId;
use crate::pair::Pair;
use crate::ranges::{Coverage, RangeSet};

use super::LwwMap;
use super::absences::Absence;
use super::config::Config;
use super::damage::DamagedEntry;
use super::entry::{Birth, LogName};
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
    /// An entry whose record was damaged, by its dot.
    Damaged(LogName, u64),
    /// Another replica.
    Replica(NodeId),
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
    /// An entry whose record was damaged.
    Damaged(DamagedEntry),
    /// Another replica.
    Replica(Absence),
}

/// The records that have changed, if the map is persistent.
#[derive(Clone, Debug, Default)]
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
        let damaged = self.damage.dots();
        let ids = entries
            .map(|entry| RecordId::Entry(*entry.log, entry.seq))
            .chain(self.logs.names().map(RecordId::Log))
            .chain(self.floors.writers().map(RecordId::Floor))
            .chain([RecordId::Map])
            .chain(self.ages.steps().keys().copied().map(RecordId::Steps))
            .chain([RecordId::Uptime])
            .chain(damaged.map(|(name, seq)| RecordId::Damaged(name, seq)))
            .chain(self.absences.members().map(RecordId::Replica));
        ids.filter_map(|id| Some((id, self.record(id)?)))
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
            RecordId::Damaged(name, seq) => Record::Damaged(self.damage.get(name, seq)?.clone()),
            RecordId::Replica(_) if !self.are_absences_stored => return None,
            RecordId::Replica(member) => Record::Replica(self.absences.record(member)?),
        })
    }
}
