// SPDX-License-Identifier: Apache-2.0

//! Shortcuts for simulations: start from a converged cluster, and fit a thousand nodes into the
//! memory of one machine.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use barrel_ormap::delta::MAX_CHUNK;
use barrel_ormap::{Delta, Pair, Want};

use crate::node::Node;
use crate::stores::{Arrival, Piece};
use crate::topic::Topic;
use crate::wire;
use crate::{NodeId, Now};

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

impl Node {
    /// Stores the entries from other nodes in `pool` from now on.
    pub fn share_entries(&mut self, pool: Arc<Pool>) {
        self.stores.pool = Some(pool);
    }

    /// Verifies and stores a copy of another node's record, as if it had arrived over a link. Does
    /// nothing if either node has no directory.
    pub fn import_record(&mut self, now: Now, other: &Self) {
        let Some(directory) = &other.stores.directory else {
            return;
        };
        let want = Want::after(other.id(), directory.incarnation(), 0);
        for delta in directory.answer(&want, MAX_CHUNK) {
            let bytes = wire::encode_piece(&Piece::Log(delta));
            if let Ok(piece) = wire::decode_piece(Topic::DIRECTORY, bytes) {
                let applied =
                    self.apply_piece(now, other.id(), Topic::DIRECTORY, piece, Arrival::Answer);
                debug_assert!(applied.is_ok(), "an honest record: {applied:?}");
            }
        }
        self.pump(now);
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
