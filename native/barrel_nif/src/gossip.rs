//! Membership, services and broadcasts: the functions `gossip_*`.

use std::collections::BTreeMap;

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use barrel_gossip::persist::StoreFile;
use barrel_gossip::{
    Announcement, Answer, DialInfo, DialInfoRequest, DialInfoSender, Gossip, GossipHooks, Settings,
};
use barrel_node::{BroadcastError, Contact, MessageId, Refusal, Request, Topic, WriteError};
use bytes::Bytes;
use parking_lot::Mutex;
use rustler::{Atom, Binary, Encoder, Env, LocalPid, NifResult, ResourceArc, Term};

use crate::args::{Addresses, directory, field, millis};
use crate::events;
use crate::node_handle::{NodeHandle, Shared};
use crate::signal::{self, atoms, build, failure, text};

/// The last request id, and the requests for a node's addresses and secret that Erlang has not
/// answered yet.
type PendingLookups = (u64, BTreeMap<u64, DialInfoSender>);

/// Passes the callbacks of the gossip driver to Erlang. Holds the endpoint weakly, because a strong
/// reference would form a cycle with the driver.
struct GossipBridge {
    shared: Weak<Shared>,
    /// The process that receives event notifications and lookup requests.
    pid: LocalPid,
    lookups: Arc<Mutex<PendingLookups>>,
}

/// The gossip state of a node handle.
pub(crate) struct RunningGossip {
    mode: Option<barrel_node::Mode>,
    pub(crate) gossip: Gossip,
    /// Guards the pending lookups; shared with [`GossipBridge`].
    lookups: Arc<Mutex<PendingLookups>>,
}

impl GossipBridge {
    fn send_signal(&self, signal: impl Encoder) {
        if let Some(shared) = self.shared.upgrade() {
            shared.send_signal(&self.pid, signal);
        }
    }
}

impl GossipHooks for GossipBridge {
    fn resolve(&self, request: DialInfoRequest) {
        let id = {
            let (next, pending) = &mut *self.lookups.lock();
            *next += 1;
            // Drop requests whose sender has stopped waiting.
            pending.retain(|_, answer| !answer.is_closed());
            pending.insert(*next, request.answer);
            *next
        };
        let name = request.name.to_string();
        self.send_signal(build(|env| {
            (atoms::dial_info(), id, text(env, &name)).encode(env)
        }));
    }

    fn events_ready(&self) {
        self.send_signal(atoms::events());
    }

    fn addresses_changed(&self) {
        self.send_signal(atoms::addresses());
    }
}

/// A period that the user has set, which keeps its pace in a quiet cluster.
fn fixed_period(opts: Term<'_>, key: Atom) -> NifResult<Option<Duration>> {
    if atoms::undefined() == opts.map_get(key)? {
        return Ok(None);
    }
    millis(opts, key).map(Some)
}

/// Decodes the gossip node's settings from the options of `gossip_start/2`.
fn decode_config(opts: Term<'_>) -> NifResult<barrel_node::Config> {
    let mut config = barrel_node::Config::default();
    let active: Term<'_> = opts.map_get(atoms::active_size())?;
    config.overlay.active_size = active.decode::<usize>().ok();
    config.overlay.small_cluster_size = field(opts, atoms::small_cluster_size())?;
    config.overlay.passive_size = field(opts, atoms::passive_size())?;
    config.overlay.arwl = field(opts, atoms::arwl())?;
    config.overlay.prwl = field(opts, atoms::prwl())?;
    if let Some(period) = fixed_period(opts, atoms::shuffle_period_ms())? {
        config.overlay.shuffle_period = period;
        config.overlay.slowdown = 1;
    }
    // A shuffle holds the sender, up to three neighbours, and the rest from the passive view.
    let shuffle: usize = field(opts, atoms::shuffle_length())?;
    config.overlay.shuffle_active = shuffle.saturating_sub(1).min(3);
    config.overlay.shuffle_passive = shuffle.saturating_sub(4);
    if let Some(period) = fixed_period(opts, atoms::probe_period_ms())? {
        config.members.probe_period = period;
        config.members.slowdown = 1;
    }
    config.members.suspect_base = millis(opts, atoms::suspect_timeout_ms())?;
    config.members.link_timeout = millis(opts, atoms::idle_timeout_ms())?;
    config
        .members
        .set_max_members(field(opts, atoms::max_members())?);
    config.members.drop_after = millis(opts, atoms::departed_ttl_ms())?;
    config.max_names = field(opts, atoms::max_names())?;
    config.max_drift_ms = field(opts, atoms::max_clock_drift_ms())?;
    config.contact_retry = millis(opts, atoms::contact_retry_ms())?;
    let contacts: Vec<Binary<'_>> = field(opts, atoms::contacts())?;
    let contacts = contacts.iter().map(|name| Bytes::copy_from_slice(name));
    config.configured_contacts = contacts.collect();
    Ok(config)
}

