// SPDX-License-Identifier: Apache-2.0

//! Follows a peer that has closed logs.
//!
//! A replica refuses a moved value whose birth is in a closed log, unless it holds an earlier copy.
//! So it must first have the peer's copies. Having the peer's operations is not enough: an
//! operation arrives without its copy if the sender has moved the value again.
//!
//! Values that have moved *into* a closed log are *stranded*. The live set of that log does not decide
//! about them, so the replica asks for those of their births. A value that the peer holds, or has yet
//! to fetch, moves on to this node's log.
//!
//! An older node also closes a log when a writer has more logs than it keeps. That floor is
//! *doubtful*: it covers all earlier logs, also those that the node never had. So their entries are
//! *rescued*: written again as new operations. A removed value may return by that, if this replica was
//! away for a horizon, but no value is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::delta::{LiveSet, MAX_SEQ};
use crate::digest::{Summary, Want};
use crate::map::entry::{Entry, LogName};
use crate::map::log::{empty_summary, has_operations};
use crate::map::record::RecordId;
use crate::map::reset::live_set_request;
use crate::map::{Comparison, LwwMap, Span};
use crate::node_id::NodeId;

/// A summary with this base is a floor: the writer's logs up to this incarnation are closed, except
/// for those that have a summary of their own.
const CLOSED: u64 = u64::MAX;

/// The most floors of each kind. The versions that make floors keep no more.
const MAX_FLOORS: usize = 32_768;

/// Every older version keeps this many logs of one writer.
const KEPT_LOGS: usize = 16;

/// A broadcast write of at most this age shows that its log is still written. A writer needs about
/// as long to restart and move its values.
pub(in crate::map) const RECENT_MS: u64 = 1_000;

pub(in crate::map) fn is_floor(summary: &Summary) -> bool {
    summary.base == CLOSED
}

#[derive(Clone, Debug, Default)]
pub(in crate::map) struct Floors {
    /// A writer's logs up to this incarnation are closed, unless the replica has them.
    own: BTreeMap<NodeId, u64>,
    /// The floors of peers that this replica has handled, where they were above its own.
    seen: BTreeMap<NodeId, Seen>,
    /// Higher floors, each with the peer that has it, until this replica has caught up with that peer.
    offered: BTreeMap<NodeId, (u64, NodeId)>,
    /// Logs with stranded values, each with the peer that has closed it.
    stranded: BTreeMap<LogName, NodeId>,
}

#[derive(Clone, Copy, Debug)]
struct Seen {
    inc: u64,
    is_doubtful: bool,
    /// A log below the floor has arrived since, so the floor was judged without it.
    has_late_log: bool,
}

impl Floors {
    pub(in crate::map) fn get(&self, writer: NodeId) -> Option<u64> {
        self.own.get(&writer).copied()
    }

    pub(in crate::map) fn writers(&self) -> impl Iterator<Item = NodeId> {
        self.own.keys().copied()
    }

    pub(in crate::map) fn restore(&mut self, writer: NodeId, inc: u64) {
        self.own.insert(writer, inc);
    }

    pub(in crate::map) fn is_below_seen(&self, name: LogName) -> bool {
        self.seen
            .get(&name.origin)
            .is_some_and(|seen| name.inc <= seen.inc)
    }

    pub(in crate::map) fn note_late_log(&mut self, writer: NodeId) {
        self.seen
            .entry(writer)
            .and_modify(|seen| seen.has_late_log = true);
    }

    /// Iterates over the floors of all writers that can have a log in the span.
    pub(in crate::map) fn summaries(&self, span: Span) -> impl Iterator<Item = Summary> {
        let floors = self.own.range(span.first().origin..=span.last().origin);
        floors.map(|(origin, inc)| Summary {
            base: CLOSED,
            ..empty_summary(LogName::new(*origin, *inc))
        })
    }
}

/// Inserts a floor. Returns the arbitrary writer whose floor has made room for it.
fn insert_bounded<T>(all: &mut BTreeMap<NodeId, T>, writer: NodeId, floor: T) -> Option<NodeId> {
    let is_full = all.len() >= MAX_FLOORS && !all.contains_key(&writer);
    let evicted = if is_full { all.pop_first() } else { None };
    all.insert(writer, floor);
    evicted.map(|(writer, _)| writer)
}

