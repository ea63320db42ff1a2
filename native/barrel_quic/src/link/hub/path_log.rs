//! Remembers failed dials and narrow paths, for `ping` and `doctor`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::candidates::Scope;
use super::tunnel_dial::Failures;
use crate::identity::name::NodeName;
use crate::seam::Unreached;

/// Most nodes of each table. The oldest one makes room.
const MAX_NODES: usize = 256;

/// Most candidates that are remembered for a node.
const MAX_FAILURES: usize = 32;

/// Dials within this time count as one. A caller tries the addresses of several sources in turn.
const MERGE_TIME: Duration = Duration::from_secs(10);

/// How long an entry is reported.
const LIFETIME: Duration = Duration::from_mins(10);

type Table<T> = BTreeMap<NodeName, (Duration, T)>;

#[derive(Default)]
pub(super) struct PathLog {
    unreached: Table<(Scope, Failures)>,
    narrow: Table<()>,
}

fn insert<T>(table: &mut Table<T>, now: Duration, name: &NodeName, value: T) {
    table.insert(name.clone(), (now, value));
    if table.len() > MAX_NODES {
        let oldest = table.values().map(|(at, _)| *at).min();
        table.retain(|_, (at, _)| Some(*at) != oldest);
    }
}

impl PathLog {
    pub(super) fn note_unreached(
        &mut self,
        now: Duration,
        name: &NodeName,
        scope: Scope,
        mut failures: Failures,
    ) {
        match self.unreached.get(name) {
            // A dial that has asked fewer relays says less.
            Some((at, (before, _))) if *before > scope && now < *at + LIFETIME => return,
            Some((at, (_, earlier))) if now < *at + MERGE_TIME => {
                for (candidate, failure) in earlier {
                    failures.entry(candidate.clone()).or_insert(*failure);
                }
            }
            _ => {}
        }
        let failures = failures.into_iter().take(MAX_FAILURES).collect();
        insert(&mut self.unreached, now, name, (scope, failures));
    }

    pub(super) fn clear_unreached(&mut self, name: &NodeName) {
        self.unreached.remove(name);
    }

    pub(super) fn note_narrow(&mut self, now: Duration, name: &NodeName) {
        insert(&mut self.narrow, now, name, ());
    }

    pub(super) fn clear_narrow(&mut self, name: &NodeName) {
        self.narrow.remove(name);
    }

    pub(super) fn unreached(&self, now: Duration) -> Vec<Unreached> {
        let all = self
            .unreached
            .iter()
            .map(|(name, (at, (_, failures)))| Unreached {
                name: name.clone(),
                age: now.saturating_sub(*at),
                failures: failures.clone().into_iter().collect(),
            });
        all.filter(|one| one.age < LIFETIME).collect()
    }

    pub(super) fn narrow(&self, now: Duration) -> Vec<NodeName> {
        let recent = self
            .narrow
            .iter()
            .filter(|(_, (at, ()))| now < *at + LIFETIME);
        recent.map(|(name, _)| name.clone()).collect()
    }
}
