// SPDX-License-Identifier: Apache-2.0

//! Reset: catching up with a peer that has collected removals which this replica never saw.
//!
//! The peer no longer knows what those removals removed. But it can send the live set of each
//! log: any entry that it has applied and does not hold is dead. Operations with collected
//! removals are refused until the peer has *confirmed*, by its live set, every log of which this
//! replica holds values. [`LwwMap::wants`] requests those live sets.
//!
//! A confirmation stops counting in four cases:
//!
//! - It is older than half the [horizon](super::Config::horizon). A newer one was made by a peer
//!   that already had every removal that it has collected since.
//! - The peer's [epoch](super::Collected::epoch) changes, because it has forgotten a removal early
//!   or taken over another node's collection.
//! - An old entry of the log arrives from a different node.
//! - A parked entry is dropped that would have replaced a value of the log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use barrel_base::mutant;

use crate::delta::{LiveSet, MAX_SEQ};
use crate::digest::{Sweep, Want};
use crate::hlc::{Hlc, Now};
use crate::node_id::NodeId;
use crate::ranges::RangeSet;

use super::apply::{Applied, ApplyError};
use super::delta::MapDelta;
use super::entry::{Entry, LogName};
use super::log::MAX_RANGES;
use super::{LwwMap, Span};

/// Maximum number of concurrent resets; the oldest is dropped. A replica catches up with few
/// peers at a time.
const MAX_RESETS: usize = 8;

/// The most live sets that one sync requests. The next sync continues.
const MAX_REQUESTS: usize = 4_000;

/// Builds a request for the live set above an operation, without any entries.
pub(super) fn live_set_request(name: LogName, above: u64) -> Want {
    let sweep = Sweep {
        upto: above,
        as_of: 0,
    };
    Want {
        sweep,
        ..Want::after(name.origin, name.inc, MAX_SEQ)
    }
}

#[derive(Clone, Debug)]
struct Reset {
    peer: NodeId,
    /// The peer's epoch, once it is known. Confirmations under epoch 0 do not count for a later one.
    epoch: Option<u64>,
    /// When the reset started. Both clocks are checked, because the monotonic one may stand still.
    since: Now,
    /// Logs that the peer has not fully confirmed, each with the last confirmed operation.
    pending: BTreeMap<LogName, u64>,
    /// The reset started after this replica had caught up with the peer, so no dead value that the
    /// peer has applied can arrive later. The number is the sum of the peer's buckets at that time.
    final_for: Option<u64>,
    /// The peer has confirmed a log since `since`.
    has_advanced: bool,
    /// How often the reset has become too old although it advanced.
    overruns: u32,
}

/// The resets in progress, and finished resets that are still valid.
#[derive(Clone, Debug, Default)]
pub(super) struct Resets(Vec<Reset>);

impl Resets {
    /// Iterates over the logs that the peer has yet to confirm.
    pub(super) fn unconfirmed(&self, peer: NodeId) -> impl Iterator<Item = (LogName, u64)> + '_ {
        let reset = self.0.iter().find(|reset| reset.peer == peer);
        let pending = reset.map(|reset| reset.pending.iter());
        pending
            .into_iter()
            .flatten()
            .map(|(log, above)| (*log, *above))
    }

    /// Returns requests for the live sets that the reset with this peer still needs.
    pub(super) fn requests(&self, peer: NodeId) -> Vec<Want> {
        self.unconfirmed(peer)
            .take(MAX_REQUESTS)
            .map(|(name, above)| live_set_request(name, above))
            .collect()
    }

    /// Makes every peer except `peer` confirm `log` again, because an old entry of it was applied.
    pub(super) fn require_confirmation(&mut self, peer: Option<NodeId>, log: LogName) {
        for reset in self.0.iter_mut().filter(|reset| Some(reset.peer) != peer) {
            reset.pending.insert(log, 0);
        }
    }

    /// Discards the reset with a peer.
    pub(super) fn discard(&mut self, peer: NodeId) {
        self.0.retain(|reset| reset.peer != peer);
    }

    /// Confirms the logs in a span of which the peer has applied nothing.
    pub(super) fn confirm_unknown(
        &mut self,
        peer: NodeId,
        span: Span,
        is_unknown: impl Fn(LogName) -> bool,
    ) {
        let Some(reset) = self.get_mut(peer).filter(|reset| !reset.pending.is_empty()) else {
            return;
        };
        let unknown = reset
            .pending
            .extract_if(span.names(), |log, _| is_unknown(*log));
        unknown.for_each(drop);
        if reset.pending.is_empty() {
            // Without a live set the epoch stays unknown, so the reset counts for no later one.
            reset.epoch.get_or_insert(0);
        }
    }

    fn get_mut(&mut self, peer: NodeId) -> Option<&mut Reset> {
        self.0.iter_mut().find(|reset| reset.peer == peer)
    }
}

