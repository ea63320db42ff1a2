//! Messages to Erlang, `{barrel_p2p, Handle, Signal}`, and conversions of common types to and
//! from terms.

use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};

use barrel_quic::identity::name::PeerName;
use barrel_quic::seam::{Code, LinkEnd, OpenError, Peer, StreamEnd};
use rustler::types::tuple::make_tuple;
use rustler::{Atom, Encoder, Env, Error, LocalPid, NewBinary, NifResult, OwnedEnv, Term};

pub(crate) mod atoms {
    rustler::atoms! {
        ok, error, undefined, any, barrel_p2p, log,
        // signals
        identified, migrated, ready, readable, writable, closed, failed, down, up, incoming, wake, secret,
        withdrawn,
        // return values
        busy, not_found, no_secret, stale, duplicate_name, intact, restored, released, no_address, no_acceptor, timeout, connect, auth,
        refused, link, handshake, unreachable_ = "unreachable", endpoint,
        // close reasons
        finished, unread, reset, local, protocol, panicked, peer_shutdown, idle_timeout, peer_restarted, transport,
        // map keys
        name, client, key, address, native,
        streams, draining, moved, silent_us, latest_rtt_us, min_rtt_us, rtt_var_us, in_flight, rtt_us, mtu, key_exchange, cwnd, sent_bytes, received_bytes, sent_packets, lost_packets, doubts,
        key_file, key_dir, cert_dir, trust, ip, ports, listen, owner, secrets, handshake_timeout_ms, keep_alive_ms,
        idle_timeout_ms, icmp_hints, migration, path_watchdog_ms, threads, send_window, receive_window, pull_budget, max_datagram,
        congestion, patient, cubic, bbr,
        device, token, tokens,
        tcp, tcp_port, relay, relay_rate, via, path, direct,
        udp, keep_alive_fixed, longest_dial_ms, longest_hang_ms, check_vm, older_release,
        addresses, timeout_ms,
        input, output, both, forced, tofu, strict, strict_vouched, off, new, replace,
        // application streams
        barrel_p2p_stream, data, fin, passive, normal, wait, full, once, held, einval, not_owner, opened,
        open, unused, pending, done, too_many_streams,
        // gossip
        dial_info, events, restarted, views, tree, sync_lags, members, services, maps, written, joined, left, contact_joined, join_failed, peer_up, peer_down, node_up, node_down,
        member, member_gone, questioned, reported_dead, hidden,
        partitioned, service_up, service_down, services_reset, services_complete, broadcast,
        accepted, entry_up, entry_down, internal_broadcast,
        map_put, map_removed, map_ready, map_progress, map_unread, map_read, sorted, text, file,
        more, disk, data_dir, persist, prune_on_peer_down, tombstone_ttl_ms,
        active_size, small_cluster_size, passive_size, arwl, prwl, shuffle_length, shuffle_period_ms,
        probe_period_ms, suspect_timeout_ms, max_members, max_names, departed_ttl_ms, max_clock_drift_ms, contact_retry_ms, contacts, drain_timeout_ms,
        broadcasts, eager_peers, lazy_peers, cached_messages, pending_ihaves, gossip_sent, gossip_received,
        duplicates, ihave_sent, ihave_received, graft_sent, graft_received, prune_sent, prune_received, lost,
        // log levels
        warning, notice, info, debug, none, econnrefused, no_route, own_address,
    }
}

thread_local! {
    /// One message environment per native thread; cleared after each message.
    static MESSAGE_ENV: RefCell<OwnedEnv> = RefCell::new(OwnedEnv::new());
}

/// Sends `{barrel_p2p, Handle, Signal}`. Must be called on a native thread, not on a scheduler.
///
/// A message to a dead process is dropped; the monitor on that process cleans up.
pub(crate) fn send(to: &LocalPid, handle: impl Encoder, signal: impl Encoder) {
    send_as(atoms::barrel_p2p(), to, handle, signal);
}

/// Like [`send`], with `name` as the first element of the tuple.
pub(crate) fn send_as(name: Atom, to: &LocalPid, handle: impl Encoder, signal: impl Encoder) {
    MESSAGE_ENV.with_borrow_mut(|message_env| {
        let _ = message_env.send_and_clear(to, |env| {
            make_tuple(
                env,
                &[name.to_term(env), handle.encode(env), signal.encode(env)],
            )
        });
    });
}

