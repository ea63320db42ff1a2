// SPDX-License-Identifier: Apache-2.0

//! Empties a log that a peer has closed of the values that have moved into it.
//!
//! The live set of that log does not decide about them, so the replica asks for those of their
//! births. A value that the peer holds, or has yet to fetch, moves on to this node's log.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::delta::LiveSet;
use crate::node_id::NodeId;

use super::LwwMap;
use super::entry::{Entry, FIRST, LogName};

impl LwwMap {
    /// Returns the logs to ask about. This replica has applied all operations of the peer.
    pub(super) fn mark_stranded(&mut self, peer: NodeId, closed: LogName) -> BTreeSet<LogName> {
        let log = self.logs.get(&closed).into_iter();
        let entries = log.flat_map(|log| log.live.values());
        let births = entries.filter_map(|entry| entry.moved_from());
        let births: BTreeSet<_> = births.map(|birth| birth.log).collect();
        if !births.is_empty() && closed != self.me {
            self.stranded.insert(closed, peer);
        }
        births
    }

    /// Moves the stranded values that were born in `name`, or adds them to `dead`, which has those
    /// that the live set declares dead. Returns true if any has moved.
    pub(super) fn settle_stranded(
        &mut self,
        peer: NodeId,
        name: LogName,
        set: &LiveSet,
        dead: &mut Vec<Arc<Entry>>,
    ) -> bool {
        if peer == self.me.origin || self.stranded.is_empty() {
            return false;
        }
        let known: BTreeSet<_> = dead.iter().map(|entry| (*entry.log, entry.seq)).collect();
        let moved = self.moved.range((name, set.above + 1, FIRST, 0)..);
        let moved = moved.take_while(|((log, seq, ..), _)| {
            *log == name && (*seq <= set.until || set.until >= set.complete)
        });
        let stranded = moved.filter(|((.., log, seq), entry)| {
            self.stranded.get(log) == Some(&peer)
                && !known.contains(&(*log, *seq))
                && self.is_movable(entry)
        });
        let (live, gone): (Vec<_>, Vec<_>) = stranded
            .map(|(_, entry)| Arc::clone(entry))
            .partition(|entry| {
                self.logs.contains_key(&name) || set.live.binary_search(&entry.birth().seq).is_ok()
            });
        dead.extend(gone);
        // Making room could move or drop the entries that were just collected.
        let moves = !live.is_empty() && dead.is_empty() && self.has_room_for_log(self.me);
        for entry in live.into_iter().filter(|_| moves) {
            self.append(|log, seq, _| entry.moved(log, seq));
            self.stats.moved += 1;
        }
        moves
    }
}
