// SPDX-License-Identifier: Apache-2.0

//! Validates and applies claims, and reports members that go down, come back or leave.

use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use barrel_base::mutant;

use crate::exceptions::ClaimSource;
use crate::local::MAX_JUMP;
use crate::members::Members;
use crate::message::{ClaimOutcome, DownReason, Event, Message, Output};
use crate::status::{Claim, MAX_REFUTATION_SEQ, Status};
use crate::suspicion::ROUNDING;

/// A peer may send a burst of twice the directory size plus this many claims. The constant
/// covers a small cluster in which many changes happen at once. A sync repeats the excess.
const BURST: u32 = 256;

impl<P: Copy + Ord + Debug + Hash> Members<P> {
    /// Handles a claim received by broadcast or sync. `from` is the peer that delivered it; the
    /// author of a claim is unknown.
    pub fn handle_claim(&mut self, now: Duration, from: P, claim: Claim<P>) -> ClaimOutcome {
        self.start_timers(now);
        let outcome = self.process_claim(now, from, claim);
        self.debug_check();
        outcome
    }

    /// Returns a member about which there is a new claim, or this node after a refutation. Each claim
    /// shows that some node has doubted the member, even if only the refutation arrives here.
    pub fn poll_questioned(&mut self) -> Option<P> {
        self.questioned.pop_first()
    }

    /// Whether the claim is already known or superseded. The broadcast uses this as its seen-set.
    pub fn covers(&self, claim: &Claim<P>) -> bool {
        let gone = self.departed.get(claim.member);
        if gone.is_some_and(|gone| gone >= claim.incarnation) {
            return true;
        }
        if claim.member == self.me {
            return !claim.supersedes(&self.own_claim()) || self.own.will_supersede(claim);
        }
        if self.has_deferred_departure(claim) {
            return true;
        }
        if self.supports_deferred(claim) {
            return false;
        }
        // Claims for a future incarnation do not supersede claims about the current one, because
        // the record of that incarnation may never arrive.
        let known = self.state(claim.member);
        let known = known.filter(|known| known.incarnation >= claim.incarnation);
        let latest = known.or_else(|| self.early.get(claim.member));
        latest.is_some_and(|latest| !claim.supersedes(&latest))
    }

    pub(crate) fn process_claim(
        &mut self,
        now: Duration,
        from: P,
        claim: Claim<P>,
    ) -> ClaimOutcome {
        if self.covers(&claim) {
            if claim.status < Status::Left {
                // If the member has left, the sender missed that.
                self.relist_departure(now, claim.member, claim.incarnation);
            }
            return ClaimOutcome::Known;
        }
        if claim.refutation_seq > MAX_REFUTATION_SEQ || !self.admit(now, from) {
            return self.refuse(now, from);
        }
        if claim.member == self.me {
            return self.handle_claim_about_self(now, from, claim);
        }
        if self.supports_deferred(&claim) {
            self.support_deferred(now, claim);
            return ClaimOutcome::New;
        }
        if self.is_forgotten_elsewhere(now, &claim) {
            self.defer_departure(now, claim);
            return ClaimOutcome::New;
        }
        let known = self.state(claim.member);
        if known.is_none_or(|known| {
            known.incarnation < claim.incarnation && !ends_known_incarnation(&known, &claim)
        }) {
            if known.is_none() && claim.status == Status::Left {
                self.handle_contender_left(now, claim.member);
                if self.ages.is_refused(&claim) {
                    self.depart(now, claim);
                    return ClaimOutcome::New;
                }
            }
            let until = now + self.config.early_claim_ttl;
            if !self.early.insert(from, claim, until) {
                self.stats.early_dropped += 1;
            }
            return ClaimOutcome::Unwanted;
        }
        self.apply_claim(now, claim, false);
        ClaimOutcome::New
    }

    /// If this incarnation has departed, includes its `Left` claim in syncs again.
    pub(crate) fn relist_departure(&mut self, now: Duration, member: P, incarnation: u64) {
        let gone = self.departed.get(member);
        if gone.is_some_and(|gone| gone >= incarnation) {
            let until = now + self.config.left_claim_ttl;
            self.departed.list(member, until);
        }
    }

    /// Takes a token from the peer's rate limit. Returns `false` if there is none.
    pub(crate) fn admit(&mut self, now: Duration, peer: P) -> bool {
        let members = u32::try_from(self.len()).unwrap_or(u32::MAX);
        let burst = members.saturating_mul(2).saturating_add(BURST);
        let rate = self.config.claims_per_second;
        self.senders.admit(now, peer, burst, rate)
    }

    pub(crate) fn refuse(&mut self, now: Duration, peer: P) -> ClaimOutcome {
        self.stats.refused += 1;
        if self.senders.record_refusal(now, peer) {
            self.emit(Event::Misbehaves { peer });
        }
        ClaimOutcome::Refused
    }

    /// Applies a claim as this node's own and broadcasts it.
    pub(crate) fn apply_and_broadcast(&mut self, now: Duration, claim: Claim<P>) {
        self.apply_claim(now, claim, true);
        self.push(Output::Broadcast(claim));
    }

