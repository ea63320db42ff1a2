// SPDX-License-Identifier: Apache-2.0

//! A shuffled probe order that takes constant memory.
//!
//! SWIM probes members in a random order and reshuffles after each round, which bounds the time
//! until every member is probed. Instead of storing a shuffled list of 10,000 ids, a Feistel
//! network maps 0, 1, 2, ... to a permutation of directory indices. A member that joins or leaves
//! during a round shifts the indices, so that round may skip or repeat a member.

/// One pass over the directory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Round {
    key: u64,
    /// Half the number of bits of an index.
    half: u32,
    at: u64,
}

/// Feistel rounds: enough to mix eight bits for a probe order.
const STEPS: u64 = 4;

impl Round {
    /// A round over `len` indices, in an order determined by `key`.
    pub(crate) fn new(len: usize, key: u64) -> Self {
        let bits = usize::BITS - len.saturating_sub(1).leading_zeros();
        Self {
            key,
            half: bits.div_ceil(2).max(1),
            at: 0,
        }
    }

    /// The next index below `len`, or `None` when the round is over.
    pub(crate) fn next(&mut self, len: usize) -> Option<usize> {
        // The permutation covers at most four times as many indices as exist.
        while self.at < 1 << (2 * self.half) {
            let index = self.permute(self.at);
            self.at += 1;
            if let Ok(index) = usize::try_from(index)
                && index < len
            {
                return Some(index);
            }
        }
        None
    }

    fn permute(&self, number: u64) -> u64 {
        let mask = (1 << self.half) - 1;
        let (mut left, mut right) = (number >> self.half, number & mask);
        for step in 0..STEPS {
            let turned = mix(right ^ self.key.rotate_left(16 * step as u32) ^ step << 60) & mask;
            (left, right) = (right, left ^ turned);
        }
        left << self.half | right
    }
}

/// The SplitMix64 finaliser (Steele, Lea, Flood 2014).
pub(crate) fn mix(number: u64) -> u64 {
    let number = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ number >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ number >> 31
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(len: usize, key: u64) -> Vec<usize> {
        let mut round = Round::new(len, key);
        std::iter::from_fn(|| round.next(len)).collect()
    }

    #[test]
    fn a_round_visits_every_index_once() {
        for len in [0, 1, 2, 3, 5, 16, 17, 1_000] {
            let mut taken = round(len, 0x1234_5678_9abc_def0);
            taken.sort_unstable();
            assert!(taken.into_iter().eq(0..len));
        }
    }

    #[test]
    fn different_keys_give_different_shuffled_orders() {
        let (a, b) = (round(100, 1), round(100, 2));
        assert_ne!(a, b);
        let in_place = |order: &[usize]| order.iter().enumerate().filter(|(i, p)| i == *p).count();
        assert!(in_place(&a) < 10 && in_place(&b) < 10);
    }

    /// Over many keys, each index comes first about equally often.
    #[test]
    fn the_first_index_is_uniform() {
        let mut first = [0; 16];
        for key in 0..16_000 {
            first[round(16, mix(key + 1))[0]] += 1;
        }
        assert!(
            first.iter().all(|count| (800..1_200).contains(count)),
            "{first:?}"
        );
    }
}
