//! Decodes the text that a user has saved: UTF-8, or UTF-16 with a byte order mark.
//!
//! The tool and the installer must work without this library, so they have `barrel_p2p_encoding`,
//! with the same results.

use encoding_rs::UTF_8;
use zeroize::Zeroizing;

/// Why bytes are no text, as the words after the name of a file. The caller adds the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotText {
    /// UTF-16 without a mark can be valid UTF-8, so only its zeros tell it from a text.
    #[error("has zero bytes, like UTF-16 without a byte order mark, UTF-32 or binary data")]
    ZeroBytes,
    /// There is no mark of UTF-16, and the bytes are not UTF-8.
    #[error("is not UTF-8, but perhaps Latin-1 or binary data")]
    BadUtf8,
    /// The bytes after the mark of UTF-16 are something else.
    #[error("begins as UTF-16, but is cut or continues in another encoding")]
    BadUtf16,
}

/// Returns the text without its byte order mark. Line ends are kept.
pub(crate) fn decode(bytes: &[u8]) -> Result<Zeroizing<String>, NotText> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    let text = Zeroizing::new(text.into_owned());
    if text.contains('\0') {
        Err(NotText::ZeroBytes)
    } else if !is_malformed {
        Ok(text)
    } else if encoding == UTF_8 {
        Err(NotText::BadUtf8)
    } else {
        Err(NotText::BadUtf16)
    }
}

/// The ways in which editors and shells save a text, for the tests of each reader.
#[cfg(test)]
pub(crate) mod samples {
    use super::NotText;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    /// Each form that must be read like `text`, whose lines end with LF.
    pub(crate) fn accepted(text: &str) -> Vec<Vec<u8>> {
        let forms = |text: String| {
            let marked = format!("\u{feff}{text}");
            [
                utf16(&marked, u16::to_le_bytes),
                utf16(&marked, u16::to_be_bytes),
                marked.into_bytes(),
                text.into_bytes(),
            ]
        };
        [forms(text.into()), forms(text.replace('\n', "\r\n"))].concat()
    }

    /// Each form of `text` that must be refused, with the cause.
    pub(crate) fn refused(text: &str) -> Vec<(Vec<u8>, NotText)> {
        let marked = utf16(&format!("\u{feff}{text}"), u16::to_le_bytes);
        let utf32 = "\u{feff}a\n".chars().map(u32::from);
        vec![
            (utf16(text, u16::to_le_bytes), NotText::ZeroBytes),
            (utf16(text, u16::to_be_bytes), NotText::ZeroBytes),
            (
                utf32.clone().flat_map(u32::to_le_bytes).collect(),
                NotText::ZeroBytes,
            ),
            (
                utf32.flat_map(u32::to_be_bytes).collect(),
                NotText::ZeroBytes,
            ),
            ([text.as_bytes(), b"# caf\xe9\n"].concat(), NotText::BadUtf8),
            ([&marked[..], b"\n"].concat(), NotText::BadUtf16),
            ([&marked[..], b"\x00\xd8"].concat(), NotText::BadUtf16),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_gives_its_text_or_its_cause() {
        let text = "gr\u{fc}n \u{1f600}\n";
        for bytes in samples::accepted(text) {
            assert_eq!(decode(&bytes).unwrap().replace("\r\n", "\n"), text);
        }
        for (bytes, cause) in samples::refused(text) {
            assert_eq!(decode(&bytes), Err(cause), "{bytes:x?}");
        }
    }
}
