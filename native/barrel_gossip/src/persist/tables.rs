//! The tables of the file, and the writing of their rows.
//!
//! A [`Table`] of the gossip node is several tables of redb, because a version takes a row that it
//! does not know for damage, but ignores a table that it does not know.
//!
//! ```text
//! map <id>             entries, logs, floors     all versions
//! map <id> ages        the ages of removals
//! map <id> damaged     entries that are missing
//! map <id> checksums   the journal of checksums  also for `node` and `peers`
//! map <id> tail        its latest records
//! ```

use std::collections::BTreeSet;

use barrel_node::{Table, Topic, is_age_key, is_damaged_key};
use bytes::Bytes;
use redb::{Database, ReadTransaction, TableDefinition, TableHandle, WriteTransaction};

use super::{checksums, journal};

/// A row to write. Without a value it is deleted.
pub(super) type Change<'a> = (&'a Bytes, Option<&'a Bytes>);

/// One of the tables of redb that make up a [`Table`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Main,
    Ages,
    Damaged,
    Chunks,
    Tail,
}

impl Part {
    pub(super) const WITH_ROWS: [Self; 3] = [Self::Main, Self::Ages, Self::Damaged];

    fn of(table: Table, key: &[u8]) -> Self {
        match table {
            Table::Map(_) if is_age_key(key) => Self::Ages,
            Table::Map(_) if is_damaged_key(key) => Self::Damaged,
            _ => Self::Main,
        }
    }

    pub(super) fn name(self, table: Table) -> String {
        let main = match table {
            Table::Node => "node".into(),
            Table::Peers => "peers".into(),
            Table::Map(map) => format!("map {:016x}", map.0),
        };
        main + self.suffix()
    }

    pub(super) fn suffix(self) -> &'static str {
        match self {
            Self::Main => "",
            Self::Ages => " ages",
            Self::Damaged => " damaged",
            Self::Chunks => " checksums",
            Self::Tail => " tail",
        }
    }
}

pub(super) fn definition(name: &str) -> TableDefinition<'_, &'static [u8], &'static [u8]> {
    TableDefinition::new(name)
}

/// Returns the tables that have rows or checksums.
pub(super) fn list(reading: &ReadTransaction) -> Result<BTreeSet<Table>, redb::Error> {
    let handles = reading.list_tables()?;
    Ok(handles.filter_map(|handle| parse(handle.name())).collect())
}

fn parse(name: &str) -> Option<Table> {
    match name.strip_suffix(Part::Tail.suffix()).unwrap_or(name) {
        "node" => Some(Table::Node),
        "peers" => Some(Table::Peers),
        other => {
            let id = u64::from_str_radix(other.strip_prefix("map ")?, 16).ok()?;
            Some(Table::Map(Topic(id)))
        }
    }
}

/// Begins a transaction that is durable when its commit returns.
pub(super) fn begin_write(database: &Database) -> Result<WriteTransaction, redb::Error> {
    let mut writing = database.begin_write()?;
    writing.set_durability(redb::Durability::Immediate)?;
    Ok(writing)
}

/// Writes rows with their checksums. Rows in the order of their keys are fastest.
pub(super) fn write(
    writing: &WriteTransaction,
    table: Table,
    changes: &[Change],
) -> Result<(), redb::Error> {
    let part_of = |(key, _): &Change| Part::of(table, key);
    for run in changes.chunk_by(|one, other| part_of(one) == part_of(other)) {
        let mut open = writing.open_table(definition(&part_of(&run[0]).name(table)))?;
        for (key, value) in run {
            match value {
                Some(value) => open.insert(key.as_ref(), value.as_ref())?,
                None => open.remove(key.as_ref())?,
            };
        }
    }
    journal::append(writing, table, checksums::to_records(table, changes))
}

pub(super) fn delete(writing: &WriteTransaction, table: Table) -> Result<(), redb::Error> {
    for part in Part::WITH_ROWS
        .into_iter()
        .chain([Part::Chunks, Part::Tail])
    {
        writing.delete_table(definition(&part.name(table)))?;
    }
    Ok(())
}
