// SPDX-License-Identifier: Apache-2.0

//! Decides when a replica follows a peer that has closed logs.
//!
//! A replica refuses a moved value whose birth is in a closed log, unless it holds an earlier copy.
//! So it must first have the peer's copies. Having the peer's operations is not enough: an
//! operation arrives without its copy if the sender has moved the value again.

use std::collections::BTreeSet;

use crate::digest::Summary;
use crate::node_id::NodeId;

use super::LwwMap;
use super::compare::open_logs;
use super::entry::LogName;

/// Where this replica may lack values of a peer, although it has applied their operations.
#[derive(Default)]
pub(super) struct Gaps {
    /// A log has the same operations on both replicas, but other values.
    has_other_values: bool,
    /// Writers with a log whose values cannot be compared, because its operations differ.
    uncompared: BTreeSet<NodeId>,
}

impl Gaps {
    /// Whether a value from this writer's closed logs may be missing. New operations of other
    /// writers do not count, because a busy map always has some in transit.
    pub(super) fn concern(&self, writer: NodeId) -> bool {
        self.has_other_values || self.uncompared.contains(&writer)
    }
}

impl LwwMap {
    /// Compares the open logs with a peer's summaries of them.
    pub(super) fn find_gaps(&self, summaries: &[Summary]) -> Gaps {
        let mut gaps = Gaps::default();
        for (name, theirs) in open_logs(summaries) {
            let Some(log) = self.logs.get(&name) else {
                continue;
            };
            let ours = log.summary(&self.config.audit_key);
            if (ours.base, ours.cloud) == (theirs.base, theirs.cloud) {
                gaps.has_other_values |= ours.audit != theirs.audit;
            } else {
                gaps.uncompared.insert(name.origin);
            }
        }
        gaps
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

    /// Takes over the floors of a peer whose operations are all applied here. Otherwise this replica
    /// would accept the removed values of a log that it never saw. Writers without an open log are
    /// left out, so that their floors end with the replicas that knew them.
    pub(super) fn adopt_floors(&mut self, peer: NodeId, gaps: &Gaps) {
        let offered = self
            .offered_floors
            .extract_if(.., |writer, (_, of)| *of == peer && !gaps.concern(*writer));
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
