// SPDX-License-Identifier: Apache-2.0

//! The messages that this node recently broadcast or received along the tree.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// How long a message is remembered: longer than its copies are in flight, even after several
/// GRAFTs.
const MAX_AGE: Duration = Duration::from_secs(10);

/// How a message arrived.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    pub(crate) at: Duration,
    /// Hops travelled from the origin.
    pub(crate) hops: u16,
    /// The time of the first announcement, if the message arrived in answer to a GRAFT. A later
    /// duplicate then shows how long the tree took.
    pub(crate) announced: Option<Duration>,
}

/// At most `limit` messages. Each insertion evicts the oldest beyond `limit` or `MAX_AGE`.
#[derive(Clone, Debug)]
pub(crate) struct RecentMessages<I> {
    limit: usize,
    arrivals: BTreeMap<I, Arrival>,
    order: VecDeque<(Duration, I)>,
}

impl<I: Clone + Ord> RecentMessages<I> {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            limit: limit.max(1),
            arrivals: BTreeMap::new(),
            order: VecDeque::new(),
        }
    }

    pub(crate) fn contains(&self, id: &I) -> bool {
        self.arrivals.contains_key(id)
    }

    pub(crate) fn arrival_mut(&mut self, id: &I) -> Option<&mut Arrival> {
        self.arrivals.get_mut(id)
    }

    /// Inserts or updates a message. An update does not reset its age.
    pub(crate) fn insert(&mut self, now: Duration, id: I, arrival: Arrival) {
        if self.arrivals.insert(id.clone(), arrival).is_none() {
            self.order.push_back((now, id));
        }
        while let Some((at, oldest)) = self.order.front()
            && (self.order.len() > self.limit || now.saturating_sub(*at) > MAX_AGE)
        {
            self.arrivals.remove(oldest);
            self.order.pop_front();
        }
    }

    /// Number of messages inserted after `time`.
    pub(crate) fn count_since(&self, time: Duration) -> usize {
        self.order.len() - self.order.partition_point(|(at, _)| *at <= time)
    }

    pub(crate) fn len(&self) -> usize {
        self.arrivals.len()
    }

    /// Whether both containers have the same size, within the limit.
    pub(crate) fn is_consistent(&self) -> bool {
        self.order.len() == self.arrivals.len() && self.order.len() <= self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARRIVAL: Arrival = Arrival {
        at: Duration::ZERO,
        hops: 1,
        announced: None,
    };

    #[test]
    fn the_oldest_is_evicted_first() {
        let mut recent = RecentMessages::new(2);
        for id in [1, 2, 1, 3] {
            recent.insert(Duration::ZERO, id, ARRIVAL);
            assert!(recent.is_consistent());
        }
        assert!(!recent.contains(&1));
        assert!(recent.contains(&2) && recent.contains(&3));
        assert_eq!(recent.len(), 2);
    }

    #[test]
    fn messages_after_a_given_time_are_counted() {
        let mut recent = RecentMessages::new(9);
        for id in 1..=4 {
            recent.insert(Duration::from_secs(id), id, ARRIVAL);
        }
        let count_since = |s| recent.count_since(Duration::from_secs(s));
        assert_eq!(
            [
                count_since(0),
                count_since(1),
                count_since(3),
                count_since(4)
            ],
            [4, 3, 1, 0]
        );
    }

    #[test]
    fn an_insertion_evicts_expired_messages() {
        let mut recent = RecentMessages::new(9);
        recent.insert(Duration::ZERO, 1, ARRIVAL);
        recent.insert(MAX_AGE, 2, ARRIVAL);
        assert_eq!(recent.len(), 2);
        recent.insert(MAX_AGE + Duration::from_micros(1), 3, ARRIVAL);
        assert!(!recent.contains(&1) && recent.is_consistent());
    }
}
