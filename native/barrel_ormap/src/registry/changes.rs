// SPDX-License-Identifier: Apache-2.0

//! The queue of changes for the reader of the registry.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::delta::Removal;
use crate::hlc::Hlc;
use crate::live::{Entry, Live};
use crate::node_id::NodeId;
use crate::origin::{Body, Effect};
use crate::pair::Pair;

/// A change of the visible entries, which are those of origins that are not hidden. Each change
/// is reported once, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// An entry has become visible.
    Added {
        /// The entry's origin.
        origin: NodeId,
        /// Key and value.
        pair: Pair,
        /// When it was written.
        hlc: Hlc,
    },
    /// An entry has a new value.
    Replaced {
        /// The entry's origin.
        origin: NodeId,
        /// Key and new value.
        pair: Pair,
        /// When it was written.
        hlc: Hlc,
    },
    /// An entry is no longer visible.
    Removed {
        /// The entry's origin.
        origin: NodeId,
        /// Key and last value.
        pair: Pair,
        /// The reason.
        gone: RemovalCause,
    },
    /// The reader was too slow and must discard its state. All visible entries follow.
    Reset,
    /// All entries that were visible at the [`Change::Reset`] have been reported.
    Complete,
}

/// Why an entry is no longer visible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RemovalCause {
    /// Its origin removed it.
    Removed,
    /// Its origin is unreachable. The entry is shown again when the origin returns.
    Hidden,
    /// Its origin has left the cluster.
    Departed,
    /// Its origin has started a new incarnation.
    Restarted,
    /// Its origin was forgotten to make room for another.
    Forgotten,
}

/// The queued changes. When all entries of an origin appear or disappear at once, they are queued
/// as one item and expanded only when they are read.
#[derive(Clone, Debug, Default)]
pub(crate) struct Changes(VecDeque<Queued>);

#[derive(Clone, Debug)]
enum Queued {
    One(Change),
    All {
        origin: NodeId,
        body: Arc<Body>,
        /// Dots to skip because their key has a later entry, in ascending order.
        superseded: Vec<u64>,
        /// Why the entries disappear; `None` if they appear.
        gone: Option<RemovalCause>,
        /// Entries up to this dot have been reported.
        reported: u64,
    },
}

impl Changes {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    pub(crate) fn push(&mut self, change: Change) {
        self.0.push_back(Queued::One(change));
    }

    /// Queues the changes that `effect` made: one for each key, in the order of the origin's
    /// operations. The removals of a live set name no operation, and come last.
    ///
    /// While operations are missing, a key may have two entries, and the later one is visible. In
    /// that case `others` must hold all live entries of the origin.
    pub(crate) fn push_effect(&mut self, origin: NodeId, effect: Effect, others: Option<&Live>) {
        let Effect {
            mut added,
            removed,
            mut removals,
            ..
        } = effect;
        if let ([_], [], None) = (&added[..], &removed[..], others) {
            for (_, Entry { hlc, pair }) in added.drain(..) {
                self.push(Change::Added { origin, pair, hlc });
            }
            return;
        }
        added.sort_unstable_by_key(|new| new.0);
        let mut visible: BTreeMap<&[u8], Visible<'_>> = BTreeMap::new();
        for (seq, entry) in &removed {
            let visible = visible.entry(entry.pair.key()).or_default();
            visible.before = later(visible.before, (*seq, entry));
        }
        for (seq, entry) in &added {
            let visible = visible.entry(entry.pair.key()).or_default();
            visible.after = later(visible.after, (*seq, entry));
        }
        let is_new = |seq: u64| added.binary_search_by_key(&seq, |new| new.0).is_ok();
        for (key, visible) in &mut visible {
            let same_key = others.into_iter().flat_map(|live| live.with_key(key));
            for (seq, entry) in same_key.filter(|(seq, _)| !is_new(*seq)) {
                visible.before = later(visible.before, (seq, entry));
                visible.after = later(visible.after, (seq, entry));
            }
        }
        removals.sort_unstable_by_key(|removal| removal.seq);
        let mut visible: Vec<_> = visible.into_values().collect();
        visible.sort_by_cached_key(|visible| visible.position(&removals));
        for Visible { before, after } in visible {
            let change = match (before, after) {
                (before, after) if before == after => continue,
                (Some((_, old)), None) => Change::Removed {
                    origin,
                    pair: old.pair.clone(),
                    gone: RemovalCause::Removed,
                },
                (None, Some((_, new))) => Change::Added {
                    origin,
                    pair: new.pair.clone(),
                    hlc: new.hlc,
                },
                (_, Some((_, new))) => Change::Replaced {
                    origin,
                    pair: new.pair.clone(),
                    hlc: new.hlc,
                },
                (None, None) => continue,
            };
            self.push(change);
        }
    }

    /// Queues the appearance of all entries of an origin, or with `gone` their removal.
    pub(crate) fn push_all(
        &mut self,
        origin: NodeId,
        body: Option<Arc<Body>>,
        gone: Option<RemovalCause>,
    ) {
        if let Some(body) = body.filter(|body| !body.live.is_empty()) {
            let (reported, superseded) = (0, body.superseded());
            self.0.push_back(Queued::All {
                origin,
                body,
                superseded,
                gone,
                reported,
            });
        }
    }

    pub(crate) fn pop(&mut self) -> Option<Change> {
        while let Queued::All {
            origin,
            body,
            superseded,
            gone,
            reported,
        } = self.0.front_mut()?
        {
            let Some((seq, entry)) = body.live.range(*reported, u64::MAX).next() else {
                self.0.pop_front();
                continue;
            };
            *reported = seq;
            if superseded.binary_search(&seq).is_ok() {
                continue;
            }
            let (origin, Entry { hlc, pair }) = (*origin, entry.clone());
            return Some(match *gone {
                None => Change::Added { origin, pair, hlc },
                Some(gone) => Change::Removed { origin, pair, gone },
            });
        }
        match self.0.pop_front() {
            Some(Queued::One(change)) => Some(change),
            _ => None,
        }
    }
}

/// The visible entry of one key before and after an update.
#[derive(Default)]
struct Visible<'a> {
    before: Option<(u64, &'a Entry)>,
    after: Option<(u64, &'a Entry)>,
}

impl Visible<'_> {
    /// Orders the changes of one update. `removals` are sorted by the entry that they removed.
    fn position(&self, removals: &[Removal]) -> (u64, u64) {
        let old = self.before.map_or(0, |(seq, _)| seq);
        let operation = match self.after {
            Some((seq, _)) => seq,
            None => {
                let found = removals.binary_search_by_key(&old, |removal| removal.seq);
                found.map_or(u64::MAX, |at| removals[at].by)
            }
        };
        (operation, old)
    }
}

fn later<'a>(
    current: Option<(u64, &'a Entry)>,
    other: (u64, &'a Entry),
) -> Option<(u64, &'a Entry)> {
    match current {
        Some(current) if current.0 > other.0 => Some(current),
        _ => Some(other),
    }
}
