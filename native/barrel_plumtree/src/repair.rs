// SPDX-License-Identifier: Apache-2.0

//! Tree repair: sends announcements (IHAVE), and requests and supplies missing messages (GRAFT).

use std::fmt::Debug;
use std::hash::Hash;
use std::mem;
use std::time::Duration;

use barrel_base::mutant;
use rand::Rng;

use crate::message::{Event, Message, Seen};
use crate::missing::AnnounceOutcome;
use crate::plumtree::Plumtree;

impl<P: Copy + Ord + Debug, I: Clone + Ord + Debug + Hash> Plumtree<P, I> {
    /// Sends full batches now and sets the deadline for partial ones.
    pub(crate) fn schedule_announcements(&mut self, now: Duration) {
        let mut full = Vec::new();
        let mut waiting = false;
        for (&peer, neighbor) in &mut self.neighbors {
            if neighbor.queue.len() >= self.config.ihave_batch {
                full.push((peer, mem::take(&mut neighbor.queue)));
            }
            waiting |= !neighbor.queue.is_empty();
        }
        for (peer, ids) in full {
            self.send(peer, Message::IHave { ids });
        }
        if !waiting {
            self.announce_at = None;
        } else if self.announce_at.is_none() {
            self.announce_at = Some(now.saturating_add(self.config.ihave_delay));
        }
    }

    pub(crate) fn flush_announcements(&mut self) {
        self.announce_at = None;
        let queues: Vec<_> = self
            .neighbors
            .iter_mut()
            .filter(|(_, neighbor)| !neighbor.queue.is_empty())
            .map(|(&peer, neighbor)| (peer, mem::take(&mut neighbor.queue)))
            .collect();
        for (peer, ids) in queues {
            self.send(peer, Message::IHave { ids });
        }
    }

    /// Starts the T1 timer for each announced message that is unknown.
    pub(crate) fn handle_ihave(
        &mut self,
        now: Duration,
        from: P,
        ids: Vec<(I, u16)>,
        seen: &impl Seen<I>,
    ) {
        let received = ids.len();
        self.stats.ihave_ids_received += received as u64;
        let Some(neighbor) = self.neighbors.get_mut(&from) else {
            return;
        };
        let admitted = neighbor.admit_ids(now, received, &self.config);
        let t1 = self.t1();
        let mut dropped = received - admitted;
        for (id, round) in ids.into_iter().take(admitted) {
            if self.record_announcement(now, (from, round), id, t1, seen)
                == AnnounceOutcome::TooMany
            {
                dropped += 1;
            }
        }
        self.stats.ihave_ids_dropped += dropped as u64;
        if dropped > 0
            && let Some(neighbor) = self.neighbors.get_mut(&from)
            && neighbor.should_report_flooding(now)
        {
            self.emit(Event::Flooding { peer: from });
        }
    }

    fn record_announcement(
        &mut self,
        now: Duration,
        (from, round): (P, u16),
        id: I,
        t1: Duration,
        seen: &impl Seen<I>,
    ) -> AnnounceOutcome {
        if let Some(arrival) = self.recent.arrival_mut(&id) {
            self.t1_estimator.record_hops(arrival.hops, round);
            if let Some(neighbor) = self.neighbors.get_mut(&from) {
                neighbor.lead.record(arrival.at, now);
            }
            return AnnounceOutcome::Accepted;
        }
        if seen.seen(&id) {
            return AnnounceOutcome::Accepted;
        }
        let wait = if self.is_detached() || seen.is_urgent(&id) {
            self.jitter(self.urgent_t1(t1))
        } else {
            self.jitter(t1)
        };
        mutant!(ImmediateGraft: wait = Duration::ZERO);
        let due = now.saturating_add(wait);
        let limit = self.config.max_missing_per_neighbor;
        self.missing.announce(now, (from, round), id, due, limit)
    }

