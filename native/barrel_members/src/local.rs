// SPDX-License-Identifier: Apache-2.0

//! This node's own state: refutation of claims, new incarnations and record renewal.

use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use barrel_base::mutant;

use crate::exceptions::ClaimSource;
use crate::members::Members;
use crate::message::{ClaimOutcome, Event, Output};
use crate::status::{Claim, MAX_REFUTATION_SEQ, Status};

/// How far an unsigned incarnation may exceed the known one. An incarnation is the start time in
/// milliseconds, so a clock that was reset to 1970 is off by less than 2^41 (70 years). Exhausting
/// 64 bits with one such step per `signature_interval` takes years.
pub(crate) const MAX_JUMP: u64 = 1 << 41;

/// This node's incarnation and refutation number, and its pending actions.
#[derive(Clone, Debug)]
pub(crate) struct LocalState {
    pub(crate) incarnation: u64,
    pub(crate) refutation_seq: u32,
    pub(crate) left: bool,
    /// The highest refutation number among the claims that this node has yet to refute.
    to_refute: Option<u32>,
    next_refutation_at: Duration,
    /// The highest incarnation that peers know, if this node has yet to exceed it.
    clash: Option<u64>,
    /// A renewal does not delay a new incarnation, without which the other members have lost this node.
    next_incarnation_at: Duration,
    next_signature_at: Duration,
    renew_at: Duration,
    /// The TTL of this node's records. It changes only together with `renew_at`.
    ttl: Duration,
}

impl LocalState {
    pub(crate) fn new(incarnation: u64, ttl: Duration) -> Self {
        Self {
            incarnation,
            refutation_seq: 0,
            left: false,
            to_refute: None,
            next_refutation_at: Duration::ZERO,
            clash: None,
            next_incarnation_at: Duration::ZERO,
            next_signature_at: Duration::ZERO,
            renew_at: Duration::MAX,
            ttl,
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        if self.left {
            return None;
        }
        let refute = self.to_refute.map(|_| self.next_refutation_at);
        let bump = self.clash.map(|_| self.next_incarnation_at);
        let all = [refute, bump, Some(self.renew_at)];
        all.into_iter().flatten().min()
    }

    /// Whether a pending refutation or new incarnation will supersede the claim.
    pub(crate) fn will_supersede<P>(&self, claim: &Claim<P>) -> bool {
        let soon = self.clash.is_some_and(|clash| clash >= claim.incarnation);
        let refuted = claim.incarnation == self.incarnation
            && claim.status < Status::Left
            && self
                .to_refute
                .is_some_and(|refutation_seq| refutation_seq >= claim.refutation_seq);
        soon || refuted
    }
}

impl<P: Copy + Ord + Debug + Hash> Members<P> {
    /// The TTL that the driver must put into each record that it signs.
    pub fn record_ttl(&self) -> Duration {
        self.own.ttl
    }

    /// Handles proof, such as a signed record or a log entry, that this node's key was used with
    /// incarnation `theirs`. Unless that is below the current one, starts a higher incarnation.
    /// This recovers from a lost incarnation and reveals a stolen key.
    pub fn handle_clash(&mut self, now: Duration, theirs: u64) {
        self.start_timers(now);
        if theirs >= self.own.incarnation && !self.own.left {
            self.record_clash(now, theirs);
        }
        self.debug_check();
    }

    /// Broadcasts a refutation without a suspicion, so that all members find this node in
    /// [`poll_questioned`](Self::poll_questioned). Its status does not change.
    pub fn question_self(&mut self, now: Duration) {
        self.start_timers(now);
        if !self.own.left {
            self.own.to_refute = self.own.to_refute.max(Some(self.own.refutation_seq));
            self.handle_local_timeout(now);
        }
        self.debug_check();
    }

    /// Handles a claim that supersedes this node's own state.
    pub(crate) fn handle_claim_about_self(
        &mut self,
        now: Duration,
        from: P,
        claim: Claim<P>,
    ) -> ClaimOutcome {
        let incarnation = self.own.incarnation;
        if claim.incarnation > incarnation {
            if claim.incarnation - incarnation > MAX_JUMP {
                return self.refuse(now, from);
            }
            self.record_clash(now, claim.incarnation);
            return ClaimOutcome::Unwanted;
        }
        if claim.status == Status::Left
            && let Some(to) = self.record_left_claim(now)
        {
            self.push(Output::Yield { to });
            return ClaimOutcome::Unwanted;
        }
        if claim.status == Status::Left {
            // All nodes drop that incarnation, so a refutation cannot help.
            self.replace_incarnation(now, incarnation, Event::TakenForLeft);
            return ClaimOutcome::Unwanted;
        }
        if claim.status == Status::Unreachable {
            // The record may have expired there. Renewed at most once per `signature_interval`.
            self.renew_soon(now);
        }
        self.own.to_refute = self.own.to_refute.max(Some(claim.refutation_seq));
        self.handle_local_timeout(now);
        ClaimOutcome::Unwanted
    }

