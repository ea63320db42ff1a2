// SPDX-License-Identifier: Apache-2.0

//! Joining a replica with records that it, or an earlier life of its node, has written.
//!
//! [`LwwMap::restore`] begins with such records. A node whose disk could not be read at that
//! time has begun without them, has taken in what others have, and has been written to. The
//! records are a replica then like that of another node, only older: what it has applied and
//! does not hold is dead, and the rest is taken in by the same exchange as from a peer.

use std::collections::BTreeSet;

use crate::digest::{Summary, Want};
use crate::hlc::{Clock, Hlc, Now};
use crate::key::OriginKey;
use crate::pair::Pair;

use crate::ranges::Coverage;

use super::LwwMap;
use super::config::Config;
use super::log::Log;
use super::record::{Corrupt, Record, RecordId};

/// Of the life that stands for the records: later than any that has written.
const KEPT: u64 = u64::MAX;

/// Bytes of one answer. A guess: few rounds, and little memory beside both replicas.
const BUDGET: usize = 4 << 20;

/// Rounds that bring nothing before the exchange is given up. A reset takes one more.
const IDLE_ROUNDS: usize = 4;

/// Rounds at most: many more than a map that is full takes.
const MAX_ROUNDS: usize = 10_000;

/// Why records were not joined. The replica may have a part of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotJoined {
    /// No replica has written them.
    Corrupt(Corrupt),
    /// The replica does not take all of them.
    Refused,
}

impl LwwMap {
    /// Takes in all that these records have. `removed` are keys that were removed here while
    /// the records could not be read: a value that only the records have is removed too.
    ///
    /// As with [`LwwMap::restore`], all is kept, and what is new is refused until there is
    /// room where that is too much.
    ///
    /// # Errors
    /// Says why not, see there.
    pub fn rejoin(
        &mut self,
        now: Now,
        clock: &mut Clock,
        records: impl IntoIterator<Item = (RecordId, Record)>,
        removed: &BTreeSet<Box<[u8]>>,
    ) -> Result<(), NotJoined> {
        let limits = self.config.clone();
        let config = Config {
            max_entries: usize::MAX / 2,
            max_bytes: usize::MAX / 2,
            max_removals: usize::MAX / 2,
            max_removal_bytes: usize::MAX / 2,
            max_parked: usize::MAX / 2,
            max_parked_per_log: usize::MAX / 2,
            max_logs: usize::MAX / 2,
            max_logs_per_origin: usize::MAX / 2,
            ..limits.clone()
        };
        let mut kept = Self::restore(self.me.origin, KEPT, config.clone(), now, records)
            .map_err(NotJoined::Corrupt)?;
        // There is no other copy that it could still learn from: its statements count.
        let unsure = !std::mem::take(&mut kept.unsure).is_empty();
        let rewritten = self.overtaken(&kept);
        self.config = config;
        let joined = self.exchange(now, clock, &mut kept);
        // What others have written meanwhile, was written after this or without knowing of it.
        let removed = removed.iter().map(|key| (&**key, &[][..]));
        let rewritten = rewritten.iter().map(|pair| (pair.key(), pair.value()));
        for (key, value) in removed.chain(rewritten) {
            if self.stamp(key) != kept.stamp(key) {
                continue;
            }
            if value.is_empty() {
                self.remove(now, clock, key);
            } else {
                // there is room
                let _ = self.put(now, clock, key, value);
            }
        }
        self.config = limits;
        if unsure {
            self.be_unsure(self.me.origin);
        }
        joined?;
        let lived = kept.logs_of(self.me.origin).last().map(|log| log.inc);
        if lived.is_some_and(|lived| lived > self.me.inc) {
            self.clash = self.clash.max(lived);
        }
        Ok(())
    }

    fn stamp(&self, key: &[u8]) -> Option<(Hlc, OriginKey)> {
        let entry = &self.current.get(key)?.0;
        Some((entry.hlc, entry.writer()))
    }

    /// What this life has written under a stamp that is not later than that of an earlier life.
    /// The clock has gone back then: the disk with its floor could not be read.
    fn overtaken(&self, kept: &Self) -> Vec<Pair> {
        let own = self.logs.get(&self.me);
        let own = own.into_iter().flat_map(|log| log.live.values());
        // A moved value keeps its old stamp: it is not a new write.
        let own = own.filter(|entry| entry.moved_from().is_none());
        let own = own.filter(|entry| {
            let Some(old) = kept.current.get(entry.key()).map(|old| &old.0) else {
                return false;
            };
            let by_us = [entry.writer(), old.writer()] == [self.me.origin; 2];
            let stamp = Some((entry.hlc, entry.writer()));
            let wins = stamp == self.stamp(entry.key());
            by_us && wins && *old.log != self.me && entry.hlc <= old.hlc
        });
        own.map(|entry| entry.pair.clone()).collect()
    }

    /// Takes what the other has.
    fn exchange(&mut self, now: Now, clock: &mut Clock, kept: &mut Self) -> Result<(), NotJoined> {
        self.take_all(now, clock, kept);
        // An operation may have come here without the value that it wrote, because the value was
        // replaced; and what replaced it may be lost. Two replicas find that when both have applied
        // the same. What peers have to confirm to us, does not concern our own records.
        let unsure = std::mem::take(&mut self.unsure);
        kept.take_all(now, &mut clock.clone(), self);
        self.unsure = unsure;
        for _ in 0..MAX_ROUNDS {
            let wants = self.repairs(self.me.origin, kept.buckets(), &self.different(kept));
            if !self.take_answers(now, clock, kept, &wants) {
                break;
            }
        }
        // no peer has the epoch 0: what this one has confirmed does not count any more
        self.resets.in_epoch(self.me.origin, 0);
        let mut logs = kept.logs.values();
        let joined = logs.all(|log| self.has_applied(log));
        joined.then_some(()).ok_or(NotJoined::Refused)
    }

    fn take_all(&mut self, now: Now, clock: &mut Clock, other: &Self) {
        let mut idle = 0;
        for _ in 0..MAX_ROUNDS {
            let wants = self.wants(self.me.origin, &self.different(other));
            let new = self.take_answers(now, clock, other, &wants);
            idle = if new { 0 } else { idle + 1 };
            if wants.is_empty() || idle >= IDLE_ROUNDS {
                break;
            }
        }
    }

    fn different(&self, other: &Self) -> Vec<Summary> {
        let different = self.digest.different(other.buckets());
        different.flat_map(|b| other.summaries(b)).collect()
    }

    /// Whether the answers bring anything.
    fn take_answers(&mut self, now: Now, clock: &mut Clock, other: &Self, wants: &[Want]) -> bool {
        let mut new = false;
        for delta in wants.iter().flat_map(|want| other.answer(want, BUDGET)) {
            let applied = self.apply(now, clock, self.me.origin, delta);
            new |= applied.is_ok_and(|applied| applied.new);
        }
        new
    }

    fn has_applied(&self, theirs: &Log) -> bool {
        let name = *theirs.name;
        let Coverage { base, cloud } = &theirs.applied;
        let ranges = cloud.iter().map(|(first, last)| (first - 1, last));
        let mut ranges = std::iter::once((0, *base)).chain(ranges);
        ranges.all(|(from, to)| from == to || self.covers_all(name.origin, name.inc, from, to))
    }
}
