// SPDX-License-Identifier: Apache-2.0

//! Finds the values that have moved by their birth.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::map::entry::{Entry, FIRST, LogName};
use crate::node_id::NodeId;

type Dot = (LogName, u64);

/// The live values that have moved, by birth and dot.
#[derive(Clone, Debug, Default)]
pub(in crate::map) struct Moved(BTreeMap<(Dot, Dot), Arc<Entry>>);

impl Moved {
    pub(in crate::map) fn insert(&mut self, entry: &Arc<Entry>) {
        if let Some(birth) = entry.moved_from() {
            let at = ((birth.log, birth.seq), entry.dot());
            self.0.insert(at, Arc::clone(entry));
        }
    }

    pub(in crate::map) fn remove(&mut self, entry: &Entry) {
        if let Some(birth) = entry.moved_from() {
            self.0.remove(&((birth.log, birth.seq), entry.dot()));
        }
    }

    pub(in crate::map) fn iter(&self) -> impl Iterator<Item = &Arc<Entry>> {
        self.0.values()
    }

    /// Iterates over the values that were born in `(from, to]` of a log, each with that operation.
    pub(in crate::map) fn born_in(
        &self,
        log: LogName,
        from: u64,
        to: u64,
    ) -> impl Iterator<Item = (u64, &Arc<Entry>)> {
        self.0
            .range(((log, from.saturating_add(1)), (FIRST, 0))..)
            .take_while(move |((birth, _), _)| *birth <= (log, to))
            .map(|((birth, _), entry)| (birth.1, entry))
    }

    /// Iterates over the values that were born in any log of a writer.
    pub(in crate::map) fn born_of(&self, writer: NodeId) -> impl Iterator<Item = &Arc<Entry>> {
        self.0
            .range(((LogName::new(writer, 0), 0), (FIRST, 0))..)
            .take_while(move |((birth, _), _)| birth.0.origin == writer)
            .map(|(_, entry)| entry)
    }
}
