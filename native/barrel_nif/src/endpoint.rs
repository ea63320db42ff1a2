//! The endpoint: the functions `node_*`.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use barrel_quic::endpoint::{Config, Congestion, Endpoint, StartError};
use barrel_quic::identity::Identity;
use barrel_quic::identity::certs::{self, TlsMaterial};
use barrel_quic::identity::hello::Secret;
use barrel_quic::identity::keydir::{self, Claim};
use barrel_quic::identity::name::{HostName, NodeName, PeerName};
use barrel_quic::identity::newkey::NewKey;
use barrel_quic::identity::trust::{Mode, TrustStore};
use barrel_quic::seam::{
    LinkEnd, LinkId, MigrateError, Peer, SecretAnswer, SecretRequest, StreamEvents, Upper,
};
use barrel_quic::stream::Stream;
use barrel_quic::stream::channel::Limits;
use parking_lot::Mutex;
use rustler::{
    Atom, Binary, Decoder, Encoder, Env, Error, LocalPid, Monitor, NifResult, Resource,
    ResourceArc, Term,
};

use crate::dist::StreamHandle;
use crate::gossip;
use crate::signal::{self, atoms, build, failure, text};
use crate::stream::Pipes;
use crate::trust::TrustHandle;

/// Tag of the stream of a distribution channel.
pub(crate) const DIST_TAG: &[u8] = b"barrel_p2p:dist";

/// How often the certificate on disk is looked at.
const CERTIFICATE_CHECK: Duration = Duration::from_secs(3600);

/// How long a peer that takes nothing keeps the node from ending.
const PATIENCE: Duration = Duration::from_millis(500);

/// Incoming dist streams that wait for an acceptor while the node boots.
const MAX_WAITING: usize = 64;

/// Handshakes that wait for their secret: bounded by the gate of the endpoint.
type Questions = BTreeMap<u64, SecretAnswer>;

/// Handle of an endpoint.
pub(crate) struct NodeHandle {
    shared: Arc<Shared>,
}

/// What the handle, its endpoint and the I/O thread share.
pub(crate) struct Shared {
    /// Who this node is.
    pub(crate) own: Own,
    /// Guards the gossip: `None` before it started and after the endpoint closed.
    pub(crate) gossip: Mutex<Option<gossip::Running>>,
    /// The streams of applications.
    pub(crate) pipes: Arc<Pipes>,
    owner: LocalPid,
    secrets: LocalPid,
    pub(crate) limits: Limits,
    /// Guards the endpoint: `None` before it started and after it closed.
    endpoint: Mutex<Option<Arc<Endpoint>>>,
    /// Guards the handle that messages carry; taken when the endpoint closes.
    handle: Mutex<Option<ResourceArc<NodeHandle>>>,
    /// Guards the questions that Erlang has not answered yet.
    questions: Mutex<(u64, Questions)>,
    /// Guards who hears of incoming dist streams, and those that wait for one.
    acceptor: Mutex<Acceptor>,
    /// Guards the claim to the keys of a member, which ends with the endpoint.
    claim: Mutex<Option<Arc<Claim>>>,
}

/// What the gossip node needs of the endpoint.
pub(crate) struct Own {
    pub(crate) name: PeerName,
    pub(crate) identity: Arc<Identity>,
    pub(crate) incarnation: u64,
    pub(crate) trust: Arc<TrustStore>,
    /// There is no endpoint and never will be one: the stores serve this VM alone.
    pub(crate) alone: bool,
}

#[derive(Default)]
struct Acceptor {
    pid: Option<LocalPid>,
    waiting: VecDeque<(ResourceArc<StreamHandle>, Peer)>,
}

/// How long peers may take to receive the rest when the owner has died. Its successor opens the
/// endpoint again, at the same port.
const AGAIN: Duration = Duration::from_millis(700);

#[rustler::resource_impl]
impl Resource for NodeHandle {
    fn down<'a>(&'a self, _env: Env<'a>, pid: LocalPid, _monitor: Monitor) {
        if pid == self.shared.owner {
            // Not here: a callback of the emulator must not wait.
            let shared = Arc::clone(&self.shared);
            std::thread::spawn(move || shared.close(AGAIN));
        } else {
            let mut acceptor = self.shared.acceptor.lock();
            if acceptor.pid == Some(pid) {
                acceptor.pid = None;
            }
        }
    }
}

