// SPDX-License-Identifier: Apache-2.0

//! Presence: maps whose values end with the VM that wrote them.
//!
//! A VM has one or more incarnations of its node. The values of earlier VMs are hidden, and one
//! replica *frees* them: it writes removals that have the stamps of these values. Such a removal
//! never wins against a later write.
//!
//! The cluster cannot tell a VM that has ended from one that has left, or that was forgotten in a
//! netsplit. So a VM that finds its own values freed writes them again. A replica that
//! still reaches that VM shows the values meanwhile ([`super::awaited`]).

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use crate::delta::Add;
use crate::hlc::{Clock, Now};
use crate::node_id::NodeId;
use crate::pair::Pair;

use super::entry::Entry;
use super::{Config, LwwMap, Span};

/// The most values that one call frees. They take some tens of milliseconds.
const PER_TURN: usize = 10_000;

impl Config {
    /// Whether the values of this replica's VM end with it.
    pub fn is_presence(&self) -> bool {
        self.prune_on_peer_down && !self.persist
    }
}

impl LwwMap {
    /// Removes the values that these incarnations have written. Returns whether all are removed.
    #[must_use]
    pub fn free(
        &mut self,
        now: Now,
        clock: &Clock,
        writer: NodeId,
        incarnations: &RangeInclusive<u64>,
    ) -> bool {
        self.set_time(now, clock);
        let logs = self.logs.open_within(Span::of_writer(writer));
        let ended = logs.filter(|log| incarnations.contains(&log.name.inc));
        let is_value = |entry: &&Arc<Entry>| {
            !entry.is_removal() && entry.writer() == writer && self.index.is_current(entry)
        };
        let values = ended.flat_map(|log| log.live.values()).filter(is_value);
        let values: Vec<_> = values.take(PER_TURN).cloned().collect();
        for value in &values {
            self.append(|log, seq, now| {
                let add = Add {
                    seq,
                    hlc: value.hlc,
                    writer: Some(writer),
                    pair: Pair::new(value.key(), &[]),
                };
                Entry::new(log, add, vec![value.birth()], now)
            });
        }
        self.finish_update();
        values.len() < PER_TURN
    }

    /// If a received entry is about to free the value of a running VM, renews that value or awaits
    /// its renewal.
    pub(super) fn handle_freeing(&mut self, received: &Entry) {
        if self.config.is_presence()
            && received.is_removal()
            && let Some(value) = self.index.current(received.key()).cloned()
            && (value.hlc, value.writer()) == (received.hlc, received.writer())
        {
            if self.is_own_presence(&value) {
                self.append(|log, seq, now| value.rescued(log, seq, now));
            } else if self.find_presence(&value).is_some() {
                self.view.awaited.insert(value, self.now.mono);
            }
        }
    }

    /// Takes the values out of `dead` that a peer may have freed so long ago that it has collected
    /// the removals, and writes them again. Nothing tells these from values that an application removed.
    pub(super) fn renew_collected(&mut self, dead: &mut Vec<Arc<Entry>>) -> bool {
        let may_be_freed = |entry: &mut Arc<Entry>| self.is_own_presence(entry);
        let values: Vec<_> = dead.extract_if(.., may_be_freed).collect();
        for value in &values {
            self.append(|log, seq, now| value.rescued(log, seq, now));
        }
        !values.is_empty()
    }

    /// Awaits the renewal of the values in `dead` whose writer has been reachable for a horizon. A
    /// removal by the application would have arrived here before any peer could collect it.
    pub(super) fn await_collected(&mut self, dead: &[Arc<Entry>]) {
        let now = self.now.mono;
        for value in dead {
            if let Some(since) = self.find_presence(value)
                && now.saturating_sub(since) >= self.config.horizon
            {
                self.view.awaited.insert(Arc::clone(value), now);
            }
        }
    }

    /// Hides the values that their writers have not renewed in time.
    pub(super) fn expire_awaited(&mut self) {
        for value in self.view.awaited.find_expired(self.now.mono) {
            self.end_awaited(value.key());
        }
    }

    pub(super) fn end_awaited(&mut self, key: &[u8]) {
        self.view.track_change(&self.index, key);
        self.view.awaited.remove(key);
    }

    /// For a visible value that its writer would renew, returns since when that writer is reachable.
    fn find_presence(&self, entry: &Entry) -> Option<Duration> {
        let is_shown =
            self.config.is_presence() && self.index.is_current(entry) && self.view.shows(entry);
        self.view.present_since(entry.writer()).filter(|_| is_shown)
    }

    fn is_own_presence(&self, entry: &Entry) -> bool {
        self.config.is_presence() && entry.writer() == self.me().origin && self.view.shows(entry)
    }
}
