// SPDX-License-Identifier: Apache-2.0

//! Finds the logs in which a peer differs, page by page, and applies its rows on the way.
//!
//! A comparison keeps only differences, and a limited number of them. One that has found enough to
//! fetch is *cut*, and the next one continues, because what was fetched differs no more.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::delta::{Delta, Removes};
use crate::digest::Summary;
use crate::hlc::{Clock, Now};
use crate::node_id::NodeId;

use super::delta::{Ages, Collected, MapDelta};
use super::entry::LogName;
use super::log::{empty_summary, has_more, top};
use super::older::is_floor;
use super::page::{MAX_QUESTIONS, Page, Part, Question};
use super::rows::Row;
use super::span::Span;
use super::{ApplyError, LwwMap};

/// The most differences of each kind. The requests for them fit into a link's send queue.
const MAX_DIFFERENCES: usize = 4_000;

/// The most spans that wait. Each level of splits adds up to one page of them.
const MAX_PENDING: usize = 8_000;

/// The most pages. The longest history fills a fifth of them; a faulty peer could send them for ever.
const MAX_PAGES: usize = 20_000;

/// The most refused rows that are requested as operations. One shows that this replica is behind.
const MAX_REFUSED_ROWS: usize = 64;

/// How two copies of a log differ. It is the same in successive syncs only if the copy that is
/// behind makes no progress, however many new writes both receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// This replica lacks operations after this one, and the peer has some.
    Behind(LogName, u64),
    /// The peer lacks the operation after this one, or only one replica has closed the log.
    Ahead(LogName, u64),
    /// The operations beyond the base differ, or the values do. The number is a hash of how.
    Unequal(LogName, u64),
}

/// A comparison with one peer. The summaries are the peer's, without operations where it has no log.
#[derive(Clone, Debug)]
pub struct Comparison {
    peer: NodeId,
    /// The peer's buckets and this replica's root at the beginning.
    pub(super) buckets: Box<[u64; 256]>,
    pub(super) root: u128,
    /// The spans that the peer has yet to describe, in ascending order.
    pub(super) pending: VecDeque<Span>,
    /// How many of them the next request names.
    questions: usize,
    /// The peer may have operations that this replica lacks.
    pub(super) behind: Vec<Summary>,
    /// Only the peer lacks operations.
    pub(super) ahead: Vec<Summary>,
    /// The operations are the same, and the values are not.
    pub(super) unequal: Vec<Summary>,
    /// The peer has closed these logs.
    pub(super) closed: Vec<LogName>,
    is_cut: bool,
    has_new_rows: bool,
    listed: usize,
    pages: usize,
}

impl Comparison {
    /// The most summaries and spans that a comparison holds.
    pub const MAX_SIZE: usize = 40_000;

    /// The peer.
    pub fn peer(&self) -> NodeId {
        self.peer
    }