impl NodeHandle {
    /// A handle whose endpoint is not open yet.
    fn create(own: Own, owner: LocalPid, secrets: LocalPid, limits: Limits) -> ResourceArc<Self> {
        let shared = Arc::new(Shared {
            own,
            gossip: Mutex::new(None),
            pipes: Arc::default(),
            owner,
            secrets,
            limits,
            endpoint: Mutex::new(None),
            handle: Mutex::new(None),
            questions: Mutex::default(),
            acceptor: Mutex::default(),
            claim: Mutex::default(),
        });
        let handle = ResourceArc::new(Self {
            shared: Arc::clone(&shared),
        });
        *shared.handle.lock() = Some(handle.clone());
        handle
    }

    /// The endpoint, while it is open.
    pub(crate) fn endpoint(&self) -> Option<Arc<Endpoint>> {
        self.shared.endpoint.lock().clone()
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Queue sizes of the channels of this endpoint.
    pub(crate) fn limits(&self) -> Limits {
        self.shared.limits
    }
}

impl Shared {
    fn close(&self, limit: Duration) {
        // its streams end in good order with it
        drop(self.gossip.lock().take());
        let endpoint = self.endpoint.lock().take();
        if let Some(endpoint) = endpoint {
            endpoint.shut_down(limit);
        }
        self.handle.lock().take();
        self.acceptor.lock().waiting.clear();
        self.questions.lock().1.clear();
        self.claim.lock().take();
    }

    fn running_gossip(&self) -> Option<barrel_quic::gossip::Gossip> {
        Some(self.gossip.lock().as_ref()?.gossip.clone())
    }

    pub(crate) fn tell(&self, to: &LocalPid, signal: impl Encoder) {
        let handle = self.handle.lock().clone();
        if let Some(handle) = handle {
            signal::send(to, handle, signal);
        }
    }
}

impl Upper for Shared {
    fn secret(&self, request: SecretRequest) {
        let id = {
            let (next, questions) = &mut *self.questions.lock();
            *next += 1;
            // Answers that nobody waits for any more.
            questions.retain(|_, answer| !answer.is_closed());
            questions.insert(*next, request.answer);
            *next
        };
        let name = request.name.to_string();
        self.tell(
            &self.secrets,
            build(|env| (atoms::secret(), id, text(env, &name)).encode(env)),
        );
    }

    fn incoming(&self, peer: &Peer, tag: &[u8], stream: Stream) -> Option<Arc<dyn StreamEvents>> {
        if tag == barrel_quic::gossip::TAG {
            return self.running_gossip()?.incoming(peer, stream);
        }
        if tag != DIST_TAG {
            return self.pipes.incoming(self, peer, tag, stream);
        }
        let mut acceptor = self.acceptor.lock();
        let owner = acceptor.pid.unwrap_or(self.owner);
        if acceptor.pid.is_none() && acceptor.waiting.len() >= MAX_WAITING {
            return None;
        }
        let (handle, channel) = StreamHandle::create(None, owner, self.limits)?;
        StreamHandle::meet(&channel, peer);
        channel.attach(stream);
        match acceptor.pid {
            Some(pid) => {
                drop(acceptor);
                self.tell(&pid, build(|env| incoming(env, &handle, peer)));
            }
            None => acceptor.waiting.push_back((handle, peer.clone())),
        }
        Some(channel)
    }

    fn outside_address(&self, name: &NodeName) -> Option<std::net::SocketAddr> {
        self.running_gossip()?.outside_address(name)
    }

    fn request_dial_back(&self, name: &NodeName, tag: &[u8]) {
        if let Some(gossip) = self.running_gossip() {
            gossip.request_dial_back(name, tag);
        }
    }

    fn up(&self, _link: LinkId, _peer: &Peer) {}

    fn down(&self, _link: LinkId, _peer: &Peer, _end: &LinkEnd) {}

