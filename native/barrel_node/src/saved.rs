// SPDX-License-Identifier: Apache-2.0

//! The state that a node saves across restarts.

use barrel_hyparview::Saved as SavedPeers;

use crate::NodeId;
use crate::record::Record;

/// The state from the previous incarnation, apart from the map entries.
#[derive(Clone, Debug, Default)]
pub struct Saved {
    /// The previous incarnation. The next one must be higher.
    pub incarnation: u64,
    /// The lowest wall time that the clock may use.
    pub clock_floor_ms: u64,
    /// Peers lost to failure, and seeds.
    pub peers: SavedPeers<NodeId>,
    /// The records of these peers, so that they can be dialled.
    pub records: Vec<Record>,
}
