// SPDX-License-Identifier: Apache-2.0

//! Defers the departure of a member that other nodes have forgotten while it was up here.
//!
//! When a long netsplit heals, each side brings a `Left` claim about each member of the other. A live
//! member answers it with a new incarnation, so its own side passes the claim on and waits for that.

use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use crate::members::Members;
use crate::status::Claim;
use crate::suspicion::HEALING_WAIT;

/// A `Left` claim that has not taken effect.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Forgotten<P> {
    claim: Claim<P>,
    pub(crate) until: Duration,
}

impl<P: Copy + Ord + Debug + Hash> Members<P> {
    /// Whether other nodes have forgotten the current incarnation of a member that is up here.
    pub(crate) fn is_forgotten_elsewhere(&self, now: Duration, claim: &Claim<P>) -> bool {
        let state = self.state(claim.member);
        claim.is_forgetting()
            && state.is_some_and(|state| state.incarnation == claim.incarnation)
            && self.is_up(claim.member)
            && self.is_established(now, claim.member)
    }

    /// Whether a claim of this kind about this incarnation is deferred already.
    pub(crate) fn has_deferred_departure(&self, claim: &Claim<P>) -> bool {
        let deferred = self.forgotten.get(&claim.member);
        claim.is_forgetting()
            && deferred.is_some_and(|deferred| deferred.claim.incarnation == claim.incarnation)
    }

    pub(crate) fn defer_departure(&mut self, now: Duration, claim: Claim<P>) {
        let until = now + self.suspect_timeout() + HEALING_WAIT;
        self.forgotten
            .insert(claim.member, Forgotten { claim, until });
        self.questioned.insert(claim.member);
        self.forward_to_subject(claim);
    }

    /// Applies the deferred departure of a member, if it has one.
    pub(crate) fn finish_departure(&mut self, now: Duration, member: P) {
        if let Some(Forgotten { claim, .. }) = self.forgotten.remove(&member) {
            self.depart(now, claim);
        }
    }

    pub(crate) fn finish_due_departures(&mut self, now: Duration) {
        let due = self.forgotten.values().filter(|one| one.until <= now);
        let due: Vec<P> = due.map(|one| one.claim.member).collect();
        for member in due {
            self.finish_departure(now, member);
        }
    }
}
