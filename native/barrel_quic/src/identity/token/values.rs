//! Finds the values in a text as editors, shells and environment files leave it.
//!
//! The text is UTF-8 or UTF-16. White space, quotes and comments after `#` do not count. A value
//! begins with the prefix of this library or after `NAME=`, and may be wrapped over several lines.

use zeroize::Zeroizing;

/// Returns the values, separated by line feeds.
pub(super) fn extract(text: &[u8]) -> Zeroizing<Vec<u8>> {
    let mut text = to_single_bytes(text);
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

/// Removes a byte order mark, and reduces UTF-16 to one byte for each unit. Values are ASCII.
fn to_single_bytes(text: &[u8]) -> Zeroizing<Vec<u8>> {
    let narrow = |units: &[u8], read: fn([u8; 2]) -> u16| {
        let units = units.as_chunks().0.iter();
        units
            .map(|unit| u8::try_from(read(*unit)).unwrap_or(b'?'))
            .collect()
    };
    Zeroizing::new(match text {
        [0xff, 0xfe, units @ ..] | units @ [_, 0, ..] => narrow(units, u16::from_le_bytes),
        [0xfe, 0xff, units @ ..] | units @ [0, ..] => narrow(units, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, bytes @ ..] | bytes => bytes.to_vec(),
    })
}
