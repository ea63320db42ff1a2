// SPDX-License-Identifier: Apache-2.0

//! Tracks the other replicas of a map, to find the removals that one of them may lack.
//!
//! A write that another node has not seen survives a removal only if that removal is collected before
//! the writer has applied it. So a removal stays until a sync has shown that each other replica has
//! it, as with the repair-based collection of tombstones in ScyllaDB.
//!
//! ```text
//!  announced                 a sync confirms it
//!  ---------> unconfirmed ----------------------> in step
//!               ^     |                              |
//!     announced |     +------ no longer announced ---+
//!               |     v
//!              away: holds removals for `max_hold`, or until it is forgotten
//!                     |
//!                     +--> dropped after `REMEMBERED_FOR` more
//! ```
//!
//! A replica that leaves or closes the map while it is reachable has sent its writes, and is dropped
//! at once. If it returns with its old values, a [reset](super::reset) removes those. No other node
//! knows of what it writes after its leave, so it reports such a return itself.
//!
//! Each node collects its own confirmations. It stores all replicas on its disk, and sends those that
//! are away to the replicas with which it syncs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use crate::hlc::Now;
use crate::node_id::NodeId;

use super::config::Config;
use super::entry::{Entry, millis};

/// The most replicas that count as away, which are 130 kB in a frame. Beyond it those are dropped
/// whose hold ends first.
pub const MAX_ABSENCES: usize = 4_096;

/// For how long after the end of its hold the return of a replica is still reported.
const REMEMBERED_FOR: Duration = Duration::from_hours(21 * 24);

/// A replica that stays in step has a removal after this time, without a further confirmation. Far
/// longer than a failure takes to detect, and shorter than the default horizon.
const SETTLED_AFTER: Duration = Duration::from_mins(10);

/// A replica may have been cut off for this long when that is noticed. A forgotten one holds removals
/// for at most this much longer, because it refutes that at once if it is alive.
const NOTICED_WITHIN: Duration = Duration::from_mins(1);

/// The most returns that are kept for reports, and for how long.
const MAX_RETURNS: usize = 64;
const RETURN_LIFETIME: Duration = Duration::from_hours(24);

/// A replica that is away, as nodes send and store it. The times are those of the wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Absence {
    /// When it was first missed. On the disk, 0 if it was in step.
    pub since_ms: u64,
    /// The end of its hold. On the disk, 0 if it was reachable: the hold then begins with the next start.
    pub until_ms: u64,
    /// A removal that it may lack was collected.
    pub has_missed: bool,
}

/// A replica has returned after removals that it lacked were collected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Return {
    /// The replica.
    pub member: NodeId,
    /// Its writes between these two times of the wall clock may have outlived a removal.
    pub since_ms: u64,
    /// When it returned.
    pub at_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Unconfirmed,
    InStep,
    Away { until_ms: u64 },
}

#[derive(Clone, Debug)]
struct Replica {
    standing: Standing,
    /// It has the removals that have arrived here before this monotonic time.
    confirmed_at: Duration,
    /// When it went away, unless it has been confirmed since.
    away_since_ms: Option<u64>,
    has_missed: bool,
    /// The [`Absences::version`] that it was sent on its current link.
    sent_version: u64,
}

impl Replica {
    fn new(standing: Standing) -> Self {
        Self {
            standing,
            confirmed_at: Duration::ZERO,
            away_since_ms: None,
            has_missed: false,
            sent_version: 0,
        }
    }

    fn away_until_ms(&self) -> Option<u64> {
        match self.standing {
            Standing::Away { until_ms } => Some(until_ms),
            Standing::Unconfirmed | Standing::InStep => None,
        }
    }

    fn is_away(&self) -> bool {
        self.away_until_ms().is_some()
    }

    fn holds_removals(&self, now: Now) -> bool {
        self.away_until_ms().is_none_or(|until| now.wall_ms < until)
    }

    fn to_absence(&self) -> Absence {
        Absence {
            since_ms: self.away_since_ms.unwrap_or(0),
            until_ms: self.away_until_ms().unwrap_or(0),
            has_missed: self.has_missed,
        }
    }
}

/// The latest arrival and the latest stamp of some removals.
#[derive(Clone, Copy, Debug, Default)]
struct Dropped {
    arrival: Duration,
    stamp_ms: u64,
}

