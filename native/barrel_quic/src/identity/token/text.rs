//! The printable form of a token or a statement: a prefix, and then this in base64url.
//!
//! ```text
//!  bytes
//!      1  version, 1
//!      4  N
//!      N  the content
//!      4  the first bytes of the SHA-256 of all of the above
//! ```
//!
//! The length tells a text that was cut from one that was changed. The checksum is no defence; it
//! covers the fields that no signature does.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest;
use zeroize::Zeroizing;

use super::{TokenError, values};
use crate::util::encoding;

const VERSION: u8 = 1;
const HEAD: usize = 5;
const CHECKSUM: usize = 4;

/// The characters that hold the version and the length.
const HEAD_CHARS: usize = 8;

/// What a text holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A token.
    Token,
    /// Revocations.
    Statement,
}

impl Kind {
    pub(super) fn prefix(self) -> &'static str {
        match self {
            Self::Token => "bp2p_token_",
            Self::Statement => "bp2p_revoked_",
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Token => "token",
            Self::Statement => "statement of revocation",
        })
    }
}

pub(super) fn encode(kind: Kind, content: &[u8]) -> Zeroizing<String> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(HEAD + content.len() + CHECKSUM));
    bytes.push(VERSION);
    bytes.extend_from_slice(&(content.len() as u32).to_be_bytes());
    bytes.extend_from_slice(content);
    let checksum = checksum(&bytes);
    bytes.extend_from_slice(&checksum);
    let mut text = Zeroizing::new(String::with_capacity(2 * bytes.len()));
    text.push_str(kind.prefix());
    URL_SAFE_NO_PAD.encode_string(bytes.as_slice(), &mut text);
    text
}

/// Returns the content of the one value of this kind in a text.
pub(super) fn decode(kind: Kind, text: &[u8]) -> Result<Zeroizing<Vec<u8>>, TokenError> {
    let text = encoding::decode(text).map_err(|cause| TokenError::NotText(kind, cause))?;
    let values = values::extract(&text);
    let mut found = after_prefix(kind, &values);
    let Some(chars) = found.next() else {
        return Err(match values.trim_ascii() {
            [] if !text.contains('=') => TokenError::Empty(kind),
            start @ [_, ..] if kind.prefix().as_bytes().starts_with(start) => TokenError::Cut(kind),
            _ => TokenError::NoPrefix(kind),
        });
    };
    if found.any(|other| other != chars) {
        return Err(TokenError::Several(kind));
    }
    let from_base64 = |chars: &[u8]| {
        let bytes = URL_SAFE_NO_PAD.decode(chars).map(Zeroizing::new);
        bytes.map_err(|_| TokenError::Damaged(kind))
    };
    let head = from_base64(chars.get(..HEAD_CHARS).ok_or(TokenError::Cut(kind))?)?;
    let [VERSION, a, b, c, d, ..] = head[..] else {
        return Err(TokenError::Version(kind));
    };
    let length = u64::from(u32::from_be_bytes([a, b, c, d])) + (HEAD + CHECKSUM) as u64;
    if (chars.len() as u64) < (4 * length).div_ceil(3) {
        return Err(TokenError::Cut(kind));
    }
    let bytes = from_base64(chars)?;
    match bytes.split_last_chunk() {
        Some((summed, sum)) if bytes.len() as u64 == length && checksum(summed) == *sum => {
            Ok(Zeroizing::new(summed[HEAD..].to_vec()))
        }
        _ => Err(TokenError::Damaged(kind)),
    }
}

/// Whether a value in the text begins like one of this kind.
pub(super) fn has_prefix(kind: Kind, text: &[u8]) -> bool {
    let has_value = |text: &str| after_prefix(kind, &values::extract(text)).next().is_some();
    encoding::decode(text).is_ok_and(|text| has_value(&text))
}

/// The values of this kind, without their prefix.
fn after_prefix(kind: Kind, values: &[u8]) -> impl Iterator<Item = &[u8]> {
    let values = values.split(|byte| *byte == b'\n');
    values.filter_map(move |value| value.strip_prefix(kind.prefix().as_bytes()))
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM] {
    sha256_prefix(bytes)
}

/// The first `N` bytes of a SHA-256.
pub(super) fn sha256_prefix<const N: usize>(bytes: &[u8]) -> [u8; N] {
    let mut prefix = [0; N];
    prefix.copy_from_slice(&digest::digest(&digest::SHA256, bytes).as_ref()[..N]);
    prefix
}
