// SPDX-License-Identifier: Apache-2.0

//! The table of messages that were announced but have not arrived.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// A neighbour that announced a missing message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Announcer<P> {
    pub(crate) peer: P,
    /// The round in its announcement.
    pub(crate) round: u16,
    /// When the announcement arrived.
    pub(crate) at: Duration,
}

/// A missing message.
#[derive(Clone, Debug)]
pub(crate) struct MissingMessage<P> {
    /// When it was first announced.
    pub(crate) since: Duration,
    /// Announcers not yet sent a GRAFT, in order of announcement.
    pub(crate) announcers: VecDeque<Announcer<P>>,
    /// The neighbour whose answer to a GRAFT is pending.
    pub(crate) asked: Option<P>,
    /// Number of unanswered GRAFTs.
    pub(crate) failed: u32,
    /// When T1 or T2 expires.
    due: Duration,
}

impl<P> MissingMessage<P> {
    /// Time since the first announcement, or `None` if a GRAFT was sent for the message.
    pub(crate) fn delay(&self, now: Duration) -> Option<Duration> {
        let no_graft_sent = self.asked.is_none() && self.failed == 0;
        no_graft_sent.then(|| now.saturating_sub(self.since))
    }
}

/// The number of missing messages for which a neighbour is an announcer, or has a pending GRAFT.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PeerCounts {
    announced: usize,
    asked: usize,
}

/// The result of processing one announced id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AnnounceOutcome {
    /// It was recorded, or needed no record.
    Accepted,
    /// It was dropped because the neighbour is at its limit.
    TooMany,
}

#[derive(Clone, Debug)]
pub(crate) struct Missing<P, I> {
    entries: BTreeMap<I, MissingMessage<P>>,
    /// Index of `entries` by deadline.
    due: BTreeSet<(Duration, I)>,
    /// Only neighbours with a non-zero count.
    counts_by_peer: BTreeMap<P, PeerCounts>,
}

impl<P: Copy + Ord, I: Clone + Ord> Missing<P, I> {
    pub(crate) fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            due: BTreeSet::new(),
            counts_by_peer: BTreeMap::new(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn get(&self, id: &I) -> Option<&MissingMessage<P>> {
        self.entries.get(id)
    }

    /// The earliest deadline.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        self.due.first().map(|(due, _)| *due)
    }

    /// The message with the earliest deadline, if that has expired.
    pub(crate) fn first_due(&self, now: Duration) -> Option<I> {
        let (due, id) = self.due.first()?;
        (*due <= now).then(|| id.clone())
    }

    /// Records an announcement. `due` is the deadline if the message is not yet in the table.
    /// `limit` is the maximum number of missing messages per neighbour.
    pub(crate) fn announce(
        &mut self,
        now: Duration,
        (peer, round): (P, u16),
        id: I,
        due: Duration,
        limit: usize,
    ) -> AnnounceOutcome {
        if let Some(entry) = self.entries.get(&id)
            && (entry.asked == Some(peer) || entry.announcers.iter().any(|a| a.peer == peer))
        {
            return AnnounceOutcome::Accepted;
        }
        let counts = self.counts_by_peer.get(&peer).copied().unwrap_or_default();
        if counts.announced + counts.asked >= limit {
            return AnnounceOutcome::TooMany;
        }
        self.counts_by_peer.entry(peer).or_default().announced += 1;
        let due_set = &mut self.due;
        let entry = self.entries.entry(id).or_insert_with_key(|id| {
            due_set.insert((due, id.clone()));
            MissingMessage {
                since: now,
                announcers: VecDeque::new(),
                asked: None,
                failed: 0,
                due,
            }
        });
        let at = now;
        entry.announcers.push_back(Announcer { peer, round, at });
        AnnounceOutcome::Accepted
    }

    pub(crate) fn pending_grafts(&self, peer: P) -> usize {
        self.counts_by_peer
            .get(&peer)
            .map_or(0, |counts| counts.asked)
    }

    /// Marks the next announcer as asked, with deadline `until`. Returns it and its round.
    pub(crate) fn start_graft(&mut self, id: &I, until: Duration) -> Option<(P, u16)> {
        self.fail_graft(id);
        let first = self.entries.get_mut(id)?.announcers.pop_front()?;
        let Announcer { peer, round, .. } = first;
        let counts = self.counts_by_peer.entry(peer).or_default();
        counts.announced -= 1;
        counts.asked += 1;
        if let Some(entry) = self.entries.get_mut(id) {
            entry.asked = Some(peer);
        }
        self.postpone(id, until);
        Some((peer, round))
    }

    /// Marks the pending GRAFT as unanswered and returns the neighbour it was sent to.
    pub(crate) fn fail_graft(&mut self, id: &I) -> Option<P> {
        let entry = self.entries.get_mut(id)?;
        let peer = entry.asked.take()?;
        entry.failed += 1;
        self.decrement(peer, |counts| counts.asked -= 1);
        Some(peer)
    }

    pub(crate) fn postpone(&mut self, id: &I, until: Duration) {
        if let Some(entry) = self.entries.get_mut(id) {
            self.due.remove(&(entry.due, id.clone()));
            entry.due = until;
            self.due.insert((until, id.clone()));
        }
    }

