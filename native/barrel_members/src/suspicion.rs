// SPDX-License-Identifier: Apache-2.0

//! Raises suspicions, and confirms those that are not refuted in time.

use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use crate::exceptions::{ClaimSource, Suspicion};
use crate::members::Members;
use crate::message::Output;
use crate::status::{Claim, Status};

/// Suspicion times are rounded down to 100 ms. Adding this keeps a suspicion from ending early.
pub(crate) const ROUNDING: Duration = Duration::from_millis(100);

/// Added to the wait for a refutation after a partition. Its many claims break up the broadcast tree,
/// so that each hop to the member and back can take a second.
pub(crate) const HEALING_WAIT: Duration = Duration::from_secs(8);

/// Suspect timeouts that are added while the dials of this node are slow, as with the local health of
/// Lifeguard (Dadgar et al., 2018). Its messages are then slow too, and it may lose some.
const SLOW_WAITS: u32 = 3;

/// The delay of refutations counts for this long after the last one. A short outage of one line
/// also makes a refutation late, and must not delay the verdicts of the following weeks.
const REFUTATION_MEMORY: Duration = Duration::from_secs(60);

impl<P: Copy + Ord + Debug + Hash> Members<P> {
    /// Broadcasts a suspicion of a member that is alive, so at most once per refutation number.
    pub(crate) fn suspect(&mut self, now: Duration, member: P) {
        let Some(suspicion) = self.next_suspicion(member) else {
            return;
        };
        if !self.can_suspect(member) {
            return self.adopt_suspicion(now, suspicion);
        }
        self.stats.suspicions += 1;
        if self.supports_deferred(&suspicion) {
            self.support_deferred(now, suspicion);
            self.push(Output::Broadcast(suspicion));
        } else {
            self.apply_and_broadcast(now, suspicion);
        }
    }

    /// Whether this is the first suspicion of a member whose claim is deferred. It is news although
    /// that claim supersedes it, because the claim may be left over from a netsplit.
    pub(crate) fn supports_deferred(&self, claim: &Claim<P>) -> bool {
        self.exceptions.is_deferred(claim.member)
            && self.state(claim.member).map(Claim::into_suspicion) == Some(*claim)
    }

    /// Lets a deferred claim take effect when this suspicion would be confirmed, if that is sooner.
    pub(crate) fn support_deferred(&mut self, now: Duration, suspicion: Claim<P>) {
        let claim = Claim {
            status: Status::Unreachable,
            ..suspicion
        };
        let delay = self.confirmation_delay(now, &claim, ClaimSource::Supported);
        let former_delay = self.confirmation_delay(now, &claim, ClaimSource::Deferred);
        let former_since = self.exceptions.since(claim.member).unwrap_or(now);
        let since = now.min(former_since + former_delay.saturating_sub(delay));
        self.exceptions.set(since, claim, ClaimSource::Supported);
        self.questioned.insert(claim.member);
        self.confirm_by(now.max(since + ROUNDING + delay));
    }

    pub(crate) fn confirm_by(&mut self, end: Duration) {
        self.confirm_at = Some(self.confirm_at.map_or(end, |at| at.min(end)));
    }

    /// Makes this node confirm the suspicion of another, as if it had raised it now. The other node
    /// may be lost before it confirms.
    fn adopt_suspicion(&mut self, now: Duration, claim: Claim<P>) {
        let is_remote = |one: Suspicion<P>| one.claim == claim && one.source == ClaimSource::Remote;
        if self.exceptions.suspicions().any(is_remote) {
            self.exceptions.set(now, claim, ClaimSource::Local);
            let end = now + ROUNDING + self.confirmation_delay(now, &claim, ClaimSource::Local);
            self.confirm_by(end);
        }
    }

