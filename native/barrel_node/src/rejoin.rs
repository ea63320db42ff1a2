// SPDX-License-Identifier: Apache-2.0

//! Tells other nodes that a new incarnation continues the log of the registry.
//!
//! A node that some members have forgotten needs a new incarnation to join them again. It keeps its log
//! with the same numbers, and its record has the word `log:N`, where `N` is the first incarnation
//! of that log. A node that has the log continues its copy, so its readers notice nothing.

use bytes::Bytes;

use crate::mode::{REACH, reach_words};
use crate::wire::{MAX_ADDRESS, MAX_ADDRESSES};

const LOG: &str = "log:";

/// Adds the word to the address list of a record. Without room for it, the other nodes fetch the log again.
pub(crate) fn announce_log(addresses: &mut Vec<Bytes>, first: u64) {
    let word = format!("{LOG}{first}");
    let has_room = addresses.len() < MAX_ADDRESSES;
    match addresses.iter_mut().find(|text| text.starts_with(REACH)) {
        Some(text) if text.len() + word.len() < MAX_ADDRESS => {
            *text = [&text[..], b" ", word.as_bytes()].concat().into();
        }
        None if has_room => addresses.push([REACH, word.as_bytes()].concat().into()),
        _ => {}
    }
}

/// Whether the record with this address list continues the log of an earlier incarnation.
pub(crate) fn continues(addresses: &[Bytes], earlier: u64) -> bool {
    let parse = |word| str::from_utf8(word).ok()?.strip_prefix(LOG)?.parse().ok();
    let first: Option<u64> = reach_words(addresses).find_map(parse);
    first.is_some_and(|first| first <= earlier)
}
