// SPDX-License-Identifier: Apache-2.0

//! Bounds the logs that one writer leaves by restarting, without refusing its new writes.
//!
//! A log with a removal stays until the horizon, so a writer in a crash loop needs many more
//! logs than [`Config::max_logs_per_origin`](super::Config). Empty logs above that number
//! are closed after a sync. At the hard limit a replica empties an old log itself.

use std::collections::BTreeSet;

use crate::delta::MAX_BATCH;

use super::LwwMap;
use super::entry::LogName;

/// The hard limit as a multiple of `max_logs_per_origin`. With the defaults it is 256, which is
/// one restart every 14 seconds for the whole horizon.
const HARD_LIMIT_FACTOR: usize = 16;

impl LwwMap {
    /// Returns whether the writer may have the log `name` too. Evicts an old log if needed.
    pub(super) fn make_room_for_incarnation(&mut self, name: LogName) -> bool {
        let limit = (self.config.max_logs_per_origin).saturating_mul(HARD_LIMIT_FACTOR);
        // The current log does not count for the writer, which must fit all logs of its peers.
        let logs: Vec<_> = (self.logs_of(name.origin).filter(|log| *log != self.me)).collect();
        if logs.len() < limit {
            return true;
        }
        // Operations of recent incarnations may still be on their way.
        let old = logs.iter().take(limit / 2).filter(|log| **log < name);
        let smallest = old
            .filter_map(|log| self.logs.get(log))
            .filter(|log| log.parked == 0)
            .min_by_key(|log| log.live.len());
        (smallest.map(|log| *log.name)).is_some_and(|log| self.evict_log(log))
    }

    /// Moves a batch of the log's values to this replica's log and forgets its removals early.
    /// Returns whether that has closed the log.
    fn evict_log(&mut self, name: LogName) -> bool {
        // During a reset a value may be dead, and a copy would revive it.
        if !self.resets.is_in_progress() {
            let live = self.logs.get(&name).into_iter();
            let live = live.flat_map(|log| log.live.values());
            let batch: Vec<_> = live.take(MAX_BATCH as usize).cloned().collect();
            if batch.iter().any(|entry| entry.is_removal()) {
                self.raise_epoch();
            }
            for entry in batch {
                if entry.is_removal() {
                    self.forget(&entry);
                    self.stats.shed += 1;
                } else {
                    self.append(|log, seq, _| entry.moved(log, seq));
                    self.stats.moved += 1;
                }
            }
        }
        self.close_if_empty(name)
    }

    /// Closes the empty logs that are not among the newest of their writer.
    ///
    /// Closing declares every missing operation of the log dead. So the caller has applied all
    /// that a peer has, and only buckets that equal the peer's `buckets` are affected.
    pub(super) fn close_surplus_logs(&mut self, buckets: &[u64; 256]) {
        let different: BTreeSet<u8> = self.digest.different(buckets).collect();
        let newer = self.logs.keys().skip(self.config.max_logs_per_origin);
        let surplus: Vec<LogName> = (self.logs.keys().zip(newer))
            .filter(|(log, newer)| log.origin == newer.origin)
            .filter(|(log, _)| !different.contains(&log.origin.bucket()))
            .filter(|(log, _)| !self.is_unread || log.origin != self.me.origin)
            .map(|(log, _)| *log)
            .collect();
        for log in surplus {
            // Oldest first: a peer that follows also closes the older logs that it has not seen.
            if self.has_been_surplus(log) && self.logs_of(log.origin).next() == Some(log) {
                self.close_if_empty(log);
            }
        }
    }

    /// Starts the wait of [`Config::close_after`](super::Config), and returns whether it is over.
    fn has_been_surplus(&mut self, name: LogName) -> bool {
        let (now, wait) = (self.now.mono, self.config.close_after);
        self.logs.get_mut(&name).is_some_and(|log| {
            log.collected == 0 || log.surplus_since.get_or_insert(now).saturating_add(wait) <= now
        })
    }
}
