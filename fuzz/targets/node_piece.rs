//! A delta of the registry or of a map: accepted input must re-encode to the same bytes and be
//! within the size limit.
#![no_main]

use barrel_node::fuzzing;
use libfuzzer_sys::fuzz_target;

/// The most bytes of a delta.
const MAX_CHUNK: usize = 64 * 1024;

fuzz_target!(|bytes: &[u8]| {
    for again in [fuzzing::log_piece(bytes), fuzzing::map_piece(bytes)]
        .into_iter()
        .flatten()
    {
        assert_eq!(again, bytes, "non-canonical piece");
        assert!(bytes.len() <= MAX_CHUNK);
    }
});