    fn failed(&self, reason: &str) {
        self.tell(
            &self.owner,
            build(|env| (atoms::down(), text(env, reason)).encode(env)),
        );
        drop(self.gossip.lock().take());
        self.endpoint.lock().take();
        self.handle.lock().take();
    }
}

fn incoming<'a>(env: Env<'a>, handle: &ResourceArc<StreamHandle>, peer: &Peer) -> Term<'a> {
    (atoms::incoming(), handle.clone(), signal::peer(env, peer)).encode(env)
}

/// The options of `node_open/1`.
struct Options {
    name: PeerName,
    key_dir: Option<PathBuf>,
    cert_dir: Option<PathBuf>,
    owner: LocalPid,
    secrets: LocalPid,
    limits: Limits,
    config: Partial,
}

/// The numbers among them.
struct Partial {
    trust: Arc<TrustStore>,
    ip: Option<std::net::IpAddr>,
    ports: Vec<u16>,
    handshake_timeout: Duration,
    keep_alive: Duration,
    idle_timeout: Duration,
    icmp_hints: bool,
    migration: bool,
    path_watchdog: Option<Duration>,
    send_window: u64,
    receive_window: u32,
    max_datagram: u16,
    congestion: Congestion,
    threads: usize,
}

impl Options {
    fn decode(opts: Term<'_>) -> NifResult<Self> {
        let receive_window: u32 = field(opts, atoms::receive_window())?;
        let pull_budget: usize = field(opts, atoms::pull_budget())?;
        let client: bool = field(opts, atoms::client())?;
        let name: Binary<'_> = field(opts, atoms::name())?;
        let name = if client {
            PeerName::Client(HostName::parse(name.as_slice()).map_err(|_| Error::BadArg)?)
        } else {
            PeerName::Member(NodeName::parse(name.as_slice()).map_err(|_| Error::BadArg)?)
        };
        let trust: ResourceArc<TrustHandle> = field(opts, atoms::trust())?;
        Ok(Self {
            name,
            key_dir: directory(opts.map_get(atoms::key_dir())?)?,
            cert_dir: directory(opts.map_get(atoms::cert_dir())?)?,
            owner: field(opts, atoms::owner())?,
            secrets: field(opts, atoms::secrets())?,
            limits: Limits::new(pull_budget, receive_window as usize),
            config: Partial {
                trust: Arc::clone(trust.store()),
                ip: bind_ip(opts.map_get(atoms::ip())?)?,
                ports: field(opts, atoms::ports())?,
                handshake_timeout: millis(opts, atoms::handshake_timeout_ms())?,
                keep_alive: millis(opts, atoms::keep_alive_ms())?,
                idle_timeout: millis(opts, atoms::idle_timeout_ms())?,
                icmp_hints: field(opts, atoms::icmp_hints())?,
                migration: field(opts, atoms::migration())?,
                path_watchdog: Some(millis(opts, atoms::path_watchdog_ms())?)
                    .filter(|patience| !patience.is_zero()),
                send_window: field(opts, atoms::send_window())?,
                receive_window,
                max_datagram: field(opts, atoms::max_datagram())?,
                congestion: congestion(field(opts, atoms::congestion())?)?,
                threads: field(opts, atoms::threads())?,
            },
        })
    }
}

pub(crate) fn field<'a, T: Decoder<'a>>(opts: Term<'a>, key: Atom) -> NifResult<T> {
    opts.map_get(key)?.decode()
}

pub(crate) fn millis(opts: Term<'_>, key: Atom) -> NifResult<Duration> {
    Ok(Duration::from_millis(field(opts, key)?))
}

fn congestion(name: Atom) -> NifResult<Congestion> {
    if name == atoms::patient() {
        Ok(Congestion::Patient)
    } else if name == atoms::cubic() {
        Ok(Congestion::Cubic)
    } else if name == atoms::bbr() {
        Ok(Congestion::Bbr)
    } else {
        Err(Error::BadArg)
    }
}

fn bind_ip(term: Term<'_>) -> NifResult<Option<std::net::IpAddr>> {
    if term.decode::<Atom>().is_ok_and(|atom| atom == atoms::any()) {
        return Ok(None);
    }
    signal::parse_ip(term).map(Some)
}