    /// Whether no further page is needed.
    pub fn is_finished(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether it has ended early, so that this replica may be behind in further logs.
    pub fn is_cut(&self) -> bool {
        self.is_cut
    }

    /// Whether it has applied rows that were new here.
    pub fn has_new_rows(&self) -> bool {
        self.has_new_rows
    }

    /// How many logs the peer's pages have listed so far.
    pub fn listed(&self) -> usize {
        self.listed
    }

    /// The peer's summaries of the logs in which this replica was behind.
    pub fn behind(&self) -> &[Summary] {
        &self.behind
    }

    /// The number of summaries and spans that it holds.
    pub fn size(&self) -> usize {
        self.pending.len() + self.summaries().count() + self.closed.len()
    }

    /// Whether it has every log whose operations differ.
    pub(super) fn has_all_operations(&self) -> bool {
        !self.is_cut && self.ahead.len() < MAX_DIFFERENCES
    }

    /// Whether it also has every log whose values differ.
    pub(super) fn is_exhaustive(&self) -> bool {
        self.has_all_operations() && self.unequal.len() < MAX_DIFFERENCES
    }

    pub(super) fn summaries(&self) -> impl Iterator<Item = &Summary> {
        self.behind.iter().chain(&self.ahead).chain(&self.unequal)
    }

    pub(super) fn cut(&mut self) {
        self.is_cut = true;
        self.pending.clear();
    }

    /// Takes the first pending span up to `last`. Returns `None` if `last` is not in it.
    fn take_until(&mut self, last: LogName) -> Option<Span> {
        let span = self.pending.pop_front().filter(|s| s.contains(last))?;
        if let Some(rest) = span.after(last) {
            self.pending.push_front(rest);
        }
        Span::new(span.first(), last)
    }
}

fn push_bounded<T>(differences: &mut Vec<T>, difference: T) {
    if differences.len() < MAX_DIFFERENCES {
        differences.push(difference);
    }
}

impl LwwMap {
    /// Begins to compare the buckets that differ, and those that the peer has yet to confirm.
    pub fn begin_comparison(&self, peer: NodeId, buckets: &[u64; 256]) -> Comparison {
        let mut different: BTreeSet<u8> = self.logs.digest().different(buckets).collect();
        different.extend(self.unconfirmed_buckets(peer));
        Comparison {
            peer,
            buckets: Box::new(*buckets),
            root: self.root(),
            pending: different.into_iter().map(Span::of_bucket).collect(),
            questions: MAX_QUESTIONS,
            behind: Vec::new(),
            ahead: Vec::new(),
            unequal: Vec::new(),
            closed: Vec::new(),
            is_cut: false,
            has_new_rows: false,
            listed: 0,
            pages: 0,
        }
    }

    /// Returns the next request for [`LwwMap::page`] of the peer.
    pub fn questions(&self, found: &Comparison) -> Vec<Question> {
        let ask = |span: &Span| Question {
            span: *span,
            count: self.logs.count(*span) as u64,
        };
        let spans = found.pending.iter().take(found.questions);
        spans.map(ask).collect()
    }

    /// Continues a comparison with the peer's answer. A page that does not fit the request cuts it.
    pub fn compare_page(
        &mut self,
        now: Now,
        clock: &mut Clock,
        found: &mut Comparison,
        page: &Page,
    ) {
        self.set_time(now, clock);
        let mut different = Vec::new();
        let mut refused = 0;
        for (last, part) in &page.parts {
            let Some(span) = found.take_until(*last) else {
                found.cut();
                break;
            };
            match part {
                Part::Hash(hash) if *hash == self.hash_span(span) => {}
                Part::Hash(_) => different.push(span),
                Part::Logs { rows, summaries } => {
                    for floor in summaries.iter().filter(|theirs| is_floor(theirs)) {
                        // A floor is judged by the logs that were here before these rows.
                        self.handle_floor(found.peer, LogName::of(floor));
                    }
                    refused += self.apply_rows(clock, found, page, rows);
                    let mut listed = summaries.clone();
                    listed.extend(rows.iter().map(Row::summary));
                    found.listed += listed.len();
                    self.compare_span(found, span, &listed);
                }
            }
            if refused > MAX_REFUSED_ROWS {
                found.cut();
            }
        }
        for span in different.into_iter().rev() {
            found.pending.push_front(span);
        }
        found.questions = (2 * page.parts.len()).min(MAX_QUESTIONS);
        found.pages += 1;
        let is_too_long = found.pages > MAX_PAGES || found.pending.len() > MAX_PENDING;
        if found.is_cut || page.parts.is_empty() || is_too_long {
            found.cut();
        }
        self.finish_update();
    }

    /// Compares with a replica in the same process.
    pub fn compare_with(&mut self, now: Now, clock: &mut Clock, other: &Self) -> Comparison {
        let mut found = self.begin_comparison(other.me().origin, other.buckets());
        while !found.is_finished() {
            let page = other.page(&self.questions(&found));
            self.compare_page(now, clock, &mut found, &page);
        }
        found
    }

    /// Applies each row as a chunk without entries. Returns how many have to wait for a reset.
    fn apply_rows(
        &mut self,
        clock: &mut Clock,
        found: &mut Comparison,
        page: &Page,
        rows: &[Row],
    ) -> usize {
        let mut refused = 0;
        for row in rows {
            let from = self.logs.summary(row.name).base;
            if from >= row.base {
                continue;
            }
            match self.apply(self.now, clock, found.peer, chunk_of(row, from, page)) {
                Ok(applied) => found.has_new_rows |= applied.new,
                Err(
                    ApplyError::NeedsReset | ApplyError::Unconfirmed | ApplyError::ResetTooSlow,
                ) => refused += 1,
                // The log remains as a difference.
                Err(_) => {}
            }
        }
        refused
    }

