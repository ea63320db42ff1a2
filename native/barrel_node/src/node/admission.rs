// SPDX-License-Identifier: Apache-2.0

//! Limits on the records that the directory admits.
//!
//! Keys are free, so an admitted peer can sign records for any number of fake nodes. The operator
//! has not placed their keys, but in most clusters that is true of the real nodes too. Three
//! limits bound such an attack:
//!
//! - the number of members with unplaced keys, among which unreachable ones are evicted first
//!   (see [`barrel_members`]);
//! - the rate at which one peer may introduce unknown nodes;
//! - the number of records of nodes that are not members because their name is taken.

use std::time::Duration;

use barrel_base::Rate;
use barrel_ormap::Delta;
use bytes::Bytes;

use super::Node;
use crate::event::Refusal;
use crate::keys::KeyTrust;
use crate::room::MAX_NON_MEMBERS;
use crate::{NodeId, Now, wire};

/// Per window, and in one burst, a peer may introduce half of `max_unpinned` nodes, so that no
/// single peer fills all slots. A new node learns most members from its contact and the rest from
/// its other neighbours, or in later syncs. The length is an estimate.
const INTRODUCTION_WINDOW: Duration = Duration::from_secs(60 * 60);

impl Node {
    /// Whether the limits admit the record in `delta`, which has been verified.
    pub(super) fn admits_record(&mut self, now: Now, from: NodeId, delta: &Delta) -> bool {
        if self.stores.knows(delta.origin) {
            return true;
        }
        let Some(add) = delta.adds.last() else {
            return false;
        };
        let bytes = Bytes::copy_from_slice(add.pair.value());
        let Some((claims, _)) = wire::decode_record(&bytes) else {
            return false;
        };
        let placed = self.keys.record_trust(&claims) == KeyTrust::Placed;
        if !self.members.has_room(placed) {
            self.report_refusal(now, Refusal::Member);
            return false;
        }
        if placed {
            return true;
        }
        let non_members = self.stores.non_member_records(self.members.len());
        if non_members >= MAX_NON_MEMBERS && self.members.by_name(&claims.name).is_some() {
            self.report_refusal(now, Refusal::Contender);
            return false;
        }
        from == delta.origin || self.may_introduce(now, from)
    }

    /// Whether a peer may introduce one more unknown node. Its own record does not count.
    fn may_introduce(&mut self, now: Now, from: NodeId) -> bool {
        let share = u32::try_from(self.config.members.max_unpinned / 2).unwrap_or(u32::MAX);
        let each = INTRODUCTION_WINDOW / share.max(1);
        let up = self.links.up_mut(from);
        up.is_none_or(|up| {
            up.introduced
                .try_take(now.mono, Rate::with_lead(each, INTRODUCTION_WINDOW))
        })
    }
}
