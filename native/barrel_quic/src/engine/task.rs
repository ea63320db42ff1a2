//! The task of a connection: it owns the timer, talks to the router, and takes every turn that no
//! other thread has taken.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quinn_proto::{ConnectionHandle, EndpointEvent};
use tokio::time::{sleep, sleep_until};

use super::Engine;
use super::sender::Stop;
use super::silence::Action;
use super::small_probes::send_small_probes;
use super::state::State;
use super::turn::{Core, Runner};
use super::workers::Lease;
use crate::seam::{Code, LinkEnd};
use crate::socket::room::Permit;
use crate::socket::udp::UdpIo;
use crate::util::panics::catch_panic_async;

/// What a turn leaves for the task to do outside the lock.
struct Outcome {
    stop: Stop,
    timer: Option<Instant>,
    for_router: Vec<EndpointEvent>,
    is_settled: bool,
    /// The last handle was dropped before the turn.
    is_dropped: bool,
    wants_worker: bool,
    /// The socket in which the connection waits for room.
    full_socket: Option<Arc<UdpIo>>,
}

/// The place of a connection among those that wait for room in a socket. It outlasts the turns in
/// between.
#[derive(Default)]
struct RoomWait(Option<(Arc<UdpIo>, PermitFuture)>);

type PermitFuture = Pin<Box<dyn Future<Output = Permit> + Send>>;

impl RoomWait {
    fn set_socket(&mut self, socket: Option<Arc<UdpIo>>) {
        match (socket, &self.0) {
            (Some(socket), Some((current, _))) if Arc::ptr_eq(&socket, current) => {}
            (Some(socket), _) => {
                let wait = Box::pin(Arc::clone(&socket).await_permit());
                self.0 = Some((socket, wait));
            }
            (None, _) => self.0 = None,
        }
    }

