// SPDX-License-Identifier: Apache-2.0

//! Finds the VMs that have ended, for the maps that serve as presence.
//!
//! Each such replica announces the first incarnation of its VM, under [`Topic::presence`].
//!
//! ```text
//!             its incarnation ends              the delay ends
//! announced ------------------------> hidden --------------------> freed
//!     ^                                  |
//!     +----------------------------------+
//!       the next incarnation announces the same VM
//! ```
//!
//! Options are per node, so values are freed only if their writer and all known replicas have
//! announced that they do not keep them.

use std::ops::RangeInclusive;
use std::time::Duration;

use barrel_members::Members;
use barrel_ormap::Clock;

use super::Stores;
use crate::registry_keys::replica_key;
use crate::topic::Topic;
use crate::{NodeId, Now};

/// The time for a new incarnation to announce its VM. Each further replica waits that much longer, so
/// normally only one writes the removals.
const FREE_DELAY: Duration = Duration::from_secs(5);

/// A VM that may have ended. There is at most one for each map and incarnation that has just ended.
#[derive(Clone, Debug)]
pub(crate) struct EndedVm {
    map: Topic,
    writer: NodeId,
    incarnations: RangeInclusive<u64>,
    pub(super) free_at: Duration,
}

fn decode_incarnation(announced: &[u8]) -> Option<u64> {
    announced.first_chunk().copied().map(u64::from_be_bytes)
}

impl Stores {
    /// Shows the values of the VM that a reachable member announces, and hides those of earlier ones.
    pub(crate) fn follow_presence(&mut self, member: NodeId) {
        for (map, store) in &mut self.maps {
            if store.config().is_presence()
                && let Some(announced) = self.replicas.announced(map.presence(), member)
                && let Some(first) = decode_incarnation(announced)
            {
                store.show_from(member, first);
                self.ended_vms.retain(|vm| {
                    (vm.map, vm.writer, *vm.incarnations.start()) != (*map, member, first)
                });
            }
        }
    }

    /// Hides the values of a member whose incarnations up to `ended` are over. The registry must still
    /// have its announcements.
    pub(super) fn end_presence(&mut self, now: Now, member: NodeId, ended: u64) {
        let Some((last, _)) = self
            .registry
            .context(member)
            .filter(|(inc, _)| *inc <= ended)
        else {
            return;
        };
        let maps = self
            .maps
            .iter()
            .filter(|(_, store)| store.config().is_presence());
        let maps: Vec<Topic> = maps.map(|(map, _)| *map).collect();
        for map in maps {
            let announced = self.find_announcement(map.presence(), member);
            if let Some(first) = announced.and_then(decode_incarnation)
                && let Some(store) = self.maps.get_mut(&map)
                && store.me().origin != member
            {
                store.show_from(member, last.saturating_add(1));
                let others = self.replicas.of(map).filter(|other| *other != member);
                let before_me = others.filter(|other| *other < store.me().origin).count();
                self.ended_vms.push(EndedVm {
                    map,
                    writer: member,
                    incarnations: first..=last,
                    free_at: now.mono + FREE_DELAY * (before_me as u32 + 1),
                });
            }
        }
    }

    /// Frees the values of one VM whose delay has ended, or a part of them.
    pub(crate) fn free_presence(&mut self, now: Now, clock: &Clock, members: &Members<NodeId>) {
        let Some(due) = self.ended_vms.iter().position(|vm| vm.free_at <= now.mono) else {
            return;
        };
        let vm = self.ended_vms.swap_remove(due);
        let is_kept = members.has_left()
            || members
                .iter()
                .any(|(member, _)| self.keeps_values(vm.map, member));
        let Some(store) = self.maps.get_mut(&vm.map) else {
            return;
        };
        if !is_kept && !store.free(now, clock, vm.writer, &vm.incarnations) {
            self.ended_vms.push(vm);
        } else if members.record_summary(vm.writer).is_none() {
            store.forget_writer(vm.writer);
        }
    }

    /// Whether a member replicates the map, but not as presence.
    fn keeps_values(&self, map: Topic, member: NodeId) -> bool {
        self.find_announcement(map, member).is_some()
            && self.find_announcement(map.presence(), member).is_none()
    }

    /// Also finds that of an unreachable member. Scans the entries of the member.
    fn find_announcement(&self, map: Topic, member: NodeId) -> Option<&[u8]> {
        let key = replica_key(map);
        let mut pairs = self.registry.entries(member).map(|(pair, _)| pair);
        pairs
            .find(|pair| pair.key() == key)
            .map(|pair| pair.value())
    }
}
