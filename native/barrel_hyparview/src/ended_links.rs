// SPDX-License-Identifier: Apache-2.0

//! Remembers ended links, so that their late messages are ignored.

use std::collections::VecDeque;

use crate::output::Link;

/// Ended links remembered. Few are needed: a late message follows the end of its link closely,
/// because a driver reorders them only between threads.
const MAX_ENDED: usize = 64;

#[derive(Clone, Debug)]
pub(crate) struct EndedLinks<P> {
    /// One entry per peer, most recent last.
    links: VecDeque<(P, Link)>,
}

impl<P: Copy + Ord> EndedLinks<P> {
    pub(crate) fn new() -> Self {
        Self {
            links: VecDeque::new(),
        }
    }

    /// Records that `link` and all earlier links to `peer` have ended.
    pub(crate) fn insert(&mut self, peer: P, link: Link) {
        let known = self.find(peer);
        self.links.retain(|(other, _)| *other != peer);
        if self.links.len() >= MAX_ENDED {
            self.links.pop_front();
        }
        let latest = known.map_or(link, |known| known.max(link));
        self.links.push_back((peer, latest));
    }

    pub(crate) fn contains(&self, peer: P, link: Link) -> bool {
        self.find(peer).is_some_and(|ended| link <= ended)
    }

    fn find(&self, peer: P) -> Option<Link> {
        let found = self.links.iter().find(|(other, _)| *other == peer);
        found.map(|(_, link)| *link)
    }
}
