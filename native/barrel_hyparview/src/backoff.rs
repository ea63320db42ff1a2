// SPDX-License-Identifier: Apache-2.0

//! Exponential backoff between refused repair requests.
//!
//! When many nodes join at once, most views are full and each request is a handshake that ends in
//! a refusal. A node that has a neighbour is connected, so it can afford to wait.

use std::time::Duration;

use crate::config::RepairPause;

#[derive(Clone, Debug, Default)]
pub(crate) struct Backoff {
    last: Duration,
    until: Option<Duration>,
}

impl Backoff {
    /// Starts a pause twice as long as the previous one, within the configured bounds.
    pub(crate) fn start(&mut self, now: Duration, config: &RepairPause) {
        self.last = (self.last * 2).clamp(config.first, config.longest);
        self.until = Some(now.saturating_add(self.last));
    }

    /// Ends the pause and resets its length.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Ends the pause if it has expired, but keeps its length for the next one.
    pub(crate) fn expire(&mut self, now: Duration) {
        self.until = self.until.filter(|until| *until > now);
    }

    pub(crate) fn until(&self) -> Option<Duration> {
        self.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_refusal_doubles_the_pause_up_to_the_longest() {
        let config = RepairPause {
            first: Duration::from_millis(100),
            longest: Duration::from_millis(300),
        };
        let mut backoff = Backoff::default();
        let mut now = Duration::ZERO;
        for expected in [100, 200, 300, 300] {
            backoff.start(now, &config);
            assert_eq!(backoff.until(), Some(now + Duration::from_millis(expected)));
            now = backoff.until().unwrap_or_default();
            backoff.expire(now);
            assert_eq!(backoff.until(), None);
        }
        backoff.reset();
        backoff.start(now, &config);
        assert_eq!(backoff.until(), Some(now + Duration::from_millis(100)));
    }
}
