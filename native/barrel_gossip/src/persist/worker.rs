//! The loop of the disk thread.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use barrel_node::{Table, Topic, Write};
use barrel_quic::util::panics::catch_panic;
use bytes::Bytes;

use super::error::DiskError;
use super::file::{Content, StoreFile};
use super::pages::read_table;
use super::stored::{Skipped, StoredMaps, read_copy, read_maps};
use super::{Job, PageSink, Report, Reporter, Shared, size};

/// Interval for checking the file while idle. If it was removed, acknowledged writes are in a new
/// file after at most this long.
const CHECK_PERIOD: Duration = Duration::from_secs(1);

/// Retry interval after a failed write. The remedy usually needs an operator, so a few seconds do
/// not matter.
const RETRY: Duration = Duration::from_secs(5);

/// Retry interval after map changes were dropped, when each attempt rereads all maps.
const RETRY_ALL: Duration = Duration::from_secs(30);

/// Minimum pause after a failure, because each attempt reads the whole file.
const PAUSE: Duration = Duration::from_millis(250);

/// Memory limit for unwritten rows. Above it, map changes are dropped, and the node merges its
/// maps with the file when the file is writable again.
const MAX_BACKLOG: usize = 64 << 20;

/// Estimated memory overhead of one row in bytes.
const ROW_OVERHEAD: usize = 128;

/// The unwritten changes, with only the latest value of each row. Bounded by [`MAX_BACKLOG`].
#[derive(Default)]
pub(super) struct Backlog {
    pub(super) rows: BTreeMap<(Table, Bytes), Option<Bytes>>,
    /// The size of all added rows. It overestimates the memory in use if rows were replaced.
    bytes: usize,
    pub(super) forgotten: Vec<Topic>,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.forgotten.is_empty()
    }

    pub(super) fn add(&mut self, batch: impl IntoIterator<Item = Write>) {
        for write in batch {
            self.bytes += size(&write) + ROW_OVERHEAD;
            self.rows.insert((write.table, write.key), write.value);
        }
    }

    pub(super) fn forget(&mut self, map: Topic) {
        self.rows.retain(|(table, _), _| *table != Table::Map(map));
        if !self.forgotten.contains(&map) {
            self.forgotten.push(map);
        }
    }

    /// Drops the changed rows of maps, but keeps the deletions of whole maps.
    fn drop_maps(&mut self) {
        self.rows
            .retain(|(table, _), _| !matches!(table, Table::Map(_)));
        let left = self.rows.iter();
        let left = left.map(|((_, key), value)| {
            key.len() + value.as_ref().map_or(0, Bytes::len) + ROW_OVERHEAD
        });
        self.bytes = left.sum();
    }
}

pub(super) struct Worker {
    file: StoreFile,
    shared: Arc<Shared>,
    report: Reporter,
    backlog: Backlog,
    /// Maps that the node has read since the file's content was last unknown. Writes to other
    /// maps are dropped.
    known: BTreeSet<Topic>,
    /// Changes of maps were dropped since the node read them.
    dropped: bool,
    /// Maps were read since the last [`Report::NothingAside`].
    may_have_damaged_entries: bool,
    /// The last sequence number that was added to the backlog.
    received: u64,
    /// The last sequence number that was reported.
    reported: u64,
    /// The time and error of the last attempt, if it failed.
    failure: Option<(Instant, DiskError)>,
}

impl Worker {
    pub(super) fn new(file: StoreFile, shared: Arc<Shared>, report: Reporter) -> Self {
        let failure = file.failure().cloned();
        Self {
            file,
            shared,
            report,
            backlog: Backlog::default(),
            known: BTreeSet::new(),
            dropped: false,
            may_have_damaged_entries: false,
            received: 0,
            reported: 0,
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
            self.shared.queue.finish();
            if closed {
                return;
            }
        }
    }

