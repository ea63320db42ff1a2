// SPDX-License-Identifier: Apache-2.0

//! The mode of a node, which keeps development out of production.
//!
//! A node in development ignores quorums, so it would repeat the work of a cluster in production. The
//! two refuse each other's greeting. They can still meet through a node without a mode.
//! The node in production then hides the other one like an [older](crate::older) member, and the node in
//! development leaves.

use bytes::Bytes;

/// The beginning of the text in the address list of a record that consists of words.
pub(crate) const REACH: &[u8] = b"reach ";

/// What a node announces in its record, if it has a mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// It keeps the quorums of its cluster.
    Production,
    /// It waits for no other node.
    Development,
}

impl Mode {
    /// The word for the mode in the text that `barrel_gossip`'s `announcement.rs` defines.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Production => "mode:production",
            Self::Development => "mode:development",
        }
    }

    /// Finds the mode in the address list of a record.
    #[must_use]
    pub fn of(addresses: &[Bytes]) -> Option<Self> {
        let modes = [Self::Production, Self::Development];
        let is_announced =
            |mode: &Self| reach_words(addresses).any(|word| word == mode.word().as_bytes());
        modes.into_iter().find(is_announced)
    }
}

/// Returns the mode of the other node, if the two cannot be members of one cluster.
pub(crate) fn find_conflict(ours: &[Bytes], theirs: &[Bytes]) -> Option<Mode> {
    let ours = Mode::of(ours)?;
    Mode::of(theirs).filter(|theirs| *theirs != ours)
}

/// The words of the marker `reach` in the address list of a record.
pub(crate) fn reach_words(addresses: &[Bytes]) -> impl Iterator<Item = &[u8]> {
    let markers = addresses.iter().filter_map(|text| text.strip_prefix(REACH));
    markers.flat_map(|words| words.split(|byte| *byte == b' '))
}
