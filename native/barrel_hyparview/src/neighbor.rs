// SPDX-License-Identifier: Apache-2.0

//! Adds and removes neighbours. All changes of the active view are here, following the symmetry
//! rules in the crate documentation.

use std::time::Duration;

use barrel_base::{Rate, mutant};

use crate::hyparview::Group;
use crate::message::{Component, DisconnectReason, Message, Priority};
use crate::output::{DownReason, Event, Link, Output};
use crate::request::{Purpose, Request};
use crate::{HyParView, Peer};

impl<P: Peer> HyParView<P> {
    /// Accepts a NEIGHBOR request if there is a free slot, if it crosses a forced request from this
    /// node, or if it has high priority and the eviction cap allows it.
    pub(crate) fn handle_neighbor(
        &mut self,
        now: Duration,
        from: P,
        link: Link,
        priority: Priority,
        component: Option<Component<P>>,
    ) {
        let asked = self.requests.find(from).map(|request| request.purpose);
        let accepted = self.active.contains(from)
            || self.has_room()
            || asked.is_some_and(Purpose::is_forced)
            || priority == Priority::High && self.allow_eviction(now, from);
        if !accepted {
            let high_priority = priority == Priority::High;
            let peers = if high_priority {
                self.sample_for(from)
            } else {
                self.other_seekers(now, from)
            };
            return self.refuse(from, peers);
        }
        self.observe_component(component);
        self.accept_and_add(now, from, link);
    }

    /// Returns the other recently refused peers, and records `seeker` as one.
    fn other_seekers(&mut self, now: Duration, seeker: P) -> Vec<P> {
        self.seekers.expire(now, self.config.shuffle_period);
        let known = |peer: &P| *peer != seeker && !self.active.contains(*peer);
        let others = self.seekers.peers().filter(known).collect();
        self.seekers.insert(now, seeker);
        others
    }

    /// Handles a peer's acceptance. If no request is pending or no slot is left, disconnects it.
    pub(crate) fn handle_accepted(
        &mut self,
        now: Duration,
        from: P,
        link: Link,
        component: Option<Component<P>>,
    ) {
        let request = self.requests.take(from);
        if self.active.contains(from) {
            self.observe_component(component);
            return;
        }
        let has_slot = request.is_some_and(|request| self.claim_slot(now, request));
        if has_slot {
            self.observe_component(component);
            self.add_neighbor(now, from, link);
        } else {
            self.reject_late_accept(from);
            // Nodes that ask each other in a circle would all repeat that. The ids break the tie.
            if from > self.me {
                self.skip_in_this_pass(from);
            }
        }
        self.fill_active_view(now);
    }

    /// Handles a refusal. If the peer is a neighbour it is dropped, because it may have dropped
    /// this node between two requests.
    pub(crate) fn handle_refused(
        &mut self,
        now: Duration,
        from: P,
        peers: &[P],
        component: Option<Component<P>>,
    ) {
        let request = self.requests.take(from);
        let is_neighbor = self.active.contains(from);
        mutant!(RefusalIgnored: is_neighbor = false);
        if is_neighbor {
            let disconnect_reason = Some(DisconnectReason::Unwanted);
            self.drop_neighbor(now, from, DownReason::Disconnected, disconnect_reason);
        }
        let Some(request) = request else {
            return self.fill_active_view(now);
        };
        self.stats.refused_requests += 1;
        // As in the paper, the peer stays in the passive view.
        self.skip_in_this_pass(from);
        match request.purpose {
            Purpose::Join => self.enter_mass_join(now),
            Purpose::Repair => self.pause_repair(now, peers),
            _ => {}
        }
        self.end_switch(request);
        if request.purpose == Purpose::Repair && self.is_shut_out(now, component) {
            self.merge(now, from);
        }
        self.merge_into_passive(now, from, peers, Vec::new());
        self.release(from);
        self.fill_active_view(now);
    }

    /// Moves the sender from the active to the passive view, or forgets it if it is leaving. A
    /// request that crossed the DISCONNECT stays pending, because its answer will still arrive.
    pub(crate) fn handle_disconnect(
        &mut self,
        now: Duration,
        from: P,
        disconnect_reason: DisconnectReason,
    ) {
        if disconnect_reason == DisconnectReason::Leaving {
            let request = self.requests.find(from);
            let asked = request.is_some_and(|request| request.purpose == Purpose::Join);
            self.forget(now, from, DownReason::PeerLeft, None);
            if asked {
                self.emit(Event::ContactLeft { contact: from });
            }
            return self.fill_active_view(now);
        }
        if !self.active.contains(from) {
            return;
        }
        if disconnect_reason == DisconnectReason::Switched {
            self.drop_neighbor(now, from, DownReason::Switched, None);
            self.handle_switched(now, from);
        } else {
            self.drop_neighbor(now, from, DownReason::Disconnected, None);
            self.skip_in_this_pass(from);
        }
        self.fill_active_view(now);
    }

    /// Sends the acceptance and then adds the neighbour. In this order, the acceptance precedes
    /// anything that the driver sends to a new neighbour.
    pub(crate) fn accept_and_add(&mut self, now: Duration, peer: P, link: Link) {
        self.accept(peer);
        self.add_neighbor(now, peer, link);
    }

