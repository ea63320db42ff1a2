//! One distribution channel: the functions `dist_*`.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use barrel_quic::endpoint::{OnWithdrawal, SleepRule, Sleeper};
use barrel_quic::identity::PublicKey;
use barrel_quic::identity::name::NodeName;
use barrel_quic::seam::{OpenRequest, Peer, StreamEnd, StreamEvents};
use barrel_quic::stream::channel::{Channel, Limits, Sent, StreamNotifier};
use barrel_quic::stream::frame::{COPY_BELOW, Outbox};
use barrel_quic::util::pool::BACKGROUND;
use parking_lot::Mutex;
use rustler::{
    Atom, Binary, Encoder, Env, Error, ListIterator, LocalPid, Monitor, NewBinary, NifResult,
    Resource, ResourceArc, Term,
};

use crate::args::{Addresses, field, millis};
use crate::node_handle::{DIST_TAG, NodeHandle, WAKE_TAG};
use crate::raw::{self, driver::Process};
use crate::signal::{self, atoms, build};
use crate::{halt, port};

/// Maximum number of packets that one `dist_recv` returns: keeps it well under a millisecond.
const PACKETS_PER_CALL: usize = 1024;

/// Maximum number of bytes that wait for the VM before the link stops reading. The VM handles
/// them in less than a millisecond.
const MAX_INBOX_BYTES: usize = 512 << 10;

/// Handle of one stream of a distribution channel, or of the backlog of a channel that sleeps.
pub(crate) struct ChannelHandle {
    channel: Arc<Channel<ChannelNotifier>>,
    /// Set for a backlog.
    _sleeper: Option<Arc<Sleeper>>,
}

/// Notifies the owner processes of one channel.
pub(crate) struct ChannelNotifier {
    /// Guards the owner pids, and the handle that the messages carry.
    owners: Mutex<Owners>,
    /// Set if a port is the controller. Only then may a notification come from a scheduler.
    port_owner: OnceLock<Process>,
    /// See [`dist_keep`].
    is_kept: AtomicBool,
}

struct Owners {
    input: LocalPid,
    output: LocalPid,
    /// One monitor for each distinct owner.
    monitors: Vec<(LocalPid, Monitor)>,
    /// Keeps the handle alive while the channel is open. The exit of an owner closes the channel
    /// and breaks this reference cycle.
    handle: Option<ResourceArc<ChannelHandle>>,
    peer: Option<Peer>,
}

impl StreamNotifier for ChannelNotifier {
    fn readable(&self) {
        self.notify_owner(|owners| owners.input, atoms::readable());
    }

    fn writable(&self) {
        self.notify_owner(|owners| owners.output, atoms::writable());
    }

    fn closed(&self, end: &StreamEnd) {
        self.notify_final(build(|env| closed(env, end)));
    }
}

fn closed<'a>(env: Env<'a>, end: &StreamEnd) -> Term<'a> {
    (atoms::closed(), signal::stream_end(env, end)).encode(env)
}

impl Owners {
    fn contains(&self, pid: LocalPid) -> bool {
        self.input == pid || self.output == pid
    }

    fn is_monitored(&self, pid: LocalPid) -> bool {
        self.monitors.iter().any(|(owner, _)| *owner == pid)
    }

    /// Removes and returns the monitors of processes that no longer own the channel.
    fn take_stale_monitors(&mut self) -> Vec<Monitor> {
        let (owners, former) = std::mem::take(&mut self.monitors)
            .into_iter()
            .partition(|(pid, _)| self.contains(*pid));
        self.monitors = owners;
        former.into_iter().map(|(_, monitor)| monitor).collect()
    }
}

impl ChannelNotifier {
    fn new(owner: LocalPid) -> Self {
        let owners = Owners {
            input: owner,
            output: owner,
            monitors: Vec::new(),
            handle: None,
            peer: None,
        };
        Self {
            owners: Mutex::new(owners),
            port_owner: OnceLock::new(),
            is_kept: AtomicBool::new(false),
        }
    }

