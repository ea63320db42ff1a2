//! The task of a connection: it owns the timer, talks to the router, and takes every turn that no
//! other thread has taken.

use std::pin::pin;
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
use crate::seam::{Code, LinkEnd};

/// What a turn leaves for the task to do outside the lock.
struct Outcome {
    stop: Stop,
    timer: Option<Instant>,
    for_router: Vec<EndpointEvent>,
    is_settled: bool,
    /// The last handle was dropped before the turn.
    is_dropped: bool,
    wants_worker: bool,
}

/// Serves a connection until it is drained and unused. Streams may still be read after its end.
pub(super) async fn run(engine: Arc<Engine>, handle: ConnectionHandle, core: Arc<Core>) {
    let mut timer = pin!(sleep(Duration::ZERO));
    let (mut is_routed, mut wants_worker) = (true, false);
    loop {
        let mut outcome = None;
        if wants_worker {
            let shared = (Arc::clone(&engine), Arc::clone(&core));
            outcome = engine
                .workers
                .run(move || lock_and_turn(&shared.0, &shared.1))
                .await;
        }
        let outcome = outcome.unwrap_or_else(|| lock_and_turn(&engine, &core));
        wants_worker = outcome.wants_worker;
        for event in outcome.for_router {
            // After the last event the handle may belong to another connection.
            is_routed = is_routed && notify_router(&engine, handle, &core, event);
        }
        if outcome.is_settled && !core.settled.swap(true, Ordering::SeqCst) {
            engine.settled.notify_waiters();
        }
        if outcome.is_dropped && !is_routed {
            return;
        }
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
            () = core.work.notified() => tokio::task::coop::consume_budget().await,
            () = &mut timer, if outcome.timer.is_some() => {}
            () = async { Box::pin(engine.socket.paths().writable()).await }, if outcome.stop == Stop::SocketFull => {}
        }
    }
}

fn lock_and_turn(engine: &Engine, core: &Core) -> Outcome {
    let outcome = core.with_state(|state| take_turn(engine, core, state));
    outcome.unwrap_or_else(|_| Outcome {
        stop: Stop::Done,
        timer: None,
        for_router: vec![EndpointEvent::drained()],
        is_settled: true,
        is_dropped: true,
        wants_worker: false,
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
    Outcome {
        stop,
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
        let timeouts = &mut state.silence.timeouts;
        timeouts.idle = timeouts.idle.max(engine.settings.attempt_time);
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
