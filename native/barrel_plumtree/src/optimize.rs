// SPDX-License-Identifier: Apache-2.0

//! Shortens the tree by replacing the sender of a message with a neighbour that announced it.
//!
//! The rules are tried in this order: a lower round (`Config::optimize_at`), a large average lead
//! (`Config::shorten_by`), one very early announcement (`Config::shorten_at`).

use std::collections::VecDeque;
use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use crate::lead::Lead;
use crate::message::Message;
use crate::missing::Announcer;
use crate::plumtree::Plumtree;

impl<P: Copy + Ord + Debug, I: Clone + Ord + Debug + Hash> Plumtree<P, I> {
    /// Returns the announcer, with its round, that should replace the sender of a message.
    pub(crate) fn find_better_sender(
        &self,
        round: u16,
        delay: Option<Duration>,
        announcers: &VecDeque<Announcer<P>>,
    ) -> Option<(P, u16)> {
        let pair = |a: &Announcer<P>| (a.peer, a.round);
        let nearest = announcers.iter().min_by_key(|a| a.round).map(pair);
        let saves = |at| nearest.filter(|&(_, r)| r < round && round - r >= at);
        let first = announcers.front().map(pair);
        let limit = self.config.shorten_at.zip(self.rtt());
        let limit = limit.map(|(trips, (mean, _))| mean.saturating_mul(trips));
        let is_long = limit
            .zip(delay)
            .is_some_and(|(limit, delay)| delay >= limit.max(self.config.t1_min));
        let by_round = self.config.optimize_at.and_then(saves);
        let by_lead = self.config.shorten_by.zip(self.rtt());
        let by_lead = by_lead.and_then(|(delays, (mean, _))| {
            let least = (mean / 2).saturating_mul(delays);
            let lead = |a: &Announcer<P>| self.neighbors.get(&a.peer)?.lead.mean_if_at_least(least);
            let leading = announcers.iter().filter(|a| lead(a).is_some());
            leading.max_by_key(|a| lead(a)).map(pair)
        });
        by_round.or(by_lead).or_else(|| first.filter(|_| is_long))
    }

    /// Makes `peer` the anchor in place of `from`, and prunes `from`.
    pub(crate) fn replace_sender(&mut self, from: P, (peer, round): (P, u16)) {
        if peer == from {
            return;
        }
        self.set_anchor(peer);
        // The leads were measured against the old path.
        for neighbor in self.neighbors.values_mut() {
            neighbor.lead = Lead::default();
        }
        self.send(peer, Message::Graft { id: None, round });
        self.set_eager(from, false);
        self.send(from, Message::Prune);
    }
}
