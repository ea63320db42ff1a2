// SPDX-License-Identifier: Apache-2.0

//! Decides whether the registry has room for a write of this node.
//!
//! *Names* are services and memberships of groups. They may fill the registry up to
//! [`Config::max_names`](crate::Config). The library's other entries may use the rest of its limits.
//!
//! The names of unreachable members take no room. They are kept while they fit beside the visible
//! ones, and are otherwise fetched again when their member returns.
//!
//! A node of version 1 of the wire format has smaller limits, which all writes keep while such a
//! node is a member. If it joins a registry that is already larger, no name is removed, and
//! `sync/oversized.rs` applies.

use std::collections::BTreeSet;

use barrel_members::Members;
use barrel_ormap::{Registry, Size};

use crate::NodeId;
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

/// The limits of version 1 for one log, and for all logs.
const fn version_1_limits(config: &Config) -> (Size, Size) {
    let entries = config.version_1_entries;
    (size(entries), size(entries.saturating_mul(16)))
}

/// Sets the limits of the registry.
pub(crate) fn set_limits(config: &mut Config) {
    let all = size(stored_names(config.max_names).saturating_add(LIBRARY_ENTRIES));
    let (log, total) = match config.dialect.versions.1 {
        1 => version_1_limits(config),
        _ => (all, all),
    };
    config.registry.limits.max_origins = max_records(config);
    let limits = &mut config.registry.limits;
    (limits.max_entries, limits.max_origin_entries) = (total.entries, log.entries);
    (limits.max_bytes, limits.max_origin_bytes) = (total.bytes, log.bytes);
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
    pub(crate) me: NodeId,
    pub(crate) config: &'a Config,
    pub(crate) registry: &'a Registry,
    pub(crate) members: &'a Members<NodeId>,
    /// The members, and some former ones, that know only version 1 of the wire format.
    pub(crate) version_1: &'a BTreeSet<NodeId>,
}

impl Room<'_> {
    /// Whether names of this size can be added.
    pub(crate) fn has_room_for_names(&self, growth: Size) -> bool {
        let (registry, max) = (self.registry, self.config.max_names);
        let fits = |limit, used| size(limit).without(used).holds(growth);
        let is_allowed = fits(max, registry.size()) || fits(max, registry.shown_size());
        is_allowed && self.fits_version_1(growth)
    }

    /// Whether a write is allowed. The registry checks its own limits as well.
    pub(crate) fn has_room_for(&self, key: &[u8], value: &[u8]) -> bool {
        let growth = self.registry.growth(key, value);
        if self.exceeds_version_1(self.me) && (growth.entries == 0 || !is_name(key)) {
            // A refusal would not help a node of version 1.
            return !is_name(key) || self.has_room_to_change(growth);
        }
        match is_name(key) {
            true => self.has_room_for_names(growth),
            false => self.fits_version_1(growth),
        }
    }

    fn has_room_to_change(&self, growth: Size) -> bool {
        let stored = size(stored_names(self.config.max_names));
        stored.without(self.registry.size()).holds(growth)
    }

    fn fits_version_1(&self, growth: Size) -> bool {
        let registry = self.registry;
        let (log, total) = version_1_limits(self.config);
        !self.has_version_1_member()
            || log.without(registry.size_of(self.me)).holds(growth)
                && total.without(registry.size()).holds(growth)
    }

    /// Whether a member, reachable or not, knows only version 1.
    pub(crate) fn has_version_1_member(&self) -> bool {
        let mut known = self.version_1.iter();
        known.any(|member| self.members.record_summary(*member).is_some())
    }

    /// Whether a member of version 1 exists that cannot hold the log of `origin`.
    pub(crate) fn exceeds_version_1(&self, origin: NodeId) -> bool {
        self.has_version_1_member() && self.is_oversized(origin)
    }

    /// Whether a node of version 1 cannot hold the log of `origin`. The logs of such nodes always
    /// fit, because their writes keep the limits.
    pub(crate) fn is_oversized(&self, origin: NodeId) -> bool {
        let registry = self.registry;
        let (log, total) = version_1_limits(self.config);
        let fits = log.holds(registry.size_of(origin)) && total.holds(registry.size());
        !fits && !self.version_1.contains(&origin)
    }
}
