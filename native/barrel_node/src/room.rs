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

use barrel_ormap::Size;

use crate::admission::max_records;
use crate::config::Config;
use crate::entries::is_name;
use crate::event::Event;
use crate::node::Node;
use crate::topic::Topic;
use crate::{NodeId, Now};

/// The default of [`Config::max_names`](crate::Config).
pub(crate) const DEFAULT_NAMES: usize = 1 << 20;

/// The average size of a name that the limits allow.
const NAME_BYTES: usize = 512;

/// Entries that no name can take.
const LIBRARY_ENTRIES: usize = 65_536;

/// The default of [`Config::version_1_entries`].
pub(crate) const V1_ENTRIES: usize = 65_536;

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

impl Node {
    /// Whether names of this size can be added.
    pub(crate) fn has_room_for_names(&self, growth: Size) -> bool {
        let (registry, max) = (&self.stores.registry, self.config.max_names);
        let fits = |limit, used| size(limit).without(used).holds(growth);
        let is_allowed = fits(max, registry.size()) || fits(max, registry.shown_size());
        is_allowed && self.fits_version_1(growth)
    }

    /// Gives up hidden logs that could take the room of visible names.
    pub(crate) fn limit_hidden_names(&mut self) {
        let (registry, max) = (&mut self.stores.registry, self.config.max_names);
        if !size(max).holds(registry.size()) {
            // After a partition, more than `max` names may be visible.
            let excess = registry.shown_size().without(size(max));
            registry.shrink_hidden(size(max).without(excess));
        }
    }

    pub(crate) fn hide_member(&mut self, member: NodeId) {
        self.stores.hide(member);
        self.limit_hidden_names();
    }

    pub(crate) fn show_member(&mut self, now: Now, member: NodeId) {
        if self.stores.registry.is_given_up(member) {
            self.start_sync(now, member, Topic::REGISTRY);
        }
        self.stores.show(member);
    }

    /// Whether a write is allowed. The registry checks its own limits as well.
    pub(crate) fn has_room_for(&self, key: &[u8], value: &[u8]) -> bool {
        let growth = self.stores.registry.growth(key, value);
        if self.exceeds_version_1(self.id()) && (growth.entries == 0 || !is_name(key)) {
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
        stored.without(self.stores.registry.size()).holds(growth)
    }

    fn fits_version_1(&self, growth: Size) -> bool {
        let registry = &self.stores.registry;
        let (log, total) = version_1_limits(&self.config);
        !self.has_version_1_member()
            || log.without(registry.size_of(self.id())).holds(growth)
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
        let registry = &self.stores.registry;
        let (log, total) = version_1_limits(&self.config);
        let fits = log.holds(registry.size_of(origin)) && total.holds(registry.size());
        !fits && !self.version_1.contains(&origin)
    }

    /// Records the newest version in the record of a member.
    pub(crate) fn note_version(&mut self, member: NodeId, newest: u16, is_new: bool) {
        if newest > 1 || member == self.id() {
            self.version_1.remove(&member);
            return;
        }
        if self.version_1.insert(member) {
            let members = &self.members;
            self.version_1
                .retain(|known| members.record_summary(*known).is_some());
        }
        if is_new && self.exceeds_version_1(self.id()) {
            self.emit(Event::RegistryTooLarge(member));
        }
    }
}
