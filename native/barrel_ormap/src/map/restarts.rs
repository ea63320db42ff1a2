// SPDX-License-Identifier: Apache-2.0

//! Bounds the logs that one writer leaves by restarting, without refusing its new writes.
//!
//! A log with a removal stays until the horizon, so a writer in a crash loop needs many more
//! logs than [`Config::max_logs_per_origin`](super::Config). The writer closes its empty logs above
//! that number after a sync. At the hard limit it empties an old log at once. Other replicas do so
//! only at twice that limit, for a writer that has no records and stops before each sync.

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
        // Evicting in the middle of a sync would close logs whose values have yet to arrive. So a
        // replica has room for all logs of the writer beside as many that the writer has closed.
        let is_complete = name == self.me && !self.is_unread;
        let room = if is_complete {
            limit
        } else {
            limit.saturating_add(1).saturating_mul(2)
        };
        if logs.len() < room {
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

    /// Closes this node's empty logs that are not among its newest. Its peers follow.
    ///
    /// Closing declares every missing operation of the log dead. Other replicas cannot know where a
    /// log ends, even if they agree. The writer may have no records, so the caller has applied all
    /// that a peer has, and the logs must equal those in the peer's `buckets`.
    pub(super) fn close_surplus_logs(&mut self, buckets: &[u64; 256]) {
        let bucket = usize::from(self.me.origin.bucket());
        if self.is_unread || buckets[bucket] != self.buckets()[bucket] {
            return;
        }
        let mut surplus: Vec<_> = self.logs_of(self.me.origin).collect();
        surplus.truncate(
            surplus
                .len()
                .saturating_sub(self.config.max_logs_per_origin),
        );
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
