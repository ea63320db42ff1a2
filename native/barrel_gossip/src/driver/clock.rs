//! The time that the gossip node is given.
//!
//! The stamps of a key never go back, so a wall clock that was ahead for a moment delays the keys that
//! the node wrote meanwhile. A jump beyond the end of the own token shuts the node out until
//! an operator corrects the clock or renews the token. It is followed only in the second case.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use barrel_node::Now;
use barrel_quic::identity::token::TokenTrust;

/// Peers accept stamps that are at most this far ahead.
const MAX_JUMP_MS: u64 = 60_000;

pub(super) struct NodeClock {
    pub(super) started_at: Instant,
    tokens: Option<Arc<TokenTrust>>,
    /// The last reading that was followed.
    last: Cell<Now>,
}

impl NodeClock {
    pub(super) fn new(tokens: Option<Arc<TokenTrust>>) -> Self {
        let start = Now {
            wall_ms: wall_ms(),
            ..Now::default()
        };
        Self {
            started_at: Instant::now(),
            tokens,
            last: Cell::new(start),
        }
    }

    pub(super) fn now(&self) -> Now {
        let mono = self.started_at.elapsed();
        let (wall_ms, micros) = read_wall_clock();
        let last = self.last.get();
        let elapsed_ms = mono.saturating_sub(last.mono).as_millis() as u64;
        let expected_ms = last.wall_ms.saturating_add(elapsed_ms);
        if wall_ms.saturating_sub(expected_ms) > MAX_JUMP_MS && self.has_token_expired(wall_ms) {
            return Now {
                mono,
                wall_ms: expected_ms,
                micros: 0,
            };
        }
        self.last.set(Now {
            mono,
            wall_ms,
            micros,
        });
        self.last.get()
    }

    fn has_token_expired(&self, wall_ms: u64) -> bool {
        let tokens = self.tokens.as_ref();
        let expires = tokens.and_then(|tokens| tokens.token().grant().terms().expires);
        expires.is_some_and(|seconds| seconds <= wall_ms / 1000)
    }
}

/// Reads the wall clock.
pub(super) fn wall_ms() -> u64 {
    read_wall_clock().0
}

/// Returns the milliseconds since 1970, and the microseconds within the last one.
fn read_wall_clock() -> (u64, u16) {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let wall_ms = u64::try_from(since.as_millis()).unwrap_or(0);
    #[cfg(feature = "faults")]
    let wall_ms = wall_ms.saturating_add_signed(barrel_quic::util::faults::POSE.clock_ms);
    (wall_ms, (since.subsec_micros() % 1000) as u16)
}
