//! Application streams: the functions `stream_*`.
//!
//! Received data is sent to the stream's owner if the active mode allows it. Otherwise it waits
//! for `stream_recv`.

mod active;
mod handle;
mod table;

use std::sync::Arc;

use barrel_quic::seam::{APPLICATION_CODE_BASE, StreamEnd, StreamEvents};
use barrel_quic::stream::OWN_TAGS;
use barrel_quic::stream::pipe::{Delivery, Pipe, SendResult, TakeResult};
use rustler::{
    Atom, Binary, Encoder, Env, Error, LocalPid, NifResult, OwnedEnv, ResourceArc, Term,
};

use crate::dist::{OpenTarget, queue_binary};
use crate::node_handle::NodeHandle;
use crate::signal::{self, atoms, build};
use active::Active;
pub(crate) use handle::StreamContext;
use handle::{MAX_MESSAGE_BYTES, StreamHandle, binary, closed_error};
pub(crate) use table::StreamTable;

/// Checks that an application may use this tag.
fn application_tag<'a>(tag: &'a Binary<'_>) -> NifResult<&'a [u8]> {
    let tag = tag.as_slice();
    if (1..=255).contains(&tag.len()) && !tag.starts_with(OWN_TAGS) {
        Ok(tag)
    } else {
        Err(Error::BadArg)
    }
}

#[rustler::nif]
fn stream_tag(node: ResourceArc<NodeHandle>, tag: Binary<'_>, pid: Term<'_>) -> NifResult<Atom> {
    let tag = application_tag(&tag)?;
    let mut tags = node.shared().streams.tags.lock();
    if pid.is_atom() {
        tags.remove(tag);
    } else {
        tags.insert(tag.to_vec(), pid.decode()?);
    }
    Ok(atoms::ok())
}

#[rustler::nif]
fn stream_open<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    name: Binary<'a>,
    tag: Binary<'a>,
    opts: Term<'a>,
) -> NifResult<Term<'a>> {
    let target = OpenTarget::decode(&name, opts)?;
    let tag = application_tag(&tag)?;
    let shared = node.shared();
    let created = node.endpoint().and_then(|endpoint| {
        let handle = shared
            .streams
            .create(Some(env), shared, (tag, env.pid(), true))?;
        Some((endpoint, handle))
    });
    let Some((endpoint, handle)) = created else {
        return Ok((atoms::error(), atoms::closed()).encode(env));
    };
    let app_stream = Arc::clone(&handle.app_stream);
    let failing = Arc::clone(&app_stream);
    endpoint.open(
        target.into_request(tag, Arc::clone(&app_stream) as _),
        move |stream, peer| {
            app_stream.attach(stream.clone());
            let (owner, handle) = {
                let mut state = app_stream.notifier().state.lock();
                state.peer = Some(peer.clone());
                stream.set_priority(state.priority);
                (state.owner, state.handle.clone())
            };
            if let Some(handle) = handle {
                let up = build(|env| (atoms::up(), signal::peer(env, peer)).encode(env));
                signal::send(&owner, handle, up);
            }
        },
        move |error| {
            let (owner, handle) = {
                let mut state = failing.notifier().state.lock();
                (state.owner, state.handle.take())
            };
            let failed =
                build(|env| (atoms::failed(), signal::open_error(env, &error)).encode(env));
            if let Some(handle) = handle {
                signal::send(&owner, handle, failed);
            }
            failing.closed(StreamEnd::Local);
        },
    );
    Ok(handle.encode(env))
}

/// Hands a stream over to an owner and its watcher. The owner receives the events in `first` before
/// any others.
#[rustler::nif]
fn stream_owner<'a>(
    env: Env<'a>,
    stream: ResourceArc<StreamHandle>,
    pids: (LocalPid, LocalPid),
    first: Vec<Term<'a>>,
    active: Active,
) -> Term<'a> {
    if stream.context().state.lock().owner != env.pid() {
        return (atoms::error(), atoms::not_owner()).encode(env);
    }
    let (owner, watcher) = pids;
    StreamHandle::set_owner(&stream, env, owner, watcher);
    {
        let mut state = stream.context().state.lock();
        state.initial_events.extend(first.into_iter().map(|event| {
            let saved_env = OwnedEnv::new();
            let event = saved_env.save(event);
            (saved_env, event)
        }));
        state.active = active;
    }
    StreamHandle::schedule_delivery(&stream);
    atoms::ok().encode(env)
}

/// Sets the active mode and returns the previous one.
#[rustler::nif]
fn stream_active<'a>(
    env: Env<'a>,
    stream: ResourceArc<StreamHandle>,
    active: Active,
) -> NifResult<Term<'a>> {
    let before = {
        let mut state = stream.context().state.lock();
        let next = state.active.combine(active).ok_or(Error::BadArg)?;
        state.is_used = true;
        std::mem::replace(&mut state.active, next)
    };
    if !active.is_passive() {
        StreamHandle::schedule_delivery(&stream);
    }
    Ok((atoms::ok(), before).encode(env))
}

#[rustler::nif]
fn stream_priority(stream: ResourceArc<StreamHandle>, priority: u8) -> Atom {
    stream.context().state.lock().priority = priority;
    if let Some(stream) = stream.app_stream.stream() {
        stream.set_priority(priority);
    }
    atoms::ok()
}

