//! Makes a probe, or the answer to one, fit a path that has become narrower.
//!
//! quinn fills a PING's packet with waiting data, up to the size that the path had. Only the packets
//! of its own probe timeout are small, and each of our probes postpones that timeout. So on a
//! narrower path neither end would hear the other, and neither would notice why.

use std::time::{Duration, Instant};

use super::state::State;

/// The timers for pacing and for a delayed acknowledgement are due within this time.
const SHORT_TIMERS: Duration = Duration::from_millis(50);

/// Runs quinn's probe timeout early. The next turn sends its two packets, whatever the window.
pub(super) fn send_small_probes(state: &mut State, now: Instant) {
    let quic = &mut state.quic;
    // The next timer of a peer that is not admitted may be an idle timeout that it has announced.
    if quic.is_closed() || state.window.is_none() {
        return;
    }
    // quinn names only the time of its next timer.
    quic.handle_timeout(now + SHORT_TIMERS);
    if let Some(next) = quic.poll_timeout() {
        quic.handle_timeout(next);
    }
}
