// SPDX-License-Identifier: Apache-2.0

//! Claims that arrived before the record of their member.
//!
//! Records and claims travel separately, so either can arrive first. A claim without a signed
//! record is neither applied nor forwarded, but kept for `Config::early_claim_ttl`.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use crate::status::Claim;

/// Maximum number of claims kept: one for each node if a tenth of a large cluster joins within a
/// minute, which is more than has been observed. The next sync repeats a claim that found no room.
const LIMIT: usize = 1_024;

/// Maximum number of claims kept from one peer, so that a single peer cannot fill the table.
const PER_PEER_LIMIT: usize = 128;

#[derive(Clone, Copy, Debug)]
struct Waiting<P> {
    claim: Claim<P>,
    from: P,
    until: Duration,
}

/// The newest claim for each member.
#[derive(Clone, Debug)]
pub(crate) struct EarlyClaims<P> {
    table: BTreeMap<P, Waiting<P>>,
    /// A lower bound of all expiry times.
    next: Option<Duration>,
}

impl<P: Copy + Ord + Debug> EarlyClaims<P> {
    pub(crate) fn new() -> Self {
        Self {
            table: BTreeMap::new(),
            next: None,
        }
    }

    pub(crate) fn get(&self, member: P) -> Option<Claim<P>> {
        Some(self.table.get(&member)?.claim)
    }

    /// Stores a claim, which must supersede the one stored for its member. Returns `false` if a
    /// limit is reached.
    pub(crate) fn insert(&mut self, from: P, claim: Claim<P>, until: Duration) -> bool {
        if !self.table.contains_key(&claim.member) {
            let from_peer = self.table.values().filter(|other| other.from == from);
            if self.table.len() >= LIMIT || from_peer.count() >= PER_PEER_LIMIT {
                return false;
            }
        }
        let waiting = Waiting { claim, from, until };
        self.table.insert(claim.member, waiting);
        self.next = Some(self.next.map_or(until, |next| next.min(until)));
        true
    }

    /// Removes and returns the claim about this incarnation, whose record has arrived. A claim
    /// about an earlier incarnation is dropped; one about a later incarnation stays.
    pub(crate) fn take(&mut self, member: P, incarnation: u64) -> Option<Claim<P>> {
        let claim = self.get(member)?;
        if claim.incarnation > incarnation {
            return None;
        }
        self.table.remove(&member);
        (claim.incarnation == incarnation).then_some(claim)
    }

    pub(crate) fn remove(&mut self, member: P) {
        self.table.remove(&member);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        self.next
    }

    pub(crate) fn handle_timeout(&mut self, now: Duration) {
        if self.next.is_some_and(|next| next <= now) {
            self.table.retain(|_, waiting| waiting.until > now);
            self.next = self.table.values().map(|waiting| waiting.until).min();
        }
    }

    pub(crate) fn check(&self) {
        assert!(self.table.len() <= LIMIT);
        let first = self.table.values().map(|waiting| waiting.until).min();
        assert!(first.is_none() || self.next.is_some() && self.next <= first);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::Status;

    fn claim(member: u16, incarnation: u64) -> Claim<u16> {
        Claim {
            member,
            incarnation,
            refutation_seq: 0,
            status: Status::Unreachable,
        }
    }

    const END: Duration = Duration::from_secs(60);

    #[test]
    fn one_peer_cannot_fill_the_table() {
        let mut early = EarlyClaims::new();
        let kept = |early: &mut EarlyClaims<u16>, from| {
            let base = from * 2_000;
            (base..base + 1_000)
                .filter(|&m| early.insert(from, claim(m, 1), END))
                .count()
        };
        assert_eq!(kept(&mut early, 1), PER_PEER_LIMIT);
        assert_eq!(kept(&mut early, 2), PER_PEER_LIMIT);
        early.check();
    }

    #[test]
    fn a_claim_waits_for_its_incarnation_and_expires() {
        let mut early = EarlyClaims::new();
        early.insert(9, claim(1, 5), END);
        assert_eq!(early.take(1, 4), None);
        assert_eq!(early.take(1, 5), Some(claim(1, 5)));
        early.insert(9, claim(1, 5), END);
        assert_eq!(early.take(1, 6), None);
        assert_eq!(early.get(1), None);
        early.insert(9, claim(2, 5), END);
        early.handle_timeout(END);
        assert_eq!((early.get(2), early.poll_timeout()), (None, None));
    }
}
