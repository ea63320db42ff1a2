// SPDX-License-Identifier: Apache-2.0

//! Detects failures from link events, direct probes and indirect probes, and handles messages.

use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use barrel_base::mutant;
use rand::RngExt;

use crate::members::Members;
use crate::message::{ClaimOutcome, Message, Misbehaved, Output, Violation};
use crate::probe_table::Expiry;
use crate::status::{Claim, Status};

/// Number of helpers in an indirect probe (SWIM's k).
const HELPERS: usize = 2;

/// Maximum number of candidates examined in one search for a member. If none is suitable for a
/// periodic probe, the next slot continues the search.
pub(crate) const MAX_CANDIDATES: usize = 64;

impl<P: Copy + Ord + Debug + Hash> Members<P> {
    /// Reports a working link to `peer`, which also completes any probe of it.
    pub fn handle_link_up(&mut self, now: Duration, peer: P) {
        self.start_timers(now);
        self.linked.insert(peer);
        self.answering.remove(&peer);
        self.closed_ports.remove(&peer);
        self.probes.remove(peer);
        self.answer_requesters(peer, true);
        let left = self.departed.left_claim(peer);
        let state = self.state(peer);
        if peer != self.me
            && let Some(claim) = state.or(left)
        {
            self.forward_to_subject(claim);
        }
        self.debug_check();
    }

    /// Reports that the last link to `peer` is down. `failed` is true for a timeout, a reset or a
    /// refused redial, and false if either side closed the link.
    pub fn handle_link_lost(&mut self, now: Duration, peer: P, failed: bool) {
        self.start_timers(now);
        if self.linked.remove(&peer) && failed {
            self.redial(now, peer);
        }
        self.debug_check();
    }

    /// Redials before suspecting, because a link can fail while both ends are alive. Otherwise
    /// each link failure would cause four broadcasts, which on unreliable links cause further
    /// failures, without end.
    fn redial(&mut self, now: Duration, peer: P) {
        let until = now + self.config.redial_wait;
        if until > now && self.can_suspect(peer) && self.probes.start_redial(now, peer, until) {
            self.push(Output::Probe(peer));
        } else {
            self.suspect(now, peer);
        }
    }

    /// Whether this node may raise a suspicion of the member.
    pub(crate) fn can_suspect(&self, member: P) -> bool {
        let state = self.state(member);
        let alive = state.is_some_and(|claim| claim.status == Status::Alive);
        let is_unsuspected = alive || self.exceptions.is_deferred(member);
        is_unsuspected && member != self.me && !self.own.left
    }

    /// Reports a failed dial to `peer`, whichever component requested it. A failed redial raises
    /// a suspicion; any other failed dial starts an indirect probe, unless this node was only a
    /// helper. Helpers that asked further helpers would make every node dial the member.
    pub fn handle_dial_failed(&mut self, now: Duration, peer: P) {
        self.start_timers(now);
        self.answering.remove(&peer);
        if !self.linked.contains(&peer) {
            let was_helper = self.probes.is_only_requested(peer);
            self.answer_requesters(peer, false);
            self.handle_holder_dial_failed(now, peer);
            if self.probes.end_redial(peer) {
                self.suspect(now, peer);
            } else if !was_helper {
                self.start_indirect_probe(now, peer);
            }
        }
        self.debug_check();
    }

    /// Reports that a dial reached `peer` but created no link, because another node with its name
    /// has one. The peer is alive and keeps its name.
    pub fn handle_dial_answered(&mut self, now: Duration, peer: P) {
        self.start_timers(now);
        self.answering.remove(&peer);
        self.answer_requesters(peer, true);
        self.probes.remove(peer);
        self.handle_holder_answered(now, peer);
        self.debug_check();
    }

    /// Reports that `peer` has answered a dial, whose result must follow.
    pub fn handle_dial_progress(&mut self, peer: P) {
        self.answering.insert(peer);
    }

    /// Reports that a member has asked this node to dial it. The member is alive, so a failure of
    /// that dial starts no indirect probe, whose helpers would each ask for a dial in turn.
    pub fn handle_dial_request(&mut self, now: Duration, member: P) {
        self.start_timers(now);
        if !self.own.left && !self.linked.contains(&member) {
            self.probes.add_request(now, member, member);
        }
        self.debug_check();
    }

    /// Handles a message from a peer.
    ///
    /// # Errors
    /// The peer violated the protocol. That is counted and has no other effect.
    pub fn handle_message(
        &mut self,
        now: Duration,
        from: P,
        msg: Message<P>,
    ) -> Result<(), Misbehaved<P>> {
        self.start_timers(now);
        let result = match msg {
            Message::DirectClaim(claim) => self.handle_direct_claim(now, from, claim),
            Message::ProbeRequest { member } => self.handle_probe_request(now, from, member),
            Message::ProbeAnswer { member, reachable } => {
                self.probes.record_answer(member, from, reachable);
                Ok(())
            }
        };
        self.debug_check();
        result.map_err(|what| {
            let _counted = self.refuse(now, from);
            Misbehaved { peer: from, what }
        })
    }

