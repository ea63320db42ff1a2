// SPDX-License-Identifier: Apache-2.0

//! Per-neighbour state and rate limits.

use std::time::Duration;

use barrel_base::{Rate, RateLimiter};

use crate::config::Config;
use crate::lead::Lead;

/// Minimum time between two `Flooding` events for one neighbour.
const FLOODING_REPORT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub(crate) struct Neighbor<I> {
    /// Whether it is sent full messages rather than announcements.
    pub(crate) eager: bool,
    /// Whether it is an anchor (`anchor.rs`). An anchor is always eager.
    pub(crate) anchor: bool,
    /// Ids and rounds for the next IHAVE.
    pub(crate) queue: Vec<(I, u16)>,
    pub(crate) rtt: Option<Duration>,
    pub(crate) lead: Lead,
    /// GRAFTs it left unanswered since its last `Gossip`.
    pub(crate) unanswered: u32,
    ids: RateLimiter,
    bodies: RateLimiter,
    bytes: RateLimiter,
    flooding_reported_at: Option<Duration>,
}

impl<I> Neighbor<I> {
    pub(crate) fn new() -> Self {
        Self {
            eager: true,
            anchor: false,
            queue: Vec::new(),
            rtt: None,
            lead: Lead::default(),
            unanswered: 0,
            ids: RateLimiter::default(),
            bodies: RateLimiter::default(),
            bytes: RateLimiter::default(),
            flooding_reported_at: None,
        }
    }

    /// Returns how many of `ids` announced ids the rate limit admits.
    pub(crate) fn admit_ids(&mut self, now: Duration, ids: usize, config: &Config) -> usize {
        self.ids
            .take_up_to(now, per_second(config.ids_per_second), ids)
    }

    /// Whether the rate limits allow answering a GRAFT with a body of this size.
    pub(crate) fn admit_body(&mut self, now: Duration, bytes: usize, config: &Config) -> bool {
        let byte_rate = per_second(config.body_bytes_per_second);
        self.bodies
            .try_take(now, per_second(config.bodies_per_second))
            && self.bytes.take_or_owe(now, byte_rate, bytes)
    }

    /// Whether a `Flooding` event is due. If so, records it as emitted.
    pub(crate) fn should_report_flooding(&mut self, now: Duration) -> bool {
        let due = self
            .flooding_reported_at
            .is_none_or(|reported| now.saturating_sub(reported) >= FLOODING_REPORT_INTERVAL);
        if due {
            self.flooding_reported_at = Some(now);
        }
        due
    }

    /// T2, the time to wait for the answer to a GRAFT. Never zero, so that deadlines advance.
    pub(crate) fn t2(&self, config: &Config) -> Duration {
        let floor = config.t2_min.max(Duration::from_millis(1));
        self.rtt
            .map_or(config.t2_unknown, |rtt| rtt.saturating_mul(3) / 2)
            .min(config.t1_max)
            .max(floor)
    }
}

/// A rate whose burst is the events of one second.
pub(crate) fn per_second(events: u32) -> Rate {
    Rate::per_second(events, events)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn t2_follows_the_round_trip_time() {
        let config = Config::default();
        let mut neighbor = Neighbor::<u8>::new();
        assert_eq!(neighbor.t2(&config), config.t2_unknown);
        for (rtt, t2) in [(ms(100), ms(150)), (ms(1), config.t2_min)] {
            neighbor.rtt = Some(rtt);
            assert_eq!(neighbor.t2(&config), t2);
        }
        neighbor.rtt = Some(Duration::MAX);
        assert_eq!(neighbor.t2(&config), config.t1_max);
    }

    #[test]
    fn flooding_is_reported_once_per_interval() {
        let mut neighbor = Neighbor::<u8>::new();
        let reported = (0..30).filter(|&s| neighbor.should_report_flooding(Duration::from_secs(s)));
        assert_eq!(reported.count(), 3);
    }

    #[test]
    fn graft_answers_are_limited_by_count_and_size() {
        let config = Config {
            bodies_per_second: 10,
            body_bytes_per_second: 1000,
            ..Config::default()
        };
        let given = |bytes| {
            let mut neighbor = Neighbor::<u8>::new();
            (0..100)
                .filter(|_| neighbor.admit_body(ms(0), bytes, &config))
                .count()
        };
        assert_eq!(given(1), 10);
        assert_eq!(given(400), 3);
    }
}
