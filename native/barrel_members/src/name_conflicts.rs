// SPDX-License-Identifier: Apache-2.0

//! Decides which member keeps a name that two keys use.
//!
//! This happens when a machine loses its data and restarts with its old name and a new key, while
//! the directory still has the old key. The member in the directory is the *holder*, the other
//! node a *contender*. The rules, in order:
//!
//! 1. A key that the operator of this node has pinned gets the name.
//! 2. A holder that is unreachable and does not answer a dial loses the name.
//! 3. Otherwise the holder keeps it.
//!
//! The node that applies rule 2 broadcasts [`Status::Left`] on the holder's behalf, so that one
//! decision reaches all members.
//!
//! The holder may be alive on the other side of a partition. It then receives that claim when the
//! partition heals, and two live nodes have the same name. If keys are not checked
//! ([`Members::check_keys`]), the later incarnation stays and the other node leaves. If they are,
//! the holder starts a new incarnation and an operator must resolve the conflict.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;

use crate::members::Members;
use crate::message::{Event, Message, Output};
use crate::status::{Claim, Status};
use crate::summary::RecordSummary;

/// Maximum number of contenders: a cluster of this size can restart without its data all at once.
/// An evicted contender is accepted with its next record.
const LIMIT: usize = 256;

/// Time in which a failed holder becomes unreachable: link timeout plus suspect timeout, with a
/// margin. If the holder is still up after that, the conflict is reported.
const CONFLICT_DELAY: Duration = Duration::from_secs(30);

/// The time between two dials of an unreachable holder.
const REDIAL_INTERVAL: Duration = Duration::from_secs(60);

/// Members dial the holder at a random time within this duration times the cluster size. The
/// first failed dial decides for all of them.
const DIAL_SPREAD: Duration = Duration::from_millis(100);

/// How often a contender is asked to leave.
const MAX_REPORTS: u32 = 3;

/// How long a contender is remembered: the default TTL of a record.
const CONTENDER_TTL: Duration = Duration::from_secs(3_600);

/// A node whose record was refused because of its name.
#[derive(Clone, Debug)]
struct Contender {
    name: Arc<str>,
    incarnation: u64,
    since: Duration,
    /// When to dial the holder, if it is unreachable.
    dial_at: Duration,
    /// Whether that dial is in progress or has failed.
    dialled: bool,
    /// How often `report_conflict` has run for it.
    reported: u32,
}

/// The contenders, by id.
#[derive(Clone, Debug)]
pub(crate) struct Contenders<P> {
    table: BTreeMap<P, Contender>,
    next: Option<Duration>,
    /// This node does not check keys.
    unchecked: bool,
    /// When this node last received a `Left` claim about itself.
    left_claim_at: Option<Duration>,
}

impl<P: Copy + Ord> Contenders<P> {
    pub(crate) fn new() -> Self {
        Self {
            table: BTreeMap::new(),
            next: None,
            unchecked: false,
            left_claim_at: None,
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        self.next
    }

    pub(crate) fn remove(&mut self, member: P) -> bool {
        self.table.remove(&member).is_some()
    }

    /// Schedules `resolve_names` for `at` or earlier.
    fn schedule(&mut self, at: Duration) {
        self.next = Some(self.next.map_or(at, |next| next.min(at)));
    }
}

impl<P: Copy + Ord + Debug + Hash> Members<P> {
    /// Sets whether this node checks keys. If it does not, then of two live nodes with the same
    /// name the later incarnation stays.
    pub fn check_keys(&mut self, checked: bool) {
        self.contenders.unchecked = !checked;
    }

