//! Statistics of the endpoint and its links: `node_info`, `node_socket_drops` and `node_links`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use barrel_quic::seam::{LinkPath, LinkStats};
use rustler::{Atom, Encoder, Env, ResourceArc, Term};

use crate::node_handle::NodeHandle;
use crate::signal::{self, atoms};

#[rustler::nif(schedule = "DirtyIo")]
fn node_socket_drops<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>) -> Term<'a> {
    let drops = node.endpoint().and_then(|endpoint| endpoint.socket_drops());
    or_undefined(env, drops)
}

#[derive(rustler::NifMap)]
#[rustler(encode)]
struct EndpointMap<'a> {
    address: Term<'a>,
    links: usize,
    own_sockets: usize,
    small_buffer: Term<'a>,
    tcp_port: Term<'a>,
    relays: Vec<Term<'a>>,
    circuits: usize,
    relayed_bytes: u64,
    relay_drops: u64,
    tcp_refused: u64,
    namesake: Term<'a>,
    handshakes: Vec<(Atom, u64)>,
    losses: Vec<(Atom, u64)>,
    recent_losses: Vec<(Term<'a>, Atom, u64, Term<'a>)>,
    migrations: Vec<(Atom, u64)>,
    sent_bytes: u64,
    received_bytes: u64,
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
    let losses = endpoint.losses();
    let lost = losses.total.into_iter();
    let lost: Vec<_> = lost
        .map(|(cause, count)| (signal::atom(env, cause), count))
        .collect();
    let recent = losses.recent.into_iter().map(|((peer, cause), count)| {
        let (peer, remedy) = (signal::text(env, &peer), signal::text(env, cause.remedy));
        (peer, signal::atom(env, cause.name), count, remedy)
    });
    let recent: Vec<_> = recent.collect();
    let namesake = endpoint
        .namesake()
        .map(|address| signal::socket_address(env, address));
    let small_buffer = or_undefined(env, endpoint.small_buffer());
    let (tunnels, relays) = (endpoint.tunnel_stats(), endpoint.kept_relays());
    let relays = relays
        .iter()
        .map(|(name, _)| signal::text(env, name.as_str()));
    EndpointMap {
        address: signal::socket_address(env, endpoint.address()),
        links: endpoint.link_count(),
        own_sockets: endpoint.own_sockets(),
        small_buffer,
        tcp_port: or_undefined(env, endpoint.tcp_port()),
        relays: relays.collect::<Vec<_>>(),
        circuits: tunnels.circuits,
        relayed_bytes: tunnels.relayed_bytes,
        relay_drops: tunnels.relay_drops,
        tcp_refused: tunnels.tcp_refused,
        namesake: or_undefined(env, namesake),
        handshakes,
        losses: lost,
        recent_losses: recent,
        migrations: migrations.to_vec(),
        sent_bytes: read(&counters.sent_bytes),
        received_bytes: read(&counters.received_bytes),
    }
    .encode(env)
}

fn or_undefined<'a>(env: Env<'a>, value: Option<impl Encoder>) -> Term<'a> {
    value.map_or_else(|| atoms::undefined().encode(env), |value| value.encode(env))
}

fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}

/// Dirty, because it waits for the lock of each link.
#[rustler::nif(schedule = "DirtyIo")]
fn node_links<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>) -> Vec<Term<'a>> {
    let links = node.endpoint().map(|endpoint| endpoint.links());
    encode_links(env, links.unwrap_or_default())
}

/// Dirty, because there may be thousands.
#[rustler::nif(schedule = "DirtyIo")]
fn node_last_links<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>) -> Vec<Term<'a>> {
    let links = node.endpoint().map(|endpoint| endpoint.last_links());
    encode_links(env, links.unwrap_or_default())
}

fn encode_links<'a>(env: Env<'a>, links: Vec<LinkStats>) -> Vec<Term<'a>> {
    let put = |map: Term<'a>, key: Atom, value: Term<'a>| map.map_put(key, value).unwrap_or(map);
    let links = links.into_iter().map(|link| {
        let relay = match &link.path {
            LinkPath::Relay(Some(relay)) => Some(signal::text(env, relay.as_str())),
            _ => None,
        };
        let key_exchange = link.key_exchange.map(|name| signal::atom(env, name));
        [
            (
                atoms::path(),
                signal::atom(env, link.path.as_str()).encode(env),
            ),
            (atoms::relay(), or_undefined(env, relay)),
            (atoms::address(), signal::socket_address(env, link.remote)),
            (atoms::local(), signal::socket_address(env, link.local)),
            (atoms::streams(), link.streams.encode(env)),
            (atoms::draining(), link.draining.encode(env)),
            (atoms::rtt_us(), micros(link.rtt).encode(env)),
            (
                atoms::latest_rtt_us(),
                micros(link.rtt_stats.latest).encode(env),
            ),
            (
                atoms::min_rtt_us(),
                micros(link.rtt_stats.shortest).encode(env),
            ),
            (
                atoms::rtt_var_us(),
                micros(link.rtt_stats.variation).encode(env),
            ),
            (atoms::in_flight(), link.rtt_stats.in_flight.encode(env)),
            (atoms::mtu(), link.mtu.encode(env)),
            (atoms::key_exchange(), or_undefined(env, key_exchange)),
            (atoms::cwnd(), link.cwnd.encode(env)),
            (atoms::sent_bytes(), link.sent_bytes.encode(env)),
            (atoms::received_bytes(), link.received_bytes.encode(env)),
            (atoms::sent_packets(), link.sent_packets.encode(env)),
            (atoms::lost_packets(), link.lost_packets.encode(env)),
            (atoms::doubts(), link.doubts.encode(env)),
            (
                atoms::silent_us(),
                or_undefined(env, link.silent_for.map(micros)),
            ),
        ]
        .into_iter()
        .fold(signal::peer(env, &link.peer), |map, (key, value)| {
            put(map, key, value)
        })
    });
    links.collect()
}
