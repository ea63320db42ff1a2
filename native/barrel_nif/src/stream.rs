//! Streams of applications: the functions `stream_*`.
//!
//! What arrives goes to the owner of the stream as the active mode says, or waits for
//! `stream_recv`. The place of a stream is locked while its owner is told, and only threads of
//! ours tell him: ERTS keeps the order of what one sender sends, and they are none, all of them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use barrel_quic::endpoint::Endpoint;
use barrel_quic::seam::{Peer, StreamEnd, StreamEvents};
use barrel_quic::stream::channel::Bell;
use barrel_quic::stream::frame::Chunks;
use barrel_quic::stream::pipe::{Found, Limits, Pipe, Put};
use barrel_quic::stream::{OWN_TAGS, Stream};
use parking_lot::Mutex;
use rustler::env::SavedTerm;
use rustler::{
    Atom, Binary, Decoder, Encoder, Env, Error, LocalPid, Monitor, NewBinary, NifResult, OwnedEnv,
    Resource, ResourceArc, Term,
};

use crate::dist::{Target, put};
use crate::endpoint::{NodeHandle, Shared};
use crate::signal::{self, atoms, build};

/// Bytes of one message to an owner, at most: copied in some microseconds.
const MESSAGE: usize = 64 << 10;

/// Codes of applications follow those of the transport.
const CODES: u64 = 1 << 16;

/// Handle of a stream.
pub(crate) struct PipeHandle {
    pipe: Arc<Pipe<Seat>>,
}

/// Who uses one stream.
pub(crate) struct Seat {
    tag: Vec<u8>,
    opened_here: bool,
    /// Where it is listed, and under which number.
    listed: (Weak<Pipes>, u64),
    /// Guards the rest, and the order of what the owner is told.
    place: Mutex<Place>,
}

struct Place {
    owner: LocalPid,
    watched: Option<Monitor>,
    active: Active,
    /// What the owner is to be told before anything else.
    first: Vec<(OwnedEnv, SavedTerm)>,
    told_fin: bool,
    told_end: bool,
    /// Processes that wait for bytes, and for room.
    readers: Vec<LocalPid>,
    writers: Vec<LocalPid>,
    /// The handle keeps itself alive while the stream is open; its owner dies, it closes.
    handle: Option<ResourceArc<PipeHandle>>,
    peer: Option<Peer>,
    priority: u8,
}

/// The most messages of a count.
const MOST_TIMES: u16 = 32767;

/// What the owner is told by itself, as `inet:setopts/2` has it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Active {
    Off,
    /// The stream is being handed over: nobody is told anything until it has its next owner.
    Held,
    Always,
    Once,
    Times(u16),
}

impl Active {
    /// The owner takes what arrives.
    fn is_passive(self) -> bool {
        matches!(self, Self::Off | Self::Held)
    }

    /// What is asked for next; counts add up. `None`: to more than there may be.
    fn followed_by(self, next: Self) -> Option<Self> {
        match (self, next) {
            (Self::Times(left), Self::Times(more)) => {
                let both = left + more;
                (both <= MOST_TIMES).then_some(Self::Times(both))
            }
            _ => Some(next),
        }
    }

    /// One message was sent. `true`: it was the last of a count.
    fn spend(&mut self) -> bool {
        match self {
            Self::Off | Self::Held | Self::Always => false,
            Self::Once => {
                *self = Self::Off;
                false
            }
            Self::Times(1) => {
                *self = Self::Off;
                true
            }
            Self::Times(left) => {
                *left -= 1;
                false
            }
        }
    }
}

impl<'a> Decoder<'a> for Active {
    fn decode(term: Term<'a>) -> NifResult<Self> {
        if let Ok(always) = term.decode::<bool>() {
            return Ok(if always { Self::Always } else { Self::Off });
        }
        match term.decode::<u16>() {
            Ok(times @ 1..=MOST_TIMES) => Ok(Self::Times(times)),
            Ok(_) => Err(Error::BadArg),
            Err(_) => match term.decode::<Atom>()? {
                once if once == atoms::once() => Ok(Self::Once),
                held if held == atoms::held() => Ok(Self::Held),
                _ => Err(Error::BadArg),
            },
        }
    }
}

