// SPDX-License-Identifier: Apache-2.0

//! Tracks which connected component of the overlay this node is in.
//!
//! A component is named by its smallest id, which nodes piggyback on other messages. The *owner*
//! of that id raises an epoch once per shuffle period. If the epoch stops rising, the owner has
//! failed or is across a partition, and each node starts again from its own id. A retired owner is
//! remembered with its last epoch, so that stale messages do not bring it back.

use std::collections::VecDeque;

use crate::message::Component;

/// Epochs that differ by at most this belong to the same component: an epoch takes two or three
/// periods to reach 10,000 nodes.
const EPOCH_TOLERANCE: u64 = 4;

/// Retired owners remembered. If more fail at once, stale messages can delay agreement on a new
/// owner by `stale_after` periods.
const MAX_RETIRED: usize = 8;

/// Larger epochs are ignored as forged, so that the owner can always raise its epoch. At one per
/// second, reaching this takes millions of years.
const MAX_EPOCH: u64 = 1 << 48;

#[derive(Clone, Debug)]
pub(crate) struct ComponentTracker<P> {
    me: P,
    own_epoch: u64,
    component: Component<P>,
    /// Periods without a new epoch.
    stale_periods: u32,
    retired: VecDeque<Component<P>>,
}

impl<P: Copy + Ord> ComponentTracker<P> {
    pub(crate) fn new(me: P) -> Self {
        Self {
            me,
            own_epoch: 0,
            component: Component { min: me, epoch: 0 },
            stale_periods: 0,
            retired: VecDeque::new(),
        }
    }

    /// Sets this node's epoch, which should exceed those of its earlier incarnations.
    pub(crate) fn set_initial_epoch(&mut self, epoch: u64) {
        self.own_epoch = epoch.min(MAX_EPOCH / 2);
        self.restart();
    }

    pub(crate) fn component(&self) -> Component<P> {
        self.component
    }

    /// Called once per shuffle period.
    pub(crate) fn tick(&mut self, stale_after: u32) {
        self.stale_periods = self.stale_periods.saturating_add(1);
        if self.component.min != self.me && self.stale_periods > stale_after {
            if self.retired.len() >= MAX_RETIRED {
                self.retired.pop_front();
            }
            self.retired.push_back(self.component);
            self.restart();
        }
        if self.component.min == self.me {
            self.own_epoch += 1;
            self.restart();
        }
    }

    /// Whether the epoch has stood still for so long that a node which still reaches the owner
    /// counts as another component.
    pub(crate) fn is_overdue(&self) -> bool {
        u64::from(self.stale_periods) > EPOCH_TOLERANCE
    }

    /// Makes this node the owner of its component.
    pub(crate) fn restart(&mut self) {
        self.component = Component {
            min: self.me,
            epoch: self.own_epoch,
        };
        self.stale_periods = 0;
    }

    /// Merges the component that a neighbour reports.
    pub(crate) fn observe(&mut self, reported: Component<P>) {
        if reported.epoch > MAX_EPOCH {
            return;
        }
        if reported.min == self.me {
            // The epoch may be from before a restart of this node.
            self.own_epoch = self.own_epoch.max(reported.epoch);
            return;
        }
        let gone = self
            .retired
            .iter()
            .any(|gone| gone.min == reported.min && gone.epoch >= reported.epoch);
        let known = self.component;
        let newer = reported.min == known.min && reported.epoch > known.epoch;
        if !gone && (reported.min < known.min || newer) {
            self.component = reported;
            self.stale_periods = 0;
        }
    }

    /// Whether `other` is a different component. Equal ids are not enough: the side of a partition
    /// that lost the owner keeps its id for a while, with an old epoch.
    pub(crate) fn differs(&self, other: Component<P>) -> bool {
        let mine = self.component;
        other.min != mine.min || other.epoch.abs_diff(mine.epoch) > EPOCH_TOLERANCE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(min: u32, epoch: u64) -> Component<u32> {
        Component { min, epoch }
    }

    #[test]
    fn the_smallest_id_names_the_component() {
        let mut five = ComponentTracker::new(5);
        five.observe(at(7, 90));
        assert_eq!(five.component(), at(5, 0));
        five.observe(at(3, 1));
        five.observe(at(4, 9));
        assert_eq!(five.component(), at(3, 1));
    }

    #[test]
    fn a_restarted_owner_with_a_higher_epoch_is_accepted() {
        let (mut five, mut three) = (ComponentTracker::new(5), ComponentTracker::new(3));
        five.observe(at(3, 20));
        (0..9).for_each(|_| five.tick(8));
        three.set_initial_epoch(1_000);
        five.observe(three.component());
        assert!(!five.differs(three.component()));
        three.set_initial_epoch(u64::MAX);
        five.observe(three.component());
        assert!(!five.differs(three.component()));
    }

    #[test]
    fn a_failed_owner_is_retired_and_its_old_epoch_ignored() {
        let mut five = ComponentTracker::new(5);
        five.observe(at(3, 20));
        (0..9).for_each(|_| five.tick(8));
        assert_eq!(five.component().min, 5);
        five.observe(at(3, 20));
        assert_eq!(five.component().min, 5);
        five.observe(at(3, 21));
        assert_eq!(five.component(), at(3, 21));
    }

    #[test]
    fn an_owner_continues_from_the_epoch_that_others_report() {
        let mut three = ComponentTracker::new(3);
        three.observe(at(3, 20));
        three.tick(8);
        assert_eq!(three.component(), at(3, 21));
    }

    #[test]
    fn only_a_large_epoch_difference_means_another_component() {
        let mut five = ComponentTracker::new(5);
        five.observe(at(3, 20));
        assert!(five.differs(at(3, 10)));
        assert!(five.differs(at(4, 20)));
        assert!(!five.differs(at(3, 22)));
    }

    #[test]
    fn an_implausible_epoch_is_ignored() {
        let mut five = ComponentTracker::new(5);
        five.observe(at(3, u64::MAX));
        five.observe(at(5, u64::MAX));
        five.tick(8);
        assert_eq!(five.component(), at(5, 1));
    }
}
