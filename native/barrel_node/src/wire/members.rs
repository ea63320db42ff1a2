// SPDX-License-Identifier: Apache-2.0

//! The liveness messages.
//!
//! ```text
//! claim  member 16 bytes, incarnation varint, refutation_seq varint,
//!        status u8: 0 alive, 1 suspect, 2 unreachable, 3 left
//!
//! 48 pass on        claim
//! 49 probe request  member 16 bytes
//! 50 probe answer   member 16 bytes, reachable u8
//! 52 ages           count varint, each: claim, seq varint, seconds varint
//! ```

use barrel_members::{Claim, Message, RecordAge, Status};
use bytes::Bytes;

use super::id;
use super::reader::{Malformed, Read, Reader};
use super::writer::Writer;
use crate::NodeId;

/// Kinds of this protocol.
pub(super) const KINDS: std::ops::RangeInclusive<u8> = 48..=50;

/// The kind of a list of ages.
pub(super) const AGES: u8 = 52;

/// Ages in one frame, of about 30 bytes each. A longer list takes several frames.
pub(crate) const MAX_AGES: usize = 1000;

pub(super) fn write(out: &mut Writer, msg: &Message<NodeId>) {
    match msg {
        Message::DirectClaim(claim) => {
            out.u8(48);
            write_claim(out, claim);
        }
        Message::ProbeRequest { member } => {
            out.u8(49).raw(&member.0);
        }
        Message::ProbeAnswer { member, reachable } => {
            out.u8(50).raw(&member.0).bool(*reachable);
        }
    }
}

pub(super) fn read(kind: u8, from: &mut Reader) -> Read<Message<NodeId>> {
    Ok(match kind {
        48 => Message::DirectClaim(read_claim(from)?),
        49 => Message::ProbeRequest { member: id(from)? },
        50 => Message::ProbeAnswer {
            member: id(from)?,
            reachable: from.bool()?,
        },
        _ => return Err(Malformed),
    })
}

pub(super) fn write_ages(out: &mut Writer, ages: &[RecordAge<NodeId>]) {
    debug_assert!(ages.len() <= MAX_AGES);
    out.u8(AGES).list(ages, |out, age| {
        write_claim(out, &age.claim);
        out.varint(age.seq).varint(age.seconds.into());
    });
}

pub(super) fn read_ages(from: &mut Reader) -> Read<Vec<RecordAge<NodeId>>> {
    from.list(MAX_AGES, |from| {
        Ok(RecordAge {
            claim: read_claim(from)?,
            seq: from.varint()?,
            seconds: u32::try_from(from.varint()?).map_err(|_| Malformed)?,
        })
    })
}

/// Encodes a claim as the body of a broadcast.
pub(crate) fn encode_claim(claim: &Claim<NodeId>) -> Bytes {
    let mut out = Writer::default();
    write_claim(&mut out, claim);
    out.finish()
}

/// Decodes the body of a claim's broadcast.
pub(crate) fn decode_claim(bytes: Bytes) -> Read<Claim<NodeId>> {
    let mut from = Reader::new(bytes);
    let claim = read_claim(&mut from)?;
    from.end()?;
    Ok(claim)
}

pub(super) fn write_claim(out: &mut Writer, claim: &Claim<NodeId>) {
    out.raw(&claim.member.0)
        .varint(claim.incarnation)
        .varint(u64::from(claim.refutation_seq));
    out.u8(match claim.status {
        Status::Alive => 0,
        Status::Suspect => 1,
        Status::Unreachable => 2,
        Status::Left => 3,
    });
}

pub(super) fn read_claim(from: &mut Reader) -> Read<Claim<NodeId>> {
    Ok(Claim {
        member: id(from)?,
        incarnation: from.varint()?,
        refutation_seq: u32::try_from(from.varint()?).map_err(|_| Malformed)?,
        status: match from.u8()? {
            0 => Status::Alive,
            1 => Status::Suspect,
            2 => Status::Unreachable,
            3 => Status::Left,
            _ => return Err(Malformed),
        },
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::super::samples::*;
    use super::super::{Frame, MAX_FRAME, encode};
    use super::*;
    use crate::wire::{MAX_CLAIMS, SyncMessage};

    fn claim() -> impl Strategy<Value = Claim<NodeId>> {
        let status = select(vec![
            Status::Alive,
            Status::Suspect,
            Status::Unreachable,
            Status::Left,
        ]);
        (node(), number(), any::<u32>(), status).prop_map(
            |(member, incarnation, refutation_seq, status)| Claim {
                member,
                incarnation,
                refutation_seq,
                status,
            },
        )
    }

    fn message() -> impl Strategy<Value = Message<NodeId>> {
        prop_oneof![
            claim().prop_map(Message::DirectClaim),
            node().prop_map(|member| Message::ProbeRequest { member }),
            (node(), any::<bool>())
                .prop_map(|(member, reachable)| Message::ProbeAnswer { member, reachable }),
        ]
    }

    #[test]
    fn a_claim_counter_above_32_bits_is_refused() {
        let mut out = Writer::default();
        out.raw(&[7; 16]).varint(1).varint(1 << 32).u8(0);
        assert_eq!(decode_claim(out.finish()), Err(Malformed));
    }

    #[test]
    fn the_largest_claims_fit_into_a_frame() {
        let member = NodeId([0xff; 16]);
        let claim = Claim {
            member,
            incarnation: u64::MAX,
            refutation_seq: u32::MAX,
            status: Status::Left,
        };
        assert_eq!(encode_claim(&claim).len(), 16 + 10 + 5 + 1);
        let claims = vec![claim; MAX_CLAIMS];
        let frame = Frame::Sync(SyncMessage::Claims {
            answer: true,
            claims,
        });
        assert!(encode(&frame).len() <= MAX_FRAME / 16);
        assert_frame_round_trips(&frame);
    }

    proptest! {
        #[test]
        fn a_claim_round_trips(claim in claim()) {
            assert_round_trips(&claim, &encode_claim(&claim), decode_claim);
        }

        #[test]
        fn ages_round_trip(claim in claim(), seq in number(), seconds: u32, count in 0..4_usize) {
            assert_frame_round_trips(&Frame::Ages(vec![RecordAge { claim, seq, seconds }; count]));
        }

        #[test]
        fn each_message_round_trips(msg in message()) {
            assert_frame_round_trips(&Frame::Members(msg));
        }

        #[test]
        fn a_list_of_claims_round_trips(claims in proptest::collection::vec(claim(), 0..20), answer: bool) {
            assert_frame_round_trips(&Frame::Sync(SyncMessage::Claims { answer, claims }));
        }

        #[test]
        fn any_bytes_are_a_canonical_message_or_refused(bytes in noise(KINDS)) {
            assert_canonical(&bytes);
        }
    }
}
