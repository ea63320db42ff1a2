//! Shuts the links of an endpoint down, after their streams have sent their queued data.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use super::Hub;
use crate::engine::MAX_CLOSE_TIME;
use crate::link::Link;

/// The shortest time that a shutdown allows for sending CONNECTION_CLOSE.
const MIN_CLOSE_TIME: Duration = Duration::from_millis(10);

/// Within this time a lost CONNECTION_CLOSE has been repeated.
pub(crate) const CLOSE_REPEATED: Duration = Duration::from_millis(150);

impl Hub {
    /// Lets the streams send their queued data for at most `limit`, then closes the links.
    pub(crate) async fn shut_down(&self, limit: Duration) {
        let links: Vec<Arc<Link>> = {
            let table = self.table.lock();
            self.closing.store(true, Ordering::Release);
            table.live.values().cloned().collect()
        };
        self.engine.stop_listening();
        let start = Instant::now();
        for link in &links {
            link.finish_streams();
        }
        flush_streams(&links, limit, self.stall_timeout).await;
        let least = limit.clamp(MIN_CLOSE_TIME, CLOSE_REPEATED);
        let left = limit.saturating_sub(start.elapsed());
        let closing = async {
            self.engine.close().await;
            for link in &links {
                link.wait_gone().await;
            }
        };
        let _ = timeout(left.clamp(least, MAX_CLOSE_TIME), closing).await;
    }
}

/// Waits until the streams of these links have sent their queued data. A peer that reads nothing
/// for `stall_timeout` is no longer waited for, and loses the rest.
async fn flush_streams(links: &[Arc<Link>], limit: Duration, stall_timeout: Duration) {
    /// Checks without progress before a peer counts as stalled. A single check could follow a pause
    /// of this process, with the acknowledgements still unread in the socket.
    const STALL_CHECKS: u32 = 4;
    let end = Instant::now() + limit;
    let mut waited: Vec<_> = links.iter().map(|link| (link, link.flow(), 0)).collect();
    while !waited.is_empty() {
        let left = end.saturating_duration_since(Instant::now());
        let sent = async {
            for (link, ..) in &waited {
                link.wait_streamless().await;
            }
        };
        if timeout(left.min(stall_timeout / STALL_CHECKS), sent)
            .await
            .is_ok()
            || left.is_zero()
        {
            return;
        }
        waited.retain_mut(|(link, last, silent)| {
            let now = link.flow();
            // Both counts must grow: a stalled reader still acknowledges keep-alives, and a dead
            // peer still gets retransmissions.
            if now.sent != last.sent && now.acknowledged != last.acknowledged {
                (*last, *silent) = (now, 0);
            } else {
                *silent += 1;
            }
            *silent < STALL_CHECKS
        });
    }
}