impl LwwMap {
    /// Records the peer's epoch. Discards its reset if that was for a different epoch.
    pub(super) fn set_peer_epoch(&mut self, peer: NodeId, epoch: u64) {
        let Some(reset) = self.resets.get_mut(peer) else {
            return;
        };
        if *reset.epoch.get_or_insert(epoch) == epoch {
            return;
        }
        // Batches of collected removals can change the epoch before each attempt has ended.
        let is_slow = self.now.mono.saturating_sub(reset.since.mono) >= self.config.horizon / 16;
        let is_overrun = is_slow && reset.has_advanced && !reset.pending.is_empty();
        let overruns = reset.overruns.saturating_add(1);
        self.resets.discard(peer);
        if is_overrun {
            self.begin_reset(peer, Some(epoch));
            if let Some(reset) = self.resets.get_mut(peer) {
                reset.overruns = overruns;
            }
        }
    }

    /// Checks that no collected removal prevents applying the delta. Starts a reset if one is
    /// needed.
    pub(super) fn check_reset(
        &mut self,
        from: Option<NodeId>,
        name: LogName,
        delta: &MapDelta,
    ) -> Result<(), ApplyError> {
        mutant!(NoReset => return Ok(()));
        let forgotten = delta.delta.to.min(delta.collected.upto);
        let first = delta.delta.from;
        if forgotten <= first || self.logs.has_applied(name, first, forgotten) {
            return Ok(());
        }
        let is_reliable = delta.collected.epoch > 0;
        let Some(from) = from.filter(|from| is_reliable || self.repairs.is_comparing(*from)) else {
            return Err(ApplyError::Unconfirmed);
        };
        let begins = self.resets.get_mut(from).is_none();
        if begins {
            self.begin_reset(from, Some(delta.collected.epoch));
        }
        match self.resets.get_mut(from) {
            Some(reset) if reset.pending.is_empty() => Ok(()),
            // One overrun can be a network partition.
            Some(reset) if reset.overruns > 1 => Err(ApplyError::ResetTooSlow),
            _ if begins => Err(ApplyError::NeedsReset),
            _ => Err(ApplyError::Unconfirmed),
        }
    }

    fn to_confirm(&self) -> BTreeMap<LogName, u64> {
        let logs = self.logs.open_logs().filter(|log| log.has_values());
        let mut pending: BTreeMap<_, _> = logs.map(|log| (*log.name, 0)).collect();
        // The peer may know a moved value only by its birth.
        pending.extend(self.moved.iter().map(|entry| (entry.birth().log, 0)));
        pending
    }

    /// Returns how long a confirmation is valid. The other half of the horizon is a margin for
    /// messages in flight.
    fn trusted_for(&self) -> Duration {
        self.config.horizon / 2
    }

    /// Restarts unfinished resets that are too old, and discards finished ones.
    pub(super) fn renew_resets(&mut self) {
        let (now, trusted) = (self.now, self.trusted_for());
        let passed = |since: &Now| {
            let wall = Duration::from_millis(now.wall_ms.saturating_sub(since.wall_ms));
            now.mono.saturating_sub(since.mono).max(wall)
        };
        let is_old = |reset: &Reset| passed(&reset.since) >= trusted;
        if !self.resets.0.iter().any(is_old) {
            return;
        }
        self.resets
            .0
            .retain(|reset| !is_old(reset) || !reset.pending.is_empty());
        let pending = self.to_confirm();
        for reset in self.resets.0.iter_mut().filter(|reset| is_old(reset)) {
            (reset.since, reset.pending) = (now, pending.clone());
            if std::mem::take(&mut reset.has_advanced) {
                reset.overruns = reset.overruns.saturating_add(1);
            }
        }
    }

