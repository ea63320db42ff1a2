// SPDX-License-Identifier: Apache-2.0

//! The frame with the replicas of a map that are away.
//!
//! ```text
//! 131 absences   topic u64, count varint, and for each: id, since varint, until varint, missed u8
//! ```

use barrel_ormap::map::{Absence, MAX_ABSENCES};

use super::Frame;
use super::reader::{Read, Reader};
use super::writer::Writer;
use crate::NodeId;
use crate::topic::Topic;

pub(super) const KIND: u8 = 131;

pub(super) fn write(out: &mut Writer, map: Topic, absences: &[(NodeId, Absence)]) {
    debug_assert!(absences.len() <= MAX_ABSENCES);
    out.u8(KIND).u64(map.0);
    out.list(absences, |out, (member, absence)| {
        out.raw(&member.0).varint(absence.since_ms);
        out.varint(absence.until_ms).bool(absence.has_missed);
    });
}

pub(super) fn read(from: &mut Reader) -> Read<Frame> {
    let map = Topic(from.u64()?);
    Ok(Frame::Absences(map, from.list(MAX_ABSENCES, read_one)?))
}

fn read_one(from: &mut Reader) -> Read<(NodeId, Absence)> {
    let member = super::id(from)?;
    let absence = Absence {
        since_ms: from.varint()?,
        until_ms: from.varint()?,
        has_missed: from.bool()?,
    };
    Ok((member, absence))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::samples::assert_frame_round_trips;
    use super::*;

    proptest! {
        #[test]
        fn the_frame_round_trips(map: u64, id: [u8; 16], since_ms: u64, until_ms: u64, has_missed: bool) {
            let absence = Absence { since_ms, until_ms, has_missed };
            assert_frame_round_trips(&Frame::Absences(Topic(map), vec![(NodeId(id), absence)]));
        }
    }
}
