// SPDX-License-Identifier: Apache-2.0

//! Applies the deltas of other nodes.

use std::sync::Arc;

use barrel_base::mutant;

use crate::delta::{Add, LiveSet, Malformed, Removes};
use crate::hlc::{Clock, Hlc, Now};
use crate::node_id::NodeId;

use super::LwwMap;
use super::delta::MapDelta;
use super::entry::{Entry, LogName};
use super::log::MAX_RANGES;
use super::older::RECENT_MS;

/// The result of applying a delta.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Applied {
    /// The delta contained something new.
    pub new: bool,
    /// The latest stamp in the delta that the clock has accepted.
    pub latest: Hlc,
}

/// Why a delta was not applied. Nothing has changed, unless the variant says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApplyError {
    /// The delta is invalid. The sender is at fault.
    Malformed(Malformed),
    /// A peer has operations of this incarnation that this replica did not write: the key or the
    /// incarnation is used twice. Call [`LwwMap::reincarnate`].
    Clash,
    /// The sender has collected removals that this replica has not seen. A reset has started, and
    /// [`LwwMap::wants`] requests its live sets.
    NeedsReset,
    /// A reset is needed, but the sender's live sets are outstanding or currently unreliable.
    Unconfirmed,
    /// Like `Unconfirmed`, but the live sets keep arriving too slowly to count.
    ResetTooSlow,
    /// Too many earlier operations are missing. Fetch them first.
    TooManyHoles,
    /// The limit on logs is reached.
    TooManyLogs,
    /// The budget for entries or bytes is used up.
    Full,
    /// Too many entries are parked. The operations before the first entry that did not fit were
    /// applied.
    TooFarAhead,
}

impl LwwMap {
    /// Applies a peer's answer and advances the clock to its stamps.
    ///
    /// # Errors
    /// See [`ApplyError`].
    pub fn apply(
        &mut self,
        now: Now,
        clock: &mut Clock,
        from: NodeId,
        delta: MapDelta,
    ) -> Result<Applied, ApplyError> {
        self.apply_from(now, clock, Some(from), delta)
    }

    /// Applies a broadcast delta. It never starts a reset, because its information on collected
    /// removals does not come from the peer that forwarded it.
    ///
    /// # Errors
    /// See [`ApplyError`].
    pub fn apply_broadcast(
        &mut self,
        now: Now,
        clock: &mut Clock,
        delta: MapDelta,
    ) -> Result<Applied, ApplyError> {
        self.apply_from(now, clock, None, delta)
    }

    fn apply_from(
        &mut self,
        now: Now,
        clock: &mut Clock,
        from: Option<NodeId>,
        delta: MapDelta,
    ) -> Result<Applied, ApplyError> {
        delta.validate().map_err(ApplyError::Malformed)?;
        let name = LogName {
            origin: delta.delta.origin,
            inc: delta.delta.inc,
        };
        if name == self.me() && delta.delta.to > self.written() {
            self.own.report_clash(name.inc);
            return Err(ApplyError::Clash);
        }
        if name == self.me() && delta.delta.from > self.own.seq() {
            if from.is_some_and(|from| self.repairs.is_comparing(from)) {
                // The dropped replica took the missing operations with it. Only a log that this
                // replica no longer writes can have a hole.
                self.own.end_if_incomplete();
            }
            return Err(ApplyError::TooManyHoles);
        }
        self.set_time(now, clock);
        self.renew_resets();
        if let Some(from) = from {
            self.set_peer_epoch(from, delta.collected.epoch);
        }
        let range = (delta.delta.from, delta.delta.to);
        let applied = match (&delta.delta.removes, from) {
            (Removes::LiveSet(set), Some(from)) if set.whole => {
                Ok(self.apply_repair(clock, from, name, &delta, set))
            }
            (Removes::LiveSet(set), Some(from)) => Ok(self.apply_live_set(from, name, &delta, set)),
            // Live sets are only valid as answers.
            (Removes::LiveSet(_), None) => Ok(Applied::default()),
            (Removes::List(_), _) => self.apply_operations(clock, from, name, delta),
        };
        if name == self.me() {
            self.own.handle_fetched(self.logs.summary(name).base);
        }
        if let Err(error) = applied {
            self.note_refusal(name, range, error);
        }
        self.finish_update();
        applied
    }

