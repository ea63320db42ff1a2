//! What runs on the thread of the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use barrel_node::{Table, Topic, Write};
use bytes::Bytes;

use super::fault::DiskError;
use super::file::{Content, StoreFile};
use super::{Desk, Job, Report, Reporter, Rows, size};
use crate::util::panics::guarded;

/// The file is looked for this often while nothing is written. Acknowledged writes that
/// were in a removed file are in a new one after that.
const WATCH: Duration = Duration::from_secs(1);

/// What could not be written is tried again after this, if nothing is written before. An
/// operator has to make room; a few seconds do not matter then.
const RETRY: Duration = Duration::from_secs(5);

/// The same where each attempt costs the node a comparison of its maps with the file.
const RETRY_ALL: Duration = Duration::from_secs(30);

/// After a failure the disk is left alone for so long: a try reads the whole file.
const PAUSE: Duration = Duration::from_millis(250);

/// What could not be written takes this much memory at most. Beyond it the changes of maps
/// are dropped, and the node compares its maps with the file when that can be written again.
const MAX_BACKLOG: usize = 64 << 20;

/// Of one row, beside its bytes. A guess.
const ROW: usize = 128;

/// What is to be written, the last word on each row. Bounded by [`MAX_BACKLOG`].
#[derive(Default)]
pub(super) struct Backlog {
    pub(super) rows: BTreeMap<(Table, Bytes), Option<Bytes>>,
    /// What was added; less, where rows were replaced.
    bytes: usize,
    pub(super) forgotten: Vec<Topic>,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.forgotten.is_empty()
    }

    pub(super) fn add(&mut self, batch: impl IntoIterator<Item = Write>) {
        for write in batch {
            self.bytes += size(&write) + ROW;
            self.rows.insert((write.table, write.key), write.value);
        }
    }

    pub(super) fn forget(&mut self, map: Topic) {
        self.rows.retain(|(table, _), _| *table != Table::Map(map));
        if !self.forgotten.contains(&map) {
            self.forgotten.push(map);
        }
    }

    /// Drops the changes of maps. That a map was given up stays.
    fn drop_maps(&mut self) {
        self.rows
            .retain(|(table, _), _| !matches!(table, Table::Map(_)));
        let left = self.rows.iter();
        let left =
            left.map(|((_, key), value)| key.len() + value.as_ref().map_or(0, Bytes::len) + ROW);
        self.bytes = left.sum();
    }
}

pub(super) struct Worker {
    file: StoreFile,
    desk: Arc<Desk>,
    report: Reporter,
    backlog: Backlog,
    /// Maps that the node has read: what it writes to them continues what the file has.
    known: BTreeSet<Topic>,
    /// Changes of maps were dropped since the node read them.
    dropped: bool,
    /// The last number that is in the backlog, or done.
    taken: u64,
    /// The last number that was reported.
    told: u64,
    /// The last try failed, then.
    failure: Option<(Instant, DiskError)>,
}

impl Worker {
    pub(super) fn new(file: StoreFile, desk: Arc<Desk>, report: Reporter) -> Self {
        let failure = file.failure().cloned();
        Self {
            file,
            desk,
            report,
            backlog: Backlog::default(),
            known: BTreeSet::new(),
            dropped: false,
            taken: 0,
            told: 0,
            failure: failure.map(|error| (Instant::now(), error)),
        }
    }

    pub(super) fn run(&mut self) {
        loop {
            let (jobs, closed) = self.wait();
            for job in jobs {
                self.on_job(job);
            }
            self.flush();
            if closed {
                return;
            }
        }
    }

    /// All that waits. Nothing, when it is time to look after the file.
    fn wait(&self) -> (Vec<Job>, bool) {
        let pause = match &self.failure {
            None => WATCH,
            Some(_) if self.dropped => RETRY_ALL,
            Some(_) => RETRY,
        };
        let mut queue = self.desk.queue.lock();
        while queue.jobs.is_empty() && !queue.closed {
            if self.desk.bell.wait_for(&mut queue, pause).timed_out() {
                break;
            }
        }
        queue.bytes = 0;
        (std::mem::take(&mut queue.jobs), queue.closed)
    }