    /// Confirms the suspicions that were not refuted in time: their members become unreachable.
    pub(crate) fn confirm_suspicions(&mut self, now: Duration) {
        if self.confirm_at.is_none_or(|at| now < at) {
            return;
        }
        let (mut due, mut next) = (Vec::new(), None::<Duration>);
        for suspicion in self.exceptions.suspicions() {
            let delay = self.confirmation_delay(now, &suspicion.claim, suspicion.source);
            let end = suspicion.since + ROUNDING + delay;
            let is_slow =
                self.is_answering(&suspicion) && now < suspicion.since + self.config.suspect_max;
            if now >= end && !self.own.left && !is_slow {
                due.push(suspicion.claim);
            } else {
                next = Some(next.map_or(end, |next| next.min(end)));
            }
        }
        self.confirm_at = next.map(|next| next.max(now + ROUNDING));
        for claim in due {
            if claim.status == Status::Unreachable {
                // A deferred claim, which was already broadcast.
                self.exceptions.set(now, claim, ClaimSource::Remote);
                self.report_down(now, claim.member, claim.incarnation);
                continue;
            }
            self.apply_and_broadcast(
                now,
                Claim {
                    status: Status::Unreachable,
                    ..claim
                },
            );
        }
    }

    /// Whether a suspect answers this node, so that its refutation is only late.
    fn is_answering(&self, suspicion: &Suspicion<P>) -> bool {
        let member = suspicion.claim.member;
        suspicion.source != ClaimSource::Deferred
            && (self.linked.contains(&member) || self.answering.contains(&member))
    }

    /// Whether an `Unreachable` claim is about a member that is not suspected here.
    ///
    /// When a partition heals, each side receives such claims from the other. A live member
    /// refutes immediately, so it is not hidden until it has had time to. This does not apply to
    /// a member that this node has only just learned of.
    pub(crate) fn is_unexpected(&self, now: Duration, was: &Claim<P>, claim: &Claim<P>) -> bool {
        claim.status == Status::Unreachable
            && was.status == Status::Alive
            && self.is_established(now, claim.member)
    }

    /// Whether this node has not only just learned of the member.
    pub(crate) fn is_established(&self, now: Duration, member: P) -> bool {
        // A young record alone does not show a new member: a live member renews its record on a
        // claim about it, and that record can arrive first.
        let record_age = self.known_for(now, member).unwrap_or_default();
        let known_for = record_age.max(now.saturating_sub(self.learned_at));
        known_for > self.suspect_timeout() || self.is_healing(now)
    }

    /// Time until a suspicion is confirmed. Nodes that did not raise it wait longer, so that
    /// normally only the node that did broadcasts the confirmation.
    pub(crate) fn confirmation_delay(
        &self,
        now: Duration,
        claim: &Claim<P>,
        source: ClaimSource,
    ) -> Duration {
        if let Some(delay) = self.witnessed_delay(now, claim) {
            return delay;
        }
        let extra = match source {
            ClaimSource::Remote => self.config.remote_suspicion_wait,
            ClaimSource::Deferred if self.is_healing(now) => HEALING_WAIT,
            _ if now < self.probes.slow_until => self.suspect_timeout() * SLOW_WAITS,
            _ => Duration::ZERO,
        };
        self.suspect_timeout() + extra
    }

    fn is_healing(&self, now: Duration) -> bool {
        let span = self.suspect_timeout() + HEALING_WAIT;
        self.returned_at.is_some_and(|at| now < at + span)
    }

    /// If `claim` refutes a suspicion, updates the decaying maximum of the refutation delay. The
    /// maximum decays by an eighth with each sample.
    pub(crate) fn record_refutation_delay(
        &mut self,
        now: Duration,
        was: &Claim<P>,
        claim: &Claim<P>,
    ) {
        if was.status != Status::Suspect || claim.status != Status::Alive {
            return;
        }
        self.stats.refuted += 1;
        let since = self.exceptions.since(claim.member).unwrap_or(now);
        let faded = self.refutation_delay - self.refutation_delay / 8;
        self.refutation_delay = faded.max(now.saturating_sub(since));
        self.refutation_delay_until = Some(now + REFUTATION_MEMORY);
    }

    pub(crate) fn expire_refutation_delay(&mut self, now: Duration) {
        if self.refutation_delay_until.is_some_and(|end| now >= end) {
            self.refutation_delay = Duration::ZERO;
            self.refutation_delay_until = None;
        }
    }
}