    /// Records a node whose name belongs to another member.
    pub(crate) fn add_contender(&mut self, now: Duration, member: P, summary: &RecordSummary) {
        let left = self.early.get(member);
        if left.is_some_and(|claim| {
            claim.status == Status::Left && claim.incarnation >= summary.incarnation
        }) {
            return;
        }
        if self.contenders.table.len() >= LIMIT && !self.contenders.table.contains_key(&member) {
            let oldest = self
                .contenders
                .table
                .iter()
                .min_by_key(|(_, contender)| contender.since);
            if let Some(oldest) = oldest.map(|(member, _)| *member) {
                self.contenders.remove(oldest);
            }
        }
        let dial_at = now + self.dial_delay();
        let contender = self
            .contenders
            .table
            .entry(member)
            .or_insert_with(|| Contender {
                name: Arc::clone(&summary.name),
                incarnation: summary.incarnation,
                since: now,
                dial_at,
                dialled: false,
                reported: 0,
            });
        if contender.name != summary.name || contender.incarnation != summary.incarnation {
            (contender.name, contender.incarnation) =
                (Arc::clone(&summary.name), summary.incarnation);
            contender.since = now;
        }
        self.contenders.schedule(now);
        // The `Left` claim about this node may have arrived before the contender's record.
        let recent = |at: Duration| now < at + self.config.left_claim_ttl;
        if self.contenders.left_claim_at.is_some_and(recent)
            && let Some(to) = self.successor()
        {
            self.push(Output::Yield { to });
        }
    }

    /// A random delay before dialling a holder.
    fn dial_delay(&mut self) -> Duration {
        let members = u32::try_from(self.len()).unwrap_or(u32::MAX);
        DIAL_SPREAD.saturating_mul(members).min(CONFLICT_DELAY) * self.rng.random_range(0..1_000)
            / 1_000
    }

    /// Whether this member's name has a contender.
    fn is_contested(&self, holder: P) -> bool {
        !self.contenders.table.is_empty()
            && self.record_summary(holder).is_some_and(|summary| {
                self.contenders
                    .table
                    .values()
                    .any(|contender| contender.name == summary.name)
            })
    }

    /// Schedules a dial to a member that became unreachable, if its name has a contender.
    pub(crate) fn handle_holder_unreachable(&mut self, now: Duration, holder: P) {
        if self.is_contested(holder) {
            let at = now + self.dial_delay();
            let name = self.name(holder);
            for contender in self
                .contenders
                .table
                .values_mut()
                .filter(|contender| contender.name == name)
            {
                (contender.dial_at, contender.dialled) = (at, false);
            }
            self.contenders.schedule(at);
        }
    }

    /// The holder answered a dial. Schedules another, in case it stays unreachable.
    pub(crate) fn handle_holder_answered(&mut self, now: Duration, holder: P) {
        let name = self.name(holder);
        let contenders = self.contenders.table.values_mut();
        for contender in contenders.filter(|contender| contender.name == name) {
            (contender.dial_at, contender.dialled) = (now + REDIAL_INTERVAL, false);
        }
    }

    /// Applies rule 2 after a failed dial.
    pub(crate) fn handle_holder_dial_failed(&mut self, now: Duration, holder: P) {
        let name = self.name(holder);
        let mut contenders = self.contenders.table.values();
        let asked = contenders.any(|contender| contender.dialled && contender.name == name);
        if asked && holder != self.me && self.exceptions.is_unreachable(holder) && !self.own.left {
            self.declare_left(now, holder);
        }
    }

    /// Has the driver resubmit the records of the contenders for a name that is now free.
    pub(crate) fn free_name(&mut self, name: &str) {
        let waiting = self.contenders.table.iter();
        let waiting = waiting.filter(|(_, contender)| *contender.name == *name);
        let waiting: Vec<P> = waiting.map(|(member, _)| *member).collect();
        for member in waiting {
            self.contenders.remove(member);
            self.push(Output::Reconsider(member));
        }
    }

    /// Handles a `Left` claim about a node that is not in the directory. If that node used this
    /// node's name, renews the local record, because a member that has evicted this node from its
    /// contenders accepts it only with its next record.
    pub(crate) fn handle_contender_left(&mut self, now: Duration, member: P) {
        let name = self.name(self.me);
        let contender = self.contenders.table.remove(&member);
        if contender.is_some_and(|contender| contender.name == name) {
            self.renew_soon(now);
        }
    }

