// SPDX-License-Identifier: Apache-2.0

//! The table of members and their records, indexed by id and by name.
//!
//! With 16-byte ids an entry takes 32 bytes, plus 16 in the name index, besides its
//! `RecordSummary`. The status of a member is in `exceptions.rs`.

use std::cmp::Ordering;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use crate::sorted::Sorted;
use crate::summary::RecordSummary;

/// A member whose record is known.
#[derive(Clone, Debug)]
pub(crate) struct Entry<P> {
    pub(crate) member: P,
    pub(crate) summary: Arc<RecordSummary>,
    /// When the record expires, in seconds of the local clock.
    pub(crate) expires: u32,
    /// The age that the record had when it arrived here, in seconds.
    pub(crate) inherited: u32,
}

/// All records that a node knows. A clone shares its memory with the original.
#[derive(Clone, Debug)]
pub struct Directory<P> {
    entries: Sorted<Entry<P>>,
    /// The ids of `entries`, sorted by name.
    names: Sorted<P>,
    /// Number of members whose key is not pinned.
    unpinned: usize,
}

/// Converts to whole seconds, rounding up so that a record never expires early.
pub(crate) fn seconds(at: Duration) -> u32 {
    let rounded = at
        .as_secs()
        .saturating_add(u64::from(at.subsec_nanos() > 0));
    u32::try_from(rounded).unwrap_or(u32::MAX)
}

impl<P: Copy + Ord + Debug> Directory<P> {
    pub(crate) fn new() -> Self {
        Self {
            entries: Sorted::new(),
            names: Sorted::new(),
            unpinned: 0,
        }
    }

    pub(crate) fn unpinned(&self) -> usize {
        self.unpinned
    }

    /// Number of members.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the directory is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn get(&self, member: P) -> Option<&Entry<P>> {
        self.entries.get(|entry| entry.member.cmp(&member))
    }

    pub(crate) fn contains(&self, member: P) -> bool {
        self.get(member).is_some()
    }

    /// The member that has this name.
    pub(crate) fn holder(&self, name: &str) -> Option<P> {
        self.names.get(|&other| self.compare(other, name)).copied()
    }

    pub(crate) fn nth(&self, at: usize) -> Option<&Entry<P>> {
        self.entries.nth(at)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Entry<P>> {
        self.entries.iter()
    }

    /// Inserts or replaces an entry. No other member may have its name.
    pub(crate) fn insert(&mut self, entry: Entry<P>) {
        let (member, name) = (entry.member, entry.summary.name.clone());
        let renamed = self
            .get(member)
            .is_none_or(|known| known.summary.name != entry.summary.name);
        if renamed {
            self.remove(member);
        }
        self.unpinned += usize::from(!entry.summary.pinned);
        let old = self
            .entries
            .insert(|other| other.member.cmp(&member), entry);
        self.unpinned -= usize::from(old.is_some_and(|old| !old.summary.pinned));
        if renamed {
            let entries = &self.entries;
            let order = |&other: &P| compare(entries, other, &name);
            self.names.insert(order, member);
        }
    }

    pub(crate) fn remove(&mut self, member: P) -> Option<Arc<RecordSummary>> {
        let name = self.get(member)?.summary.name.clone();
        let entries = &self.entries;
        self.names.remove(|&other| compare(entries, other, &name));
        let entry = self.entries.remove(|entry| entry.member.cmp(&member))?;
        self.unpinned -= usize::from(!entry.summary.pinned);
        Some(entry.summary)
    }

    fn compare(&self, other: P, name: &str) -> Ordering {
        compare(&self.entries, other, name)
    }

    pub(crate) fn check(&self) {
        self.entries.check(|a, b| a.member < b.member);
        assert_eq!(
            self.names.len(),
            self.entries.len(),
            "the name index is complete"
        );
        let unpinned = self.iter().filter(|entry| !entry.summary.pinned).count();
        assert_eq!(
            self.unpinned, unpinned,
            "the count of unpinned members is right"
        );
        self.names.check(|&a, &b| match (self.get(a), self.get(b)) {
            (Some(a), Some(b)) => a.summary.name < b.summary.name,
            _ => false,
        });
    }
}

/// Compares the name of member `other` with `name`. Every id in the name index has an entry.
fn compare<P: Copy + Ord>(entries: &Sorted<Entry<P>>, other: P, name: &str) -> Ordering {
    let entry = entries.get(|entry| entry.member.cmp(&other));
    entry.map_or(Ordering::Less, |entry| (*entry.summary.name).cmp(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(member: u8, name: &str) -> Entry<u8> {
        let summary = RecordSummary {
            name: name.into(),
            incarnation: 1,
            seq: 1,
            ttl: Duration::ZERO,
            pinned: false,
        };
        Entry {
            member,
            summary: Arc::new(summary),
            expires: 0,
            inherited: 0,
        }
    }

    #[test]
    fn a_member_is_found_by_its_latest_name_only() {
        let mut directory = Directory::new();
        directory.insert(entry(1, "b"));
        directory.insert(entry(2, "a"));
        directory.insert(entry(1, "c"));
        directory.check();
        assert_eq!(directory.holder("c"), Some(1));
        assert_eq!(directory.holder("b"), None);
        assert_eq!(directory.holder("a"), Some(2));
        directory.remove(1);
        directory.check();
        assert_eq!(directory.holder("c"), None);
        assert_eq!(directory.len(), 1);
    }

    #[test]
    fn an_entry_of_a_sixteen_byte_key_takes_32_bytes() {
        assert!(size_of::<Entry<[u8; 16]>>() <= 32);
    }

    #[test]
    fn seconds_are_rounded_up_and_never_wrap() {
        assert_eq!(seconds(Duration::from_millis(1_001)), 2);
        assert_eq!(seconds(Duration::from_secs(2)), 2);
        assert_eq!(seconds(Duration::MAX), u32::MAX);
    }
}
