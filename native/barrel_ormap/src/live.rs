// SPDX-License-Identifier: Apache-2.0

//! The live entries of one log.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};
use std::ops::Bound::{Excluded, Included};

use crate::hlc::Hlc;
use crate::pair::Pair;

/// Up to this many entries are kept in a vector, at 32 bytes each. A B-tree allocates space for
/// eleven at a time and takes about 60 bytes per entry.
const FEW: usize = 32;

/// An entry. Its dot is its key in [`Live`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) hlc: Hlc,
    pub(crate) pair: Pair,
}

/// Entries by dot, in a representation that depends on their number. Most logs of the directory
/// have one entry, and those of the service registry up to thousands.
#[derive(Clone, Debug, Default)]
pub(crate) enum Live {
    #[default]
    Empty,
    One(u64, Entry),
    Few(Vec<(u64, Entry)>),
    Many(BTreeMap<u64, Entry>, Option<Box<KeyIndex>>),
}

/// The hash of the key and the dot of each entry. It takes about 25 bytes per entry.
#[derive(Clone, Debug)]
pub(crate) struct KeyIndex(BTreeSet<(u64, u64)>);

fn hash_key(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    hasher.finish()
}

impl Live {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Empty => 0,
            Self::One(..) => 1,
            Self::Few(few) => few.len(),
            Self::Many(many, _) => many.len(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn entry(&self, seq: u64) -> Option<&Entry> {
        match self {
            Self::Empty => None,
            Self::One(dot, entry) => (*dot == seq).then_some(entry),
            Self::Few(few) => {
                let at = few.binary_search_by_key(&seq, |entry| entry.0).ok()?;
                Some(&few[at].1)
            }
            Self::Many(many, _) => many.get(&seq),
        }
    }

    /// The entries of the operations `(from, to]`, ascending.
    pub(crate) fn range(&self, from: u64, to: u64) -> impl Iterator<Item = (u64, &Entry)> {
        let (one, few, many) = match self {
            Self::Empty => (None, None, None),
            Self::One(dot, entry) => (
                (from < *dot && *dot <= to).then_some((*dot, entry)),
                None,
                None,
            ),
            Self::Few(few) => {
                let start = few.partition_point(|entry| entry.0 <= from);
                let end = few.partition_point(|entry| entry.0 <= to).max(start);
                (
                    None,
                    Some(few[start..end].iter().map(|(dot, entry)| (*dot, entry))),
                    None,
                )
            }
            // `BTreeMap::range` panics if the range ends before it begins.
            Self::Many(many, _) => {
                let range = (Excluded(from), Included(to));
                let part = (from < to).then(|| many.range(range).map(|(dot, entry)| (*dot, entry)));
                (None, None, part)
            }
        };
        let (few, many) = (few.into_iter().flatten(), many.into_iter().flatten());
        one.into_iter().chain(few).chain(many)
    }

    /// All entries, ascending.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &Entry)> {
        self.range(0, u64::MAX)
    }

    /// Makes [`Live::with_key`] fast from now on. Only a log that has had a hole needs that.
    pub(crate) fn index_keys(&mut self) {
        if let Self::Many(many, index @ None) = self {
            let dots = many.iter();
            let dots = dots.map(|(seq, entry)| (hash_key(entry.pair.key()), *seq));
            *index = Some(Box::new(KeyIndex(dots.collect())));
        }
    }

    /// Whether [`Live::index_keys`] would change anything.
    pub(crate) fn lacks_index(&self) -> bool {
        matches!(self, Self::Many(_, None))
    }

    /// The entries that have this key, ascending.
    pub(crate) fn with_key(&self, key: &[u8]) -> Vec<(u64, &Entry)> {
        let has_key = |(_, entry): &(u64, &Entry)| entry.pair.key() == key;
        let Self::Many(many, Some(index)) = self else {
            return self.iter().filter(has_key).collect();
        };
        let hash = hash_key(key);
        let dots = index.0.range((hash, 0)..=(hash, u64::MAX));
        let entries = dots.filter_map(|(_, seq)| Some((*seq, many.get(seq)?)));
        entries.filter(has_key).collect()
    }