/// A directory as a UTF-8 binary, or `undefined`.
pub(crate) fn directory(term: Term<'_>) -> NifResult<Option<PathBuf>> {
    defined(term).map(path).transpose()
}

/// `None` for `undefined`.
fn defined(term: Term<'_>) -> Option<Term<'_>> {
    let atom = term.decode::<Atom>();
    (atom.ok() != Some(atoms::undefined())).then_some(term)
}

/// A path as a UTF-8 binary.
pub(crate) fn path(term: Term<'_>) -> NifResult<PathBuf> {
    let binary: Binary<'_> = term.decode()?;
    let text = std::str::from_utf8(binary.as_slice()).map_err(|_| Error::BadArg)?;
    if text.is_empty() || text.contains('\0') {
        return Err(Error::BadArg);
    }
    Ok(PathBuf::from(text))
}

#[rustler::nif(schedule = "DirtyIo")]
fn node_open<'a>(env: Env<'a>, opts: Term<'a>) -> NifResult<Term<'a>> {
    let options = Options::decode(opts)?;
    let listen = matches!(options.name, PeerName::Member(_));
    // Under `strict' others need the key before they let this node in.
    let strict = matches!(
        options.config.trust.mode(),
        Mode::Strict | Mode::StrictVouched
    );
    let own_key = match own_key(options.key_dir.as_deref(), listen, strict) {
        Ok(found) => found,
        Err(error) => return Ok(failure(env, error.code(), &error.to_string())),
    };
    let OwnKey {
        identity,
        claim,
        incarnation,
        new_key,
    } = own_key;
    // A node that leaves no key leaves no certificate.
    let missing = |dir: &&PathBuf| new_key.is_some() && is_missing(dir);
    let cert_dir = options.cert_dir.as_ref().filter(|dir| !missing(dir));
    let material = match material(cert_dir.map(PathBuf::as_path)) {
        Ok(material) => material,
        Err(error) => return Ok(failure(env, error.code(), &error.to_string())),
    };
    if let Some(warning) = &material.warning {
        tracing::warn!(cause = %warning, "the certificate needs attention");
    }
    let key = identity.public();
    let written = new_key.is_none();
    let own = Own {
        name: options.name.clone(),
        identity: Arc::clone(&identity),
        incarnation,
        trust: Arc::clone(&options.config.trust),
        alone: false,
    };
    let handle = NodeHandle::create(own, options.owner, options.secrets, options.limits);
    let shared = Arc::clone(handle.shared());
    *shared.claim.lock() = claim;
    let config = Config {
        name: options.name,
        identity,
        new_key,
        incarnation,
        tls: material,
        cert_dir: options.cert_dir.map(|dir| (dir, CERTIFICATE_CHECK)),
        trust: options.config.trust,
        ip: options.config.ip,
        ports: options.config.ports,
        listen,
        handshake_timeout: options.config.handshake_timeout,
        keep_alive: options.config.keep_alive,
        idle_timeout: options.config.idle_timeout,
        icmp_hints: options.config.icmp_hints,
        migration: options.config.migration,
        path_watchdog: options.config.path_watchdog,
        patience: PATIENCE,
        send_window: options.config.send_window,
        receive_window: options.config.receive_window,
        max_datagram: options.config.max_datagram,
        congestion: options.config.congestion,
        threads: options.config.threads,
    };
    let endpoint = match Endpoint::start(config, Arc::clone(&shared) as _) {
        Ok(endpoint) => Arc::new(endpoint),
        Err(error) => {
            shared.handle.lock().take();
            let kind = match error {
                StartError::Bind(_) => "bind",
                StartError::System(_) => "system",
                StartError::Tls(_) => "tls",
            };
            return Ok(failure(env, kind, &error.to_string()));
        }
    };
    let port = endpoint.address().port();
    if let Some(bytes) = endpoint.small_buffer() {
        tracing::info!(
            bytes = bytes as u64,
            remedy = "raise net.core.rmem_max and net.core.wmem_max to 4194304",
            "the system gives small socket buffers; bulk transfers are slower"
        );
    }
    crate::halt::register(&endpoint);
    shared.pipes.begin(&endpoint);
    *shared.endpoint.lock() = Some(endpoint);
    if handle.monitor(Some(env), &shared.owner).is_none() {
        shared.close(Duration::ZERO);
        return Ok((atoms::error(), atoms::closed()).encode(env));
    }
    let info = signal::map(
        env,
        &[
            (atoms::port(), port.encode(env)),
            (atoms::key(), signal::binary(env, &key.0)),
            (atoms::incarnation(), incarnation.encode(env)),
            (atoms::written(), written.encode(env)),
        ],
    );
    Ok((atoms::ok(), handle, info).encode(env))
}

/// Who this node is.
struct OwnKey {
    identity: Arc<Identity>,
    claim: Option<Arc<Claim>>,
    incarnation: u64,
    /// As long as the key is in memory alone.
    new_key: Option<Arc<NewKey>>,
}

/// Nothing is there. What cannot be looked at is an error for whoever reads it.
fn is_missing(dir: &Path) -> bool {
    matches!(dir.try_exists(), Ok(false))
}

/// Clients may share a directory: each remote shell of an operator is one. A member without a
/// directory gets one when it has shown that it stays, or `at_once`.
fn own_key(dir: Option<&Path>, member: bool, at_once: bool) -> Result<OwnKey, keydir::KeyDirError> {
    let wall_ms = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64);
    if let Some(new) = dir
        .filter(|_| member && !at_once)
        .map(NewKey::of)
        .transpose()?
        .flatten()
    {
        return Ok(OwnKey {
            identity: Arc::clone(new.identity()),
            claim: None,
            incarnation: new.next_incarnation(wall_ms),
            new_key: Some(new),
        });
    }
    let identity = match dir {
        Some(dir) => keydir::load_or_generate(dir)?,
        None => Identity::generate().map_err(|_| keydir::KeyDirError::Random)?,
    };
    Ok(OwnKey {
        identity: Arc::new(identity),
        claim: dir.filter(|_| member).map(keydir::claim).transpose()?,
        incarnation: keydir::next_incarnation(dir, wall_ms)?,
        new_key: None,
    })
}

