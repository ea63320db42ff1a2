// SPDX-License-Identifier: Apache-2.0

//! The log that this replica writes, and its change to a new incarnation.

use std::sync::Arc;
use std::time::Duration;

use crate::delta::{MAX_BATCH, MAX_CHUNK};

use super::entry::{Entry, LogName};
use super::{LwwMap, MapDelta};

#[derive(Clone, Debug)]
pub(super) struct OwnLog {
    name: LogName,
    /// The last operation, and the last one that [`LwwMap::commit`] has returned.
    seq: u64,
    published: u64,
    /// A dropped replica of this incarnation wrote the operations up to this one. They are
    /// fetched back from peers.
    lost: u64,
    /// The highest clashing incarnation of this node, until `poll_clash` returns it.
    clash: Option<u64>,
    /// An incarnation that this replica has ended before its node, until `poll_clash` returns it.
    ended: Option<u64>,
}

impl OwnLog {
    pub(super) fn new(name: LogName, lost: u64) -> Self {
        Self {
            name,
            seq: 0,
            published: 0,
            lost,
            clash: None,
            ended: None,
        }
    }

    pub(super) fn seq(&self) -> u64 {
        self.seq
    }

    pub(super) fn report_clash(&mut self, inc: u64) {
        self.clash = self.clash.max(Some(inc));
    }

    /// Records that the lost operations up to `base` are back.
    pub(super) fn handle_fetched(&mut self, base: u64) {
        self.seq = base;
        self.published = self.published.max(base.min(self.lost));
    }

    /// If lost operations are still missing, continues in the log of the next incarnation. Peers
    /// accept that log once the node has taken the incarnation.
    pub(super) fn end_if_incomplete(&mut self) {
        if self.seq < self.lost {
            self.ended = Some(self.name.inc);
            self.start(self.name.inc.saturating_add(1));
        }
    }

    fn start(&mut self, inc: u64) {
        if inc > self.name.inc {
            self.name.inc = inc;
            (self.seq, self.published, self.lost) = (0, 0, 0);
        } else if inc < self.name.inc {
            self.ended = Some(self.name.inc - 1);
        }
    }
}

impl LwwMap {
    /// The log that this replica writes.
    pub fn me(&self) -> LogName {
        self.own.name
    }

    /// Returns the number of operations that this incarnation has written.
    pub fn written(&self) -> u64 {
        self.own.seq.max(self.own.lost)
    }

    /// Returns this node's next operations to broadcast, at most [`MAX_BATCH`] of them. Call it
    /// until it returns `None`.
    #[must_use]
    pub fn commit(&mut self) -> Option<MapDelta> {
        let OwnLog { seq, published, .. } = self.own;
        if published == seq {
            return None;
        }
        let until = seq.min(published + MAX_BATCH);
        let delta = self.chunk(self.me(), published, until, MAX_CHUNK)?;
        self.own.published = delta.delta.to;
        Some(delta)
    }

    /// Returns the latest incarnation of this node that peers have closed, of which a peer has
    /// operations that this replica did not write, or that this replica has ended. Call
    /// [`LwwMap::reincarnate`] with a higher one.
    #[must_use]
    pub fn poll_clash(&mut self) -> Option<u64> {
        let clash = self.own.clash.take().filter(|inc| *inc >= self.me().inc);
        clash.max(self.own.ended.take())
    }

    /// Continues with a new incarnation and keeps the old log, as a restart does. Only this replica
    /// may have written that log. A replica that is further already reports a clash instead.
    pub fn start_log(&mut self, inc: u64) {
        self.own.start(inc);
    }

    /// Continues with a new incarnation after a [clash](LwwMap::poll_clash). The live entries of the
    /// old incarnation are rewritten, because peers may have different operations under their dots.
    /// The old log is fetched again, so a value of it whose removal was collected can reappear.
    pub fn reincarnate(&mut self, inc: u64) {
        let old = self.me();
        self.start_log(inc);
        if self.me() == old {
            return;
        }
        let live: Vec<_> = self.logs.entries(old).cloned().collect();
        for entry in live {
            self.append(|log, seq, now| entry.rewritten(log, seq, now));
            self.drop_live(&entry);
        }
        // Peers may have different entries under these dots, so fetch the old log like any other.
        self.forget_log(old);
        self.finish_update();
    }

    /// Appends a local operation and returns true if it won its key. The caller has checked the
    /// limits.
    pub(super) fn append(
        &mut self,
        entry: impl FnOnce(&Arc<LogName>, u64, Duration) -> Entry,
    ) -> bool {
        // Peers may have a different operation with the next number.
        self.own.end_if_incomplete();
        self.own.seq += 1;
        let (name, seq, now) = (self.me(), self.own.seq, self.now.mono);
        let log = self.open_log(name);
        let entry = entry(&log.name, seq, now);
        log.cover(seq - 1, seq);
        self.insert_entry(entry)
    }
}
