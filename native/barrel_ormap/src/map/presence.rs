// SPDX-License-Identifier: Apache-2.0

//! Presence: maps whose values end with the VM that wrote them.
//!
//! A VM has one or more incarnations of its node. The values of earlier VMs are hidden, and one
//! replica *frees* them: it writes removals that have the stamps of these values. Such a removal
//! never wins against a later write.
//!
//! The cluster cannot tell a VM that has ended from one that has left, or that was forgotten in a
//! netsplit. So a VM that finds its own values freed writes them again.

use std::ops::RangeInclusive;
use std::sync::Arc;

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

    /// Writes the value of this VM again that a received entry is about to free.
    pub(super) fn renew_if_freed(&mut self, received: &Entry) {
        if received.is_removal()
            && received.writer() == self.me().origin
            && let Some(value) = self.index.current(received.key()).cloned()
            && value.hlc == received.hlc
            && self.is_own_presence(&value)
        {
            self.append(|log, seq, now| value.rescued(log, seq, now));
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

    fn is_own_presence(&self, entry: &Entry) -> bool {
        self.config.is_presence() && entry.writer() == self.me().origin && self.view.shows(entry)
    }
}
