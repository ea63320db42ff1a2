// SPDX-License-Identifier: Apache-2.0

//! Judges moved values in a reset with a peer that does not know the log of their birth.
//!
//! Such a peer came after that log was closed. Its live set of the copy's own log shows that it does
//! not hold this copy, but it may hold a later one. That would replace the copy here too. So a copy
//! that is still here when this replica has caught up with the peer is dead.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::delta::LiveSet;
use crate::node_id::NodeId;

use super::LwwMap;
use super::delta::MapDelta;
use super::entry::{FIRST, LogName};

/// What one peer's live sets have said about the moved values that this replica holds.
#[derive(Clone, Debug, Default)]
pub(super) struct Doubts {
    /// The dots of copies that the peer has applied and does not hold.
    absent: BTreeSet<(LogName, u64)>,
    /// The births under which it holds a value.
    held: BTreeSet<(LogName, u64)>,
}

impl LwwMap {
    pub(super) fn record_doubts(
        &mut self,
        from: NodeId,
        name: LogName,
        delta: &MapDelta,
        set: &LiveSet,
    ) {
        let Some((doubts, _)) = self.resets.doubts(from).filter(|_| !self.moved.is_empty()) else {
            return;
        };
        let (first, end) = (set.above + 1, set.until.max(set.above) + 1);
        let logs = self.logs.get(&name).into_iter();
        let copies = logs.flat_map(|log| log.live.range(first..end));
        let copies = copies.filter(|(_, entry)| entry.moved_from().is_some());
        let absent = copies.filter(|(seq, _)| delta.declares_dead(set, **seq));
        doubts.absent.extend(absent.map(|(seq, _)| (name, *seq)));
        let births = self
            .moved
            .range((name, first, FIRST, 0)..(name, end, FIRST, 0));
        let births = births.map(|((_, seq, ..), _)| *seq);
        let held = births.filter(|seq| set.live.binary_search(seq).is_ok());
        doubts.held.extend(held.map(|seq| (name, seq)));
    }

    /// Drops the copies that the peer does not hold. This replica has applied all its operations.
    pub(super) fn drop_doubted(&mut self, peer: NodeId) {
        let Some((doubts, true)) = self.resets.doubts(peer) else {
            return;
        };
        let Doubts { absent, held } = std::mem::take(doubts);
        let copies = absent.iter();
        let copies = copies.filter_map(|(log, seq)| self.logs.get(log)?.live.get(seq));
        let dead = copies.filter(|copy| {
            let birth = copy.birth();
            !held.contains(&(birth.log, birth.seq)) && !self.is_superseded_by_parked(copy)
        });
        let dead: Vec<_> = dead.map(Arc::clone).collect();
        if !dead.is_empty() {
            dead.iter().for_each(|copy| self.drop_live(copy));
            self.stats.dropped += dead.len() as u64;
            self.raise_epoch();
            self.finish_update();
        }
    }
}
