// SPDX-License-Identifier: Apache-2.0

//! A signed record.
//!
//! ```text
//! label       "barrel_p2p node record 1\0", not sent, only signed
//! key         32 bytes, Ed25519
//! incarnation varint
//! seq         varint
//! ttl         seconds, varint, at least 1
//! versions    oldest u16, newest u16
//! name        length varint (1..=255) + bytes, UTF-8
//! addresses   count varint (at most 4), length varint (1..=260) + bytes each
//! vouchers    length varint (1..=312) + bytes; only after a change of the key, or with a token
//! signature   64 bytes over the label and all before
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::reader::{Malformed, Read, Reader};
use super::writer::Writer;

/// An Ed25519 public key.
pub type PublicKey = [u8; 32];

/// An Ed25519 signature.
pub type Signature = [u8; 64];

/// The longest node name, as in OTP's distribution.
pub const MAX_NAME: usize = 255;

/// The most addresses in a record. The limits keep a record at about the size of a datagram.
pub const MAX_ADDRESSES: usize = 4;

/// The longest address: `host:port` with a DNS name of 253 bytes, rounded up.
pub const MAX_ADDRESS: usize = 260;

/// The most bytes of [`RecordClaims::vouchers`].
pub const MAX_VOUCHERS: usize = 312;

/// The content of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordClaims {
    /// The Ed25519 key that signs the record.
    pub key: PublicKey,
    /// The node's name, `name@host`.
    pub name: Arc<str>,
    /// The node's addresses, most useful first, in a text format that the driver defines.
    pub addresses: Vec<Bytes>,
    /// Increases with every start of the node.
    pub incarnation: u64,
    /// Increases with every record of one incarnation.
    pub seq: u64,
    /// How long the record is valid, from the moment a node first sees it.
    pub ttl: Duration,
    /// Oldest and newest version of the wire format that the node speaks.
    pub versions: (u16, u16),
    /// Vouchers of the node's earlier keys for this key, or the chain of its token, in a format that
    /// [`Keys`](crate::Keys) defines.
    pub vouchers: Bytes,
}

/// Separates record signatures from all other signatures of the same key.
const LABEL: &[u8] = b"barrel_p2p node record 1\0";

/// The longest time to live: a week. Records are renewed much earlier; this only bounds the effect
/// of a broken clock.
const MAX_TTL_SECONDS: u64 = 7 * 24 * 3600;

/// The bytes that the signature covers.
pub(super) fn signed_bytes(body: &[u8]) -> Vec<u8> {
    [LABEL, body].concat()
}

pub(super) fn write(claims: &RecordClaims) -> Vec<u8> {
    debug_assert!(!claims.name.is_empty() && claims.name.len() <= MAX_NAME);
    debug_assert!(claims.addresses.len() <= MAX_ADDRESSES);
    debug_assert!(
        claims
            .addresses
            .iter()
            .all(|address| (1..=MAX_ADDRESS).contains(&address.len()))
    );
    let mut out = Writer::default();
    out.raw(&claims.key)
        .varint(claims.incarnation)
        .varint(claims.seq);
    out.varint(claims.ttl.as_secs().clamp(1, MAX_TTL_SECONDS));
    out.u16(claims.versions.0).u16(claims.versions.1);
    out.blob(claims.name.as_bytes());
    out.list(&claims.addresses, |out, address| {
        out.blob(address);
    });
    if !claims.vouchers.is_empty() {
        out.blob(&claims.vouchers);
    }
    out.into_vec()
}

