// SPDX-License-Identifier: Apache-2.0

//! Detects a likely partition: the loss of most members in quick succession.

use std::time::Duration;

/// Losses less than this apart belong to one burst. Twice the default probe period, because a
/// member without a surviving neighbour is found only by probing.
const BURST_GAP: Duration = Duration::from_secs(20);

/// Counts the members lost in the current burst.
#[derive(Clone, Debug, Default)]
pub(crate) struct Partition {
    last: Option<Duration>,
    lost: usize,
    up_before: usize,
    active: bool,
}

impl Partition {
    pub(crate) fn is_active(&self) -> bool {
        self.active
    }

    /// Records that a member became unreachable, leaving `up`. If that starts a partition,
    /// returns the number of members lost and the number that were up before the burst.
    pub(crate) fn record_loss(&mut self, now: Duration, up: usize) -> Option<(usize, usize)> {
        let same_burst = self.last.is_some_and(|last| now < last + BURST_GAP);
        if !same_burst {
            self.lost = 0;
            self.up_before = up + 1;
        }
        self.last = Some(now);
        self.lost += 1;
        // Members that came back meanwhile do not count.
        let lost = self.lost.min(self.up_before.saturating_sub(up));
        let majority = 2 * lost > self.up_before;
        let begins = majority && !self.active;
        self.active |= majority;
        begins.then_some((lost, self.up_before))
    }

    /// Ends the partition if a majority of `members` is up, and returns whether it did.
    pub(crate) fn check_healed(&mut self, up: usize, members: usize) -> bool {
        let healed = self.active && 2 * up > members;
        if healed {
            *self = Self::default();
        }
        healed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_majority_lost_in_one_burst_is_reported_once() {
        let mut partition = Partition::default();
        assert_eq!(partition.record_loss(at(1), 4), None);
        assert_eq!(partition.record_loss(at(2), 3), None);
        assert_eq!(partition.record_loss(at(3), 2), Some((3, 5)));
        assert_eq!(partition.record_loss(at(4), 1), None);
        assert!(!partition.check_healed(2, 5));
        assert!(partition.check_healed(3, 5));
        assert!(!partition.is_active());
    }

    #[test]
    fn gradual_losses_are_not_a_partition() {
        let mut partition = Partition::default();
        for gone in 1..9 {
            assert_eq!(
                partition.record_loss(at(60 * gone), 10 - gone as usize),
                None
            );
        }
    }

    #[test]
    fn one_of_two_is_not_a_majority() {
        assert_eq!(Partition::default().record_loss(at(1), 1), None);
    }
}