impl LwwMap {
    /// Returns true if the log is closed: it is fully applied and has no live entries.
    pub(in crate::map) fn is_closed(&self, name: LogName) -> bool {
        self.floors.get(name.origin) >= Some(name.inc) && !self.logs.contains(name)
    }

    /// Handles the news that a peer has closed a writer's logs up to `floor`. This replica may have
    /// missed removals in them, and no operation will say so. It takes them over as collected.
    pub(in crate::map) fn handle_floor(&mut self, peer: NodeId, floor: LogName) {
        if self.closes_own_log(floor) {
            // The peer ignores the writes of this incarnation.
            self.own.report_clash(floor.inc);
        }
        if self.floors.get(floor.origin) >= Some(floor.inc) {
            return;
        }
        insert_bounded(&mut self.floors.offered, floor.origin, (floor.inc, peer));
        let before = self.floors.seen.get(&floor.origin);
        if peer != self.me().origin && before.is_none_or(|seen| seen.inc < floor.inc) {
            // Beside the logs that it kept, the peer made room for one and lacked another. This is
            // decided now, because the sync adds the later logs of the writer.
            let is_doubtful = before.is_some_and(|seen| seen.is_doubtful)
                || self.logs.count(Span::of_writer(floor.origin)) >= KEPT_LOGS + 2;
            let seen = Seen {
                inc: floor.inc,
                is_doubtful,
                has_late_log: before.is_some_and(|seen| seen.has_late_log),
            };
            insert_bounded(&mut self.floors.seen, floor.origin, seen);
            self.epoch.raise(self.now);
            self.epoch.mark_unsure(self.now, peer);
        }
    }

    fn closes_own_log(&self, floor: LogName) -> bool {
        floor.origin == self.me().origin && floor.inc >= self.me().inc
    }

    /// Closes the logs that the peer has closed, or adds the requests that will empty them.
    pub(in crate::map) fn follow_closed_logs(&mut self, found: &Comparison, wants: &mut Vec<Want>) {
        if found.closed.is_empty() {
            return;
        }
        // A missing operation may carry a value that has moved out of such a log. Once that log is
        // closed, the value counts as dead.
        let is_behind = found.is_cut() || wants.iter().any(|want| want.base < MAX_SEQ);
        let has_values = self.has_values_of(found);
        let mut requests = BTreeSet::new();
        for &name in &found.closed {
            let is_empty = self.logs.entries(name).next().is_none();
            if is_behind || name == self.me() {
                requests.insert(name);
            } else if !is_empty {
                requests.insert(name);
                requests.extend(self.mark_stranded(found.peer(), name));
            } else if has_values {
                self.forget_log(name);
                self.floors.stranded.remove(&name);
                self.raise_floor(name);
            }
            // An empty log that lacks values makes no request, so the sync goes on to the repairs.
        }
        for want in wants.iter().filter(|want| want.base >= MAX_SEQ) {
            requests.remove(&LogName::new(want.origin, want.inc));
        }
        wants.extend(requests.into_iter().map(|name| live_set_request(name, 0)));
    }

    /// Returns false if this replica may lack a moved value that the peer holds.
    ///
    /// No value moves out of a log that is still written. Such logs are left out, because in a busy
    /// map they always differ.
    fn has_values_of(&self, found: &Comparison) -> bool {
        let mut listed = found.summaries().filter(|theirs| has_operations(theirs));
        found.is_exhaustive()
            && listed.all(|theirs| {
                let name = LogName::of(theirs);
                name == self.me()
                    || self.logs.get(name).is_none_or(|log| log.was_current)
                    || self.logs.summary(name) == *theirs
            })
    }

