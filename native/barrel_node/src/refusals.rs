// SPDX-License-Identifier: Apache-2.0

//! Reports the limits that have cost a member, a name or a broadcast, for the log and for `doctor`.
//!
//! The other limits outside maps bound one message, one round or a cache. What they drop is sent
//! again by a later sync or probe.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Now;
use crate::event::Refusal;

/// How long a refusal counts as current. Each sync repeats one whose cause remains.
const CURRENT_FOR: Duration = Duration::from_secs(60);

/// The least time between two events about one limit.
const REPORT_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, Default)]
struct Deadlines {
    current_until: Duration,
    report_at: Duration,
}

/// The limits that this node has reached.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refusals(BTreeMap<Refusal, Deadlines>);

impl Refusals {
    /// The refusals of the last minute.
    pub(crate) fn current(&self, now: Now) -> impl Iterator<Item = Refusal> {
        let all = self.0.iter();
        let current = all.filter(move |(_, deadlines)| now.mono < deadlines.current_until);
        current.map(|(refusal, _)| *refusal)
    }

    /// Whether a limit may have kept out the entry by which a node announces a map.
    pub(crate) fn may_lack_replicas(&self, now: Now) -> bool {
        self.current(now)
            .any(|refusal| matches!(refusal, Refusal::Member | Refusal::RemoteNames))
    }

    /// Records a refusal. Returns whether it is to be reported.
    pub(crate) fn add(&mut self, now: Now, refusal: Refusal) -> bool {
        let deadlines = self.0.entry(refusal).or_default();
        deadlines.current_until = now.mono + CURRENT_FOR;
        let is_due = deadlines.report_at <= now.mono;
        if is_due {
            deadlines.report_at = now.mono + REPORT_INTERVAL;
        }
        is_due
    }
}
