//! The task of a UDP socket. It reads whenever no channel has the [watch](super::watcher).
//!
//! The task of the main socket stays on the I/O thread. That of another socket follows its link to a
//! [worker](super::workers), so that one thread receives, decrypts and acknowledges.

use std::io;
use std::sync::Arc;

use tokio::io::Interest;

use super::Engine;
use super::reader::Reader;
use super::readers::SocketKey;
use super::turn::BULK;
use super::workers::{self, Assignment};
use crate::socket::own::OwnSocket;
use crate::util::panics::catch_panic_async;

/// Where a task runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// On the I/O thread, which it never leaves.
    Fixed,
    /// On the I/O thread, until it reads a datagram for a link that is on a worker.
    Following,
    Worker,
}

/// Starts the task of the main socket, and those of all later sockets, on the current runtime.
pub(super) fn start(engine: &Arc<Engine>) {
    let weak = Arc::downgrade(engine);
    engine.socket.paths().set_reader(move |number, udp| {
        let engine = weak.upgrade()?;
        let registered = engine.readers.register(SocketKey::Extra(number), udp);
        // If this socket fails, its links time out or migrate.
        let task = async move { serve_with_link(&engine, &registered.reader).await };
        Some(tokio::spawn(catch_panic_async("socket", task)).abort_handle())
    });
    // A panic is logged. Links then stay on the main socket.
    let opening = open_own_sockets(Arc::clone(engine));
    tokio::spawn(catch_panic_async("own sockets", opening));
    let engine = Arc::clone(engine);
    tokio::spawn(async move {
        let task = serve(&engine, &engine.readers.main, Place::Fixed);
        let _ = catch_panic_async("socket", task).await;
        engine.fail();
    });
}

/// Turns catch their own panics, so one in the task of a socket comes from the router.
async fn fail_on_panic(engine: &Engine, task: impl Future) {
    if catch_panic_async("socket", task).await.is_err() {
        engine.fail();
    }
}

async fn open_own_sockets(engine: Arc<Engine>) {
    let paths = engine.socket.paths();
    loop {
        let socket = paths.own().next(paths.main()).await;
        let engine = Arc::clone(&engine);
        tokio::spawn(async move {
            fail_on_panic(&engine, serve_own_socket(&engine, socket)).await;
        });
    }
}

async fn serve_own_socket(engine: &Arc<Engine>, mut socket: OwnSocket) {
    let drops = engine.socket.paths().drops();
    drops.add(&socket.udp);
    let main = &engine.readers.main;
    main.read_queued(engine);
    let key = SocketKey::Own(socket.path.remote);
    let registered = engine.readers.register(key, Arc::clone(&socket.udp));
    tokio::select! {
        () = socket.await_end(&main.udp) => {}
        () = serve_with_link(engine, &registered.reader) => {}
    }
    socket.disconnect();
    registered.reader.read_queued(engine);
    drops.remove(&socket.udp);
}

/// Serves a socket on the thread of its link. Ends when the socket fails.
async fn serve_with_link(engine: &Arc<Engine>, reader: &Arc<Reader>) {
    while let Ok(worker) = serve(engine, reader, Place::Following).await {
        let (engine, reader) = (Arc::clone(engine), Arc::clone(reader));
        let on_worker = async move {
            fail_on_panic(&engine, serve(&engine, &reader, Place::Worker)).await;
        };
        if worker.run(on_worker).await.is_some() {
            return;
        }
    }
}

/// Serves a socket on this thread. Returns the worker to which the task should move.
///
/// # Errors
/// The socket has failed.
///
/// # Cancel safety
/// No datagram is lost.
async fn serve(engine: &Engine, reader: &Reader, place: Place) -> io::Result<Assignment> {
    let watcher = &reader.watcher;
    loop {
        watcher.notify_revoked();
        if reader.has_unrouted() {
            reader.read(engine)?;
        }
        if watcher.is_granted() {
            reader.supervise_holder(engine).await?;
            continue;
        }
        tokio::select! {
            biased;
            () = watcher.changed() => {}
            result = read_when_ready(engine, reader, place) => return result,
        }
    }
}

/// # Cancel safety
/// No datagram is lost. The socket leaves the runtime's poll set with the future.
async fn read_when_ready(engine: &Engine, reader: &Reader, place: Place) -> io::Result<Assignment> {
    let registered = reader.udp.register()?;
    loop {
        let interest = Interest::READABLE | Interest::ERROR;
        let mut ready = registered.ready(interest).await?;
        if ready.ready().is_error() {
            reader.udp.take_reports();
        }
        let batch = reader.read(engine)?;
        if place == Place::Following
            && let Some(worker) = batch.cores.iter().find_map(|core| core.worker())
        {
            return Ok(worker);
        }
        if place == Place::Worker && batch.cost >= BULK && !engine.watches.are_released() {
            workers::yield_processor();
        }
        if batch.is_full {
            tokio::task::yield_now().await;
        } else {
            ready.clear_ready();
        }
    }
}
