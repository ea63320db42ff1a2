// SPDX-License-Identifier: Apache-2.0

//! Decides whether the registry has room for a write of this node.
//!
//! *Names* are services and memberships of groups. They may fill the registry up to
//! [`Config::max_names`](crate::Config). The library's other entries may use the rest of its limits.
//!
//! The names of unreachable members take no room. They are kept while they fit beside the visible
//! ones, and are otherwise fetched again when their member returns.

use barrel_ormap::{Registry, Size};

use crate::config::Config;
use crate::registry_keys::is_name;

/// The average size of a name that the limits allow.
const NAME_BYTES: usize = 512;

/// Entries that no name can take.
const LIBRARY_ENTRIES: usize = 65_536;

/// The most records of non-members; more than a cluster has honest name conflicts.
pub(crate) const MAX_NON_MEMBERS: usize = 1024;

/// The capacity of the directory. Non-members with placed keys have a quota of their own, so that
/// the others cannot crowd them out.
pub(crate) fn max_records(config: &Config) -> usize {
    config.members.max_members.max(1) + 2 * MAX_NON_MEMBERS
}

const fn size(entries: usize) -> Size {
    Size {
        entries,
        bytes: entries.saturating_mul(NAME_BYTES),
    }
}

/// The names of unreachable members stay in the registry, but must not keep their successors from
/// registering them. So the registry holds twice the names that may be visible.
const fn stored_names(max_names: usize) -> usize {
    max_names.saturating_mul(2)
}

/// Sets the limits of the registry.
pub(crate) fn set_limits(config: &mut Config) {
    let all = size(stored_names(config.max_names).saturating_add(LIBRARY_ENTRIES));
    config.registry.limits.max_origins = max_records(config);
    let limits = &mut config.registry.limits;
    (limits.max_entries, limits.max_origin_entries) = (all.entries, all.entries);
    (limits.max_bytes, limits.max_origin_bytes) = (all.bytes, all.bytes);
}

/// Gives up hidden logs that could take the room of visible names.
pub(crate) fn limit_hidden_names(registry: &mut Registry, max: usize) {
    if !size(max).holds(registry.size()) {
        // After a partition, more than `max` names may be visible.
        let excess = registry.shown_size().without(size(max));
        registry.shrink_hidden(size(max).without(excess));
    }
}

/// A view of all that decides about room in the registry.
pub(crate) struct Room<'a> {
    pub(crate) config: &'a Config,
    pub(crate) registry: &'a Registry,
}

impl Room<'_> {
    /// Whether names of this size can be added.
    pub(crate) fn has_room_for_names(&self, growth: Size) -> bool {
        let (registry, max) = (self.registry, self.config.max_names);
        let fits = |limit, used| size(limit).without(used).holds(growth);
        fits(max, registry.size()) || fits(max, registry.shown_size())
    }

    /// Whether a write is allowed. The registry checks its own limits as well.
    pub(crate) fn has_room_for(&self, key: &[u8], value: &[u8]) -> bool {
        !is_name(key) || self.has_room_for_names(self.registry.growth(key, value))
    }
}