    /// Returns `None` if the channel has the port of another process.
    pub(crate) fn set_port_owner(&self, owner: Process) -> Option<()> {
        (*self.port_owner.get_or_init(|| owner) == owner).then_some(())
    }

    /// Whether this end is the initiator of the link. `None` before the channel has a stream.
    pub(crate) fn has_dialled(&self) -> Option<bool> {
        Some(self.owners.lock().peer.as_ref()?.dialled)
    }

    fn notify_owner(&self, select_owner: impl Fn(&Owners) -> LocalPid, message: impl Encoder) {
        if let Some(owner) = self
            .port_owner
            .get()
            .filter(|_| !signal::on_native_thread())
        {
            return port::wake_later(*owner);
        }
        let (to, handle) = {
            let owners = self.owners.lock();
            (select_owner(&owners), owners.handle.clone())
        };
        if let Some(handle) = handle {
            signal::send(&to, handle, message);
        }
    }

    /// Sends the final signal to the output owner and releases the handle.
    fn notify_final(&self, message: impl Encoder) {
        let (to, handle) = {
            let mut owners = self.owners.lock();
            (owners.output, owners.handle.take())
        };
        if let Some(handle) = handle {
            signal::send(&to, handle, message);
        }
    }
}

#[rustler::resource_impl]
impl Resource for ChannelHandle {
    fn down<'a>(&'a self, _env: Env<'a>, pid: LocalPid, _monitor: Monitor) {
        let owned = self.channel.notifier().owners.lock().contains(pid);
        if owned {
            close_unless_kept(&self.channel);
        }
    }
}

/// Handles the exit of an owner or of the port.
pub(crate) fn close_unless_kept(channel: &Channel<ChannelNotifier>) {
    if !channel.notifier().is_kept.load(Ordering::SeqCst) {
        channel.close();
    }
}

impl ChannelHandle {
    /// Creates a channel that has no QUIC stream yet. `owner` owns both directions.
    ///
    /// Returns `None` if `owner` is dead.
    pub(crate) fn create(
        env: Option<Env<'_>>,
        owner: LocalPid,
        limits: Limits,
    ) -> Option<(ResourceArc<Self>, Arc<Channel<ChannelNotifier>>)> {
        let channel = Arc::new(Channel::new(
            ChannelNotifier::new(owner),
            Limits {
                inbox: limits.inbox.min(MAX_INBOX_BYTES),
                ..limits
            },
        ));
        let handle = ResourceArc::new(Self {
            channel: Arc::clone(&channel),
            _sleeper: None,
        });
        let monitor = handle.monitor(env, &owner)?;
        {
            let mut owners = channel.notifier().owners.lock();
            owners.monitors.push((owner, monitor));
            owners.handle = Some(handle.clone());
        }
        Some((handle, channel))
    }

    pub(crate) fn set_peer(channel: &Channel<ChannelNotifier>, peer: &Peer) {
        channel.notifier().owners.lock().peer = Some(peer.clone());
    }
}

/// The peer to open a QUIC stream to: the options of `dist_open/3` and `stream_open/4`.
pub(crate) struct OpenTarget {
    name: NodeName,
    key: Option<PublicKey>,
    addresses: Vec<SocketAddr>,
    secret: Vec<u8>,
    timeout: Duration,
}

impl OpenTarget {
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

    pub(crate) fn into_request(self, tag: &[u8], events: Arc<dyn StreamEvents>) -> OpenRequest {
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
    Ok(open(env, &node, OpenTarget::decode(&name, opts)?, DIST_TAG))
}

#[rustler::nif]
fn dist_reopen<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    name: Binary<'a>,
    opts: Term<'a>,
) -> NifResult<Term<'a>> {
    Ok(open(env, &node, OpenTarget::decode(&name, opts)?, WAKE_TAG))
}

