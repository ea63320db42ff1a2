// SPDX-License-Identifier: Apache-2.0

//! A neighbour's *lead*: how much earlier its announcements arrive than the messages, on average.
//!
//! A tree that grew by joins or was often repaired is longer than necessary. One message does not
//! show this, because each origin sees the tree from a different side, but the average over many
//! origins does. If the lead exceeds the link delay, the path through that neighbour is shorter
//! for most messages. A neighbour that gets its messages from this node has a negative lead, so
//! two nodes never choose each other.

use std::time::Duration;

/// Approximate span of the average, and the minimum number of samples. Estimate: 32 messages
/// include a few from each side of the tree.
const WINDOW: u16 = 32;

const HOUR: Duration = Duration::from_secs(3600);

/// A moving average of one neighbour's lead.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lead {
    /// In microseconds; negative if announcements arrive after the messages.
    mean: i64,
    messages: u16,
}

impl Lead {
    /// Records when a message arrived and when the neighbour's announcement of it arrived.
    pub(crate) fn record(&mut self, arrived: Duration, announced: Duration) {
        self.messages = (self.messages + 1).min(WINDOW);
        let lead =
            micros(arrived.saturating_sub(announced)) - micros(announced.saturating_sub(arrived));
        self.mean += (lead - self.mean) / i64::from(self.messages);
    }

    /// Returns the average if there are enough samples and it is at least `least`.
    pub(crate) fn mean_if_at_least(self, least: Duration) -> Option<i64> {
        (self.messages == WINDOW && self.mean >= micros(least)).then_some(self.mean)
    }
}

/// Converts to microseconds, capped at one hour so that the average cannot overflow.
fn micros(time: Duration) -> i64 {
    i64::try_from(time.min(HOUR).as_micros()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn the_mean_counts_and_not_a_single_message() {
        let mut lead = Lead::default();
        for message in 0..u64::from(WINDOW) {
            assert_eq!(lead.mean_if_at_least(ms(0)), None, "{message}");
            // Three messages in four come from the neighbour's side of the tree.
            let ahead = if message % 4 == 3 { ms(0) } else { ms(40) };
            lead.record(ms(100), ms(100) - ahead);
        }
        assert_eq!(lead.mean_if_at_least(ms(31)), None);
        assert!(lead.mean_if_at_least(ms(29)).is_some());
    }

    #[test]
    fn old_samples_fade() {
        let mut lead = Lead::default();
        (0..WINDOW).for_each(|_| lead.record(ms(100), ms(0)));
        assert!(lead.mean_if_at_least(ms(90)).is_some());
        (0..4 * WINDOW).for_each(|_| lead.record(ms(100), ms(200)));
        assert_eq!(lead.mean_if_at_least(ms(0)), None);
    }

    #[test]
    fn extreme_durations_do_not_overflow() {
        let mut lead = Lead::default();
        (0..WINDOW).for_each(|_| lead.record(Duration::MAX, Duration::ZERO));
        assert!(lead.mean_if_at_least(ms(0)).is_some());
        (0..WINDOW).for_each(|_| lead.record(Duration::ZERO, Duration::MAX));
    }
}
