// SPDX-License-Identifier: Apache-2.0

//! Per-peer rate limit for claims and requests, and counters of violations.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use crate::exceptions::tenths;

/// Maximum number of peers tracked. Claims come from a few dozen neighbours and sync partners.
/// Beyond the limit, the least recently active peer is evicted.
const LIMIT: usize = 256;

/// Counters of one peer's suspicious behaviour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerStats {
    /// Claims and messages that were invalid or exceeded its rate limit.
    pub refused: u32,
    /// False claims that this node is suspect, unreachable or has left. An honest peer may
    /// forward such claims.
    pub false_claims: u32,
}

#[derive(Clone, Debug)]
struct Sender {
    tokens: u32,
    /// When `tokens` was last refilled, in tenths of a second.
    refilled_at: u32,
    stats: PeerStats,
}

/// A token bucket for each peer.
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

    pub(crate) fn get(&self, peer: P) -> PeerStats {
        self.table.get(&peer).map(|s| s.stats).unwrap_or_default()
    }

    /// Takes one of the peer's tokens, if there is one. The bucket starts full, holds `burst`
    /// tokens and refills at `rate` per second.
    pub(crate) fn admit(&mut self, now: Duration, peer: P, burst: u32, rate: u32) -> bool {
        let sender = self.sender(now, peer);
        let now = tenths(now);
        sender.tokens = sender.tokens.min(burst);
        let earned = u64::from(now.saturating_sub(sender.refilled_at)) * u64::from(rate) / 10;
        // Advance the time only for whole tokens, or a frequent sender would never earn one.
        if earned > 0 {
            let tokens = u64::from(sender.tokens) + earned;
            sender.tokens = tokens.min(u64::from(burst)) as u32;
            sender.refilled_at = now;
        }
        match sender.tokens.checked_sub(1) {
            Some(rest) => {
                sender.tokens = rest;
                true
            }
            None => false,
        }
    }

    /// Counts a refusal. Returns whether it is the first for this peer.
    pub(crate) fn count_refused(&mut self, now: Duration, peer: P) -> bool {
        let stats = &mut self.sender(now, peer).stats;
        stats.refused = stats.refused.saturating_add(1);
        stats.refused == 1
    }

    pub(crate) fn count_false_claim(&mut self, now: Duration, peer: P) {
        let stats = &mut self.sender(now, peer).stats;
        stats.false_claims = stats.false_claims.saturating_add(1);
    }

    fn sender(&mut self, now: Duration, peer: P) -> &mut Sender {
        if self.table.len() >= LIMIT && !self.table.contains_key(&peer) {
            let oldest = self
                .table
                .iter()
                .min_by_key(|(_, sender)| sender.refilled_at);
            if let Some((&oldest, _)) = oldest {
                self.table.remove(&oldest);
            }
        }
        self.table.entry(peer).or_insert_with(|| Sender {
            tokens: u32::MAX,
            refilled_at: tenths(now),
            stats: PeerStats::default(),
        })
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
