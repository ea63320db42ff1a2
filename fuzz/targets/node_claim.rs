//! A liveness claim: accepted input must re-encode to the same bytes.
#![no_main]

use barrel_node::fuzzing;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Some(again) = fuzzing::claim(bytes) {
        assert_eq!(again, bytes, "non-canonical claim");
    }
});