#[rustler::nif(schedule = "DirtyIo")]
fn gossip_start<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    opts: Term<'a>,
) -> NifResult<Term<'a>> {
    let shared = node.shared();
    let endpoint = match node.endpoint() {
        Some(endpoint) => Some(Arc::downgrade(&endpoint)),
        None => shared.local_node.alone.then(Weak::new),
    };
    let (Some(endpoint), Some(name)) = (endpoint, shared.local_node.name.member()) else {
        return Ok((atoms::error(), atoms::closed()).encode(env));
    };
    let Addresses(addresses) = field(opts, atoms::addresses())?;
    let lookups: Arc<Mutex<PendingLookups>> = Arc::default();
    let bridge = Arc::new(GossipBridge {
        shared: Arc::downgrade(shared),
        pid: field(opts, atoms::owner())?,
        lookups: Arc::clone(&lookups),
    });
    let dir = directory(opts.map_get(atoms::data_dir())?)?;
    // Stop the previous gossip node first: it has the store file open.
    drop(shared.gossip.lock().take());
    let mode = decode_mode(opts);
    let settings = Settings {
        node: decode_config(opts)?,
        identity: Arc::clone(&shared.local_node.identity),
        name: name.clone(),
        incarnation: shared.local_node.incarnation,
        addresses,
        hidden: field(opts, atoms::hidden())?,
        mode,
        trust: Arc::clone(&shared.local_node.trust),
        tokens: shared.local_node.tokens.clone(),
        saved: None,
        disk: open_store_file(dir),
        seed: random_seed(),
        dial_timeout: millis(opts, atoms::longest_dial_ms())?,
        unread_timeout: millis(opts, atoms::drain_timeout_ms())?,
    };
    match Gossip::start(settings, endpoint, bridge) {
        Ok(gossip) => {
            let running = RunningGossip {
                gossip,
                lookups,
                mode,
            };
            *shared.gossip.lock() = Some(running);
            // The endpoint may have closed meanwhile. Nothing would then release the store file.
            if node.endpoint().is_none() && !shared.local_node.alone {
                drop(shared.gossip.lock().take());
                return Ok((atoms::error(), atoms::closed()).encode(env));
            }
            Ok(atoms::ok().encode(env))
        }
        Err(error) => Ok(failure(env, "system", &error.to_string())),
    }
}

fn decode_mode(opts: Term) -> Option<barrel_node::Mode> {
    let mode = opts
        .map_get(crate::signal::atom(opts.get_env(), "mode"))
        .ok()?;
    match mode.atom_to_string().ok()?.as_str() {
        "production" => Some(barrel_node::Mode::Production),
        "development" => Some(barrel_node::Mode::Development),
        _ => None,
    }
}

/// Opens the store file. If the disk fails, the node runs without the file until it is usable.
fn open_store_file(dir: Option<PathBuf>) -> Result<StoreFile, Arc<str>> {
    let dir = dir.ok_or(barrel_gossip::persist::NO_DIRECTORY)?;
    StoreFile::open_now_or_later(&dir).map_err(|error| {
        tracing::error!(cause = %error, remedy = error.remedy(), "stores have no file until the node starts again");
        error.to_string().into()
    })
}

/// Returns a different seed at each start. Not suitable for secrets.
fn random_seed() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(std::process::id())
}

/// Calls `act` with the running gossip driver.
///
/// Returns `{error, closed}` if there is none, and `{error, busy}` if it refuses the request.
pub(crate) fn with_gossip<'a>(
    env: Env<'a>,
    node: &NodeHandle,
    act: impl FnOnce(&RunningGossip) -> Result<Term<'a>, barrel_gossip::Busy>,
) -> Term<'a> {
    match node.shared().gossip.lock().as_ref().map(act) {
        Some(Ok(answer)) => answer,
        Some(Err(_)) => (atoms::error(), atoms::busy()).encode(env),
        None => (atoms::error(), atoms::closed()).encode(env),
    }
}

#[rustler::nif]
fn gossip_dial_info<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    addresses: Addresses,
    secret: Binary<'a>,
) -> Term<'a> {
    with_gossip(env, &node, |running| {
        if let Some(answer) = running.lookups.lock().1.remove(&id) {
            // The requester may have timed out.
            let _ = answer.send(DialInfo {
                addresses: addresses.0,
                secret: secret.as_slice().to_vec(),
            });
        }
        Ok(atoms::ok().encode(env))
    })
}

