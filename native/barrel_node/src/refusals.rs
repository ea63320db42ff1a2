// SPDX-License-Identifier: Apache-2.0

//! Reports the limits that have cost a member, a name or a broadcast, for the log and for `doctor`.
//!
//! The other limits outside maps bound one message, one round or a cache. What they drop is sent
//! again by a later sync or probe.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Now;
use crate::event::Event;
use crate::node::Node;

/// How long a refusal counts as current. Each sync repeats one whose cause remains.
const CURRENT_FOR: Duration = Duration::from_secs(60);

/// The least time between two events about one limit.
const REPORT_INTERVAL: Duration = Duration::from_secs(600);

/// What a limit has refused or dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// The full directory refused or evicted a member.
    Member,
    /// A record whose name is taken, because there are too many of those.
    Contender,
    /// A service of this node.
    OwnName,
    /// Entries of another node, which the registry has no room for.
    RemoteNames,
    /// A broadcast that belongs to no store did not reach this node or a neighbour.
    Broadcast,
}

#[derive(Clone, Copy, Debug, Default)]
struct Deadlines {
    current_until: Duration,
    report_at: Duration,
}

/// The limits that this node has reached.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refusals(BTreeMap<Refusal, Deadlines>);

impl Node {
    /// The refusals of the last minute.
    pub fn refusals(&self, now: Now) -> impl Iterator<Item = Refusal> {
        let all = self.refusals.0.iter();
        let current = all.filter(move |(_, deadlines)| now.mono < deadlines.current_until);
        current.map(|(refusal, _)| *refusal)
    }

    /// Whether a limit may have kept out the entry by which a node announces a map.
    pub(crate) fn may_lack_replicas(&self, now: Now) -> bool {
        self.refusals(now)
            .any(|refusal| matches!(refusal, Refusal::Member | Refusal::RemoteNames))
    }

    pub(crate) fn report_refusal(&mut self, now: Now, refusal: Refusal) {
        let deadlines = self.refusals.0.entry(refusal).or_default();
        deadlines.current_until = now.mono + CURRENT_FOR;
        if deadlines.report_at <= now.mono {
            deadlines.report_at = now.mono + REPORT_INTERVAL;
            self.emit(Event::Refused(refusal));
        }
    }
}
