// SPDX-License-Identifier: Apache-2.0

//! Incarnations that have ended, remembered so that an old record cannot bring them back.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use crate::exceptions::fingerprint;
use crate::status::{Claim, Status};

/// The same limit as in the stores. Beyond it the oldest departure is forgotten; if its record
/// still circulates, it reappears as a member that answers no probe, until its age ends it.
const LIMIT: usize = 4_096;

#[derive(Clone, Debug)]
struct Departure {
    /// This incarnation and all earlier ones have ended.
    incarnation: u64,
    refutation_seq: u32,
    /// The `Left` claim is included in syncs until this time.
    listed: Option<Duration>,
    /// Insertion order, for eviction.
    number: u64,
}

/// Departed members, and the digest of their `Left` claims that are still included in syncs.
#[derive(Clone, Debug)]
pub(crate) struct Departed<P> {
    table: BTreeMap<P, Departure>,
    digest: u128,
    count: u64,
    /// A lower bound of all `listed` times.
    next: Option<Duration>,
}

fn left_claim<P: Copy>(member: P, departure: &Departure) -> Claim<P> {
    Claim {
        member,
        incarnation: departure.incarnation,
        refutation_seq: departure.refutation_seq,
        status: Status::Left,
    }
}

impl<P: Copy + Ord + Debug + Hash> Departed<P> {
    pub(crate) fn new() -> Self {
        Self {
            table: BTreeMap::new(),
            digest: 0,
            count: 0,
            next: None,
        }
    }

    /// The member's highest departed incarnation.
    pub(crate) fn get(&self, member: P) -> Option<u64> {
        Some(self.table.get(&member)?.incarnation)
    }

    pub(crate) fn left_claim(&self, member: P) -> Option<Claim<P>> {
        Some(left_claim(member, self.table.get(&member)?))
    }

    /// Records a `Left` claim, and includes it in syncs until `listed`.
    pub(crate) fn insert(&mut self, claim: Claim<P>, listed: Option<Duration>) {
        self.remove(claim.member);
        if self.table.len() >= LIMIT {
            let oldest = self.table.iter().min_by_key(|(_, other)| other.number);
            if let Some((&oldest, _)) = oldest {
                self.remove(oldest);
            }
        }
        self.count += 1;
        let departure = Departure {
            incarnation: claim.incarnation,
            refutation_seq: claim.refutation_seq,
            listed: None,
            number: self.count,
        };
        self.table.insert(claim.member, departure);
        if let Some(until) = listed {
            self.list(claim.member, until);
        }
    }

    /// Includes the member's `Left` claim in syncs until `until`.
    pub(crate) fn list(&mut self, member: P, until: Duration) {
        let Some(departure) = self.table.get_mut(&member) else {
            return;
        };
        if departure.listed.replace(until).is_none() {
            let hash = fingerprint(&left_claim(member, departure));
            self.digest = self.digest.wrapping_add(hash);
        }
        self.next = Some(self.next.map_or(until, |next| next.min(until)));
    }

    pub(crate) fn remove(&mut self, member: P) {
        if let Some(departure) = self.table.remove(&member)
            && departure.listed.is_some()
        {
            let hash = fingerprint(&left_claim(member, &departure));
            self.digest = self.digest.wrapping_sub(hash);
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        self.next
    }

    /// Stops listing the claims whose time has expired.
    pub(crate) fn handle_timeout(&mut self, now: Duration) {
        if self.next.is_none_or(|next| now < next) {
            return;
        }
        self.next = None;
        for (&member, departure) in &mut self.table {
            match departure.listed {
                Some(until) if until <= now => {
                    departure.listed = None;
                    let hash = fingerprint(&left_claim(member, departure));
                    self.digest = self.digest.wrapping_sub(hash);
                }
                Some(until) => {
                    self.next = Some(self.next.map_or(until, |next| next.min(until)));
                }
                None => {}
            }
        }
    }

    pub(crate) fn digest(&self) -> u128 {
        self.digest
    }

    /// The `Left` claims that are included in syncs.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Claim<P>> {
        let listed = self
            .table
            .iter()
            .filter(|(_, other)| other.listed.is_some());
        listed.map(|(&member, departure)| left_claim(member, departure))
    }

    pub(crate) fn check(&self) {
        assert!(self.table.len() <= LIMIT);
        let sum = self.iter().map(|claim| fingerprint(&claim));
        assert_eq!(self.digest, sum.fold(0, u128::wrapping_add));
        let first = self.table.values().filter_map(|other| other.listed).min();
        assert!(first.is_none() || self.next <= first && self.next.is_some());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn left(member: u16) -> Claim<u16> {
        Claim {
            member,
            incarnation: 1,
            refutation_seq: 0,
            status: Status::Left,
        }
    }

    #[test]
    fn a_departure_is_remembered_after_it_is_no_longer_synced() {
        let mut departed = Departed::new();
        departed.insert(left(1), Some(Duration::from_secs(5)));
        departed.check();
        assert_eq!(departed.iter().count(), 1);
        departed.handle_timeout(Duration::from_secs(5));
        departed.check();
        assert_eq!((departed.iter().count(), departed.digest()), (0, 0));
        assert_eq!(departed.get(1), Some(1));
        assert_eq!(departed.poll_timeout(), None);
    }

    #[test]
    fn a_full_table_evicts_the_oldest_departure() {
        let mut departed = Departed::new();
        for member in 0..=LIMIT as u16 {
            departed.insert(left(member), None);
        }
        departed.check();
        assert_eq!(departed.get(0), None);
        assert_eq!(departed.get(1), Some(1));
    }
}
