//! Opening, closing and controlling the endpoint: most of the functions `node_*`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use barrel_quic::endpoint::{
    Config, Congestion, CutPaths, Endpoint, OwnSocketRule, StartError, TunnelConfig,
};
use barrel_quic::identity::certs::{self, TlsMaterial};
use barrel_quic::identity::keydir::KeyDirError;
use barrel_quic::identity::name::{HostName, NodeName, PeerName};
use barrel_quic::identity::ownkey::{KeySource, OwnKey};
use barrel_quic::identity::token::TokenTrust;
use barrel_quic::identity::trust::{Mode, TrustStore};
use barrel_quic::seam::MigrateError;
use barrel_quic::stream::channel::Limits;
use rustler::{Atom, Binary, Encoder, Env, Error, LocalPid, NifResult, ResourceArc, Term};

use crate::args::{Addresses, defined, directory, field, millis, optional, path};
use crate::node_handle::{LocalNode, NodeHandle};
use crate::signal::{self, atoms, build, failure, text};
use crate::token::TokenHandle;
use crate::trust::TrustHandle;

/// Interval between checks of the certificate on disk.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// How long a shutdown waits for a peer that accepts no data.
const STALLED_PEER_TIMEOUT: Duration = Duration::from_millis(500);

/// The options of `node_open/1` that are not passed straight to [`Config`].
struct Options {
    name: PeerName,
    key_file: Option<PathBuf>,
    key_dir: Option<PathBuf>,
    cert_dir: Option<PathBuf>,
    owner: LocalPid,
    secrets: LocalPid,
    limits: Limits,
    trust: Arc<TrustStore>,
    tokens: Option<Arc<TokenTrust>>,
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
        let tokens = optional(opts, atoms::tokens()).map(Term::decode::<ResourceArc<TokenHandle>>);
        Ok(Self {
            name,
            key_file: optional(opts, atoms::key_file()).map(path).transpose()?,
            key_dir: directory(opts.map_get(atoms::key_dir())?)?,
            cert_dir: directory(opts.map_get(atoms::cert_dir())?)?,
            owner: field(opts, atoms::owner())?,
            secrets: field(opts, atoms::secrets())?,
            limits: Limits::new(pull_budget, receive_window as usize),
            trust: Arc::clone(trust.store()),
            tokens: tokens.transpose()?.map(|tokens| Arc::clone(&tokens.0)),
        })
    }
}

fn decode_congestion(name: Atom) -> NifResult<Congestion> {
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

fn decode_bind_ip(term: Term<'_>) -> NifResult<Option<std::net::IpAddr>> {
    if term.decode::<Atom>().is_ok_and(|atom| atom == atoms::any()) {
        return Ok(None);
    }
    signal::parse_ip(term).map(Some)
}

fn decode_tunnels(opts: Term<'_>, listen: bool) -> NifResult<TunnelConfig> {
    let relay = optional(opts, atoms::relay()).map_or(Ok(true), Term::decode)?;
    Ok(TunnelConfig {
        tcp_port: optional(opts, atoms::tcp_port())
            .map(Term::decode)
            .transpose()?,
        relay: relay && listen,
        relay_rate: optional(opts, atoms::relay_rate())
            .map(Term::decode)
            .transpose()?,
        via: optional(opts, atoms::via()).map(Term::decode).transpose()?,
    })
}

#[derive(rustler::NifMap)]
#[rustler(encode)]
struct OpenedMap<'a> {
    port: u16,
    key: Term<'a>,
    incarnation: u64,
    written: bool,
}