fn material(dir: Option<&Path>) -> Result<TlsMaterial, certs::CertError> {
    match dir {
        Some(dir) => certs::load_or_generate(dir, SystemTime::now()),
        None => certs::ephemeral(SystemTime::now()),
    }
}

/// A handle without an endpoint, for a VM that is not distributed.
#[rustler::nif]
fn node_alone<'a>(env: Env<'a>, name: Binary<'a>, owner: LocalPid) -> NifResult<Term<'a>> {
    let name = NodeName::parse(name.as_slice()).map_err(|_| Error::BadArg)?;
    let OwnKey {
        identity,
        incarnation,
        ..
    } = match own_key(None, true, true) {
        Ok(found) => found,
        Err(error) => return Ok(failure(env, error.code(), &error.to_string())),
    };
    let trust = match TrustStore::open(None, Mode::Strict, 0) {
        Ok(trust) => trust,
        Err(fault) => return Ok(failure(env, fault.code(), &fault.to_string())),
    };
    let own = Own {
        name: PeerName::Member(name),
        identity,
        incarnation,
        trust: Arc::new(trust),
        alone: true,
    };
    let handle = NodeHandle::create(own, owner, owner, Limits::new(0, 0));
    if handle.monitor(Some(env), &owner).is_none() {
        handle.shared.close(Duration::ZERO);
        return Ok((atoms::error(), atoms::closed()).encode(env));
    }
    Ok((atoms::ok(), handle).encode(env))
}

#[rustler::nif(schedule = "DirtyIo")]
fn node_close(node: ResourceArc<NodeHandle>, ms: u64) -> Atom {
    node.shared.close(Duration::from_millis(ms));
    atoms::ok()
}

#[rustler::nif]
fn node_acceptor<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, pid: LocalPid) -> Term<'a> {
    if node.endpoint().is_none() || node.monitor(Some(env), &pid).is_none() {
        return (atoms::error(), atoms::closed()).encode(env);
    }
    let waiting = {
        let mut acceptor = node.shared.acceptor.lock();
        acceptor.pid = Some(pid);
        std::mem::take(&mut acceptor.waiting)
    };
    for (stream, peer) in waiting {
        let signal = incoming(env, &stream, &peer);
        let message = (atoms::barrel_p2p(), node.clone(), signal).encode(env);
        // A dead acceptor is replaced; its streams end with their setup time.
        let _ = env.send(&pid, message);
    }
    atoms::ok().encode(env)
}

