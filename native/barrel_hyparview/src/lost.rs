// SPDX-License-Identifier: Apache-2.0

//! The table of peers lost to failures, and of the contacts (seeds) to join through.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The time of a loss. `before` is the age that it already had at `at`, after a restart.
#[derive(Clone, Copy, Debug)]
struct Loss {
    at: Duration,
    before: Duration,
}

impl Loss {
    fn age(self, now: Duration) -> Duration {
        now.saturating_sub(self.at).saturating_add(self.before)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct LostPeers<P> {
    size: usize,
    max_seeds: usize,
    losses: BTreeMap<P, Loss>,
    /// Most recent last.
    seeds: Vec<P>,
    /// The seeds that have been found in this component since their last probe.
    found_seeds: BTreeSet<P>,
}

impl<P: Copy + Ord> LostPeers<P> {
    pub(crate) fn new(size: usize, max_seeds: usize) -> Self {
        Self {
            size,
            max_seeds,
            losses: BTreeMap::new(),
            seeds: Vec::new(),
            found_seeds: BTreeSet::new(),
        }
    }

    pub(crate) fn peers(&self) -> impl Iterator<Item = P> {
        self.losses.keys().copied()
    }

    pub(crate) fn seeds(&self) -> impl Iterator<Item = P> {
        self.seeds.iter().copied()
    }

    pub(crate) fn contains(&self, peer: P) -> bool {
        self.losses.contains_key(&peer)
    }

    /// Records a loss that happened `before` ago. A full table evicts the oldest loss.
    pub(crate) fn insert(&mut self, now: Duration, peer: P, before: Duration) {
        if self.size == 0 || self.contains(peer) {
            return;
        }
        if self.losses.len() >= self.size {
            let oldest = self.losses.iter().max_by_key(|(_, loss)| loss.age(now));
            let oldest = oldest.map(|(peer, _)| *peer);
            oldest.and_then(|peer| self.losses.remove(&peer));
        }
        self.losses.insert(peer, Loss { at: now, before });
    }

    pub(crate) fn insert_seed(&mut self, peer: P) {
        self.seeds.retain(|seed| *seed != peer);
        self.seeds.push(peer);
        if self.seeds.len() > self.max_seeds {
            let oldest = self.seeds.remove(0);
            self.found_seeds.remove(&oldest);
        }
    }

    /// Records that the peer is in this component, which ends its loss.
    pub(crate) fn mark_found(&mut self, peer: P) {
        self.remove(peer);
        if self.seeds.contains(&peer) {
            self.found_seeds.insert(peer);
        }
    }

    pub(crate) fn mark_probed(&mut self, peer: P) {
        self.found_seeds.remove(&peer);
    }

    pub(crate) fn is_found(&self, seed: P) -> bool {
        self.found_seeds.contains(&seed)
    }

    /// Removes the loss, but keeps the peer as a seed.
    pub(crate) fn remove(&mut self, peer: P) {
        self.losses.remove(&peer);
    }

    /// Removes the peer both as a loss and as a seed.
    pub(crate) fn forget(&mut self, peer: P) {
        self.remove(peer);
        self.found_seeds.remove(&peer);
        self.seeds.retain(|seed| *seed != peer);
    }

    /// Removes losses older than `keep`.
    pub(crate) fn expire(&mut self, now: Duration, keep: Duration) {
        self.losses.retain(|_, loss| loss.age(now) <= keep);
    }

    pub(crate) fn saved(&self, now: Duration) -> Vec<(P, Duration)> {
        let age = |(peer, loss): (&P, &Loss)| (*peer, loss.age(now));
        self.losses.iter().map(age).collect()
    }

    pub(crate) fn check(&self) -> Result<(), &'static str> {
        if self.losses.len() > self.size || self.seeds.len() > self.max_seeds {
            return Err("the lost-peer table is larger than allowed");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_full_table_drops_the_oldest_loss() {
        let mut table = LostPeers::new(2, 2);
        table.insert(at(1), 'a', at(0));
        table.insert(at(2), 'b', at(9));
        table.insert(at(3), 'c', at(0));
        assert_eq!(table.peers().collect::<Vec<_>>(), ['a', 'c']);
    }

    #[test]
    fn ages_outlive_a_restart() {
        let mut table = LostPeers::new(2, 2);
        table.insert(at(100), 'a', at(5));
        assert_eq!(table.saved(at(110)), [('a', at(15))]);
        table.expire(at(110), at(14));
        assert_eq!(table.peers().count(), 0);
    }

    #[test]
    fn a_contact_stays_when_it_is_found() {
        let mut table = LostPeers::new(2, 2);
        "abac".chars().for_each(|seed| table.insert_seed(seed));
        table.remove('a');
        assert_eq!(table.seeds().collect::<Vec<_>>(), ['a', 'c']);
    }
}
