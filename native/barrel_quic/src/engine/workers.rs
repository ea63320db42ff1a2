//! Threads for links that carry bulk at the same time.
//!
//! A single such link stays on the I/O thread. With several, each moves its task to the worker that
//! has the fewest links, and the task of its own socket follows. A worker has its own runtime, so the
//! I/O thread has no part in that traffic. A worker starts with its first link, and ends with its last.

use std::cell::Cell;
use std::io;
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle, ThreadId};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{oneshot, watch};

use crate::util::descriptors;
use crate::util::pool::{RETRY, log_refusal};

/// With more threads, the router would be the limit.
const MAX_THREADS: usize = 16;

/// A longer yield has gone to a thread that uses its whole timeslice.
const LONG_YIELD: Duration = Duration::from_millis(1);

const NAME: &str = "barrel link";

/// Tasks that run between two polls of the socket. This bounds the wait of an incoming datagram on a
/// busy link: each task may take 50 us, and tokio's default is 61.
const TASKS_PER_POLL: u32 = 4;

/// Tasks that run between two checks for tasks woken by other threads, such as a sending scheduler.
/// tokio's default is 31.
const TASKS_PER_REMOTE_CHECK: u32 = 2;

/// Sets what every runtime that serves links needs.
pub(crate) fn configure_runtime(builder: &mut Builder) -> &mut Builder {
    builder
        .enable_io()
        .enable_time()
        .event_interval(TASKS_PER_POLL)
        .global_queue_interval(TASKS_PER_REMOTE_CHECK)
}

thread_local! {
    /// The earliest time for the next [`yield_processor`].
    static NEXT_YIELD: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Lets a scheduler that was woken for a small message run now. If all processors are busy, it would
/// otherwise wait for the worker's timeslice of some milliseconds.
///
/// After a long wait the worker runs for as long, so threads that only compute cannot starve it.
pub(super) fn yield_processor() {
    let start = Instant::now();
    if NEXT_YIELD.get().is_none_or(|at| start >= at) {
        thread::yield_now();
        let waited = start.elapsed();
        if waited > LONG_YIELD {
            NEXT_YIELD.set(Some(start + 2 * waited));
        }
    }
}

pub(super) struct Workers {
    max_threads: usize,
    /// Guards the workers that run, and the time of the latest refusal.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The strong count of each is the number of its links.
    running: Vec<Weak<Worker>>,
    refused_at: Option<Instant>,
}

/// Dropping this waits for the end of the thread, so that no task keeps a socket open afterwards.
struct Worker {
    runtime: Handle,
    thread_id: ThreadId,
    /// The thread ends when the sender is dropped.
    thread: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

/// Keeps a link on a worker. Only the I/O thread may drop it.
pub(super) struct Lease {
    pub(super) assignment: Assignment,
    _end: watch::Sender<()>,
    _worker: Arc<Worker>,
}

/// The worker of a link, for as long as its [`Lease`] exists.
#[derive(Clone)]
pub(super) struct Assignment {
    runtime: Handle,
    thread_id: ThreadId,
    ended: watch::Receiver<()>,
}

impl Workers {
    pub(super) fn new() -> Self {
        let processors = thread::available_parallelism().map_or(1, usize::from);
        Self::with_threads(processors.min(MAX_THREADS))
    }

    fn with_threads(max_threads: usize) -> Self {
        Self {
            max_threads,
            state: Mutex::default(),
        }
    }

    /// `None` if the system has refused every thread.
    pub(super) fn lease(&self) -> Option<Lease> {
        let worker = self.choose()?;
        let (end, ended) = watch::channel(());
        Some(Lease {
            assignment: Assignment {
                runtime: worker.runtime.clone(),
                thread_id: worker.thread_id,
                ended,
            },
            _end: end,
            _worker: worker,
        })
    }

    fn choose(&self) -> Option<Arc<Worker>> {
        let mut state = self.state.lock();
        state.running.retain(|worker| worker.strong_count() > 0);
        let may_try = state.refused_at.is_none_or(|at| at.elapsed() >= RETRY);
        if state.running.len() < self.max_threads && may_try {
            match Worker::start() {
                Ok(worker) => {
                    state.running.push(Arc::downgrade(&worker));
                    return Some(worker);
                }
                Err(cause) => {
                    if state.refused_at.replace(Instant::now()).is_none() {
                        log_refusal(NAME, &cause);
                    }
                }
            }
        }
        let workers = state.running.iter();
        workers.min_by_key(|one| one.strong_count())?.upgrade()
    }
}

impl Worker {
    fn start() -> io::Result<Arc<Self>> {
        descriptors::check_reserve()?;
        // The thread starts first, because tokio forbids the calling task to drop a runtime.
        let (pass, passed) = oneshot::channel::<tokio::runtime::Runtime>();
        let (stop, stopped) = oneshot::channel();
        let thread = thread::Builder::new().name(NAME.into()).spawn(move || {
            if let Ok(runtime) = passed.blocking_recv() {
                let _ = runtime.block_on(stopped);
            }
        })?;
        let runtime = configure_runtime(&mut Builder::new_current_thread()).build()?;
        let worker = Self {
            runtime: runtime.handle().clone(),
            thread_id: thread.thread().id(),
            thread: Some((stop, thread)),
        };
        // The thread waits for it.
        let _ = pass.send(runtime);
        Ok(Arc::new(worker))
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            // The runtime catches the panics of its tasks.
            let _ = thread.join();
        }
    }
}

impl Assignment {
    pub(super) fn is_current_thread(&self) -> bool {
        thread::current().id() == self.thread_id
    }

    /// Runs `task` on the worker. `None` if the lease has ended first, or if the task has panicked.
    ///
    /// # Cancel safety
    /// The task is dropped at its next wait.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let mut ended = self.ended.clone();
        // A set aborts its tasks when it is dropped.
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn_on(task, &self.runtime);
        tokio::select! {
            biased;
            result = tasks.join_next() => return result?.ok(),
            _ = ended.changed() => {}
        }
        // The caller may continue the work of the task, so that must have ended.
        tasks.shutdown().await;
        None
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    async fn thread_of(lease: &Lease) -> ThreadId {
        let task = async { thread::current().id() };
        lease.assignment.run(task).await.unwrap()
    }

    #[tokio::test]
    async fn a_link_gets_the_worker_with_the_fewest_links() {
        let workers = Workers::with_threads(2);
        let [a, b, c, d] = [(); 4].map(|()| workers.lease().unwrap());
        let (first, second) = (thread_of(&a).await, thread_of(&b).await);
        assert_ne!(first, second);
        assert_eq!([thread_of(&c).await, thread_of(&d).await], [first, second]);
        drop(d);
        assert_eq!(thread_of(&workers.lease().unwrap()).await, second);
    }

    #[tokio::test]
    async fn the_end_of_a_lease_drops_its_tasks_whether_or_not_the_worker_goes_on() {
        let workers = Workers::with_threads(1);
        for lease in [(); 2].map(|()| workers.lease().unwrap()) {
            let (assignment, socket) = (lease.assignment.clone(), Arc::new(()));
            let held = Arc::clone(&socket);
            let task = assignment.run(async move {
                let _held = held;
                pending::<()>().await;
            });
            let (result, ()) = tokio::join!(task, async { drop(lease) });
            assert_eq!(result, None);
            assert_eq!(Arc::strong_count(&socket), 1);
            assert_eq!(assignment.run(pending::<()>()).await, None);
        }
    }
}
