// SPDX-License-Identifier: Apache-2.0

//! The message ids under which claims and pieces are broadcast.

use barrel_members::{Claim, Status};

use super::Piece;
use crate::NodeId;
use crate::topic::{MessageId, Topic};

/// The message id of a claim's broadcast. It encodes the whole claim.
pub(crate) fn claim_id(claim: &Claim<NodeId>) -> MessageId {
    MessageId {
        topic: Topic::CLAIMS,
        origin: claim.member,
        incarnation: claim.incarnation,
        seq: u64::from(claim.refutation_seq) << 2 | status_number(claim.status),
        span: 0,
    }
}

/// The message id of a piece's broadcast. `None` if the piece covers no operations, or more than
/// `span` can hold.
pub(crate) fn piece_id(topic: Topic, piece: &Piece) -> Option<MessageId> {
    let delta = piece.delta();
    let span = u16::try_from(delta.to - delta.from)
        .ok()
        .filter(|span| *span > 0)?;
    Some(MessageId {
        topic,
        origin: delta.origin,
        incarnation: delta.inc,
        seq: delta.to,
        span,
    })
}

fn status_number(status: Status) -> u64 {
    match status {
        Status::Alive => 0,
        Status::Suspect => 1,
        Status::Unreachable => 2,
        Status::Left => 3,
    }
}

/// The inverse of [`claim_id`].
pub(crate) fn claim_of(id: &MessageId) -> Option<Claim<NodeId>> {
    let status = match id.seq & 3 {
        0 => Status::Alive,
        1 => Status::Suspect,
        2 => Status::Unreachable,
        _ => Status::Left,
    };
    let refutation_seq = u32::try_from(id.seq >> 2).ok()?;
    Some(Claim {
        member: id.origin,
        incarnation: id.incarnation,
        refutation_seq,
        status,
    })
}
