// SPDX-License-Identifier: Apache-2.0

//! The origins that have departed.

use std::collections::{BTreeMap, VecDeque};

use crate::node_id::NodeId;

/// The incarnations that have left or were given up, so that stale copies of their entries are
/// refused. The size is bounded, and the oldest departure is forgotten first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Departed {
    known: BTreeMap<NodeId, Departure>,
    /// Departures, oldest first. If an origin appears twice, its earlier item is stale.
    order: VecDeque<(NodeId, u64)>,
    next: u64,
}

#[derive(Clone, Copy, Debug)]
struct Departure {
    inc: u64,
    /// The origin announced its departure. Otherwise it was given up, and may return.
    left: bool,
    number: u64,
}

impl Departed {
    pub(crate) fn insert(&mut self, origin: NodeId, inc: u64, left: bool, limit: usize) {
        let old = self.known.get(&origin);
        let (inc, left) = match old {
            Some(old) if old.inc > inc => (old.inc, old.left),
            Some(old) if old.inc == inc => (inc, left || old.left),
            _ => (inc, left),
        };
        let number = self.next;
        self.next += 1;
        self.known.insert(origin, Departure { inc, left, number });
        self.order.push_back((origin, number));
        while self.known.len() > limit || self.order.len() > 2 * limit.max(1) {
            let Some((oldest, number)) = self.order.pop_front() else {
                return;
            };
            if self
                .known
                .get(&oldest)
                .is_some_and(|departure| departure.number == number)
            {
                // Stale items were just skipped; this is the oldest departure.
                if self.known.len() > limit {
                    self.known.remove(&oldest);
                } else {
                    self.order.push_back((oldest, number));
                }
            }
        }
    }

    /// Returns true if this incarnation of the origin has departed.
    pub(crate) fn covers(&self, origin: NodeId, inc: u64) -> bool {
        self.known
            .get(&origin)
            .is_some_and(|departure| inc <= departure.inc)
    }

    /// Forgets the departure of an origin that was given up. One that left stays departed.
    pub(crate) fn readmit(&mut self, origin: NodeId) {
        if self.is_given_up(origin) {
            self.known.remove(&origin);
        }
    }

    pub(crate) fn is_given_up(&self, origin: NodeId) -> bool {
        self.known
            .get(&origin)
            .is_some_and(|departure| !departure.left)
    }

    /// Iterates over `(origin, last incarnation, left)`.
    #[cfg(test)]
    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, u64, bool)> {
        self.known
            .iter()
            .map(|(origin, departure)| (*origin, departure.inc, departure.left))
    }

    pub(crate) fn len(&self) -> usize {
        self.known.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u128) -> NodeId {
        number.into()
    }

    #[test]
    fn the_oldest_departure_is_forgotten_first() {
        let mut departed = Departed::default();
        for number in 0..4 {
            departed.insert(key(number), 1, true, 3);
        }
        assert!(!departed.covers(key(0), 1));
        assert!((1..4).all(|number| departed.covers(key(number), 1)));
        departed.insert(key(1), 2, true, 3);
        departed.insert(key(5), 1, true, 3);
        assert!(departed.covers(key(1), 2) && !departed.covers(key(2), 1));
    }

    #[test]
    fn repeated_departures_of_one_origin_take_one_slot() {
        let mut departed = Departed::default();
        departed.insert(key(7), 1, true, 3);
        for inc in 0..100 {
            departed.insert(key(1), inc, true, 3);
        }
        assert!(departed.covers(key(7), 1) && departed.covers(key(1), 99));
        assert!(departed.order.len() <= 6);
    }

    #[test]
    fn only_an_origin_that_was_given_up_is_readmitted() {
        let mut departed = Departed::default();
        departed.insert(key(1), 5, false, 3);
        departed.insert(key(2), 5, true, 3);
        departed.readmit(key(1));
        departed.readmit(key(2));
        assert!(!departed.covers(key(1), 5) && departed.covers(key(2), 5));
        assert!(departed.covers(key(2), 4) && !departed.covers(key(2), 6));
    }
}
