// SPDX-License-Identifier: Apache-2.0

//! Receives full messages and forwards them along the tree. Duplicates are handled in
//! `duplicates.rs`.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use bytes::Bytes;

use crate::message::{Event, Message, Seen};
use crate::missing::{Announcer, MissingMessage};
use crate::plumtree::{Plumtree, Received};
use crate::recent::Arrival;

impl<P: Copy + Ord + Debug, I: Clone + Ord + Debug + Hash> Plumtree<P, I> {
    pub(crate) fn handle_gossip(
        &mut self,
        now: Duration,
        message: Received<P, I>,
        seen: &impl Seen<I>,
    ) {
        self.stats.payload_received += 1;
        if let Some(neighbor) = self.neighbors.get_mut(&message.from) {
            neighbor.unanswered = 0;
        }
        if self.recent.contains(&message.id) {
            self.handle_duplicate(now, message.from, &message.id);
        } else if seen.seen(&message.id) {
            self.handle_already_seen(now, message, seen);
        } else {
            self.deliver(message);
        }
    }

    /// Handles the first copy of a message: makes its sender the anchor and forwards it.
    pub(crate) fn handle_first_copy(&mut self, now: Duration, message: Received<P, I>) {
        let Received {
            from,
            id,
            round,
            body,
        } = message;
        let hops = round.saturating_add(1);
        let entry = self.missing.remove(&id);
        let delay = entry.as_ref().and_then(|entry| entry.delay(now));
        let announced = self.record_timing(now, from, hops, entry.as_ref());
        let arrival = Arrival {
            at: now,
            hops,
            announced,
        };
        self.recent.insert(now, id.clone(), arrival);
        self.set_anchor(from);
        let (announcers, asked) =
            entry.map_or((VecDeque::new(), None), |e| (e.announcers, e.asked));
        let holders: Vec<P> = announcers.iter().map(|a| a.peer).chain(asked).collect();
        let better = self.find_better_sender(round, delay, &announcers);
        let better = better.filter(|_| self.may_reshape_tree(now, &id));
        self.forward(now, Some(from), &holders, id, hops, &body);
        if let Some(better) = better {
            self.replace_sender(from, better);
        }
    }

    /// Records a message without forwarding it. Further copies count as duplicates.
    pub(crate) fn handle_unwanted(&mut self, now: Duration, id: I, round: u16) {
        self.missing.remove(&id);
        let arrival = Arrival {
            at: now,
            hops: round.saturating_add(1),
            announced: None,
        };
        self.recent.insert(now, id, arrival);
    }

    /// Pushes a message to eager neighbours and queues its id for lazy ones, skipping `from`.
    ///
    /// `holders` announced the message, so they get only the id even if eager. Its round gives
    /// them this node's distance from the origin.
    pub(crate) fn forward(
        &mut self,
        now: Duration,
        from: Option<P>,
        holders: &[P],
        id: I,
        round: u16,
        body: &Bytes,
    ) {
        let mut push_to = Vec::new();
        for (&peer, neighbor) in &mut self.neighbors {
            if Some(peer) == from {
                continue;
            }
            if neighbor.eager && !holders.contains(&peer) {
                push_to.push(peer);
            } else {
                neighbor.queue.push((id.clone(), round));
            }
        }
        for to in push_to {
            let (id, body) = (id.clone(), body.clone());
            self.send(to, Message::Gossip { id, round, body });
        }
        self.schedule_announcements(now);
    }

    pub(crate) fn set_eager(&mut self, peer: P, eager: bool) {
        let Some(neighbor) = self.neighbors.get_mut(&peer) else {
            return;
        };
        if neighbor.eager != eager {
            neighbor.eager = eager;
            neighbor.anchor &= eager;
            self.stats.tree_changes += 1;
            self.emit(Event::TreeChanged { peer, eager });
        }
    }

    /// Updates the T1 and lead estimates. If the message arrived in answer to a GRAFT, returns
    /// the time of its first announcement, so that a later duplicate can supply the T1 sample.
    fn record_timing(
        &mut self,
        now: Duration,
        from: P,
        hops: u16,
        entry: Option<&MissingMessage<P>>,
    ) -> Option<Duration> {
        let Some(entry) = entry else {
            self.t1_estimator.record_delay(Duration::ZERO);
            return None;
        };
        let no_graft_sent = entry.delay(now).is_some();
        for &Announcer { peer, round, at } in &entry.announcers {
            self.t1_estimator.record_hops(hops, round);
            if no_graft_sent && let Some(neighbor) = self.neighbors.get_mut(&peer) {
                neighbor.lead.record(now, at);
            }
        }
        if entry.failed > 0 {
            // After a failed GRAFT the delay says nothing about the tree.
            return None;
        }
        if entry.asked == Some(from) {
            return Some(entry.since);
        }
        self.t1_estimator
            .record_delay(now.saturating_sub(entry.since));
        None
    }
}
