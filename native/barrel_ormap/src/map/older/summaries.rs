// SPDX-License-Identifier: Apache-2.0

//! Compares logs with a peer that knows no pages: both sides send the summaries of whole buckets.

use std::collections::BTreeSet;

use crate::digest::Summary;
use crate::map::{Comparison, LwwMap, Span};

/// The most summaries that such a peer compares in one sync.
const MAX_SUMMARIES: usize = 16_000;

/// The most summaries in one message. The peer closes the logs below a floor that the same message
/// does not list, so a bucket must not be split.
const MAX_PER_BUCKET: usize = 1_000;

/// The summaries for a peer that knows no pages, sorted by bucket.
#[derive(Clone, Debug)]
pub enum WholeBuckets {
    /// All logs and floors.
    All(Vec<Summary>),
    /// They are too many. These are the logs with entries or recent operations. The peer must not
    /// conclude that there are no others.
    Selected(Vec<Summary>),
}

impl LwwMap {
    /// Returns the summaries of the logs and floors of some buckets, which are in ascending order.
    pub fn whole_buckets(&self, buckets: &[u8]) -> WholeBuckets {
        let mut all = Vec::new();
        for span in buckets.iter().copied().map(Span::of_bucket) {
            let before = all.len();
            let summaries = self.logs.summaries(span).chain(self.floors.summaries(span));
            all.extend(summaries.take(MAX_PER_BUCKET + 1));
            if all.len() > MAX_SUMMARIES || all.len() - before > MAX_PER_BUCKET {
                return WholeBuckets::Selected(self.select_summaries(buckets));
            }
        }
        WholeBuckets::All(all)
    }

    fn select_summaries(&self, buckets: &[u8]) -> Vec<Summary> {
        let open = self.logs.open_logs().map(|log| *log.name);
        let names: BTreeSet<_> = (self.logs.recent().chain(open))
            .filter(|name| buckets.contains(&name.origin.bucket()) && self.logs.contains(*name))
            .take(MAX_SUMMARIES)
            .collect();
        names.iter().map(|name| self.logs.summary(*name)).collect()
    }

    /// Continues a comparison with one message of the peer's answer, which is sorted by bucket.
    pub fn compare_buckets(&mut self, found: &mut Comparison, more: &[Summary], is_last: bool) {
        let mut listed = std::mem::take(&mut found.unfinished_bucket);
        listed.extend_from_slice(more);
        // The last bucket may continue in the next message.
        let unfinished = listed.last().map(|summary| summary.origin.bucket());
        let is_whole = |span: &Span| is_last || Some(span.bucket()) < unfinished;
        while let Some(span) = found.pending.front().copied().filter(is_whole) {
            found.pending.pop_front();
            let end = listed.partition_point(|summary| summary.origin.bucket() <= span.bucket());
            let bucket: Vec<_> = listed.drain(..end).collect();
            if found.buckets[usize::from(span.bucket())] != 0 && bucket.is_empty() {
                // The peer's send queue was full, and it has dropped a message.
                found.cut();
            } else {
                self.compare_span(found, span, &bucket);
            }
        }
        if listed.len() > MAX_SUMMARIES {
            found.cut();
        } else if !found.is_finished() {
            found.unfinished_bucket = listed;
        }
    }
}
