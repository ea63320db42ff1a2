//! The records of a persistent map: accepted input must re-encode to the same bytes, and a map
//! must either open with the records or refuse them.
#![no_main]

use barrel_node::fuzzing::{self, Harness};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    // Each record is prefixed with the lengths of its key and its value.
    let mut records = Vec::new();
    let mut left = input;
    while let Some(([key, high, low], rest)) = left.split_first_chunk() {
        let (key, rest) = rest.split_at(rest.len().min(usize::from(*key)));
        let len = usize::from(u16::from_be_bytes([*high, *low]));
        let (value, rest) = rest.split_at(rest.len().min(len));
        if let Some(again) = fuzzing::persisted(key, value) {
            assert_eq!(
                again,
                (key.to_vec(), value.to_vec()),
                "non-canonical record"
            );
            records.push(again);
        }
        left = rest;
    }
    Harness::new().restore(records);
});