#[rustler::nif]
fn node_secret(node: ResourceArc<NodeHandle>, id: u64, secrets: Vec<Binary<'_>>) -> Atom {
    let answer = node.shared.questions.lock().1.remove(&id);
    if let Some(answer) = answer {
        // The handshake may have ended meanwhile.
        let secrets = secrets.iter();
        let _ = answer.send(
            secrets
                .filter_map(|secret| Secret::new(secret.as_slice()))
                .collect(),
        );
    }
    atoms::ok()
}

#[rustler::nif]
fn node_info<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>) -> Term<'a> {
    let Some(endpoint) = node.endpoint() else {
        return (atoms::error(), atoms::closed()).encode(env);
    };
    let counters = endpoint.counters();
    let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
    let outcomes = endpoint.handshakes().into_iter();
    let handshakes: Vec<(Atom, u64)> = outcomes
        .map(|(outcome, count)| (signal::atom(env, outcome), count))
        .collect();
    let (moved, failed) = endpoint.migrations();
    let migrations = [(atoms::moved(), moved), (atoms::failed(), failed)];
    let small_buffer = match endpoint.small_buffer() {
        Some(bytes) => bytes.encode(env),
        None => atoms::undefined().encode(env),
    };
    signal::map(
        env,
        &[
            (
                atoms::address(),
                signal::socket_address(env, endpoint.address()),
            ),
            (atoms::links(), endpoint.link_count().encode(env)),
            (atoms::small_buffer(), small_buffer),
            (atoms::handshakes(), handshakes.encode(env)),
            (atoms::migrations(), migrations.encode(env)),
            (atoms::sent_bytes(), read(&counters.sent_bytes).encode(env)),
            (
                atoms::received_bytes(),
                read(&counters.received_bytes).encode(env),
            ),
        ],
    )
}

/// Replaces the certificate of a directory, and that of the endpoint that uses it, if one does.
#[rustler::nif(schedule = "DirtyIo")]
fn rotate_certificate<'a>(env: Env<'a>, dir: Term<'a>, node: Term<'a>) -> NifResult<Term<'a>> {
    let node = defined(node).map(|node| node.decode::<ResourceArc<NodeHandle>>());
    let node = node.transpose()?;
    let (material, backup) = match certs::rotate(&path(dir)?, SystemTime::now()) {
        Ok(rotated) => rotated,
        Err(error) => return Ok(failure(env, error.code(), &error.to_string())),
    };
    let endpoint = node.and_then(|node| node.endpoint());
    if let Some(Err(error)) = endpoint.map(|endpoint| endpoint.set_certificate(&material)) {
        return Ok(failure(env, "tls", &error));
    }
    Ok((atoms::ok(), text(env, &backup.to_string_lossy())).encode(env))
}

/// Writes key and certificate of a new node, which has them in memory alone until it has shown that
/// it stays.
#[rustler::nif(schedule = "DirtyIo")]
fn node_write_key<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    cert_dir: Term<'a>,
) -> NifResult<Term<'a>> {
    let cert_dir = directory(cert_dir)?;
    let Some(endpoint) = node.endpoint() else {
        return Ok((atoms::error(), atoms::closed()).encode(env));
    };
    if let Err(error) = endpoint.write_key() {
        return Ok(failure(env, error.code(), &error.to_string()));
    }
    let Some(cert_dir) = cert_dir.filter(|dir| is_missing(dir)) else {
        return Ok(atoms::ok().encode(env));
    };
    let material = match certs::load_or_generate(&cert_dir, SystemTime::now()) {
        Ok(material) => material,
        Err(error) => return Ok(failure(env, error.code(), &error.to_string())),
    };
    Ok(match endpoint.set_certificate(&material) {
        Ok(()) => atoms::ok().encode(env),
        Err(error) => failure(env, "tls", &error),
    })
}

