// SPDX-License-Identifier: Apache-2.0

//! The *seekers*: peers whose request this node recently refused.
//!
//! When nearly all views are full, a node with a free slot can only link to another such node, and
//! finding one is slow: asking 30 of 1,000 nodes per period finds a given node once in 30 periods.
//! But two such nodes ask a common third node in about half of the periods. So a refusal names the
//! peers that were refused before, and the two find each other.

use std::collections::VecDeque;
use std::time::Duration;

#[derive(Clone, Debug)]
pub(crate) struct Seekers<P> {
    size: usize,
    /// Each seeker with the time of its last request, most recent last.
    seekers: VecDeque<(P, Duration)>,
}

impl<P: Copy + Ord> Seekers<P> {
    pub(crate) fn new(size: usize) -> Self {
        Self {
            size,
            seekers: VecDeque::new(),
        }
    }

    pub(crate) fn insert(&mut self, now: Duration, peer: P) {
        if self.size == 0 {
            return;
        }
        self.remove(peer);
        if self.seekers.len() >= self.size {
            self.seekers.pop_front();
        }
        self.seekers.push_back((peer, now));
    }

    pub(crate) fn remove(&mut self, peer: P) {
        self.seekers.retain(|(seeker, _)| *seeker != peer);
    }

    /// Removes seekers older than `keep`. A peer that still has a free slot has asked again.
    pub(crate) fn expire(&mut self, now: Duration, keep: Duration) {
        self.seekers
            .retain(|(_, asked)| now.saturating_sub(*asked) <= keep);
    }

    pub(crate) fn peers(&self) -> impl Iterator<Item = P> {
        self.seekers.iter().map(|(peer, _)| *peer)
    }

    pub(crate) fn clear(&mut self) {
        self.seekers.clear();
    }

    pub(crate) fn check(&self) -> Result<(), &'static str> {
        if self.seekers.len() > self.size {
            return Err("more seekers are remembered than allowed");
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
    fn seekers_are_unique_and_the_oldest_is_evicted() {
        let mut seekers = Seekers::new(2);
        for (second, peer) in (1..).zip(['a', 'b', 'a', 'c']) {
            seekers.insert(at(second), peer);
            assert_eq!(seekers.check(), Ok(()));
        }
        assert_eq!(seekers.peers().collect::<Vec<_>>(), ['a', 'c']);
    }

    #[test]
    fn old_seekers_expire() {
        let mut seekers = Seekers::new(2);
        seekers.insert(at(1), 'a');
        seekers.insert(at(5), 'b');
        seekers.expire(at(9), at(5));
        assert_eq!(seekers.peers().collect::<Vec<_>>(), ['b']);
    }
}