    /// Compares a span with all logs and floors that the peer has in it.
    pub(super) fn compare_span(&mut self, found: &mut Comparison, span: Span, listed: &[Summary]) {
        let (mut logs, mut floors) = (BTreeSet::new(), BTreeMap::new());
        for theirs in listed {
            let name = LogName::of(theirs);
            if is_floor(theirs) {
                floors.insert(name.origin, name.inc);
                self.handle_floor(found.peer, name);
            } else {
                logs.insert(name);
                self.compare_log(found, theirs);
            }
        }
        let has_closed = |name: LogName| floors.get(&name.origin) >= Some(&name.inc);
        let ours = self.logs.summaries(span).map(|ours| LogName::of(&ours));
        for name in ours.filter(|name| !logs.contains(name)) {
            if has_closed(name) {
                push_bounded(&mut found.closed, name);
            } else {
                push_bounded(&mut found.ahead, empty_summary(name));
            }
        }
        // The empty live set of such a log has the same effect, but not every version sends it.
        let is_unknown = |name| !logs.contains(&name) && !has_closed(name);
        self.resets.confirm_unknown(found.peer, span, is_unknown);
        if found.behind.len() >= MAX_DIFFERENCES {
            found.cut();
        }
    }

    fn compare_log(&self, found: &mut Comparison, theirs: &Summary) {
        let ours = self.logs.summary(LogName::of(theirs));
        if self.lacks(theirs) {
            push_bounded(&mut found.behind, *theirs);
        } else if (ours.base, ours.cloud) != (theirs.base, theirs.cloud) {
            push_bounded(&mut found.ahead, *theirs);
        } else if ours.audit != theirs.audit {
            push_bounded(&mut found.unequal, *theirs);
        }
    }

    /// Whether, judging by a peer's summary, it may have operations that this replica lacks.
    pub fn lacks(&self, theirs: &Summary) -> bool {
        let name = LogName::of(theirs);
        !is_floor(theirs) && !self.is_closed(name) && has_more(theirs, &self.logs.summary(name))
    }

    /// Returns the differences of a comparison that are still there.
    pub fn differences(&self, found: &Comparison) -> BTreeSet<Difference> {
        let closed = found.closed.iter();
        let closed = closed.filter(|name| self.logs.contains(**name));
        found
            .summaries()
            .filter_map(|theirs| self.difference(theirs))
            .chain(closed.map(|name| Difference::Ahead(*name, 0)))
            .collect()
    }

    fn difference(&self, theirs: &Summary) -> Option<Difference> {
        let name = LogName::of(theirs);
        let ours = self.logs.summary(name);
        if self.is_closed(name) {
            Some(Difference::Ahead(name, 0))
        } else if ours.base < theirs.base {
            Some(Difference::Behind(name, ours.base))
        } else if top(&ours) < top(theirs) {
            Some(Difference::Behind(name, top(&ours)))
        } else if ours.base > theirs.base {
            Some(Difference::Ahead(name, theirs.base))
        } else {
            let values = ours.audit.wrapping_sub(theirs.audit) as u64;
            let hash = values ^ ours.cloud ^ theirs.cloud;
            (hash != 0).then_some(Difference::Unequal(name, hash))
        }
    }
}

/// Returns the operations of a row after `from`.
fn chunk_of(row: &Row, from: u64, page: &Page) -> MapDelta {
    MapDelta {
        delta: Delta {
            origin: row.name.origin,
            inc: row.name.inc,
            from,
            to: row.base,
            as_of: row.base,
            adds: Vec::new(),
            removes: Removes::List(Vec::new()),
        },
        births: Vec::new(),
        unknown: Vec::new(),
        collected: Collected {
            upto: row.collected,
            epoch: page.epoch,
        },
        ages: Ages {
            removals: Vec::new(),
            unsure_ms: page.unsure_ms,
        },
    }
}