    /// Applies a repair from a peer that has applied the same operations as this replica.
    fn apply_repair(
        &mut self,
        clock: &Clock,
        from: NodeId,
        name: LogName,
        delta: &MapDelta,
        set: &LiveSet,
    ) -> Applied {
        let mut new = self.vacate_reused_dots(name, &delta.delta.adds);
        let Some(log) = self.logs.get(name) else {
            return Applied::default();
        };
        let log_name = log.name.clone();
        let lost = |add: &&Add| log.applied.contains(add.seq) && !log.live.contains_key(&add.seq);
        let lost: Vec<Add> = delta.delta.adds.iter().filter(lost).cloned().collect();
        for add in lost {
            let one = [(add.pair.key(), Some(add.pair.bytes()), true)];
            let room = self.has_room(one.into_iter());
            // An entry too far in the future is left to a later repair.
            let is_due = clock.accepts(self.now.wall_ms, add.hlc);
            if !room || !is_due || add.pair.value().is_empty() {
                continue;
            }
            let births = delta.births_of(add.seq);
            let entry = Entry::new(&log_name, add, births, self.now.mono);
            if let Some(removal) = self.removal_of(&entry) {
                self.append(|log, seq, now| removal.moved(log, seq, now));
                continue;
            }
            let birth = entry.birth().log;
            if self.insert_entry(entry) {
                new = true;
                self.stats.repaired += 1;
                self.resets.require_confirmation(Some(from), name);
                self.resets.require_confirmation(Some(from), birth);
            }
        }
        self.repairs.advance(name, set);
        let latest = Hlc::ZERO;
        Applied { new, latest }
    }

    /// Moves the entries under whose dots a peer has other values to this replica's log, so that
    /// both are kept. Their writer has used the numbers twice, and stopped before it took a new
    /// incarnation. Returns true if there were any.
    fn vacate_reused_dots(&mut self, name: LogName, theirs: &[Add]) -> bool {
        let values = theirs.iter().filter(|add| !add.pair.value().is_empty());
        let reused = values.filter_map(|add| {
            let ours = self.logs.entry(name, add.seq)?;
            let is_parked = self.index.is_parked(ours);
            (ours.add() != *add && !is_parked).then(|| Arc::clone(ours))
        });
        let reused: Vec<_> = reused.collect();
        if reused.is_empty() {
            return false;
        }
        for entry in reused {
            self.append(|log, seq, now| entry.moved(log, seq, now));
            // A replaced removal is still there.
            self.drop_live(&entry);
        }
        true
    }

    /// Returns the removal that beats this value here. The peer still shows the value, so it has
    /// forgotten the removal and must receive it again.
    fn removal_of(&self, entry: &Entry) -> Option<Arc<Entry>> {
        let current = self.index.current(entry.key());
        let removal = current.filter(|current| current.is_removal() && current.beats(entry))?;
        Some(Arc::clone(removal))
    }

    fn apply_operations(
        &mut self,
        clock: &mut Clock,
        peer: Option<NodeId>,
        name: LogName,
        delta: MapDelta,
    ) -> Result<Applied, ApplyError> {
        let (from, to) = (delta.delta.from, delta.delta.to);
        if from == to || self.covers_all(name.origin, name.inc, from, to) {
            return Ok(Applied::default());
        }
        let max_ranges = if self.has_room_for_holes() {
            MAX_RANGES
        } else {
            0
        };
        let fits = match self.logs.get(name) {
            Some(log) => log.applied.admits(from, to, max_ranges),
            None => from == 0 || max_ranges > 0,
        };
        if !fits {
            return Err(ApplyError::TooManyHoles);
        }
        self.check_reset(peer, name, &delta)?;
        if !self.has_room(self.new_entries(clock, name, &delta)) {
            return Err(ApplyError::Full);
        }
        if !self.has_room_for_log(name) {
            return Err(ApplyError::TooManyLogs);
        }
        let until = self.until_too_far(clock, name, &delta);
        if until <= from {
            return Err(ApplyError::TooFarAhead);
        }
        let latest = self.add_entries(clock, peer, name, &delta, until);
        if until < to {
            return Err(ApplyError::TooFarAhead);
        }
        Ok(Applied { new: true, latest })
    }