    /// Takes over the floors of a peer whose operations and values are here. Otherwise this replica
    /// would accept the removed values of a log that it never saw. Writers without an open log are
    /// left out, so that their floors end with the replicas that knew them.
    pub(in crate::map) fn adopt_floors(&mut self, found: &Comparison) {
        if self.floors.offered.is_empty() || !self.has_values_of(found) {
            return;
        }
        let offered = &mut self.floors.offered;
        let floors: Vec<_> = offered
            .extract_if(.., |_, (_, peer)| *peer == found.peer())
            .map(|(origin, (inc, _))| LogName::new(origin, inc))
            .collect();
        for floor in floors {
            if !self.closes_own_log(floor) && self.logs.latest_incarnation(floor.origin).is_some() {
                self.raise_floor(floor);
            }
        }
    }

    fn raise_floor(&mut self, name: LogName) {
        let inc = name.inc.max(self.floors.get(name.origin).unwrap_or(0));
        if let Some(evicted) = insert_bounded(&mut self.floors.own, name.origin, inc) {
            self.unsaved.insert(RecordId::Floor(evicted));
        }
        self.unsaved.insert(RecordId::Floor(name.origin));
    }

    fn has_doubtful_floor(&self, name: LogName) -> bool {
        match self.floors.seen.get(&name.origin) {
            Some(seen) if seen.is_doubtful => true,
            Some(seen) if !seen.has_late_log => false,
            // The logs of an upgraded writer grow in number, which says nothing about its closed ones.
            _ => {
                self.logs.contains(name)
                    && self.logs.count(Span::of_writer(name.origin)) > KEPT_LOGS
            }
        }
    }

    /// Takes the entries out of `dead` and rescues them, if the live set is that of a log below a
    /// doubtful floor. Returns true if there were any.
    pub(in crate::map) fn rescue(
        &mut self,
        name: LogName,
        set: &LiveSet,
        dead: &mut Vec<Arc<Entry>>,
    ) -> bool {
        if dead.is_empty() || set.complete < MAX_SEQ || !self.has_doubtful_floor(name) {
            return false;
        }
        // A parked entry stays where it is until it is due.
        dead.retain(|entry| !self.index.is_parked(entry));
        let has_any = !dead.is_empty();
        for entry in dead.drain(..) {
            self.append(|log, seq, now| entry.rescued(log, seq, now));
            self.stats.moved += 1;
            if entry.is_removal() {
                self.forget(&entry);
                self.epoch.raise(self.now);
            }
        }
        has_any
    }

    /// Returns the logs to ask about. This replica has applied all operations of the peer.
    fn mark_stranded(&mut self, peer: NodeId, closed: LogName) -> BTreeSet<LogName> {
        let entries = self.logs.entries(closed);
        let births = entries.filter_map(|entry| entry.moved_from());
        let births: BTreeSet<_> = births.map(|birth| birth.log).collect();
        if !births.is_empty() {
            self.floors.stranded.insert(closed, peer);
        }
        births
    }

    /// Moves the stranded values that were born in `name`, or adds them to `dead`, which has those
    /// that the live set declares dead. Returns true if any has moved.
    pub(in crate::map) fn settle_stranded(
        &mut self,
        peer: NodeId,
        name: LogName,
        set: &LiveSet,
        dead: &mut Vec<Arc<Entry>>,
    ) -> bool {
        if peer == self.me().origin || self.floors.stranded.is_empty() {
            return false;
        }
        let known: BTreeSet<_> = dead.iter().map(|entry| entry.dot()).collect();
        let is_last_part = set.until >= set.complete;
        let until = if is_last_part { u64::MAX } else { set.until };
        let mut live = Vec::new();
        for (birth, entry) in self.moved.born_in(name, set.above, until) {
            let is_stranded = self.floors.stranded.get(&entry.log) == Some(&peer);
            if !is_stranded || known.contains(&entry.dot()) || self.index.is_parked(entry) {
                continue;
            }
            if self.logs.contains(name) || set.live.binary_search(&birth).is_ok() {
                live.push(Arc::clone(entry));
            } else {
                dead.push(Arc::clone(entry));
            }
        }
        if live.is_empty() || !dead.is_empty() {
            return false;
        }
        for entry in live {
            self.append(|log, seq, now| entry.moved(log, seq, now));
            self.stats.moved += 1;
        }
        true
    }
}
