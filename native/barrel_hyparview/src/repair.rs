// SPDX-License-Identifier: Apache-2.0

//! Fills free slots of the active view, and sends and ends neighbour requests.

use std::time::Duration;

use crate::active::pick;
use crate::config::{ACTIVE_SIZE, MAX_VIEW};
use crate::mass_join::MassJoin;
use crate::message::{DisconnectReason, Message, Priority};
use crate::output::{DownReason, Event};
use crate::request::{Purpose, Request};
use crate::routine::Period;
use crate::switch::Role;
use crate::{HyParView, Peer};

/// Shuffle periods by which a pass is extended after all members have refused. It bounds the wait
/// for a member that has a free slot but does not know this node.
const MAX_PASS_EXTENSIONS: u32 = 11;

impl<P: Peer> HyParView<P> {
    /// Sends requests for the free slots, several at once: first to peers named in a refusal, then
    /// to random peers of the passive view. The random ones wait for the pause after a refusal. A
    /// peer that refused is not asked again until the next pass.
    pub(crate) fn fill_active_view(&mut self, now: Duration) {
        if self.left || self.defers_repair() {
            return;
        }
        let at_once = self.repairs_at_once();
        while self.pending_repairs() < at_once {
            let mut candidate = self.next_hint();
            if candidate.is_none() {
                if self.is_pausing() {
                    return;
                }
                candidate = self.pick_candidate();
            }
            let Some(peer) = candidate else {
                return self.handle_no_candidates(now);
            };
            if !self.request(now, peer, Purpose::Repair) {
                return;
            }
        }
    }

    /// Asks a lost peer that has returned. Each side of a netsplit may have no other candidate, and
    /// would stay an overlay of its own until a periodic probe.
    pub(crate) fn offer_free_slot(&mut self, now: Duration, peer: P) {
        let at_once = self.repairs_at_once();
        if !self.left && self.pending_repairs() < at_once && self.may_ask(peer) {
            self.request(now, peer, Purpose::Repair);
        }
    }

    fn repairs_at_once(&self) -> usize {
        let occupied = self.active.len() + self.reserved_slots();
        let free = self.target().saturating_sub(occupied);
        free.min(self.max_repairs())
    }

    fn max_repairs(&self) -> usize {
        if self.mass_join.is_some() || self.is_routine_paused() {
            MassJoin::max_requests(self.active.len())
        } else {
            self.config.dials_at_once.max(1)
        }
    }

    /// Starts the next pass, unless every member is a neighbour or has refused. Views of different
    /// sizes can leave a slot free for ever, and a member that gets a free slot sends requests itself.
    pub(crate) fn extend_or_restart_pass(&mut self) {
        let all_refused =
            !self.active.is_empty() && self.active.len() + self.refused.len() + 1 == self.members;
        if all_refused && self.pass_extensions > 0 {
            self.pass_extensions -= 1;
            return;
        }
        self.restart_pass();
    }

    pub(crate) fn restart_pass(&mut self) {
        self.pass_extensions = MAX_PASS_EXTENSIONS;
        self.refused.clear();
        self.backoff.reset();
        self.hints.clear();
        self.exhausted = false;
    }

    /// Whether free slots wait for the next full period. If the number of slots in a cluster is
    /// odd, one stays free for ever. A node with few neighbours does not wait.
    pub(crate) fn defers_repair(&self) -> bool {
        self.period == Period::Quiet && 2 * self.active.len() > self.target().min(ACTIVE_SIZE)
    }

    /// A node without a neighbour never waits.
    fn is_pausing(&self) -> bool {
        self.backoff.until().is_some() && !self.active.is_empty()
    }

    /// Backs off after a refusal, and keeps the peers that it named as the next candidates.
    pub(crate) fn pause_repair(&mut self, now: Duration, seekers: &[P]) {
        if let Some(config) = &self.config.repair_pause {
            self.backoff.start(now, config);
            self.hints = seekers.to_vec();
        }
    }

    /// Limits requests after the contact has refused the JOIN, see `mass_join.rs`.
    pub(crate) fn enter_mass_join(&mut self, now: Duration) {
        let (quiet, longest) = (self.config.mass_join_quiet, self.config.shuffle_period);
        self.mass_join = quiet.map(|quiet| MassJoin::new(now, quiet, longest));
    }

    fn pending_repairs(&self) -> usize {
        let is_repair = |request: &&Request<P>| request.purpose == Purpose::Repair;
        self.requests.iter().filter(is_repair).count()
    }

    fn next_hint(&mut self) -> Option<P> {
        while let Some(peer) = self.hints.pop() {
            if self.may_ask(peer) {
                return Some(peer);
            }
        }
        None
    }

    /// The sampler is used when the passive view has no candidate.
    fn pick_candidate(&mut self) -> Option<P> {
        let may_ask = |peer: &P| self.may_ask(*peer);
        let mut candidates: Vec<P> = self.passive.peers().filter(may_ask).collect();
        if candidates.is_empty() {
            candidates = self.sampler.peers().filter(may_ask).collect();
        }
        pick(&mut self.rng, candidates.into_iter())
    }

