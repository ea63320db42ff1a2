// SPDX-License-Identifier: Apache-2.0

//! Read-only queries and invariant checks.

use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use crate::config::Config;
use crate::directory::Directory;
use crate::members::Members;
use crate::message::Stats;
use crate::status::{Claim, Status};
use crate::summary::RecordSummary;

impl<P: Copy + Ord + Debug + Hash> Members<P> {
    /// The current claim about a member. `None` for unknown nodes and members that left.
    pub fn state(&self, member: P) -> Option<Claim<P>> {
        let entry = self.directory.get(member)?;
        let default = Claim {
            member,
            incarnation: entry.summary.incarnation,
            refutation_seq: 0,
            status: Status::Alive,
        };
        Some(self.exceptions.get(member).unwrap_or(default))
    }

    /// Whether the member is known and not unreachable. A suspect is up.
    pub fn is_up(&self, member: P) -> bool {
        self.directory.get(member).is_some() && !self.exceptions.is_unreachable(member)
    }

    /// The record of a member.
    pub fn record_summary(&self, member: P) -> Option<&Arc<RecordSummary>> {
        Some(&self.directory.get(member)?.summary)
    }

    /// The member that has this name.
    pub fn by_name(&self, name: &str) -> Option<P> {
        self.directory.holder(name)
    }

    /// All members with their records, including this node, in id order.
    pub fn iter(&self) -> impl Iterator<Item = (P, &Arc<RecordSummary>)> {
        let entries = self.directory.iter();
        entries.map(|entry| (entry.member, &entry.summary))
    }

    /// Number of members, including this node.
    pub fn len(&self) -> usize {
        self.directory.len()
    }

    /// Always false, because this node is a member.
    pub fn is_empty(&self) -> bool {
        self.directory.is_empty()
    }

    /// Number of members that are up, including this node.
    pub fn up(&self) -> usize {
        self.directory.len() - self.exceptions.unreachable()
    }

    /// Whether [`Event::Partitioned`](crate::Event) was emitted and has not healed.
    pub fn is_partitioned(&self) -> bool {
        self.partition.is_active()
    }

    /// The claims that a sync must carry: all that differ from the default state, and recent
    /// `Left` claims. The other node passes each to [`handle_claim`](Self::handle_claim).
    pub fn exceptions(&self) -> impl Iterator<Item = Claim<P>> {
        self.exceptions.iter().chain(self.departed.iter())
    }

    /// A digest of [`exceptions`](Self::exceptions), in constant time.
    pub fn digest(&self) -> u128 {
        let departed = self.departed.digest();
        self.exceptions.digest().wrapping_add(departed)
    }

    /// The directory, for [`with_directory`](Self::with_directory).
    pub fn directory(&self) -> Directory<P> {
        self.directory.clone()
    }

    /// This node's id.
    pub fn me(&self) -> P {
        self.me
    }

    /// This node's incarnation.
    pub fn incarnation(&self) -> u64 {
        self.own.incarnation
    }

    /// This node's refutation number.
    pub fn refutation_seq(&self) -> u32 {
        self.own.refutation_seq
    }

    /// Whether this node has left.
    pub fn has_left(&self) -> bool {
        self.own.left
    }

    /// The time that a suspect currently has to refute.
    pub fn suspect_timeout(&self) -> Duration {
        self.config
            .suspect_timeout(self.len(), self.refutation_delay)
    }

    /// The settings.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Counters.
    pub fn stats(&self) -> Stats {
        self.stats
    }

    /// Checks the invariants in debug builds. For a large directory it checks only the counters,
    /// because a full check after each input is too slow.
    pub(crate) fn debug_check(&self) {
        if cfg!(debug_assertions) {
            self.check_counters();
            if self.directory.len() + self.exceptions.len() <= 64 {
                self.check();
            }
        }
    }

    fn check_counters(&self) {
        let state = self.state(self.me);
        assert!(state.is_some(), "this node is in its own directory");
        assert!(
            state.is_some_and(|own| own.incarnation == self.own.incarnation
                && own.status == Status::Alive
                && (own.refutation_seq == self.own.refutation_seq || self.own.left)),
            "only this node sets its own status"
        );
        assert!(self.exceptions.unreachable() < self.directory.len());
        assert!(self.directory.len() <= self.config.max_members.max(1));
        assert!(
            self.confirm_at.is_some() || self.exceptions.pending() == 0,
            "every suspicion has a deadline"
        );
        assert_eq!(self.departed.get(self.me).is_some(), self.own.left);
    }

    /// Checks the invariants.
    ///
    /// # Panics
    /// If one is violated. That is a bug in this crate; a peer cannot cause it.
    pub fn check(&self) {
        self.check_counters();
        self.directory.check();
        self.exceptions.check();
        self.departed.check();
        self.early.check();
        self.senders.check();
        self.probes.check();
        for claim in self.exceptions.iter() {
            let summary = self.record_summary(claim.member);
            assert!(
                summary.is_some_and(|summary| summary.incarnation == claim.incarnation),
                "an exception is about the incarnation of the record"
            );
        }
        for (member, summary) in self.iter().filter(|&(member, _)| member != self.me) {
            let gone = self.departed.get(member);
            assert!(gone.is_none_or(|gone| gone < summary.incarnation));
        }
    }
}
