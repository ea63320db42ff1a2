// SPDX-License-Identifier: Apache-2.0

//! The entry that one operation wrote.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;

use crate::delta::Add;
use crate::hlc::Hlc;
use crate::node_id::NodeId;
use crate::pair::Pair;

/// Maximum number of births per entry. One is enough; more are allowed for later versions.
pub(super) const MAX_BIRTHS: usize = 8;

/// Identifies a log: one incarnation of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogName {
    /// The log's origin.
    pub origin: NodeId,
    /// The origin's incarnation.
    pub inc: u64,
}

/// The smallest log name, for range queries.
pub(super) const FIRST: LogName = LogName {
    origin: NodeId([0; 16]),
    inc: 0,
};

/// The dot under which a value was first written. Two kinds of entry have one:
///
/// - A value that has moved to another log has its own birth.
/// - A removal has the birth of the value that it removed. The removal is kept until that value
///   has arrived, because the value would otherwise be applied as new.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Birth {
    /// The log.
    pub log: LogName,
    /// The operation.
    pub seq: u64,
    /// How often the value, or the removal itself, has moved. The copy with the most moves wins.
    pub moves: u32,
}

/// Fields that only removals and moved values need.
#[derive(Clone, Debug)]
struct Extra {
    writer: NodeId,
    /// A removal normally has one birth.
    births: SmallVec<[Birth; 1]>,
    /// When a removal arrived here, in monotonic milliseconds.
    since_ms: u64,
}

/// A key with its value, or a removal, whose value is empty. The *dot* (log and operation)
/// identifies the entry. The *stamp* (time and writer) resolves conflicts.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) pair: Pair,
    pub(super) hlc: Hlc,
    pub(super) seq: u64,
    pub(super) log: Arc<LogName>,
    extra: Option<Box<Extra>>,
}

impl Entry {
    pub(super) fn new(log: &Arc<LogName>, add: Add, births: Vec<Birth>, now: Duration) -> Self {
        let writer = add.writer.unwrap_or(log.origin);
        let plain = writer == log.origin && births.is_empty() && !add.pair.value().is_empty();
        let extra = Extra {
            writer,
            births: births.into_iter().collect(),
            since_ms: millis(now),
        };
        Self {
            pair: add.pair,
            hlc: add.hlc,
            seq: add.seq,
            log: Arc::clone(log),
            extra: (!plain).then(|| Box::new(extra)),
        }
    }

    /// Returns a copy as a new operation of another log, with one more move.
    pub(super) fn moved(&self, log: &Arc<LogName>, seq: u64) -> Self {
        let moves = self.moves().saturating_add(1);
        let first = match self.births().iter().find(|birth| birth.moves > 0) {
            None if self.is_removal() => self.births().first().copied(),
            moved => moved.copied(),
        };
        let others = self.births().iter().filter(|birth| Some(**birth) != first);
        let first = first.unwrap_or_else(|| self.birth());
        let births = [Birth { moves, ..first }]
            .into_iter()
            .chain(others.copied());
        self.copy_to(log, seq, births.take(MAX_BIRTHS).collect())
    }

    /// Returns a copy as an operation of the writer's next incarnation.
    pub(super) fn rewritten(&self, log: &Arc<LogName>, seq: u64) -> Self {
        self.copy_to(log, seq, self.births().to_vec())
    }

    fn copy_to(&self, log: &Arc<LogName>, seq: u64, births: Vec<Birth>) -> Self {
        let add = Add {
            seq,
            writer: Some(self.writer()),
            ..self.add()
        };
        Self::new(log, add, births, self.since())
    }

    pub(super) fn key(&self) -> &[u8] {
        self.pair.key()
    }

    pub(super) fn is_removal(&self) -> bool {
        self.pair.value().is_empty()
    }

    pub(super) fn writer(&self) -> NodeId {
        self.extra
            .as_ref()
            .map_or(self.log.origin, |extra| extra.writer)
    }

    pub(super) fn since(&self) -> Duration {
        let since_ms = self.extra.as_ref().map_or(0, |extra| extra.since_ms);
        Duration::from_millis(since_ms)
    }

    /// Restarts the horizon of a removal at `now`.
    pub(super) fn remembered_from(mut self, now: Duration) -> Self {
        if let Some(extra) = &mut self.extra {
            extra.since_ms = millis(now);
        }
        self
    }

    /// Returns the operation number if the entry is in `log`.
    pub(super) fn seq_in(&self, log: LogName) -> Option<u64> {
        (*self.log == log).then_some(self.seq)
    }

    /// Returns the births, as they are sent to peers.
    pub(super) fn births(&self) -> &[Birth] {
        self.extra.as_ref().map_or(&[], |extra| &extra.births)
    }

    /// Returns the birth of a value that has moved.
    pub(super) fn moved_from(&self) -> Option<Birth> {
        let moved = self.births().iter().find(|birth| birth.moves > 0);
        moved.copied().filter(|_| !self.is_removal())
    }

    /// The dot under which the entry was first written.
    pub(super) fn birth(&self) -> Birth {
        let here = Birth {
            log: *self.log,
            seq: self.seq,
            moves: 0,
        };
        self.moved_from().unwrap_or(here)
    }

    /// Returns true if both entries are copies of the same write. The stamp alone does not tell: a
    /// writer that restarts without its clock floor can use a stamp twice.
    pub(super) fn is_same_write(&self, other: &Self) -> bool {
        (self.hlc, self.writer(), &self.pair) == (other.hlc, other.writer(), &other.pair)
    }

    /// Returns the entry as it is sent to peers.
    pub(super) fn add(&self) -> Add {
        let writer = self.writer();
        Add {
            seq: self.seq,
            hlc: self.hlc,
            writer: (writer != self.log.origin).then_some(writer),
            pair: self.pair.clone(),
        }
    }

    /// Returns the value under the dot of its birth.
    pub(super) fn add_at_birth(&self) -> Add {
        let (birth, writer) = (self.birth(), self.writer());
        Add {
            seq: birth.seq,
            writer: (writer != birth.log.origin).then_some(writer),
            ..self.add()
        }
    }

    /// Returns the sort key that resolves conflicts; the greatest wins.
    ///
    /// The stamp decides first. A removal wins against a value with the same stamp; see
    /// [`Mode`](super::Mode). Among copies of one value, the most moves win, then the greatest dot.
    pub(super) fn rank(&self) -> (Hlc, NodeId, bool, u32, LogName, u64) {
        let (writer, removal) = (self.writer(), self.is_removal());
        (self.hlc, writer, removal, self.moves(), *self.log, self.seq)
    }

    fn moves(&self) -> u32 {
        let moves = self.births().iter().map(|birth| birth.moves);
        moves.max().unwrap_or(0)
    }

    pub(super) fn beats(&self, other: &Self) -> bool {
        self.rank().cmp(&other.rank()) == Ordering::Greater
    }
}

/// Converts to milliseconds, which is precise enough for a horizon of minutes.
fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// A live removal, ordered by its time of arrival.
#[derive(Clone, Debug)]
pub(super) struct ByAge(pub(super) Arc<Entry>);

impl ByAge {
    fn age(&self) -> (Duration, LogName, u64) {
        (self.0.since(), *self.0.log, self.0.seq)
    }
}

impl Ord for ByAge {
    fn cmp(&self, other: &Self) -> Ordering {
        self.age().cmp(&other.age())
    }
}

impl PartialOrd for ByAge {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ByAge {
    fn eq(&self, other: &Self) -> bool {
        self.age() == other.age()
    }
}

impl Eq for ByAge {}