impl Encoder for Active {
    fn encode<'a>(&self, env: Env<'a>) -> Term<'a> {
        match self {
            Self::Off | Self::Held => false.encode(env),
            Self::Always => true.encode(env),
            Self::Once => atoms::once().encode(env),
            Self::Times(left) => left.encode(env),
        }
    }
}

impl Place {
    /// Tells the owner. One that has died hears nothing.
    fn tell(&self, handle: &ResourceArc<PipeHandle>, event: impl Encoder) {
        let name = atoms::barrel_p2p_stream();
        signal::send_as(name, &self.owner, handle.clone(), event);
    }

    /// Has everybody ask again: nothing more will come.
    fn wake_all(&mut self, handle: &ResourceArc<PipeHandle>) {
        wake(&mut self.readers, handle, atoms::readable());
        wake(&mut self.writers, handle, atoms::writable());
    }

    /// Tells the owner everything that it is to be told now.
    fn deliver(&mut self, handle: &ResourceArc<PipeHandle>) {
        if self.active == Active::Held {
            return;
        }
        for (kept, event) in std::mem::take(&mut self.first) {
            let event = build(|env| kept.run(|from| event.load(from).in_env(env)));
            self.tell(handle, event);
        }
        while !self.active.is_passive() {
            match handle.pipe.take(1, MESSAGE) {
                Found::Bytes(bytes) => {
                    let data = build(|env| (atoms::data(), binary(env, &bytes)).encode(env));
                    self.tell(handle, data);
                    if self.active.spend() {
                        self.tell(handle, atoms::passive());
                    }
                }
                Found::Nothing => break,
                Found::Over { fin, end } => {
                    if fin && !std::mem::replace(&mut self.told_fin, true) {
                        self.tell(handle, atoms::fin());
                    }
                    if let Some(end) = end
                        && !std::mem::replace(&mut self.told_end, true)
                    {
                        self.tell(handle, build(|env| last_word(env, fin, &end)));
                    }
                    break;
                }
            }
        }
    }

    /// The owner ended the stream itself and is told nothing more.
    fn silence(&mut self) {
        self.active = Active::Off;
        self.told_end = true;
    }
}

/// Wakes processes that wait, each once. They ask again.
fn wake(waiting: &mut Vec<LocalPid>, handle: &ResourceArc<PipeHandle>, signal: Atom) {
    for pid in waiting.drain(..) {
        signal::send(&pid, handle.clone(), signal);
    }
}

fn binary<'a>(env: Env<'a>, bytes: &Chunks) -> Term<'a> {
    let mut binary = NewBinary::new(env, bytes.len());
    let mut rest = binary.as_mut_slice();
    for chunk in bytes.iter() {
        let (target, after) = rest.split_at_mut(chunk.len());
        target.copy_from_slice(chunk);
        rest = after;
    }
    binary.into()
}

/// The last thing that an owner is told.
fn last_word<'a>(env: Env<'a>, fin: bool, end: &StreamEnd) -> Term<'a> {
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

/// Why nothing can be sent or received any more.
fn gone<'a>(env: Env<'a>, end: Option<&StreamEnd>) -> Term<'a> {
    let reason = match end.and_then(reset_by_peer) {
        Some(code) => (atoms::reset(), code).encode(env),
        None => atoms::closed().encode(env),
    };
    (atoms::error(), reason).encode(env)
}

/// The code that the application of the peer gave when it reset the stream.
fn reset_by_peer(end: &StreamEnd) -> Option<u64> {
    match end {
        StreamEnd::Reset(code) => code.checked_sub(CODES),
        _ => None,
    }
}

impl Bell for Seat {
    fn readable(&self) {
        let mut place = self.place.lock();
        if let Some(handle) = place.handle.clone() {
            place.deliver(&handle);
            wake(&mut place.readers, &handle, atoms::readable());
        }
    }

    fn writable(&self) {
        let mut place = self.place.lock();
        if let Some(handle) = place.handle.clone() {
            wake(&mut place.writers, &handle, atoms::writable());
        }
    }