#[rustler::nif(schedule = "DirtyIo")]
fn node_open<'a>(env: Env<'a>, opts: Term<'a>) -> NifResult<Term<'a>> {
    let options = Options::decode(opts)?;
    let listen = matches!(options.name, PeerName::Member(_));
    // In strict mode the key is written at once: other nodes must pin it before this one connects.
    let strict = matches!(options.trust.mode(), Mode::Strict | Mode::StrictVouched);
    let source = KeySource {
        file: options.key_file.as_deref(),
        dir: options.key_dir.as_deref(),
        member: listen,
        write_now: strict,
    };
    let own_key = match load_own_key(source) {
        Ok(found) => found,
        Err(error) => return Ok(failure(env, error.code(), &error.to_string())),
    };
    let OwnKey {
        identity,
        claim,
        incarnation,
        new_key,
    } = own_key;
    // While the key is only in memory, do not create the certificate directory either.
    let missing = |dir: &&PathBuf| new_key.is_some() && is_missing(dir);
    let cert_dir = options.cert_dir.as_ref().filter(|dir| !missing(dir));
    let material = match load_tls_material(cert_dir.map(PathBuf::as_path)) {
        Ok(material) => material,
        Err(error) => return Ok(failure(env, error.code(), &error.to_string())),
    };
    if let Some(warning) = &material.warning {
        tracing::warn!(cause = %warning, "the certificate needs attention");
    }
    let key = identity.public();
    let written = new_key.is_none();
    let local_node = LocalNode {
        name: options.name.clone(),
        identity: Arc::clone(&identity),
        incarnation,
        trust: Arc::clone(&options.trust),
        tokens: options.tokens.clone(),
        alone: false,
    };
    let config = Config {
        name: options.name,
        identity,
        new_key,
        hidden: optional(opts, atoms::hidden()).map_or(Ok(false), Term::decode)?,
        incarnation,
        tls: material,
        cert_dir: options
            .cert_dir
            .map(|dir| (dir, CERTIFICATE_CHECK_INTERVAL)),
        trust: options.trust,
        tokens: options.tokens,
        ip: decode_bind_ip(opts.map_get(atoms::ip())?)?,
        device: optional(opts, atoms::device())
            .map(Term::decode)
            .transpose()?,
        ports: field(opts, atoms::ports())?,
        listen,
        handshake_timeout: millis(opts, atoms::handshake_timeout_ms())?,
        longest_dial: millis(opts, atoms::longest_dial_ms())?,
        longest_hang: millis(opts, atoms::longest_hang_ms())?,
        keep_alive: millis(opts, atoms::keep_alive_ms())?,
        is_keep_alive_fixed: field(opts, atoms::keep_alive_fixed())?,
        idle_timeout: millis(opts, atoms::idle_timeout_ms())?,
        own_sockets: OwnSocketRule::from_environment(),
        icmp_hints: field(opts, atoms::icmp_hints())?,
        migration: field(opts, atoms::migration())?,
        path_watchdog: Some(millis(opts, atoms::path_watchdog_ms())?)
            .filter(|timeout| !timeout.is_zero()),
        shutdown_stall_timeout: STALLED_PEER_TIMEOUT,
        send_window: field(opts, atoms::send_window())?,
        receive_window: field(opts, atoms::receive_window())?,
        max_datagram: field(opts, atoms::max_datagram())?,
        congestion: decode_congestion(field(opts, atoms::congestion())?)?,
        threads: field(opts, atoms::threads())?,
        tunnels: decode_tunnels(opts, listen)?,
    };
    let handle = NodeHandle::create(local_node, options.owner, options.secrets, options.limits);
    let shared = Arc::clone(handle.shared());
    *shared.claim.lock() = claim;
    let endpoint = match Endpoint::start(config, Arc::clone(&shared) as _) {
        Ok(endpoint) => Arc::new(endpoint),
        Err(error) => {
            shared.handle.lock().take();
            let kind = match error {
                StartError::Bind(_) | StartError::BindTcp(..) => "bind",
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
            remedy = if cfg!(target_os = "linux") {
                "raise net.core.rmem_max and net.core.wmem_max to 4194304"
            } else {
                "raise kern.ipc.maxsockbuf to 8388608"
            },
            "the system gives small socket buffers; bulk transfers are slower"
        );
    }
    crate::halt::register(&endpoint, &shared.streams);
    shared.streams.set_endpoint(&endpoint);
    *shared.endpoint.lock() = Some(endpoint);
    if handle.monitor(Some(env), &shared.owner).is_none() {
        shared.close(Duration::ZERO);
        return Ok((atoms::error(), atoms::closed()).encode(env));
    }
    let info = OpenedMap {
        port,
        key: signal::binary(env, &key.0),
        incarnation,
        written,
    }
    .encode(env);
    Ok((atoms::ok(), handle, info).encode(env))
}

/// Returns true if `dir` is known not to exist. Other errors surface when it is read.
fn is_missing(dir: &Path) -> bool {
    matches!(dir.try_exists(), Ok(false))
}

fn load_own_key(source: KeySource<'_>) -> Result<OwnKey, KeyDirError> {
    let wall_ms = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64);
    OwnKey::load(source, wall_ms)
}