    /// Iterates over the delta's new entries, in the form that [`LwwMap::has_room`] expects.
    fn new_entries<'a>(
        &'a self,
        clock: &'a Clock,
        name: LogName,
        delta: &'a MapDelta,
    ) -> impl Iterator<Item = (&'a [u8], Option<usize>, bool)> + Clone {
        let log = self.logs.get(name);
        let adds = delta.delta.adds.iter();
        let new = adds.filter(move |add| {
            log.as_ref()
                .is_none_or(|log| !log.applied.contains(add.seq))
        });
        new.map(|add| {
            // A removal is kept even if it loses.
            let removal = add.pair.value().is_empty();
            let old = self.index.current(add.pair.key()).filter(|_| removal);
            let wins = old.is_none_or(|old| old.hlc < add.hlc);
            let counts = wins && clock.accepts(self.now.wall_ms, add.hlc);
            let size = (!removal).then(|| add.pair.bytes());
            (add.pair.key(), size, counts)
        })
    }

    /// Returns the last operation before the first entry that would exceed the limits on parking.
    fn until_too_far(&self, clock: &Clock, name: LogName, delta: &MapDelta) -> u64 {
        let log = self.logs.get(name);
        let parked = self.index.parked().filter(|one| *one.log == name).count();
        let room = self
            .config
            .max_parked
            .saturating_sub(self.index.parked().len());
        let room = room.min(self.config.max_parked_per_log.saturating_sub(parked));
        let adds = delta.delta.adds.iter();
        let mut ahead = adds
            .filter(|add| {
                log.as_ref()
                    .is_none_or(|log| !log.applied.contains(add.seq))
            })
            .filter(|add| !clock.accepts(self.now.wall_ms, add.hlc));
        ahead.nth(room).map_or(delta.delta.to, |add| add.seq - 1)
    }

    /// Applies the operations up to `until`. The caller has checked all limits.
    fn add_entries(
        &mut self,
        clock: &mut Clock,
        peer: Option<NodeId>,
        name: LogName,
        delta: &MapDelta,
        until: u64,
    ) -> Hlc {
        let from = delta.delta.from;
        let recent = self.now.wall_ms.saturating_sub(RECENT_MS);
        let is_recent = |add: &Add| add.hlc.wall_time() >= recent;
        let log = self.open_log(name);
        log.was_current = peer.is_none() && delta.delta.adds.last().is_some_and(is_recent);
        let log_name = log.name.clone();
        let before = log.applied.clone();
        let dead = log.dead.clone();
        log.cover(from, until);
        self.end_damage(name, from, until);
        let forgotten = until.min(delta.collected.upto);
        if from < forgotten && !before.contains_all(from, forgotten) {
            self.raise_collected(name, forgotten);
            self.report_own_return();
            self.epoch.raise(self.now);
            if let Some(peer) = peer {
                self.epoch.mark_unsure(self.now, peer);
            }
            if delta.collected.epoch == 0 {
                // Catching up with the peer does not clear this mark.
                let (me, age_ms) = (self.me().origin, delta.ages.unsure_ms);
                self.epoch.continue_unsure(self.now, me, age_ms);
            }
        }
        let (now, wall_ms) = (self.now.mono, self.now.wall_ms);
        let (mut latest, mut old) = (Hlc::ZERO, false);
        for add in delta.delta.adds.iter().take_while(|add| add.seq <= until) {
            // Never skip a removal as dead: another node may still send the value that it removed.
            let value = !add.pair.value().is_empty();
            if before.contains(add.seq) || value && dead.contains(add.seq) {
                continue;
            }
            mutant!(ClaimTooMuch if add.seq % 5 == 0 => continue);
            let is_due = clock.accepts(wall_ms, add.hlc);
            let entry = Entry::new(&log_name, add.clone(), delta.births_of(add.seq), now);
            let entry = entry.with_age(delta.ages.of(add.seq));
            if self.is_dead(&entry) {
                continue;
            }
            if self.may_be_dead(&entry) {
                old = true;
                if let Some(birth) = entry.moved_from() {
                    self.resets.require_confirmation(peer, birth.log);
                }
            }
            if is_due {
                latest = latest.max(add.hlc);
                self.handle_freeing(&entry);
                self.insert_entry(entry);
            } else {
                self.park(entry);
            }
        }
        if old {
            self.resets.require_confirmation(peer, name);
        }
        // Cannot fail: the clock accepted each of these stamps.
        let taken = clock.receive(wall_ms, latest);
        debug_assert!(taken.is_ok(), "{latest:?} was accepted");
        latest
    }

    /// Returns true if the entry is a moved value whose birth is applied here, but which this replica
    /// no longer holds.
    fn is_dead(&self, entry: &Entry) -> bool {
        let Some(birth) = entry.moved_from() else {
            return false;
        };
        let current = self.index.current(entry.key());
        let is_held = current.is_some_and(|current| current.is_same_write(entry))
            || self
                .index
                .parked()
                .any(|other| other.key() == entry.key() && other.is_same_write(entry));
        self.has_applied_birth(birth) && !is_held
    }
}