/// A signal whose term is built by a closure, in the environment of its message.
pub(crate) struct Build<F>(F);

/// Wraps a closure that builds a term as an [`Encoder`].
pub(crate) fn build<F>(function: F) -> Build<F>
where
    F: for<'a> Fn(Env<'a>) -> Term<'a>,
{
    Build(function)
}

impl<F> Encoder for Build<F>
where
    F: for<'a> Fn(Env<'a>) -> Term<'a>,
{
    fn encode<'a>(&self, env: Env<'a>) -> Term<'a> {
        (self.0)(env)
    }
}

/// Bytes as an Erlang binary.
pub(crate) fn binary<'a>(env: Env<'a>, bytes: &[u8]) -> Term<'a> {
    NewBinary::from_slice(env, bytes).into()
}

/// Text as an Erlang binary.
pub(crate) fn text<'a>(env: Env<'a>, text: &str) -> Term<'a> {
    binary(env, text.as_bytes())
}

/// Builds `{error, {Kind, Text}}`, where `Text` is meant for an operator.
pub(crate) fn failure<'a>(env: Env<'a>, kind: &str, cause: &str) -> Term<'a> {
    let kind = atom(env, kind);
    (atoms::error(), (kind, text(env, cause))).encode(env)
}

/// Creates an atom. Atoms are never freed, so `name` must not come from the network.
pub(crate) fn atom(env: Env<'_>, name: &str) -> Atom {
    Atom::from_str(env, name).unwrap_or_else(|_| atoms::error())
}

/// An IP address as `inet:ip_address()`.
pub(crate) fn ip<'a>(env: Env<'a>, ip: IpAddr) -> Term<'a> {
    let parts: Vec<Term<'a>> = match ip {
        IpAddr::V4(v4) => v4.octets().iter().map(|part| part.encode(env)).collect(),
        IpAddr::V6(v6) => v6.segments().iter().map(|part| part.encode(env)).collect(),
    };
    make_tuple(env, &parts)
}

/// A socket address as `{inet:ip_address(), Port}`. An IPv4-mapped IPv6 address becomes an
/// IPv4 address.
pub(crate) fn socket_address<'a>(env: Env<'a>, address: SocketAddr) -> Term<'a> {
    (ip(env, address.ip().to_canonical()), address.port()).encode(env)
}

/// `inet:ip_address()` as an IP address.
pub(crate) fn parse_ip(term: Term<'_>) -> NifResult<IpAddr> {
    let parts = rustler::types::tuple::get_tuple(term)?;
    let part = |n: usize| parts[n].decode::<u16>();
    match parts.len() {
        4 => {
            let mut octets = [0; 4];
            for (n, octet) in octets.iter_mut().enumerate() {
                *octet = u8::try_from(part(n)?).map_err(|_| Error::BadArg)?;
            }
            Ok(octets.into())
        }
        8 => {
            let mut segments = [0; 8];
            for (n, segment) in segments.iter_mut().enumerate() {
                *segment = part(n)?;
            }
            Ok(segments.into())
        }
        _ => Err(Error::BadArg),
    }
}

/// `{inet:ip_address(), Port}` as a socket address.
pub(crate) fn parse_socket_address(term: Term<'_>) -> NifResult<SocketAddr> {
    let (ip, port): (Term<'_>, u16) = term.decode()?;
    Ok(SocketAddr::new(parse_ip(ip)?, port))
}

#[derive(rustler::NifMap)]
#[rustler(encode)]
struct PeerMap<'a> {
    name: Term<'a>,
    client: bool,
    key: Term<'a>,
    incarnation: u64,
    address: Term<'a>,
    dialled: bool,
    features: u64,
}

/// A peer as `barrel_p2p_nif:peer()`.
pub(crate) fn peer<'a>(env: Env<'a>, peer: &Peer) -> Term<'a> {
    let name = match &peer.name {
        PeerName::Member(name) => name.as_str(),
        PeerName::Client(host) => host.as_str(),
    };
    let client = matches!(peer.name, PeerName::Client(_));
    PeerMap {
        name: text(env, name),
        client,
        key: binary(env, &peer.key.0),
        incarnation: peer.incarnation,
        address: socket_address(env, peer.address),
        dialled: peer.dialled,
        features: peer.features,
    }
    .encode(env)
}

