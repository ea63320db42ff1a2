// SPDX-License-Identifier: Apache-2.0

//! Finds the values that have moved by their birth, and by their writer.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::map::entry::{Entry, FIRST, LogName};
use crate::node_id::NodeId;

type Dot = (LogName, u64);

#[derive(Clone, Debug, Default)]
pub(in crate::map) struct Moved {
    /// The live values that have moved, by birth and dot.
    by_birth: BTreeMap<(Dot, Dot), Arc<Entry>>,
    /// The live entries in the log of another node than their writer. A rescued one has no birth.
    by_writer: BTreeMap<(NodeId, Dot), Arc<Entry>>,
}

impl Moved {
    pub(in crate::map) fn insert(&mut self, entry: &Arc<Entry>) {
        if entry.writer() != entry.log.origin {
            self.by_writer
                .insert((entry.writer(), entry.dot()), Arc::clone(entry));
        }
        if let Some(birth) = entry.moved_from() {
            let at = ((birth.log, birth.seq), entry.dot());
            self.by_birth.insert(at, Arc::clone(entry));
        }
    }

    pub(in crate::map) fn remove(&mut self, entry: &Entry) {
        self.by_writer.remove(&(entry.writer(), entry.dot()));
        if let Some(birth) = entry.moved_from() {
            self.by_birth.remove(&((birth.log, birth.seq), entry.dot()));
        }
    }

    pub(in crate::map) fn iter(&self) -> impl Iterator<Item = &Arc<Entry>> {
        self.by_birth.values()
    }

    /// Iterates over the values that were born in `(from, to]` of a log, each with that operation.
    pub(in crate::map) fn born_in(
        &self,
        log: LogName,
        from: u64,
        to: u64,
    ) -> impl Iterator<Item = (u64, &Arc<Entry>)> {
        self.by_birth
            .range(((log, from.saturating_add(1)), (FIRST, 0))..)
            .take_while(move |((birth, _), _)| *birth <= (log, to))
            .map(|((birth, _), entry)| (birth.1, entry))
    }

    /// Iterates over the entries of a writer that are in the logs of other nodes.
    pub(in crate::map) fn written_by(&self, writer: NodeId) -> impl Iterator<Item = &Arc<Entry>> {
        self.by_writer
            .range((writer, (FIRST, 0))..)
            .take_while(move |((other, _), _)| *other == writer)
            .map(|(_, entry)| entry)
    }
}
