// SPDX-License-Identifier: Apache-2.0

//! The wire format of the gossip. No other module encodes or decodes it.
//!
//! A link carries frames, which the driver delimits and keeps in order. A frame is one kind byte
//! followed by the fields of that kind. Fixed-size numbers are big endian. Varints have seven bits
//! per byte, least significant first, and only the shortest form is valid.
//!
//! ```text
//! kind 1        greeting, the first frame on a link, from both ends
//! kind 16..=28  overlay        wire/overlay.rs
//! kind 32..=35  tree           wire/tree.rs
//! kind 48..=50  members        wire/members.rs
//! kind 52       ages           wire/members.rs
//! kind 64..=74  sync           wire/sync.rs
//! kind 80..=81  copies         wire/copies.rs
//! kind 82       latest: the greatest timestamp of the sender's clock, hlc u64
//! kind 83       digest of all shared stores: answer u8, digest u128
//! kind 128..    optional: ignored if unknown
//!
//! 128 clock     the receiver's clock is ahead of the sender's, by ms varint
//! 129 ends      the address of the sender's end of the link and of the receiver's, each with a
//!               length varint
//! 130 clocks    answer u8, the sender's time u64 and its wall clock u64, in ms since 1970
//! 131 absences  wire/absences.rs
//!
//! 1 greeting    "bp2p", oldest version u16, newest version u16, features u64,
//!               length varint + record, and what newer versions add
//! ```
//!
//! The ends need a common version. The feature bits are sent as 0 and ignored. An unknown
//! kind below 128 is an error, because the sender relies on it being understood.
//!
//! Decoding never panics: it returns a frame or [`Malformed`], and allocates in proportion to the
//! input. Encoding asserts the limits that decoding checks.

use barrel_ormap::Hlc;
use barrel_ormap::map::Absence;
use bytes::Bytes;

use crate::NodeId;
use crate::topic::{MessageId, Topic};
use reader::{Malformed, Read, Reader};
use writer::Writer;

mod absences;
mod bundle;
mod copies;
mod ids;
mod members;
mod overlay;
mod page;
mod persisted;
mod reader;
mod record;
#[cfg(test)]
mod samples;
mod store;
mod sync;
mod sync_message;
mod tree;
mod writer;

pub(crate) use bundle::{bundle_len, decode_bundle, encode_bundle};
pub(crate) use copies::{CopiesMessage, CopyRequest, MAX_WAITS};
pub(crate) use ids::{claim_id, claim_of, piece_id};
pub(crate) use members::{MAX_AGES, decode_claim, encode_claim};
pub(crate) use overlay::MAX_RECORDS;
pub use persisted::{
    as_parked, damaged_row, is_age_key, is_damaged_key, is_entry_key, key_of_entry,
};
pub(crate) use persisted::{decode_persisted, encode_persisted};
pub use record::{
    MAX_ADDRESS, MAX_ADDRESSES, MAX_NAME, MAX_VOUCHERS, PublicKey, RecordClaims, Signature,
};
pub(crate) use store::{Piece, decode_piece, encode_piece};
pub(crate) use sync_message::{MAX_CLAIMS, MAX_SUMMARIES, MAX_WANT_RANGES, MAX_WANTS, SyncMessage};

/// Oldest and newest version of this format that a node announces. The newest tells a record of this
/// release from one of the previous. Version 3 is offered only so that its
/// nodes send a greeting, which `older.rs` refuses. Without a common version they may close the link
/// first, and could not be reported.
pub const VERSIONS: (u16, u16) = (3, 5);

/// The first version whose nodes answer [`Frame::Clocks`].
pub(crate) const CLOCKS_SINCE: u16 = 5;

/// The largest body of a broadcast.
pub const MAX_BODY: usize = 1 << 20;

/// The largest frame: the largest body and its message id.
pub const MAX_FRAME: usize = MAX_BODY + 128;

/// The largest record: all fields of [`RecordClaims`] at their limits.
pub(crate) const MAX_RECORD: usize =
    32 + 3 * 10 + 4 + 2 + 255 + 1 + 4 * 262 + 64 + 2 + MAX_VOUCHERS;

/// The longest address of an end of a link. An IPv6 address with a port has 47 characters.
const MAX_END: usize = 64;

/// Makes a link that carries another protocol fail at its first frame.
const MAGIC: [u8; 4] = *b"bp2p";

/// The first frame on a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Greeting {
    pub(crate) versions: (u16, u16),
    pub(crate) record: Bytes,
}

/// What the clocks of a node show, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Clocks {
    pub(crate) time_ms: u64,
    pub(crate) wall_ms: u64,
}

