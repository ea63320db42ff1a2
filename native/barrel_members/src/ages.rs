// SPDX-License-Identifier: Apache-2.0

//! The ages of records that are no longer renewed, so that they expire even if no node lives as
//! long as a record does.
//!
//! ```text
//! signed          TTL                                   TTL + drop_after
//!   |--------------|-------------------------------------------|
//!      unreachable: a member whose entries are hidden           dropped
//!      refused:     no member, because its name is taken        dropped
//!      left:        new nodes learn to refuse the record        no longer passed on
//! ```
//!
//! An age is the monotonic time for which nodes have held one version of a record. It is rounded
//! down, and of two ages the higher one counts, so it never exceeds the time since the signature.
//! A member is therefore dropped no sooner than by a node that ran all the time, and the ages of a
//! node that was cut off do not apply to the records that were renewed meanwhile.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use crate::directory::Entry;
use crate::members::Members;
use crate::status::{Claim, MAX_REFUTATION_SEQ, Status};
use crate::summary::RecordSummary;

/// The most departures that are passed on, about 100 kB for a new node. If a stale node brings
/// back the record of a further one, that is an unreachable member until the record expires.
const MAX_DEPARTURES: usize = 4_096;

/// The age of one version of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordAge<P> {
    /// The record's member and incarnation, and their status on the sender.
    pub claim: Claim<P>,
    /// The version of the record within the incarnation.
    pub seq: u64,
    /// The record was signed at least this long ago.
    pub seconds: u32,
}

impl<P> RecordAge<P> {
    fn version(&self) -> (u64, u64) {
        (self.claim.incarnation, self.seq)
    }
}

fn whole_seconds(time: Duration) -> u32 {
    u32::try_from(time.as_secs()).unwrap_or(u32::MAX)
}

#[derive(Clone, Copy, Debug)]
struct Row<P> {
    /// The age at the time `at`.
    age: RecordAge<P>,
    at: Duration,
    until: Duration,
}

impl<P: Copy> Row<P> {
    fn age(&self, now: Duration) -> RecordAge<P> {
        let elapsed = whole_seconds(now.saturating_sub(self.at));
        let seconds = self.age.seconds.saturating_add(elapsed);
        RecordAge {
            seconds,
            ..self.age
        }
    }
}

/// A bounded table of running ages, each with a deadline.
#[derive(Clone, Debug)]
struct Table<P> {
    rows: BTreeMap<P, Row<P>>,
    limit: usize,
    /// A lower bound of all deadlines.
    next: Option<Duration>,
}

impl<P: Copy + Ord> Table<P> {
    fn new(limit: usize) -> Self {
        Self {
            rows: BTreeMap::new(),
            limit,
            next: None,
        }
    }

    fn get(&self, now: Duration, member: P) -> Option<RecordAge<P>> {
        Some(self.rows.get(&member)?.age(now))
    }

    fn iter(&self, now: Duration) -> impl Iterator<Item = RecordAge<P>> {
        self.rows.values().map(move |row| row.age(now))
    }

    /// Keeps the age of the newer record, or the higher age of the same one.
    fn insert(&mut self, now: Duration, age: RecordAge<P>, until: Duration) {
        let is_wanted = match self.get(now, age.claim.member) {
            Some(known) => (known.version(), known.seconds) < (age.version(), age.seconds),
            None => self.rows.len() < self.limit,
        };
        if is_wanted {
            self.rows.insert(
                age.claim.member,
                Row {
                    age,
                    at: now,
                    until,
                },
            );
            self.next = Some(self.next.map_or(until, |next| next.min(until)));
        }
    }

    fn remove(&mut self, member: P) {
        self.rows.remove(&member);
    }

    /// Removes the rows whose deadline has passed, and returns their claims.
    fn expire(&mut self, now: Duration) -> Vec<Claim<P>> {
        if self.next.is_none_or(|next| now < next) {
            return Vec::new();
        }
        let due = self.rows.values().filter(|row| row.until <= now);
        let claims = due.map(|row| row.age.claim).collect();
        self.rows.retain(|_, row| row.until > now);
        self.next = self.rows.values().map(|row| row.until).min();
        claims
    }
}

/// The ages of the records that are not in the directory.
#[derive(Clone, Debug)]
pub(crate) struct Ages<P> {
    /// Records that are about to arrive.
    expected: Table<P>,
    /// Records that the driver holds although their name is taken.
    refused: Table<P>,
    /// Records of members that left. Unlike a `Left` claim, such a row ends only the incarnation
    /// that it names, because this node may never have seen a signature of that key.
    left: Table<P>,
}