/// Decodes the content and the signature.
pub(super) fn read(bytes: &Bytes) -> Read<(RecordClaims, Signature)> {
    let signed = bytes.len().checked_sub(64).ok_or(Malformed)?;
    let mut from = Reader::new(bytes.slice(..signed));
    let claims = RecordClaims {
        key: from.array()?,
        incarnation: from.varint()?,
        seq: from.varint()?,
        ttl: Duration::from_secs(match from.varint()? {
            seconds @ 1..=MAX_TTL_SECONDS => seconds,
            _ => return Err(Malformed),
        }),
        versions: (from.u16()?, from.u16()?),
        name: from.text(MAX_NAME)?.into(),
        addresses: from.list(MAX_ADDRESSES, |from| from.blob(MAX_ADDRESS))?,
        vouchers: match from.left() {
            0 => Bytes::new(),
            _ => Some(from.blob(MAX_VOUCHERS)?)
                .filter(|some| !some.is_empty())
                .ok_or(Malformed)?,
        },
    };
    from.end()?;
    let is_valid = !claims.name.is_empty()
        && claims.versions.0 <= claims.versions.1
        && claims.addresses.iter().all(|address| !address.is_empty());
    if !is_valid {
        return Err(Malformed);
    }
    let mut signature = [0; 64];
    signature.copy_from_slice(&bytes[signed..]);
    Ok((claims, signature))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::super::MAX_RECORD;
    use super::super::samples::*;
    use super::*;

    fn claims() -> impl Strategy<Value = RecordClaims> {
        let address = vec(any::<u8>(), 1..=MAX_ADDRESS).prop_map(Bytes::from);
        let key = any::<[u8; 32]>();
        let numbers = (number(), number(), 1..=MAX_TTL_SECONDS, any::<(u16, u16)>());
        let name = "[a-z]{1,8}@[a-z.]{1,80}";
        (key, numbers, name, vec(address, 0..=MAX_ADDRESSES)).prop_map(
            |(key, numbers, name, addresses)| {
                let (incarnation, seq, ttl, (one, other)) = numbers;
                RecordClaims {
                    key,
                    name: name.into(),
                    addresses,
                    incarnation,
                    seq,
                    ttl: Duration::from_secs(ttl),
                    versions: (one.min(other), one.max(other)),
                    vouchers: Bytes::new(),
                }
            },
        )
    }

    fn signed(claims: &RecordClaims) -> Bytes {
        let mut bytes = write(claims);
        bytes.extend_from_slice(&[9; 64]);
        bytes.into()
    }

    fn largest() -> RecordClaims {
        RecordClaims {
            key: [0xff; 32],
            name: "n".repeat(MAX_NAME).into(),
            addresses: vec![Bytes::from(vec![b'h'; MAX_ADDRESS]); MAX_ADDRESSES],
            incarnation: u64::MAX,
            seq: u64::MAX,
            ttl: Duration::from_secs(MAX_TTL_SECONDS),
            versions: (u16::MAX, u16::MAX),
            vouchers: Bytes::from(vec![7; MAX_VOUCHERS]),
        }
    }

    #[test]
    fn the_largest_record_is_within_the_limit() {
        assert!(signed(&largest()).len() <= MAX_RECORD);
        assert_eq!(read(&signed(&largest())), Ok((largest(), [9; 64])));
    }

    #[test]
    fn an_empty_name_or_address_or_reversed_versions_are_refused() {
        let nameless = RecordClaims {
            name: "".into(),
            ..largest()
        };
        let backwards = RecordClaims {
            versions: (2, 1),
            ..largest()
        };
        let empty_address = RecordClaims {
            addresses: vec![Bytes::new()],
            ..largest()
        };
        for bad in [nameless, backwards, empty_address] {
            let mut out = Writer::default();
            out.raw(&bad.key)
                .varint(1)
                .varint(1)
                .varint(1)
                .u16(bad.versions.0)
                .u16(bad.versions.1);
            out.blob(bad.name.as_bytes())
                .list(&bad.addresses, |out, address| {
                    out.blob(address);
                });
            out.raw(&[9; 64]);
            assert_eq!(read(&out.finish()), Err(Malformed), "{bad:?}");
        }
    }

    #[test]
    fn the_signed_bytes_begin_with_the_label() {
        assert_eq!(signed_bytes(b"body"), b"barrel_p2p node record 1\0body");
    }

    proptest! {
        #[test]
        fn a_record_round_trips(claims in claims()) {
            let bytes = signed(&claims);
            prop_assert!(bytes.len() <= MAX_RECORD);
            assert_round_trips(&(claims, [9; 64]), &bytes, |bytes| read(&bytes));
        }

        /// No truncation check: cut at the vouchers, a record is well-formed but wrongly signed.
        #[test]
        fn vouchers_round_trip(claims in claims(), vouchers in vec(any::<u8>(), 1..=MAX_VOUCHERS)) {
            let claims = RecordClaims { vouchers: vouchers.into(), ..claims };
            let bytes = signed(&claims);
            prop_assert!(bytes.len() <= MAX_RECORD);
            prop_assert_eq!(read(&bytes), Ok((claims, [9; 64])));
        }

        #[test]
        fn any_bytes_are_a_canonical_record_or_refused(bytes in vec(any::<u8>(), 0..400)) {
            if let Ok((claims, signature)) = read(&bytes.clone().into()) {
                prop_assert_eq!([&write(&claims)[..], &signature].concat(), bytes);
            }
        }
    }
}
