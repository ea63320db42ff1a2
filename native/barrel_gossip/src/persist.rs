//! Writes the stores of the gossip node to disk, on a thread of its own.
//!
//! ```text
//!   node thread        Disk::write ──► queue ──► thread "barrel disk" ──► stores.redb
//!                      ◄──────────────────────── Report: durable up to here, or why not
//! ```
//!
//! No other module writes stores to disk. The thread combines all queued writes into one
//! transaction with one fsync (*group commit*). If that fails, the writers get the error, and the
//! rows are retried with the next write or after a few seconds. Changes for which no caller waits
//! stay in the queue for a moment, so that more of them share a transaction.
//!
//! The file may be unusable when the node starts, and other programs may remove or change it
//! while it is open. Whenever its content may differ from what was written, the thread sends
//! `Report::Unknown`. The node then reads each map again and writes the missing rows.
//!
//! Each row is verified when it is read. A file with a damaged row is kept aside, and its intact rows
//! are copied into a new one.

mod adoption;
mod checksums;
mod error;
mod file;
pub(crate) mod inspect;
mod journal;
mod pages;
mod peers;
mod queue;
mod salvage;
mod scan;
mod storage;
mod stored;
mod tables;
mod verify;
mod worker;

use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use barrel_node::{Topic, Write};
use bytes::Bytes;
use parking_lot::Mutex;

pub use self::error::{Denial, DiskError};
pub use self::file::{FILE, StoreFile};
pub(crate) use self::peers::{clock_row, incarnation_row, is_incarnation_row, peers_row};
pub(crate) use self::stored::{Skipped, StoredMaps};

use self::queue::Queue;
use self::worker::{Backlog, Worker};

/// Why a node has no file, if it has no directory for one.
pub const NO_DIRECTORY: &str = "this node has no barrel_p2p_map_data_dir";

/// Rows of a table.
pub(crate) type Rows = Vec<(Bytes, Bytes)>;

/// A message from the disk thread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Report {
    /// The result of all jobs up to this sequence number of [`Disk::write`].
    Written(u64, Result<(), DiskError>),
    /// The file became usable or unusable, or its error changed.
    State(Result<(), DiskError>),
    /// The file is usable, but its content is unknown. Writes to a map are dropped until the map
    /// has been [read](Disk::load) again.
    Unknown,
    /// No damaged file is kept aside. An operator removes it to give up the entries that are missing.
    NothingAside,
}

/// Receives reports on the disk thread. Must not block.
pub(crate) type Reporter = Box<dyn Fn(Report) + Send>;
/// Receives a page of a map on the disk thread, which waits meanwhile. A break skips the rest of that map.
pub(crate) type PageSink = Box<dyn FnMut(Topic, Rows) -> ControlFlow<()> + Send>;
/// Receives the result after the last page, on the disk thread. Must not block.
pub(crate) type Loaded = Box<dyn FnOnce(Result<(), DiskError>) + Send>;

/// A handle to the disk thread. When it is dropped, the thread writes the queued jobs and ends.
pub(crate) struct Disk {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    queue: Queue,
    /// Why the file cannot be used now.
    failure: Mutex<Option<DiskError>>,
}

/// Guards the disk threads of this OS process.
static RUNNING: Mutex<Vec<Weak<Shared>>> = Mutex::new(Vec::new());

/// Waits until all disk threads have written their queued changes. Call it before the process exits.
pub fn commit_all(timeout: Duration) {
    let deadline = Instant::now() + timeout;
    let running = RUNNING.lock().clone();
    for shared in running.iter().filter_map(Weak::upgrade) {
        shared.queue.await_finished(deadline);
    }
}

enum Job {
    Write(u64, Vec<Write>),
    Forget(u64, Topic),
    Load(Topic, PageSink, Loaded),
    LoadAll(Skipped, PageSink, Box<dyn FnOnce(StoredMaps) + Send>),
    SetAside(u64, Topic),
}

impl Disk {
    /// Starts the thread.
    ///
    /// # Errors
    /// The thread could not be spawned.
    pub(crate) fn start(file: StoreFile, report: Reporter) -> std::io::Result<Self> {
        let shared = Arc::new(Shared::default());
        *shared.failure.lock() = file.failure().cloned();
        let mut worker = Worker::new(file, Arc::clone(&shared), report);
        std::thread::Builder::new()
            .name("barrel disk".into())
            .spawn(move || worker.run())?;
        let mut running = RUNNING.lock();
        running.retain(|shared| shared.strong_count() > 0);
        running.push(Arc::downgrade(&shared));
        Ok(Self { shared })
    }

    /// Whether the file can be used now.
    pub(crate) fn state(&self) -> Result<(), DiskError> {
        self.shared.failure.lock().clone().map_or(Ok(()), Err)
    }

    /// Queues a batch after all earlier jobs, and returns its sequence number.
    pub(crate) fn write(&self, batch: Vec<Write>) -> u64 {
        let number = self.write_later(batch);
        self.commit(number);
        number
    }

    /// Like [`Disk::write`], but the batch may wait for [`queue::MAX_DELAY`].
    pub(crate) fn write_later(&self, batch: Vec<Write>) -> u64 {
        let bytes = batch.iter().map(size).sum();
        self.shared
            .queue
            .push(bytes, |number| Job::Write(number, batch))
    }

    /// Ends the wait of the batches up to this sequence number.
    pub(crate) fn commit(&self, number: u64) {
        self.shared.queue.release(number);
    }

    /// Deletes the table of a map.
    pub(crate) fn forget(&self, map: Topic) -> u64 {
        self.submit(|number| Job::Forget(number, map))
    }

    /// Reads the table of a map after all earlier jobs.
    pub(crate) fn load(&self, map: Topic, sink: PageSink, loaded: Loaded) {
        self.submit(|_| Job::Load(map, sink, loaded));
    }

    /// Reads the tables of all maps after all earlier jobs. `loaded` must not block.
    pub(crate) fn load_all(
        &self,
        skipped: Skipped,
        sink: PageSink,
        loaded: impl FnOnce(StoredMaps) + Send + 'static,
    ) {
        self.submit(|_| Job::LoadAll(skipped, sink, Box::new(loaded)));
    }

    /// Handles a map with invalid rows: saves a copy of the file and deletes the map's table.
    pub(crate) fn set_aside(&self, map: Topic) -> u64 {
        self.submit(|number| Job::SetAside(number, map))
    }

    /// Whether more than [`queue::MAX_QUEUED_BYTES`] bytes are queued.
    pub(crate) fn is_full(&self) -> bool {
        self.shared.queue.is_full()
    }

    fn submit(&self, job: impl FnOnce(u64) -> Job) -> u64 {
        let number = self.shared.queue.push(0, job);
        self.commit(number);
        number
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.shared.queue.close();
    }
}

fn size(write: &Write) -> usize {
    write.key.len() + write.value.as_ref().map_or(0, Bytes::len)
}

#[cfg(test)]
mod tests;
