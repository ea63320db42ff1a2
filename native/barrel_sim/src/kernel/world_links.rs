//! How links carry messages and close.

use super::conn::{ACCEPTOR, ConnRef, INITIATOR, Phase};
use super::fault::{Fault, RuleOutcome, apply_rules};
use super::machine::{Link, LinkDown, Machine, NodeNo};
use super::time::{Time, nanos};
use super::world::{Event, World};

impl<M: Machine> World<M> {
    pub(crate) fn transmit(&mut self, node: NodeNo, which: ConnRef, message: M::Message) {
        let Some(conn) = self.conns.find_mut(which) else {
            return;
        };
        let end = conn.end_of(node);
        if conn.ends[end].phase != Phase::Up {
            return;
        }
        let (kind, length) = (M::kind(&message), M::length(&message));
        let counts = &mut self.nodes[node as usize].counts;
        counts.sent[kind] += 1;
        counts.bytes[kind] += length as u64;
        if conn.ends[1 - end].phase == Phase::Down {
            return;
        }
        if conn.ends[end].blocked.is_some() {
            conn.ends[end].held.push_back(message);
            return;
        }
        let to = conn.ends[1 - end].who.node;
        match apply_rules(&self.rules, &mut self.rng, node, to, kind) {
            RuleOutcome::Pass => self.send(which, end, message),
            RuleOutcome::Hit(Fault::Drop) => {}
            RuleOutcome::Hit(Fault::Reset) => self.reset(which),
            RuleOutcome::Hit(Fault::Duplicate) => {
                self.send(which, end, message.clone());
                self.send(which, end, message);
            }
            RuleOutcome::Hit(Fault::Late(by)) => {
                let at = self.arrival(which, end).after(by);
                self.send_at(at, which, end, message);
            }
            RuleOutcome::Hit(Fault::Deliver(after)) => {
                let at = self.arrival(which, end).after(after);
                self.queue.push(at, Event::Arrive(which, 1 - end, message));
            }
        }
    }

    /// Schedules a message after all earlier ones in this direction.
    pub(crate) fn send(&mut self, which: ConnRef, end: usize, message: M::Message) {
        let at = self.arrival(which, end);
        self.send_at(at, which, end, message);
    }

    fn send_at(&mut self, at: Time, which: ConnRef, end: usize, message: M::Message) {
        if let Some(conn) = self.conns.find_mut(which) {
            conn.ends[end].not_before = at;
        }
        self.queue.push(at, Event::Arrive(which, 1 - end, message));
    }

    fn arrival(&mut self, which: ConnRef, end: usize) -> Time {
        let jitter = match nanos(self.config.jitter) {
            0 => 0,
            most => self.rng.below(most + 1),
        };
        let conn = self.conns.find(which);
        conn.map_or(self.now, |conn| {
            conn.ends[end]
                .not_before
                .max(Time(self.now.0 + conn.latency + jitter))
        })
    }

    pub(crate) fn on_arrive(&mut self, which: ConnRef, end: usize, message: M::Message) {
        let Some(conn) = self
            .conns
            .find(which)
            .filter(|conn| conn.ends[end].phase == Phase::Up)
        else {
            return;
        };
        let node = conn.ends[end].who.node;
        M::fold(&message, &mut self.hash);
        self.input_to(node, 6, which.link().0, |machine, now| {
            machine.handle_message(now, which.link(), message);
        });
    }

    pub(crate) fn close(&mut self, node: NodeNo, link: Link) {
        let which = ConnRef::of(link);
        let Some(conn) = self.conns.find(which) else {
            return;
        };
        let end = conn.end_of(node);
        if conn.ends[end].phase != Phase::Up {
            return;
        }
        self.abandon(which, end);
    }

    /// Closes an end gracefully. The peer notices after the messages in flight, or by timeout if
    /// the direction is blocked.
    pub(crate) fn abandon(&mut self, which: ConnRef, end: usize) {
        let Some(conn) = self.conns.find(which) else {
            return;
        };
        let is_deliverable = conn.ends[end].blocked.is_none();
        if conn.ends[1 - end].phase != Phase::Down {
            if conn.ends[1 - end].phase == Phase::Opening && end == INITIATOR {
                // The acceptor has not seen this dial yet.
                if let Some(conn) = self.conns.find_mut(which) {
                    conn.ends[ACCEPTOR].phase = Phase::Down;
                }
            } else if is_deliverable {
                let at = self.arrival(which, end);
                self.queue
                    .push(at, Event::Down(which, 1 - end, LinkDown::Closed));
            } else {
                let at = self.now.after(self.config.idle_timeout);
                self.queue
                    .push(at, Event::Down(which, 1 - end, LinkDown::Failed));
            }
        }
        self.drop_end(which, end);
    }

    /// Marks an end as down without notifying either machine.
    pub(crate) fn drop_end(&mut self, which: ConnRef, end: usize) {
        let Some(conn) = self.conns.find_mut(which) else {
            return;
        };
        conn.ends[end].phase = Phase::Down;
        conn.ends[end].held.clear();
        let (node, peer) = (conn.ends[end].who.node, conn.ends[1 - end].who.node);
        let links = &mut self.nodes[node as usize].links;
        if links.get(&peer) == Some(&which) {
            links.remove(&peer);
        }
        self.update_link_log(which);
        self.conns.sweep(which);
    }

    /// Takes a link down at `node` and notifies that node.
    pub(crate) fn lose(&mut self, which: ConnRef, node: NodeNo, reason: LinkDown) {
        if let Some(end) = self.conns.find(which).map(|conn| conn.end_of(node)) {
            self.on_down(which, end, reason);
        }
    }

    pub(crate) fn on_down(&mut self, which: ConnRef, end: usize, reason: LinkDown) {
        let Some(conn) = self
            .conns
            .find(which)
            .filter(|conn| conn.ends[end].phase != Phase::Down)
        else {
            return;
        };
        let who = conn.ends[end].who;
        if conn.ends[end].phase == Phase::Opening {
            let contact = conn.contact.clone();
            self.abandon(which, end);
            self.on_dial_failed(who, contact);
            return;
        }
        if conn.ends[1 - end].phase != Phase::Down {
            // The other end is not notified and runs into its idle timeout.
            let at = self.now.after(self.config.idle_timeout);
            self.queue
                .push(at, Event::Down(which, 1 - end, LinkDown::Failed));
        }
        self.drop_end(which, end);
        self.input_to(
            who.node,
            7 + reason as u8,
            which.link().0,
            |machine, now| {
                machine.handle_link_down(now, which.link(), reason);
            },
        );
    }

    /// Fails the link at both ends. All messages in flight are lost.
    pub(crate) fn reset(&mut self, which: ConnRef) {
        for end in [INITIATOR, ACCEPTOR] {
            self.queue
                .push(self.now, Event::Down(which, end, LinkDown::Failed));
        }
    }
}