/// A map with atom keys.
pub(crate) fn map<'a>(env: Env<'a>, pairs: &[(Atom, Term<'a>)]) -> Term<'a> {
    pairs.iter().fold(Term::map_new(env), |map, (key, value)| {
        // Fails only if the term is not a map.
        map.map_put(*key, *value).unwrap_or(map)
    })
}

/// Why a link ended, as a term.
pub(crate) fn link_end<'a>(env: Env<'a>, end: &LinkEnd) -> Term<'a> {
    match end {
        LinkEnd::PeerShutdown => atoms::peer_shutdown().encode(env),
        LinkEnd::PeerClosed(code) => (atoms::refused(), self::code(env, *code)).encode(env),
        LinkEnd::Timeout => atoms::idle_timeout().encode(env),
        LinkEnd::Reset => atoms::peer_restarted().encode(env),
        LinkEnd::Local(code) => (atoms::local(), self::code(env, *code)).encode(env),
        LinkEnd::Transport(cause) => (atoms::transport(), text(env, cause)).encode(env),
        LinkEnd::Panicked => atoms::panicked().encode(env),
    }
}

/// Why a stream ended, as a term.
pub(crate) fn stream_end<'a>(env: Env<'a>, end: &StreamEnd) -> Term<'a> {
    match end {
        StreamEnd::Finished => atoms::finished().encode(env),
        StreamEnd::Unread => atoms::unread().encode(env),
        StreamEnd::Reset(code) => (atoms::reset(), code).encode(env),
        StreamEnd::Local => atoms::local().encode(env),
        StreamEnd::Link(end) => (atoms::link(), link_end(env, end)).encode(env),
        StreamEnd::Protocol(how) => (atoms::protocol(), text(env, how)).encode(env),
        StreamEnd::Panicked => atoms::panicked().encode(env),
    }
}

/// Why a stream was not opened, as a term.
pub(crate) fn open_error<'a>(env: Env<'a>, error: &OpenError) -> Term<'a> {
    match error {
        OpenError::NoAddress => atoms::no_address().encode(env),
        OpenError::NoSecret => (atoms::auth(), atoms::no_secret()).encode(env),
        OpenError::Unreachable(tried) => {
            let tried: Vec<Term<'a>> = tried.iter().map(|one| socket_address(env, *one)).collect();
            (atoms::connect(), (atoms::unreachable_(), tried)).encode(env)
        }
        OpenError::ClosedPort(address) => (
            atoms::connect(),
            (atoms::econnrefused(), socket_address(env, *address)),
        )
            .encode(env),
        OpenError::NoRoute(address) => (
            atoms::connect(),
            (atoms::no_route(), socket_address(env, *address)),
        )
            .encode(env),
        OpenError::OwnAddress(address) => (
            atoms::connect(),
            (atoms::own_address(), socket_address(env, *address)),
        )
            .encode(env),
        OpenError::RefusedByPeer(code) => {
            (atoms::auth(), (atoms::refused(), self::code(env, *code))).encode(env)
        }
        OpenError::RefusedHere(code) => (atoms::auth(), self::code(env, *code)).encode(env),
        OpenError::OlderRelease => (atoms::auth(), atoms::older_release()).encode(env),
        OpenError::Link(end) => (atoms::connect(), link_end(env, end)).encode(env),
        OpenError::NoAcceptor => atoms::no_acceptor().encode(env),
        OpenError::TooManyStreams => atoms::too_many_streams().encode(env),
        OpenError::Timeout => atoms::timeout().encode(env),
        OpenError::Handshake(cause) => {
            (atoms::connect(), (atoms::handshake(), text(env, cause))).encode(env)
        }
        OpenError::Tcp(cause) => (atoms::connect(), (atoms::tcp(), text(env, cause))).encode(env),
        OpenError::Closed => atoms::closed().encode(env),
    }
}

fn code(env: Env<'_>, code: Code) -> Atom {
    atom(env, code.as_str())
}

/// Returns true on a thread that ERTS did not create.
pub(crate) fn on_native_thread() -> bool {
    crate::raw::thread_type() == 0
}
