//! Threads that start on demand, in a process that may have reached its limit of threads.
//!
//! A refused thread is not an error: the jobs share the threads that exist.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::panics::catch_panic;

/// A thread without work ends after this time, unless it is reserved.
const KEEP_IDLE: Duration = Duration::from_secs(10);

/// Time between two attempts to start a thread while the system refuses them.
pub(crate) const RETRY: Duration = Duration::from_secs(1);

/// Runs the jobs that neither a scheduler nor the I/O thread may run. The second thread keeps
/// notifications going while the first one closes an endpoint.
pub static BACKGROUND: LazyLock<Pool> = LazyLock::new(|| Pool::new("barrel jobs", 2));

type Job = Box<dyn FnOnce() + Send>;

/// Starts a thread with this name. Tests replace it.
type Start = Box<dyn Fn(&str, Job) -> io::Result<()> + Send + Sync>;

/// A queue of jobs and its threads. The threads end when the pool is dropped and the queue is empty.
pub struct Pool(Arc<Shared>);

struct Shared {
    name: &'static str,
    max_threads: usize,
    start: Start,
    /// Guards the queue and the counts of threads.
    state: Mutex<State>,
    queued: Condvar,
}

#[derive(Default)]
struct State {
    /// The callers bound the queue: each link, stream or endpoint submits a few jobs at most.
    jobs: VecDeque<Job>,
    threads: usize,
    /// Threads that are running a job.
    busy: usize,
    /// The last thread does not end for lack of work.
    is_reserved: bool,
    is_dropped: bool,
    refused_at: Option<Instant>,
}

impl Pool {
    /// A pool without a thread.
    pub(crate) fn new(name: &'static str, max_threads: usize) -> Self {
        let start = |name: &str, body| {
            let builder = std::thread::Builder::new().name(name.to_owned());
            builder.spawn(body).map(drop)
        };
        Self::with_start(name, max_threads, Box::new(start))
    }

    fn with_start(name: &'static str, max_threads: usize, start: Start) -> Self {
        Self(Arc::new(Shared {
            name,
            max_threads,
            start,
            state: Mutex::default(),
            queued: Condvar::new(),
        }))
    }

    /// Keeps one thread from now on, so that no job depends on a new one.
    ///
    /// # Errors
    /// The system refused the thread.
    pub(crate) fn reserve(&self) -> io::Result<()> {
        let mut state = self.0.state.lock();
        state.is_reserved = true;
        match state.threads {
            0 => self.start_thread(&mut state),
            _ => Ok(()),
        }
    }

    /// Queues a job. If the pool has no thread, the job waits until a later call has started one.
    pub fn submit(&self, job: impl FnOnce() + Send + 'static) {
        let mut state = self.0.state.lock();
        let is_needed = state.busy + state.jobs.len() >= state.threads;
        let is_allowed = state.threads < self.0.max_threads
            && state.refused_at.is_none_or(|at| at.elapsed() >= RETRY);
        let mut first_refusal = None;
        if is_needed
            && is_allowed
            && let Err(cause) = self.start_thread(&mut state)
            && state.refused_at.replace(Instant::now()).is_none()
        {
            first_refusal = Some(cause);
        }
        state.jobs.push_back(Box::new(job));
        // A log entry may submit a job itself.
        drop(state);
        self.0.queued.notify_one();
        if let Some(cause) = first_refusal {
            log_refusal(self.0.name, &cause);
        }
    }

    fn start_thread(&self, state: &mut State) -> io::Result<()> {
        let shared = Arc::clone(&self.0);
        (self.0.start)(self.0.name, Box::new(move || shared.run_jobs()))?;
        state.threads += 1;
        Ok(())
    }
}

/// Logs that the system has refused a thread with this name, or the descriptors that it needs.
pub(crate) fn log_refusal(thread: &str, cause: &io::Error) {
    let remedy = if cause.raw_os_error() == Some(nix::libc::EMFILE) {
        "raise LimitNOFILE of the service, or `ulimit -n`"
    } else {
        "raise pids.max of the container, TasksMax of the service, or `ulimit -u`"
    };
    tracing::warn!(
        thread,
        %cause,
        remedy,
        "the system refused a thread, so less work runs in parallel"
    );
}

impl Shared {
    fn run_jobs(&self) {
        let mut state = self.state.lock();
        let mut has_waited = false;
        loop {
            if let Some(job) = state.jobs.pop_front() {
                state.busy += 1;
                drop(state);
                // A panic is logged. The waiter is notified because the job's values are dropped.
                let _ = catch_panic(self.name, job);
                state = self.state.lock();
                state.busy -= 1;
                has_waited = false;
            } else if state.is_reserved && state.threads == 1 && !state.is_dropped {
                self.queued.wait(&mut state);
            } else if has_waited || state.is_dropped {
                state.threads -= 1;
                return;
            } else {
                has_waited = self.queued.wait_for(&mut state, KEEP_IDLE).timed_out();
            }
        }
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.0.state.lock().is_dropped = true;
        self.0.queued.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::mpsc::channel;

    use super::*;

    const WAIT: Duration = Duration::from_secs(60);

    /// A pool of at most four threads, of which the system grants as many as the counter holds.
    fn pool_with_limit(limit: usize) -> (Pool, Arc<Mutex<usize>>) {
        let left = Arc::new(Mutex::new(limit));
        let counter = Arc::clone(&left);
        let start = move |_: &str, body| {
            let mut left = left.lock();
            *left = left.checked_sub(1).ok_or(io::ErrorKind::WouldBlock)?;
            std::thread::Builder::new().spawn(body).map(drop)
        };
        (Pool::with_start("test", 4, Box::new(start)), counter)
    }

    #[test]
    fn jobs_run_in_parallel_on_no_more_than_the_maximum_of_threads() {
        let (pool, left) = pool_with_limit(100);
        let (barrier, (done, results)) = (Arc::new(Barrier::new(4)), channel());
        for _ in 0..8 {
            let (barrier, done) = (Arc::clone(&barrier), done.clone());
            pool.submit(move || done.send(barrier.wait()).unwrap());
        }
        for _ in 0..8 {
            results.recv_timeout(WAIT).unwrap();
        }
        assert_eq!(*left.lock(), 96);
    }

    #[test]
    fn a_reserved_thread_runs_all_jobs_and_survives_a_panic() {
        let (pool, _) = pool_with_limit(1);
        pool.reserve().unwrap();
        let (done, results) = channel();
        pool.submit(|| panic!("on purpose"));
        for number in 0..100 {
            let done = done.clone();
            pool.submit(move || done.send(number).unwrap());
        }
        for number in 0..100 {
            assert_eq!(results.recv_timeout(WAIT), Ok(number));
        }
    }

    #[test]
    fn without_a_thread_a_job_waits() {
        let (pool, left) = pool_with_limit(0);
        assert!(pool.reserve().is_err());
        let (waiting, ran) = channel();
        pool.submit(move || waiting.send(()).unwrap());
        *left.lock() = 1;
        pool.reserve().unwrap();
        assert_eq!(ran.recv_timeout(WAIT), Ok(()));
    }
}