    fn closed(&self, _end: &StreamEnd) {
        if let (Some(pipes), number) = (self.listed.0.upgrade(), self.listed.1) {
            pipes.open.lock().remove(&number);
        }
        // Let go of after the lock: it may be the last one.
        let handle = self.place.lock().handle.take();
        if let Some(handle) = &handle {
            let mut place = self.place.lock();
            place.deliver(handle);
            place.wake_all(handle);
        }
    }
}

#[rustler::resource_impl]
impl Resource for PipeHandle {
    fn down<'a>(&'a self, _env: Env<'a>, pid: LocalPid, _monitor: Monitor) {
        let handle = {
            let place = self.seat().place.lock();
            (place.owner == pid).then(|| place.handle.clone())
        };
        if let Some(handle) = handle {
            self.pipe.close();
            handle.iter().for_each(Self::attend);
        }
    }
}

impl PipeHandle {
    fn seat(&self) -> &Seat {
        self.pipe.bell()
    }

    /// Has a thread of ours tell everybody what has come of a call.
    fn attend(handle: &ResourceArc<Self>) {
        let pipes = handle.seat().listed.0.upgrade();
        let endpoint = pipes.and_then(|pipes| pipes.endpoint.get()?.upgrade());
        let handle = handle.clone();
        let tell = move || {
            let mut place = handle.seat().place.lock();
            place.deliver(&handle);
            if handle.pipe.is_closed() {
                place.wake_all(&handle);
            }
        };
        match endpoint {
            Some(endpoint) => endpoint.run(tell),
            // What is left of a stream when its endpoint has closed.
            None => drop(std::thread::spawn(tell)),
        }
    }

    /// Makes a process the owner. One that is dead closes the stream.
    fn own(handle: &ResourceArc<Self>, env: Option<Env<'_>>, owner: LocalPid) -> bool {
        handle.seat().place.lock().owner = owner;
        // Only now: who dies between is the owner already.
        let watched = handle.monitor(env, &owner);
        let alive = watched.is_some();
        let former = std::mem::replace(&mut handle.seat().place.lock().watched, watched);
        if let Some(former) = former {
            handle.demonitor(env, &former);
        }
        if !alive {
            handle.pipe.close();
        }
        alive
    }
}

/// The streams of applications of one endpoint.
#[derive(Default)]
pub(crate) struct Pipes {
    /// Guards who hears of streams that peers open, by tag.
    tags: Mutex<BTreeMap<Vec<u8>, LocalPid>>,
    /// Guards the open streams, oldest first.
    open: Mutex<BTreeMap<u64, Weak<Pipe<Seat>>>>,
    opened: AtomicU64,
    endpoint: OnceLock<Weak<Endpoint>>,
}

impl Pipes {
    /// The endpoint is open.
    pub(crate) fn begin(&self, endpoint: &Arc<Endpoint>) {
        // An endpoint opens once.
        let _ = self.endpoint.set(Arc::downgrade(endpoint));
    }

    /// A stream without its QUIC stream yet. `None` when `owner` is dead.
    fn create(
        self: &Arc<Self>,
        env: Option<Env<'_>>,
        shared: &Shared,
        (tag, owner, opened_here): (&[u8], LocalPid, bool),
    ) -> Option<ResourceArc<PipeHandle>> {
        let number = self.opened.fetch_add(1, Ordering::Relaxed);
        let seat = Seat {
            tag: tag.to_vec(),
            opened_here,
            listed: (Arc::downgrade(self), number),
            place: Mutex::new(Place {
                owner,
                watched: None,
                active: Active::Off,
                first: Vec::new(),
                told_fin: false,
                told_end: false,
                readers: Vec::new(),
                writers: Vec::new(),
                handle: None,
                peer: None,
                priority: 0,
            }),
        };
        let limits = Limits {
            high: shared.limits.high,
            window: shared.limits.inbox,
        };
        let pipe = Arc::new(Pipe::new(seat, limits));
        self.open.lock().insert(number, Arc::downgrade(&pipe));
        let handle = ResourceArc::new(PipeHandle { pipe });
        if !PipeHandle::own(&handle, env, owner) {
            self.open.lock().remove(&number);
            return None;
        }
        handle.seat().place.lock().handle = Some(handle.clone());
        Some(handle)
    }