fn load_tls_material(dir: Option<&Path>) -> Result<TlsMaterial, certs::CertError> {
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
    } = match load_own_key(KeySource::default()) {
        Ok(found) => found,
        Err(error) => return Ok(failure(env, error.code(), &error.to_string())),
    };
    let trust = match TrustStore::open(None, Mode::Strict, 0) {
        Ok(trust) => trust,
        Err(fault) => return Ok(failure(env, fault.code(), &fault.to_string())),
    };
    let local_node = LocalNode {
        name: PeerName::Member(name),
        identity,
        incarnation,
        trust: Arc::new(trust),
        tokens: None,
        alone: true,
    };
    let handle = NodeHandle::create(local_node, owner, owner, Limits::new(0, 0));
    if handle.monitor(Some(env), &owner).is_none() {
        handle.shared().close(Duration::ZERO);
        return Ok((atoms::error(), atoms::closed()).encode(env));
    }
    Ok((atoms::ok(), handle).encode(env))
}

#[rustler::nif(schedule = "DirtyIo")]
fn node_close(node: ResourceArc<NodeHandle>, ms: u64) -> Atom {
    node.shared().close(Duration::from_millis(ms));
    atoms::ok()
}

/// Replaces the certificate in a directory, and in the endpoint `node` unless that is `undefined`.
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

/// Writes the key and certificate of a new node, which until now were only in memory.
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

/// Closes links to nodes that are no longer trusted. Called after a change of the trust store.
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
    endpoint.close_distrusted(name.as_ref());
    if let Some(running) = node.shared().gossip.lock().as_ref() {
        // If the gossip node is busy, it checks each member when that member's record is renewed.
        let _ = running.gossip.recheck_trust(name);
    }
    Ok(atoms::ok().encode(env))
}

/// Closes the links to a name. Dirty, because closing waits for the lock of each link.
#[rustler::nif(schedule = "DirtyIo")]
fn node_exclude(node: ResourceArc<NodeHandle>, name: &str) -> rustler::Atom {
    if let Some(endpoint) = node.endpoint() {
        endpoint.close_excluded(name);
    }
    atoms::ok()
}

/// Replies with `{barrel_p2p, Node, {migrated, Tag, Result}}`.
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

#[rustler::nif]
fn node_idle_timeout<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, ms: u64) -> Term<'a> {
    let Some(endpoint) = node.endpoint() else {
        return (atoms::error(), atoms::closed()).encode(env);
    };
    endpoint.set_idle_timeout(Duration::from_millis(ms));
    atoms::ok().encode(env)
}

/// Drops all datagrams to and from these addresses, or with `{direct, Addresses}` only direct ones. For tests.
#[rustler::nif]
fn node_cut<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, cut: Term<'a>) -> NifResult<Term<'a>> {
    let (paths, addresses): (_, Addresses) = match cut.decode::<(Atom, Term<'a>)>() {
        Ok((kind, addresses)) if kind == atoms::direct() => (CutPaths::Direct, addresses.decode()?),
        _ => (CutPaths::All, cut.decode()?),
    };
    let Some(endpoint) = node.endpoint() else {
        return Ok((atoms::error(), atoms::closed()).encode(env));
    };
    endpoint.cut(paths, addresses.0);
    Ok(atoms::ok().encode(env))
}
