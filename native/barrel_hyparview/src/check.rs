// SPDX-License-Identifier: Apache-2.0

//! Invariants that hold after every input.

use crate::config::{ACTIVE_SIZE, MAX_VIEW};
use crate::request::{MAX_REQUESTS, Purpose};
use crate::switch::Role;
use crate::{HyParView, Peer};

impl<P: Peer> HyParView<P> {
    /// Checks the invariants. Debug builds call this after each input.
    ///
    /// # Errors
    /// A description of the violated invariant.
    pub fn check(&self) -> Result<(), &'static str> {
        self.check_views()?;
        self.check_requests()?;
        self.passive.check()?;
        self.lost.check()?;
        self.seekers.check()?;
        self.forced_limit.check()?;
        self.urgent_limit.check()?;
        self.relayed_limit.check()?;
        self.ordinary_limit.check()
    }

    fn check_views(&self) -> Result<(), &'static str> {
        let most = match self.config.active_size {
            Some(size) => size.clamp(1, MAX_VIEW),
            // After the cluster has grown, the view shrinks by only one neighbour per period.
            None => ACTIVE_SIZE.max(self.config.small_cluster_size.saturating_sub(1)),
        };
        if self.active.len() > most {
            return Err("there are more neighbours than allowed");
        }
        if self.active.contains(self.me) || self.passive.contains(self.me) {
            return Err("a node is in its own views");
        }
        if self.active.peers().any(|peer| self.passive.contains(peer)) {
            return Err("a neighbour is in the passive view");
        }
        if self.active.peers().any(|peer| self.lost.contains(peer)) {
            return Err("a neighbour is in the lost-peer table");
        }
        if self.left && (!self.active.is_empty() || self.passive.len() > 0) {
            return Err("a node that has left has a non-empty view");
        }
        Ok(())
    }

    fn check_requests(&self) -> Result<(), &'static str> {
        if self.requests.iter().count() > MAX_REQUESTS {
            return Err("there are more requests than allowed");
        }
        let asked = |peer: P| self.requests.contains(peer);
        if self.active.peers().any(asked) {
            return Err("a request to a neighbour is pending");
        }
        if self
            .active
            .peers()
            .any(|peer| self.probing.contains_key(&peer))
        {
            return Err("a neighbour is probed");
        }
        let asked_for = |peer: P, purpose: Purpose| {
            self.requests
                .find(peer)
                .is_some_and(|request| request.purpose == purpose)
        };
        match self.role {
            Some(Role::Initiator { candidate, .. })
                if !asked_for(candidate, Purpose::SwitchAsk) =>
            {
                Err("the initiator of a switch has no pending request")
            }
            Some(Role::Replacing { old, .. }) if !asked_for(old, Purpose::SwitchLink) => {
                Err("the replacing node of a switch has no pending request")
            }
            Some(Role::Candidate { other, .. }) if !self.active.contains(other) => {
                Err("the candidate of a switch waits for a non-neighbour")
            }
            _ => Ok(()),
        }
    }
}
