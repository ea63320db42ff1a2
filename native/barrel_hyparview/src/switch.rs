// SPDX-License-Identifier: Apache-2.0

//! Link switches: four nodes replace two links with two others.
//!
//! ```text
//!   a === b          a     b        1  a -> c  SwitchAsk { old: b }
//!            becomes ║     ║        2  c -> d  SwitchReplace { initiator: a, old: b }
//!   c === d          c     d        3  d -> b  SwitchLink { initiator: a }
//!                                   4  b drops a, takes d:  Disconnect to a, accepts d
//!                                   5  d drops c, takes b:  Disconnect to c
//!                                   6  c drops d, takes a:  accepts a
//! ```
//!
//! All four keep their number of neighbours. `a` starts a switch at random and picks `c` from its
//! passive view, so links between weakly connected parts become as frequent as in a random graph.
//! X-BOT (SRDS 2009) uses this exchange to find cheaper links; here all links count as equal.
//!
//! Each new link is requested and accepted, and each old one is ended by DISCONNECT. So the views
//! stay symmetric wherever a switch stops, and normal repair fills any free slot. A node takes part
//! in one switch at a time, except as `b`, which decides immediately. `a`, `c` and `d` wait for
//! 3/3, 2/3 and 1/3 of the timeout, so that each answer arrives while its receiver still waits.

use std::time::Duration;

use rand::RngExt;

use crate::message::{DisconnectReason, Message};
use crate::output::{DownReason, Link};
use crate::request::{Purpose, Request};
use crate::{HyParView, Peer};

/// This node's role in a switch. The letters refer to the module documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role<P> {
    /// `a`: has asked `candidate` to replace `old`.
    Initiator {
        old: P,
        candidate: P,
        until: Duration,
    },
    /// `c`: has asked `other` to make room for `initiator`, whose request arrived on `link`.
    Candidate {
        initiator: P,
        link: Link,
        other: P,
        until: Duration,
    },
    /// `d`: has asked `old` to replace `candidate`.
    Replacing {
        initiator: P,
        old: P,
        candidate: P,
        until: Duration,
    },
}

impl<P> Role<P> {
    pub(crate) fn until(&self) -> Duration {
        match self {
            Self::Initiator { until, .. }
            | Self::Candidate { until, .. }
            | Self::Replacing { until, .. } => *until,
        }
    }
}

impl<P: Peer> HyParView<P> {
    /// Starts a switch with a peer of the passive view, with the configured probability.
    pub(crate) fn maybe_switch(&mut self, now: Duration) {
        let Some(switch) = &self.config.switch else {
            return;
        };
        let percent = u32::from(switch.percent.min(100));
        if self.rng.random_ratio(percent, 100)
            && let Some(candidate) = self.passive.sample(&mut self.rng, 1).pop()
        {
            self.start_switch(now, candidate);
        }
    }

    /// Step 1, if the view is full and no switch is in progress.
    pub(crate) fn start_switch(&mut self, now: Duration, candidate: P) {
        let idle = self.role.is_none() && self.active.len() == self.target();
        if !idle || self.requests.contains(candidate) {
            return;
        }
        let old = self.active.pick(&mut self.rng, &[]);
        let (Some(switch), Some(old)) = (&self.config.switch, old) else {
            return;
        };
        let until = now.saturating_add(switch.timeout);
        self.role = Some(Role::Initiator {
            old,
            candidate,
            until,
        });
        if self.request(now, candidate, Purpose::SwitchAsk) {
            self.stats.switches += 1;
        } else {
            self.role = None;
        }
    }

    /// Step 2.
    pub(crate) fn handle_switch_ask(&mut self, now: Duration, from: P, link: Link, old: P) {
        if self.active.contains(from) {
            return self.accept(from);
        }
        let other = self.active.pick(&mut self.rng, &[old]);
        let (Some(switch), Some(other)) = (&self.config.switch, other) else {
            return self.refuse(from, Vec::new());
        };
        let busy = self.role.is_some() || self.requests.contains(from) || self.has_room();
        if busy || self.active.contains(old) {
            return self.refuse(from, Vec::new());
        }
        let until = now.saturating_add(switch.timeout * 2 / 3);
        self.role = Some(Role::Candidate {
            initiator: from,
            link,
            other,
            until,
        });
        let initiator = from;
        self.send(other, Message::SwitchReplace { initiator, old });
    }

    /// Step 3.
    pub(crate) fn handle_switch_replace(&mut self, now: Duration, from: P, initiator: P, old: P) {
        if !self.active.contains(from) {
            return;
        }
        let Some(switch) = &self.config.switch else {
            return self.send(from, Message::SwitchRefuse);
        };
        let until = now.saturating_add(switch.timeout / 3);
        let knows = |peer: P| self.active.contains(peer) || self.requests.contains(peer);
        let busy = self.role.is_some() || initiator == self.me || old == self.me || old == from;
        if busy || knows(old) {
            return self.send(from, Message::SwitchRefuse);
        }
        self.role = Some(Role::Replacing {
            initiator,
            old,
            candidate: from,
            until,
        });
        if !self.request(now, old, Purpose::SwitchLink) {
            self.role = None;
            self.send(from, Message::SwitchRefuse);
        }
    }

