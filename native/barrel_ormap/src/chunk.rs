// SPDX-License-Identifier: Apache-2.0

//! Builds deltas from a replica's copy of a log.
//!
//! A chunk is cut when it is full, and claims no operation beyond the cut.

use crate::delta::{
    Add, Delta, LiveSet, MAX_CHUNK, Removes, distance_len, header_len, removal_len,
};
use crate::digest::{MAX_HAVE, Sweep, Want};
use crate::live::Entry;
use crate::origin::Slot;
use crate::ranges::RangeSet;

impl Slot {
    /// Returns what the requester lacks, as chunks to be applied in order.
    ///
    /// The chunks total about `budget` bytes, and each call makes progress. No chunk is started in
    /// the last eighth of the budget, which avoids small chunks.
    pub(crate) fn answer(&self, want: &Want, budget: usize) -> Vec<Delta> {
        let mut chunks = Vec::new();
        let mut left = budget;
        // A requester that knows an earlier incarnation has nothing of this one.
        let from_start = Want::after(self.origin, self.inc, 0);
        let want = if want.inc == self.inc {
            want
        } else {
            &from_start
        };
        if self.latest_known() == 0 {
            // The incarnation has no operations yet: report only that it exists.
            return vec![self.empty_delta()];
        }
        let (mut base, mut sweep) = (want.base, want.sweep);
        while base < self.base {
            let chunk = self.chunk(base, self.base, sweep, left);
            left = left.saturating_sub(chunk.encoded_len());
            base = chunk.to;
            sweep = next_sweep(sweep, &chunk);
            chunks.push(chunk);
            if left <= budget / 8 {
                return chunks;
            }
        }
        for (from, to) in self.cloud_missing(want) {
            let mut from = from;
            while from < to {
                let chunk = self.log_chunk(from, to, left);
                left = left.saturating_sub(chunk.encoded_len());
                from = chunk.to;
                chunks.push(chunk);
                if left <= budget / 8 {
                    return chunks;
                }
            }
        }
        chunks
    }

    /// Returns a delta that only announces this log's incarnation.
    pub(crate) fn empty_delta(&self) -> Delta {
        let set = LiveSet {
            above: 0,
            until: 0,
            complete: 0,
            live: Vec::new(),
            whole: false,
        };
        let removes = Removes::LiveSet(set);
        let (origin, inc) = (self.origin, self.inc);
        Delta {
            origin,
            inc,
            from: 0,
            to: 0,
            as_of: 0,
            adds: Vec::new(),
            removes,
        }
    }

    /// Returns the operations `(from, to]`, if all are applied and fit into one delta.
    pub(crate) fn delta(&self, from: u64, to: u64) -> Option<Delta> {
        if from >= to || !self.contains_all(from, to) {
            return None;
        }
        let chunk = if self.log_begin() <= from {
            self.log_chunk(from, to, MAX_CHUNK)
        } else if to <= self.base {
            self.live_chunk(from, to, Sweep::default(), MAX_CHUNK)
        } else {
            return None;
        };
        (chunk.from == from && chunk.to == to).then_some(chunk)
    }

    /// Returns the origin's authoritative list of the live entries after the dot `above`.
    pub(crate) fn repair_delta(&self, above: u64, budget: usize) -> Delta {
        let limit = budget.min(MAX_CHUNK);
        let mut size = header_len();
        let mut adds = Vec::new();
        let mut until = self.base;
        for (seq, entry) in self.live().range(above, self.base) {
            let add = add(seq, entry);
            size += add.encoded_len();
            if size > limit && !adds.is_empty() {
                until = seq - 1;
                break;
            }
            adds.push(add);
        }
        let until = until.max(above.min(self.base));
        let mut set = self.live_set(above.min(until), until, Vec::new());
        set.whole = true;
        self.build_delta(until, until, adds, Removes::LiveSet(set))
    }

    /// Returns the next chunk of `(from, to]` for a replica that has everything up to `from`.
    fn chunk(&self, from: u64, to: u64, sweep: Sweep, budget: usize) -> Delta {
        if self.log_begin() <= from {
            self.log_chunk(from, to, budget)
        } else {
            self.live_chunk(from, to, sweep, budget)
        }
    }

