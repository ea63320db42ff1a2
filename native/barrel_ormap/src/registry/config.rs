// SPDX-License-Identifier: Apache-2.0

//! Limits, settings and errors of the registry.

use crate::audit::AuditKey;
use crate::delta::Malformed;
use crate::origin::MergeContext;

/// The budgets. The defaults are estimates for a cluster of Erlang nodes, with a wide margin.
///
/// Memory is bounded by `max_bytes`, plus a few kilobytes per origin for holes and removals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Origins, with or without entries. Should equal the maximum number of members.
    pub max_origins: usize,
    /// Live entries of one origin.
    pub max_origin_entries: usize,
    /// Bytes of one origin's entries: of key and value, and 100 for each entry.
    pub max_origin_bytes: usize,
    /// Live entries of all origins.
    pub max_entries: usize,
    /// Bytes of all entries, counted in the same way.
    pub max_bytes: usize,
    /// Ranges applied beyond the base of one origin. Beyond it, the holes must be fetched first.
    pub max_cloud: usize,
    /// Ranges of one origin's entries that were removed before they arrived.
    pub max_dead: usize,
    /// Removals remembered per origin. A replica that is further behind gets a live set, at one
    /// or two bytes per entry.
    pub max_log: usize,
    /// Origins remembered as departed or given up, so that stale copies cannot bring them back.
    pub max_departed: usize,
    /// Origins whose copy is damaged and waits for repair. A later sync finds further ones again.
    pub max_repairs: usize,
    /// Changes queued for the reader. Beyond it, the reader gets a reset and all entries again.
    pub max_changes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_origins: 16_384,
            max_origin_entries: 65_536,
            max_origin_bytes: 32 << 20,
            max_entries: 1 << 20,
            max_bytes: 512 << 20,
            max_cloud: 1024,
            max_dead: 4096,
            max_log: 1024,
            max_departed: 4096,
            max_repairs: 1024,
            max_changes: 65_536,
        }
    }
}

/// An amount of entries and of their bytes, counted as [`Limits`] does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// Live entries.
    pub entries: usize,
    /// Their bytes.
    pub bytes: usize,
}

impl Size {
    /// What is left of `self` after `used`; never less than nothing.
    #[must_use]
    pub fn without(self, used: Self) -> Self {
        Self {
            entries: self.entries.saturating_sub(used.entries),
            bytes: self.bytes.saturating_sub(used.bytes),
        }
    }

    /// Whether `other` is larger in neither respect.
    #[must_use]
    pub fn holds(self, other: Self) -> bool {
        other.entries <= self.entries && other.bytes <= self.bytes
    }
}

/// The settings of a registry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Config {
    /// The budgets.
    pub limits: Limits,
    /// The key of the audit hash, the same in the whole cluster.
    pub audit: AuditKey,
}

impl Config {
    pub(super) fn merge_context(
        &self,
        room: (usize, usize),
        from_origin: bool,
    ) -> MergeContext<'_> {
        MergeContext {
            limits: &self.limits,
            audit: &self.audit,
            room,
            from_origin,
        }
    }
}

/// A budget that is used up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Budget {
    /// [`Limits::max_origins`].
    Origins,
    /// [`Limits::max_origin_entries`].
    OriginEntries,
    /// [`Limits::max_origin_bytes`].
    OriginBytes,
    /// [`Limits::max_entries`].
    Entries,
    /// [`Limits::max_bytes`].
    Bytes,
}

/// Why a delta or a write was refused. Nothing has changed, unless the variant says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegistryError {
    /// The delta is invalid. The sender is at fault.
    #[error("malformed delta: {0:?}")]
    Malformed(Malformed),
    /// The delta is of an earlier or departed incarnation of its origin. This is normal, and the
    /// sender is not at fault.
    #[error("delta of an earlier incarnation")]
    Old,
    /// A peer has operations of this node's log that are unknown here, so the incarnation was used
    /// twice. Call [`Registry::restart`](crate::Registry::restart) with a higher one.
    #[error("incarnation {0} of this node is used twice")]
    Clash(u64),
    /// Too many earlier operations are missing. Fetch them first.
    #[error("too many earlier operations are missing")]
    TooManyHoles,
    /// A budget is used up. If it is a per-origin budget, the origin is at fault. The delta's
    /// removals are applied, and the rest is not.
    #[error("budget used up: {0:?}")]
    Full(Budget),
    /// The key or the value is too long.
    #[error("key or value too long")]
    TooLong,
}

impl From<Malformed> for RegistryError {
    fn from(what: Malformed) -> Self {
        Self::Malformed(what)
    }
}