    /// Returns true if the entry is old enough that a peer may have collected its removal.
    pub(super) fn may_be_dead(&self, entry: &Entry) -> bool {
        let trusted = u64::try_from(self.trusted_for().as_millis()).unwrap_or(u64::MAX);
        entry.hlc.wall_time().saturating_add(trusted) <= self.now.wall_ms
    }

    fn begin_reset(&mut self, peer: NodeId, epoch: Option<u64>) {
        let pending = self.to_confirm();
        if !pending.is_empty() {
            self.stats.resets += 1;
        }
        if self.resets.0.len() >= MAX_RESETS {
            self.resets.0.remove(0);
        }
        let since = self.now;
        self.resets.0.push(Reset {
            peer,
            epoch,
            since,
            pending,
            final_for: None,
            has_advanced: false,
            overruns: 0,
        });
    }

    /// Makes a peer whose operations are all applied here confirm all logs once more. Returns true if
    /// that has started a reset.
    pub(super) fn begin_final_reset(&mut self, peer: NodeId, state: u64) -> bool {
        let is_enough = |reset: &mut Reset| reset.final_for.is_some() || !reset.pending.is_empty();
        if self.resets.get_mut(peer).is_some_and(is_enough) {
            return false;
        }
        self.resets.discard(peer);
        self.begin_reset(peer, None);
        if let Some(reset) = self.resets.get_mut(peer) {
            reset.final_for = Some(state);
        }
        true
    }

    /// Called when the peer has the same operations but other values. If it has confirmed all logs
    /// in this very state, no value here is a removed one, and the peer may copy those that it lacks.
    pub(super) fn handle_equal_operations(&mut self, peer: NodeId, state: u64) {
        let confirms =
            |reset: &mut Reset| reset.final_for == Some(state) && reset.pending.is_empty();
        if self.resets.get_mut(peer).is_some_and(confirms) {
            self.epoch.handle_confirmed();
        }
    }

    /// Applies a peer's live set: drops the entries that the peer has applied and does not hold.
    pub(super) fn apply_live_set(
        &mut self,
        from: NodeId,
        name: LogName,
        delta: &MapDelta,
        set: &LiveSet,
    ) -> Applied {
        let mut dead = self.dead_by(name, delta, set);
        let has_moved = self.settle_stranded(from, name, set, &mut dead);
        let has_rescued = self.rescue(name, set, &mut dead);
        let has_renewed = self.renew_collected(&mut dead);
        self.await_collected(&dead);
        let spared = self.logs_spared_for(&dead);
        for entry in &dead {
            if entry.is_removal() {
                self.forget(entry);
            } else {
                self.drop_live(entry);
            }
        }
        self.stats.dropped += dead.len() as u64;
        if !dead.is_empty() {
            self.epoch.raise(self.now);
            // A repair can bring these values back before this replica has caught up with the peer.
            if from != self.me().origin || dead.iter().any(|entry| entry.is_removal()) {
                self.epoch.mark_unsure(self.now, from);
            }
        }
        self.mark_dead(name, delta, set);
        let confirmed = self.confirm(from, name, set);
        for log in spared {
            self.resets.require_confirmation(None, log);
        }
        Applied {
            new: confirmed || has_moved || has_rescued || has_renewed || !dead.is_empty(),
            latest: Hlc::ZERO,
        }
    }

    /// Returns the entries that the live set declares dead, including values that have moved from
    /// this log.
    fn dead_by(&self, name: LogName, delta: &MapDelta, set: &LiveSet) -> Vec<Arc<Entry>> {
        let dead = |seq: u64| delta.declares_dead(set, seq);
        let log = self.logs.get(name);
        let span = set.above + 1..set.until.max(set.above) + 1;
        let live = log.iter().flat_map(|log| log.live.range(span.clone()));
        // A value that has moved is judged by the log of its birth. A peer that lacks only the
        // copy may be waiting for a later one.
        let here = live.filter(|(seq, entry)| entry.moved_from().is_none() && dead(**seq));
        let here = here.map(|(_, entry)| entry);
        let moved = self
            .moved
            .born_in(name, set.above, set.until)
            .filter(|(seq, _)| dead(*seq))
            .map(|(_, entry)| entry);
        let all = here
            .chain(moved)
            .filter(|entry| !self.is_superseded_by_parked(entry));
        all.cloned().collect()
    }