    /// Broadcasts `Left` on a member's behalf. A member that is alive will receive the claim.
    pub(crate) fn declare_left(&mut self, now: Duration, member: P) {
        if let Some(state) = self.state(member) {
            let status = Status::Left;
            self.apply_and_broadcast(now, Claim { status, ..state });
        }
    }

    /// Records a `Left` claim about this node. Returns the node to yield the name to, if any.
    pub(crate) fn record_left_claim(&mut self, now: Duration) -> Option<P> {
        self.contenders.left_claim_at = Some(now);
        self.successor()
    }

    /// If keys are not checked: a contender for this node's name with a later incarnation.
    fn successor(&self) -> Option<P> {
        let mine = (self.own.incarnation, self.me);
        let name = self.name(self.me);
        let contenders = self
            .contenders
            .table
            .iter()
            .filter(|_| self.contenders.unchecked);
        let greater = contenders.filter(|(member, contender)| {
            contender.name == name && (contender.incarnation, **member) > mine
        });
        greater.map(|(member, _)| *member).max()
    }

    /// Applies the rules to all contenders.
    pub(crate) fn resolve_names(&mut self, now: Duration) {
        if self.contenders.next.is_none_or(|next| now < next) {
            return;
        }
        self.contenders.next = None;
        let waiting: Vec<P> = self.contenders.table.keys().copied().collect();
        for member in waiting {
            self.resolve_name(now, member);
        }
    }

    fn resolve_name(&mut self, now: Duration, member: P) {
        let Some(contender) = self.contenders.table.get(&member).cloned() else {
            return;
        };
        let holder = self.directory.holder(&contender.name);
        let Some(holder) = holder.filter(|holder| *holder != member) else {
            self.contenders.remove(member);
            self.push(Output::Reconsider(member));
            return;
        };
        if now >= contender.since + CONTENDER_TTL {
            self.contenders.remove(member);
            return;
        }
        self.contenders.schedule(contender.since + CONTENDER_TTL);
        if holder != self.me && self.exceptions.is_unreachable(holder) {
            self.dial_holder(now, member, holder);
        } else if now < contender.since + CONFLICT_DELAY {
            self.contenders.schedule(contender.since + CONFLICT_DELAY);
        } else if contender.reported < MAX_REPORTS {
            let held = self
                .record_summary(holder)
                .map_or(0, |summary| summary.incarnation);
            let earlier = (contender.incarnation, member) < (held, holder);
            // A node does not decide a conflict over its own name.
            let loses = earlier && holder != self.me && self.linked.contains(&member);
            self.report_conflict(member, holder, loses);
            // Repeat, in case the contender starts a new incarnation instead of leaving.
            self.contenders.schedule(now + CONFLICT_DELAY);
        }
    }

    fn dial_holder(&mut self, now: Duration, member: P, holder: P) {
        let Some(contender) = self.contenders.table.get_mut(&member) else {
            return;
        };
        let due = now >= contender.dial_at;
        if due {
            (contender.dial_at, contender.dialled) = (now + REDIAL_INTERVAL, true);
        }
        let next = contender.dial_at;
        self.contenders.schedule(next);
        if due {
            self.push(Output::Probe(holder));
        }
    }

    /// Reports a conflict between two live nodes. If `loses` (the contender started earlier) and
    /// keys are not checked, also asks the contender to leave.
    fn report_conflict(&mut self, member: P, holder: P, loses: bool) {
        let Some(contender) = self.contenders.table.get_mut(&member) else {
            return;
        };
        contender.reported += 1;
        let (name, incarnation) = (Arc::clone(&contender.name), contender.incarnation);
        if contender.reported == 1 {
            self.emit(Event::NameClash {
                name,
                kept: holder,
                refused: member,
            });
        }
        if self.contenders.unchecked && loses && !self.own.left {
            let claim = Claim {
                member,
                incarnation,
                refutation_seq: 0,
                status: Status::Left,
            };
            let msg = Message::DirectClaim(claim);
            self.push(Output::Send { to: member, msg });
        }
    }
}