    fn handle_direct_claim(
        &mut self,
        now: Duration,
        from: P,
        claim: Claim<P>,
    ) -> Result<(), Violation> {
        if claim.member != self.me && claim.member != from {
            return Err(Violation::WrongAddressee);
        }
        match self.process_claim(now, from, claim) {
            ClaimOutcome::New => self.push(Output::Broadcast(claim)),
            ClaimOutcome::Known | ClaimOutcome::Unwanted
                if claim.member == self.me && !self.own.left =>
            {
                // The broadcast of the refutation may be slow, or this node may have no neighbour yet.
                let mine = self.own_claim();
                if mine.supersedes(&claim) && self.admit(now, from) {
                    let msg = Message::DirectClaim(mine);
                    self.push(Output::Send { to: from, msg });
                }
            }
            ClaimOutcome::Known | ClaimOutcome::Unwanted | ClaimOutcome::Refused => {}
        }
        Ok(())
    }

    fn handle_probe_request(&mut self, now: Duration, from: P, member: P) -> Result<(), Violation> {
        if self.own.left {
            return Ok(());
        }
        if !self.admit(now, from) {
            return Err(Violation::Flood);
        }
        if self.linked.contains(&member) || member == self.me {
            self.send_answer(from, member, true);
        } else if self.directory.contains(member)
            && self.probes.add_request(now, from, member) == Some(true)
        {
            self.push(Output::Probe(member));
        }
        Ok(())
    }

    fn send_answer(&mut self, to: P, member: P, reachable: bool) {
        let msg = Message::ProbeAnswer { member, reachable };
        self.push(Output::Send { to, msg });
    }

    /// Sends the result to the peers that requested a probe of `peer`.
    fn answer_requesters(&mut self, peer: P, reachable: bool) {
        let requesters = self.probes.take_requesters(peer).into_iter();
        for to in requesters.filter(|to| *to != peer) {
            self.send_answer(to, peer, reachable);
        }
    }

    /// Also probes a member that another node suspects, because that node may be lost before it confirms.
    pub(crate) fn start_indirect_probe(&mut self, now: Duration, member: P) {
        if self.next_suspicion(member).is_none() {
            self.probes.remove(member);
            return;
        }
        mutant!(NoIndirectProbe => return self.suspect(now, member));
        let Some(since) = self.probes.indirect_start(now, member) else {
            return;
        };
        self.stats.indirect_probes += 1;
        let helpers = self.pick_helpers(member);
        // A frozen member does not answer dials either, and must not be suspected before the link
        // timeout.
        let until = (since + self.config.link_timeout).max(now + self.config.answer_wait);
        for &to in &helpers {
            let msg = Message::ProbeRequest { member };
            self.push(Output::Send { to, msg });
        }
        self.probes.start_indirect(member, helpers, since, until);
    }

    /// Picks random helpers among the linked peers or, if there are none, among all members.
    fn pick_helpers(&mut self, member: P) -> Vec<P> {
        let good = |&peer: &P| peer != member && peer != self.me && self.is_up(peer);
        let mut linked: Vec<P> = self.linked.iter().copied().filter(good).collect();
        let any = !linked.is_empty();
        let mut helpers = Vec::with_capacity(HELPERS);
        while helpers.len() < HELPERS && !linked.is_empty() {
            let at = self.random_below(linked.len());
            helpers.push(linked.swap_remove(at));
        }
        for _ in 0..MAX_CANDIDATES {
            if helpers.len() >= HELPERS || any {
                break;
            }
            let at = self.random_below(self.len());
            let other = self.directory.nth(at).map(|entry| entry.member);
            let fits = |peer: &P| {
                let fresh = *peer != member && *peer != self.me;
                fresh && self.is_up(*peer) && !helpers.contains(peer)
            };
            helpers.extend(other.filter(fits));
        }
        helpers
    }

    /// A random number below `end`, independent of the platform's word size.
    pub(crate) fn random_below(&mut self, end: usize) -> usize {
        let end = u32::try_from(end).unwrap_or(u32::MAX).max(1);
        self.rng.random_range(0..end) as usize
    }

    /// Takes each probe whose time is over to its next step.
    pub(crate) fn expire_probes(&mut self, now: Duration) {
        for (member, expiry) in self.probes.expire(now) {
            if self.linked.contains(&member) {
                continue;
            }
            match expiry {
                // The result of the dial follows.
                Expiry::NoResult if self.answering.contains(&member) => {}
                // The dial of a member that sends but cannot hear this node fails only much later.
                Expiry::NoResult => self.start_indirect_probe(now, member),
                Expiry::Failed => {
                    self.suspect(now, member);
                    // While dials are slow, a further one shows whether the member is only slow too.
                    if now < self.probes.slow_until {
                        self.push(Output::Probe(member));
                    }
                }
            }
        }
    }
}
