// SPDX-License-Identifier: Apache-2.0

//! Applies changes of the trust store to the members.

use barrel_members::RecordSummary;

use super::Node;
use crate::keys::KeyTrust;
use crate::{NodeId, Now};

impl Node {
    /// Reports a change of the trust store, for one name or for all. Members whose keys are now
    /// refused are removed from all views and caches. The driver must close their links.
    pub fn recheck_trust(&mut self, now: Now, name: Option<&str>) {
        let members = self.members.iter();
        let meant = members
            .filter(|(_, record_summary)| name.is_none_or(|name| *record_summary.name == *name));
        let is_refused = |id: &NodeId| self.member_trust(*id) == Some(KeyTrust::Refused);
        let refused: Vec<NodeId> = meant.map(|(id, _)| id).filter(is_refused).collect();
        for member in refused {
            self.remove_refused(now, member);
        }
        self.pump(now);
    }

    /// Checks the pin of the member that has the name in a record of `claimant`. The pin may have
    /// changed without a report, or before it, and a record that loses to a pin is not tried again.
    pub(super) fn recheck_holder(&mut self, now: Now, name: &str, claimant: NodeId) {
        let Some(holder) = self.members.by_name(name).filter(|id| *id != claimant) else {
            return;
        };
        let summary = self.members.record_summary(holder);
        let Some(summary) = summary.filter(|summary| summary.pinned) else {
            return;
        };
        match self.member_trust(holder) {
            Some(KeyTrust::Refused) => self.remove_refused(now, holder),
            Some(KeyTrust::Unknown) => {
                let unpinned = RecordSummary {
                    pinned: false,
                    ..RecordSummary::clone(summary)
                };
                // A known version changes only `pinned`.
                let _ = self.members.handle_record(now.mono, holder, unpinned);
            }
            Some(KeyTrust::Placed) | None => {}
        }
    }

    /// `None` for this node and for non-members.
    fn member_trust(&self, member: NodeId) -> Option<KeyTrust> {
        let (claims, _) = self.member(member)?;
        Some(self.keys.record_trust(&claims))
    }

    fn remove_refused(&mut self, now: Now, member: NodeId) {
        self.overlay.handle_forget(now.mono, member);
        // Emit `PeerDown` while the member's name is still known.
        self.pump(now);
        self.record_cache.remove(member);
        self.forget_member(now, member);
    }
}
