//! The handle of an application stream, and the delivery of its events to the owner.
//!
//! Events are sent with the stream's state locked, and only from native threads. ERTS keeps the
//! order of messages per sender, and native threads all count as one sender. A message sent from
//! within a NIF would have the calling process as its sender and could overtake them.

use std::sync::{Arc, Weak};

use barrel_quic::seam::{APPLICATION_CODE_BASE, Peer, StreamEnd};
use barrel_quic::stream::channel::StreamNotifier;
use barrel_quic::stream::frame::Chunks;
use barrel_quic::stream::pipe::{Pipe, TakeResult};
use barrel_quic::util::pool::BACKGROUND;
use parking_lot::Mutex;
use rustler::env::SavedTerm;
use rustler::{
    Atom, Encoder, Env, LocalPid, Monitor, NewBinary, OwnedEnv, Resource, ResourceArc, Term,
};

use super::active::Active;
use super::table::StreamTable;
use crate::signal::{self, atoms, build};

/// Maximum size of one data message to the owner. Copying it takes a few microseconds.
pub(super) const MAX_MESSAGE_BYTES: usize = 64 << 10;

/// Handle of an application stream.
pub(crate) struct StreamHandle {
    pub(super) app_stream: Arc<Pipe<StreamContext>>,
}

/// The Erlang side of one stream. Receives the notifications of the transport.
pub(crate) struct StreamContext {
    pub(super) tag: Vec<u8>,
    pub(super) opened_here: bool,
    /// The table that lists the stream, and the stream's key in it.
    pub(super) table_entry: (Weak<StreamTable>, u64),
    /// Guards the mutable state. Held while events are sent, which keeps them in order.
    pub(super) state: Mutex<OwnerState>,
}

pub(super) struct OwnerState {
    pub(super) owner: LocalPid,
    /// The process that learns the owner's exit reason, which a native monitor does not give. It closes
    /// the stream after a normal exit, and exits after any. It is monitored in place of the owner.
    pub(super) watcher: Option<LocalPid>,
    pub(super) monitor: Option<Monitor>,
    pub(super) active: Active,
    /// Events to deliver to a new owner before anything else.
    pub(super) initial_events: Vec<(OwnedEnv, SavedTerm)>,
    pub(super) fin_delivered: bool,
    pub(super) end_delivered: bool,
    /// Processes that wait for data (`readers`) and for queue space (`writers`).
    pub(super) readers: Vec<LocalPid>,
    pub(super) writers: Vec<LocalPid>,
    /// The application has opened, read, written or passed on the stream, or has set its mode. Until
    /// then `opened` may still wait in the mailbox of the acceptor.
    pub(super) is_used: bool,
    /// Keeps the handle alive while the stream is open. The exit of the owner closes the stream and
    /// breaks this reference cycle.
    pub(super) handle: Option<ResourceArc<StreamHandle>>,
    pub(super) peer: Option<Peer>,
    pub(super) priority: u8,
}

impl OwnerState {
    /// Sends an event to the owner.
    fn send_event(&self, handle: &ResourceArc<StreamHandle>, event: impl Encoder) {
        let name = atoms::barrel_p2p_stream();
        signal::send_as(name, &self.owner, handle.clone(), event);
    }

    /// Wakes all waiting readers and writers, so that they see that the stream is closed.
    fn wake_all(&mut self, handle: &ResourceArc<StreamHandle>) {
        wake(&mut self.readers, handle, atoms::readable());
        wake(&mut self.writers, handle, atoms::writable());
    }

    /// Sends the owner all events that the active mode allows.
    fn deliver(&mut self, handle: &ResourceArc<StreamHandle>) {
        if self.active == Active::Held {
            return;
        }
        for (saved_env, event) in std::mem::take(&mut self.initial_events) {
            let event = build(|env| saved_env.run(|from| event.load(from).in_env(env)));
            self.send_event(handle, event);
        }
        while !self.active.is_passive() {
            match handle.app_stream.take(1, MAX_MESSAGE_BYTES) {
                TakeResult::Bytes(bytes) => {
                    let data = build(|env| (atoms::data(), binary(env, &bytes)).encode(env));
                    self.is_used = true;
                    self.send_event(handle, data);
                    if self.active.count_message() {
                        self.send_event(handle, atoms::passive());
                    }
                }
                TakeResult::Nothing => break,
                TakeResult::Ended { fin, end } => {
                    if fin && !std::mem::replace(&mut self.fin_delivered, true) {
                        self.is_used = true;
                        self.send_event(handle, atoms::fin());
                    }
                    if let Some(end) = end
                        && !std::mem::replace(&mut self.end_delivered, true)
                    {
                        self.send_event(handle, build(|env| final_event(env, fin, &end)));
                    }
                    break;
                }
            }
        }
    }

    /// Stops further events, because the owner has closed or reset the stream.
    pub(super) fn suppress_events(&mut self) {
        self.active = Active::Off;
        self.end_delivered = true;
    }
}

/// Wakes each waiting process once. It then repeats its call.
fn wake(waiting: &mut Vec<LocalPid>, handle: &ResourceArc<StreamHandle>, signal: Atom) {
    for pid in waiting.drain(..) {
        signal::send(&pid, handle.clone(), signal);
    }
}

pub(super) fn binary<'a>(env: Env<'a>, bytes: &Chunks) -> Term<'a> {
    let mut binary = NewBinary::new(env, bytes.len());
    let mut rest = binary.as_mut_slice();
    for chunk in bytes.iter() {
        let (target, after) = rest.split_at_mut(chunk.len());
        target.copy_from_slice(chunk);
        rest = after;
    }
    binary.into()
}

