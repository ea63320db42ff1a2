//! A gossip frame: accepted input must re-encode to the same bytes.
#![no_main]

use barrel_node::fuzzing;
use libfuzzer_sys::fuzz_target;

/// The kind of the greeting, to which newer versions may append fields.
const GREETING: u8 = 1;

fuzz_target!(|bytes: &[u8]| {
    let Some(again) = fuzzing::frame(bytes) else {
        return;
    };
    if bytes[0] == GREETING {
        assert!(bytes.starts_with(&again), "non-canonical greeting");
    } else {
        assert_eq!(again, bytes, "non-canonical frame");
    }
});