    /// Never returns without a socket.
    ///
    /// # Cancel safety
    /// The connection keeps its place.
    async fn permit(&mut self) -> Permit {
        let Some((_, wait)) = &mut self.0 else {
            return std::future::pending().await;
        };
        let permit = wait.await;
        self.0 = None;
        permit
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Thread {
    Io,
    Worker,
}

/// Why a task stops on its thread.
enum Exit {
    /// The connection is drained and unused.
    Finished,
    ToWorker(Lease),
    ToIoThread,
}

struct Task {
    engine: Arc<Engine>,
    handle: ConnectionHandle,
    core: Arc<Core>,
    /// The router knows the connection.
    is_routed: bool,
}

/// Serves a connection until it is drained and unused. Streams may still be read after its end.
pub(super) async fn run(engine: Arc<Engine>, handle: ConnectionHandle, core: Arc<Core>) {
    let mut task = Task {
        engine: Arc::clone(&engine),
        handle,
        core: Arc::clone(&core),
        is_routed: true,
    };
    while let Exit::ToWorker(lease) = task.serve(Thread::Io).await {
        core.set_worker(Some(lease.assignment.clone()));
        // Boxed, so that a link without bulk does not pay for the size of this future.
        let on_worker = Box::pin(catch_panic_async("connection", async move {
            let exit = task.serve(Thread::Worker).await;
            (task, exit)
        }));
        let result = lease.assignment.run(on_worker).await;
        core.set_worker(None);
        match result {
            Some(Ok((_, Exit::Finished))) => return,
            Some(Ok((returned, _))) => task = returned,
            // Turns catch their own panics, so this one comes from the router.
            Some(Err(_)) | None => return engine.fail(),
        }
    }
}

impl Task {
    async fn serve(&mut self, thread: Thread) -> Exit {
        let mut timer = pin!(sleep(Duration::ZERO));
        let mut room = RoomWait::default();
        let mut permit = None;
        loop {
            let mut outcome = lock_and_turn(&self.engine, &self.core, permit.take());
            if let Some(exit) = self.handle_outcome(&mut outcome, thread) {
                return exit;
            }
            room.set_socket(outcome.full_socket);
            if outcome.stop == Stop::Budget {
                tokio::task::yield_now().await;
                continue;
            }
            if let Some(at) = outcome.timer.filter(|at| timer.deadline() != (*at).into()) {
                // After `reset` to a later time, tokio would still wake the thread at the earlier one.
                timer.set(sleep_until(at.into()));
            }
            tokio::select! {
                biased;
                granted = room.permit() => permit = Some(granted),
                () = self.core.work.notified() => tokio::task::coop::consume_budget().await,
                () = &mut timer, if outcome.timer.is_some() => {}
            }
        }
    }

    fn handle_outcome(&mut self, outcome: &mut Outcome, thread: Thread) -> Option<Exit> {
        for event in outcome.for_router.drain(..) {
            // After the last event the handle may belong to another connection.
            if self.is_routed {
                self.is_routed = notify_router(&self.engine, self.handle, &self.core, event);
            }
        }
        if outcome.is_settled && !self.core.settled.swap(true, Ordering::SeqCst) {
            self.engine.settled.notify_waiters();
        }
        if outcome.is_dropped && !self.is_routed {
            return Some(Exit::Finished);
        }
        match thread {
            Thread::Io if outcome.wants_worker => self.engine.workers.lease().map(Exit::ToWorker),
            Thread::Worker if !outcome.wants_worker => Some(Exit::ToIoThread),
            Thread::Io | Thread::Worker => None,
        }
    }
}

fn lock_and_turn(engine: &Engine, core: &Core, permit: Option<Permit>) -> Outcome {
    let outcome = core.with_state(|state| {
        state.sender.permit = permit;
        let outcome = take_turn(engine, core, state);
        state.sender.permit = None;
        outcome
    });
    outcome.unwrap_or_else(|_| Outcome {
        stop: Stop::Done,
        timer: None,
        for_router: vec![EndpointEvent::drained()],
        is_settled: true,
        is_dropped: true,
        wants_worker: false,
        full_socket: None,
    })
}

fn take_turn(engine: &Engine, core: &Core, state: &mut State) -> Outcome {
    let is_dropped = core.is_dropped.load(Ordering::SeqCst);
    if is_dropped {
        state.close(Code::Shutdown);
    }
    let now = Instant::now();
    let has_expired = state.timer.has_expired(now);
    core.mark_postponed(state);
    let mut stop = core.turn(state, engine, now, Runner::Task);
    if state.end.is_none() && state.silence.deadline() <= now {
        stop = handle_silence(engine, core, state, now).unwrap_or(stop);
    }
    if state.pump.has_reads() {
        core.wake_task();
    }
    let deadline = state.deadline(now);
    state.timer.update(now, deadline);
    core.set_idle(state.timer.is_idle());
    let search = &mut state.search;
    if !state.quic.may_search() {
        search.note_pause(now);
    }
    let is_observed = has_expired || search.known().is_none() || state.end.is_some();
    if is_observed && state.window.is_some() && search.is_for(state.quic.remote_address()) {
        let stats = state.quic.stats();
        (engine.sizes.lock()).observe(now, search, &stats.path, stats.frame_rx.acks);
    }
    if has_expired && state.timer.is_idle() {
        core.shrink_mail(state);
    }
    let full_socket = match stop {
        Stop::SocketFull => state.sender.outlet.socket(engine.socket.paths()),
        _ => None,
    };
    Outcome {
        stop,
        full_socket,
        is_dropped,
        wants_worker: state.on_worker_until.is_some(),
        timer: state.timer.at(),
        for_router: std::mem::take(&mut state.for_router),
        is_settled: state.end.is_some()
            && state.sender.close_repeat.is_none()
            && stop == Stop::Done,
    }
}

/// Sends a keep-alive or a probe, or closes the connection, if that is due. Returns why its
/// turn stopped, if it took one.
fn handle_silence(engine: &Engine, core: &Core, state: &mut State, now: Instant) -> Option<Stop> {
    state.silence.timeouts = *engine.settings.timeouts.lock();
    let is_admitted = state.window.is_some();
    if !is_admitted {
        state.silence.timeouts.idle = engine.settings.handshake_timeout;
    }
    if is_admitted && let Some(at) = engine.tunnel_progress(state) {
        state.silence.note_progress(at);
    }
    let action = state.silence.handle_timeout(now, state.quic.rtt())?;
    if action == Action::Probe {
        send_small_probes(state, now);
    }
    match action {
        Action::Close => {
            state.close(if is_admitted {
                Code::IdleTimeout
            } else {
                Code::Shutdown
            });
            // One close is enough for a peer that has not answered any probe.
            (state.end, state.sender.close_repeat) = (Some(LinkEnd::Timeout), None);
        }
        // quinn repeats the packets of a handshake.
        _ if !state.is_connected => return None,
        Action::KeepAlive | Action::Probe => {
            state.quic.ping();
            // Unacknowledged data may fill the window.
            state.sender.meter.allow_one_transmit();
        }
    }
    Some(core.turn(state, engine, now, Runner::Task))
}

/// Returns whether the router still knows the connection.
fn notify_router(
    engine: &Engine,
    handle: ConnectionHandle,
    core: &Core,
    event: EndpointEvent,
) -> bool {
    let (mut router, is_last) = (engine.router.lock(), event.is_drained());
    if is_last {
        router.connections.remove(&handle);
    }
    if let Some(answer) = router.endpoint.handle_event(handle, event) {
        core.post(answer, 0);
        core.wake_task();
    }
    !is_last
}