/// What a link carries.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Frame {
    Greeting(Greeting),
    Overlay {
        msg: barrel_hyparview::Message<NodeId>,
        records: Vec<Bytes>,
    },
    Tree(barrel_plumtree::Message<MessageId>),
    Members(barrel_members::Message<NodeId>),
    Ages(Vec<barrel_members::RecordAge<NodeId>>),
    Sync(SyncMessage),
    /// A hash of the roots of all stores that both ends keep.
    Digest {
        answer: bool,
        digest: u128,
    },
    Copies(CopiesMessage),
    /// The greatest timestamp that the sender has issued or accepted.
    Latest(Hlc),
    /// A timestamp of the receiver was ahead of the sender's clock.
    Clock {
        ahead_ms: u64,
    },
    /// The addresses of the link as the sender knows them: its own, and the receiver's.
    Ends(Bytes, Bytes),
    /// The clocks of the sender. Unless this is an answer, it asks for those of the receiver.
    Clocks {
        answer: bool,
        clocks: Clocks,
    },
    /// The replicas of a map that are away.
    Absences(Topic, Vec<(NodeId, Absence)>),
    /// An unknown kind that may be ignored.
    Optional,
}

/// Encodes a frame.
pub(crate) fn encode(frame: &Frame) -> Bytes {
    let mut out = Writer::default();
    match frame {
        Frame::Greeting(greeting) => {
            debug_assert!(greeting.record.len() <= MAX_RECORD);
            out.u8(1)
                .raw(&MAGIC)
                .u16(greeting.versions.0)
                .u16(greeting.versions.1);
            out.u64(0).blob(&greeting.record);
        }
        Frame::Overlay { msg, records } => overlay::write(&mut out, msg, records),
        Frame::Tree(msg) => tree::write(&mut out, msg),
        Frame::Members(msg) => members::write(&mut out, msg),
        Frame::Ages(ages) => members::write_ages(&mut out, ages),
        Frame::Sync(msg) => sync::write(&mut out, msg),
        Frame::Copies(msg) => copies::write(&mut out, msg),
        Frame::Digest { answer, digest } => {
            out.u8(83).bool(*answer).u128(*digest);
        }
        Frame::Latest(stamp) => {
            out.u8(82).u64(stamp.to_u64());
        }
        Frame::Clock { ahead_ms } => {
            out.u8(128).varint(*ahead_ms);
        }
        Frame::Ends(sender, receiver) => {
            out.u8(129).blob(sender).blob(receiver);
        }
        Frame::Clocks { answer, clocks } => {
            out.u8(130).bool(*answer);
            out.u64(clocks.time_ms).u64(clocks.wall_ms);
        }
        Frame::Absences(map, absences) => absences::write(&mut out, *map, absences),
        Frame::Optional => {
            out.u8(u8::MAX);
        }
    }
    let bytes = out.finish();
    debug_assert!(bytes.len() <= MAX_FRAME);
    bytes
}

/// Decodes a frame.
pub(crate) fn decode(bytes: Bytes) -> Read<Frame> {
    if bytes.len() > MAX_FRAME {
        return Err(Malformed);
    }
    let mut from = Reader::new(bytes);
    let kind = from.u8()?;
    let frame = match kind {
        1 => Frame::Greeting(read_greeting(&mut from)?),
        kind if overlay::KINDS.contains(&kind) => {
            let (msg, records) = overlay::read(kind, &mut from)?;
            Frame::Overlay { msg, records }
        }
        kind if tree::KINDS.contains(&kind) => Frame::Tree(tree::read(kind, &mut from)?),
        members::AGES => Frame::Ages(members::read_ages(&mut from)?),
        kind if members::KINDS.contains(&kind) => Frame::Members(members::read(kind, &mut from)?),
        kind if sync::KINDS.contains(&kind) => Frame::Sync(sync::read(kind, &mut from)?),
        kind if copies::KINDS.contains(&kind) => Frame::Copies(copies::read(kind, &mut from)?),
        82 => Frame::Latest(Hlc::from_u64(from.u64()?)),
        83 => Frame::Digest {
            answer: from.bool()?,
            digest: from.u128()?,
        },
        128 => Frame::Clock {
            ahead_ms: from.varint()?,
        },
        129 => Frame::Ends(from.blob(MAX_END)?, from.blob(MAX_END)?),
        130 => Frame::Clocks {
            answer: from.bool()?,
            clocks: Clocks {
                time_ms: from.u64()?,
                wall_ms: from.u64()?,
            },
        },
        absences::KIND => absences::read(&mut from)?,
        132.. => return Ok(Frame::Optional),
        _ => return Err(Malformed),
    };
    from.end()?;
    Ok(frame)
}