    /// Entries and removals of the operations after `from`.
    pub(crate) fn log_chunk(&self, from: u64, to: u64, budget: usize) -> Delta {
        let limit = budget.min(MAX_CHUNK);
        let mut size = header_len();
        let (mut adds, mut list) = (Vec::new(), Vec::new());
        let mut entries = self.live().range(from, to).peekable();
        let mut removals = self
            .log()
            .iter_after(from)
            .take_while(|r| r.by <= to)
            .peekable();
        let mut cut = to;
        loop {
            let next = entries
                .peek()
                .map(|entry| entry.0)
                .into_iter()
                .chain(removals.peek().map(|r| r.by))
                .min();
            let Some(seq) = next else { break };
            let before = list.len();
            while let Some(removal) = removals.next_if(|r| r.by == seq) {
                list.push(removal);
            }
            let entry = entries
                .next_if(|entry| entry.0 == seq)
                .map(|(seq, entry)| add(seq, entry));
            size +=
                (list.len() - before) * removal_len() + entry.as_ref().map_or(0, Add::encoded_len);
            // Always include the first operation: it arrived in one delta, so it fits.
            if size > limit && (before > 0 || !adds.is_empty()) {
                list.truncate(before);
                cut = seq - 1;
                break;
            }
            adds.extend(entry);
        }
        self.build_delta(from, cut, adds, Removes::List(list))
    }

    /// Returns a chunk for a replica that is further behind than the removal log reaches. It lists
    /// the live dots up to `from`, then carries the entries after `from`.
    fn live_chunk(&self, from: u64, to: u64, sweep: Sweep, budget: usize) -> Delta {
        let limit = budget.min(MAX_CHUNK);
        let useful = sweep.as_of > from;
        let above = if useful { sweep.upto.min(from) } else { 0 };
        let to = if useful { sweep.as_of.min(to) } else { to };
        let mut size = header_len();
        let (mut adds, mut live) = (Vec::new(), Vec::new());
        let mut previous = above;
        for (seq, entry) in self.live().range(above, to) {
            let add = (seq > from).then(|| add(seq, entry));
            size += add
                .as_ref()
                .map_or(distance_len(previous, seq), Add::encoded_len);
            if size > limit && previous > above {
                return self.cut_live_chunk(from, above, seq - 1, adds, live);
            }
            previous = seq;
            match add {
                Some(add) => adds.push(add),
                None => live.push(seq),
            }
        }
        let set = self.live_set(above, to, live);
        self.build_delta(from, to, adds, Removes::LiveSet(set))
    }

    /// Ends a full chunk after the operation `until`. The chunk claims nothing unless it reaches
    /// beyond the requester's base.
    fn cut_live_chunk(
        &self,
        from: u64,
        above: u64,
        until: u64,
        adds: Vec<Add>,
        live: Vec<u64>,
    ) -> Delta {
        let set = self.live_set(above, until, live);
        self.build_delta(from, until.max(from), adds, Removes::LiveSet(set))
    }

    fn live_set(&self, above: u64, until: u64, live: Vec<u64>) -> LiveSet {
        LiveSet {
            above,
            until,
            complete: self.base,
            live,
            whole: false,
        }
    }

    fn build_delta(&self, from: u64, to: u64, adds: Vec<Add>, removes: Removes) -> Delta {
        let (origin, inc, as_of) = (self.origin, self.inc, self.latest_known());
        Delta {
            origin,
            inc,
            from,
            to,
            as_of,
            adds,
            removes,
        }
    }

    /// Returns the intervals `(from, to]` of the cloud that the requester lacks and the removal log
    /// still covers.
    fn cloud_missing(&self, want: &Want) -> Vec<(u64, u64)> {
        let mut have = RangeSet::new();
        for &(first, last) in want.have.iter().take(MAX_HAVE) {
            have.insert(first, last);
        }
        let mut missing = Vec::new();
        for (first, last) in self.cloud().iter() {
            let first = first
                .max(want.base.saturating_add(1))
                .max(self.log_begin() + 1);
            if first <= last {
                missing.extend(
                    have.missing(first, last)
                        .into_iter()
                        .map(|(first, last)| (first - 1, last)),
                );
            }
        }
        missing
    }
}

/// Returns the requester's progress through the live set after it has applied `chunk`.
fn next_sweep(sweep: Sweep, chunk: &Delta) -> Sweep {
    let Removes::LiveSet(set) = &chunk.removes else {
        return sweep;
    };
    let as_of = if set.above == 0 {
        set.complete
    } else {
        sweep.as_of.min(set.complete)
    };
    Sweep {
        upto: set.until,
        as_of,
    }
}

fn add(seq: u64, entry: &Entry) -> Add {
    Add {
        seq,
        hlc: entry.hlc,
        writer: None,
        pair: entry.pair.clone(),
    }
}