fn open<'a>(env: Env<'a>, node: &NodeHandle, target: OpenTarget, tag: &[u8]) -> Term<'a> {
    let Some(endpoint) = node.endpoint() else {
        return (atoms::error(), atoms::closed()).encode(env);
    };
    let Some((handle, channel)) = ChannelHandle::create(Some(env), env.pid(), node.limits()) else {
        return (atoms::error(), atoms::closed()).encode(env);
    };
    let request = target.into_request(tag, Arc::clone(&channel) as _);
    let failing = Arc::clone(&channel);
    endpoint.open(
        request,
        move |stream, peer| {
            ChannelHandle::set_peer(&channel, peer);
            channel.attach(stream);
            let up = build(|env| (atoms::up(), signal::peer(env, peer)).encode(env));
            channel.notifier().notify_owner(|owners| owners.output, up);
        },
        move |error| {
            let failed =
                build(|env| (atoms::failed(), signal::open_error(env, &error)).encode(env));
            failing.notifier().notify_final(failed);
        },
    );
    handle.encode(env)
}

/// A backlog is a channel that never gets a stream. It has no owner to monitor or to notify.
#[rustler::nif]
fn dist_backlog<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    handle: ResourceArc<ChannelHandle>,
    rule: Atom,
) -> Term<'a> {
    let rule = if rule == atoms::forced() {
        SleepRule::Forced
    } else {
        SleepRule::IfUseful
    };
    let prepare = || {
        let peer = handle.channel.notifier().owners.lock().peer.clone()?;
        let endpoint = node.endpoint()?;
        let sleeper = endpoint.prepare_sleep(
            &peer,
            handle.channel.stream()?,
            rule,
            notify_withdrawal(env.pid()),
        )?;
        Some((peer.name, sleeper))
    };
    let Some((name, sleeper)) = prepare() else {
        return atoms::none().encode(env);
    };
    let address = signal::socket_address(env, sleeper.address);
    let channel = Channel::new(ChannelNotifier::new(env.pid()), node.limits());
    let backlog = ResourceArc::new(ChannelHandle {
        channel: Arc::new(channel),
        _sleeper: Some(sleeper),
    });
    halt::register_backlog(name, &backlog.channel);
    (atoms::ok(), backlog, address).encode(env)
}

fn notify_withdrawal(output: LocalPid) -> OnWithdrawal {
    Box::new(move |code| {
        // A scheduler cannot send without its environment.
        BACKGROUND.submit(move || {
            let cause = build(|env| signal::atom(env, code.as_str()).encode(env));
            signal::send(&output, atoms::withdrawn(), cause);
        });
    })
}

#[rustler::nif]
fn dist_move(backlog: ResourceArc<ChannelHandle>, to: ResourceArc<ChannelHandle>) -> Atom {
    if backlog.channel.stream().is_none() {
        backlog.channel.move_queued(&to.channel);
    }
    atoms::ok()
}

#[rustler::nif]
fn node_port_closed(node: ResourceArc<NodeHandle>, address: Term<'_>) -> NifResult<bool> {
    let address = signal::parse_socket_address(address)?;
    let endpoint = node.endpoint();
    Ok(endpoint.is_some_and(|endpoint| endpoint.check_closed_port(address)))
}

/// Dirty, because it waits for the lock of a link.
#[rustler::nif(schedule = "DirtyIo")]
fn node_is_answering(node: ResourceArc<NodeHandle>, name: Binary<'_>) -> bool {
    match (node.endpoint(), NodeName::parse(name.as_slice())) {
        (Some(endpoint), Ok(name)) => endpoint.is_answering(&name),
        _ => false,
    }
}

