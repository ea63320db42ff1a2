//! Reads one UDP socket, and gives each connection that has new datagrams a turn.

use std::cell::RefCell;
use std::io::{self, IoSliceMut};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use parking_lot::{Mutex, MutexGuard};
use quinn::udp::RecvMeta;

use super::Engine;
use super::router::{Batch, Datagram, MIN_COST};
use super::turn::{BULK, CALLS_BULK, Core, Purpose, Runner};
use super::watcher::Watcher;
use crate::socket::drops::Overflows;
use crate::socket::routes::{Path, canonical};
use crate::socket::tunnels;
use crate::socket::udp::UdpIo;

/// Buffers that one system call fills. Their datagrams are acknowledged together, so all of them
/// must be a small part of the peer's window.
const BUFFERS: usize = 4;

/// The kernel joins datagrams up to this size.
const BUFFER: usize = 64 << 10;

/// A task reads up to this many bytes before it decrypts any, because the socket may overflow
/// meanwhile. They are about an ordinary receive buffer full of single datagrams.
const TASK_BATCH: usize = BUFFERS * BUFFER - BULK;

/// Reads in a row that count as bulk, after which a scheduler returns to the VM.
const READS: usize = 4;

/// Bounds the batch of a task if its datagrams are discarded, and so have no cost.
const TASK_READS: usize = TASK_BATCH / BUFFERS / MIN_COST;

/// The most batches of [`Reader::read_queued`]. They hold the largest receive buffer full of bulk.
const QUEUED_BATCHES: usize = 128;

/// How long a scheduler waits for the router. Other readers hold it for a few microseconds, and the
/// start of a handshake for longer.
const ROUTER_WAIT: Duration = Duration::from_micros(50);

thread_local! {
    /// Datagrams are received here, so that a socket needs no buffer in this process.
    static RECEIVED: RefCell<[Vec<u8>; BUFFERS]> =
        RefCell::new(std::array::from_fn(|_| vec![0; BUFFER]));
}

pub(super) struct Reader {
    /// The number that the socket has in a [`Path`].
    socket_id: u32,
    pub(super) udp: Arc<UdpIo>,
    /// Guards the order of the socket's datagrams. It holds those for which a scheduler has not got
    /// the router, which are at most one read.
    unrouted: Mutex<Vec<Datagram>>,
    /// Guards the latest count of dropped datagrams.
    overflows: Mutex<Overflows>,
    pub(super) watcher: Watcher,
}

impl Reader {
    pub(super) fn new(socket_id: u32, udp: Arc<UdpIo>) -> Arc<Self> {
        Arc::new(Self {
            socket_id,
            udp,
            unrouted: Mutex::default(),
            overflows: Mutex::new(Overflows::new()),
            watcher: Watcher::new(),
        })
    }

    /// Whether datagrams wait although the socket may be empty.
    pub(super) fn has_unrouted(&self) -> bool {
        !self.unrouted.lock().is_empty()
    }

    /// Reads a batch on the I/O thread or on a worker.
    ///
    /// # Errors
    /// The socket has failed.
    pub(super) fn read(&self, engine: &Engine) -> io::Result<Batch> {
        self.read_batch(engine, self.unrouted.lock(), None)
    }

    /// Reads a batch on a scheduler, for the link of a [watch](super::Watch). `None` if another
    /// thread is reading.
    pub(super) fn try_read(&self, engine: &Engine, link: &Weak<Core>) -> Option<io::Result<Batch>> {
        let unrouted = self.unrouted.try_lock()?;
        Some(self.read_batch(engine, unrouted, Some(link)))
    }

    /// Reads what the socket has now, so that the datagrams of another socket do not overtake it.
    pub(super) fn read_queued(&self, engine: &Engine) {
        self.udp.take_reports();
        for _ in 0..QUEUED_BATCHES {
            if !self.read(engine).is_ok_and(|batch| batch.is_full) {
                return;
            }
        }
    }

