//! Dials that have no direct answer, and links through a relay.
//!
//! The delays are those of the transport. A relay forwards datagrams, so its machine sees nothing.

use std::time::Duration;

use super::conn::{ConnRef, INITIATOR, Path, Phase};
use super::linklog::Incarnation;
use super::machine::{Machine, NodeNo};
use super::reach::Place;
use super::time::Time;
use super::world::{Event, World};

/// The time without an answer after which a node behind a NAT is asked to dial back.
const DIAL_BACK_AFTER: Duration = Duration::from_millis(250);

/// The time without an answer after which a dial asks a relay.
const RELAY_AFTER: Duration = Duration::from_secs(1);

/// The time that a link takes to move from a failed relay to another one.
const MOVE_AFTER: Duration = Duration::from_secs(2);

/// The time from a dial's request for a relay, over its failure, to the end of the later search.
const SEARCH_AFTER: Duration = Duration::from_secs(20);

impl<M: Machine> World<M> {
    /// Returns whether a dial may use a relay: one that a node behind a NAT keeps, or one that an
    /// earlier search has found. Otherwise it starts a search.
    fn knows_or_searches_relays(&mut self, ends @ [initiator, target]: [NodeNo; 2]) -> bool {
        if ends
            .map(|end| self.config.reach.place(end))
            .contains(&Place::Nat)
        {
            return true;
        }
        let is_alive = self.is_running(self.nodes[target as usize].who);
        let slot = &mut self.nodes[initiator as usize];
        if let Some((_, found)) = slot.relay_finder.filter(|(who, _)| *who == slot.who) {
            return found <= self.now;
        }
        slot.relay_finder = is_alive.then(|| (slot.who, self.now.after(SEARCH_AFTER)));
        false
    }

    /// Schedules the next steps of a dial that cannot reach `target` directly.
    pub(crate) fn begin_unanswered_dial(&mut self, which: ConnRef, target: NodeNo) {
        if let Some(conn) = self.conns.find_mut(which) {
            conn.path = Path::Unanswered;
        }
        if self.config.reach.place(target) == Place::Nat {
            let at = self.now.after(DIAL_BACK_AFTER);
            self.queue.push(at, Event::AskDialBack(which));
        }
        let at = self.now.after(RELAY_AFTER);
        self.queue.push(at, Event::AskRelay(which));
    }

    pub(crate) fn on_ask_dial_back(&mut self, which: ConnRef) {
        if let Some([initiator, target]) = self.unanswered_ends(which) {
            self.input_to(initiator, 9, u64::from(target), |machine, now| {
                machine.request_dial_back(now, target);
            });
        }
    }

    pub(crate) fn on_ask_relay(&mut self, which: ConnRef) {
        let Some(ends @ [initiator, target]) = self.unanswered_ends(which) else {
            return;
        };
        let relay = self.find_relay(ends);
        let Some(relay) = relay.filter(|_| self.knows_or_searches_relays(ends)) else {
            return self.fail_at_timeout(which);
        };
        // A link moves to the direct path at once if the acceptor can open that path.
        let path = if self.config.reach.can_dial(target, initiator) {
            Path::Direct
        } else {
            Path::Relay(relay)
        };
        self.set_path(which, path);
        let request = 2 * self.config.latency.between(initiator, relay.node);
        let handshake = 2 * self.path_latency(ends, Path::Relay(relay));
        self.queue
            .push(Time(self.now.0 + request + handshake), Event::Accept(which));
    }

    /// The initiator and the target of a dial that still has no path.
    fn unanswered_ends(&self, which: ConnRef) -> Option<[NodeNo; 2]> {
        let conn = self.conns.find(which)?;
        let waits = conn.path == Path::Unanswered && conn.ends[INITIATOR].phase == Phase::Opening;
        waits.then(|| conn.nodes())
    }

    /// Schedules the move of a link whose relay has just stopped forwarding.
    pub(crate) fn schedule_move(&mut self, which: ConnRef) {
        let at = self.now.after(MOVE_AFTER);
        self.queue.push(at, Event::MoveLink(which));
    }

    /// Moves a link to a working relay. Without one it stays blocked, and times out.
    pub(crate) fn on_move_link(&mut self, which: ConnRef) {
        let conn = self.conns.find(which);
        let stuck = conn.filter(|conn| self.has_failed_relay(conn.nodes(), conn.path));
        if let Some(relay) = stuck.and_then(|conn| self.find_relay(conn.nodes())) {
            self.set_path(which, Path::Relay(relay));
        }
    }

    fn set_path(&mut self, which: ConnRef, path: Path) {
        let Some(ends) = self.conns.find(which).map(|conn| conn.nodes()) else {
            return;
        };
        let latency = self.path_latency(ends, path);
        if let Some(conn) = self.conns.find_mut(which) {
            (conn.path, conn.latency) = (path, latency);
        }
        for end in [0, 1] {
            self.update_blocked(which, end);
        }
    }

    /// The one-way delay in nanoseconds.
    pub(crate) fn path_latency(&self, [a, b]: [NodeNo; 2], path: Path) -> u64 {
        let latency = &self.config.latency;
        match path {
            Path::Relay(relay) => latency.between(a, relay.node) + latency.between(relay.node, b),
            Path::Direct | Path::Unanswered => latency.between(a, b),
        }
    }

    pub(crate) fn has_failed_relay(&self, ends: [NodeNo; 2], path: Path) -> bool {
        matches!(path, Path::Relay(relay) if !self.can_forward(relay, ends))
    }

    fn find_relay(&self, ends: [NodeNo; 2]) -> Option<Incarnation> {
        let relays = self.config.reach.relays.iter();
        relays
            .filter_map(|relay| Some(self.nodes.get(*relay as usize)?.who))
            .find(|relay| self.can_forward(*relay, ends))
    }

    fn can_forward(&self, relay: Incarnation, ends: [NodeNo; 2]) -> bool {
        let reaches = |end: NodeNo| {
            end != relay.node
                && self.config.reach.can_dial(end, relay.node)
                && !self.partitions.is_blocked(end, relay.node)
                && !self.partitions.is_blocked(relay.node, end)
        };
        self.is_running(relay) && ends.into_iter().all(reaches)
    }
}
