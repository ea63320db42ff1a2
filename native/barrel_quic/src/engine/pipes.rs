//! What the application streams of one link have in common: the memory for their windows.
//!
//! Credit cannot be taken from a sender that has data, so a reader that stalls holds its whole
//! window. Each pipe therefore borrows what exceeds its first window from a pool of three largest
//! windows. A loan is limited by what the other loans leave (Choudhury and Hahne's dynamic
//! threshold), so busy pipes converge to equal parts and a new one finds room.
//!
//! Readers that stall one after another would still empty the pool. So its last third is lent only
//! in proportion to the bytes that a reader has taken.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::Stream;

/// A reader may borrow one byte of the last third for this many that it has taken.
const TAKEN_PER_RESERVED: u64 = 128;

/// The pipes of one link.
#[derive(Debug, Default)]
pub(crate) struct Pipes {
    /// Both ends know the frames RECALL, RETURN and ARRIVED.
    pub(crate) has_notices: bool,
    /// Guards the loans. No other lock is taken under it.
    pool: Mutex<Pool>,
}

#[derive(Debug, Default)]
struct Pool {
    lent: usize,
    /// The streams whose loan was not recalled since it was renewed, by [`Stream::key`].
    recallable: BTreeMap<usize, Stream>,
}

impl Pipes {
    pub(crate) fn new(has_notices: bool) -> Self {
        Self {
            has_notices,
            pool: Mutex::default(),
        }
    }
}

/// The part of the pool that one pipe has. Dropping it repays it.
pub(crate) struct Loan {
    stream: Stream,
    /// The largest window of a pipe.
    largest: usize,
    bytes: usize,
}

impl Loan {
    pub(crate) fn new(stream: Stream, largest: usize) -> Self {
        Self {
            stream,
            largest,
            bytes: 0,
        }
    }

    /// Sets the loan to `wanted`, or to the limit for a reader that has `taken` bytes so far. What
    /// is `in_use` of the former loan stays. Returns the new size.
    pub(crate) fn renew(&mut self, wanted: usize, in_use: usize, taken: u64) -> usize {
        let mut pool = self.stream.pipes().pool.lock();
        let others = pool.lent - self.bytes;
        let free = self.largest.saturating_mul(3).saturating_sub(others);
        let unreserved = free.saturating_sub(self.largest) / 2;
        let earned = (taken / TAKEN_PER_RESERVED).min(free as u64 / 3) as usize;
        let allowed = wanted.min(unreserved.max(earned));
        self.bytes = allowed.max(in_use.min(self.bytes));
        pool.lent = others + self.bytes;
        if self.bytes > 0 {
            pool.recallable
                .insert(self.stream.key(), self.stream.clone());
        } else {
            pool.recallable.remove(&self.stream.key());
        }
        self.bytes
    }

    /// Repays what exceeds `most`.
    pub(crate) fn reduce(&mut self, most: usize) {
        if self.bytes > most {
            let mut pool = self.stream.pipes().pool.lock();
            pool.lent -= self.bytes - most;
            pool.recallable.remove(&self.stream.key());
            self.bytes = most;
        }
    }

    /// Has the other pipes ask their senders for unused credit, so that idle ones repay their loans.
    pub(crate) fn recall_others(&self) {
        let pipes = self.stream.pipes();
        if !pipes.has_notices {
            return;
        }
        let own = self.stream.key();
        let others: Vec<_> = {
            let mut pool = pipes.pool.lock();
            let others = pool.recallable.extract_if(.., |key, _| *key != own);
            others.collect()
        };
        for (_, stream) in others {
            stream.request_recall();
        }
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.reduce(0);
    }
}