    fn read_batch(
        &self,
        engine: &Engine,
        mut unrouted: MutexGuard<'_, Vec<Datagram>>,
        holder: Option<&Weak<Core>>,
    ) -> io::Result<Batch> {
        let runner = holder.map_or(Runner::Reader, |_| Runner::Scheduler);
        let is_holder =
            |core: &Arc<Core>| holder.is_some_and(|holder| holder.as_ptr() == Arc::as_ptr(core));
        let mut batch = Batch::default();
        let mut reads = 0;
        let (result, is_bulk) = loop {
            let result = self.read_once(engine, runner, &mut unrouted, &mut batch);
            reads += 1;
            let is_bulk = match batch.cores.as_slice() {
                [core] if is_holder(core) => batch.cost >= CALLS_BULK,
                _ if batch.is_full && reads >= READS => true,
                [core] if batch.cost >= BULK => batch.cost >= core.bulk(Instant::now()),
                _ => batch.cost >= BULK,
            };
            let has_enough = match runner {
                Runner::Scheduler => is_bulk,
                Runner::Reader | Runner::Task => batch.cost >= TASK_BATCH || reads >= TASK_READS,
            };
            if result.is_err() || !batch.is_full || has_enough || !unrouted.is_empty() {
                break (result, is_bulk);
            }
        };
        drop(unrouted);
        if is_bulk {
            self.watcher.note_bulk();
        }
        let has_overflowed =
            batch.cost >= BULK && self.overflows.lock().poll(Instant::now(), &self.udp);
        for core in &batch.cores {
            if has_overflowed {
                core.overflowed.notify_one();
            }
            if is_bulk && runner == Runner::Scheduler {
                core.wake_task();
            } else if is_holder(core) {
                batch.is_held = core.try_turn(engine, runner, Purpose::ReadAndHold) == Some(true);
            } else {
                core.try_turn(engine, runner, Purpose::Read);
            }
        }
        result.map(|()| batch)
    }

    /// Routes the datagrams of one system call, or those that a scheduler has left.
    fn read_once(
        &self,
        engine: &Engine,
        runner: Runner,
        unrouted: &mut Vec<Datagram>,
        batch: &mut Batch,
    ) -> io::Result<()> {
        if unrouted.is_empty() {
            self.receive(engine, runner, unrouted, batch)?;
        } else {
            batch.is_full = true;
        }
        if unrouted.is_empty() {
            return Ok(());
        }
        let router = match runner {
            Runner::Scheduler => engine.router.try_lock_for(ROUTER_WAIT),
            Runner::Reader | Runner::Task => Some(engine.router.lock()),
        };
        match router {
            Some(router) => engine.route_all(router, unrouted, batch),
            None => self.watcher.wake_task(),
        }
        Ok(())
    }

    fn receive(
        &self,
        engine: &Engine,
        runner: Runner,
        datagrams: &mut Vec<Datagram>,
        batch: &mut Batch,
    ) -> io::Result<()> {
        RECEIVED.with_borrow_mut(|buffers| {
            let mut metas = [RecvMeta::default(); BUFFERS];
            let mut slices = buffers.each_mut().map(|one| IoSliceMut::new(one));
            let takes_reports = runner != Runner::Scheduler;
            let count = self.udp.receive(&mut slices, &mut metas, takes_reports)?;
            batch.is_full = count == BUFFERS;
            let sources = metas.each_ref().map(|meta| meta.addr);
            let metas = &mut metas[..count];
            (engine.socket).handle_received(self.socket_id, &slices, metas);
            for (index, meta) in metas.iter().enumerate() {
                let path = Path {
                    socket_id: self.socket_id,
                    remote: canonical(sources[index]),
                };
                let joined = BytesMut::from(&slices[index][..meta.len]);
                batch.cost += split(engine, path, meta, joined, datagrams);
            }
            Ok(())
        })
    }
}

/// Adds the datagrams that the kernel has joined to `datagrams`. Returns the cost of those that were
/// forwarded or dropped instead.
fn split(
    engine: &Engine,
    path: Path,
    meta: &RecvMeta,
    mut joined: BytesMut,
    datagrams: &mut Vec<Datagram>,
) -> usize {
    let mut cost = 0;
    loop {
        let run = tunnels::leading_run(&joined, meta.stride);
        let length = run.map_or(meta.stride, |(_, length)| length);
        let contents = if (1..joined.len()).contains(&length) {
            joined.split_to(length)
        } else {
            std::mem::take(&mut joined)
        };
        match run {
            Some((ticket, _)) => {
                cost += engine.unwrap_circuit((path, ticket), contents, meta.stride, datagrams);
            }
            None => datagrams.push(Datagram {
                from: meta.addr,
                to: meta.dst_ip,
                contents,
            }),
        }
        if joined.is_empty() {
            return cost;
        }
    }
}
