// SPDX-License-Identifier: Apache-2.0

//! The summary of a signed record that the driver passes in.

use std::sync::Arc;
use std::time::Duration;

/// The maximum length of a name in bytes, as in the Erlang distribution.
pub const MAX_NAME: usize = 255;

/// The fields of a member's signed record that this crate needs. The driver has verified it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordSummary {
    /// The node name.
    pub name: Arc<str>,
    /// Rises when the member starts, or leaves and rejoins.
    pub incarnation: u64,
    /// The version of the record within the incarnation.
    pub seq: u64,
    /// Time to live, counted from when a node first sees this `seq`.
    pub ttl: Duration,
    /// Whether the operator has pinned this key for this name. Local information that is not
    /// part of the signed record.
    pub pinned: bool,
}

impl RecordSummary {
    /// Orders the records of one key.
    pub(crate) fn version(&self) -> (u64, u64) {
        (self.incarnation, self.seq)
    }
}
