// SPDX-License-Identifier: Apache-2.0

//! Selects the messages that may remove links from the tree.
//!
//! A single message cuts each cycle of eager links in one place. Two concurrent messages that
//! travel a cycle in opposite directions cut it in two places, which disconnects the nodes in
//! between. Those nodes graft and create new cycles, so under load the tree would never settle.
//!
//! Therefore only a sample of concurrent messages may reshape the tree. The sample depends on a
//! hash of the id, so all nodes select the same messages. The other messages keep causing
//! duplicates on a cycle for a while, which costs bandwidth but loses nothing.
//!
//! Nodes need not agree on the number of messages in flight. A node with a lower count selects a
//! superset of the others' sample, and it is safe to keep any subset of the links that one
//! message would cut.

use std::hash::{Hash, Hasher};

/// With n > 1 messages in flight, each is selected with probability 1 / (`SPACING` * n). In at
/// least two cases of three, a selected message then arrives before the next one is sent. The
/// value is an estimate; a larger one keeps cycles for longer.
const SPACING: u64 = 4;

/// Whether a message may reshape the tree while `others` other messages are in flight.
pub(crate) fn is_selected<I: Hash>(id: &I, others: usize) -> bool {
    let all = u64::try_from(others).unwrap_or(u64::MAX).saturating_add(1);
    others == 0 || stable_hash(id) <= u64::MAX / all.saturating_mul(SPACING)
}

/// A hash that is the same on every node.
fn stable_hash<I: Hash>(id: &I) -> u64 {
    let mut hasher = Fnv(0xcbf2_9ce4_8422_2325);
    id.hash(&mut hasher);
    hasher.finish()
}

/// FNV-1a, followed by the SplitMix64 finaliser to mix the low bits into the high ones.
struct Fnv(u64);

impl Hasher for Fnv {
    fn finish(&self) -> u64 {
        let mut hash = self.0;
        hash = (hash ^ hash >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        hash = (hash ^ hash >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        hash ^ hash >> 31
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }

    // Integers are hashed as on a 64-bit little-endian machine, on every platform.
    fn write_u16(&mut self, number: u16) {
        self.write(&number.to_le_bytes());
    }

    fn write_u32(&mut self, number: u32) {
        self.write(&number.to_le_bytes());
    }

    fn write_u64(&mut self, number: u64) {
        self.write(&number.to_le_bytes());
    }

    fn write_usize(&mut self, number: usize) {
        self.write(&(number as u64).to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_message_is_always_selected() {
        assert!((0..1000_u32).all(|id| is_selected(&id, 0)));
    }

    #[test]
    fn one_in_4n_concurrent_messages_is_selected() {
        for others in [1, 9, 99] {
            let of = 40_000 * (others as u32 + 1);
            let some = (0..of).filter(|id| is_selected(id, others)).count();
            assert!((9_500..10_500).contains(&some), "{some} with {others}");
        }
    }

    #[test]
    fn a_lower_count_selects_a_superset() {
        for id in 0..10_000_u32 {
            for others in 1..20 {
                assert!(!is_selected(&id, others) || is_selected(&id, others - 1));
            }
        }
    }
}
