// SPDX-License-Identifier: Apache-2.0

//! Accepts member records, and expires and drops them.

use std::cmp::Ordering;
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use crate::directory::{Entry, seconds};
use crate::exceptions::ClaimSource;
use crate::members::Members;
use crate::message::{DownReason, Event, Output, RecordError};
use crate::status::{Claim, Status};
use crate::summary::{MAX_NAME, RecordSummary};

/// Maximum number of reported name clashes remembered. Beyond it, a clash may be reported twice.
const MAX_CLASHES: usize = 64;

/// How a new incarnation follows the known one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Succession {
    Restart,
    Rejoin,
}

impl<P: Copy + Ord + Debug + Hash> Members<P> {
    /// Handles a verified record of any member, including this node. A record that is already
    /// known is not an error.
    ///
    /// The TTL starts when this node first sees this version of the record.
    ///
    /// # Errors
    /// The record is not accepted and the directory is unchanged.
    pub fn handle_record(
        &mut self,
        now: Duration,
        member: P,
        summary: impl Into<Arc<RecordSummary>>,
    ) -> Result<(), RecordError<P>> {
        self.process_record(now, member, summary.into(), Succession::Restart)
    }

    /// Like [`handle_record`](Self::handle_record), for a record that continues the known
    /// incarnation. A member that is up stays up, without events.
    ///
    /// # Errors
    /// The record is not accepted and the directory is unchanged.
    pub fn handle_continuing_record(
        &mut self,
        now: Duration,
        member: P,
        summary: RecordSummary,
    ) -> Result<(), RecordError<P>> {
        self.process_record(now, member, summary.into(), Succession::Rejoin)
    }

    fn process_record(
        &mut self,
        now: Duration,
        member: P,
        summary: Arc<RecordSummary>,
        succession: Succession,
    ) -> Result<(), RecordError<P>> {
        self.start_timers(now);
        let result = self.accept_record(now, member, Arc::clone(&summary), succession);
        if matches!(result, Err(RecordError::NameTaken { .. })) && !self.directory.contains(member)
        {
            self.track_refused(now, member, &summary);
        }
        self.resolve_names(now);
        self.debug_check();
        result
    }

    /// Removes a member whose record is no longer trusted. No departure is recorded, so a record
    /// can add it again.
    pub fn handle_record_gone(&mut self, now: Duration, member: P) {
        self.start_timers(now);
        if member != self.me {
            self.forget(member, DownReason::Forgotten);
        }
        self.debug_check();
    }

    /// Broadcasts `Left` on behalf of an unreachable member that will not return. Does nothing if
    /// the member is up.
    pub fn forget_unreachable(&mut self, now: Duration, member: P) {
        self.start_timers(now);
        if let Some(state) = self.state(member)
            && !self.is_up(member)
            && !self.own.left
        {
            self.apply_and_broadcast(now, state.into_forgetting());
        }
        self.debug_check();
    }

    /// Handles a key rotation: the key `member` has vouched for a new key, which ends its
    /// incarnations up to `incarnation`.
    pub fn handle_successor(&mut self, now: Duration, member: P, incarnation: u64) {
        self.start_timers(now);
        let gone = self.departed.get(member);
        if member != self.me && gone.is_none_or(|gone| gone < incarnation) {
            let status = Status::Left;
            self.depart(
                now,
                Claim {
                    member,
                    incarnation,
                    refutation_seq: 0,
                    status,
                },
            );
        }
        self.debug_check();
    }

    fn accept_record(
        &mut self,
        now: Duration,
        member: P,
        summary: Arc<RecordSummary>,
        succession: Succession,
    ) -> Result<(), RecordError<P>> {
        if summary.name.is_empty() || summary.name.len() > MAX_NAME {
            return Err(RecordError::BadName);
        }
        if member == self.me {
            return self.accept_own_record(now, summary);
        }
        let gone = self.departed.get(member);
        if gone.is_some_and(|gone| gone >= summary.incarnation) {
            self.relist_departure(now, member, summary.incarnation);
            return Err(RecordError::Departed);
        }
        if let Some(left) = self.ages.departure(member, summary.incarnation) {
            self.depart(now, left);
            return Err(RecordError::Departed);
        }
        let known = self.record_summary(member).cloned();
        if let Some(known) = &known {
            match known.version().cmp(&summary.version()) {
                Ordering::Greater => return Err(RecordError::Stale),
                Ordering::Equal => {
                    self.set_pinned(member, summary.pinned);
                    return Ok(());
                }
                Ordering::Less => {}
            }
        }
        let known = match known {
            // The former name ends even if the new one is taken, so that two members can swap names.
            Some(known) if known.name != summary.name => {
                self.forget(member, DownReason::Restarted);
                None
            }
            known => known,
        };
        let displaced = if known.is_none() {
            self.check_name(now, member, &summary)?
        } else {
            None
        };
        if known.is_none() && displaced.is_none() {
            self.make_room(summary.pinned)?;
        }
        if let Some(other) = displaced {
            self.track_displaced(now, other);
            self.forget(other, DownReason::Displaced);
        }
        let was_up = self.is_up(member);
        let expires = self.expiry(now, &summary);
        let age = self.ages.find(now, member, &summary);
        self.ages.remove(member);
        let incarnation = summary.incarnation;
        self.contenders.remove(member);
        self.sweep_by(expires);
        self.directory.insert(Entry {
            member,
            summary,
            expires,
            inherited: age.map_or(0, |age| age.seconds),
        });
        self.drop_later(now, member);
        match known.map(|known| known.incarnation) {
            Some(old) if old == incarnation => {}
            Some(_) if was_up && succession == Succession::Rejoin => {
                self.handle_rejoin(now, member, incarnation);
            }
            old => {
                let sent = age.map(|age| age.claim);
                self.handle_new_incarnation(now, member, old.filter(|_| was_up), sent);
            }
        }
        Ok(())
    }

