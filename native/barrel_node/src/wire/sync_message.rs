// SPDX-License-Identifier: Apache-2.0

//! The messages of a sync, and their limits. `wire/sync.rs` encodes them.

use barrel_members::Claim;
use barrel_ormap::map::{Page, Question};
use barrel_ormap::{Summary, Want};

use super::Piece;
use crate::NodeId;
use crate::topic::Topic;

/// Summaries in one message: 48 to 64 bytes each, so that a message is at most 64 KiB.
pub(crate) const MAX_SUMMARIES: usize = 1000;

/// Wants in one message. Each is small, but may carry a thousand ranges; see
/// [`MAX_WANT_RANGES`].
pub(crate) const MAX_WANTS: usize = 1000;

/// Claims in one message: about 30 bytes each.
pub(crate) const MAX_CLAIMS: usize = 1000;

/// Ranges of all wants of one message together: 20 bytes each, 40 KiB.
pub(crate) const MAX_WANT_RANGES: usize = 2000;

/// The messages of a sync.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum SyncMessage {
    Root {
        topic: Topic,
        root: u128,
    },
    Equal {
        topic: Topic,
    },
    Buckets {
        topic: Topic,
        buckets: Box<[u64; 256]>,
    },
    Summaries {
        topic: Topic,
        answer: bool,
        last: bool,
        buckets: Vec<u8>,
        summaries: Vec<Summary>,
    },
    Questions {
        topic: Topic,
        request: u64,
        questions: Vec<Question>,
    },
    Page {
        topic: Topic,
        request: u64,
        page: Page,
    },
    Wants {
        topic: Topic,
        wants: Vec<Want>,
    },
    Chunk {
        topic: Topic,
        piece: Piece,
    },
    Done {
        topic: Topic,
    },
    /// For [`Topic::CLAIMS`]: all claims that differ from the default, alive.
    Claims {
        answer: bool,
        claims: Vec<Claim<NodeId>>,
    },
}

impl SyncMessage {
    pub(crate) fn topic(&self) -> Topic {
        match self {
            Self::Root { topic, .. }
            | Self::Equal { topic }
            | Self::Buckets { topic, .. }
            | Self::Summaries { topic, .. }
            | Self::Questions { topic, .. }
            | Self::Page { topic, .. }
            | Self::Wants { topic, .. }
            | Self::Chunk { topic, .. }
            | Self::Done { topic } => *topic,
            Self::Claims { .. } => Topic::CLAIMS,
        }
    }

    /// Whether the initiator of the sync sends this message.
    pub(crate) fn is_from_initiator(&self) -> bool {
        match self {
            Self::Root { .. } | Self::Questions { .. } | Self::Wants { .. } => true,
            Self::Summaries { answer, .. } | Self::Claims { answer, .. } => !answer,
            Self::Equal { .. }
            | Self::Buckets { .. }
            | Self::Page { .. }
            | Self::Chunk { .. }
            | Self::Done { .. } => false,
        }
    }
}
