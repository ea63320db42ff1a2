// SPDX-License-Identifier: Apache-2.0

//! The local copy of the log of one incarnation of one writer.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::audit::AuditKey;
use crate::delta::MAX_SEQ;
use crate::digest::Summary;
use crate::ranges::{Coverage, RangeSet};

use super::entry::{Entry, LogName};

/// Maximum number of ranges in the cloud, and in the dead set. As in the registry, further holes
/// must be fetched first.
pub(super) const MAX_RANGES: usize = 1024;

/// From this size on, an entry keeps its hash. That adds at most 3 % to its memory.
const MIN_KEPT_BYTES: usize = 1024;

/// The bits of a summary's `cloud` that hold how far the cloud reaches beyond the base. They let a
/// replica that is further ahead see that it lacks nothing. The other bits are a hash.
const REACH: u64 = u32::MAX as u64;

/// Returns true if, judging by the summaries, `theirs` may have operations that `ours` lacks.
pub(super) fn has_more(theirs: &Summary, ours: &Summary) -> bool {
    let reach = theirs.cloud & REACH;
    let far = reach == REACH || theirs.base.saturating_add(reach) > ours.base;
    theirs.base > ours.base || theirs.cloud != 0 && theirs.cloud != ours.cloud && far
}

/// The last applied operation, or a lower one if the cloud reaches very far.
pub(super) fn top(summary: &Summary) -> u64 {
    summary.base.saturating_add(summary.cloud & REACH)
}

/// The summary of a log without operations.
pub(super) fn empty_summary(name: LogName) -> Summary {
    Summary {
        origin: name.origin,
        inc: name.inc,
        base: 0,
        cloud: 0,
        audit: 0,
        settled: true,
    }
}

pub(super) fn has_operations(summary: &Summary) -> bool {
    summary.base > 0 || summary.cloud != 0
}

/// One log. Operations that are applied and have no live entry were replaced by later
/// values of their keys.
#[derive(Clone, Debug)]
pub(super) struct Log {
    pub(super) name: Arc<LogName>,
    pub(super) applied: Coverage,
    /// Operations not applied whose entries are known to be dead.
    pub(super) dead: RangeSet,
    pub(super) live: BTreeMap<u64, Arc<Entry>>,
    /// The last operation whose removal was collected. A peer that lacks it cannot learn from this
    /// replica what it removed.
    pub(super) collected: u64,
    /// The sum of the hashes of all live values. Removals are not in it, because
    /// replicas collect them at different times.
    pub(super) audit: u128,
    /// The hashes of the large live values, so that replacing one does not read it again.
    pub(super) kept_hashes: BTreeMap<u64, u128>,
    /// The writer still wrote this log when the last of its operations arrived here.
    pub(super) was_current: bool,
}

impl Log {
    pub(super) fn new(name: LogName) -> Self {
        Self {
            name: Arc::new(name),
            applied: Coverage::default(),
            dead: RangeSet::new(),
            live: BTreeMap::new(),
            collected: 0,
            audit: 0,
            kept_hashes: BTreeMap::new(),
            was_current: false,
        }
    }

    pub(super) fn link(&mut self, entry: &Arc<Entry>, key: &AuditKey) {
        let hash = audit_hash(entry, key);
        self.audit = self.audit.wrapping_add(hash);
        if entry.pair.bytes() >= MIN_KEPT_BYTES {
            self.kept_hashes.insert(entry.seq, hash);
        }
        let before = self.live.insert(entry.seq, Arc::clone(entry));
        debug_assert!(before.is_none(), "{entry:?} has the same dot as {before:?}");
    }

    pub(super) fn unlink(&mut self, entry: &Entry, key: &AuditKey) {
        let gone = self.live.remove(&entry.seq);
        debug_assert!(gone.is_some(), "{entry:?} is not there");
        let kept = self.kept_hashes.remove(&entry.seq);
        let hash = kept.unwrap_or_else(|| audit_hash(entry, key));
        self.audit = self.audit.wrapping_sub(hash);
    }