    /// Handles the expiry of T1 or T2: sends GRAFT to the next announcer. If none is left, the
    /// message is reported as lost and removed, so that a later announcement restarts the repair.
    pub(crate) fn graft_next_announcer(&mut self, now: Duration, id: I, seen: &impl Seen<I>) {
        if self.is_known(&id, seen) {
            self.missing.remove(&id);
            return;
        }
        if let Some(peer) = self.missing.fail_graft(&id) {
            self.handle_unanswered_graft(peer);
        }
        let Some(peer) = self.next_announcer(&id) else {
            self.report_lost(now, id);
            return;
        };
        let t2 = self.neighbors.get(&peer).map(|n| n.t2(&self.config));
        let until = now.saturating_add(t2.unwrap_or(self.config.t2_unknown));
        if self.missing.pending_grafts(peer) >= self.config.max_pending_grafts.max(1) {
            self.missing.postpone(&id, until);
        } else if let Some((peer, round)) = self.missing.start_graft(&id, until) {
            self.set_eager(peer, true);
            let id = Some(id);
            self.send(peer, Message::Graft { id, round });
        }
    }

    /// Removes a neighbour's announcements. A message that is left without an announcer may still
    /// arrive through the tree, so it keeps its deadline. Such messages share one limit, and the
    /// rest are lost at once. Otherwise each new link of a peer would add to the table.
    pub(crate) fn forget_announcer(&mut self, now: Duration, peer: P) {
        self.missing.forget_peer(now, peer);
        let limit = self.config.max_missing_per_neighbor;
        let excess: Vec<_> = self.missing.orphans().skip(limit).cloned().collect();
        for id in excess {
            self.report_lost(now, id);
        }
    }

    /// Makes the sender eager, and sends the requested message if it is stored and the rate
    /// limits allow it.
    pub(crate) fn handle_graft(
        &mut self,
        now: Duration,
        from: P,
        id: Option<I>,
        round: u16,
        seen: &impl Seen<I>,
    ) {
        self.stats.graft_received += 1;
        self.set_eager(from, true);
        let Some(id) = id else { return };
        let Some(body) = seen.body(&id) else {
            self.stats.graft_unknown += 1;
            return;
        };
        let admitted = self
            .neighbors
            .get_mut(&from)
            .is_some_and(|neighbor| neighbor.admit_body(now, body.len(), &self.config));
        if admitted {
            self.send(from, Message::Gossip { id, round, body });
        } else {
            self.stats.graft_refused += 1;
        }
    }

    fn is_known(&self, id: &I, seen: &impl Seen<I>) -> bool {
        self.recent.contains(id) || seen.seen(id)
    }

    /// T1 for urgent messages and detached nodes: two round trips. The tree would deliver in that
    /// time if its path were as short as that of the announcement.
    fn urgent_t1(&self, t1: Duration) -> Duration {
        let trips = self.rtt().map(|(_, longest)| longest * 2);
        trips.map_or(t1, |trips| trips.max(self.config.t1_min).min(t1))
    }

    pub(crate) fn t1(&self) -> Duration {
        self.t1_estimator.t1(&self.config, self.rtt())
    }

    /// The mean and the maximum of the known round-trip times to neighbours.
    pub(crate) fn rtt(&self) -> Option<(Duration, Duration)> {
        let known = || self.neighbors.values().filter_map(|n| n.rtt);
        let longest = known().max()?;
        let sum = known().fold(Duration::ZERO, Duration::saturating_add);
        let count = u32::try_from(known().count()).unwrap_or(u32::MAX).max(1);
        Some((sum / count, longest))
    }

    fn next_announcer(&self, id: &I) -> Option<P> {
        let entry = self.missing.get(id)?;
        mutant!(AskOnce if entry.failed > 0 => return None);
        entry.announcers.front().map(|first| first.peer)
    }

    #[cfg_attr(not(feature = "mutants"), expect(unused_variables))]
    fn report_lost(&mut self, now: Duration, id: I) {
        let asked = self.missing.remove(&id).map_or(0, |entry| entry.failed);
        self.stats.lost += 1;
        mutant!(KeepLost => self.recent.insert(now, id.clone(),
            crate::recent::Arrival { at: now, hops: 0, announced: None }));
        self.emit(Event::Lost { id, asked });
    }

    fn handle_unanswered_graft(&mut self, peer: P) {
        self.stats.graft_unanswered += 1;
        let Some(neighbor) = self.neighbors.get_mut(&peer) else {
            return;
        };
        neighbor.unanswered = neighbor.unanswered.saturating_add(1);
        if neighbor.unanswered == self.config.lagging_after {
            self.emit(Event::Lagging { peer });
        }
    }

    /// Adds up to 25 % at random.
    fn jitter(&mut self, t1: Duration) -> Duration {
        let part = self.rng.next_u32() >> 16;
        t1.saturating_add(t1 / 4 * part / (1 << 16))
    }
}