    /// Updates whether the member's key is pinned.
    fn set_pinned(&mut self, member: P, pinned: bool) {
        let entry = self.directory.get(member).cloned();
        if let Some(entry) = entry.filter(|entry| entry.summary.pinned != pinned) {
            let summary = RecordSummary {
                pinned,
                ..RecordSummary::clone(&entry.summary)
            };
            self.directory.insert(Entry {
                summary: Arc::new(summary),
                ..entry
            });
        }
    }

    /// Handles a record of this node. The driver passes in each record that it signs.
    fn accept_own_record(
        &mut self,
        now: Duration,
        summary: Arc<RecordSummary>,
    ) -> Result<(), RecordError<P>> {
        if summary.incarnation > self.own.incarnation {
            self.handle_clash(now, summary.incarnation);
            return Err(RecordError::Clash);
        }
        let Some(known) = self.record_summary(self.me) else {
            return Ok(());
        };
        if known.version() > summary.version() {
            return Err(RecordError::Stale);
        }
        if known.name == summary.name && known.version() < summary.version() {
            self.directory.insert(Entry {
                member: self.me,
                summary,
                expires: u32::MAX,
                inherited: 0,
            });
        }
        Ok(())
    }

    /// Checks whether the record's name is available, see `name_conflicts.rs`. Returns the
    /// unpinned holder that a pinned key displaces, if any.
    fn check_name(
        &mut self,
        now: Duration,
        member: P,
        summary: &RecordSummary,
    ) -> Result<Option<P>, RecordError<P>> {
        let Some(holder) = self.directory.holder(&summary.name) else {
            return Ok(None);
        };
        let holder_pinned = self.record_summary(holder).is_some_and(|held| held.pinned);
        if holder == self.me || !holder_pinned && !summary.pinned {
            self.add_contender(now, member, summary);
        } else if holder_pinned {
            self.report_name_clash(summary, holder, member);
        } else {
            self.report_name_clash(summary, member, holder);
            return Ok(Some(holder));
        }
        Err(RecordError::NameTaken { by: holder })
    }

    /// Emits `NameClash` once per incarnation. Both nodes see the clash, as each gets the other's
    /// record.
    fn report_name_clash(&mut self, summary: &RecordSummary, kept: P, refused: P) {
        if self.clashes.get(&refused) == Some(&summary.incarnation) {
            return;
        }
        if self.clashes.len() >= MAX_CLASHES {
            self.clashes.pop_first();
        }
        self.clashes.insert(refused, summary.incarnation);
        let name = summary.name.clone();
        self.emit(Event::NameClash {
            name,
            kept,
            refused,
        });
    }

    /// Handles the first record of an incarnation that continues one which is up.
    fn handle_rejoin(&mut self, now: Duration, member: P, incarnation: u64) {
        self.clear_incarnation(now, member);
        let early = self.early.take(member, incarnation);
        if let Some(claim) = early.filter(|claim| !self.covers(claim)) {
            self.apply_and_broadcast(now, claim);
        }
    }

    /// Drops what concerns the previous incarnation of a member.
    fn clear_incarnation(&mut self, now: Duration, member: P) {
        self.probes.pace.restart(now);
        self.exceptions.clear(member);
        self.forgotten.remove(&member);
        self.probes.remove(member);
        self.departed.remove(member);
    }