/// The other replicas of one map. Those that are not away are bounded by the registry.
#[derive(Clone, Debug, Default)]
pub struct Absences {
    /// See [`Config::max_hold`]. With zero, no replica is tracked.
    max_hold: Duration,
    horizon: Duration,
    replicas: BTreeMap<NodeId, Replica>,
    /// Some replica may lack the removals that have arrived at this time or later.
    needed_from: Option<Duration>,
    /// What the last review has found. It takes effect with the next one, so that the writes and the
    /// absences which a confirmed replica has sent meanwhile arrive first.
    next_needed_from: Option<Duration>,
    reviewed_at: Duration,
    /// When another replica was last reachable, or known from the disk. A time of the wall clock.
    in_touch_ms: Option<u64>,
    /// The last period of a horizon or more without such a replica, until its syncs have settled.
    alone_ms: Option<Range<u64>>,
    /// The removals that were collected since the replicas were last checked for them.
    dropped: Option<Dropped>,
    /// Rises with each change of the replicas that are away.
    version: u64,
    returns: VecDeque<Return>,
    return_count: u64,
    /// The replicas whose record on the disk is out of date.
    changed: BTreeSet<NodeId>,
}

impl Absences {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            max_hold: config.max_hold,
            horizon: config.retention(),
            ..Self::default()
        }
    }

    pub(super) fn configure(&mut self, config: &Config) {
        self.max_hold = config.max_hold;
        self.horizon = config.retention();
        if self.max_hold.is_zero() {
            self.changed.extend(self.replicas.keys());
            self.replicas.clear();
            self.needed_from = None;
        }
    }

    /// The number of replicas that are tracked.
    pub fn len(&self) -> usize {
        self.replicas.len()
    }

    /// Whether no replica is tracked.
    pub fn is_empty(&self) -> bool {
        self.replicas.is_empty()
    }

    /// Whether a replica is tracked.
    pub fn contains(&self, member: NodeId) -> bool {
        self.replicas.contains_key(&member)
    }

    /// The monotonic time from which on some replica may lack the changes that have arrived here. Zero
    /// includes all that were loaded from the disk.
    pub fn needed_from(&self) -> Option<Duration> {
        self.needed_from
    }

    /// Iterates over the replicas that are away.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, Absence)> {
        let away = self.replicas.iter().filter(|(_, one)| one.is_away());
        away.map(|(member, replica)| (*member, replica.to_absence()))
    }

    /// Iterates over the reachable replicas that may lack a removal which has arrived at this time.
    pub(super) fn lacking(&self, arrival: Duration) -> impl Iterator<Item = NodeId> {
        let lacks = move |replica: &Replica| !replica.is_away() && replica.confirmed_at <= arrival;
        let lacking = self.replicas.iter().filter(move |(_, one)| lacks(one));
        lacking.map(|(member, _)| *member)
    }

    /// The recent returns of replicas that have missed removals, oldest first.
    pub fn returns(&self) -> impl Iterator<Item = Return> {
        self.returns.iter().copied()
    }

    /// The number of all such returns.
    pub fn return_count(&self) -> u64 {
        self.return_count
    }

    /// Handles the announcement of a replica.
    pub fn handle_announced(&mut self, now: Now, member: NodeId) {
        self.mark_missed(now);
        if let Some(since_ms) = self.in_touch_ms.replace(now.wall_ms)
            && since_ms + millis(self.horizon) <= now.wall_ms
        {
            self.alone_ms = Some(since_ms..now.wall_ms);
        }
        match self.replicas.get_mut(&member) {
            Some(replica) if replica.is_away() => {
                replica.standing = Standing::Unconfirmed;
                replica.sent_version = 0;
                self.changed.insert(member);
                self.report_return(now, member);
            }
            Some(_) => {}
            None => self.insert(member, Replica::new(Standing::Unconfirmed)),
        }
    }

    /// Records that a replica has all operations that this one had at the monotonic time `as_of`.
    pub fn handle_confirmed(&mut self, now: Now, member: NodeId, as_of: Duration) {
        self.mark_missed(now);
        let Some(replica) = self.replicas.get_mut(&member).filter(|one| !one.is_away()) else {
            return;
        };
        replica.standing = Standing::InStep;
        replica.confirmed_at = replica.confirmed_at.max(as_of);
        if replica.away_since_ms.take().is_some() {
            self.changed.insert(member);
        }
    }

    /// Handles a replica that has closed the map, has left the cluster or was forgotten.
    pub fn handle_departed(&mut self, now: Now, member: NodeId) {
        let Some(replica) = self.replicas.get_mut(&member) else {
            return;
        };
        match &mut replica.standing {
            Standing::Away { until_ms } => {
                let delay = NOTICED_WITHIN.min(self.horizon);
                *until_ms = (*until_ms).min(now.wall_ms + millis(delay));
                self.version += 1;
            }
            Standing::Unconfirmed | Standing::InStep => {
                self.replicas.remove(&member);
            }
        }
        self.changed.insert(member);
    }

    /// Drops a replica that is away if it has left earlier, which this node has not seen.
    pub fn handle_earlier_departure(&mut self, now: Now, member: NodeId) {
        let latest_release_ms = now.wall_ms + millis(NOTICED_WITHIN);
        let until_ms = self.replicas.get(&member).and_then(Replica::away_until_ms);
        if until_ms.is_some_and(|until_ms| until_ms > latest_release_ms) {
            self.replicas.remove(&member);
            self.changed.insert(member);
        }
    }

    /// Merges what a peer knows of replicas that are away. It changes none that is reachable here.
    pub fn merge(&mut self, now: Now, absences: impl IntoIterator<Item = (NodeId, Absence)>) {
        for (member, absence) in absences {
            self.merge_one(now, member, absence);
        }
        self.drop_surplus();
    }

    fn merge_one(&mut self, now: Now, member: NodeId, theirs: Absence) {
        let until_ms = theirs.until_ms.min(self.end_of_hold_ms(now));
        if is_outdated(now, until_ms) {
            return;
        }
        let is_new = !self.replicas.contains_key(&member);
        if is_new {
            self.insert(member, Replica::new(Standing::Away { until_ms }));
        }
        let Some(replica) = self.replicas.get_mut(&member).filter(|one| one.is_away()) else {
            return;
        };
        let before = replica.to_absence();
        let since_ms = replica.away_since_ms.unwrap_or(now.wall_ms);
        replica.away_since_ms = Some(since_ms.min(theirs.since_ms));
        replica.has_missed |= theirs.has_missed;
        replica.standing = Standing::Away {
            until_ms: until_ms.max(before.until_ms),
        };
        if is_new || replica.to_absence() != before {
            self.version += 1;
            self.changed.insert(member);
        }
    }

    /// Whether a peer has yet to get the current list of [`Absences::iter`].
    pub fn needs_list(&self, peer: NodeId) -> bool {
        let replica = self.replicas.get(&peer);
        replica.is_some_and(|replica| replica.sent_version != self.version)
    }

    /// Records that a peer was sent that list.
    pub fn handle_list_sent(&mut self, peer: NodeId) {
        if let Some(replica) = self.replicas.get_mut(&peer) {
            replica.sent_version = self.version;
        }
    }

    /// Handles the loss of the link to a peer, with the frames that were queued on it.
    pub fn handle_link_lost(&mut self, peer: NodeId) {
        if let Some(replica) = self.replicas.get_mut(&peer) {
            replica.sent_version = 0;
        }
    }

    /// Records that something which stands for removals, up to this stamp, was dropped.
    pub fn handle_dropped(&mut self, arrival: Duration, stamp_ms: u64) {
        let dropped = self.dropped.get_or_insert_default();
        dropped.arrival = dropped.arrival.max(arrival);
        dropped.stamp_ms = dropped.stamp_ms.max(stamp_ms);
    }

    pub(super) fn handle_collected(&mut self, removal: &Entry) {
        self.handle_dropped(removal.since(), removal.hlc.wall_time());
    }

    /// Updates the standings, and which removals are needed. The node calls it every few seconds.
    pub fn review(&mut self, now: Now, is_announced: impl Fn(NodeId) -> bool) {
        // Such a node would not have noticed that a replica was away.
        let was_paused = now.mono.saturating_sub(self.reviewed_at) > SETTLED_AFTER / 2;
        self.reviewed_at = now.mono;
        let until_ms = self.end_of_hold_ms(now);
        for (member, replica) in &mut self.replicas {
            match replica.standing {
                Standing::Away { .. } => {}
                _ if !is_announced(*member) => {
                    replica.standing = Standing::Away { until_ms };
                    replica.away_since_ms.get_or_insert(now.wall_ms);
                    self.version += 1;
                    self.changed.insert(*member);
                }
                Standing::InStep if was_paused => replica.standing = Standing::Unconfirmed,
                Standing::InStep => {
                    let settled_at = now.mono.saturating_sub(SETTLED_AFTER);
                    replica.confirmed_at = replica.confirmed_at.max(settled_at);
                }
                Standing::Unconfirmed => {}
            }
        }
        self.mark_missed(now);
        self.drop_outdated(now);
        self.drop_surplus();
        if self.replicas.values().any(|replica| !replica.is_away()) {
            self.in_touch_ms = Some(now.wall_ms);
        }
        self.alone_ms
            .take_if(|alone| alone.end + millis(SETTLED_AFTER) < now.wall_ms);

        let holders = self.replicas.values().filter(|one| one.holds_removals(now));
        let found = holders.map(|replica| replica.confirmed_at).min();
        self.needed_from = [found, self.next_needed_from].into_iter().flatten().min();
        self.next_needed_from = found;
    }

    /// Adds a replica from the disk. The time for which this node was down does not count for one
    /// that was reachable before.
    pub(super) fn restore(&mut self, now: Now, member: NodeId, stored: Absence) {
        let or_default = |stored_ms, default_ms| match stored_ms {
            0 => default_ms,
            _ => stored_ms,
        };
        let absence = Absence {
            since_ms: or_default(stored.since_ms, now.wall_ms),
            until_ms: or_default(stored.until_ms, self.end_of_hold_ms(now)),
            ..stored
        };
        self.in_touch_ms = Some(now.wall_ms);
        self.merge_one(now, member, absence);
        if self.record(member) == Some(stored) {
            self.changed.remove(&member);
        } else {
            self.changed.insert(member);
        }
    }

    pub(super) fn members(&self) -> impl Iterator<Item = NodeId> {
        self.replicas.keys().copied()
    }

    pub(super) fn record(&self, member: NodeId) -> Option<Absence> {
        self.replicas.get(&member).map(Replica::to_absence)
    }

    pub(super) fn take_changed(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.changed)
    }

    fn end_of_hold_ms(&self, now: Now) -> u64 {
        now.wall_ms.saturating_add(millis(self.max_hold))
    }

    fn insert(&mut self, member: NodeId, replica: Replica) {
        if self.max_hold.is_zero() {
            return;
        }
        // The next review ends this hold if the replica has none.
        self.needed_from = Some(Duration::ZERO);
        self.replicas.insert(member, replica);
        self.changed.insert(member);
    }

    /// Marks the replicas that were away when the removals which have been dropped were written.
    fn mark_missed(&mut self, now: Now) {
        let Some(dropped) = self.dropped.take() else {
            return;
        };
        let noticed_ms = dropped.stamp_ms.saturating_add(millis(NOTICED_WITHIN));
        let mut returned = Vec::new();
        for (member, replica) in &mut self.replicas {
            let was_away = replica.away_since_ms.is_some_and(|ms| ms <= noticed_ms);
            if was_away && replica.confirmed_at <= dropped.arrival && !replica.has_missed {
                replica.has_missed = true;
                self.version += 1;
                self.changed.insert(*member);
                if !replica.is_away() {
                    returned.push(*member);
                }
            }
        }
        for member in returned {
            self.report_return(now, member);
        }
    }

    /// Reports a replica that is reachable again, if it has missed removals.
    fn report_return(&mut self, now: Now, member: NodeId) {
        let Some(replica) = self.replicas.get_mut(&member).filter(|one| one.has_missed) else {
            return;
        };
        replica.has_missed = false;
        let since_ms = replica.away_since_ms.take().unwrap_or(0);
        self.add_return(Return {
            member,
            since_ms: since_ms.saturating_sub(millis(NOTICED_WITHIN)),
            at_ms: now.wall_ms,
        });
    }

    /// Returns the last period in which this replica was alone, once.
    pub(super) fn take_alone_ms(&mut self) -> Option<Range<u64>> {
        self.alone_ms.take()
    }

    pub(super) fn add_return(&mut self, returned: Return) {
        if self.returns.len() >= MAX_RETURNS {
            self.returns.pop_front();
        }
        self.returns.push_back(returned);
        self.return_count += 1;
    }

    fn drop_outdated(&mut self, now: Now) {
        let outdated = self.replicas.extract_if(.., |_, replica| {
            let until_ms = replica.away_until_ms();
            until_ms.is_some_and(|until_ms| is_outdated(now, until_ms))
        });
        self.changed.extend(outdated.map(|(member, _)| member));
        self.returns
            .retain(|one| now.wall_ms < one.at_ms + millis(RETURN_LIFETIME));
    }

    fn drop_surplus(&mut self) {
        if self.replicas.len() <= MAX_ABSENCES {
            return;
        }
        let mut away: Vec<_> = self.iter().collect();
        away.sort_unstable_by_key(|(member, absence)| (absence.until_ms, *member));
        for (member, _) in &away[..away.len().saturating_sub(MAX_ABSENCES)] {
            self.replicas.remove(member);
            self.changed.insert(*member);
        }
    }
}

fn is_outdated(now: Now, until_ms: u64) -> bool {
    until_ms.saturating_add(millis(REMEMBERED_FOR)) <= now.wall_ms
}
