// SPDX-License-Identifier: Apache-2.0

//! Validates, rate-limits and dispatches incoming messages.

use std::time::Duration;

use barrel_base::mutant;

use crate::message::{DisconnectReason, MAX_PEERS, MAX_TTL, Message, Priority};
use crate::output::{DownReason, Link, Misbehaved, Offence};
use crate::{HyParView, Peer};

impl<P: Peer> HyParView<P> {
    /// Handles a message that arrived on `link`. A message from an outdated link is ignored.
    ///
    /// # Errors
    /// The peer violated the protocol. The views are unchanged.
    pub fn handle_message(
        &mut self,
        now: Duration,
        from: P,
        link: Link,
        msg: Message<P>,
    ) -> Result<(), Misbehaved<P>> {
        self.start_timers(now);
        if self.is_stale(from, link) {
            self.stats.stale += 1;
            return Ok(());
        }
        self.validate(now, from, &msg)
            .map_err(|offence| Misbehaved {
                peer: from,
                offence,
            })?;
        if self.active.find(from).is_some_and(|n| n.link < link) {
            // The older link has ended, but the driver has not reported that yet.
            self.drop_neighbor(now, from, DownReason::LinkClosed, None);
        }
        if self.left {
            self.answer_after_leave(from, &msg);
        } else {
            self.sampler.offer(from);
            self.dispatch(now, from, link, msg);
        }
        self.finish_input(now);
        Ok(())
    }

    fn is_stale(&self, from: P, link: Link) -> bool {
        mutant!(OldLinks => return false);
        self.ended.contains(from, link) || self.active.find(from).is_some_and(|n| n.link > link)
    }

    fn validate(&mut self, now: Duration, from: P, msg: &Message<P>) -> Result<(), Offence> {
        if from == self.me {
            return Err(Offence::OwnId);
        }
        match msg {
            Message::NeighborReply { peers, .. }
            | Message::Shuffle { peers, .. }
            | Message::ShuffleReply { peers, .. }
                if peers.len() > MAX_PEERS =>
            {
                return Err(Offence::TooManyPeers);
            }
            Message::ForwardJoin { ttl, .. } | Message::Shuffle { ttl, .. } if *ttl > MAX_TTL => {
                return Err(Offence::LongWalk);
            }
            Message::SwitchAsk { old } if *old == from || *old == self.me => {
                return Err(Offence::InvalidId);
            }
            Message::SwitchReplace { initiator, old } if initiator == old => {
                return Err(Offence::InvalidId);
            }
            Message::SwitchLink { initiator } if *initiator == from => {
                return Err(Offence::InvalidId);
            }
            _ => {}
        }
        self.charge(now, from, msg)
    }

    /// Charges the message to the sender's rate limit.
    fn charge(&mut self, now: Duration, from: P, msg: &Message<P>) -> Result<(), Offence> {
        let Some(limit) = &self.config.rate_limit else {
            return Ok(());
        };
        let urgent = matches!(
            msg,
            Message::Join
                | Message::Neighbor {
                    priority: Priority::High,
                    ..
                }
        );
        if urgent && self.urgent_limit.try_take(now, from, limit.urgent) {
            Ok(())
        } else if !self.ordinary_limit.try_take(now, from, limit.ordinary) {
            Err(Offence::Flood)
        } else if urgent {
            Err(Offence::UrgentFlood)
        } else {
            Ok(())
        }
    }

    /// Sends DISCONNECT to a peer that has, or is about to have, this node as a neighbour.
    fn answer_after_leave(&mut self, from: P, msg: &Message<P>) {
        if !matches!(
            msg,
            Message::Disconnect { .. }
                | Message::NeighborReply {
                    accepted: false,
                    ..
                }
        ) {
            self.send_disconnect(from, DisconnectReason::Leaving);
        }
    }

    fn dispatch(&mut self, now: Duration, from: P, link: Link, msg: Message<P>) {
        match msg {
            Message::Join => self.handle_join(now, from, link),
            Message::ForwardJoin { joiner, ttl } => {
                self.handle_forward_join(now, from, joiner, ttl)
            }
            Message::Neighbor {
                priority,
                component,
            } => self.handle_neighbor(now, from, link, priority, component),
            Message::NeighborReply {
                accepted: true,
                component,
                ..
            } => self.handle_accepted(now, from, link, component),
            Message::NeighborReply {
                peers, component, ..
            } => self.handle_refused(now, from, &peers, component),
            Message::Disconnect { disconnect_reason } => {
                self.handle_disconnect(now, from, disconnect_reason)
            }
            Message::Shuffle {
                origin,
                ttl,
                peers,
                component,
            } => self.handle_shuffle(now, from, origin, ttl, peers, component),
            Message::ShuffleReply { peers, component } => {
                self.handle_shuffle_reply(now, from, &peers, component);
            }
            Message::Probe { .. } => self.handle_probe(from),
            Message::ProbeReply { component } => self.handle_probe_reply(now, from, component),
            Message::SwitchAsk { old } => self.handle_switch_ask(now, from, link, old),
            Message::SwitchReplace { initiator, old } => {
                self.handle_switch_replace(now, from, initiator, old);
            }
            Message::SwitchRefuse => self.handle_switch_refuse(from),
            Message::SwitchLink { initiator } => {
                self.handle_switch_link(now, from, link, initiator)
            }
        }
    }
}
