//! The jobs of the disk thread, and the time at which it takes them.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::Job;

/// How long a job may wait for further ones. A transaction writes tens of kilobytes, however small
/// its change is.
pub(super) const MAX_DELAY: Duration = Duration::from_millis(200);

/// This many bytes are worth a transaction at once.
const ENOUGH_BYTES: usize = 1 << 20;

/// Above this number of queued bytes, writes are refused and the network is not read. A disk that
/// writes 10 MiB/s clears it in about 1.5 s.
pub(super) const MAX_QUEUED_BYTES: usize = 16 << 20;

#[derive(Default)]
pub(super) struct Queue {
    /// Guards the jobs. Never held during I/O.
    state: Mutex<State>,
    /// `due` or `finished` has changed.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Bounded by [`MAX_QUEUED_BYTES`] plus the writes of one iteration of the node thread.
    jobs: Vec<Job>,
    bytes: usize,
    /// When the thread takes the jobs.
    due: Option<Instant>,
    /// Sequence numbers: the last job that was queued, that the thread has taken, and that it has run.
    queued: u64,
    taken: u64,
    finished: u64,
    is_closed: bool,
}

impl Queue {
    /// Queues a job, and returns its sequence number.
    pub(super) fn push(&self, bytes: usize, job: impl FnOnce(u64) -> Job) -> u64 {
        let mut state = self.state.lock();
        let number = state.queued + 1;
        state.queued = number;
        state.bytes += bytes;
        state.jobs.push(job(number));
        let delay = if state.bytes < ENOUGH_BYTES {
            MAX_DELAY
        } else {
            Duration::ZERO
        };
        self.schedule(&mut state, delay);
        number
    }

    /// Makes the jobs due, unless the thread has taken this one.
    pub(super) fn release(&self, number: u64) {
        let mut state = self.state.lock();
        if number > state.taken {
            self.schedule(&mut state, Duration::ZERO);
        }
    }

    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        self.schedule(&mut state, Duration::ZERO);
    }

    pub(super) fn is_full(&self) -> bool {
        self.state.lock().bytes > MAX_QUEUED_BYTES
    }

    /// Waits until jobs are due, or for `idle` if there are none. Also returns whether they are the last.
    pub(super) fn take(&self, idle: Duration) -> (Vec<Job>, bool) {
        let idle_until = Instant::now() + idle;
        let mut state = self.state.lock();
        loop {
            let until = state.due.unwrap_or(idle_until);
            if until <= Instant::now() {
                break;
            }
            self.changed.wait_until(&mut state, until);
        }
        state.due = None;
        state.bytes = 0;
        state.taken = state.queued;
        (std::mem::take(&mut state.jobs), state.is_closed)
    }

    /// Records that the taken jobs have run.
    pub(super) fn finish(&self) {
        let mut state = self.state.lock();
        state.finished = state.taken;
        self.changed.notify_all();
    }

    /// Makes the jobs due, and waits until they have run.
    pub(super) fn await_finished(&self, deadline: Instant) {
        let last = self.state.lock().queued;
        self.release(last);
        let is_open = |state: &mut State| state.finished < last;
        self.changed
            .wait_while_until(&mut self.state.lock(), is_open, deadline);
    }

    fn schedule(&self, state: &mut State, delay: Duration) {
        let at = Instant::now() + delay;
        if state.due.is_none_or(|due| at < due) {
            state.due = Some(at);
            self.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(queue: &Queue, bytes: usize) -> u64 {
        queue.push(bytes, |number| Job::Write(number, Vec::new()))
    }

    fn due(queue: &Queue) -> Instant {
        queue.state.lock().due.expect("a job is queued")
    }

    #[test]
    fn jobs_share_the_delay_of_the_first() {
        let queue = Queue::default();
        let before = Instant::now();
        push(&queue, 1);
        let first = due(&queue);
        assert!(before + MAX_DELAY <= first && first <= Instant::now() + MAX_DELAY);
        push(&queue, 1);
        assert_eq!(due(&queue), first);
        assert_eq!(queue.take(Duration::ZERO).0.len(), 2);
        assert!(first <= Instant::now());
    }

    #[test]
    fn a_release_a_close_a_halt_and_many_bytes_end_the_delay() {
        let causes: [fn(&Queue); 4] = [
            |queue| queue.release(1),
            Queue::close,
            |queue| queue.await_finished(Instant::now()),
            |queue| assert_eq!(push(queue, ENOUGH_BYTES), 2),
        ];
        for cause in causes {
            let queue = Queue::default();
            push(&queue, 1);
            cause(&queue);
            assert!(due(&queue) <= Instant::now());
        }
    }

    #[test]
    fn the_release_of_a_taken_job_leaves_later_ones_waiting() {
        let queue = Queue::default();
        let taken = push(&queue, ENOUGH_BYTES);
        queue.take(Duration::ZERO);
        push(&queue, 1);
        let planned = due(&queue);
        queue.release(taken);
        assert_eq!(due(&queue), planned);
    }
}