    /// Waits for jobs. Returns none when it is time to check the file or to retry.
    fn wait(&self) -> (Vec<Job>, bool) {
        let pause = match &self.failure {
            None => CHECK_PERIOD,
            Some(_) if self.dropped => RETRY_ALL,
            Some(_) => RETRY,
        };
        self.shared.queue.take(pause)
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
                self.received = number;
            }
            Job::Forget(number, map) => {
                self.backlog.forget(map);
                self.received = number;
            }
            Job::Load(map, sink, loaded) => {
                self.flush();
                loaded(self.read(map, sink));
            }
            Job::LoadAll(skipped, sink, loaded) => {
                self.flush();
                loaded(self.read_all(skipped, sink));
            }
            Job::SetAside(number, map) => {
                self.flush();
                // The map cannot use these rows, so it is reset even without a copy.
                self.file.copy_aside("invalid records");
                self.backlog.forget(map);
                self.received = number;
            }
        }
    }

    fn read(&mut self, map: Topic, mut sink: PageSink) -> Result<(), DiskError> {
        if let Some((_, error)) = &self.failure {
            // The file lacks the rows in the backlog.
            return Err(error.clone());
        }
        let reader = |reading: &_| read_table(reading, Table::Map(map), |rows| sink(map, rows));
        let result = self.guard(|worker| worker.file.read(reader).map(drop));
        if result.is_ok() {
            self.may_have_damaged_entries = true;
            self.known.insert(map);
        } else {
            // Reopening verifies the whole file.
            self.file.close();
            self.update_state(&result);
        }
        result
    }

    fn read_all(&mut self, skipped: Skipped, mut sink: PageSink) -> StoredMaps {
        let Skipped {
            mut always,
            loading,
        } = skipped;
        always.extend(&self.backlog.forgotten);
        let mut maps = Vec::new();
        let read = match &self.failure {
            None => {
                let skipped = &always | &loading;
                let reader = |reading: &_| read_maps(reading, &skipped, &mut sink, &mut maps);
                self.guard(|worker| worker.file.read(reader).map(drop))
            }
            Some((_, DiskError::Io { .. } | DiskError::Denied { .. })) => {
                read_copy(self.file.path(), &always, &mut sink, &mut maps)
            }
            Some((_, error)) => Err(error.clone()),
        };
        if matches!(read, Err(DiskError::Io { .. })) {
            // The rows that could not be read were passed as damaged.
            maps.clear();
        }
        self.may_have_damaged_entries |= !maps.is_empty();
        let error = read.as_ref().err().or(self.file.damage()).cloned();
        let is_writable = self.failure.is_none();
        if is_writable {
            self.known.extend(&maps);
        }
        StoredMaps {
            maps,
            is_writable,
            error,
        }
    }

    /// Commits the backlog in one transaction. If it is empty, only checks the file.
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
        if result.is_ok() && self.may_have_damaged_entries && !self.file.has_file_aside() {
            self.may_have_damaged_entries = false;
            (self.report)(Report::NothingAside);
        }
        if self.reported < self.received || failed && result.is_ok() {
            self.reported = self.received;
            (self.report)(Report::Written(self.received, result));
        }
    }

    fn try_commit(&mut self) -> Result<(), DiskError> {
        let result = self.guard(|worker| {
            worker.prepare()?;
            if worker.backlog.is_empty() {
                return Ok(());
            }
            worker.file.commit(&mut worker.backlog)?;
            // Before acknowledging, check that a restart would still find this file.
            worker.prepare()
        });
        self.update_state(&result);
        result
    }

    /// Records the result of an attempt, and reports and logs a change of state.
    fn update_state<T>(&mut self, result: &Result<T, DiskError>) {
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
                if !error.is_denied() && before.as_ref().is_none_or(|(_, known)| known.is_denied())
                {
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
        *self.shared.failure.lock() = state.clone().err();
        (self.report)(Report::State(state));
    }

    /// Makes sure that the file is writable, and reports if it may lack acknowledged writes.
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

    /// Closes the file after a panic in `act`, so that the next attempt reopens and verifies it.
    fn guard<T>(
        &mut self,
        act: impl FnOnce(&mut Self) -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        let result = catch_panic("disk", || act(self));
        result.unwrap_or_else(|_| {
            let panic = DiskError::Corrupt(self.file.path().into(), "a panic".into());
            let error = self.file.cause_of(panic);
            self.file.close_after(&error);
            Err(error)
        })
    }
}