    /// Adds a neighbour, evicting others if necessary. The peer has added this node, or will on a
    /// message that is in flight.
    pub(crate) fn add_neighbor(&mut self, now: Duration, peer: P, link: Link) {
        if self.active.contains(peer) {
            return;
        }
        if let Some(request) = self.requests.take(peer) {
            self.end_switch(request);
        }
        self.probing.remove(&peer);
        while self.active.len() >= self.target() {
            if !self.evict(now) {
                break;
            }
        }
        self.passive.remove(peer);
        self.lost.mark_found(peer);
        self.refused.remove(&peer);
        self.seekers.remove(peer);
        self.backoff.reset();
        self.active.push(peer, link);
        self.surroundings.handle_change(peer);
        self.outputs.push_back(Output::Up { peer, link });
    }

    /// Removes a neighbour and optionally sends it DISCONNECT. It moves to the passive view unless
    /// its link failed, it is untrusted, or either node is leaving.
    pub(crate) fn drop_neighbor(
        &mut self,
        now: Duration,
        peer: P,
        reason: DownReason,
        disconnect: Option<DisconnectReason>,
    ) {
        if !self.active.remove(peer) {
            return;
        }
        self.surroundings.handle_change(peer);
        if reason != DownReason::Switched {
            self.restore_pace(now);
        }
        self.pass_extensions = 0;
        self.outputs.push_back(Output::Down { peer, reason });
        if let Some(disconnect_reason) = disconnect {
            self.send(peer, Message::Disconnect { disconnect_reason });
        }
        match reason {
            DownReason::LinkFailed => {
                self.sampler.forget(&mut self.rng, peer);
                self.lost.insert(now, peer, Duration::ZERO);
            }
            DownReason::Leaving | DownReason::PeerLeft | DownReason::Forgotten => {}
            _ => {
                let rng = &mut self.rng;
                self.passive.add(rng, peer, peer, &mut Vec::new());
            }
        }
        // Release even if the link has ended, because there may be a newer one.
        self.release(peer);
        if reason != DownReason::Switched {
            self.partner_lost(peer);
        }
        if reason == DownReason::LinkFailed {
            self.backoff.reset();
            self.mass_join = None;
            self.shuffle_again(peer);
        }
        if self.active.is_empty() {
            // Peers that refused a low-priority request may accept a high-priority one.
            self.refused.clear();
        }
    }

    /// Evicts a random neighbour, except the protected oldest. Returns `false` if there is none.
    pub(crate) fn evict(&mut self, now: Duration) -> bool {
        let keep = self.config.eviction_cap.as_ref();
        let keep = keep.map_or(0, |cap| cap.keep_oldest.min(self.target() / 2));
        let Some(peer) = self.active.pick_except_oldest(&mut self.rng, keep) else {
            return false;
        };
        self.stats.evictions += 1;
        let disconnect_reason = Some(DisconnectReason::Evicted);
        mutant!(SilentEviction: disconnect_reason = None);
        self.drop_neighbor(now, peer, DownReason::Evicted, disconnect_reason);
        true
    }

    /// Whether the eviction cap lets `by` force a new neighbour in. Charges it if the view is full.
    pub(crate) fn allow_eviction(&mut self, now: Duration, by: P) -> bool {
        if self.active.len() < self.target() {
            return true;
        }
        let Some(cap) = &self.config.eviction_cap else {
            return true;
        };
        let group = self.groups.iter().find(|(peer, _)| *peer == by);
        let group = group.map_or(Group::Alone(by), |(_, group)| Group::Named(*group));
        let total = Rate::every(cap.refill, cap.total);
        let allowed = self.forced_total_limit.allows(now, total)
            && (self.forced_limit).try_take(now, group, (cap.per_group, cap.refill));
        if allowed {
            self.forced_total_limit.take(now, total, 1);
        } else {
            self.stats.cap_hits += 1;
            self.emit(Event::CapHit { by });
        }
        allowed
    }

    /// Whether there is a free slot that is not reserved for a switch.
    pub(crate) fn has_room(&self) -> bool {
        self.active.len() + self.reserved_slots() < self.target()
    }

    /// Whether there is a slot for the peer that accepted `request`. For a switch, frees it.
    fn claim_slot(&mut self, now: Duration, request: Request<P>) -> bool {
        match request.purpose {
            Purpose::Join | Purpose::Walk | Purpose::Merge => true,
            Purpose::Repair => self.has_room(),
            Purpose::SwitchAsk | Purpose::SwitchLink => self.finish_switch(now, request),
        }
    }

    pub(crate) fn accept(&mut self, peer: P) {
        self.reply(peer, true, Vec::new());
    }

    pub(crate) fn refuse(&mut self, peer: P, peers: Vec<P>) {
        self.reply(peer, false, peers);
        self.release(peer);
    }

    fn reply(&mut self, to: P, accepted: bool, peers: Vec<P>) {
        let component = self.component();
        let msg = Message::NeighborReply {
            accepted,
            peers,
            component,
        };
        self.send(to, msg);
    }

    /// Disconnects a peer that accepted a request that is no longer pending.
    fn reject_late_accept(&mut self, peer: P) {
        mutant!(LateAcceptIgnored => return);
        self.send_disconnect(peer, DisconnectReason::Unwanted);
    }

    /// Sends DISCONNECT to a peer that is not a neighbour and has no pending request.
    pub(crate) fn send_disconnect(&mut self, peer: P, disconnect_reason: DisconnectReason) {
        self.send(peer, Message::Disconnect { disconnect_reason });
        self.release(peer);
    }

    /// Merges the component that a peer reports.
    pub(crate) fn observe_component(&mut self, component: Option<Component<P>>) {
        if let (Some(_), Some(component)) = (&self.config.lost_peers, component) {
            self.component_tracker.observe(component);
        }
    }
}
