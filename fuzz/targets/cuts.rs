//! Cuts a stream into chunks, to check that decoding does not depend on chunk boundaries.

/// Splits the input into up to 15 chunk lengths and the stream.
pub fn split(input: &[u8]) -> Option<(&[u8], &[u8])> {
    let (count, rest) = input.split_first()?;
    Some(rest.split_at(rest.len().min(usize::from(count % 16))))
}

pub fn chunks<'a>(mut stream: &'a [u8], cuts: &[u8]) -> Vec<&'a [u8]> {
    let mut chunks = Vec::new();
    for cut in cuts {
        let (chunk, rest) = stream.split_at(stream.len().min(usize::from(*cut)));
        chunks.push(chunk);
        stream = rest;
    }
    chunks.push(stream);
    chunks
}