impl<P: Copy + Ord> Ages<P> {
    pub(crate) fn new(max_members: usize) -> Self {
        // An age that finds no room only makes an expiry late.
        let limit = max_members.max(MAX_DEPARTURES);
        Self {
            expected: Table::new(limit),
            refused: Table::new(limit),
            left: Table::new(MAX_DEPARTURES),
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        let all = [self.expected.next, self.refused.next, self.left.next];
        all.into_iter().flatten().min()
    }

    /// Removes the rows of a member whose record is accepted.
    pub(crate) fn remove(&mut self, member: P) {
        self.expected.remove(member);
        self.refused.remove(member);
        self.left.remove(member);
    }

    /// The age of a record that is not in the directory, if it is known.
    pub(crate) fn find(
        &self,
        now: Duration,
        member: P,
        summary: &RecordSummary,
    ) -> Option<RecordAge<P>> {
        let known = [
            self.refused.get(now, member),
            self.expected.get(now, member),
        ];
        let known = known.into_iter().flatten();
        known
            .filter(|age| age.version() == summary.version())
            .max_by_key(|age| age.seconds)
    }

    /// The `Left` claim of exactly this incarnation.
    pub(crate) fn departure(&self, member: P, incarnation: u64) -> Option<Claim<P>> {
        let claim = self.left.rows.get(&member)?.age.claim;
        (claim.incarnation == incarnation).then_some(claim)
    }

    /// Whether the claim is about the incarnation of a refused record.
    pub(crate) fn is_refused(&self, claim: &Claim<P>) -> bool {
        let row = self.refused.rows.get(&claim.member);
        row.is_some_and(|row| row.age.claim.incarnation == claim.incarnation)
    }
}

impl<P: Copy + Ord + Debug + Hash> Members<P> {
    /// The age to send ahead of a node's record. A member that renews its record needs none.
    pub fn record_age(&self, now: Duration, member: P) -> Option<RecordAge<P>> {
        match self.directory.get(member) {
            Some(entry) if entry.inherited == 0 && self.is_up(member) => None,
            Some(_) => self.member_age(now, member),
            None => {
                let refused = self.ages.refused.get(now, member);
                refused.or_else(|| self.ages.expected.get(now, member))
            }
        }
    }

    /// The ages of the unreachable members and of the refused records.
    pub fn record_ages(&self, now: Duration) -> impl Iterator<Item = RecordAge<P>> {
        let claims = self.exceptions.iter();
        let members = claims.filter_map(move |claim| self.record_age(now, claim.member));
        members.chain(self.ages.refused.iter(now))
    }

    /// The members that left, while a node that missed that may still have their record.
    pub fn departures(&self, now: Duration) -> impl Iterator<Item = RecordAge<P>> {
        self.ages.left.iter(now)
    }

    /// Handles an age from a peer, before or after its record. It changes the status of no member.
    pub fn handle_age(&mut self, now: Duration, age: RecordAge<P>) {
        self.start_timers(now);
        let member = age.claim.member;
        if member == self.me || age.claim.refutation_seq > MAX_REFUTATION_SEQ {
            return;
        }
        let known = self.record_summary(member).map(|summary| summary.version());
        let refused = self.ages.refused.get(now, member).map(|age| age.version());
        if age.claim.status == Status::Left {
            if known.is_none() {
                self.ages.left.insert(now, age, self.end_of(now, &age));
            }
        } else if known == Some(age.version()) {
            self.raise_age(now, member, age.seconds);
        } else if refused == Some(age.version()) {
            self.ages.refused.insert(now, age, self.end_of(now, &age));
        } else if known < Some(age.version()) {
            let until = now + self.config.early_claim_ttl;
            self.ages.expected.insert(now, age, until);
        }
        self.debug_check();
    }

    fn member_age(&self, now: Duration, member: P) -> Option<RecordAge<P>> {
        let entry = self.directory.get(member)?;
        let held = whole_seconds(self.known_for(now, member)?);
        Some(RecordAge {
            claim: self.state(member)?,
            seq: entry.summary.seq,
            seconds: held.saturating_add(entry.inherited),
        })
    }

    fn raise_age(&mut self, now: Duration, member: P, seconds: u32) {
        let (Some(entry), Some(held)) = (self.directory.get(member), self.known_for(now, member))
        else {
            return;
        };
        // Rounding `held` down would add up to a second with each exchange.
        let inherited = whole_seconds(Duration::from_secs(seconds.into()).saturating_sub(held));
        if inherited > entry.inherited {
            self.directory.insert(Entry {
                inherited,
                ..entry.clone()
            });
            self.drop_later(now, member);
        }
    }

    /// When a record of this age is dropped.
    fn end_of(&self, now: Duration, age: &RecordAge<P>) -> Duration {
        let lifetime = self.config.ttl_for(self.len()) + self.config.drop_after;
        now + lifetime.saturating_sub(Duration::from_secs(age.seconds.into()))
    }

    /// Starts or continues the age of a record whose name is taken.
    pub(crate) fn track_refused(&mut self, now: Duration, member: P, summary: &RecordSummary) {
        let new = RecordAge {
            claim: Claim {
                member,
                incarnation: summary.incarnation,
                refutation_seq: 0,
                status: Status::Alive,
            },
            seq: summary.seq,
            seconds: 0,
        };
        let age = self.ages.find(now, member, summary).unwrap_or(new);
        self.ages.refused.insert(now, age, self.end_of(now, &age));
    }

    /// Continues the age of a member that is about to lose its name.
    pub(crate) fn track_displaced(&mut self, now: Duration, member: P) {
        if let Some(age) = self.member_age(now, member) {
            self.ages.refused.insert(now, age, self.end_of(now, &age));
        }
    }

    /// Continues the age of a node that is about to be removed because it left.
    pub(crate) fn track_departure(&mut self, now: Duration, left: Claim<P>) {
        let refused = self.ages.refused.get(now, left.member);
        let known = self.member_age(now, left.member).or(refused);
        if let Some(mut age) = known.filter(|age| age.claim.incarnation <= left.incarnation) {
            age.claim.status = Status::Left;
            age.claim.refutation_seq = left.refutation_seq;
            self.ages.refused.remove(left.member);
            self.ages.left.insert(now, age, self.end_of(now, &age));
        }
    }

    pub(crate) fn expire_ages(&mut self, now: Duration) {
        self.ages.expected.expire(now);
        self.ages.left.expire(now);
        for claim in self.ages.refused.expire(now) {
            self.contenders.remove(claim.member);
            self.drop_member(claim);
        }
    }
}
