// SPDX-License-Identifier: Apache-2.0

//! Shares entries between the nodes of a simulation.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use barrel_ormap::{Delta, Pair};

use crate::NodeId;

/// The entries of one incarnation of a node, by sequence number.
type Log = BTreeMap<u64, Pair>;

/// Shares one copy of each entry between nodes, so that 1,000 replicas of 100,000 entries fit into
/// memory. Entries are never removed.
#[derive(Debug, Default)]
pub struct Pool {
    // Guards the shared entries. Nothing blocks under this lock.
    logs: Mutex<BTreeMap<(NodeId, u64), Log>>,
}

impl Pool {
    /// Replaces the entries of `delta` with the shared copies, where they are equal.
    pub(crate) fn share(&self, delta: &mut Delta) {
        let mut logs = self.logs.lock().unwrap_or_else(PoisonError::into_inner);
        let log = logs.entry((delta.origin, delta.inc)).or_default();
        for add in &mut delta.adds {
            let known = log.entry(add.seq).or_insert_with(|| add.pair.clone());
            if *known == add.pair {
                add.pair = known.clone();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use barrel_ormap::{Config, Hlc, Registry};

    use super::*;

    #[test]
    fn only_equal_entries_are_shared() {
        let me = NodeId::from(1);
        let delta = |value: &[u8]| {
            let mut owner = Registry::new(me, 1, Config::default());
            assert_eq!(owner.insert(b"key", value, Hlc::ZERO), Ok(()));
            owner.poll_delta().expect("one write")
        };
        let pool = Pool::default();
        let shared = |value: &[u8]| {
            let mut delta = delta(value);
            pool.share(&mut delta);
            delta
        };
        let (one, same, other) = (shared(b"pid"), shared(b"pid"), shared(b"tid"));
        let address = |delta: &Delta| delta.adds[0].pair.value().as_ptr();
        assert_eq!(address(&one), address(&same));
        assert_eq!(other, delta(b"tid"));
    }
}
