// SPDX-License-Identifier: Apache-2.0

//! What follows from a peer's complete summaries, and the full comparison of replicas that stay
//! different.

use std::collections::{BTreeMap, BTreeSet};

use crate::digest::Summary;
use crate::node_id::NodeId;

use super::LwwMap;
use super::entry::LogName;
use super::log::Log;
use super::sync::{CLOSED, log_range};

/// Maximum number of peers in `LwwMap::comparing`. A replica that stays different from many peers
/// needs only one of them.
const MAX_COMPARING: usize = 16;

/// How two copies of a log differ. It is the same in successive syncs only if the copy that is
/// behind makes no progress, however many new writes both receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// This replica lacks the operation after this one, and the peer has it.
    Behind(LogName, u64),
    /// The peer lacks the operation after this one, or only one replica has closed the log.
    Ahead(LogName, u64),
    /// The operations beyond the base differ, or the values do. The number is a hash of how.
    Unequal(LogName, u64),
}

impl LwwMap {
    /// Returns the logs that differ from the peer's. `summaries` are all that it has in `buckets`.
    pub fn differences(&self, buckets: &[u8], summaries: &[Summary]) -> BTreeSet<Difference> {
        let theirs = open_logs(summaries);
        let ours = buckets.iter();
        let ours = ours.flat_map(|bucket| self.logs.range(log_range(*bucket)));
        let names = ours.map(|(name, _)| name).chain(theirs.keys());
        names
            .filter_map(|name| self.difference(*name, theirs.get(name).copied()))
            .collect()
    }

    fn difference(&self, name: LogName, theirs: Option<&Summary>) -> Option<Difference> {
        let (key, empty) = (&self.config.audit_key, Log::new(name));
        let ours = self.logs.get(&name).unwrap_or(&empty).summary(key);
        let theirs = theirs.copied().unwrap_or_else(|| empty.summary(key));
        if self.is_closed(name) {
            Some(Difference::Ahead(name, 0))
        } else if ours.base < theirs.base {
            Some(Difference::Behind(name, ours.base))
        } else if ours.base > theirs.base {
            Some(Difference::Ahead(name, theirs.base))
        } else {
            let values = ours.audit.wrapping_sub(theirs.audit) as u64;
            let hash = values ^ ours.cloud ^ theirs.cloud;
            (hash != 0).then_some(Difference::Unequal(name, hash))
        }
    }

    /// Begins a full comparison with a peer from which syncs have left this replica different.
    ///
    /// Nothing that the peer has confirmed or repaired counts any longer, so the next syncs request
    /// its live sets and its values from the start. Its operations are accepted even if it has only
    /// partly caught up itself.
    pub fn begin_full_comparison(&mut self, peer: NodeId) {
        self.resets.discard(peer);
        self.repaired.clear();
        if self.comparing.len() >= MAX_COMPARING {
            self.comparing.pop_first();
        }
        self.comparing.insert(peer);
        self.stats.full_comparisons += 1;
    }

    /// Iterates over the buckets of the logs that the peer has yet to confirm in a reset.
    pub fn unconfirmed_buckets(&self, peer: NodeId) -> impl Iterator<Item = u8> {
        let logs = self.resets.unconfirmed(peer);
        logs.map(|(log, _)| log.origin.bucket())
    }

    /// Confirms the logs that the peer does not know, and of which it can therefore declare no value
    /// dead. `summaries` are all that it has in `buckets`.
    ///
    /// The empty live set of such a log has the same effect, but not every version sends it.
    pub fn confirm_unknown_logs(&mut self, peer: NodeId, buckets: &[u8], summaries: &[Summary]) {
        if self.resets.unconfirmed(peer).next().is_none() {
            return;
        }
        let open = open_logs(summaries);
        let floors = closed_logs(summaries);
        self.resets.confirm_unknown(peer, |log| {
            buckets.contains(&log.origin.bucket())
                && !open.contains_key(&log)
                && floors.get(&log.origin).is_none_or(|floor| *floor < log.inc)
        });
    }
}

/// Returns the incarnation up to which each writer's logs are closed, unless they have a summary.
pub(super) fn closed_logs(summaries: &[Summary]) -> BTreeMap<NodeId, u64> {
    let floors = summaries.iter().filter(|theirs| theirs.base == CLOSED);
    floors.map(|floor| (floor.origin, floor.inc)).collect()
}

pub(super) fn open_logs(summaries: &[Summary]) -> BTreeMap<LogName, &Summary> {
    let open = summaries.iter().filter(|theirs| theirs.base != CLOSED);
    open.map(|theirs| {
        let (origin, inc) = (theirs.origin, theirs.inc);
        (LogName { origin, inc }, theirs)
    })
    .collect()
}
