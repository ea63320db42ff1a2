// SPDX-License-Identifier: Apache-2.0

//! Sync between two replicas of a map.
//!
//! A sync starts with the roots, as in [`digest`](crate::digest). When a replica has closed a log
//! without live entries, its peers close the log too when they see that in its summaries.
//!
//! The audit hash of a log also depends on other logs, whose operations replace its values. So it
//! is compared only with a peer that has applied exactly the same operations in all logs
//! ([`LwwMap::repairs`]). A difference then means that one replica has lost a value. For example,
//! a node may have sent a log without a replaced value, and died before sending the replacement.
//! The replica that lacks the value copies it from the other, unless the other may hold removed
//! values; see [`reset`](super::reset).

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use crate::delta::MAX_SEQ;
use crate::digest::{Summary, Sweep, Want};
use crate::node_id::NodeId;

use super::LwwMap;
use super::compare::closed_logs;
use super::entry::LogName;
use super::log::{Log, has_more};

/// A summary with this base means: the writer's logs up to this incarnation are closed, except
/// for those that have a summary of their own.
pub(super) const CLOSED: u64 = u64::MAX;

impl LwwMap {
    /// Returns the sum over all summaries. It is equal on replicas with the same operations and
    /// values.
    pub fn root(&self) -> u128 {
        self.digest.root()
    }

    /// Returns the sums by the first byte of the writer.
    pub fn buckets(&self) -> &[u64; 256] {
        self.digest.buckets()
    }

    /// Returns the summaries of the logs in a bucket, including closed logs.
    pub fn summaries(&self, bucket: u8) -> Vec<Summary> {
        let logs = self.logs.range(log_range(bucket));
        let logs = logs.map(|(_, log)| log.summary(&self.config.audit_key));
        let closed = self
            .floors
            .range(writer_range(bucket))
            .map(|(origin, inc)| Summary {
                origin: *origin,
                inc: *inc,
                base: CLOSED,
                cloud: 0,
                audit: 0,
                settled: true,
            });
        logs.chain(closed).collect()
    }

    /// Returns requests for what this replica lacks, and for the live sets that a reset with this
    /// peer needs. `summaries` must consist of whole buckets.
    pub fn wants(&mut self, from: NodeId, summaries: &[Summary]) -> Vec<Want> {
        self.renew_resets();
        let mut wants = self.reset_requests(from);
        let mut finished = Vec::new();
        for theirs in summaries {
            let name = LogName {
                origin: theirs.origin,
                inc: theirs.inc,
            };
            if theirs.base == CLOSED {
                if name.origin == self.me.origin && name.inc >= self.me.inc {
                    self.disowned = true;
                    self.clash = self.clash.max(Some(name.inc));
                }
                self.handle_floor(from, name);
                self.offer_floor(from, name);
                let listed = |log: &LogName| {
                    let same = |s: &Summary| (s.origin, s.inc) == (log.origin, log.inc);
                    summaries.iter().any(|s| s.base != CLOSED && same(s))
                };
                let older = self.logs_of(name.origin).filter(|log| *log <= name);
                finished.extend(older.filter(|log| !listed(log)));
            } else if !self.is_closed(name) {
                wants.extend(self.want(name, theirs));
            }
        }
        // A missing operation may carry a value that has moved out of a finished log. Once that log
        // is closed, the value counts as dead.
        let is_behind = wants.iter().any(|want| want.base < MAX_SEQ);
        let mut births = BTreeSet::new();
        let lacks_values = !is_behind && !finished.is_empty() && !self.has_values_of(summaries);
        for log in finished {
            if lacks_values && self.is_empty_log(log) {
                // Without a want, the sync goes on to the repairs.
                continue;
            }
            if is_behind || !self.close_if_empty(log) {
                wants.push(Self::live_set_request(log, 0));
            }
            if !is_behind {
                births.extend(self.mark_stranded(from, log));
            }
        }
        births.retain(|log| {
            !wants
                .iter()
                .any(|want| (want.origin, want.inc) == (log.origin, log.inc))
        });
        wants.extend(births.into_iter().map(|log| Self::live_set_request(log, 0)));
        self.finish_update();
        wants
    }

