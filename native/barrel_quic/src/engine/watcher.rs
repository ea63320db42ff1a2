//! Decides who waits for a socket: its task, or the schedulers of the VM.
//!
//! A channel with frequent small messages gets the [`Watch`] of its link's socket, and no thread has
//! to wake another for a message. The task takes that socket back for bulk, after a silence, and when
//! the VM is stuck. The watches of other sockets are not affected.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout_at;

use super::Engine;
use super::reader::Reader;
use super::turn::Core;
use crate::util::panics::catch_panic;

/// The value of `holder` while the task reads the socket.
const TASK: u64 = 0;

/// How often the task checks that the VM reads. Below the 25 ms after which a peer repeats a packet.
const CHECK: Duration = Duration::from_millis(20);

/// A channel that receives nothing for this time loses its watch, and the checks end.
const SILENCE: Duration = Duration::from_secs(1);

/// Deliveries within [`SILENCE`] needed for a watch. A change of holder costs about ten system calls.
const DELIVERIES: u32 = 8;

/// How long the task keeps the socket after bulk.
const AFTER_BULK: Duration = Duration::from_millis(20);

type OnRevoke = Box<dyn FnOnce() + Send>;

/// What the watches of all sockets share.
pub(super) struct Watches {
    /// Watches that are not dropped yet. Each keeps a UDP port bound.
    open: AtomicUsize,
    closed: AtomicBool,
    /// The holders will not run again, so their watches stay open.
    abandoned: AtomicBool,
    started: Instant,
}

/// The watch of one socket.
pub(super) struct Watcher {
    /// The number of the valid watch, or [`TASK`].
    holder: AtomicU64,
    /// Reads by schedulers.
    reads: AtomicU64,
    /// Deliveries of the channel that holds the watch.
    deliveries: AtomicU64,
    /// Guards the granted watches, and the earliest time for the next grant.
    grants: Mutex<Grants>,
    /// `holder` has changed, or a scheduler has left datagrams to the task.
    changed: Notify,
}

struct Grants {
    not_before: Instant,
    /// The socket has no task any more.
    is_closed: bool,
    latest: u64,
    /// The link of the latest watch.
    link: Weak<Core>,
    /// The valid watch, and those whose holders the task has not notified yet.
    granted: Vec<(u64, OnRevoke)>,
}

/// How much a channel without the watch has delivered lately.
#[derive(Debug, Default)]
pub struct Demand {
    count: u32,
    /// The time of the first delivery, and the holder's delivery count at that time.
    start: Option<(Instant, u64)>,
}

/// Makes its holder the reader of a socket. Drop it after its descriptor is closed.
pub struct Watch {
    engine: Weak<Engine>,
    reader: Weak<Reader>,
    link: Weak<Core>,
    number: u64,
}

impl Watches {
    pub(super) fn new() -> Self {
        Self {
            open: AtomicUsize::new(0),
            closed: AtomicBool::new(false),
            abandoned: AtomicBool::new(false),
            started: Instant::now(),
        }
    }

    /// Grants no more watches.
    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
    }

    fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    pub(super) fn are_released(&self) -> bool {
        self.open.load(Ordering::SeqCst) == 0 || self.abandoned.load(Ordering::SeqCst)
    }

    /// All sockets are checked at the same times, so that their thread wakes once.
    fn next_check(&self) -> Instant {
        let earliest = Instant::now() + CHECK / 4;
        let into_period = (earliest - self.started).as_nanos() % CHECK.as_nanos();
        earliest + (CHECK - Duration::from_nanos(into_period as u64))
    }
}

impl Watcher {
    pub(super) fn new() -> Self {
        Self {
            holder: AtomicU64::new(TASK),
            reads: AtomicU64::new(0),
            deliveries: AtomicU64::new(0),
            grants: Mutex::new(Grants {
                not_before: Instant::now(),
                is_closed: false,
                latest: TASK,
                link: Weak::new(),
                granted: Vec::new(),
            }),
            changed: Notify::new(),
        }
    }

    fn holder(&self) -> u64 {
        self.holder.load(Ordering::SeqCst)
    }

    pub(super) fn is_granted(&self) -> bool {
        self.holder() != TASK
    }

    pub(super) fn wake_task(&self) {
        self.changed.notify_one();
    }

    /// # Cancel safety
    /// No notification is lost.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    pub(super) fn revoke(&self) {
        if self.holder.swap(TASK, Ordering::SeqCst) != TASK {
            self.wake_task();
        }
    }

    pub(super) fn note_bulk(&self) {
        if let Some(mut grants) = self.grants.try_lock() {
            grants.not_before = Instant::now() + AFTER_BULK;
        }
        self.revoke();
    }

    /// Ends the watch of a socket whose task has ended.
    pub(super) fn close(&self) {
        self.grants.lock().is_closed = true;
        self.revoke();
        self.notify_revoked();
    }

    pub(super) fn notify_revoked(&self) {
        let revoked: Vec<_> = {
            let mut grants = self.grants.lock();
            let is_revoked = |(number, _): &mut (u64, OnRevoke)| *number != self.holder();
            grants.granted.extract_if(.., is_revoked).collect()
        };
        for (_, on_revoke) in revoked {
            on_revoke();
        }
    }
}

impl Engine {
    /// The reader whose watch a link can get. Over TCP that is the main one, with which a port
    /// polls for an answer.
    fn reader_to_watch(&self, link: &Core) -> Arc<Reader> {
        match link.direct_path() {
            Some(path) => self.readers.of_path(path),
            None => Arc::clone(&self.readers.main),
        }
    }