    /// Applies a claim that supersedes the member's current state.
    pub(crate) fn apply_claim(&mut self, now: Duration, claim: Claim<P>, local: bool) {
        let Some(was) = self.state(claim.member) else {
            return;
        };
        let was_up = self.is_up(claim.member);
        mutant!(NoReturn if was.status == Status::Unreachable => return);
        let source = if local {
            ClaimSource::Local
        } else if self.is_unexpected(now, &was, &claim) {
            ClaimSource::Deferred
        } else {
            ClaimSource::Remote
        };
        if claim.status == Status::Suspect {
            self.resume_probing(now);
        }
        self.probes.pace.restart(now);
        if claim.status == Status::Left {
            self.depart(now, claim);
        } else {
            self.record_refutation_delay(now, &was, &claim);
            self.exceptions.set(now, claim, source);
            self.questioned.insert(claim.member);
            self.report_transition(now, was_up, &claim);
        }
        self.forward_to_subject(claim);
        if claim.status == Status::Suspect || source == ClaimSource::Deferred {
            let end = now + ROUNDING + self.confirmation_delay(now, &claim, source);
            self.confirm_by(end);
        }
    }

    /// Emits the outputs for a change between up and down, if there was one.
    fn report_transition(&mut self, now: Duration, was_up: bool, is: &Claim<P>) {
        match (was_up, self.is_up(is.member)) {
            (true, false) => self.report_down(now, is.member, is.incarnation),
            (false, true) => {
                self.returned_at = Some(now);
                self.report_up(is.member, is.incarnation);
            }
            _ => {}
        }
    }

    /// Hides the entries of a member that became unreachable; nothing is deleted.
    pub(crate) fn report_down(&mut self, now: Duration, member: P, incarnation: u64) {
        self.push(Output::Hide(member));
        self.emit(Event::NodeDown {
            member,
            name: self.name(member),
            incarnation,
            reason: DownReason::Unreachable,
        });
        self.drop_later(now, member);
        self.handle_holder_unreachable(now, member);
        self.speed_up_probing(now);
        if let Some((lost, of)) = self.partition.record_loss(now, self.up()) {
            self.emit(Event::Partitioned { lost, of });
        }
        self.finish_departure(now, member);
    }

    pub(crate) fn report_up(&mut self, member: P, incarnation: u64) {
        self.push(Output::Show(member));
        self.emit(Event::NodeUp {
            member,
            name: self.name(member),
            incarnation,
        });
        self.check_partition_healed();
    }

    pub(crate) fn check_partition_healed(&mut self) {
        if self.partition.check_healed(self.up(), self.len()) {
            self.emit(Event::Healed);
        }
    }

    /// Sends a claim other than `Alive` to its subject, if there is a link, so that the subject
    /// can refute it. No node refutes for another.
    pub(crate) fn forward_to_subject(&mut self, claim: Claim<P>) {
        let to = claim.member;
        if claim.status == Status::Alive || !self.linked.contains(&to) || self.own.left {
            return;
        }
        mutant!(AnswerForSuspect if claim.status < Status::Left => return self.refute_for(claim));
        let msg = Message::DirectClaim(claim);
        self.push(Output::Send { to, msg });
    }

    /// Ends the member's incarnation and has the driver delete its entries.
    pub(crate) fn depart(&mut self, now: Duration, claim: Claim<P>) {
        let until = now + self.config.left_claim_ttl;
        let was_up = self.is_up(claim.member);
        let name = self.name(claim.member);
        self.track_departure(now, claim);
        self.remove_member(claim.member);
        self.departed.insert(claim, Some(until));
        self.push(Output::Depart {
            member: claim.member,
            incarnation: claim.incarnation,
        });
        if was_up {
            self.emit(Event::NodeDown {
                member: claim.member,
                name,
                incarnation: claim.incarnation,
                reason: DownReason::Left,
            });
        }
        self.check_partition_healed();
    }

    /// The name of a member; empty for an unknown node.
    pub(crate) fn name(&self, member: P) -> Arc<str> {
        let summary = self.record_summary(member);
        summary
            .map(|summary| Arc::clone(&summary.name))
            .unwrap_or_default()
    }

    /// Removes the member from all tables except `departed`, and frees its name.
    pub(crate) fn remove_member(&mut self, member: P) {
        let summary = self.directory.remove(member);
        self.exceptions.clear(member);
        self.forgotten.remove(&member);
        self.early.remove(member);
        self.probes.remove(member);
        self.probes.first.remove(&member);
        if let Some(summary) = summary {
            self.free_name(&summary.name);
        }
    }

    #[cfg(feature = "mutants")]
    fn refute_for(&mut self, mut claim: Claim<P>) {
        (claim.refutation_seq, claim.status) = (claim.refutation_seq + 1, Status::Alive);
        self.exceptions
            .set(Duration::ZERO, claim, ClaimSource::Local);
        self.push(Output::Broadcast(claim));
    }
}

/// Whether a `Left` claim for a later incarnation, whose record never arrived, also ends the
/// known one. It does only if the member is unreachable, because an unsigned claim about an
/// unknown incarnation must not remove a live member.
fn ends_known_incarnation<P>(known: &Claim<P>, left: &Claim<P>) -> bool {
    let later = left.incarnation - known.incarnation;
    left.status == Status::Left && known.status == Status::Unreachable && later <= MAX_JUMP
}
