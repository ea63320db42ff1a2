// SPDX-License-Identifier: Apache-2.0

//! The decoders and a node harness, for the targets in `fuzz/` and for tests. Never shipped.
//!
//! Each function decodes its input and encodes the result again. A difference from the input
//! means that the decoder has accepted a non-canonical encoding.

mod harness;
mod samples;

use bytes::Bytes;

use crate::topic::Topic;
use crate::wire::{self, Frame};

pub use harness::Harness;
pub use samples::{Samples, samples};

/// The map that [`map_piece`] decodes for and that [`Harness`] has open.
pub const MAP: Topic = Topic(Topic::RESERVED);

/// A frame. Unknown trailing fields of a greeting are dropped. An unknown optional frame is
/// returned unchanged.
pub fn frame(bytes: &[u8]) -> Option<Vec<u8>> {
    match wire::decode(Bytes::copy_from_slice(bytes)).ok()? {
        Frame::Optional => Some(bytes.to_vec()),
        frame => Some(wire::encode(&frame).to_vec()),
    }
}

/// A signed record. The signature is not verified.
pub fn record(bytes: &[u8]) -> Option<Vec<u8>> {
    let (claims, signature) = wire::decode_record(&Bytes::copy_from_slice(bytes))?;
    Some([&wire::encode_claims(&claims)[..], &signature].concat())
}

/// A piece of a log of the registry or the directory.
pub fn log_piece(bytes: &[u8]) -> Option<Vec<u8>> {
    piece(Topic::REGISTRY, bytes)
}

/// A piece of a log of a map.
pub fn map_piece(bytes: &[u8]) -> Option<Vec<u8>> {
    piece(MAP, bytes)
}

fn piece(topic: Topic, bytes: &[u8]) -> Option<Vec<u8>> {
    let piece = wire::decode_piece(topic, Bytes::copy_from_slice(bytes)).ok()?;
    Some(wire::encode_piece(&piece).to_vec())
}

/// A claim about a member.
pub fn claim(bytes: &[u8]) -> Option<Vec<u8>> {
    let claim = wire::decode_claim(Bytes::copy_from_slice(bytes)).ok()?;
    Some(wire::encode_claim(&claim).to_vec())
}

/// A record of a persistent map: its key and its value.
pub fn persisted(key: &[u8], value: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let (id, record) =
        wire::decode_persisted(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))?;
    let (key, value) = wire::encode_persisted(&id, Some(&record));
    Some((key.to_vec(), value?.to_vec()))
}
