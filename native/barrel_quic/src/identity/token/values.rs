//! Finds the values in a text as editors, shells and environment files leave it.
//!
//! White space, quotes and comments after `#` do not count. A value begins with the prefix of this
//! library or after `NAME=`, and may be wrapped over several lines.

use zeroize::Zeroizing;

/// Returns the values, separated by line feeds.
pub(super) fn extract(text: &str) -> Zeroizing<Vec<u8>> {
    let mut text = Zeroizing::new(text.as_bytes().to_vec());
    text.retain(|byte| !matches!(byte, b' ' | b'\t' | b'\x0c' | b'"' | b'\''));
    // The capacity suffices, so that growing leaves no copy of a secret behind.
    let mut values = Zeroizing::new(Vec::with_capacity(text.len() + 1));
    for line in text.split(|byte| matches!(byte, b'\n' | b'\r')) {
        let mut line = line.split(|byte| *byte == b'#').next().unwrap_or_default();
        if line.starts_with(b"bp2p_") {
            values.push(b'\n');
        } else if let Some(equals) = line.iter().position(|byte| *byte == b'=') {
            values.push(b'\n');
            line = &line[equals + 1..];
        }
        values.extend_from_slice(line);
    }
    values
}