    /// Marks `(from, to]` as applied. The caller has checked [`Coverage::admits`].
    pub(super) fn cover(&mut self, from: u64, to: u64) {
        let taken = self.applied.extend(from, to, MAX_RANGES);
        debug_assert!(taken.is_ok(), "the caller did not check `admits`");
        self.dead.remove(from.saturating_add(1), to);
        self.dead.remove(0, self.applied.base);
        // A dead range may have been split. The audit catches the effects of a dropped range.
        if self.dead.len() > MAX_RANGES
            && let Some((first, last)) = self.dead.iter().last()
        {
            self.dead.remove(first, last);
        }
    }

    pub(super) fn has_values(&self) -> bool {
        self.live.values().any(|entry| !entry.is_removal())
    }

    pub(super) fn summary(&self, key: &AuditKey) -> Summary {
        let ranges = self.applied.cloud.iter();
        let cloud = if self.applied.cloud.is_empty() {
            0
        } else {
            let hash = key.words(ranges.flat_map(|(first, last)| [first, last])) as u64;
            let reach = (self.applied.top() - self.applied.base).min(REACH);
            hash & !REACH | reach
        };
        Summary {
            origin: self.name.origin,
            inc: self.name.inc,
            base: self.applied.base,
            cloud,
            audit: self.audit,
            settled: self.applied.cloud.is_empty(),
        }
    }

    /// Panics if an invariant is violated.
    pub(super) fn check(&self, key: &AuditKey) {
        assert!(
            is_sound(&self.applied, &self.dead, self.collected),
            "{self:?}"
        );
        let mut audit = 0u128;
        for (seq, entry) in &self.live {
            assert_eq!((*self.name, *seq), entry.dot());
            assert!(self.applied.contains(*seq), "{entry:?} is not applied");
            audit = audit.wrapping_add(audit_hash(entry, key));
        }
        assert_eq!(audit, self.audit, "{:?}", self.name);
        assert!(
            self.kept_hashes
                .keys()
                .all(|seq| self.live.contains_key(seq))
        );
    }
}

/// Returns an entry's contribution to the audit hash.
fn audit_hash(entry: &Entry, key: &AuditKey) -> u128 {
    if entry.is_removal() {
        0
    } else {
        key.entry(&entry.add())
    }
}

/// Returns true if a log's state is valid: the cloud lies beyond the base, no operation is both
/// applied and dead, and `collected` is not beyond the applied operations.
pub(super) fn is_sound(applied: &Coverage, dead: &RangeSet, collected: u64) -> bool {
    let Coverage { base, cloud } = applied;
    let last = applied.top().max(dead.last().unwrap_or(0)).max(*base);
    let beyond = |first: u64| first.saturating_sub(1) > *base;
    let apart = |(first, last)| first > *base && cloud.missing(first, last) == [(first, last)];
    cloud.len() <= MAX_RANGES
        && dead.len() <= MAX_RANGES
        && last <= MAX_SEQ
        && collected <= applied.top()
        && cloud.iter().all(|(first, _)| beyond(first))
        && dead.iter().all(apart)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Add, Hlc, NodeId, Pair};

    #[test]
    fn the_audit_is_that_of_the_live_values_at_any_size() {
        let key = AuditKey::default();
        let mut log = Log::new(LogName::new(NodeId([1; 16]), 1));
        let sizes = [0, 1, MIN_KEPT_BYTES - 2, MIN_KEPT_BYTES - 1, 24 << 10];
        log.cover(0, sizes.len() as u64);
        let mut entries = Vec::new();
        for (seq, size) in (1..).zip(sizes) {
            let add = Add {
                seq,
                hlc: Hlc::from_u64(seq),
                writer: None,
                pair: Pair::new(b"k", &vec![7; size]),
            };
            let entry = Arc::new(Entry::new(&log.name, add, Vec::new(), Duration::ZERO));
            log.link(&entry, &key);
            log.check(&key);
            entries.push(entry);
        }
        assert_eq!(log.kept_hashes.len(), 2);
        for entry in entries {
            log.unlink(&entry, &key);
            log.check(&key);
        }
        assert_eq!(log.audit, 0);
    }
}
