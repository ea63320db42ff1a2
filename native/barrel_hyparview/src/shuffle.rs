// SPDX-License-Identifier: Apache-2.0

//! Shuffles, which keep the passive views random and fresh.

use std::time::Duration;

use crate::active::sample;
use crate::message::{Component, MAX_PEERS, Message};
use crate::{HyParView, Peer};

/// This node's unanswered shuffle.
#[derive(Clone, Debug)]
pub(crate) struct PendingShuffle<P> {
    to: P,
    /// The peers that it took from the passive view.
    known: Vec<P>,
}

impl<P: Peer> HyParView<P> {
    /// Repeats the pending shuffle if its first hop has failed. This way a node finds its failed
    /// neighbours within one period.
    pub(crate) fn shuffle_again(&mut self, lost: P) {
        if self
            .pending_shuffle
            .as_ref()
            .is_some_and(|sent| sent.to == lost)
        {
            self.shuffle();
        }
    }

    /// Sends this node's id and a sample of both views on a random walk.
    pub(crate) fn shuffle(&mut self) {
        self.pending_shuffle = None;
        let Some(to) = self.active.pick(&mut self.rng, &[]) else {
            return;
        };
        let others = self.active.peers().filter(|peer| *peer != to);
        let mut peers = sample(&mut self.rng, others, self.config.shuffle_active);
        let known = self
            .passive
            .sample(&mut self.rng, self.config.shuffle_passive);
        peers.extend(known.iter().copied());
        peers.truncate(MAX_PEERS);
        self.pending_shuffle = Some(PendingShuffle { to, known });
        self.stats.shuffles += 1;
        let msg = Message::Shuffle {
            origin: self.me,
            ttl: self.config.shuffle_ttl,
            peers,
            component: self.component(),
        };
        self.send(to, msg);
    }

    /// Passes the component's epoch to the neighbours in a period without a shuffle.
    pub(crate) fn send_component(&mut self) {
        let neighbors: Vec<P> = self.active.peers().collect();
        for peer in neighbors {
            let msg = self.one_hop_shuffle(peer, Vec::new());
            self.send(peer, msg);
        }
    }

    /// A walk that ends at its origin, which reads it and does not answer.
    pub(crate) fn one_hop_shuffle(&self, neighbor: P, view: Vec<P>) -> Message<P> {
        Message::Shuffle {
            origin: neighbor,
            ttl: 1,
            peers: view,
            component: self.component(),
        }
    }

    /// Forwards a shuffle while its TTL lasts and there is more than one neighbour. Otherwise
    /// replies directly to the origin with a sample of the same size.
    pub(crate) fn handle_shuffle(
        &mut self,
        now: Duration,
        from: P,
        origin: P,
        ttl: u8,
        peers: Vec<P>,
        component: Option<Component<P>>,
    ) {
        if self.active.contains(from) {
            self.observe_component(component);
        }
        let ttl = ttl.saturating_sub(1);
        let next = self.active.pick(&mut self.rng, &[from, origin]);
        match next {
            Some(next) if ttl > 0 && self.active.len() > 1 => {
                let component = self.component();
                let msg = Message::Shuffle {
                    origin,
                    ttl,
                    peers,
                    component,
                };
                self.relay(now, next, msg);
            }
            // The walk ended at its origin.
            _ if origin == self.me => {
                if self.active.contains(from) {
                    self.surroundings.handle_report(from, peers);
                }
            }
            _ => self.answer_shuffle(now, from, origin, &peers),
        }
    }

    fn answer_shuffle(&mut self, now: Duration, from: P, origin: P, peers: &[P]) {
        let size = (peers.len() + 1).min(MAX_PEERS);
        let mut answer = self.passive.sample(&mut self.rng, size);
        answer.retain(|peer| *peer != origin);
        self.stats.shuffles_answered += 1;
        let msg = Message::ShuffleReply {
            peers: answer.clone(),
            component: self.component(),
        };
        self.relay(now, origin, msg);
        self.release(origin);
        let mut received = peers.to_vec();
        received.push(origin);
        self.merge_into_passive(now, from, &received, answer);
    }

    /// Accepts one reply per shuffle, or a peer could fill the passive view with unsolicited ones.
    pub(crate) fn handle_shuffle_reply(
        &mut self,
        now: Duration,
        from: P,
        peers: &[P],
        component: Option<Component<P>>,
    ) {
        let Some(sent) = self.pending_shuffle.take() else {
            return;
        };
        self.observe_component(component);
        self.merge_into_passive(now, from, peers, sent.known);
    }

    /// Adds `peers` to the passive view, except this node and its neighbours. A full view drops the
    /// peers in `sent` first.
    pub(crate) fn merge_into_passive(
        &mut self,
        now: Duration,
        from: P,
        peers: &[P],
        mut sent: Vec<P>,
    ) {
        for &peer in peers {
            if peer == self.me {
                continue;
            }
            self.sampler.offer(peer);
            if !self.active.contains(peer) {
                self.passive.add(&mut self.rng, peer, from, &mut sent);
            }
        }
        self.exhausted &= peers.is_empty();
        self.fill_active_view(now);
    }
}
