// SPDX-License-Identifier: Apache-2.0

//! Builds the deltas that answer a peer's requests.
//!
//! There are three kinds. A *chunk* carries the live entries of a range of operations, which the
//! peer then marks as applied. A *live set* lists the live dots, so that the peer can drop the
//! rest. A *repair* carries all live entries, for a peer that has lost some.

use crate::delta::{Add, Delta, LiveSet, MAX_CHUNK, MAX_SEQ, Removes, distance_len};
use crate::digest::{MAX_HAVE, Want};
use crate::node_id::NodeId;
use crate::ranges::{Coverage, RangeSet};

use super::LwwMap;
use super::delta::{Ages, Collected, MapDelta, overhead, per_birth, per_range};
use super::entry::{Birth, LogName};
use super::log::Log;

impl LwwMap {
    /// Answers a request with about `budget` bytes, but at least one delta if there is any. If the
    /// answer is partial, the requester asks again.
    pub fn answer(&self, want: &Want, budget: usize) -> Vec<MapDelta> {
        let name = LogName {
            origin: want.origin,
            inc: want.inc,
        };
        let size = budget.min(MAX_CHUNK);
        if let Some(above) = want.repair {
            if self.epoch.may_hold_removed_values() {
                return Vec::new();
            }
            return self.repair_delta(name, above, size).into_iter().collect();
        }
        if want.base >= MAX_SEQ {
            return vec![self.live_set_delta(name, want.sweep.upto, size)];
        }
        let Some(log) = self.logs.get(name) else {
            return Vec::new();
        };
        let mut cloud = RangeSet::new();
        for &(first, last) in want.have.iter().take(MAX_HAVE) {
            cloud.insert(first, last);
        }
        let theirs = Coverage {
            base: want.base,
            cloud,
        };
        let ours = [(1, log.applied.base)].into_iter();
        let ours = ours.chain(log.applied.cloud.iter());
        let lacking = ours.flat_map(|(first, last)| theirs.missing(first.saturating_sub(1), last));
        let mut deltas = Vec::new();
        let mut left = budget;
        for (first, last) in lacking {
            let mut from = first - 1;
            while from < last {
                if left == 0 && !deltas.is_empty() {
                    return deltas;
                }
                let Some(mut chunk) = self.chunk(name, from, last, left.min(MAX_CHUNK)) else {
                    return deltas;
                };
                chunk.ages = self.ages_of(name, &chunk.delta.adds);
                from = chunk.delta.to;
                left = left.saturating_sub(chunk.encoded_len());
                deltas.push(chunk);
            }
        }
        deltas
    }

    fn ages_of(&self, name: LogName, adds: &[Add]) -> Ages {
        let removals = adds.iter().filter(|add| add.pair.value().is_empty());
        let removals = removals
            .filter_map(|add| self.logs.entry(name, add.seq))
            .filter(|removal| !self.index.is_parked(removal))
            .map(|removal| (removal.seq, removal.age_ms(self.now.mono)));
        Ages {
            removals: removals.collect(),
            unsure_ms: self.epoch.unsure_ms(self.now),
        }
    }

    /// Returns the operations `(from, to]` of one log, for a peer that missed their broadcast.
    ///
    /// Returns `None` if they are not all applied here, if a removal among them may have been
    /// collected, or if they do not fit into one chunk.
    pub fn delta(&self, origin: NodeId, inc: u64, from: u64, to: u64) -> Option<MapDelta> {
        let name = LogName { origin, inc };
        let log = self.logs.get(name)?;
        if from >= to || !log.applied.contains_all(from, to) {
            return None;
        }
        // Up to `collected`, an operation without an entry may be a collected removal. Counting
        // entries instead of operations keeps this check fast.
        let forgotten = to.min(log.collected);
        let is_complete = forgotten <= from || {
            let live = log.live.range(from + 1..forgotten + 1).count();
            live as u64 == forgotten - from
        };
        let delta = is_complete.then(|| self.chunk(name, from, to, MAX_CHUNK))??;
        (delta.delta.to == to && delta.encoded_len() <= MAX_CHUNK).then_some(delta)
    }

    /// Whether the operation is applied here.
    pub fn covers(&self, origin: NodeId, inc: u64, seq: u64) -> bool {
        let name = LogName { origin, inc };
        let log = self.logs.get(name);
        log.is_some_and(|log| log.applied.contains(seq)) || self.is_closed(name)
    }

    /// Returns true if the operations `(from, to]` of one log are applied, or the log is closed.
    pub fn covers_all(&self, origin: NodeId, inc: u64, from: u64, to: u64) -> bool {
        let name = LogName { origin, inc };
        self.logs.has_applied(name, from, to) || self.is_closed(name)
    }

