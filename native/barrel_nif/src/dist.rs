//! One distribution channel: the functions `dist_*`.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use barrel_quic::identity::PublicKey;
use barrel_quic::identity::name::NodeName;
use barrel_quic::seam::{OpenRequest, Peer, StreamEnd, StreamEvents};
use barrel_quic::stream::channel::{Bell, Channel, Limits, Sent};
use barrel_quic::stream::frame::{COPY_BELOW, Outbox};
use parking_lot::Mutex;
use rustler::{
    Atom, Binary, Encoder, Env, Error, ListIterator, LocalPid, Monitor, NewBinary, NifResult,
    Resource, ResourceArc, Term,
};

use crate::endpoint::{DIST_TAG, NodeHandle, field, millis};
use crate::gossip::Addresses;
use crate::port;
use crate::raw::{self, driver::Process};
use crate::signal::{self, atoms, build};

/// Packets handed up by one call: keeps it well under a millisecond.
const PACKETS_PER_CALL: usize = 1024;

/// Bytes that wait for the VM before the link stops reading: less than a millisecond of its work.
const INBOX: usize = 512 << 10;

/// Handle of a dist stream.
pub(crate) struct StreamHandle {
    channel: Arc<Channel<DistBell>>,
}

/// Tells the owner processes of one stream.
pub(crate) struct DistBell {
    /// Guards who is told, and the handle that the messages carry.
    owners: Mutex<Owners>,
    /// Set if a port is the controller. Only then a scheduler may ring.
    port_owner: OnceLock<Process>,
}

struct Owners {
    input: LocalPid,
    output: LocalPid,
    /// Whose death is noticed: the owners, each once.
    watched: Vec<(LocalPid, Monitor)>,
    /// The handle keeps itself alive while the stream is open; owners that die
    /// close it, so it does not stay for ever.
    handle: Option<ResourceArc<StreamHandle>>,
    peer: Option<Peer>,
}

impl Bell for DistBell {
    fn readable(&self) {
        self.tell(|owners| owners.input, atoms::readable());
    }

    fn writable(&self) {
        self.tell(|owners| owners.output, atoms::writable());
    }

    fn closed(&self, end: &StreamEnd) {
        self.tell_last(build(|env| closed(env, end)));
    }
}

fn closed<'a>(env: Env<'a>, end: &StreamEnd) -> Term<'a> {
    (atoms::closed(), signal::stream_end(env, end)).encode(env)
}

impl Owners {
    fn is(&self, pid: LocalPid) -> bool {
        self.input == pid || self.output == pid
    }

    fn watches(&self, pid: LocalPid) -> bool {
        self.watched.iter().any(|(watched, _)| *watched == pid)
    }

    /// The monitors of those who own the stream no longer.
    fn former(&mut self) -> Vec<Monitor> {
        let (owners, former) = std::mem::take(&mut self.watched)
            .into_iter()
            .partition(|(pid, _)| self.is(*pid));
        self.watched = owners;
        former.into_iter().map(|(_, monitor)| monitor).collect()
    }
}

impl DistBell {
    /// `None` if the stream has a port already.
    pub(crate) fn set_port_owner(&self, owner: Process) -> Option<()> {
        self.port_owner.set(owner).ok()
    }

    fn tell(&self, who: impl Fn(&Owners) -> LocalPid, what: impl Encoder) {
        if let Some(owner) = self.port_owner.get().filter(|_| !signal::on_own_thread()) {
            return port::wake_later(*owner);
        }
        let (to, handle) = {
            let owners = self.owners.lock();
            (who(&owners), owners.handle.clone())
        };
        if let Some(handle) = handle {
            signal::send(&to, handle, what);
        }
    }

    /// Tells the output owner, and lets the handle go: nothing comes after.
    fn tell_last(&self, what: impl Encoder) {
        let (to, handle) = {
            let mut owners = self.owners.lock();
            (owners.output, owners.handle.take())
        };
        if let Some(handle) = handle {
            signal::send(&to, handle, what);
        }
    }
}

#[rustler::resource_impl]
impl Resource for StreamHandle {
    fn down<'a>(&'a self, _env: Env<'a>, pid: LocalPid, _monitor: Monitor) {
        let owned = self.channel.bell().owners.lock().is(pid);
        if owned {
            self.channel.close();
        }
    }
}

