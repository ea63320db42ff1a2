// SPDX-License-Identifier: Apache-2.0

//! Handles duplicate broadcasts: they are dropped, and their link is pruned from the tree.
//!
//! A full message is a duplicate if this node recently broadcast it or received it along the
//! tree, or if the driver (the code that calls this state machine, `barrel_node`) answers its
//! delivery with `Duplicate`. A duplicate is counted and is neither delivered again nor
//! forwarded. Its link is redundant, so the node makes the sender lazy and replies with PRUNE,
//! which makes the other end lazy too. From then on the link carries only announcements, until a
//! GRAFT makes it eager again.
//!
//! With n > 1 messages in flight, a duplicate prunes its link only with probability 1/(4n),
//! because concurrent prunes can disconnect the tree (`reshape.rs`). It is still dropped.
//!
//! The first copy along the tree of a message that already arrived by sync is not a duplicate.
//! The node's descendants still need it, and pruning would cut the tree after every sync. It is
//! forwarded, up to `synced_forwards_per_second`.

use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use barrel_base::mutant;

use crate::message::{Message, Seen};
use crate::neighbor::per_second;
use crate::plumtree::{Plumtree, Received};
use crate::reshape::is_selected;

impl<P: Copy + Ord + Debug, I: Clone + Ord + Debug + Hash> Plumtree<P, I> {
    /// Drops a duplicate and, if the message may reshape the tree, makes its link lazy.
    pub(crate) fn handle_duplicate(&mut self, now: Duration, from: P, id: &I) {
        self.stats.duplicates += 1;
        self.record_duplicate_delay(now, id);
        if !self.may_reshape_tree(now, id) {
            return;
        }
        mutant!(KeepDuplicateSender => return self.send(from, Message::Prune));
        self.set_eager(from, false);
        mutant!(NoPrune => return);
        self.send(from, Message::Prune);
    }

    pub(crate) fn handle_prune(&mut self, from: P) {
        self.stats.prune_received += 1;
        self.set_eager(from, false);
    }

    /// Handles the first copy from the tree of a message that the driver already has.
    ///
    /// Forwards the driver's stored body, because the received one has not been validated. The
    /// rate is limited because the message may also be an old replay.
    pub(crate) fn handle_already_seen(
        &mut self,
        now: Duration,
        message: Received<P, I>,
        seen: &impl Seen<I>,
    ) {
        let rate = per_second(self.config.synced_forwards_per_second);
        if !self.synced_forwards.try_take(now, rate) {
            return self.handle_duplicate(now, message.from, &message.id);
        }
        match seen.body(&message.id) {
            Some(body) => self.handle_first_copy(now, Received { body, ..message }),
            None => self.handle_unwanted(now, message.id, message.round),
        }
    }

    /// Whether this message may remove links from the tree. A message counts as in flight for T1,
    /// the time that a node waits for an announced message (`t1.rs`).
    pub(crate) fn may_reshape_tree(&self, now: Duration, id: &I) -> bool {
        let in_flight = self.recent.count_since(now.saturating_sub(self.t1()));
        mutant!(AlwaysReshape => return true);
        is_selected(id, in_flight.saturating_sub(1))
    }

    /// A duplicate of a grafted message shows that the tree would have delivered it: T1 was too
    /// short.
    fn record_duplicate_delay(&mut self, now: Duration, id: &I) {
        let arrival = self.recent.arrival_mut(id);
        if let Some(announced) = arrival.and_then(|arrival| arrival.announced.take()) {
            self.t1_estimator
                .record_delay(now.saturating_sub(announced));
        }
    }
}
