// SPDX-License-Identifier: Apache-2.0

//! Asks the neighbours about a step of the wall clock, and answers their questions.

use super::Node;
use crate::queue::Class;
use crate::wire::{CLOCKS_SINCE, Clocks, Frame};
use crate::{NodeId, Now};

impl Node {
    /// Reports the result of [`NodeTime::handle_reading`](crate::NodeTime::handle_reading). Returns
    /// whether the neighbours have confirmed that step. Call it after frames have arrived, and once
    /// a second.
    #[must_use]
    pub fn handle_clock_step(&mut self, now: Now, step_ms: i64) -> bool {
        self.step_vote.set_step(step_ms);
        if step_ms == 0 {
            return false;
        }
        let can_answer = |peer| {
            let version = self.links.up(peer).and_then(|up| up.version);
            version.is_none_or(|version| version >= CLOCKS_SINCE)
        };
        let neighbours = self.overlay.active().map(|peer| (peer, can_answer(peer)));
        let neighbours: Vec<(NodeId, bool)> = neighbours.collect();
        for peer in self.step_vote.set_neighbours(now, &neighbours) {
            self.send_clocks(now, peer, false);
        }
        self.pump(now);
        self.step_vote.is_confirmed()
    }

    /// A question counts like an answer, so the first node to step need not wait for its next round.
    pub(super) fn on_clocks(&mut self, now: Now, peer: NodeId, answer: bool, clocks: Clocks) {
        let rtt = self.links.up(peer).and_then(|up| up.rtt);
        let delay = rtt.unwrap_or_default() / 2;
        self.step_vote.handle_clocks(now, peer, clocks, delay);
        if !answer {
            self.send_clocks(now, peer, true);
        }
    }

    fn send_clocks(&mut self, now: Now, peer: NodeId, answer: bool) {
        let clocks = self.step_vote.own_clocks(now);
        self.send(now, peer, Class::Control, &Frame::Clocks { answer, clocks });
    }
}
