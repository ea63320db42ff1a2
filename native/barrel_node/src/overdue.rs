// SPDX-License-Identifier: Apache-2.0

//! Decides whether a broadcast that the tree has given up is lost.
//!
//! The tree waits about a round trip for the answer to a GRAFT. That answer may be queued behind
//! megabytes of payload, and another neighbour may still announce the message. So a broadcast is only
//! *overdue* at first. It is lost if it has not arrived after the time for which neighbours keep it.
//!
//! Answers arrive in the order of their requests. So each late arrival restarts the wait of the
//! broadcasts that became overdue after it, and a slow link causes no report while it makes progress.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::topic::MessageId;

/// Four times the messages that a neighbour keeps by default. Beyond that, the oldest counts as lost.
pub(crate) const MAX_OVERDUE: usize = 16_384;

/// The overdue broadcasts, and the number of lost ones.
#[derive(Clone, Debug)]
pub(crate) struct Overdue {
    wait: Duration,
    /// Ids and deadlines, by position. An entry expires only when it is the first.
    queue: BTreeMap<u64, (MessageId, Duration)>,
    positions: BTreeMap<MessageId, u64>,
    next_position: u64,
    lost: u64,
}

impl Overdue {
    pub(crate) fn new(wait: Duration) -> Self {
        Self {
            wait,
            queue: BTreeMap::new(),
            positions: BTreeMap::new(),
            next_position: 0,
            lost: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(crate) fn lost(&self) -> u64 {
        self.lost
    }

    /// Begins to wait for a broadcast. Call [`Self::expire`] afterwards, which enforces the limit.
    pub(crate) fn insert(&mut self, now: Duration, id: MessageId) {
        if !self.positions.contains_key(&id) {
            self.positions.insert(id, self.next_position);
            self.queue.insert(self.next_position, (id, now + self.wait));
            self.next_position += 1;
        }
    }

    pub(crate) fn handle_arrival(&mut self, now: Duration, id: &MessageId) {
        if let Some(position) = self.positions.remove(id) {
            self.queue.remove(&position);
            if let Some((_, (_, deadline))) = self.queue.range_mut(position..).next() {
                *deadline = now + self.wait;
            }
        }
    }

    /// Handles a pause of this process, after which the broadcasts may wait in the socket.
    pub(crate) fn handle_pause(&mut self, pause: Duration) {
        for (_, deadline) in self.queue.values_mut() {
            *deadline += pause;
        }
    }

    /// Counts the broadcasts whose wait is over as lost. Returns whether there was one.
    pub(crate) fn expire(&mut self, now: Duration) -> bool {
        let before = self.lost;
        while (self.len() > MAX_OVERDUE || self.poll_timeout().is_some_and(|at| at <= now))
            && let Some((_, (id, _))) = self.queue.pop_first()
        {
            self.positions.remove(&id);
            self.lost += 1;
        }
        self.lost > before
    }

    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        let (_, (_, deadline)) = self.queue.first_key_value()?;
        Some(*deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;
    use crate::topic::Topic;

    #[test]
    fn the_oldest_broadcast_beyond_the_limit_is_lost() {
        let mut overdue = Overdue::new(Duration::from_secs(30));
        for seq in 0..=MAX_OVERDUE as u64 {
            let id = MessageId {
                topic: Topic::BROADCAST,
                origin: NodeId([7; 16]),
                incarnation: 1,
                seq,
                span: 1,
            };
            overdue.insert(Duration::ZERO, id);
            assert_eq!(overdue.expire(Duration::ZERO), seq == MAX_OVERDUE as u64);
        }
        assert_eq!((overdue.len(), overdue.lost()), (MAX_OVERDUE, 1));
    }
}
