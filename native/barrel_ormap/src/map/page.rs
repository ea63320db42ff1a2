// SPDX-License-Identifier: Apache-2.0

//! Pages: how a replica describes its logs to a peer that compares them.
//!
//! The peer asks about spans in which the replicas differ. A span is listed if it is short, or if the
//! peer lacks much of it. Any other span is split, and only the hash of each part is sent. So one
//! difference costs a few hundred bytes more for each sixteenfold growth of the history.

use crate::digest::Summary;

use super::LwwMap;
use super::entry::LogName;
use super::rows::Row;
use super::span::Span;

/// The most questions of one request.
pub const MAX_QUESTIONS: usize = 256;

/// The most rows, summaries and hashes of a page, except for floors. The peer asks for the rest.
const PAGE_ITEMS: usize = 1_000;

/// No list of a page is longer.
pub const MAX_PAGE_ITEMS: usize = 2 * PAGE_ITEMS;

/// A span with more logs is split. A list of this length has twice the size of a split.
const SHORT_SPAN: usize = 32;

/// The number of parts into which a span is split.
const PARTS: usize = 16;

/// A request to describe a span.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Question {
    /// The span.
    pub span: Span,
    /// How many logs the asking replica has in it.
    pub count: u64,
}

/// The answer to the first questions of a request.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Page {
    /// The sender's [epoch](super::Collected::epoch), which applies to all rows.
    pub epoch: u64,
    /// See [`Ages::unsure_ms`](super::Ages::unsure_ms).
    pub unsure_ms: u64,
    /// The parts of the spans in order, each with its last name.
    pub parts: Vec<(LogName, Part)>,
}

/// The description of a part of a span.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// The sum of the hashes of its logs.
    Hash(u64),
    /// All its logs.
    Logs {
        /// Those that the receiver can apply without a request.
        rows: Vec<Row>,
        /// The others, and the floors of their writers.
        summaries: Vec<Summary>,
    },
}

impl Part {
    fn items(&self) -> usize {
        match self {
            Self::Hash(_) => 1,
            Self::Logs { rows, summaries } => 1 + rows.len() + summaries.len(),
        }
    }
}

impl LwwMap {
    /// Answers as many questions as fit, and at least a part of the first.
    pub fn page(&self, questions: &[Question]) -> Page {
        let mut parts = Vec::new();
        let mut room = PAGE_ITEMS;
        for question in questions {
            let count = self.logs.count(question.span);
            let lacks_much = question.count <= (count - count / PARTS) as u64;
            let new = if count <= SHORT_SPAN || lacks_much {
                vec![self.list_span(question.span, room)]
            } else {
                self.split_span(question.span, count)
            };
            room = room.saturating_sub(new.iter().map(|(_, part)| part.items()).sum());
            parts.extend(new);
            if room == 0 {
                break;
            }
        }
        Page {
            epoch: self.epoch.advertised(self.me().inc),
            unsure_ms: self.epoch.unsure_ms(self.now),
            parts,
        }
    }

    /// Lists the first `room` logs of a span.
    fn list_span(&self, span: Span, room: usize) -> (LogName, Part) {
        let (mut rows, mut summaries) = (Vec::new(), Vec::new());
        let mut last = span.last();
        for summary in self.logs.summaries(span) {
            let name = LogName::of(&summary);
            // A value that has moved is sent with the operation of its birth too.
            let has_moved = self.moved.born_in(name, 0, u64::MAX).next().is_some();
            match self.logs.row(name) {
                Some(row) if !has_moved => rows.push(row),
                _ => summaries.push(summary),
            }
            if rows.len() + summaries.len() == room {
                last = name;
                break;
            }
        }
        let floors = self.floors.summaries(span).take(PAGE_ITEMS);
        summaries.extend(floors.filter(|floor| floor.origin <= last.origin));
        (last, Part::Logs { rows, summaries })
    }

    fn split_span(&self, span: Span, count: usize) -> Vec<(LogName, Part)> {
        let per_part = count.div_ceil(PARTS);
        let (mut parts, mut hash) = (Vec::new(), 0);
        for (summary, number) in self.logs.summaries(span).zip(1..) {
            hash = self.add_hash(hash, &summary);
            if number % per_part == 0 && number < count {
                parts.push((LogName::of(&summary), Part::Hash(hash)));
                hash = 0;
            }
        }
        parts.push((span.last(), Part::Hash(hash)));
        parts
    }

    pub(super) fn hash_span(&self, span: Span) -> u64 {
        let summaries = self.logs.summaries(span);
        summaries.fold(0, |sum, summary| self.add_hash(sum, &summary))
    }

    fn add_hash(&self, sum: u64, summary: &Summary) -> u64 {
        sum.wrapping_add(summary.hash(&self.config.audit_key) as u64)
    }
}