    fn may_ask(&self, peer: P) -> bool {
        peer != self.me
            && !self.active.contains(peer)
            && !self.requests.contains(peer)
            && !self.refused.contains(&peer)
    }

    /// Reports that no candidate is left. A node without neighbours then probes lost peers and
    /// seeds.
    fn handle_no_candidates(&mut self, now: Duration) {
        if self.exhausted || self.requests.iter().next().is_some() {
            return;
        }
        self.exhausted = true;
        let active = self.active.len();
        if let Some(since) = self.under_filled_since {
            self.emit(Event::UnderFilled { since, active });
        }
        if self.active.is_empty() {
            self.probe_several(now);
        }
    }

    /// Asks a peer to become a neighbour. Returns `false` if too many requests are pending.
    pub(crate) fn request(&mut self, now: Duration, peer: P, purpose: Purpose) -> bool {
        if self.requests.is_full() && !self.requests.contains(peer) {
            return false;
        }
        let timeout = match (&purpose, &self.config.switch) {
            (Purpose::SwitchAsk, Some(switch)) => switch.timeout,
            (Purpose::SwitchLink, Some(switch)) => switch.timeout / 3,
            _ => self.config.neighbor_timeout,
        };
        // As in the paper, a repair has high priority only if there is no neighbour. At most one
        // such request is pending, or several peers would evict a neighbour for the same slot.
        let urgent = purpose.is_forced()
            || purpose == Purpose::Repair
                && self.active.is_empty()
                && !self.requests.iter().any(|request| request.urgent);
        if let Some(earlier) = self.requests.take(peer) {
            self.end_switch(earlier);
        }
        self.stats.requests += 1;
        self.send_request(Request {
            peer,
            purpose,
            until: now.saturating_add(timeout),
            urgent,
            retried: false,
            extensions: 0,
        });
        true
    }

    fn send_request(&mut self, request: Request<P>) {
        let component = self.component();
        let priority = if request.urgent {
            Priority::High
        } else {
            Priority::Low
        };
        let msg = match (request.purpose, &self.role) {
            (Purpose::Join, _) => Message::Join,
            (Purpose::SwitchAsk, Some(Role::Initiator { old, .. })) => {
                Message::SwitchAsk { old: *old }
            }
            (Purpose::SwitchLink, Some(Role::Replacing { initiator, .. })) => Message::SwitchLink {
                initiator: *initiator,
            },
            _ => Message::Neighbor {
                priority,
                component,
            },
        };
        self.requests.insert(request);
        self.send(request.peer, msg);
    }

    /// Repeats a pending request, once, after its link was closed. The peer is alive: it released
    /// the link while the request was in flight.
    pub(crate) fn retry_request(&mut self, peer: P) {
        match self.requests.find(peer) {
            Some(request) if request.retried => {
                self.skip_in_this_pass(peer);
                self.abandon_request(peer);
            }
            Some(request) => self.send_request(Request {
                retried: true,
                ..request
            }),
            None => {}
        }
    }

    /// Handles a request whose link failed or that timed out. Except in a switch, the peer moves
    /// from the passive view to the lost peers.
    pub(crate) fn request_failed(&mut self, now: Duration, peer: P) {
        let Some(request) = self.requests.find(peer) else {
            return;
        };
        self.stats.failed_requests += 1;
        // If candidates have failed, one request at a time would isolate this node for too long.
        self.mass_join = None;
        self.paused_until = None;
        if !request.purpose.is_switch() {
            self.passive.remove(peer);
            self.sampler.forget(&mut self.rng, peer);
            self.lost.insert(now, peer, Duration::ZERO);
        }
        self.abandon_request(peer);
    }

    pub(crate) fn abandon_request(&mut self, peer: P) {
        let Some(request) = self.requests.take(peer) else {
            return;
        };
        if request.purpose == Purpose::Join {
            self.emit(Event::JoinFailed { contact: peer });
        }
        self.end_switch(request);
    }

    /// Excludes the peer from repair requests until the next pass.
    pub(crate) fn skip_in_this_pass(&mut self, peer: P) {
        // Clearing is harmless: asking a peer again costs only one more refusal.
        if self.refused.len() >= MAX_VIEW {
            self.refused.clear();
        }
        self.refused.insert(peer);
    }

    /// Evicts one neighbour if the view is too large, which happens when a small cluster grows.
    pub(crate) fn shrink(&mut self, now: Duration) {
        if self.active.len() > self.target() {
            let peer = self.active.pick(&mut self.rng, &[]);
            if let Some(peer) = peer {
                let disconnect_reason = Some(DisconnectReason::Evicted);
                self.drop_neighbor(now, peer, DownReason::Evicted, disconnect_reason);
            }
        }
    }
}
