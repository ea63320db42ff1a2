// SPDX-License-Identifier: Apache-2.0

//! The size limits of the directory, and eviction when it is full.
//!
//! Any admitted node can generate keys and sign a record with each. Therefore unpinned keys may
//! fill only part of the directory, and a pinned key can evict any of them. An unpinned key can
//! evict only an unreachable one, so a key without a running node does not keep its slot for long.

use std::fmt::Debug;
use std::hash::Hash;

use crate::members::Members;
use crate::message::{DownReason, Output, RecordError};

impl<P: Copy + Ord + Debug + Hash> Members<P> {
    /// Whether a new member with a pinned or unpinned key would fit, if necessary by eviction.
    pub fn has_room(&self, pinned: bool) -> bool {
        self.has_free_slot(pinned) || self.eviction_candidate(pinned).is_some()
    }

    /// Evicts a member if that is necessary to add one.
    pub(crate) fn make_room(&mut self, pinned: bool) -> Result<(), RecordError<P>> {
        if self.has_free_slot(pinned) {
            return Ok(());
        }
        let evicted = self.eviction_candidate(pinned).ok_or(RecordError::Full)?;
        self.forget(evicted, DownReason::Displaced);
        self.push(Output::Forget(evicted));
        Ok(())
    }

    fn has_free_slot(&self, pinned: bool) -> bool {
        let unpinned = self.directory.unpinned();
        self.len() < self.config.max_members && (pinned || unpinned < self.config.max_unpinned)
    }

    /// An unreachable unpinned member or, for a pinned key only, the unpinned member whose record
    /// expires last, which probably joined last.
    fn eviction_candidate(&self, pinned: bool) -> Option<P> {
        let unpinned = |member: P| {
            let summary = self.record_summary(member);
            member != self.me && summary.is_some_and(|summary| !summary.pinned)
        };
        let mut evicted = self
            .exceptions
            .iter()
            .filter(|claim| !self.is_up(claim.member));
        let evicted = evicted.find(|claim| unpinned(claim.member));
        if evicted.is_some() || !pinned {
            return evicted.map(|claim| claim.member);
        }
        let entries = self.directory.iter();
        let entries = entries.filter(|entry| unpinned(entry.member));
        let last = entries.max_by_key(|entry| (entry.expires, entry.member));
        last.map(|entry| entry.member)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::Config;
    use crate::status::{Claim, Status};
    use crate::summary::RecordSummary;

    const NOW: Duration = Duration::ZERO;

    fn record_summary(name: u8, pinned: bool) -> RecordSummary {
        RecordSummary {
            name: format!("n{name}@host").into(),
            incarnation: 1,
            seq: 1,
            ttl: Duration::from_secs(600 + u64::from(name)),
            pinned,
        }
    }

    /// Node 0 with room for ten members, five of them unpinned.
    fn small() -> Members<u8> {
        let config = Config {
            max_members: 10,
            max_unpinned: 5,
            ..Config::default()
        };
        Members::new(0, "n0@host", 1, config, 1)
    }

    fn add(members: &mut Members<u8>, member: u8, pinned: bool) -> Result<(), RecordError<u8>> {
        let room = members.has_room(pinned);
        let added = members.handle_record(NOW, member, record_summary(member, pinned));
        assert_eq!(
            room,
            added != Err(RecordError::Full),
            "the room check predicts the result"
        );
        members.check();
        added
    }

    fn forgotten(members: &mut Members<u8>) -> Vec<u8> {
        let outputs = std::iter::from_fn(|| members.poll_output());
        let evicted = outputs.filter_map(|output| match output {
            Output::Forget(member) => Some(member),
            _ => None,
        });
        evicted.collect()
    }

    #[test]
    fn unpinned_members_are_limited() {
        let mut members = small();
        let added = (1..=200).filter(|n| add(&mut members, *n, false).is_ok());
        assert_eq!(added.collect::<Vec<_>>(), [1, 2, 3, 4, 5]);
        assert_eq!(forgotten(&mut members), []);
        for known in 201..=204 {
            assert_eq!(add(&mut members, known, true), Ok(()));
        }
        assert_eq!((members.len(), forgotten(&mut members)), (10, vec![]));
    }

    #[test]
    fn a_pinned_member_evicts_an_unpinned_one() {
        let mut members = small();
        (1..=5).for_each(|n| _ = add(&mut members, n, false));
        for known in 100..=108 {
            assert_eq!(add(&mut members, known, true), Ok(()), "{known}");
        }
        assert_eq!(
            forgotten(&mut members),
            [5, 4, 3, 2, 1],
            "the newest is evicted first"
        );
        assert_eq!(add(&mut members, 109, true), Err(RecordError::Full));
        assert_eq!(add(&mut members, 6, false), Err(RecordError::Full));
        assert!((100..=108).all(|known| members.record_summary(known).is_some()));
    }

    #[test]
    fn an_unreachable_unpinned_member_is_evicted() {
        let mut members = small();
        (1..=5).for_each(|n| _ = add(&mut members, n, false));
        let claim = Claim {
            member: 3,
            incarnation: 1,
            refutation_seq: 0,
            status: Status::Unreachable,
        };
        let _ = members.handle_claim(NOW, 1, claim);
        assert_eq!(add(&mut members, 6, false), Ok(()));
        assert_eq!(forgotten(&mut members), [3]);
        assert_eq!(add(&mut members, 7, false), Err(RecordError::Full));
    }
}