    /// Inserts an entry and returns the previous entry with that dot.
    pub(crate) fn insert(&mut self, seq: u64, entry: Entry) -> Option<Entry> {
        match self {
            Self::Empty => *self = Self::One(seq, entry),
            Self::One(dot, old) if *dot == seq => return Some(std::mem::replace(old, entry)),
            Self::One(..) => {
                self.grow();
                return self.insert(seq, entry);
            }
            Self::Few(few) => match few.binary_search_by_key(&seq, |entry| entry.0) {
                Ok(at) => return Some(std::mem::replace(&mut few[at].1, entry)),
                Err(_) if few.len() == FEW => {
                    self.grow();
                    return self.insert(seq, entry);
                }
                Err(at) => few.insert(at, (seq, entry)),
            },
            Self::Many(many, None) => return many.insert(seq, entry),
            Self::Many(many, Some(index)) => {
                let hash = hash_key(entry.pair.key());
                let old = many.insert(seq, entry);
                if let Some(old) = &old {
                    index.0.remove(&(hash_key(old.pair.key()), seq));
                }
                index.0.insert((hash, seq));
                return old;
            }
        }
        None
    }

    /// Removes and returns an entry.
    pub(crate) fn remove(&mut self, seq: u64) -> Option<Entry> {
        let entry = match self {
            Self::Empty => None,
            Self::One(dot, _) if *dot != seq => None,
            Self::One(..) => match std::mem::take(self) {
                Self::One(_, entry) => Some(entry),
                _ => None,
            },
            Self::Few(few) => {
                let at = few.binary_search_by_key(&seq, |entry| entry.0).ok()?;
                Some(few.remove(at).1)
            }
            Self::Many(many, index) => many.remove(&seq).inspect(|entry| {
                if let Some(index) = index {
                    index.0.remove(&(hash_key(entry.pair.key()), seq));
                }
            }),
        };
        if entry.is_some() {
            self.shrink();
        }
        entry
    }

    fn grow(&mut self) {
        *self = match std::mem::take(self) {
            Self::One(dot, entry) => Self::Few(vec![(dot, entry)]),
            Self::Few(few) => Self::Many(few.into_iter().collect(), None),
            other => other,
        };
    }

    /// Switches to a smaller representation. A tree shrinks only at half of `FEW`, to avoid
    /// switching back and forth.
    fn shrink(&mut self) {
        *self = match std::mem::take(self) {
            Self::Few(few) if few.len() < 2 => match few.into_iter().next() {
                Some((dot, entry)) => Self::One(dot, entry),
                None => Self::Empty,
            },
            Self::Many(many, _) if many.len() <= FEW / 2 => Self::Few(many.into_iter().collect()),
            other => other,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn entry(number: u64) -> Entry {
        Entry {
            hlc: Hlc::from_u64(number),
            pair: Pair::new(&[(number % 7) as u8], b""),
        }
    }

    #[test]
    fn an_entry_has_the_expected_size() {
        if size_of::<usize>() == 8 {
            assert_eq!(size_of::<(u64, Entry)>(), 32);
            assert!(size_of::<Live>() <= 40, "one entry plus the enum tag");
        }
    }

    proptest! {
        #[test]
        fn every_representation_matches_a_btree_map(ops in prop::collection::vec((any::<bool>(), 1u64..100), 1..300)) {
            let (mut live, mut model) = (Live::default(), BTreeMap::new());
            for (number, (add, seq)) in ops.into_iter().enumerate() {
                let entry = entry(number as u64);
                if add {
                    prop_assert_eq!(live.insert(seq, entry.clone()), model.insert(seq, entry));
                } else {
                    prop_assert_eq!(live.remove(seq), model.remove(&seq));
                }
                if number % 100 == 99 {
                    live.index_keys();
                }
                let key = [(seq % 7) as u8];
                let all = model.iter().map(|(dot, entry)| (*dot, entry));
                let with_key: Vec<_> = all.filter(|(_, entry)| entry.pair.key() == key).collect();
                prop_assert_eq!(live.with_key(&key), with_key);
                prop_assert_eq!(live.len(), model.len());
                prop_assert_eq!(live.entry(seq), model.get(&seq));
                prop_assert!(live.iter().eq(model.iter().map(|(dot, entry)| (*dot, entry))));
                let part = live.range(seq, seq + 20);
                prop_assert!(part.eq(model.range(seq + 1..=seq + 20).map(|(dot, entry)| (*dot, entry))));
                prop_assert_eq!(live.range(seq, seq - 1).count(), 0);
            }
        }
    }
}