fn read_greeting(from: &mut Reader) -> Read<Greeting> {
    if from.array()? != MAGIC {
        return Err(Malformed);
    }
    let versions = (from.u16()?, from.u16()?);
    let _features = from.u64()?;
    let record = from.blob(MAX_RECORD)?;
    // A newer version may append fields.
    from.rest();
    if versions.0 > versions.1 {
        return Err(Malformed);
    }
    Ok(Greeting { versions, record })
}

/// Encodes the content of a record, without label and signature.
pub(crate) fn encode_claims(claims: &RecordClaims) -> Vec<u8> {
    record::write(claims)
}

/// The bytes that a record's signature covers.
pub(crate) fn signed_bytes(body: &[u8]) -> Vec<u8> {
    record::signed_bytes(body)
}

/// The public key at the start of an encoded record.
pub(crate) fn record_key(bytes: &Bytes) -> Option<PublicKey> {
    bytes.first_chunk().copied()
}

/// Decodes a record without verifying it.
pub(crate) fn decode_record(bytes: &Bytes) -> Option<(RecordClaims, Signature)> {
    if bytes.len() > MAX_RECORD {
        return None;
    }
    record::read(bytes).ok()
}

fn id(from: &mut Reader) -> Read<NodeId> {
    Ok(NodeId(from.array()?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::samples::*;
    use super::*;

    fn greeting() -> impl Strategy<Value = Greeting> {
        (any::<(u16, u16)>(), body()).prop_map(|((one, other), record)| Greeting {
            versions: (one.min(other), one.max(other)),
            record,
        })
    }

    #[test]
    fn empty_frames_and_unknown_kinds_are_malformed() {
        assert_eq!(decode(Bytes::new()), Err(Malformed));
        for kind in [0, 2, 15, 29, 31, 36, 47, 51, 63, 75, 127] {
            assert_eq!(
                decode(Bytes::from(vec![kind; 64])),
                Err(Malformed),
                "{kind}"
            );
        }
    }

    #[test]
    fn unknown_optional_kinds_are_accepted() {
        for kind in 132..=u8::MAX {
            assert_eq!(
                decode(Bytes::from(vec![kind, 1, 2, 3])),
                Ok(Frame::Optional)
            );
        }
    }

    #[test]
    fn a_frame_over_the_limit_is_refused() {
        let largest = vec![u8::MAX; MAX_FRAME];
        assert_eq!(decode(Bytes::from(largest.clone())), Ok(Frame::Optional));
        assert_eq!(
            decode(Bytes::from([&largest[..], &[0]].concat())),
            Err(Malformed)
        );
    }

    #[test]
    fn a_greeting_with_the_wrong_magic_is_refused() {
        let record = Bytes::from_static(b"record");
        let frame = Frame::Greeting(Greeting {
            versions: VERSIONS,
            record,
        });
        let mut bytes = encode(&frame).to_vec();
        bytes[1] ^= 1;
        assert_eq!(decode(bytes.into()), Err(Malformed));
    }

    #[test]
    fn the_feature_bits_of_a_greeting_are_sent_as_zero_and_ignored() {
        let frame = Frame::Greeting(Greeting {
            versions: VERSIONS,
            record: Bytes::from_static(b"record"),
        });
        let mut bytes = encode(&frame).to_vec();
        assert_eq!(bytes[9..17], [0; 8]);
        bytes[9..17].fill(0xff);
        assert_eq!(decode(bytes.into()), Ok(frame));
    }

    #[test]
    fn a_reversed_version_range_is_refused() {
        let record = Bytes::from_static(b"record");
        let frame = Frame::Greeting(Greeting {
            versions: (3, 2),
            record,
        });
        assert_eq!(decode(encode(&frame)), Err(Malformed));
    }

    proptest! {
        #[test]
        fn a_digest_round_trips(answer: bool, digest: u128) {
            assert_frame_round_trips(&Frame::Digest { answer, digest });
        }

        #[test]
        fn the_clocks_of_a_node_round_trip(answer: bool, time_ms: u64, wall_ms: u64) {
            let clocks = Clocks { time_ms, wall_ms };
            assert_frame_round_trips(&Frame::Clocks { answer, clocks });
        }

        #[test]
        fn a_clock_frame_round_trips(ahead_ms in any::<u64>()) {
            assert_frame_round_trips(&Frame::Clock { ahead_ms });
        }

        #[test]
        fn a_greeting_round_trips_with_any_trailing_bytes(greeting in greeting(), more in body()) {
            let frame = Frame::Greeting(greeting);
            let bytes = encode(&frame);
            for until in 0..bytes.len() {
                prop_assert_eq!(decode(bytes.slice(..until)), Err(Malformed));
            }
            let longer = Bytes::from([bytes, more].concat());
            prop_assert_eq!(decode(longer), Ok(frame));
        }

        #[test]
        fn any_bytes_are_a_canonical_frame_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..2000)) {
            assert_canonical(&bytes);
        }
    }
}