    fn on_job(&mut self, job: Job) {
        match job {
            Job::Write(number, batch) => {
                let known = &self.known;
                let fits = |write: &Write| match write.table {
                    Table::Map(map) => known.contains(&map),
                    Table::Node | Table::Peers => true,
                };
                self.backlog.add(batch.into_iter().filter(fits));
                self.taken = number;
            }
            Job::Forget(number, map) => {
                self.backlog.forget(map);
                self.taken = number;
            }
            Job::Load(map, loaded) => {
                self.flush();
                loaded(self.read(map));
            }
            Job::SetAside(map) => {
                self.flush();
                // a copy that fails is in the log; the map goes on without
                let _ = self.guard(|worker| worker.file.copy_aside("records that make no sense"));
                self.backlog.forget(map);
            }
        }
    }

    fn read(&mut self, map: Topic) -> Result<Rows, DiskError> {
        if let Some((_, error)) = &self.failure {
            // what is on the disk is not all there is
            return Err(error.clone());
        }
        let rows = self.guard(|worker| worker.file.rows(Table::Map(map)));
        if rows.is_ok() {
            self.known.insert(map);
        } else {
            // the next attempt verifies all of it
            self.file.close();
            self.note(&rows);
        }
        rows
    }

    /// One transaction of all that waits. Without anything, the file is looked after.
    fn flush(&mut self) {
        let pause = if self.dropped { RETRY_ALL } else { PAUSE };
        let failed = self.failure.is_some();
        let result = match &self.failure {
            Some((at, error)) if at.elapsed() < pause => Err(error.clone()),
            _ => self.try_commit(),
        };
        if result.is_err() && self.backlog.bytes > MAX_BACKLOG {
            self.drop_maps();
            self.dropped = true;
        }
        if self.told < self.taken || failed && result.is_ok() {
            self.told = self.taken;
            (self.report)(Report::Written(self.taken, result));
        }
    }

    fn try_commit(&mut self) -> Result<(), DiskError> {
        let result = self.guard(|worker| {
            worker.prepare()?;
            if worker.backlog.is_empty() {
                return Ok(());
            }
            worker.file.commit(&mut worker.backlog)?;
            // what is acknowledged has to be found by the next start
            worker.prepare()
        });
        self.note(&result);
        result
    }

    /// Reports and logs when the state of the file changes.
    fn note<T>(&mut self, result: &Result<T, DiskError>) {
        match (result, self.failure.take()) {
            (Ok(_), None) => {}
            (Ok(_), Some(_)) => {
                tracing::warn!(
                    file = %self.file.path().display(),
                    "the stores are written to the disk again; nothing is missing there"
                );
                self.report_state(Ok(()));
            }
            (Err(error), before) => {
                if before.is_none() {
                    tracing::error!(
                        cause = %error,
                        remedy = error.remedy(),
                        "the stores cannot be written; it is tried again until they can"
                    );
                }
                if before.is_none_or(|(_, known)| known != *error) {
                    self.report_state(Err(error.clone()));
                }
                self.failure = Some((Instant::now(), error.clone()));
            }
        }
    }

    fn report_state(&self, state: Result<(), DiskError>) {
        *self.desk.failure.lock() = state.clone().err();
        (self.report)(Report::State(state));
    }

    /// Makes sure that the file can be written, and has what the node takes for written.
    fn prepare(&mut self) -> Result<(), DiskError> {
        let content = self.file.prepare(&self.known)?;
        if content == Content::Unknown || self.dropped {
            self.drop_maps();
            self.dropped = false;
            (self.report)(Report::Unknown);
        }
        Ok(())
    }

    fn drop_maps(&mut self) {
        self.backlog.drop_maps();
        self.known.clear();
    }

    /// A panic below is the file's: it is closed, and opened and checked again by the next
    /// try.
    fn guard<T>(
        &mut self,
        act: impl FnOnce(&mut Self) -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        let result = guarded("disk", || act(self));
        result.unwrap_or_else(|_| {
            self.file.close();
            Err(DiskError::Corrupt(
                self.file.path().into(),
                "a panic".into(),
            ))
        })
    }
}