    /// A peer opens a stream.
    pub(crate) fn incoming(
        self: &Arc<Self>,
        shared: &Shared,
        peer: &Peer,
        tag: &[u8],
        stream: Stream,
    ) -> Option<Arc<dyn StreamEvents>> {
        // A client has no name that an acceptor could be told.
        peer.name.member()?;
        let hears = *self.tags.lock().get(tag)?;
        let handle = self.create(None, shared, (tag, hears, false))?;
        handle.seat().place.lock().peer = Some(peer.clone());
        handle.pipe.attach(stream);
        let opened = build(|env| {
            let tag = signal::binary(env, tag);
            (
                atoms::opened(),
                handle.clone(),
                tag,
                signal::peer(env, peer),
            )
                .encode(env)
        });
        shared.tell(&hears, opened);
        Some(Arc::clone(&handle.pipe) as _)
    }
}

/// A tag that an application may use.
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
    let mut tags = node.shared().pipes.tags.lock();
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
    let target = Target::decode(&name, opts)?;
    let tag = application_tag(&tag)?;
    let shared = node.shared();
    let made = node.endpoint().and_then(|endpoint| {
        let handle = shared
            .pipes
            .create(Some(env), shared, (tag, env.pid(), true))?;
        Some((endpoint, handle))
    });
    let Some((endpoint, handle)) = made else {
        return Ok((atoms::error(), atoms::closed()).encode(env));
    };
    let pipe = Arc::clone(&handle.pipe);
    let failing = Arc::clone(&pipe);
    endpoint.open(
        target.request(tag, Arc::clone(&pipe) as _),
        move |stream, peer| {
            pipe.attach(stream.clone());
            let (owner, handle) = {
                let mut place = pipe.bell().place.lock();
                place.peer = Some(peer.clone());
                stream.set_priority(place.priority);
                (place.owner, place.handle.clone())
            };
            if let Some(handle) = handle {
                let up = build(|env| (atoms::up(), signal::peer(env, peer)).encode(env));
                signal::send(&owner, handle, up);
            }
        },
        move |error| {
            let (owner, handle) = {
                let mut place = failing.bell().place.lock();
                (place.owner, place.handle.take())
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

/// Hands a stream over. Its next owner is told some events before all that follows.
#[rustler::nif]
fn stream_owner<'a>(
    env: Env<'a>,
    stream: ResourceArc<PipeHandle>,
    pid: LocalPid,
    first: Vec<Term<'a>>,
    active: Active,
) -> Term<'a> {
    if stream.seat().place.lock().owner != env.pid() {
        return (atoms::error(), atoms::not_owner()).encode(env);
    }
    if PipeHandle::own(&stream, Some(env), pid) {
        {
            let mut place = stream.seat().place.lock();
            place.first.extend(first.into_iter().map(|event| {
                let kept = OwnedEnv::new();
                let event = kept.save(event);
                (kept, event)
            }));
            place.active = active;
        }
        PipeHandle::attend(&stream);
    }
    atoms::ok().encode(env)
}

/// Answers the mode before.
#[rustler::nif]
fn stream_active<'a>(
    env: Env<'a>,
    stream: ResourceArc<PipeHandle>,
    active: Active,
) -> NifResult<Term<'a>> {
    let before = {
        let mut place = stream.seat().place.lock();
        let next = place.active.followed_by(active).ok_or(Error::BadArg)?;
        std::mem::replace(&mut place.active, next)
    };
    if !active.is_passive() {
        PipeHandle::attend(&stream);
    }
    Ok((atoms::ok(), before).encode(env))
}

#[rustler::nif]
fn stream_priority(stream: ResourceArc<PipeHandle>, priority: u8) -> Atom {
    stream.seat().place.lock().priority = priority;
    if let Some(stream) = stream.pipe.stream() {
        stream.set_priority(priority);
    }
    atoms::ok()
}

#[rustler::nif]
fn stream_send<'a>(
    env: Env<'a>,
    stream: ResourceArc<PipeHandle>,
    parts: Vec<Binary<'a>>,
    fin: bool,
) -> Term<'a> {
    // Locked for the queue as well: the bell cannot ring before the caller waits.
    let mut place = stream.seat().place.lock();
    let sent = stream.pipe.send(fin, |out| {
        for part in &parts {
            put(out, part.to_term(env));
        }
    });
    match sent {
        Put::Taken => atoms::ok().encode(env),
        Put::Full => {
            place.writers.push(env.pid());
            atoms::full().encode(env)
        }
        Put::Closed => gone(env, stream.pipe.end().as_ref()),
    }
}

