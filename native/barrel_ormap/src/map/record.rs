// SPDX-License-Identifier: Apache-2.0

//! Persistence of a replica as a set of records.
//!
//! Each update changes a few records, which [`LwwMap::poll_record`] returns. All records that it
//! returns before `None` must be persisted atomically. A write may be acknowledged after that.
//! [`LwwMap::restore`] builds a replica from the records, with a new incarnation. The logs of
//! earlier incarnations are kept.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::delta::{Add, MAX_PAIR, MAX_SEQ};
use crate::hlc::{Hlc, Now};
use crate::node_id::NodeId;
use crate::pair::Pair;
use crate::ranges::{Coverage, RangeSet};

use super::LwwMap;
use super::config::Config;
use super::entry::{Birth, Entry, LogName};
use super::limits::Restored;
use super::log::{Log, MAX_RANGES};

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
        let id = self.unsaved.pop_first()?;
        Some((id, self.record(id)))
    }

    /// All records.
    pub fn snapshot(&self) -> impl Iterator<Item = (RecordId, Record)> {
        let entries = self.logs.iter().flat_map(|(name, log)| {
            let seqs = log.live.keys();
            seqs.map(|seq| RecordId::Entry(*name, *seq))
        });
        let logs = self.logs.keys().map(|name| RecordId::Log(*name));
        let floors = self.floors.keys().map(|origin| RecordId::Floor(*origin));
        let ids = entries.chain(logs).chain(floors).chain([RecordId::Map]);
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
        let mut entries = BTreeMap::new();
        for (id, record) in records {
            match (id, record) {
                (RecordId::Entry(..), record @ Record::Entry { .. }) => {
                    entries.insert(id, record);
                }
                (id, record) => map.restore_metadata(id, record)?,
            }
        }
        let latest_inc = map.logs_of(me).last().map(|log| log.inc);
        let latest_inc = latest_inc.max(map.floors.get(&me).copied());
        if let Some(latest_inc) = latest_inc.filter(|latest_inc| *latest_inc >= inc) {
            return Err(Corrupt::Incarnation(latest_inc));
        }
        for (id, record) in entries {
            map.restore_entry(id, record)?;
        }
        map.restored = Restored {
            logs: map.logs.len(),
            floors: map.floors.len(),
            parked: map.parked.len(),
        };
        if map.epoch == 0 && map.logs.values().any(|log| log.collected > 0) {
            map.raise_epoch();
            map.mark_unsure(me);
        }
        map.touched.extend(map.logs.keys());
        map.unsaved.clear();
        map.finish_update();
        Ok(map)
    }

    pub(super) fn mark_unsaved(&mut self, id: RecordId) {
        if self.config.persist {
            self.unsaved.insert(id);
        }
    }

    fn record(&self, id: RecordId) -> Option<Record> {
        Some(match id {
            RecordId::Entry(name, seq) => {
                let entry = self.logs.get(&name)?.live.get(&seq)?;
                let add = entry.add();
                Record::Entry {
                    pair: add.pair,
                    hlc: add.hlc,
                    writer: add.writer,
                    births: entry.births().to_vec(),
                    parked: self.parked.contains_key(&(entry.hlc, name, seq)),
                }
            }
            RecordId::Log(name) => {
                let log = self.logs.get(&name)?;
                Record::Log {
                    applied: log.applied.clone(),
                    dead: log.dead.clone(),
                    collected: log.collected,
                }
            }
            RecordId::Floor(origin) => Record::Floor(*self.floors.get(&origin)?),
            RecordId::Map if self.may_hold_removed_values() => Record::Map { epoch: 0 },
            RecordId::Map => Record::Map { epoch: self.epoch },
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
            ) if is_sound(&applied, &dead, collected) => {
                let log = Log {
                    applied,
                    dead,
                    collected,
                    ..Log::new(name)
                };
                if self.logs.insert(name, log).is_some() {
                    return Err(Corrupt::Record(id));
                }
            }
            (RecordId::Floor(origin), Record::Floor(inc)) => {
                self.floors.insert(origin, inc);
            }
            (RecordId::Map, Record::Map { epoch }) => self.epoch = epoch,
            _ => return Err(Corrupt::Record(id)),
        }
        Ok(())
    }

    fn restore_entry(&mut self, id: RecordId, record: Record) -> Result<(), Corrupt> {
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
        let log = self.logs.get(&name);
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
        let entry = Entry::new(&Arc::clone(&log.name), add, births, self.now.mono);
        if parked {
            self.park(entry);
        } else {
            self.insert_entry(entry);
        }
        Ok(())
    }
}

/// Returns true if a log's state is valid: the cloud lies beyond the base, no operation is both
/// applied and dead, and `collected` is not beyond the applied operations.
pub(super) fn is_sound(applied: &Coverage, dead: &RangeSet, collected: u64) -> bool {
    let Coverage { base, cloud } = applied;
    let last = applied.top().max(dead.last().unwrap_or(0)).max(*base);
    let beyond = |first: u64| first.saturating_sub(1) > *base;
    let apart = |(first, last)| first > *base && cloud.missing(first, last) == [(first, last)];
    cloud.len() <= MAX_RANGES
        && dead.len() <= MAX_RANGES
        && last <= MAX_SEQ
        && collected <= applied.top()
        && cloud.iter().all(|(first, _)| beyond(first))
        && dead.iter().all(apart)
}
