// SPDX-License-Identifier: Apache-2.0

//! Shortens the suspicion of a member whose port two members have found closed.
//!
//! A *witness* has lost its link to the member because the member's host kept reporting a closed
//! port. One witness may be behind a faulty firewall. Only a node that is a witness itself acts on
//! the report of another, and the suspect still has a short time to refute over any other link.

use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use crate::members::Members;
use crate::status::Claim;

/// With two witnesses, a suspect gets the suspect timeout divided by this.
const SPEED_UP: u32 = 10;

/// The recent evidence about one member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Evidence<P> {
    /// The suspicion that it supports.
    suspicion: Claim<P>,
    /// When this node, and when another one, last found the port closed.
    own: Option<Duration>,
    other: Option<Duration>,
}

impl<P: Copy + Ord + Debug + Hash> Members<P> {
    /// Reports that the link to `peer` is about to end, because its port is closed. Returns the
    /// suspicion that the driver must broadcast as a report, for
    /// [`handle_closed_port_report`](Self::handle_closed_port_report).
    pub fn handle_closed_port(&mut self, now: Duration, peer: P) -> Option<Claim<P>> {
        let evidence = self.update_evidence(now, peer)?;
        evidence.own = Some(now);
        Some(evidence.suspicion)
    }

    /// Handles the report of another member that has found a port closed.
    pub fn handle_closed_port_report(&mut self, now: Duration, witness: P, suspicion: Claim<P>) {
        let member = suspicion.member;
        let is_witness = witness != self.me && witness != member && self.is_up(witness);
        if is_witness
            && self.next_suspicion(member) == Some(suspicion)
            && let Some(evidence) = self.update_evidence(now, member)
        {
            evidence.other = Some(now);
        }
    }

    /// The time that a suspect has to refute, if two witnesses have shortened it.
    pub(crate) fn witnessed_delay(&self, now: Duration, claim: &Claim<P>) -> Option<Duration> {
        let evidence = self.closed_ports.get(&claim.member)?;
        let suspicion = claim.into_suspicion();
        let timeout = self.suspect_timeout();
        let is_recent = |at: Option<Duration>| at.is_some_and(|at| now <= at + timeout);
        (evidence.suspicion == suspicion && is_recent(evidence.own) && is_recent(evidence.other))
            .then(|| (timeout / SPEED_UP).max(self.refutation_delay).min(timeout))
    }

    /// The suspicion that holds, or would be raised next, for a member that is up.
    pub fn next_suspicion(&self, member: P) -> Option<Claim<P>> {
        let state = self.state(member).filter(|_| member != self.me)?;
        (self.is_up(member) && !self.own.left).then_some(state.into_suspicion())
    }

    /// Returns the evidence to add to. There is some only for peers that had a link within the last
    /// suspect timeout, which bounds it.
    fn update_evidence(&mut self, now: Duration, member: P) -> Option<&mut Evidence<P>> {
        let suspicion = self.next_suspicion(member)?;
        let timeout = self.suspect_timeout();
        self.closed_ports.retain(|other, known| {
            let latest = known.own.max(known.other);
            latest.is_some_and(|at| now <= at + timeout)
                && (*other != member || known.suspicion == suspicion)
        });
        let known = self.closed_ports.get(&member);
        let is_witness = known.is_some_and(|known| known.own.is_some_and(|at| now <= at + timeout));
        if !is_witness && !self.linked.contains(&member) {
            return None;
        }
        // The deadline of a running suspicion may move forward.
        self.confirm_at = self.confirm_at.map(|at| at.min(now));
        Some(self.closed_ports.entry(member).or_insert(Evidence {
            suspicion,
            own: None,
            other: None,
        }))
    }
}