    /// Returns true if a parked entry will replace this one. At the peer it may already have.
    fn is_superseded_by_parked(&self, entry: &Entry) -> bool {
        let mut parked = self.index.parked();
        parked.any(|other| other.key() == entry.key() && other.beats(entry))
    }

    /// Returns the logs of the values that parked entries among `dead` would have replaced. Until
    /// now no live set could drop those values, so their logs must be confirmed again.
    fn logs_spared_for(&self, dead: &[Arc<Entry>]) -> Vec<LogName> {
        let mut logs = Vec::new();
        for dropped in dead.iter().filter(|entry| self.index.is_parked(entry)) {
            let key = dropped.key();
            let parked = self.index.parked().filter(|entry| entry.key() == key);
            let spared = parked
                .chain(self.index.current(key))
                .filter(|entry| !entry.is_removal() && dropped.beats(entry));
            logs.extend(spared.map(|value| value.birth().log));
        }
        logs
    }

    /// Marks dead operations that are not applied yet, so that a late chunk cannot revive them.
    fn mark_dead(&mut self, name: LogName, delta: &MapDelta, set: &LiveSet) {
        let lacks_some =
            self.logs.contains(name) && !self.logs.has_applied(name, set.above, set.until);
        if !lacks_some || !self.has_room_for_holes() {
            return;
        }
        let log = self.open_log(name);
        let mut unknown = RangeSet::new();
        delta
            .unknown
            .iter()
            .for_each(|(first, last)| unknown.insert(*first, *last));
        for (first, last) in log.applied.missing(set.above, set.until) {
            for (mut first, last) in unknown.missing(first, last) {
                let from = set.live.partition_point(|seq| *seq < first);
                let live = set.live[from..].iter().take_while(|seq| **seq <= last);
                for &end in live.chain([&(last + 1)]) {
                    // The audit catches the effects of a range that does not fit.
                    if first < end && log.dead.len_with(first, end - 1) <= MAX_RANGES {
                        log.dead.insert(first, end - 1);
                    }
                    first = end + 1;
                }
            }
        }
    }

    /// Records that the peer has confirmed a part of a log. Returns true if that is progress.
    fn confirm(&mut self, from: NodeId, name: LogName, set: &LiveSet) -> bool {
        let Some(reset) = self.resets.get_mut(from) else {
            return false;
        };
        let Some(above) = reset
            .pending
            .get_mut(&name)
            .filter(|above| **above >= set.above)
        else {
            return false;
        };
        if set.until < set.complete {
            return std::mem::replace(above, set.until) < set.until;
        }
        reset.pending.remove(&name);
        reset.has_advanced = true;
        true
    }

    /// Called when this replica has applied all operations of the peer. Clears the unsure mark if
    /// the peer has also confirmed all logs.
    pub(super) fn handle_caught_up(&mut self, peer: NodeId) {
        if !self.epoch.is_unsure_of(peer) {
            return;
        }
        match self.resets.get_mut(peer) {
            Some(reset) if reset.pending.is_empty() => self.epoch.handle_caught_up(peer),
            Some(_) => {}
            None => self.begin_reset(peer, None),
        }
    }

    /// Called when the peer has the same operations and values, which confirms all logs.
    pub(super) fn confirm_all(&mut self, peer: NodeId) {
        if self.resets.unconfirmed(peer).next().is_some() {
            self.resets.discard(peer);
        }
        self.epoch.handle_caught_up(peer);
        self.epoch.handle_confirmed();
    }

    /// Iterates over the peers with which this replica has only partly caught up.
    pub fn unfinished_peers(&self) -> impl Iterator<Item = NodeId> {
        let peers = self.epoch.unsure_peers();
        peers.filter(|peer| *peer != self.me().origin)
    }

    /// Iterates over the buckets of the logs that the peer is next asked to confirm.
    pub fn unconfirmed_buckets(&self, peer: NodeId) -> impl Iterator<Item = u8> {
        let logs = self.resets.unconfirmed(peer).take(MAX_REQUESTS);
        logs.map(|(log, _)| log.origin.bucket())
    }
}