/// Encodes the final event for the owner.
fn final_event<'a>(env: Env<'a>, fin: bool, end: &StreamEnd) -> Term<'a> {
    if let Some(code) = reset_by_peer(end) {
        return (atoms::reset(), code).encode(env);
    }
    match end {
        StreamEnd::Finished | StreamEnd::Local if fin => {
            (atoms::closed(), atoms::normal()).encode(env)
        }
        end => (atoms::closed(), signal::stream_end(env, end)).encode(env),
    }
}

/// Encodes the error of a send or receive on a closed stream.
pub(super) fn closed_error<'a>(env: Env<'a>, end: Option<&StreamEnd>) -> Term<'a> {
    let reason = match end.and_then(reset_by_peer) {
        Some(code) => (atoms::reset(), code).encode(env),
        None => atoms::closed().encode(env),
    };
    (atoms::error(), reason).encode(env)
}

/// Returns the code with which the peer's application reset the stream, if it did.
fn reset_by_peer(end: &StreamEnd) -> Option<u64> {
    match end {
        StreamEnd::Reset(code) => code.checked_sub(APPLICATION_CODE_BASE),
        _ => None,
    }
}

impl StreamContext {
    /// The peer and the tag, as the fields of a log line.
    pub(crate) fn describe(&self) -> String {
        let state = self.state.lock();
        let peer = state.peer.as_ref().map(|peer| peer.name.to_string());
        let tag = self.tag.escape_ascii();
        format!("peer: {}, tag: {tag}", peer.unwrap_or_default())
    }
}

impl StreamNotifier for StreamContext {
    fn readable(&self) {
        let mut state = self.state.lock();
        if let Some(handle) = state.handle.clone() {
            state.deliver(&handle);
            wake(&mut state.readers, &handle, atoms::readable());
        }
    }

    fn writable(&self) {
        let mut state = self.state.lock();
        if let Some(handle) = state.handle.clone() {
            wake(&mut state.writers, &handle, atoms::writable());
        }
    }

    fn closed(&self, _end: &StreamEnd) {
        if let (Some(streams), number) = (self.table_entry.0.upgrade(), self.table_entry.1) {
            streams.open.lock().remove(&number);
        }
        // Drop the handle after unlocking: it may be the last reference.
        let handle = self.state.lock().handle.take();
        if let Some(handle) = &handle {
            let mut state = self.state.lock();
            state.deliver(handle);
            state.wake_all(handle);
            if let Some(watcher) = state.watcher.take() {
                signal::send(&watcher, handle.clone(), atoms::released());
            }
        }
    }
}

#[rustler::resource_impl]
impl Resource for StreamHandle {
    fn down<'a>(&'a self, _env: Env<'a>, pid: LocalPid, _monitor: Monitor) {
        self.handle_exit(pid);
    }
}

impl StreamHandle {
    /// Aborts the stream if it still depends on this process.
    fn handle_exit(&self, pid: LocalPid) {
        let handle = {
            let state = self.context().state.lock();
            (state.watcher.unwrap_or(state.owner) == pid).then(|| state.handle.clone())
        };
        if let Some(handle) = handle {
            self.app_stream.abort();
            handle.iter().for_each(Self::schedule_delivery);
        }
    }

    pub(super) fn context(&self) -> &StreamContext {
        self.app_stream.notifier()
    }

    /// Schedules the delivery of pending events on a native thread.
    pub(super) fn schedule_delivery(handle: &ResourceArc<Self>) {
        let streams = handle.context().table_entry.0.upgrade();
        let endpoint = streams.and_then(|streams| streams.endpoint.get()?.upgrade());
        let handle = handle.clone();
        let deliver = move || {
            let mut state = handle.context().state.lock();
            state.deliver(&handle);
            if handle.app_stream.is_closed() {
                state.wake_all(&handle);
            }
        };
        match endpoint {
            Some(endpoint) => endpoint.run(deliver),
            // The endpoint has closed, so its I/O thread is gone.
            None => BACKGROUND.submit(deliver),
        }
    }

    /// Makes a process the owner, and releases the watcher that is no longer needed.
    pub(super) fn set_owner(
        handle: &ResourceArc<Self>,
        env: Env<'_>,
        owner: LocalPid,
        watcher: LocalPid,
    ) {
        let (unneeded, monitored) = {
            let mut state = handle.context().state.lock();
            state.owner = owner;
            match state.handle {
                Some(_) => (state.watcher.replace(watcher), watcher),
                // The stream has ended, so the exit reason does not matter.
                None => (Some(watcher), owner),
            }
        };
        // Monitor after the change, so that `down` knows the process.
        Self::replace_monitor(handle, Some(env), monitored);
        if let Some(unneeded) = unneeded {
            // Fails if the watcher has exited.
            let _ = env.send(
                &unneeded,
                (atoms::barrel_p2p(), handle.clone(), atoms::released()),
            );
        }
    }

    /// Monitors the owner or its watcher. If it is dead, aborts the stream and returns false.
    pub(super) fn replace_monitor(
        handle: &ResourceArc<Self>,
        env: Option<Env<'_>>,
        pid: LocalPid,
    ) -> bool {
        let monitor = handle.monitor(env, &pid);
        let alive = monitor.is_some();
        let former = std::mem::replace(&mut handle.context().state.lock().monitor, monitor);
        if let Some(former) = former {
            handle.demonitor(env, &former);
        }
        if !alive {
            handle.handle_exit(pid);
        }
        alive
    }
}
