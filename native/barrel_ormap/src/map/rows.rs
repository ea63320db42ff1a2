// SPDX-License-Identifier: Apache-2.0

//! The packed form of logs without live entries.

use std::collections::BTreeMap;

use crate::audit::AuditKey;
use crate::digest::Summary;
use crate::ranges::{Coverage, RangeSet};

use super::entry::LogName;
use super::log::{Log, empty_summary};
use super::span::Span;

/// A log without live entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row {
    /// The log.
    pub name: LogName,
    /// All operations up to this one are applied.
    pub base: u64,
    /// The last operation whose removal was collected.
    pub collected: u64,
}

const _: () = assert!(size_of::<Row>() == 40);

impl Row {
    /// The summary of the log, if it has no gaps.
    pub fn summary(&self) -> Summary {
        Summary {
            base: self.base,
            ..empty_summary(self.name)
        }
    }
}

/// What a log knows beyond its base. A writer that is killed can leave that for ever.
#[derive(Clone, Debug, Default)]
struct Gaps {
    cloud: RangeSet,
    dead: RangeSet,
}

/// A sorted vector of rows for each bucket of the digest. A tree would take twice the memory.
#[derive(Clone, Debug, Default)]
pub(super) struct Rows {
    buckets: BTreeMap<u8, Vec<Row>>,
    gaps: BTreeMap<LogName, Gaps>,
    len: usize,
}

impl Rows {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn find(&self, name: LogName) -> Option<&Row> {
        let rows = self.buckets.get(&name.origin.bucket())?;
        let at = rows.binary_search_by_key(&name, |row| row.name).ok()?;
        Some(&rows[at])
    }

    pub(super) fn has_gaps(&self, name: LogName) -> bool {
        self.gaps.contains_key(&name)
    }

    pub(super) fn within(&self, span: Span) -> &[Row] {
        let Some(rows) = self.buckets.get(&span.bucket()) else {
            return &[];
        };
        let from = rows.partition_point(|row| row.name < span.first());
        let to = rows.partition_point(|row| row.name <= span.last());
        &rows[from..to]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Row> {
        self.buckets.values().flatten()
    }

    pub(super) fn summary(&self, row: &Row, key: &AuditKey) -> Summary {
        if self.has_gaps(row.name) {
            self.unpack(row).summary(key)
        } else {
            row.summary()
        }
    }

    pub(super) fn unpack(&self, row: &Row) -> Log {
        let Gaps { cloud, dead } = self.gaps.get(&row.name).cloned().unwrap_or_default();
        Log {
            applied: Coverage {
                base: row.base,
                cloud,
            },
            dead,
            collected: row.collected,
            ..Log::new(row.name)
        }
    }

    /// Packs a log that has no live entries and no row.
    pub(super) fn insert(&mut self, log: Log) {
        let name = *log.name;
        let rows = self.buckets.entry(name.origin.bucket()).or_default();
        if rows.len() == rows.capacity() {
            // Doubling would leave up to half of the memory unused.
            rows.reserve_exact(4 + rows.len() / 8);
        }
        let row = Row {
            name,
            base: log.applied.base,
            collected: log.collected,
        };
        rows.insert(rows.partition_point(|row| row.name < name), row);
        self.len += 1;
        let (cloud, dead) = (log.applied.cloud, log.dead);
        if !cloud.is_empty() || !dead.is_empty() {
            self.gaps.insert(name, Gaps { cloud, dead });
        }
    }

    pub(super) fn remove(&mut self, name: LogName) -> Option<Log> {
        let rows = self.buckets.get_mut(&name.origin.bucket())?;
        let at = rows.binary_search_by_key(&name, |row| row.name).ok()?;
        let row = rows.remove(at);
        let log = self.unpack(&row);
        self.gaps.remove(&name);
        self.len -= 1;
        Some(log)
    }
}