/// Takes `length` bytes, or with 0 what is there.
fn recv<'a>(env: Env<'a>, stream: &PipeHandle, length: usize) -> Term<'a> {
    let found = {
        let mut place = stream.seat().place.lock();
        if !place.active.is_passive() {
            return (atoms::error(), atoms::einval()).encode(env);
        }
        let most = if length == 0 { MESSAGE } else { length };
        let found = stream.pipe.take(length, most);
        if matches!(found, Found::Nothing) {
            place.readers.push(env.pid());
        }
        found
    };
    match found {
        Found::Bytes(bytes) => (atoms::ok(), binary(env, &bytes)).encode(env),
        Found::Nothing => atoms::wait().encode(env),
        Found::Over { fin: true, .. } => (atoms::error(), atoms::fin()).encode(env),
        Found::Over { end, .. } => gone(env, end.as_ref()),
    }
}

#[rustler::nif]
fn stream_recv<'a>(env: Env<'a>, stream: ResourceArc<PipeHandle>, length: usize) -> Term<'a> {
    recv(env, &stream, length)
}

/// The same for so many bytes that copying them takes long.
#[rustler::nif(schedule = "DirtyCpu")]
fn stream_recv_large<'a>(env: Env<'a>, stream: ResourceArc<PipeHandle>, length: usize) -> Term<'a> {
    recv(env, &stream, length)
}

#[rustler::nif]
fn stream_give_up(env: Env<'_>, stream: ResourceArc<PipeHandle>) -> Atom {
    let pid = env.pid();
    let mut place = stream.seat().place.lock();
    place.readers.retain(|waiting| *waiting != pid);
    place.writers.retain(|waiting| *waiting != pid);
    atoms::ok()
}

#[rustler::nif]
fn stream_close(stream: ResourceArc<PipeHandle>) -> Atom {
    stream.seat().place.lock().silence();
    stream.pipe.close();
    PipeHandle::attend(&stream);
    atoms::ok()
}

#[rustler::nif]
fn stream_reset(stream: ResourceArc<PipeHandle>, code: u32) -> Atom {
    stream.seat().place.lock().silence();
    stream.pipe.reset(CODES + u64::from(code));
    PipeHandle::attend(&stream);
    atoms::ok()
}

#[rustler::nif]
fn stream_info<'a>(env: Env<'a>, stream: ResourceArc<PipeHandle>) -> Term<'a> {
    info(env, &stream.pipe)
}

/// Thousands may be open.
#[rustler::nif(schedule = "DirtyCpu")]
fn stream_list<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>) -> Vec<Term<'a>> {
    let open: Vec<Arc<Pipe<Seat>>> = {
        let open = node.shared().pipes.open.lock();
        open.values().filter_map(Weak::upgrade).collect()
    };
    open.iter().map(|pipe| info(env, pipe)).collect()
}

fn info<'a>(env: Env<'a>, pipe: &Pipe<Seat>) -> Term<'a> {
    let seat = pipe.bell();
    let figures = pipe.figures();
    let place = seat.place.lock();
    let peer = match &place.peer {
        Some(peer) => signal::text(env, &peer.name.to_string()),
        None => atoms::undefined().encode(env),
    };
    let stream = match &place.handle {
        Some(handle) => handle.encode(env),
        None => atoms::undefined().encode(env),
    };
    signal::map(
        env,
        &[
            (atoms::stream(), stream),
            (atoms::tag(), signal::binary(env, &seat.tag)),
            (atoms::name(), peer),
            (atoms::opened_here(), seat.opened_here.encode(env)),
            (atoms::owner(), place.owner.encode(env)),
            (atoms::active(), place.active.encode(env)),
            (atoms::priority(), place.priority.encode(env)),
            (atoms::sent_bytes(), figures.sent.encode(env)),
            (atoms::received_bytes(), figures.received.encode(env)),
            (atoms::queued(), figures.queued.encode(env)),
            (atoms::waiting(), figures.waiting.encode(env)),
        ],
    )
}