    /// See [`Stream::request_watch`](crate::stream::Stream::request_watch).
    pub(crate) fn request_watch(
        self: &Arc<Self>,
        link: &Arc<Core>,
        demand: &mut Demand,
        on_revoke: impl FnOnce() + Send + 'static,
    ) -> Option<(Watch, OwnedFd)> {
        let reader = self.reader_to_watch(link);
        let watcher = &reader.watcher;
        let of_holder = watcher.deliveries.load(Ordering::Relaxed);
        let (start, before) = *demand
            .start
            .get_or_insert_with(|| (Instant::now(), of_holder));
        demand.count += 1;
        if demand.count < DELIVERIES {
            return None;
        }
        *demand = Demand::default();
        let now = Instant::now();
        let mut grants = watcher.grants.try_lock()?;
        let is_taken = of_holder != before || now < grants.not_before;
        let is_closed = grants.is_closed || self.watches.is_closed();
        if is_taken || is_closed || now > start + SILENCE {
            return None;
        }
        let descriptor = reader.udp.duplicate().ok()?;
        grants.latest += 1;
        let number = grants.latest;
        grants.link = Arc::downgrade(link);
        grants.granted.push((number, Box::new(on_revoke)));
        self.watches.open.fetch_add(1, Ordering::SeqCst);
        watcher.holder.store(number, Ordering::SeqCst);
        watcher.wake_task();
        let watch = Watch {
            engine: Arc::downgrade(self),
            reader: Arc::downgrade(&reader),
            link: Arc::downgrade(link),
            number,
        };
        Some((watch, descriptor))
    }

    /// Takes all sockets back permanently.
    pub(super) fn close_watches(&self) {
        self.watches.close();
        self.readers.revoke_watches();
    }

    /// Like [`close_watches`](Self::close_watches), and [`Engine::close`] then waits for no watch.
    pub(crate) fn abandon_watches(&self) {
        self.watches.abandoned.store(true, Ordering::SeqCst);
        self.close_watches();
    }
}

impl Reader {
    /// Returns when the holder has changed, or has left datagrams to the task.
    ///
    /// # Errors
    /// The socket has failed.
    pub(super) async fn supervise_holder(&self, engine: &Engine) -> io::Result<()> {
        let watcher = &self.watcher;
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let mut used_at = Instant::now();
        loop {
            let (reads, deliveries) = (load(&watcher.reads), load(&watcher.deliveries));
            let check = engine.watches.next_check();
            if timeout_at(check.into(), watcher.changed()).await.is_ok() {
                return Ok(());
            }
            if load(&watcher.deliveries) != deliveries {
                used_at = Instant::now();
            }
            let is_stuck = load(&watcher.reads) == reads && self.read(engine)?.cost > 0;
            let is_unused = used_at.elapsed() > SILENCE || !self.serves_holder(engine);
            if is_stuck || is_unused || engine.watches.is_closed() {
                watcher.revoke();
                return Ok(());
            }
        }
    }

    /// Whether the link of the holder still uses this socket.
    fn serves_holder(&self, engine: &Engine) -> bool {
        let link = self.watcher.grants.lock().link.upgrade();
        link.is_some_and(|link| std::ptr::eq(&*engine.reader_to_watch(&link), self))
    }
}

impl Watch {
    /// The reader, while the watch is valid.
    fn reader(&self) -> Option<Arc<Reader>> {
        let reader = self.reader.upgrade()?;
        (reader.watcher.holder() == self.number).then_some(reader)
    }

    /// Reads some of what the socket has, and serves its links on the calling thread. Waits for 50 us
    /// at most. The caller must call again while the socket is readable. `was_signalled`: a poll has
    /// reported the socket, as it also does for an entry in the error queue.
    ///
    /// Returns true if the holder's link has held an acknowledgement for an answer. The caller must then
    /// call [`Stream::send_now`](super::Stream::send_now) soon, with or without one.
    #[must_use]
    pub fn read(&self, was_signalled: bool) -> bool {
        let (Some(engine), Some(reader)) = (self.engine.upgrade(), self.reader()) else {
            return false;
        };
        reader.watcher.reads.fetch_add(1, Ordering::Relaxed);
        let has_report = || was_signalled && reader.udp.take_report().is_ok();
        match catch_panic("socket", || reader.try_read(&engine, &self.link)) {
            Ok(None) => {}
            Ok(Some(Ok(batch))) if batch.cost > 0 || !has_report() => return batch.is_held,
            // Errors and ICMP reports are work for the task: there may be a flood of them.
            Ok(Some(_)) => reader.watcher.note_bulk(),
            Err(_) => engine.fail(),
        }
        false
    }

    /// Returns whether the watch is still valid. It expires unless its channel has `delivered`.
    pub fn renew(&self, delivered: bool) -> bool {
        let Some(reader) = self.reader() else {
            return false;
        };
        let deliveries = &reader.watcher.deliveries;
        deliveries.fetch_add(delivered.into(), Ordering::Relaxed);
        true
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if let Some(reader) = self.reader() {
            reader.watcher.revoke();
        }
        if let Some(engine) = self.engine.upgrade() {
            engine.watches.open.fetch_sub(1, Ordering::SeqCst);
            engine.settled.notify_waiters();
        }
    }
}