    pub(crate) fn remove(&mut self, id: &I) -> Option<MissingMessage<P>> {
        let entry = self.entries.remove(id)?;
        self.due.remove(&(entry.due, id.clone()));
        for &Announcer { peer, .. } in &entry.announcers {
            self.decrement(peer, |counts| counts.announced -= 1);
        }
        if let Some(peer) = entry.asked {
            self.decrement(peer, |counts| counts.asked -= 1);
        }
        Some(entry)
    }

    /// Removes a neighbour's announcements. Its pending GRAFTs fail and are due immediately.
    pub(crate) fn forget_peer(&mut self, now: Duration, peer: P) {
        if self.counts_by_peer.remove(&peer).is_none() {
            return;
        }
        for (id, entry) in &mut self.entries {
            entry.announcers.retain(|a| a.peer != peer);
            if entry.asked == Some(peer) {
                entry.asked = None;
                entry.failed += 1;
                self.due.remove(&(entry.due, id.clone()));
                entry.due = now;
                self.due.insert((now, id.clone()));
            }
        }
    }

    /// The messages that count against no neighbour's limit, because all their announcers were
    /// removed.
    pub(crate) fn orphans(&self) -> impl Iterator<Item = &I> {
        self.entries
            .iter()
            .filter(|(_, entry)| entry.announcers.is_empty() && entry.asked.is_none())
            .map(|(id, _)| id)
    }

    fn decrement(&mut self, peer: P, change: impl FnOnce(&mut PeerCounts)) {
        if let Some(counts) = self.counts_by_peer.get_mut(&peer) {
            change(counts);
            if *counts == PeerCounts::default() {
                self.counts_by_peer.remove(&peer);
            }
        }
    }

    /// Checks that the deadline index and the per-neighbour counts match the entries, and that
    /// neither a count nor the number of orphans exceeds `limit`.
    pub(crate) fn check(&self, limit: usize) -> Result<(), String> {
        let mut counts_by_peer = BTreeMap::<P, PeerCounts>::new();
        for (id, entry) in &self.entries {
            if !self.due.contains(&(entry.due, id.clone())) {
                return Err("a missing message is not in the deadline index".into());
            }
            for Announcer { peer, .. } in &entry.announcers {
                counts_by_peer.entry(*peer).or_default().announced += 1;
            }
            if let Some(peer) = entry.asked {
                counts_by_peer.entry(peer).or_default().asked += 1;
            }
        }
        if self.due.len() != self.entries.len() {
            return Err("the deadline index has stale entries".into());
        }
        if counts_by_peer != self.counts_by_peer {
            return Err("the counts per neighbour are wrong".into());
        }
        if self
            .counts_by_peer
            .values()
            .any(|s| s.announced + s.asked > limit)
        {
            return Err("a neighbour has announced too many".into());
        }
        if self.orphans().count() > limit {
            return Err("too many missing messages have no announcer".into());
        }
        Ok(())
    }

    /// The neighbours that are an announcer or have a pending GRAFT.
    pub(crate) fn peers(&self) -> impl Iterator<Item = P> {
        self.counts_by_peer.keys().copied()
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = &I> {
        self.entries.keys()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn announced(by: &[char]) -> Missing<char, u8> {
        let mut missing = Missing::new();
        for (n, &peer) in by.iter().enumerate() {
            let outcome = missing.announce(ms(n as u64), (peer, n as u16), 7, ms(100), 10);
            assert_eq!(outcome, AnnounceOutcome::Accepted);
            assert_eq!(missing.check(10), Ok(()));
        }
        missing
    }

    #[test]
    fn announcers_are_asked_in_turn_and_each_once() {
        let mut missing = announced(&['a', 'b', 'a']);
        assert_eq!(missing.first_due(ms(99)), None);
        assert_eq!(missing.first_due(ms(100)), Some(7));
        assert_eq!(missing.start_graft(&7, ms(200)), Some(('a', 0)));
        assert_eq!(missing.first_due(ms(199)), None);
        assert_eq!(missing.start_graft(&7, ms(300)), Some(('b', 1)));
        assert_eq!(
            (missing.pending_grafts('a'), missing.pending_grafts('b')),
            (0, 1)
        );
        assert_eq!(missing.start_graft(&7, ms(400)), None);
        assert_eq!(missing.remove(&7).map(|entry| entry.failed), Some(2));
        assert_eq!(missing.check(10), Ok(()));
    }

    #[test]
    fn announcements_are_limited_per_neighbour() {
        let mut missing = announced(&['a', 'b']);
        for id in 8..20 {
            let outcome = missing.announce(ms(0), ('a', 0), id, ms(1), 5);
            assert_eq!(outcome == AnnounceOutcome::Accepted, id < 12);
        }
        assert_eq!(missing.len(), 5);
        assert_eq!(missing.check(5), Ok(()));
    }

    #[test]
    fn grafts_to_a_removed_neighbour_are_due_at_once() {
        let mut missing = announced(&['a', 'b']);
        missing.start_graft(&7, ms(1000));
        missing.forget_peer(ms(150), 'a');
        assert_eq!(missing.first_due(ms(150)), Some(7));
        assert_eq!(missing.start_graft(&7, ms(300)), Some(('b', 1)));
        missing.forget_peer(ms(160), 'b');
        assert_eq!(missing.check(10), Ok(()));
        assert_eq!(missing.peers().count(), 0);
        assert!(missing.get(&7).is_some());
    }
}
