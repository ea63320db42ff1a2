//! Decides which thread waits for the main socket: the I/O thread, or the schedulers of the VM.
//!
//! A channel with frequent small messages gets a [`Watch`], and no thread has to wake another for a
//! message. The I/O thread takes the socket back for bulk, after a silence, and when the VM is stuck.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::Engine;
use super::turn::Core;
use crate::socket::routes::MAIN;
use crate::util::panics::catch_panic;

/// The value of `holder` while the I/O thread reads the socket.
const IO_THREAD: u64 = 0;

/// How often the I/O thread checks that the VM reads. Below the 25 ms after which a peer repeats a
/// packet.
const CHECK: Duration = Duration::from_millis(20);

/// A channel that receives nothing for this time loses its watch, and the checks end.
const SILENCE: Duration = Duration::from_secs(1);

/// Deliveries within [`SILENCE`] needed for a watch. A change of holder costs about ten system calls.
const DELIVERIES: u32 = 8;

/// How long the I/O thread keeps the socket after bulk.
const AFTER_BULK: Duration = Duration::from_millis(20);

type OnRevoke = Box<dyn FnOnce() + Send>;

pub(super) struct Watcher {
    /// The number of the valid watch, or [`IO_THREAD`].
    holder: AtomicU64,
    /// Reads by schedulers.
    reads: AtomicU64,
    /// Deliveries of the channel that holds the watch.
    deliveries: AtomicU64,
    /// Watches that are not dropped yet. Each keeps the UDP port bound.
    open: AtomicUsize,
    closed: AtomicBool,
    /// The holders will not run again, so their watches stay open.
    abandoned: AtomicBool,
    /// Guards the granted watches, and the earliest time for the next grant.
    grants: Mutex<Grants>,
    /// `holder` has changed.
    changed: Notify,
}

struct Grants {
    not_before: Instant,
    latest: u64,
    /// The valid watch, and those that the I/O thread has not revoked yet.
    granted: Vec<(u64, OnRevoke)>,
}

/// How much a channel without the watch has delivered lately.
#[derive(Debug, Default)]
pub struct Demand {
    count: u32,
    /// The time of the first delivery, and the holder's delivery count at that time.
    start: Option<(Instant, u64)>,
}

/// Makes its holder the reader of an endpoint's main socket. Drop it after its descriptor is closed.
pub struct Watch {
    engine: Weak<Engine>,
    link: Weak<Core>,
    number: u64,
}

impl Watcher {
    pub(super) fn new() -> Self {
        Self {
            holder: AtomicU64::new(IO_THREAD),
            reads: AtomicU64::new(0),
            deliveries: AtomicU64::new(0),
            open: AtomicUsize::new(0),
            closed: AtomicBool::new(false),
            abandoned: AtomicBool::new(false),
            grants: Mutex::new(Grants {
                not_before: Instant::now(),
                latest: IO_THREAD,
                granted: Vec::new(),
            }),
            changed: Notify::new(),
        }
    }

    fn holder(&self) -> u64 {
        self.holder.load(Ordering::SeqCst)
    }

    fn revoke(&self) {
        if self.holder.swap(IO_THREAD, Ordering::SeqCst) != IO_THREAD {
            self.changed.notify_one();
        }
    }