#[rustler::nif]
fn gossip_join<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, name: Binary<'a>) -> Term<'a> {
    let seed = Bytes::copy_from_slice(name.as_slice());
    with_gossip(env, &node, |running| {
        let join = move |node: &mut barrel_node::Node, now| node.join(now, Contact::Seed(seed));
        running.gossip.call(join)?;
        Ok(atoms::ok().encode(env))
    })
}

#[rustler::nif]
fn gossip_leave<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>) -> Term<'a> {
    with_gossip(env, &node, |running| {
        running.gossip.call(|node, now| node.leave(now))?;
        Ok(atoms::ok().encode(env))
    })
}

#[rustler::nif]
fn gossip_watchdog<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, ms: Term<'a>) -> Term<'a> {
    let ms = ms.decode::<u32>().ok();
    let time = ms.map(|ms| Duration::from_millis(ms.into()));
    with_gossip(env, &node, |running| {
        running.gossip.set_watchdog(time);
        Ok(atoms::ok().encode(env))
    })
}

#[rustler::nif]
fn gossip_forget<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, id: u64, name: &str) -> Term<'a> {
    with_gossip(env, &node, |running| {
        running.gossip.forget(id, name.into())?;
        Ok(atoms::ok().encode(env))
    })
}

/// Reports the names of the peers that the disk had when the gossip node started.
#[rustler::nif]
fn gossip_remembered<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, id: u64) -> Term<'a> {
    with_gossip(env, &node, |running| {
        running
            .gossip
            .query(id, |node, _now| Answer::Names(node.former_peers().to_vec()))?;
        Ok(atoms::ok().encode(env))
    })
}

#[rustler::nif]
fn gossip_addresses<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    addresses: Addresses,
    outside: Addresses,
    hidden: bool,
) -> Term<'a> {
    with_gossip(env, &node, |running| {
        let announcement = Announcement {
            addresses: addresses.0,
            outside: outside.0.first().copied(),
            hidden,
            endpoint_incarnation: Some(node.shared().local_node.incarnation),
            mode: running.mode,
        };
        running.gossip.announce(&announcement)?;
        Ok(atoms::ok().encode(env))
    })
}

#[rustler::nif]
fn gossip_broadcast<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    body: Binary<'a>,
) -> Term<'a> {
    let body = Bytes::copy_from_slice(body.as_slice());
    with_gossip(env, &node, |running| {
        running.gossip.write(id, move |node, now| {
            as_write_result(node.broadcast(now, body))
        })?;
        Ok(atoms::ok().encode(env))
    })
}

fn as_write_result(result: Result<MessageId, BroadcastError>) -> Result<(), WriteError> {
    result.map(|_| ()).map_err(|refused| match refused {
        BroadcastError::TooLarge => WriteError::TooLarge,
        BroadcastError::Busy => WriteError::Full,
    })
}

#[rustler::nif]
fn gossip_apply<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    requests: Vec<(Term<'a>, Term<'a>)>,
) -> NifResult<Term<'a>> {
    let requests = requests.into_iter().map(decode_request);
    let requests = requests.collect::<NifResult<_>>()?;
    Ok(with_gossip(env, &node, |running| {
        running.gossip.apply_batch(id, requests)?;
        Ok(atoms::ok().encode(env))
    }))
}

/// Decodes `{Key, Value | undefined}` or `{broadcast | accepted, Body}`.
fn decode_request((first, second): (Term<'_>, Term<'_>)) -> NifResult<Request> {
    let copy = |term: Term<'_>| Ok(Box::<[u8]>::from(term.decode::<Binary<'_>>()?.as_slice()));
    Ok(if atoms::broadcast() == first {
        Request::Broadcast(copy(second)?.into())
    } else if atoms::accepted() == first {
        Request::Accepted(copy(second)?.into())
    } else if rustler::types::atom::undefined() == second {
        Request::Write(copy(first)?, None)
    } else {
        Request::Write(copy(first)?, Some(copy(second)?))
    })
}

