//! Decides when a port sends, so that the messages of many processes share datagrams.
//!
//! ERTS runs a port between any two processes, so a port that sends at once uses a datagram for each.
//! Instead it lets processes run while they add to the *batch*. A *round* is one such pause: one
//! timeslice of a process, or about a microsecond if none is runnable.
//!
//! Each batch that waits in vain doubles the number of batches that do not wait, so a single caller
//! is hardly ever delayed. A held acknowledgement is part of a batch.

use std::time::{Duration, Instant};

/// A batch leaves after the first round that ends later than this.
const MAX_WAIT: Duration = Duration::from_micros(400);

/// The same for a batch that has grown in [`MANY_GAINS`] rounds. Its processes already wait longer for
/// each other, and fewer turns leave them more of the processor.
const LOADED_WAIT: Duration = Duration::from_micros(1500);
const MANY_GAINS: u32 = 16;

/// A batch leaves at this size, which stays below bulk.
const MAX_BYTES: usize = 48 << 10;

/// The same for the first batch after a pause, so that the peer works while the next one grows.
const FIRST_BYTES: usize = 4 << 10;

/// A batch leaves after this many rounds without a packet.
const QUIET_ROUNDS: u32 = 6;

/// The most batches that do not wait after a miss.
const MAX_BACKOFF: u32 = 64;

/// The packets of one call: the end of the previous monitor, a monitor and the request.
const CALL_PACKETS: u64 = 3;

/// What the task of a port does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Take a turn of the link.
    Send,
    /// Let processes run.
    Wait,
    /// Run another task at once. ERTS hands over the packets of a round after the task that ends it.
    Fetch,
}

/// The batches of one port.
#[derive(Default)]
pub struct Batching {
    batch: Option<Batch>,
    /// The previous batch ended at a limit, while processes were still sending.
    was_cut: bool,
    /// Batches that do not wait: now, and after the latest miss.
    skip: u32,
    backoff: u32,
}

#[derive(Default)]
struct Batch {
    since: Option<Instant>,
    /// `None` for an acknowledgement alone.
    bytes: Option<usize>,
    /// The rounds that have added packets, and the rounds since the latest of them.
    gains: u32,
    quiet: u32,
    has_grown: bool,
    must_fetch: bool,
}

impl Batching {
    /// Whether something waits for [`Step::Send`].
    pub fn is_open(&self) -> bool {
        self.batch.is_some()
    }

    /// Whether packets wait.
    pub fn has_output(&self) -> bool {
        (self.batch.as_ref()).is_some_and(|batch| batch.bytes.is_some())
    }

    /// ERTS has handed over a packet.
    pub fn handle_output(&mut self, len: usize) {
        let batch = self.batch.get_or_insert_default();
        *batch.bytes.get_or_insert(0) += len;
        batch.has_grown = true;
    }

    /// The link has held an acknowledgement for the answers to a delivery.
    pub fn handle_held_ack(&mut self) {
        self.batch.get_or_insert_default();
    }

    /// The port has delivered packets. More than those of one call probably wake several processes.
    pub fn handle_delivery(&mut self, packets: u64) {
        if packets > CALL_PACKETS {
            self.skip = 0;
        }
    }

    /// Ends the batch, because the port sends in any case.
    pub fn clear(&mut self) {
        self.batch = None;
    }

    /// Call it in each task while a batch [is open](Self::is_open). [`Step::Send`] ends the batch.
    pub fn next_step(&mut self, now: Instant) -> Step {
        let Some(batch) = &mut self.batch else {
            return Step::Send;
        };
        if std::mem::take(&mut batch.must_fetch) {
            return Step::Fetch;
        }
        if std::mem::take(&mut batch.has_grown) {
            (batch.gains, batch.quiet) = (batch.gains + 1, 0);
        }
        let limit = if self.was_cut { MAX_BYTES } else { FIRST_BYTES };
        let is_loaded = batch.gains >= MANY_GAINS;
        let wait = if is_loaded { LOADED_WAIT } else { MAX_WAIT };
        let is_cut = batch.bytes >= Some(limit) || now >= *batch.since.get_or_insert(now) + wait;
        let is_skipped = batch.gains == 1 && self.skip > 0;
        if !is_cut && !is_skipped && batch.quiet < QUIET_ROUNDS {
            // Once several processes send, it is soon enough to see their packets a round later.
            (batch.quiet, batch.must_fetch) = (batch.quiet + 1, batch.gains < 2);
            return Step::Wait;
        }
        match batch.gains {
            _ if is_skipped => self.skip -= 1,
            1 if batch.quiet > 0 => {
                self.backoff = (2 * self.backoff).clamp(1, MAX_BACKOFF);
                self.skip = self.backoff;
            }
            0 | 1 => {}
            _ => self.backoff = 0,
        }
        if batch.gains > 0 {
            self.was_cut = is_cut;
        }
        self.batch = None;
        Step::Send
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a batch whose rounds take `round_us` and add the next of `packets`. Returns its rounds.
    fn rounds(batching: &mut Batching, round_us: u64, packets: &[usize]) -> u32 {
        let (start, mut packets, mut rounds) = (Instant::now(), packets.iter(), 0);
        let mut run_process = |batching: &mut Batching| {
            if let Some(len) = packets.next() {
                batching.handle_output(*len);
            }
        };
        run_process(batching);
        loop {
            match batching.next_step(start + Duration::from_micros(round_us) * rounds) {
                Step::Send => return rounds,
                Step::Fetch => {}
                Step::Wait => {
                    rounds += 1;
                    run_process(batching);
                }
            }
        }
    }

    #[test]
    fn few_messages_of_a_single_caller_wait() {
        let mut batching = Batching::default();
        let waits = |_: &u32| {
            batching.handle_delivery(CALL_PACKETS);
            rounds(&mut batching, 20, &[300]) > 0
        };
        assert!((0..6500).filter(waits).count() <= 106);
    }

    #[test]
    fn a_delivery_for_several_processes_makes_the_next_batch_wait() {
        let mut batching = Batching::default();
        assert_eq!(rounds(&mut batching, 1, &[300]), QUIET_ROUNDS);
        batching.handle_delivery(CALL_PACKETS + 1);
        assert_eq!(rounds(&mut batching, 1, &[300; 5]), 4 + QUIET_ROUNDS);
    }

    #[test]
    fn a_batch_ends_at_its_size_and_the_first_one_is_small() {
        let mut batching = Batching::default();
        let sizes = [(); 3].map(|()| rounds(&mut batching, 1, &[1024; 100]) + 1);
        assert_eq!(sizes, [4, 48, 48]);
        assert_eq!(rounds(&mut batching, 1, &[MAX_BYTES]), 0);
    }

    #[test]
    fn a_batch_ends_in_time_while_processes_compute() {
        assert_eq!(rounds(&mut Batching::default(), 50, &[10; 100]), 8);
        assert_eq!(rounds(&mut Batching::default(), 1000, &[10; 100]), 1);
    }

    #[test]
    fn a_batch_of_many_short_senders_waits_longer_and_ends_in_time() {
        assert_eq!(rounds(&mut Batching::default(), 10, &[10; 400]), 150);
    }

    #[test]
    fn a_held_acknowledgement_leaves_without_an_answer() {
        for (round_us, expected) in [(1, QUIET_ROUNDS), (1000, 1)] {
            let mut batching = Batching::default();
            batching.handle_held_ack();
            assert!(batching.is_open() && !batching.has_output());
            assert_eq!(rounds(&mut batching, round_us, &[]), expected);
            assert!(!batching.is_open());
        }
    }
}