/// After a change of the trust store.
#[rustler::nif(schedule = "DirtyIo")]
fn node_distrust<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    name: Term<'a>,
) -> NifResult<Term<'a>> {
    let name = defined(name).map(|name| name.decode::<Binary<'a>>());
    let name = name
        .transpose()?
        .map(|name| NodeName::parse(name.as_slice()));
    let name = name.transpose().map_err(|_| Error::BadArg)?;
    let Some(endpoint) = node.endpoint() else {
        return Ok((atoms::error(), atoms::closed()).encode(env));
    };
    endpoint.distrust(name.as_ref());
    if let Some(running) = node.shared.gossip.lock().as_ref() {
        // A node that has too much to do judges each record as it is renewed.
        let _ = running.gossip.distrust(name);
    }
    Ok(atoms::ok().encode(env))
}

/// Answers the caller with `{barrel_p2p, Node, {migrated, Tag, Result}}`.
#[rustler::nif]
fn node_migrate<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    tag: u64,
    name: Binary<'a>,
    local: Term<'a>,
    timeout_ms: u64,
) -> NifResult<Term<'a>> {
    let name = NodeName::parse(name.as_slice()).map_err(|_| Error::BadArg)?;
    let local = defined(local).map(signal::parse_socket_address);
    let (local, caller, handle) = (local.transpose()?, env.pid(), node.clone());
    let Some(endpoint) = node.endpoint() else {
        return Ok((atoms::error(), atoms::closed()).encode(env));
    };
    let limit = Duration::from_millis(timeout_ms);
    endpoint.migrate(name, local, limit, move |moved| {
        let result = build(|env| match &moved {
            Ok(()) => atoms::ok().encode(env),
            Err(MigrateError::Bind(cause)) => failure(env, "bind", cause),
            Err(error) => (atoms::error(), signal::atom(env, error.as_str())).encode(env),
        });
        signal::send(&caller, handle, (atoms::migrated(), tag, result));
    });
    Ok(atoms::ok().encode(env))
}

/// Drops what goes to or comes from these addresses: for tests.
#[rustler::nif]
fn node_cut<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    addresses: crate::gossip::Addresses,
) -> Term<'a> {
    let Some(endpoint) = node.endpoint() else {
        return (atoms::error(), atoms::closed()).encode(env);
    };
    endpoint.cut(addresses.0);
    atoms::ok().encode(env)
}

fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}

/// Dirty, because it waits for the lock of each link.
#[rustler::nif(schedule = "DirtyIo")]
fn node_links<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>) -> Vec<Term<'a>> {
    let Some(endpoint) = node.endpoint() else {
        return Vec::new();
    };
    let put = |map: Term<'a>, key: Atom, value: Term<'a>| map.map_put(key, value).unwrap_or(map);
    let links = endpoint.links().into_iter().map(|link| {
        [
            (atoms::address(), signal::socket_address(env, link.remote)),
            (atoms::local(), signal::socket_address(env, link.local)),
            (atoms::streams(), link.streams.encode(env)),
            (atoms::draining(), link.draining.encode(env)),
            (atoms::rtt_us(), micros(link.rtt).encode(env)),
            (
                atoms::latest_rtt_us(),
                micros(link.trips.latest).encode(env),
            ),
            (atoms::min_rtt_us(), micros(link.trips.shortest).encode(env)),
            (
                atoms::rtt_var_us(),
                micros(link.trips.variation).encode(env),
            ),
            (atoms::in_flight(), link.trips.in_flight.encode(env)),
            (atoms::mtu(), link.mtu.encode(env)),
            (atoms::cwnd(), link.cwnd.encode(env)),
            (atoms::sent_bytes(), link.sent_bytes.encode(env)),
            (atoms::received_bytes(), link.received_bytes.encode(env)),
            (atoms::sent_packets(), link.sent_packets.encode(env)),
            (atoms::lost_packets(), link.lost_packets.encode(env)),
            (atoms::doubts(), link.doubts.encode(env)),
        ]
        .into_iter()
        .fold(signal::peer(env, &link.peer), |map, (key, value)| {
            put(map, key, value)
        })
    });
    links.collect()
}