    /// Ends a sync that produced no wants. Returns requests for values that this replica may have
    /// lost, provided that both replicas have applied the same operations.
    ///
    /// `summaries` must cover *all* of the peer's `buckets` that differ. It is empty if the roots
    /// are equal.
    pub fn repairs(
        &mut self,
        from: NodeId,
        buckets: &[u64; 256],
        summaries: &[Summary],
    ) -> Vec<Want> {
        let open = summaries.iter().filter(|theirs| theirs.base != CLOSED);
        let open = open.map(|theirs| {
            let name = LogName {
                origin: theirs.origin,
                inc: theirs.inc,
            };
            (name, theirs)
        });
        let open: Vec<_> = open.filter(|(name, _)| !self.is_closed(*name)).collect();
        if open
            .iter()
            .any(|(name, theirs)| self.want(*name, theirs).is_some())
        {
            return Vec::new();
        }
        if self.has_values_of(summaries) {
            self.adopt_floors(from);
        }
        // This node's own records, which `rejoin` merges, cannot confirm its values.
        let is_peer = from != self.me.origin;
        let mut repairs = self.audit(buckets, summaries, open);
        if is_peer && buckets == self.buckets() {
            self.handle_equal_root(from);
        } else if is_peer && self.may_hold_removed_values() {
            // The peer may know the removals although the audit could not compare the values.
            let may_know = self.unsure_expired || self.unsure.contains_key(&from);
            let state = buckets.iter().copied().fold(0, u64::wrapping_add);
            if (may_know || !repairs.is_empty()) && self.begin_final_reset(from, state) {
                repairs.extend(self.reset_requests(from));
            } else if !repairs.is_empty() {
                self.handle_equal_operations(from, state);
            }
        }
        self.comparing.remove(&from);
        self.handle_caught_up(from);
        self.close_surplus_logs(buckets);
        repairs
    }

    /// Asks for the logs whose live entries differ although the peer has applied the same.
    fn audit(
        &mut self,
        buckets: &[u64; 256],
        summaries: &[Summary],
        open: Vec<(LogName, &Summary)>,
    ) -> Vec<Want> {
        let key = self.config.audit_key;
        let mut different = Vec::new();
        for (name, theirs) in open {
            let ours = self.logs.get(&name).map(|log| log.summary(&key));
            let same = ours.filter(|o| (o.base, o.cloud) == (theirs.base, theirs.cloud));
            match same {
                Some(ours) if ours.audit != theirs.audit => different.push(name),
                None => return Vec::new(),
                _ => {}
            }
        }
        let listed: BTreeSet<_> = summaries.iter().map(|s| (s.origin, s.inc)).collect();
        let buckets = self.digest.different(buckets);
        let ours = buckets.flat_map(|bucket| self.logs.range(log_range(bucket)));
        let mut unlisted = ours.filter(|(name, _)| !listed.contains(&(name.origin, name.inc)));
        // An empty log that the peer has closed may be waiting for these repairs.
        let floors = closed_logs(summaries);
        if unlisted
            .any(|(name, log)| !log.live.is_empty() || floors.get(&name.origin) < Some(&name.inc))
        {
            return Vec::new();
        }
        self.stats.audit_mismatches += different.len() as u64;
        let repair = |name: LogName| {
            let applied = &self.logs.get(&name)?.applied;
            // List the applied operations, so that the answer contains only the repair.
            Some(Want {
                have: applied.cloud.iter().collect(),
                repair: Some(self.repaired.get(&name).copied().unwrap_or(0)),
                ..Want::after(name.origin, name.inc, applied.base)
            })
        };
        different.into_iter().filter_map(repair).collect()
    }

    /// Returns requests for the live sets that the reset with this peer still needs.
    fn reset_requests(&self, peer: NodeId) -> Vec<Want> {
        let unconfirmed = self.unconfirmed(peer).into_iter();
        unconfirmed
            .map(|(name, above)| Self::live_set_request(name, above))
            .collect()
    }

    /// Builds a request for the live set above an operation, without any entries.
    fn live_set_request(name: LogName, above: u64) -> Want {
        let sweep = Sweep {
            upto: above,
            as_of: 0,
        };
        Want {
            sweep,
            ..Want::after(name.origin, name.inc, MAX_SEQ)
        }
    }

    pub(super) fn want(&self, name: LogName, theirs: &Summary) -> Option<Want> {
        let empty = Log::new(name);
        let log = self.logs.get(&name).unwrap_or(&empty);
        let ours = log.summary(&self.config.audit_key);
        has_more(theirs, &ours).then(|| Want {
            have: log.applied.cloud.iter().collect(),
            ..Want::after(name.origin, name.inc, ours.base)
        })
    }

    /// Brings the digest up to date with the logs that have changed.
    pub(super) fn refresh_digest(&mut self) {
        let key = self.config.audit_key;
        for name in std::mem::take(&mut self.touched) {
            let Some(log) = self.logs.get_mut(&name) else {
                continue;
            };
            let hash = log.summary(&key).hash(&key);
            let before = log.hash.replace(hash);
            let bucket = name.origin.bucket();
            before
                .into_iter()
                .for_each(|hash| self.digest.remove(bucket, hash));
            self.digest.add(bucket, hash);
        }
    }
}

/// Returns the range of the writers in a bucket.
fn writer_range(bucket: u8) -> RangeInclusive<NodeId> {
    let (mut first, mut last) = ([0; 16], [u8::MAX; 16]);
    (first[0], last[0]) = (bucket, bucket);
    NodeId(first)..=NodeId(last)
}

/// Returns the range of the log names in a bucket.
pub(super) fn log_range(bucket: u8) -> RangeInclusive<LogName> {
    let (first, last) = writer_range(bucket).into_inner();
    let first = LogName {
        origin: first,
        inc: 0,
    };
    let last = LogName {
        origin: last,
        inc: u64::MAX,
    };
    first..=last
}