impl StreamHandle {
    /// A stream without its QUIC stream yet, owned both ways by `owner`.
    /// `None` when that process is dead.
    pub(crate) fn create(
        env: Option<Env<'_>>,
        owner: LocalPid,
        limits: Limits,
    ) -> Option<(ResourceArc<Self>, Arc<Channel<DistBell>>)> {
        let owners = Owners {
            input: owner,
            output: owner,
            watched: Vec::new(),
            handle: None,
            peer: None,
        };
        let channel = Arc::new(Channel::new(
            DistBell {
                owners: Mutex::new(owners),
                port_owner: OnceLock::new(),
            },
            Limits {
                inbox: limits.inbox.min(INBOX),
                ..limits
            },
        ));
        let handle = ResourceArc::new(Self {
            channel: Arc::clone(&channel),
        });
        let monitor = handle.monitor(env, &owner)?;
        {
            let mut owners = channel.bell().owners.lock();
            owners.watched.push((owner, monitor));
            owners.handle = Some(handle.clone());
        }
        Some((handle, channel))
    }

    /// The peer is known.
    pub(crate) fn meet(channel: &Channel<DistBell>, peer: &Peer) {
        channel.bell().owners.lock().peer = Some(peer.clone());
    }
}

/// To whom a stream is to be opened, and how: the options of `dist_open/3` and `stream_open/4`.
pub(crate) struct Target {
    name: NodeName,
    key: Option<PublicKey>,
    addresses: Vec<SocketAddr>,
    secret: Vec<u8>,
    timeout: Duration,
}

impl Target {
    pub(crate) fn decode(name: &Binary<'_>, opts: Term<'_>) -> NifResult<Self> {
        let secret: Binary<'_> = field(opts, atoms::secret())?;
        Ok(Self {
            name: NodeName::parse(name.as_slice()).map_err(|_| Error::BadArg)?,
            key: public_key(opts.map_get(atoms::key())?)?,
            addresses: field::<Addresses>(opts, atoms::addresses())?.0,
            secret: secret.as_slice().to_vec(),
            timeout: millis(opts, atoms::timeout_ms())?,
        })
    }

    pub(crate) fn request(self, tag: &[u8], events: Arc<dyn StreamEvents>) -> OpenRequest {
        OpenRequest {
            name: self.name,
            key: self.key,
            addresses: self.addresses,
            secret: self.secret,
            tag: tag.to_vec(),
            timeout: self.timeout,
            events,
        }
    }
}

#[rustler::nif]
fn dist_open<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    name: Binary<'a>,
    opts: Term<'a>,
) -> NifResult<Term<'a>> {
    let target = Target::decode(&name, opts)?;
    let Some(endpoint) = node.endpoint() else {
        return Ok((atoms::error(), atoms::closed()).encode(env));
    };
    let Some((handle, channel)) = StreamHandle::create(Some(env), env.pid(), node.limits()) else {
        return Ok((atoms::error(), atoms::closed()).encode(env));
    };
    let request = target.request(DIST_TAG, Arc::clone(&channel) as _);
    let failing = Arc::clone(&channel);
    endpoint.open(
        request,
        move |stream, peer| {
            StreamHandle::meet(&channel, peer);
            channel.attach(stream);
            let up = build(|env| (atoms::up(), signal::peer(env, peer)).encode(env));
            channel.bell().tell(|owners| owners.output, up);
        },
        move |error| {
            let failed =
                build(|env| (atoms::failed(), signal::open_error(env, &error)).encode(env));
            failing.bell().tell_last(failed);
        },
    );
    Ok(handle.encode(env))
}

/// A public key, or `undefined`.
fn public_key(term: Term<'_>) -> NifResult<Option<PublicKey>> {
    if term.is_atom() {
        return Ok(None);
    }
    let bytes: Binary<'_> = term.decode()?;
    let key = bytes.as_slice().try_into().map_err(|_| Error::BadArg)?;
    Ok(Some(PublicKey(key)))
}