#[rustler::nif]
fn stream_send<'a>(
    env: Env<'a>,
    stream: ResourceArc<StreamHandle>,
    parts: Vec<Binary<'a>>,
    fin: bool,
) -> Term<'a> {
    // Hold the lock while queueing, so that `writable` cannot fire before the caller is in
    // `writers`.
    let mut state = stream.context().state.lock();
    let sent = stream.app_stream.send(fin, |out| {
        for part in &parts {
            queue_binary(out, part.to_term(env));
        }
    });
    state.is_used = true;
    match sent {
        SendResult::Queued => atoms::ok().encode(env),
        SendResult::Full => {
            state.writers.push(env.pid());
            atoms::full().encode(env)
        }
        SendResult::Closed => closed_error(env, stream.app_stream.end().as_ref()),
    }
}

/// Reads `length` bytes, or the available bytes if `length` is 0.
fn recv<'a>(env: Env<'a>, stream: &StreamHandle, length: usize) -> Term<'a> {
    let found = {
        let mut state = stream.context().state.lock();
        state.is_used = true;
        if !state.active.is_passive() {
            return (atoms::error(), atoms::einval()).encode(env);
        }
        let max_len = if length == 0 {
            MAX_MESSAGE_BYTES
        } else {
            length
        };
        let found = stream.app_stream.take(length, max_len);
        if matches!(found, TakeResult::Nothing) {
            state.readers.push(env.pid());
        }
        found
    };
    match found {
        TakeResult::Bytes(bytes) => (atoms::ok(), binary(env, &bytes)).encode(env),
        TakeResult::Nothing => atoms::wait().encode(env),
        TakeResult::Ended { fin: true, .. } => (atoms::error(), atoms::fin()).encode(env),
        TakeResult::Ended { end, .. } => closed_error(env, end.as_ref()),
    }
}

#[rustler::nif]
fn stream_recv<'a>(env: Env<'a>, stream: ResourceArc<StreamHandle>, length: usize) -> Term<'a> {
    recv(env, &stream, length)
}

/// Like `stream_recv`, for lengths that take too long to copy on a normal scheduler.
#[rustler::nif(schedule = "DirtyCpu")]
fn stream_recv_large<'a>(
    env: Env<'a>,
    stream: ResourceArc<StreamHandle>,
    length: usize,
) -> Term<'a> {
    recv(env, &stream, length)
}

#[rustler::nif]
fn stream_give_up(env: Env<'_>, stream: ResourceArc<StreamHandle>) -> Atom {
    let pid = env.pid();
    let mut state = stream.context().state.lock();
    state.readers.retain(|waiting| *waiting != pid);
    state.writers.retain(|waiting| *waiting != pid);
    atoms::ok()
}

#[rustler::nif]
fn stream_close(stream: ResourceArc<StreamHandle>) -> Atom {
    stream.context().state.lock().suppress_events();
    stream.app_stream.close();
    StreamHandle::schedule_delivery(&stream);
    atoms::ok()
}

#[rustler::nif]
fn stream_reset(stream: ResourceArc<StreamHandle>, code: u32) -> Atom {
    stream.context().state.lock().suppress_events();
    stream
        .app_stream
        .reset(APPLICATION_CODE_BASE + u64::from(code));
    StreamHandle::schedule_delivery(&stream);
    atoms::ok()
}

#[rustler::nif]
fn stream_info<'a>(env: Env<'a>, stream: ResourceArc<StreamHandle>) -> Term<'a> {
    info(env, &stream.app_stream)
}

/// Dirty, because thousands of streams may be open.
#[rustler::nif(schedule = "DirtyCpu")]
fn stream_list<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>) -> Vec<Term<'a>> {
    let open = node.shared().streams.list();
    open.iter()
        .map(|app_stream| info(env, app_stream))
        .collect()
}

#[derive(rustler::NifMap)]
#[rustler(encode)]
struct StreamMap<'a> {
    stream: Term<'a>,
    tag: Term<'a>,
    name: Term<'a>,
    opened_here: bool,
    owner: Term<'a>,
    active: Term<'a>,
    priority: u8,
    sent_bytes: u64,
    received_bytes: u64,
    queued: usize,
    waiting: usize,
    delivery: Term<'a>,
}

fn info<'a>(env: Env<'a>, app_stream: &Pipe<StreamContext>) -> Term<'a> {
    let context = app_stream.notifier();
    let stats = app_stream.stats();
    let delivery = app_stream.delivery();
    let state = context.state.lock();
    let delivery = match delivery {
        Delivery::Open if !state.is_used => atoms::unused().encode(env),
        Delivery::Open => atoms::open().encode(env),
        Delivery::Pending(bytes) => (atoms::pending(), bytes).encode(env),
        Delivery::Lost(bytes) => (atoms::lost(), bytes).encode(env),
        Delivery::Done => atoms::done().encode(env),
    };
    let peer = match &state.peer {
        Some(peer) => signal::text(env, &peer.name.to_string()),
        None => atoms::undefined().encode(env),
    };
    let stream = match &state.handle {
        Some(handle) => handle.encode(env),
        None => atoms::undefined().encode(env),
    };
    StreamMap {
        stream,
        tag: signal::binary(env, &context.tag),
        name: peer,
        opened_here: context.opened_here,
        owner: state.owner.encode(env),
        active: state.active.encode(env),
        priority: state.priority,
        sent_bytes: stats.sent,
        received_bytes: stats.received,
        queued: stats.queued,
        waiting: stats.waiting,
        delivery,
    }
    .encode(env)
}
