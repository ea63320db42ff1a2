// SPDX-License-Identifier: Apache-2.0

//! The frames that confirm copies of writes.
//!
//! ```text
//! 80 requests        topic u64, count varint, and for each: id varint, hlc u64, writer id,
//!                    length varint + key
//! 81 confirmations   count varint, and for each: id varint
//! ```

use std::ops::RangeInclusive;

use barrel_ormap::Hlc;
use barrel_ormap::delta::MAX_PAIR;

use super::reader::{Read, Reader};
use super::writer::Writer;
use crate::NodeId;
use crate::topic::Topic;

const REQUESTS: u8 = 80;
const CONFIRMATIONS: u8 = 81;

pub(super) const KINDS: RangeInclusive<u8> = REQUESTS..=CONFIRMATIONS;

/// The most writes that wait for copies on one node. A replica holds as many requests for each link
/// and map, at about 100 bytes and the key.
pub(crate) const MAX_WAITS: usize = 16_384;

/// Asks whether the entry of a key has at least this stamp.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CopyRequest {
    pub(crate) id: u64,
    pub(crate) key: Box<[u8]>,
    pub(crate) stamp: (Hlc, NodeId),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CopiesMessage {
    Requests(Topic, Vec<CopyRequest>),
    Confirmations(Vec<u64>),
}

pub(super) fn write(out: &mut Writer, msg: &CopiesMessage) {
    match msg {
        CopiesMessage::Requests(map, requests) => {
            out.u8(REQUESTS).u64(map.0).list(requests, write_request);
        }
        CopiesMessage::Confirmations(ids) => {
            out.u8(CONFIRMATIONS).list(ids, |out, id| {
                out.varint(*id);
            });
        }
    }
}

fn write_request(out: &mut Writer, request: &CopyRequest) {
    let (hlc, writer) = request.stamp;
    out.varint(request.id).u64(hlc.to_u64());
    out.raw(&writer.0).blob(&request.key);
}

pub(super) fn read(kind: u8, from: &mut Reader) -> Read<CopiesMessage> {
    Ok(match kind {
        REQUESTS => {
            CopiesMessage::Requests(Topic(from.u64()?), from.list(MAX_WAITS, read_request)?)
        }
        _ => CopiesMessage::Confirmations(from.list(MAX_WAITS, Reader::varint)?),
    })
}

fn read_request(from: &mut Reader) -> Read<CopyRequest> {
    Ok(CopyRequest {
        id: from.varint()?,
        stamp: (Hlc::from_u64(from.u64()?), super::id(from)?),
        key: from.blob(MAX_PAIR)?.as_ref().into(),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::Frame;
    use super::super::samples::assert_frame_round_trips;
    use super::*;
    use crate::NodeId;

    proptest! {
        #[test]
        fn both_frames_round_trip(id: u64, hlc: u64, writer: [u8; 16], key: Box<[u8]>) {
            let stamp = (Hlc::from_u64(hlc), NodeId(writer));
            let requests = vec![CopyRequest { id, key, stamp }];
            assert_frame_round_trips(&Frame::Copies(CopiesMessage::Requests(Topic(id), requests)));
            assert_frame_round_trips(&Frame::Copies(CopiesMessage::Confirmations(vec![id, 0])));
        }
    }
}
