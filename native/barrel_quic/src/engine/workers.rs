//! Threads for the turns of links that carry bulk at the same time.
//!
//! One such link is fastest on the I/O thread, which has its datagrams in its cache. The threads
//! start when a second link needs a processor, and end after ten seconds without work.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::util::pool::Pool;

/// One thread reads the socket for all workers, and cannot keep more of them busy.
const MAX_THREADS: usize = 8;

/// Bulk turns of two links within this time count as simultaneous.
pub(super) const OVERLAP: Duration = Duration::from_millis(10);

pub(super) struct Workers {
    pool: Pool,
    /// Guards the links that had bulk last, and when; the latest first.
    latest: Mutex<[Option<(usize, Instant)>; MAX_THREADS]>,
}

impl Workers {
    pub(super) fn new() -> Self {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            pool: Pool::new("barrel link", threads.min(MAX_THREADS)),
            latest: Mutex::default(),
        }
    }

    /// Notes a bulk turn of a link. Returns how many links carry bulk, this one included, up to
    /// [`MAX_THREADS`]. The count holds for [`OVERLAP`].
    pub(super) fn note_bulk(&self, link: usize, now: Instant) -> usize {
        let latest = &mut *self.latest.lock();
        let is_own = |entry: &Option<(usize, _)>| entry.is_some_and(|(other, _)| other == link);
        let replaced = latest.iter().position(is_own).unwrap_or(MAX_THREADS - 1);
        latest[..=replaced].rotate_right(1);
        latest[0] = Some((link, now));
        let recent = latest
            .iter()
            .flatten()
            .filter(|(_, at)| now < *at + OVERLAP);
        recent.count()
    }

    /// `None` if the work did not run, because the system has refused every thread.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (done, result) = oneshot::channel();
        self.pool.submit_or_drop(move || drop(done.send(work())));
        result.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_link_with_recent_bulk_counts_once() {
        let (workers, now) = (Workers::new(), Instant::now());
        let counts = [1, 1, 2, 1, 3, 2].map(|link| workers.note_bulk(link, now));
        assert_eq!(counts, [1, 1, 2, 2, 3, 3]);
        assert_eq!(workers.note_bulk(2, now + OVERLAP), 1);
        let many = (10..30).map(|link| workers.note_bulk(link, now + OVERLAP));
        assert_eq!(many.max(), Some(MAX_THREADS));
    }
}