#[rustler::nif]
fn dist_owner<'a>(
    env: Env<'a>,
    stream: ResourceArc<StreamHandle>,
    direction: Atom,
    pid: LocalPid,
) -> NifResult<Term<'a>> {
    let (input, output) = if direction == atoms::both() {
        (true, true)
    } else {
        (direction == atoms::input(), direction == atoms::output())
    };
    if !input && !output {
        return Err(Error::BadArg);
    }
    let watched = {
        let mut owners = stream.channel.bell().owners.lock();
        if owners.handle.is_none() {
            return Ok((atoms::error(), atoms::closed()).encode(env));
        }
        if input {
            owners.input = pid;
        }
        if output {
            owners.output = pid;
        }
        owners.watches(pid)
    };
    // only now: who dies between is an owner already
    if !watched {
        match stream.monitor(Some(env), &pid) {
            Some(monitor) => {
                let mut owners = stream.channel.bell().owners.lock();
                owners.watched.push((pid, monitor));
            }
            // Dead already: the same as dying now.
            None => stream.channel.close(),
        }
    }
    unwatch(env, &stream);
    Ok(atoms::ok().encode(env))
}

/// Who hands a stream over lives on, and would be watched by every stream it ever had.
fn unwatch(env: Env<'_>, stream: &ResourceArc<StreamHandle>) {
    let former = stream.channel.bell().owners.lock().former();
    for monitor in former {
        stream.demonitor(Some(env), &monitor);
    }
}

#[rustler::nif]
fn dist_peer<'a>(env: Env<'a>, stream: ResourceArc<StreamHandle>) -> Term<'a> {
    match &stream.channel.bell().owners.lock().peer {
        Some(peer) => signal::peer(env, peer),
        None => (atoms::error(), atoms::closed()).encode(env),
    }
}

#[rustler::nif]
fn dist_port_token(stream: ResourceArc<StreamHandle>) -> u64 {
    port::issue_token(&stream.channel)
}

#[rustler::nif]
fn dist_send<'a>(
    env: Env<'a>,
    stream: ResourceArc<StreamHandle>,
    packets: ListIterator<'a>,
) -> NifResult<Term<'a>> {
    // Decoded before anything is queued: a bad argument leaves no half packet.
    let mut decoded: Vec<(usize, Term<'a>)> = Vec::new();
    for packet in packets {
        let (size, parts): (usize, Term<'a>) = packet.decode()?;
        let mut total = 0;
        for part in parts.decode::<ListIterator<'a>>()? {
            total += Binary::from_term(part)?.len();
        }
        if total != size || size > u32::MAX as usize {
            return Err(Error::BadArg);
        }
        decoded.push((size, parts));
    }
    let sent = stream.channel.send(|outbox| {
        let count = decoded.len() as u64;
        for (size, parts) in decoded {
            outbox.start(size);
            for part in parts.decode::<ListIterator<'a>>().into_iter().flatten() {
                put(outbox, part);
            }
        }
        count
    });
    Ok(match sent {
        Sent::Ok => atoms::ok().encode(env),
        Sent::Busy => atoms::busy().encode(env),
        Sent::Closed => (atoms::error(), atoms::closed()).encode(env),
    })
}

/// Queues one binary: a small one is copied, a large one referred to.
pub(crate) fn put(outbox: &mut Outbox, part: Term<'_>) {
    let Ok(binary) = Binary::from_term(part) else {
        return; // checked by the caller
    };
    if binary.len() < COPY_BELOW {
        outbox.copy(binary.as_slice());
    } else {
        outbox.refer(raw::pin(part, &binary));
    }
}

#[rustler::nif]
fn dist_recv<'a>(env: Env<'a>, stream: ResourceArc<StreamHandle>, max: usize) -> Term<'a> {
    let mut packets: Vec<Term<'a>> = Vec::new();
    let received = stream.channel.recv(max, PACKETS_PER_CALL, |len, reader| {
        // A binary of exactly its size: part of a larger one would keep that
        // alive for as long as a mailbox holds the message.
        let mut binary = NewBinary::new(env, len);
        reader.copy_to(binary.as_mut_slice());
        packets.push(binary.into());
    });
    match received {
        Ok(()) => packets.encode(env),
        Err(end) => (atoms::error(), signal::stream_end(env, &end)).encode(env),
    }
}

#[rustler::nif]
fn dist_tick(stream: ResourceArc<StreamHandle>) -> Atom {
    stream.channel.tick();
    atoms::ok()
}

#[rustler::nif]
fn dist_stat<'a>(env: Env<'a>, stream: ResourceArc<StreamHandle>) -> Term<'a> {
    let stat = stream.channel.stat();
    (atoms::ok(), stat.received, stat.sent, stat.queued).encode(env)
}

#[rustler::nif]
fn dist_close(stream: ResourceArc<StreamHandle>) -> Atom {
    stream.channel.close();
    atoms::ok()
}
