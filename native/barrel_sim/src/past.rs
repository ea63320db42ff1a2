//! Generates the rows of a persistent map that many nodes have written.
//!
//! The rows are encoded here, not by the gossip node, so they stay those of the released versions.

use std::collections::BTreeMap;

use barrel_ormap::Hlc;
use bytes::{BufMut, Bytes};

use crate::kernel::SimRng;

/// Keys with their values: the rows of a table, or the content of a map.
pub type Rows = BTreeMap<Bytes, Bytes>;

const LAYOUT: u8 = 1;
const ENTRY_ROW: u8 = 0;
const LOG_ROW: u8 = 1;
const MAP_ROW: u8 = 3;

/// The writers have started during the year 2024, before the clock of a world begins.
const FIRST_START_MS: u64 = 1_704_067_200_000;
const YEAR_MS: u64 = 365 * 86_400_000;

/// The past of a map. Half of its logs have collected removals. One in a hundred has a gap that no
/// node can fill, as a killed writer leaves.
#[derive(Clone, Copy, Debug)]
pub struct Past {
    /// The number of logs.
    pub writers: usize,
    /// How many of the logs are starts of one key. Each other log has a key of its own.
    pub starts: usize,
    /// Seeds the keys and the lengths of the logs.
    pub seed: u64,
}

impl Past {
    /// Returns the rows of a map with this content, which is spread evenly over the logs.
    #[must_use]
    pub fn rows(&self, content: &Rows) -> Rows {
        let mut rng = SimRng::new(self.seed);
        let mut rows = Rows::new();
        let mut pairs = content.iter();
        let restarted = random_id(&mut rng);
        for writer in 0..self.writers {
            let origin = if writer < self.starts {
                restarted
            } else {
                random_id(&mut rng)
            };
            let started_ms = FIRST_START_MS + YEAR_MS / self.writers as u64 * writer as u64;
            let log = [&origin[..], &started_ms.to_be_bytes()].concat();
            let magnitude = rng.below(18);
            let replaced = 1 + rng.below(1 << magnitude);
            let values_before = |writer| writer * content.len() / self.writers;
            let values = values_before(writer + 1) - values_before(writer);
            let mut seq = replaced;
            for (key, value) in pairs.by_ref().take(values) {
                seq += 1;
                let id = [&[ENTRY_ROW], &log[..], &seq.to_be_bytes()].concat();
                rows.insert(id.into(), encode_entry(started_ms + seq, key, value));
            }
            let collected = if rng.below(2) == 0 { replaced } else { 0 };
            let beyond_gap = (rng.below(100) == 0).then_some((seq + 3, seq + 5));
            let id = [&[LOG_ROW], &log[..]].concat();
            rows.insert(id.into(), encode_log(seq, collected, beyond_gap));
        }
        let mut epoch = vec![LAYOUT];
        put_varint(&mut epoch, FIRST_START_MS);
        rows.insert(vec![MAP_ROW].into(), epoch.into());
        rows
    }
}

fn random_id(rng: &mut SimRng) -> [u8; 16] {
    (u128::from(rng.any()) << 64 | u128::from(rng.any())).to_be_bytes()
}

fn encode_entry(written_ms: u64, key: &[u8], value: &[u8]) -> Bytes {
    let mut out = vec![LAYOUT];
    out.put_u64(Hlc::new(written_ms, 0).to_u64());
    // Not parked, no other writer, no births.
    out.put_slice(&[0, 0, 0]);
    put_varint(&mut out, key.len() as u64);
    out.put_slice(key);
    out.put_slice(value);
    out.into()
}

fn encode_log(base: u64, collected: u64, beyond_gap: Option<(u64, u64)>) -> Bytes {
    let mut out = vec![LAYOUT];
    put_varint(&mut out, base);
    put_varint(&mut out, collected);
    out.put_u8(u8::from(beyond_gap.is_some()));
    if let Some((first, last)) = beyond_gap {
        put_varint(&mut out, first);
        put_varint(&mut out, last);
    }
    // No dead ranges.
    out.put_u8(0);
    out.into()
}

fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    out.put_u8(number as u8);
}