    /// Returns the live entries of `(from, until]`: about `size` bytes, but at least one operation.
    pub(super) fn chunk(
        &self,
        name: LogName,
        from: u64,
        until: u64,
        size: usize,
    ) -> Option<MapDelta> {
        let log = self.logs.get(name)?;
        let (mut adds, mut births) = (Vec::new(), Vec::new());
        let (mut to, mut bytes) = (until, overhead());
        for (seq, add, own) in self.live_in(&log, from, until) {
            bytes += add.encoded_len() + own.len() * per_birth();
            if bytes > size && !adds.is_empty() {
                to = seq - 1;
                break;
            }
            adds.push(add);
            births.extend(own.iter().map(|birth| (seq, *birth)));
        }
        let removes = Removes::List(Vec::new());
        Some(self.build_delta(&log, (from, to), adds, births, removes))
    }

    /// Iterates over the live entries of `(from, until]`.
    ///
    /// A value that has moved to another log is included under its birth. A peer that applied the
    /// operation without the value would treat the moved copy as dead.
    fn live_in<'a>(
        &'a self,
        log: &'a Log,
        from: u64,
        until: u64,
    ) -> impl Iterator<Item = (u64, Add, &'a [Birth])> + 'a {
        let end = until.max(from) + 1;
        let mut here = log.live.range(from + 1..end).peekable();
        let mut moved = self.moved.born_in(*log.name, from, until).peekable();
        std::iter::from_fn(move || {
            let seq = moved.peek().map(|(seq, _)| *seq);
            match here.peek() {
                Some((live, _)) if seq.is_none_or(|seq| **live <= seq) => {
                    // Skip a moved copy whose original is still in this log.
                    moved.next_if(|(seq, _)| seq == *live);
                    let (seq, entry) = here.next()?;
                    Some((*seq, entry.add(), entry.births()))
                }
                _ => {
                    let (_, entry) = moved.next()?;
                    while moved.next_if(|(next, _)| Some(*next) == seq).is_some() {}
                    Some((seq?, entry.add_at_birth(), &[][..]))
                }
            }
        })
    }

    /// Returns the live set above an operation, including values that have moved from this log.
    fn live_set_delta(&self, name: LogName, above: u64, size: usize) -> MapDelta {
        let empty = Log::new(name);
        let log = self.logs.get(name);
        let log = log.as_deref();
        let complete = match log {
            Some(log) => log.applied.top(),
            None if self.is_closed(name) => MAX_SEQ,
            None => 0,
        };
        let above = above.min(complete);
        let moved = self.moved.born_in(name, above, complete);
        let mut live: Vec<u64> = moved.map(|(seq, _)| seq).collect();
        live.extend(
            log.iter()
                .flat_map(|log| log.live.range(above + 1..).map(|(seq, _)| *seq)),
        );
        live.sort_unstable();
        live.dedup();
        live.retain(|seq| log.is_none_or(|log| log.applied.contains(*seq)));
        let mut unknown = log.map_or_else(Vec::new, |log| log.applied.missing(above, complete));
        let bytes = overhead() + unknown.len() * per_range();
        let (mut until, mut bytes, mut last) = (complete, bytes, above);
        for (at, &seq) in live.iter().enumerate() {
            bytes += distance_len(last, seq);
            if bytes > size && at > 0 {
                until = last;
                live.truncate(at);
                break;
            }
            last = seq;
        }
        let set = LiveSet {
            above,
            until,
            live,
            whole: false,
            complete,
        };
        unknown.retain(|range| range.0 <= until);
        let removes = Removes::LiveSet(set);
        let log = log.unwrap_or(&empty);
        let mut delta = self.build_delta(log, (0, 0), Vec::new(), Vec::new(), removes);
        delta.unknown = unknown;
        delta.delta.as_of = delta.delta.as_of.max(complete);
        delta
    }

    /// Returns a repair with as many live entries above an operation as fit.
    fn repair_delta(&self, name: LogName, above: u64, size: usize) -> Option<MapDelta> {
        let complete = self.logs.get(name)?.applied.top();
        let above = above.min(complete);
        let mut repair = self.chunk(name, above, complete, size)?;
        let set = LiveSet {
            above,
            until: repair.delta.to,
            live: Vec::new(),
            whole: true,
            complete,
        };
        repair.delta.removes = Removes::LiveSet(set);
        // Omit keys with another parked entry: at the peer it may already have replaced this one.
        repair.delta.adds.retain(|add| {
            let key = add.pair.key();
            let mut parked = self.index.parked();
            !parked.any(|parked| parked.key() == key && parked.seq_in(name) != Some(add.seq))
        });
        let added = |seq: u64| repair.delta.adds.iter().any(|add| add.seq == seq);
        repair.births.retain(|(seq, _)| added(*seq));
        (repair.delta.from, repair.delta.to) = (0, 0);
        Some(repair)
    }

    fn build_delta(
        &self,
        log: &Log,
        (from, to): (u64, u64),
        adds: Vec<Add>,
        births: Vec<(u64, Birth)>,
        removes: Removes,
    ) -> MapDelta {
        let delta = Delta {
            origin: log.name.origin,
            inc: log.name.inc,
            from,
            to,
            as_of: log.applied.top(),
            adds,
            removes,
        };
        let collected = Collected {
            upto: log.collected,
            epoch: self.epoch.advertised(self.me().inc),
        };
        MapDelta {
            delta,
            births,
            unknown: Vec::new(),
            collected,
            ages: Ages::default(),
        }
    }
}