    /// Step 4. A third node makes this one drop a neighbour, so the eviction cap applies.
    pub(crate) fn handle_switch_link(&mut self, now: Duration, from: P, link: Link, initiator: P) {
        if self.active.contains(from) {
            return self.accept(from);
        }
        let willing = self.config.switch.is_some()
            && self.active.contains(initiator)
            && !self.is_partner(initiator)
            && !self.requests.contains(from)
            && self.allow_eviction(now, from);
        if !willing {
            return self.refuse(from, Vec::new());
        }
        let disconnect_reason = Some(DisconnectReason::Switched);
        self.drop_neighbor(now, initiator, DownReason::Switched, disconnect_reason);
        self.accept_and_add(now, from, link);
    }

    /// Completes the switch for `d` (step 5) or `a` (after step 6), whose request was accepted.
    /// Returns `false` if there is no slot for the new neighbour.
    pub(crate) fn finish_switch(&mut self, now: Duration, request: Request<P>) -> bool {
        let given_up = match (self.role, request.purpose) {
            (Some(Role::Initiator { old, .. }), Purpose::SwitchAsk) => old,
            (Some(Role::Replacing { candidate, .. }), Purpose::SwitchLink) => candidate,
            _ => return self.has_room(),
        };
        self.role = None;
        if request.purpose == Purpose::SwitchAsk {
            self.stats.switched += 1;
        }
        if self.active.len() >= self.target() {
            let disconnect_reason = Some(DisconnectReason::Switched);
            self.drop_neighbor(now, given_up, DownReason::Switched, disconnect_reason);
        }
        self.active.len() < self.target()
    }

    /// Step 6: `d` has disconnected, so `c` accepts `a`.
    pub(crate) fn handle_switched(&mut self, now: Duration, from: P) {
        match self.role {
            Some(Role::Candidate {
                initiator,
                link,
                other,
                ..
            }) if other == from => {
                self.role = None;
                self.accept_and_add(now, initiator, link);
            }
            _ => {}
        }
    }

    pub(crate) fn handle_switch_refuse(&mut self, from: P) {
        if matches!(self.role, Some(Role::Candidate { other, .. }) if other == from) {
            self.abandon_switch();
        }
    }

    /// Slots that `a` reserves after `b` has disconnected and before `c` has accepted.
    pub(crate) fn reserved_slots(&self) -> usize {
        match self.role {
            Some(Role::Initiator { old, .. }) if !self.active.contains(old) => 1,
            _ => 0,
        }
    }

    /// Abandons the switch that an ended request belonged to, if any.
    pub(crate) fn end_switch(&mut self, request: Request<P>) {
        let ends = match self.role {
            Some(Role::Initiator { candidate, .. }) => {
                request.purpose == Purpose::SwitchAsk && candidate == request.peer
            }
            Some(Role::Replacing { old, .. }) => {
                request.purpose == Purpose::SwitchLink && old == request.peer
            }
            _ => false,
        };
        if ends {
            self.abandon_switch();
        }
    }

    /// Gives up this node's role and sends a refusal to the node that waits for it.
    pub(crate) fn abandon_switch(&mut self) {
        match self.role.take() {
            Some(Role::Candidate { initiator, .. }) if !self.active.contains(initiator) => {
                self.refuse(initiator, Vec::new());
            }
            Some(Role::Replacing { candidate, .. }) if self.active.contains(candidate) => {
                self.send(candidate, Message::SwitchRefuse);
            }
            _ => {}
        }
    }

    /// Ends the role of `c` or `d` if it depends on this lost neighbour. `a` keeps its role: `c`
    /// then takes the slot of `b`, or else repair fills it.
    pub(crate) fn partner_lost(&mut self, peer: P) {
        match self.role {
            Some(Role::Candidate { other, .. }) if other == peer => self.abandon_switch(),
            Some(Role::Replacing { candidate, .. }) if candidate == peer => self.role = None,
            _ => {}
        }
    }

    /// Ends the role of `c` if the link from `a` has ended.
    pub(crate) fn initiator_lost(&mut self, peer: P, ended: Link) {
        if matches!(self.role, Some(Role::Candidate { initiator, link, .. })
            if initiator == peer && link <= ended)
        {
            self.role = None;
        }
    }

    pub(crate) fn expire_role(&mut self, now: Duration) {
        if self.role.is_some_and(|role| role.until() <= now) {
            self.abandon_switch();
        }
    }

    /// Whether this node's role depends on this neighbour.
    fn is_partner(&self, peer: P) -> bool {
        match self.role {
            Some(Role::Initiator { old, .. }) => old == peer,
            Some(Role::Candidate { other, .. }) => other == peer,
            Some(Role::Replacing { candidate, .. }) => candidate == peer,
            None => false,
        }
    }
}