    pub(super) fn note_bulk(&self) {
        if let Some(mut grants) = self.grants.try_lock() {
            grants.not_before = Instant::now() + AFTER_BULK;
        }
        self.revoke();
    }

    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        self.revoke();
    }

    pub(super) fn is_released(&self) -> bool {
        self.open.load(Ordering::SeqCst) == 0 || self.abandoned.load(Ordering::SeqCst)
    }

    fn notify_revoked(&self) {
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
    /// See [`Stream::request_watch`](crate::stream::Stream::request_watch).
    pub(crate) fn request_watch(
        self: &Arc<Self>,
        link: &Arc<Core>,
        demand: &mut Demand,
        on_revoke: impl FnOnce() + Send + 'static,
    ) -> Option<(Watch, OwnedFd)> {
        let watcher = &self.watcher;
        let of_holder = watcher.deliveries.load(Ordering::Relaxed);
        let (start, before) = *demand
            .start
            .get_or_insert_with(|| (Instant::now(), of_holder));
        demand.count += 1;
        if demand.count < DELIVERIES {
            return None;
        }
        *demand = Demand::default();
        let (now, mut grants) = (Instant::now(), watcher.grants.try_lock()?);
        let is_taken = of_holder != before || now < grants.not_before;
        if is_taken || now > start + SILENCE || watcher.closed.load(Ordering::SeqCst) {
            return None;
        }
        let descriptor = self.socket.paths().main().duplicate().ok()?;
        grants.latest += 1;
        let number = grants.latest;
        grants.granted.push((number, Box::new(on_revoke)));
        watcher.open.fetch_add(1, Ordering::SeqCst);
        watcher.holder.store(number, Ordering::SeqCst);
        watcher.changed.notify_one();
        let (engine, link) = (Arc::downgrade(self), Arc::downgrade(link));
        Some((
            Watch {
                engine,
                link,
                number,
            },
            descriptor,
        ))
    }

    /// Takes the socket back permanently. [`Engine::close`] then waits for no watch.
    pub(crate) fn abandon_watches(&self) {
        self.watcher.abandoned.store(true, Ordering::SeqCst);
        self.watcher.close();
    }

    /// Reads the main socket whenever no channel does. Ends when the socket fails.
    pub(super) async fn watch_main_socket(&self) -> io::Result<()> {
        loop {
            self.watcher.notify_revoked();
            if self.watcher.holder() != IO_THREAD {
                self.supervise_holder().await?;
                continue;
            }
            tokio::select! {
                biased;
                () = self.watcher.changed.notified() => {}
                failure = self.read_until_failure(MAIN, self.socket.paths().main()) => return failure,
            }
        }
    }

    /// Returns when the holder has changed.
    async fn supervise_holder(&self) -> io::Result<()> {
        let watcher = &self.watcher;
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let mut used_at = Instant::now();
        loop {
            let (reads, deliveries) = (load(&watcher.reads), load(&watcher.deliveries));
            if timeout(CHECK, watcher.changed.notified()).await.is_ok() {
                return Ok(());
            }
            if load(&watcher.deliveries) != deliveries {
                used_at = Instant::now();
            }
            let main = (MAIN, &**self.socket.paths().main());
            let is_stuck = load(&watcher.reads) == reads
                && self.read_batch(self.router.lock(), main, None)?.cost > 0;
            if is_stuck || used_at.elapsed() > SILENCE {
                watcher.revoke();
            }
        }
    }
}

impl Watch {
    fn engine(&self) -> Option<Arc<Engine>> {
        let engine = self.engine.upgrade()?;
        (engine.watcher.holder() == self.number).then_some(engine)
    }

    /// Reads some of what the socket has, and serves its links on the calling thread. Never waits.
    /// The caller must call again while the socket is readable. `was_signalled`: a poll has reported
    /// the socket, as it also does for an entry in the error queue.
    ///
    /// Returns true if the holder's link has held an acknowledgement for an answer. The caller must then
    /// call [`Stream::send_now`](super::Stream::send_now) soon, with or without one.
    #[must_use]
    pub fn read(&self, was_signalled: bool) -> bool {
        let Some(engine) = self.engine() else {
            return false;
        };
        let Some(router) = engine.router.try_lock() else {
            return false;
        };
        engine.watcher.reads.fetch_add(1, Ordering::Relaxed);
        let udp = engine.socket.paths().main();
        match catch_panic("socket", || {
            engine.read_batch(router, (MAIN, udp), Some(&self.link))
        }) {
            Ok(Ok(batch)) if batch.cost > 0 || !was_signalled || udp.take_report().is_err() => {
                return batch.is_held;
            }
            // Errors and ICMP reports are work for the I/O thread: there may be a flood of them.
            Ok(_) => engine.watcher.note_bulk(),
            Err(_) => engine.fail(),
        }
        false
    }

    /// Returns whether the watch is still valid. It expires unless its channel has `delivered`.
    pub fn renew(&self, delivered: bool) -> bool {
        let Some(engine) = self.engine() else {
            return false;
        };
        let deliveries = &engine.watcher.deliveries;
        deliveries.fetch_add(delivered.into(), Ordering::Relaxed);
        true
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        if let Some(engine) = self.engine() {
            engine.watcher.revoke();
        }
        if let Some(engine) = self.engine.upgrade() {
            engine.watcher.open.fetch_sub(1, Ordering::SeqCst);
            engine.settled.notify_waiters();
        }
    }
}
