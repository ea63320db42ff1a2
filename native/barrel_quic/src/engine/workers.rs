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
const OVERLAP: Duration = Duration::from_millis(10);

pub(super) struct Workers {
    pool: Pool,
    /// Guards the two links that had bulk last, and when; the latest first.
    latest: Mutex<[Option<(usize, Instant)>; 2]>,
}

impl Workers {
    pub(super) fn new() -> Self {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            pool: Pool::new("barrel link", threads.min(MAX_THREADS)),
            latest: Mutex::default(),
        }
    }

    /// Notes a bulk turn of a link. If another link carries bulk too, returns the time until which this
    /// link's turns run on a worker.
    pub(super) fn note_bulk(&self, link: usize, now: Instant) -> Option<Instant> {
        let [latest, other] = &mut *self.latest.lock();
        if let Some(before) = latest
            .replace((link, now))
            .filter(|before| before.0 != link)
        {
            *other = Some(before);
        }
        other
            .filter(|(_, at)| now < *at + OVERLAP)
            .map(|_| now + OVERLAP)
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