/// Dirty, because it waits for the lock of a link.
#[rustler::nif(schedule = "DirtyIo")]
fn node_poll_vm(node: ResourceArc<NodeHandle>, name: Binary<'_>) -> bool {
    match (node.endpoint(), NodeName::parse(name.as_slice())) {
        (Some(endpoint), Ok(name)) => endpoint.poll_vm(&name),
        _ => false,
    }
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
    handle: ResourceArc<ChannelHandle>,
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
    let is_monitored = {
        let mut owners = handle.channel.notifier().owners.lock();
        if owners.handle.is_none() {
            return Ok((atoms::error(), atoms::closed()).encode(env));
        }
        if input {
            owners.input = pid;
        }
        if output {
            owners.output = pid;
        }
        owners.is_monitored(pid)
    };
    // Monitor after the change of owner, so that `down` sees the process as an owner.
    if !is_monitored {
        match handle.monitor(Some(env), &pid) {
            Some(monitor) => {
                let mut owners = handle.channel.notifier().owners.lock();
                owners.monitors.push((pid, monitor));
            }
            // The new owner is already dead.
            None => handle.channel.close(),
        }
    }
    demonitor_former_owners(env, &handle);
    Ok(atoms::ok().encode(env))
}

/// Removes the monitors of former owners. A long-lived process that hands channels over would
/// otherwise collect one monitor per channel.
fn demonitor_former_owners(env: Env<'_>, handle: &ResourceArc<ChannelHandle>) {
    let former = handle
        .channel
        .notifier()
        .owners
        .lock()
        .take_stale_monitors();
    for monitor in former {
        handle.demonitor(Some(env), &monitor);
    }
}

#[rustler::nif]
fn dist_peer<'a>(env: Env<'a>, handle: ResourceArc<ChannelHandle>) -> Term<'a> {
    match &handle.channel.notifier().owners.lock().peer {
        Some(peer) => signal::peer(env, peer),
        None => (atoms::error(), atoms::closed()).encode(env),
    }
}

#[rustler::nif]
fn dist_port_token(handle: ResourceArc<ChannelHandle>) -> u64 {
    port::issue_token(&handle.channel)
}

#[rustler::nif]
fn dist_send<'a>(
    env: Env<'a>,
    handle: ResourceArc<ChannelHandle>,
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
    let sent = handle.channel.send(|outbox| {
        let count = decoded.len() as u64;
        for (size, parts) in decoded {
            outbox.start(size);
            for part in parts.decode::<ListIterator<'a>>().into_iter().flatten() {
                queue_binary(outbox, part);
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

/// Queues one binary. A small one is copied, and a large one is kept by reference.
pub(crate) fn queue_binary(outbox: &mut Outbox, part: Term<'_>) {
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
fn dist_recv<'a>(env: Env<'a>, handle: ResourceArc<ChannelHandle>, max: usize) -> Term<'a> {
    let mut packets: Vec<Term<'a>> = Vec::new();
    let received = handle.channel.recv(max, PACKETS_PER_CALL, |len, reader| {
        // Allocate one binary per packet. A sub-binary would keep its parent alive for as long
        // as a mailbox holds the message.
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
fn dist_tick(handle: ResourceArc<ChannelHandle>) -> Atom {
    handle.channel.tick();
    atoms::ok()
}

#[rustler::nif]
fn dist_stat<'a>(env: Env<'a>, handle: ResourceArc<ChannelHandle>) -> Term<'a> {
    let stat = handle.channel.stat();
    (atoms::ok(), stat.received, stat.sent, stat.queued).encode(env)
}

/// A kept stream outlasts its owners and its port, so that another process can add a backlog.
#[rustler::nif]
fn dist_keep(handle: ResourceArc<ChannelHandle>, is_kept: bool) -> Atom {
    let notifier = handle.channel.notifier();
    notifier.is_kept.store(is_kept, Ordering::SeqCst);
    atoms::ok()
}

#[rustler::nif]
fn dist_close(handle: ResourceArc<ChannelHandle>) -> Atom {
    handle.channel.close();
    atoms::ok()
}
