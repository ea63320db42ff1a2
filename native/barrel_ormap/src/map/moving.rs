// SPDX-License-Identifier: Apache-2.0

//! Moves values from old logs into this node's log.
//!
//! The log of a writer that never returns would be kept for ever. So one node, the *lead*,
//! rewrites its values as operations of its own log. A copy keeps its stamp and its *birth*: the
//! origin and number of the first write. The caller selects the lead: the live node with the
//! lowest id. On every replica the copy replaces the original without a visible change. Two leads
//! in a partition do no harm, because all replicas rank the copies of a value in the same way.
//!
//! A lead that has been away for long might move a value whose removal the other nodes have
//! already collected. A replica that has applied the first write but no longer has the value knows
//! that it was removed, and drops the copy. A replica moves nothing during a reset, because it may
//! hold removed values.

use std::sync::Arc;
use std::time::Duration;

use crate::delta::MAX_BATCH;
use crate::hlc::Now;
use crate::node_id::NodeId;

use super::LwwMap;
use super::entry::{Entry, LogName};

/// The interval between batches when a writer moves its own old values. An estimate.
const MOVE_INTERVAL: Duration = Duration::from_secs(1);

impl LwwMap {
    /// Marks a writer as departed. Its values stay. After [`Config::departed_after`](super::Config)
    /// the lead moves them, unless [`LwwMap::show`] is called first.
    pub fn depart(&mut self, now: Now, origin: NodeId) {
        self.now = now;
        // The set is bounded by the maximum number of logs.
        if origin != self.me.origin && self.departed.len() < self.config.max_logs {
            self.departed.entry(origin).or_insert(now.mono);
        }
        self.hide(origin);
    }

    /// Sets whether this node moves the values of departed writers. It must not be the lead while
    /// most of the cluster seems to have departed.
    pub fn set_lead(&mut self, lead: bool) {
        self.lead = lead;
    }

    /// Returns true if peers have closed this incarnation's log after a long absence. They then
    /// ignore its writes until [`LwwMap::reincarnate`] is called.
    pub fn is_disowned(&self) -> bool {
        self.disowned
    }

    /// Returns the latest incarnation of this node that peers have closed, of which a peer has
    /// operations that this replica did not write, or that this replica has ended. Call
    /// [`LwwMap::reincarnate`] with a higher one.
    #[must_use]
    pub fn poll_clash(&mut self) -> Option<u64> {
        let clash = self.clash.take().filter(|inc| *inc >= self.me.inc);
        clash.max(self.ended.take())
    }

    /// Continues in the log of the next incarnation, which peers accept once the node has taken it.
    pub(super) fn end_incarnation(&mut self) {
        self.ended = Some(self.me.inc);
        self.start_log(self.me.inc.saturating_add(1));
    }

    /// Continues with a new incarnation and keeps the old log, as a restart does. Only this replica
    /// may have written that log. A replica that is further already reports a clash instead.
    pub fn start_log(&mut self, inc: u64) {
        if inc > self.me.inc {
            self.me.inc = inc;
            (self.seq, self.published, self.lost) = (0, 0, 0);
            self.disowned = false;
        } else if inc < self.me.inc {
            self.ended = Some(self.me.inc - 1);
        }
    }

    /// Continues with a new incarnation after a [clash](LwwMap::poll_clash). The live entries of the
    /// old incarnation are rewritten, because peers may have different operations under their dots.
    /// The old log is fetched again, so a value of it whose removal was collected can reappear.
    pub fn reincarnate(&mut self, inc: u64) {
        let old = self.me;
        self.start_log(inc);
        if self.me == old {
            return;
        }
        let live = self.logs.get(&old).map(|log| log.live.values());
        let live: Vec<Arc<Entry>> = live.into_iter().flatten().cloned().collect();
        for entry in live {
            self.append(|log, seq, _| entry.rewritten(log, seq));
            let left = self
                .logs
                .get(&old)
                .is_some_and(|log| log.live.contains_key(&entry.seq));
            if left {
                self.drop_live(&entry);
            }
        }
        // Peers may have different entries under these dots, so fetch the old log like any other.
        self.forget_log(old);
        self.finish_update();
    }

    /// Moves a batch of values if any are due.
    pub(super) fn move_values(&mut self) {
        if self.resets.is_in_progress() || !self.has_room_for_log(self.me) {
            return;
        }
        let departed = self.to_move();
        let mut logs: Vec<LogName> = departed.flat_map(|origin| self.logs_of(origin)).collect();
        logs.extend(self.own_to_move());
        let values = logs.iter().filter_map(|log| self.logs.get(log));
        let values = values.flat_map(|log| log.live.values());
        let values = values.filter(|entry| self.is_movable(entry));
        let batch: Vec<_> = values.take(MAX_BATCH as usize).cloned().collect();
        self.stats.moved += batch.len() as u64;
        for entry in batch {
            self.append(|log, seq, _| entry.moved(log, seq));
        }
    }

    /// Returns when values are next due to be moved.
    pub(super) fn move_at(&self) -> Option<Duration> {
        if self.resets.is_in_progress() {
            return None;
        }
        let lead = self
            .lead
            .then_some(self.departed.iter())
            .into_iter()
            .flatten();
        let departed = lead.filter(|(origin, _)| {
            let mut logs = self.logs_of(**origin);
            logs.any(|log| self.has_movable(log))
        });
        let departed = departed.map(|(_, since)| since.saturating_add(self.config.departed_after));
        let own = self
            .own_to_move()
            .map(|_| self.now.mono.saturating_add(MOVE_INTERVAL));
        departed.chain(own).min()
    }

    /// The writers whose values are to be moved now.
    fn to_move(&self) -> impl Iterator<Item = NodeId> {
        let lead = self
            .lead
            .then_some(self.departed.iter())
            .into_iter()
            .flatten();
        let due = lead
            .filter(|(_, since)| since.saturating_add(self.config.departed_after) <= self.now.mono);
        due.map(|(origin, _)| *origin)
    }

    /// Returns this node's oldest log with values, if this node has too many logs.
    fn own_to_move(&self) -> Option<LogName> {
        let many = self.logs_of(self.me.origin).count() > self.config.max_logs_per_origin / 2;
        let mut old = self.logs_of(self.me.origin).filter(|log| *log != self.me);
        (many && !self.is_unread)
            .then(|| old.find(|log| self.has_movable(*log)))
            .flatten()
    }

    fn has_movable(&self, log: LogName) -> bool {
        let mut live = self
            .logs
            .get(&log)
            .into_iter()
            .flat_map(|log| log.live.values());
        live.any(|entry| self.is_movable(entry))
    }

    /// Removals are not moved: they will be collected.
    pub(super) fn is_movable(&self, entry: &Entry) -> bool {
        let at = (entry.hlc, *entry.log, entry.seq);
        !entry.is_removal() && !self.parked.contains_key(&at)
    }
}
