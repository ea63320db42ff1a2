// SPDX-License-Identifier: Apache-2.0

//! A sorted table in copy-on-write chunks.
//!
//! A clone costs one pointer per chunk, and a write copies only a chunk that is shared. So 10,000
//! simulated nodes can share one directory, and a real node never copies.

use std::cmp::Ordering;
use std::sync::Arc;

/// Maximum elements per chunk: 2 kB with the usual 32-byte elements. Larger chunks cost more to
/// copy, smaller ones more to search.
const CHUNK: usize = 64;

/// A chunk's capacity grows by this many elements at a time.
const STEP: usize = 8;

/// The caller defines the order: each method takes a function that compares an element with the
/// one sought.
#[derive(Clone, Debug)]
pub(crate) struct Sorted<T> {
    /// No chunk is empty.
    chunks: Vec<Arc<Vec<T>>>,
    len: usize,
}

impl<T: Clone> Sorted<T> {
    pub(crate) fn new() -> Self {
        Self {
            chunks: Vec::new(),
            len: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, order: impl Fn(&T) -> Ordering) -> Option<&T> {
        let (chunk, at) = self.find(order).ok()?;
        Some(&self.chunks[chunk][at])
    }

    /// Inserts an element and returns the one that it replaces.
    pub(crate) fn insert(&mut self, order: impl Fn(&T) -> Ordering, value: T) -> Option<T> {
        match self.find(order) {
            Ok((chunk, at)) => {
                let old = &mut Arc::make_mut(&mut self.chunks[chunk])[at];
                Some(std::mem::replace(old, value))
            }
            Err((chunk, at)) => {
                self.add(chunk, at, value);
                None
            }
        }
    }

    pub(crate) fn remove(&mut self, order: impl Fn(&T) -> Ordering) -> Option<T> {
        let (chunk, at) = self.find(order).ok()?;
        let elements = Arc::make_mut(&mut self.chunks[chunk]);
        let old = elements.remove(at);
        self.len -= 1;
        if elements.is_empty() {
            self.chunks.remove(chunk);
        } else {
            self.merge(chunk);
        }
        Some(old)
    }

    pub(crate) fn nth(&self, mut at: usize) -> Option<&T> {
        for chunk in &self.chunks {
            if at < chunk.len() {
                return Some(&chunk[at]);
            }
            at -= chunk.len();
        }
        None
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.chunks.iter().flat_map(|chunk| chunk.iter())
    }

    /// The chunk and offset of the element (`Ok`), or of its insertion point (`Err`).
    fn find(&self, order: impl Fn(&T) -> Ordering) -> Result<(usize, usize), (usize, usize)> {
        let after = self
            .chunks
            .partition_point(|chunk| order(&chunk[0]) != Ordering::Greater);
        let chunk = after.saturating_sub(1);
        match self.chunks.get(chunk) {
            None => Err((0, 0)),
            Some(elements) => match elements.binary_search_by(order) {
                Ok(at) => Ok((chunk, at)),
                Err(at) => Err((chunk, at)),
            },
        }
    }

    fn add(&mut self, chunk: usize, at: usize, value: T) {
        self.len += 1;
        let Some(shared) = self.chunks.get_mut(chunk) else {
            self.chunks.push(Arc::new(vec![value]));
            return;
        };
        let elements = Arc::make_mut(shared);
        // Grow in small steps, because a directory rarely grows and is long-lived.
        if elements.len() == elements.capacity() {
            elements.reserve_exact(STEP);
        }
        elements.insert(at, value);
        if elements.len() > CHUNK {
            let upper = elements.split_off(elements.len() / 2);
            elements.shrink_to_fit();
            self.chunks.insert(chunk + 1, Arc::new(upper));
        }
    }

    /// Merges a chunk with the next one if together they fill at most half a chunk.
    fn merge(&mut self, chunk: usize) {
        let Some(next) = self.chunks.get(chunk + 1) else {
            return;
        };
        if self.chunks[chunk].len() + next.len() <= CHUNK / 2 {
            let next = self.chunks.remove(chunk + 1);
            let elements = Arc::make_mut(&mut self.chunks[chunk]);
            elements.reserve_exact(next.len());
            elements.extend(next.iter().cloned());
        }
    }

    /// Asserts that the chunk sizes are within bounds and the elements are sorted.
    pub(crate) fn check(&self, before: impl Fn(&T, &T) -> bool) {
        let total: usize = self.chunks.iter().map(|chunk| chunk.len()).sum();
        assert_eq!(total, self.len, "the length is that of all chunks");
        assert!(
            self.chunks
                .iter()
                .all(|chunk| (1..=CHUNK).contains(&chunk.len())),
            "no chunk is empty or too long"
        );
        let rising = self.iter().zip(self.iter().skip(1));
        assert!(rising.into_iter().all(|(a, b)| before(a, b)), "sorted");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn it_behaves_like_a_set(steps in prop::collection::vec((any::<bool>(), 0u16..400), 0..1_500)) {
            let (mut table, mut model) = (Sorted::new(), BTreeSet::new());
            for (insert, value) in steps {
                if insert {
                    let known = table.insert(|old: &u16| old.cmp(&value), value).is_some();
                    prop_assert_eq!(known, !model.insert(value));
                } else {
                    let known = table.remove(|old| old.cmp(&value)).is_some();
                    prop_assert_eq!(known, model.remove(&value));
                }
            }
            table.check(|a, b| a < b);
            prop_assert!(table.iter().eq(model.iter()));
            for (at, value) in model.iter().enumerate() {
                prop_assert_eq!(table.nth(at), Some(value));
                prop_assert_eq!(table.get(|old| old.cmp(value)), Some(value));
            }
            prop_assert_eq!(table.nth(model.len()), None);
        }
    }

    #[test]
    fn a_clone_shares_all_unchanged_chunks() {
        let mut table = Sorted::new();
        for value in 0..1_000 {
            table.insert(|old: &i32| old.cmp(&value), value);
        }
        let mut copy = table.clone();
        copy.insert(|old| old.cmp(&500), 500);
        let apart = table.chunks.iter().zip(&copy.chunks);
        assert_eq!(apart.filter(|(a, b)| !Arc::ptr_eq(a, b)).count(), 1);
    }
}
