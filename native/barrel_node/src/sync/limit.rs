// SPDX-License-Identifier: Apache-2.0

//! Decides whether the operations that a map has refused make it incomplete.
//!
//! Each replica parks only some entries of a clock that was far ahead, and not the same ones. So
//! replicas refuse each other's entries until these are due, also after their writer has gone. No
//! replica shows such entries, and so no reader lacks them.

use barrel_ormap::map::Limit;
use barrel_ormap::{Clock, LwwMap};

use crate::Now;
use crate::links::Links;

/// Returns the limit because of which this replica lacks entries that a peer may show.
pub(crate) fn find_limit(now: Now, store: &LwwMap, clock: &Clock, links: &Links) -> Option<Limit> {
    let limit = store.limit()?;
    let is_harmless = limit == Limit::ClockAhead
        && !store.blocked_logs(now.wall_ms).is_empty()
        && accepts_all_peers(now, clock, links);
    (!is_harmless).then_some(limit)
}

/// A peer shows no entry above its latest stamp. It sends that stamp in each sync in which this node
/// lacks entries.
fn accepts_all_peers(now: Now, clock: &Clock, links: &Links) -> bool {
    let is_accepted = |peer| match links.up(peer).and_then(|up| up.latest) {
        Some(stamp) => clock.accepts(now.wall_ms, stamp),
        None => links.is_greeted(peer),
    };
    links.peers().next().is_some() && links.peers().all(is_accepted)
}
