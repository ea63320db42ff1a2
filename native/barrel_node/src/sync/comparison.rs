// SPDX-License-Identifier: Apache-2.0

//! Compares the logs of a map with a peer's, after their buckets have differed.
//!
//! ```text
//! initiator                               responder
//!   | questions --------------------------> |
//!   | <------------------------------- page |   repeated until each differing span is listed
//!   | summaries of what the peer lacks ---> |   the responder sends its wants
//!   | wants ------------------------------> |
//! ```
//!
//! A comparison is kept apart from its round, because a fetch in the other direction can end that.

use std::collections::BTreeMap;
use std::time::Duration;

use barrel_ormap::map::{Comparison, Page, Part, Question};

use super::rounds::{BULK_LOGS, ROUND_TIMEOUT};
use super::{Context, Syncs};
use crate::topic::Topic;
use crate::wire::SyncMessage;
use crate::{NodeId, Now};

/// The comparisons that wait for a peer.
#[derive(Clone, Debug, Default)]
pub(super) struct Comparisons {
    running: BTreeMap<(NodeId, Topic), Running>,
    requests: u64,
}

#[derive(Clone, Debug)]
struct Running {
    found: Comparison,
    /// The number of the last request. A page with another one answers an expired comparison.
    request: u64,
    until: Duration,
}

impl Comparisons {
    /// Returns the number for the next request.
    fn insert(&mut self, now: Now, map: Topic, found: Comparison) -> u64 {
        self.requests += 1;
        let running = Running {
            found,
            request: self.requests,
            until: now.mono + ROUND_TIMEOUT,
        };
        self.running.insert((running.found.peer(), map), running);
        self.requests
    }

    fn remove(&mut self, peer: NodeId, map: Topic) -> Option<Comparison> {
        Some(self.running.remove(&(peer, map))?.found)
    }

    fn remove_answered(&mut self, peer: NodeId, map: Topic, request: u64) -> Option<Comparison> {
        if self.running.get(&(peer, map))?.request != request {
            return None;
        }
        self.remove(peer, map)
    }

    pub(super) fn runs_until(&self, peer: NodeId, map: Topic) -> Option<Duration> {
        self.running.get(&(peer, map)).map(|running| running.until)
    }

    /// The peers that are listing many logs of a map, each with its deadline.
    pub(super) fn sources(&self, map: Topic) -> impl Iterator<Item = (NodeId, Duration)> {
        let bulk = self.running.iter().filter(move |((_, of_map), running)| {
            *of_map == map && running.found.listed() >= BULK_LOGS
        });
        bulk.map(|((peer, _), running)| (*peer, running.until))
    }

    pub(super) fn retain(&mut self, keep: impl Fn(NodeId, Topic, Duration) -> bool) {
        self.running
            .retain(|(peer, map), running| keep(*peer, *map, running.until));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Comparison> {
        self.running.values().map(|running| &running.found)
    }
}

impl Syncs {
    pub(super) fn on_map_buckets(
        &mut self,
        cx: &mut Context,
        peer: NodeId,
        map: Topic,
        theirs: &[u64; 256],
    ) {
        let Some(store) = cx.stores.maps.get(&map) else {
            return;
        };
        if self.rounds.comparisons.runs_until(peer, map) > Some(cx.now.mono) {
            return;
        }
        let found = store.begin_comparison(peer, theirs);
        if found.is_finished() {
            // A write in transit made the roots differ.
            self.handle_message(cx, peer, SyncMessage::Equal { topic: map });
        } else {
            self.request_page(cx, map, found);
        }
    }

    fn request_page(&mut self, cx: &mut Context, topic: Topic, found: Comparison) {
        if let Some(store) = cx.stores.maps.get(&topic) {
            let (peer, questions) = (found.peer(), store.questions(&found));
            let request = self.rounds.comparisons.insert(cx.now, topic, found);
            self.send_sync(
                cx,
                peer,
                SyncMessage::Questions {
                    topic,
                    request,
                    questions,
                },
            );
        }
    }

    pub(super) fn on_questions(
        &mut self,
        cx: &mut Context,
        peer: NodeId,
        topic: Topic,
        request: u64,
        questions: &[Question],
    ) {
        // An empty page cuts the comparison.
        let store = cx.stores.maps.get(&topic);
        let mut page = store.map_or_else(Page::default, |store| store.page(questions));
        let is_joining = cx.stores.unsynced.contains(&topic)
            && self.rounds.fetched_until(peer, topic) > Some(cx.now.mono);
        if is_joining && count_logs(&page) >= BULK_LOGS {
            // Each replica would read the whole history from this node, only to find it behind.
            page = Page::default();
            self.defer_sync(cx.links, peer, topic);
        }
        self.send_sync(
            cx,
            peer,
            SyncMessage::Page {
                topic,
                request,
                page,
            },
        );
    }

    pub(super) fn on_page(
        &mut self,
        cx: &mut Context,
        peer: NodeId,
        map: Topic,
        request: u64,
        page: Page,
    ) {
        let Some(mut found) = self.rounds.comparisons.remove_answered(peer, map, request) else {
            return;
        };
        self.rounds.extend_timeout(cx.now.mono, peer, map);
        if count_logs(&page) >= BULK_LOGS && self.defer_to_other_fetch(cx, peer, map) {
            return;
        }
        if let Some(store) = cx.stores.maps.get_mut(&map) {
            store.compare_page(cx.now, cx.clock, &mut found, &page);
        }
        if found.is_finished() {
            self.finish_comparison(cx, map, found);
        } else {
            self.request_page(cx, map, found);
        }
    }

    /// Ends a comparison whose request could not be sent.
    pub(super) fn abort_comparison(&mut self, peer: NodeId, map: Topic) {
        self.rounds.comparisons.remove(peer, map);
    }

    fn finish_comparison(&mut self, cx: &mut Context, map: Topic, found: Comparison) {
        self.confirm_by_comparison(cx, map, &found);
        let Some(store) = cx.stores.maps.get_mut(&map) else {
            return;
        };
        let peer = found.peer();
        let is_wanting = self.rounds.is_wanting(peer, map);
        self.partners.on_comparison(map, store, &found);
        let offers = store.offers(&found);
        let mut wants = store.wants_after(&found);
        if wants.is_empty() && !is_wanting {
            wants = store.repairs(&found);
        }
        self.rounds.store_comparison(cx.now.mono, map, found);
        if !offers.is_empty() {
            let offer = SyncMessage::Summaries {
                topic: map,
                answer: false,
                last: true,
                buckets: Vec::new(),
                summaries: offers,
            };
            self.send_sync(cx, peer, offer);
        }
        if !wants.is_empty() {
            self.send_wants(cx, peer, map, wants);
        } else if !is_wanting {
            self.finish_round(cx, peer, map);
        }
    }
}

fn count_logs(page: &Page) -> usize {
    let of_part = |(_, part): &(_, Part)| match part {
        Part::Hash(_) => 0,
        Part::Logs { rows, summaries } => rows.len() + summaries.len(),
    };
    page.parts.iter().map(of_part).sum()
}
