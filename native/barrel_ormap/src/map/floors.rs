// SPDX-License-Identifier: Apache-2.0

//! Decides when a replica follows a peer that has closed logs.
//!
//! A replica refuses a moved value whose birth is in a closed log, unless it holds an earlier copy.
//! So it must first have the peer's copies. Having the peer's operations is not enough: an
//! operation arrives without its copy if the sender has moved the value again.

use crate::digest::Summary;
use crate::node_id::NodeId;

use super::LwwMap;
use super::compare::open_logs;
use super::entry::LogName;

/// A broadcast write of at most this age shows that its log is still written. A writer needs about
/// as long to restart and move its values.
pub(super) const RECENT_MS: u64 = 1_000;

impl LwwMap {
    /// Returns false if this replica may lack a moved value that the peer holds.
    ///
    /// No value moves out of a log that is still written. Such logs are left out, because in a busy
    /// map they always differ.
    pub(super) fn has_values_of(&self, summaries: &[Summary]) -> bool {
        open_logs(summaries).into_iter().all(|(name, theirs)| {
            self.logs.get(&name).is_none_or(|log| {
                name == self.me || log.was_current || log.summary(&self.config.audit_key) == *theirs
            })
        })
    }

    /// Notes that a peer has closed a writer's logs up to `floor`.
    pub(super) fn offer_floor(&mut self, peer: NodeId, floor: LogName) {
        if self.floors.get(&floor.origin) < Some(&floor.inc) {
            if self.offered_floors.len() >= self.config.max_logs {
                self.offered_floors.pop_first();
            }
            self.offered_floors.insert(floor.origin, (floor.inc, peer));
        }
    }

    /// Takes over the floors of a peer whose operations and values are here. Otherwise this replica
    /// would accept the removed values of a log that it never saw. Writers without an open log are
    /// left out, so that their floors end with the replicas that knew them.
    pub(super) fn adopt_floors(&mut self, peer: NodeId) {
        let offered = self.offered_floors.extract_if(.., |_, (_, of)| *of == peer);
        let floors: Vec<_> = offered
            .map(|(origin, (inc, _))| LogName { origin, inc })
            .collect();
        for floor in floors {
            let is_written = floor.origin == self.me.origin && floor.inc >= self.me.inc;
            if !is_written && self.logs_of(floor.origin).next().is_some() {
                self.raise_floor(floor);
            }
        }
    }
}
