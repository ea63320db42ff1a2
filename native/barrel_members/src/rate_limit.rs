// SPDX-License-Identifier: Apache-2.0

//! Per-peer rate limit for claims and requests, and the peers that were reported for a violation.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use barrel_base::{Rate, RateLimiter};

/// Maximum number of peers tracked. Claims come from a few dozen neighbours and sync partners.
/// Beyond the limit, the least recently active peer is evicted.
const LIMIT: usize = 256;

#[derive(Clone, Debug, Default)]
struct Sender {
    limiter: RateLimiter,
    /// The largest burst so far.
    burst: Option<u32>,
    /// The unused growth of the burst. A new node gets claims before the records that raise it.
    growth: u32,
    active_at: Duration,
    was_refused: bool,
}

/// A rate limiter for each peer.
#[derive(Clone, Debug)]
pub(crate) struct Senders<P> {
    table: BTreeMap<P, Sender>,
}

impl<P: Copy + Ord + Debug> Senders<P> {
    pub(crate) fn new() -> Self {
        Self {
            table: BTreeMap::new(),
        }
    }

    /// Whether the peer may send one more claim or request: `burst` at once, and `rate` per second.
    pub(crate) fn admit(&mut self, now: Duration, peer: P, burst: u32, rate: u32) -> bool {
        let sender = self.sender(now, peer);
        sender.growth += burst.saturating_sub(sender.burst.unwrap_or(burst));
        sender.burst = sender.burst.max(Some(burst));
        if sender.growth > 0 {
            sender.growth -= 1;
            return true;
        }
        sender.limiter.try_take(now, Rate::per_second(rate, burst))
    }

    /// Records a refusal. Returns whether it is the first for this peer.
    pub(crate) fn record_refusal(&mut self, now: Duration, peer: P) -> bool {
        !std::mem::replace(&mut self.sender(now, peer).was_refused, true)
    }

    fn sender(&mut self, now: Duration, peer: P) -> &mut Sender {
        if self.table.len() >= LIMIT && !self.table.contains_key(&peer) {
            let oldest = self.table.iter().min_by_key(|(_, sender)| sender.active_at);
            if let Some((&oldest, _)) = oldest {
                self.table.remove(&oldest);
            }
        }
        let sender = self.table.entry(peer).or_default();
        sender.active_at = now;
        sender
    }

    pub(crate) fn check(&self) {
        assert!(self.table.len() <= LIMIT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_has_a_burst_and_then_a_rate() {
        let mut senders = Senders::new();
        let mut admitted = |at: u64| {
            let now = Duration::from_millis(at);
            (0..100).filter(|_| senders.admit(now, 'a', 20, 10)).count()
        };
        assert_eq!(admitted(0), 20);
        assert_eq!(admitted(1_000), 10);
        assert_eq!(admitted(1_050), 0);
        assert_eq!(admitted(1_100), 1);
        assert_eq!(admitted(60_000), 20);
    }

    #[test]
    fn the_table_stays_within_its_limit() {
        let mut senders = Senders::new();
        for peer in 0..10_000u32 {
            assert!(senders.admit(Duration::from_millis(u64::from(peer)), peer, 1, 1));
        }
        senders.check();
    }
}
