// SPDX-License-Identifier: Apache-2.0

//! Handles JOIN and the FORWARDJOIN random walks.

use std::time::Duration;

use barrel_base::Rate;

use crate::active::sample;
use crate::message::Message;
use crate::output::{Event, Link};
use crate::request::Purpose;
use crate::{HyParView, Peer};

/// Number of peers suggested in a refusal: the size of a shuffle.
const SAMPLE: usize = 8;

impl<P: Peer> HyParView<P> {
    /// Adds the joiner, evicting a neighbour if necessary, and starts a walk on each other link.
    /// A single walk would leave joiners with too few neighbours.
    ///
    /// A contact that recently evicted many neighbours refuses instead, suggests other peers and
    /// starts only one walk. In a mass join the joiners find each other, and each further walk
    /// would evict a neighbour at both ends.
    pub(crate) fn handle_join(&mut self, now: Duration, joiner: P, link: Link) {
        if self.active.contains(joiner) {
            return self.accept(joiner);
        }
        let walks = if self.may_join_here(now, joiner) {
            self.accept_and_add(now, joiner, link);
            self.active.len()
        } else {
            let peers = self.sample_for(joiner);
            self.refuse(joiner, peers);
            self.add_to_passive(joiner, joiner);
            1
        };
        let others = self.active.peers().filter(|peer| *peer != joiner);
        let others = sample(&mut self.rng, others, walks);
        let ttl = self.config.arwl.min(crate::MAX_TTL);
        for to in others {
            self.relay(now, to, Message::ForwardJoin { joiner, ttl });
        }
    }

    fn may_join_here(&mut self, now: Duration, joiner: P) -> bool {
        if self.has_room() {
            return true;
        }
        if let Some(anti_hub) = &self.config.anti_hub {
            let rate = Rate::every(anti_hub.refill, anti_hub.joins);
            if !self.hub_limit.allows(now, rate) {
                self.stats.declined_joins += 1;
                self.emit(Event::HubDeclined { joiner });
                return false;
            }
            if self.allow_eviction(now, joiner) {
                self.hub_limit.take(now, rate, 1);
                return true;
            }
            return false;
        }
        self.allow_eviction(now, joiner)
    }

    /// Handles one hop of a walk. It ends here if the TTL is 0 or there is only one neighbour.
    /// Otherwise it is forwarded, and at TTL `prwl` the joiner is added to the passive view.
    pub(crate) fn handle_forward_join(&mut self, now: Duration, from: P, joiner: P, ttl: u8) {
        self.stats.walk_steps += 1;
        if joiner == self.me {
            return;
        }
        self.sampler.offer(joiner);
        let next = self.active.pick(&mut self.rng, &[from, joiner]);
        match next {
            Some(next) if ttl > 0 && self.active.len() > 1 => {
                if ttl == self.config.prwl {
                    self.add_to_passive(joiner, from);
                }
                let ttl = ttl - 1;
                self.relay(now, next, Message::ForwardJoin { joiner, ttl });
            }
            _ => self.end_walk(now, from, joiner),
        }
    }

    /// Asks the joiner to become a neighbour, or adds it to the passive view at a limit.
    fn end_walk(&mut self, now: Duration, from: P, joiner: P) {
        if self.active.contains(joiner) || self.requests.contains(joiner) {
            return;
        }
        let asked = self.allow_eviction(now, from) && self.request(now, joiner, Purpose::Walk);
        if !asked {
            self.add_to_passive(joiner, from);
            self.fill_active_view(now);
        }
    }

    /// Adds a peer to the passive view and the sampler, unless it is this node or a neighbour.
    pub(crate) fn add_to_passive(&mut self, peer: P, introducer: P) {
        if peer == self.me || self.active.contains(peer) {
            return;
        }
        self.sampler.offer(peer);
        let rng = &mut self.rng;
        self.passive.add(rng, peer, introducer, &mut Vec::new());
    }

    /// A sample of the passive view to suggest to a refused peer.
    pub(crate) fn sample_for(&mut self, peer: P) -> Vec<P> {
        let mut peers = self.passive.sample(&mut self.rng, SAMPLE + 1);
        peers.retain(|known| *known != peer);
        peers.truncate(SAMPLE);
        peers
    }
}
