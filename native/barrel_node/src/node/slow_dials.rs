// SPDX-License-Identifier: Apache-2.0

//! Adapts the protocols to dials that are slow, because a node lacks processor time or a line is full.
//!
//! A request to a peer that answers does not time out. And routine work, which could dial at any
//! time, pauses after a slow dial, so that it takes only a small share of what is scarce.
//!
//! A peer that dies during its handshake looks slow until the dial fails. That dial then no longer counts.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Node;
use crate::Now;
use crate::event::Contact;

/// A dial is slow if it goes on for this long after its first answer. What remains then takes two
/// round trips.
const SLOW_DIAL: Duration = Duration::from_millis(500);

/// Routine work pauses for this multiple of the time of a slow dial.
const PAUSE_FACTOR: u32 = 40;

/// Bounds the wait of a node for its further neighbours, and for its next probe.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// The end of the pause that the latest slow dial of each contact has caused. Entries go after that time.
#[derive(Clone, Debug, Default)]
pub(super) struct SlowDials(BTreeMap<Contact, Duration>);

impl SlowDials {
    fn insert(&mut self, now: Duration, contact: &Contact, until: Duration) {
        self.0.retain(|_, end| *end > now);
        let end = self.0.entry(contact.clone()).or_default();
        *end = until.max(*end);
    }

    fn latest_end(&self) -> Duration {
        self.0.values().copied().max().unwrap_or_default()
    }
}

impl Node {
    /// Reports that the peer of a pending [`Output::Dial`](crate::Output::Dial) has been answering for
    /// this long. Call it repeatedly for a dial that takes longer than usual.
    pub fn handle_dial_progress(&mut self, now: Now, contact: &Contact, answered_for: Duration) {
        if let Contact::Peer(peer) = *contact
            && self.links.mark_answered(peer)
        {
            self.members.handle_dial_progress(peer);
        }
        if answered_for >= SLOW_DIAL {
            let until = now.mono + MAX_PAUSE.min(answered_for * PAUSE_FACTOR);
            self.overlay.pause_routine(until);
            self.slow_dials.insert(now.mono, contact, until);
            self.members.handle_slow_dials(self.slow_dials.latest_end());
        }
    }

    /// Handles a failed dial, which may have looked slow.
    pub(super) fn forget_slow_dial(&mut self, contact: &Contact) {
        if self.slow_dials.0.remove(contact).is_some() {
            self.members.handle_slow_dials(self.slow_dials.latest_end());
        }
    }
}
