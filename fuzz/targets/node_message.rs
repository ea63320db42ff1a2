//! Sends arbitrary frames to a node with two neighbours, services and a map. The node must not
//! panic, break an invariant or exceed a limit.
#![no_main]

use barrel_node::fuzzing::Harness;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| Harness::new().feed(input));
