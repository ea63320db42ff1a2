//! Threads for the turns of links that carry bulk at the same time.
//!
//! One such link is fastest on the I/O thread, which has its datagrams in its cache. The threads
//! start when a second link needs a processor, and end after ten seconds without work.

use std::io;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};

/// One thread reads the socket for all workers, and cannot keep more of them busy.
const MAX_THREADS: usize = 8;

/// Bulk turns of two links within this time count as simultaneous.
const OVERLAP: Duration = Duration::from_millis(10);

pub(super) struct Workers {
    /// Only its blocking pool is used. The I/O thread's own pool may be waiting for a disk.
    pool: Option<Runtime>,
    /// Guards the two links that had bulk last, and when; the latest first.
    latest: Mutex<[Option<(usize, Instant)>; 2]>,
}

impl Workers {
    pub(super) fn new() -> io::Result<Self> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let pool = Builder::new_current_thread()
            .thread_name("barrel link")
            .max_blocking_threads(threads.min(MAX_THREADS))
            .build()?;
        Ok(Self {
            pool: Some(pool),
            latest: Mutex::default(),
        })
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

    /// `None` if the work did not run.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let pool = self.pool.as_ref()?;
        // tokio panics if the system refuses the first thread.
        let started = crate::util::panics::catch_panic("worker", || pool.spawn_blocking(work));
        started.ok()?.await.ok()
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        if let Some(pool) = self.pool.take() {
            pool.shutdown_background();
        }
    }
}