    /// Schedules a renewal of the local record, as early as `signature_interval` allows.
    pub(crate) fn renew_soon(&mut self, now: Duration) {
        let soon = self.own.next_signature_at.max(now);
        self.own.renew_at = self.own.renew_at.min(soon);
    }

    fn record_clash(&mut self, now: Duration, theirs: u64) {
        self.replace_incarnation(now, theirs, Event::IdentityClash { theirs });
    }

    /// Schedules an incarnation above `theirs`.
    fn replace_incarnation(&mut self, now: Duration, theirs: u64, cause: Event<P>) {
        if self.own.clash.is_none() {
            self.emit(cause);
        }
        self.own.clash = self.own.clash.max(Some(theirs));
        self.handle_local_timeout(now);
    }

    /// Performs the refutation, new incarnation and record renewal that are due.
    pub(crate) fn handle_local_timeout(&mut self, now: Duration) {
        if self.own.left {
            return;
        }
        if self.own.to_refute.is_some() && now >= self.own.next_refutation_at {
            self.refute(now);
        }
        if let Some(theirs) = self.own.clash
            && now >= self.own.next_incarnation_at
        {
            self.stats.forced_incarnations += 1;
            self.start_incarnation(now, theirs);
        }
        if now >= self.own.renew_at {
            self.own.next_signature_at = now + self.config.signature_interval;
            self.own.ttl = self.config.ttl_for(self.len());
            self.renew_later(now);
            self.push(Output::Refresh);
        }
    }

    /// Broadcasts `Alive` with a higher refutation number. This node's entries are unaffected.
    fn refute(&mut self, now: Duration) {
        let Some(claimed) = self.own.to_refute.take() else {
            return;
        };
        self.own.next_refutation_at = now + self.config.refutation_interval;
        mutant!(RefuteByIncarnation => return self.start_incarnation(now, self.own.incarnation));
        let refutation_seq = self.own.refutation_seq.max(claimed);
        if refutation_seq >= MAX_REFUTATION_SEQ {
            self.record_clash(now, self.own.incarnation);
            return;
        }
        self.own.refutation_seq = refutation_seq + 1;
        self.stats.refutations += 1;
        self.questioned.insert(self.me);
        let claim = self.own_claim();
        self.exceptions.set(now, claim, ClaimSource::Local);
        self.push(Output::Broadcast(claim));
    }

    /// The `Alive` claim for this node's current numbers.
    pub(crate) fn own_claim(&self) -> Claim<P> {
        Claim {
            member: self.me,
            incarnation: self.own.incarnation,
            refutation_seq: self.own.refutation_seq,
            status: Status::Alive,
        }
    }

    /// Starts an incarnation above both the current one and `theirs`.
    pub(crate) fn start_incarnation(&mut self, now: Duration, theirs: u64) {
        self.own.clash = None;
        self.own.next_incarnation_at = now + self.config.signature_interval;
        self.own.next_signature_at = self.own.next_incarnation_at;
        let highest = self.own.incarnation.max(theirs);
        // Only a signature by this node's key can lead to overflow. Peers then ignore the node
        // until it gets a new key.
        let Some(incarnation) = highest.checked_add(1) else {
            return;
        };
        let Some(summary) = self.directory.remove(self.me) else {
            return;
        };
        self.own.incarnation = incarnation;
        self.own.refutation_seq = 0;
        self.own.to_refute = None;
        self.exceptions.clear(self.me);
        self.departed.remove(self.me);
        self.early.remove(self.me);
        self.insert_own_record(summary.name.clone(), incarnation);
        self.renew_later(now);
        self.push(Output::NewIncarnation { incarnation });
    }

    /// Schedules the next renewal after a third of the TTL, so that two renewals can be lost.
    pub(crate) fn renew_later(&mut self, now: Duration) {
        let third = self.jitter(self.own.ttl / 3);
        self.own.renew_at = now + third;
    }
}