    /// Handles the first record of a member's incarnation. `old` is the previous incarnation, if
    /// that was up. `sent` is the claim that came with the record.
    fn handle_new_incarnation(
        &mut self,
        now: Duration,
        member: P,
        old: Option<u64>,
        sent: Option<Claim<P>>,
    ) {
        self.learned_at = now;
        self.clear_incarnation(now, member);
        if let Some(incarnation) = old {
            self.emit(Event::NodeDown {
                member,
                name: self.name(member),
                incarnation,
                reason: DownReason::Restarted,
            });
        }
        let Some(initial) = self.state(member) else {
            return;
        };
        let early = self.early.take(member, initial.incarnation);
        let is_current = |sent: &Claim<P>| early.is_none_or(|early| sent.supersedes(&early));
        let sent = sent.filter(|sent| sent.status == Status::Unreachable && is_current(sent));
        match sent.or(early) {
            Some(claim) if claim.status == Status::Unreachable => {
                // It was never reported up, so no event is needed.
                self.exceptions.set(now, claim, ClaimSource::Remote);
                self.push(Output::Hide(member));
                if sent.is_none() {
                    self.push(Output::Broadcast(claim));
                }
                self.forward_to_subject(claim);
            }
            early => {
                self.report_up(member, initial.incarnation);
                if let Some(claim) = early.filter(|claim| claim.supersedes(&initial)) {
                    self.apply_and_broadcast(now, claim);
                }
            }
        }
    }

    pub(crate) fn forget(&mut self, member: P, reason: DownReason) {
        let Some(state) = self.state(member) else {
            return;
        };
        let (name, was_up) = (self.name(member), self.is_up(member));
        self.remove_member(member);
        self.push(Output::Hide(member));
        if was_up {
            self.emit(Event::NodeDown {
                member,
                name,
                incarnation: state.incarnation,
                reason,
            });
        }
        self.check_partition_healed();
    }

    fn expiry(&self, now: Duration, summary: &RecordSummary) -> u32 {
        seconds(now.saturating_add(self.clamped_ttl(summary)))
    }

    /// The record's TTL, clamped to the configured bounds.
    fn clamped_ttl(&self, summary: &RecordSummary) -> Duration {
        let (least, most) = self.config.ttl_bounds;
        summary.ttl.max(least).min(most.max(least))
    }

    /// How long this node has had the member's current record, to within a second.
    pub(crate) fn known_for(&self, now: Duration, member: P) -> Option<Duration> {
        let entry = self.directory.get(member)?;
        let seen = entry
            .expires
            .saturating_sub(seconds(self.clamped_ttl(&entry.summary)));
        Some(now.saturating_sub(Duration::from_secs(seen.into())))
    }

    fn drop_time(&self, entry: &Entry<P>) -> u32 {
        let end = entry
            .expires
            .saturating_add(seconds(self.config.drop_after));
        end.saturating_sub(entry.inherited)
    }

    /// Schedules the removal of an unreachable member for `drop_after` past its record's expiry.
    pub(crate) fn drop_later(&mut self, now: Duration, member: P) {
        if let Some(entry) = self.directory.get(member) {
            // A deadline in the past would look like a pause of this process.
            let at = self.drop_time(entry).max(seconds(now));
            self.sweep_by(at);
        }
    }

    fn sweep_by(&mut self, at: u32) {
        let at = Duration::from_secs(at.into());
        self.sweep_at = Some(self.sweep_at.map_or(at, |sweep| sweep.min(at)));
    }

    /// Declares members with an expired record unreachable, and drops them after `drop_after`. A
    /// live member refutes the claim and renews its record.
    pub(crate) fn expire_records(&mut self, now: Duration) {
        if self.sweep_at.is_none_or(|at| now < at) {
            return;
        }
        self.sweep_at = None;
        let second = u32::try_from(now.as_secs()).unwrap_or(u32::MAX);
        let (mut over, mut next) = (Vec::new(), u32::MAX);
        for entry in self.directory.iter() {
            let at = self.drop_time(entry);
            // An inherited age counts only against a member that is unreachable.
            let due = match at < entry.expires && !self.is_up(entry.member) {
                true => at,
                false => entry.expires,
            };
            if due <= second {
                over.push((entry.member, at));
            } else {
                next = next.min(due);
            }
        }
        for (member, at) in over {
            match self.state(member) {
                Some(_) if member == self.me => {}
                Some(state) if state.status < Status::Unreachable => {
                    self.handle_expired(now, state);
                    next = next.min(at);
                }
                // Under a deferred claim the member is still up, and may refute it.
                Some(state) if at <= second && !self.is_up(member) => self.drop_member(state),
                _ => next = next.min(at),
            }
        }
        if next < u32::MAX {
            self.sweep_by(next.max(second.saturating_add(1)));
        }
    }

    fn handle_expired(&mut self, now: Duration, state: Claim<P>) {
        let status = Status::Unreachable;
        if self.own.left {
            return;
        }
        self.apply_and_broadcast(now, Claim { status, ..state });
    }

    /// Drops a member and records it as departed, because other nodes may still have its record.
    /// If the member returns, it receives a `Left` claim and starts a new incarnation.
    pub(crate) fn drop_member(&mut self, state: Claim<P>) {
        self.remove_member(state.member);
        self.departed.insert(state.into_expiry(), None);
        self.push(Output::Depart {
            member: state.member,
            incarnation: state.incarnation,
        });
        self.check_partition_healed();
    }
}