/// Replies with `{barrel_p2p, Node, {views, Ref, Active, Passive}}`.
#[rustler::nif]
fn gossip_views<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, tag: u64) -> Term<'a> {
    let (caller, handle) = (env.pid(), node.clone());
    with_gossip(env, &node, |running| {
        running.gossip.call(move |node, _| {
            let names = |ids: Vec<barrel_node::NodeId>| -> Vec<Arc<str>> {
                ids.into_iter().filter_map(|id| node.name(id)).collect()
            };
            let active = names(node.overlay().active().collect());
            let passive = names(node.overlay().passive().collect());
            signal::send(
                &caller,
                handle,
                build(|env| {
                    (
                        atoms::views(),
                        tag,
                        texts(env, &active),
                        texts(env, &passive),
                    )
                        .encode(env)
                }),
            );
        })?;
        Ok(atoms::ok().encode(env))
    })
}

/// Replies with `{barrel_p2p, Node, {tree, Ref, Stats}}`.
#[rustler::nif]
fn gossip_tree<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, tag: u64) -> Term<'a> {
    let (caller, handle) = (env.pid(), node.clone());
    with_gossip(env, &node, |running| {
        running.gossip.call(move |node, _| {
            let stats = node.tree().stats();
            let counters = [
                (atoms::eager_peers(), stats.eager as u64),
                (atoms::lazy_peers(), stats.lazy as u64),
                (atoms::cached_messages(), stats.cached as u64),
                (atoms::pending_ihaves(), stats.pending as u64),
                (atoms::broadcasts(), stats.broadcasts),
                (atoms::gossip_sent(), stats.payload_sent),
                (atoms::gossip_received(), stats.payload_received),
                (atoms::duplicates(), stats.duplicates),
                (atoms::ihave_sent(), stats.ihave_sent),
                (atoms::ihave_received(), stats.ihave_ids_received),
                (atoms::graft_sent(), stats.graft_sent),
                (atoms::graft_received(), stats.graft_received),
                (atoms::prune_sent(), stats.prune_sent),
                (atoms::prune_received(), stats.prune_received),
                (atoms::lost(), node.lost_broadcasts()),
            ];
            signal::send(
                &caller,
                handle,
                build(|env| {
                    let counters = counters.map(|(name, value)| (name, value.encode(env)));
                    (atoms::tree(), tag, signal::map(env, &counters)).encode(env)
                }),
            );
        })?;
        Ok(atoms::ok().encode(env))
    })
}

/// Replies with `{barrel_p2p, Node, {sync_lags, Ref, [{Store, Ms}]}}`.
#[rustler::nif]
fn gossip_sync_lags<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, tag: u64) -> Term<'a> {
    let (caller, handle) = (env.pid(), node.clone());
    with_gossip(env, &node, |running| {
        running.gossip.call(move |node, now| {
            let lags: Vec<(Atom, u64)> = node
                .sync_lags(now)
                .map(|(topic, lag)| {
                    let store = match topic {
                        Topic::DIRECTORY => atoms::members(),
                        Topic::REGISTRY => atoms::services(),
                        _ => atoms::maps(),
                    };
                    (store, lag.as_millis() as u64)
                })
                .collect();
            signal::send(&caller, handle, (atoms::sync_lags(), tag, lags));
        })?;
        Ok(atoms::ok().encode(env))
    })
}

/// Replies with `{barrel_p2p, Node, {refusals, Ref, [Refusal]}}`.
#[rustler::nif]
fn gossip_refusals<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, tag: u64) -> Term<'a> {
    let (caller, handle) = (env.pid(), node.clone());
    with_gossip(env, &node, |running| {
        running.gossip.call(move |node, now| {
            let reply = build(|env| {
                let refusals = node.refusals(now).map(|refusal| refusal_atom(env, refusal));
                (
                    signal::atom(env, "refusals"),
                    tag,
                    refusals.collect::<Vec<_>>(),
                )
                    .encode(env)
            });
            signal::send(&caller, handle, reply);
        })?;
        Ok(atoms::ok().encode(env))
    })
}

fn refusal_atom(env: Env<'_>, refusal: Refusal) -> Atom {
    let name = match refusal {
        Refusal::Member => "member",
        Refusal::Contender => "contender",
        Refusal::OwnName => "own_name",
        Refusal::RemoteNames => "remote_names",
        Refusal::Broadcast => "broadcast",
        Refusal::Forward => "forward",
    };
    signal::atom(env, name)
}

fn texts<'a>(env: Env<'a>, texts: &[Arc<str>]) -> Vec<Term<'a>> {
    texts.iter().map(|one| text(env, one)).collect()
}

#[rustler::nif]
fn gossip_take<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, max_events: usize) -> Term<'a> {
    with_gossip(env, &node, |running| {
        let taken = running.gossip.take_events(max_events);
        let terms: Vec<Term<'a>> = taken.iter().map(|one| events::encode(env, one)).collect();
        Ok(terms.encode(env))
    })
}
