// SPDX-License-Identifier: Apache-2.0

//! The logs of all origins.

use std::sync::Arc;

use crate::node_id::NodeId;
use crate::origin::Slot;

/// All logs by origin, in the 256 buckets of the digest.
///
/// Clones share a bucket until it is written to, so that 10,000 simulated nodes can hold one
/// directory of 10,000 members. A bucket is a sorted vector: an empty log takes 40 bytes in it,
/// and up to twice that in a tree. Even if an attacker fills one bucket with 16,384 chosen keys,
/// an insertion takes only microseconds.
#[derive(Clone, Debug)]
pub(crate) struct Slots {
    buckets: Box<[Arc<Vec<Slot>>]>,
    len: usize,
}

impl Slots {
    pub(crate) fn new() -> Self {
        let empty = Arc::new(Vec::new());
        Self {
            buckets: vec![empty; 256].into(),
            len: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn slot(&self, origin: NodeId) -> Option<&Slot> {
        let bucket = self.bucket(origin.bucket());
        let at = position(bucket, origin).ok()?;
        Some(&bucket[at])
    }

    /// Returns the slot for writing. Copies its bucket first if that is shared.
    pub(crate) fn slot_mut(&mut self, origin: NodeId) -> Option<&mut Slot> {
        let bucket = &mut self.buckets[usize::from(origin.bucket())];
        let at = position(bucket, origin).ok()?;
        Some(&mut Arc::make_mut(bucket)[at])
    }

    /// Inserts a slot and returns the previous slot of that origin.
    pub(crate) fn insert(&mut self, slot: Slot) -> Option<Slot> {
        let bucket = &mut self.buckets[usize::from(slot.origin.bucket())];
        match position(bucket, slot.origin) {
            Ok(at) => Some(std::mem::replace(&mut Arc::make_mut(bucket)[at], slot)),
            Err(at) => {
                let bucket = Arc::make_mut(bucket);
                // Grow by a little instead of doubling: there are many small buckets.
                if bucket.len() == bucket.capacity() {
                    bucket.reserve_exact(1 + bucket.len() / 64);
                }
                bucket.insert(at, slot);
                self.len += 1;
                None
            }
        }
    }

    pub(crate) fn remove(&mut self, origin: NodeId) -> Option<Slot> {
        let bucket = &mut self.buckets[usize::from(origin.bucket())];
        let at = position(bucket, origin).ok()?;
        self.len -= 1;
        Some(Arc::make_mut(bucket).remove(at))
    }

    pub(crate) fn bucket(&self, bucket: u8) -> &[Slot] {
        &self.buckets[usize::from(bucket)]
    }

    /// All slots, by ascending origin.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Slot> {
        self.buckets.iter().flat_map(|bucket| bucket.iter())
    }
}

fn position(bucket: &[Slot], origin: NodeId) -> Result<usize, usize> {
    bucket.binary_search_by(|slot| slot.origin.cmp(&origin))
}
