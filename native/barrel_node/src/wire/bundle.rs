// SPDX-License-Identifier: Apache-2.0

//! Several internal broadcasts in one message.
//!
//! ```text
//! bundle  count varint (at most 1024), length varint + body each; at most 64 KiB in all
//! ```

use barrel_ormap::delta::MAX_CHUNK;
use bytes::Bytes;

use super::reader::{Read, Reader};
use super::writer::Writer;

/// Bounds the events that one message causes. Further bodies go into the next bundle.
const MAX_BODIES: usize = 1024;

/// The longest varint in a bundle.
const LENGTH_BYTES: usize = 3;

/// How many of the first bodies fit into one bundle.
pub(crate) fn bundle_len(bodies: &[Bytes]) -> usize {
    let mut bytes = LENGTH_BYTES;
    let fits = |body: &&Bytes| {
        bytes += LENGTH_BYTES + body.len();
        bytes <= MAX_CHUNK
    };
    bodies.iter().take(MAX_BODIES).take_while(fits).count()
}

pub(crate) fn encode_bundle(bodies: &[Bytes]) -> Bytes {
    let mut out = Writer::default();
    out.list(bodies, |out, body| {
        out.blob(body);
    });
    out.finish()
}

pub(crate) fn decode_bundle(bytes: Bytes) -> Read<Vec<Bytes>> {
    let mut from = Reader::new(bytes);
    let bodies = from.list(MAX_BODIES, |from| from.blob(MAX_CHUNK))?;
    from.end()?;
    Ok(bodies)
}
