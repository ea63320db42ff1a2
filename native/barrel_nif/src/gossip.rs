//! Membership, services and broadcasts: the functions `gossip_*`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use barrel_node::{Contact, Topic, WriteError};
use barrel_quic::gossip::{Above, Announcement, Gossip, Settings, Way, WayAnswer, WayRequest};
use barrel_quic::persist::StoreFile;
use bytes::Bytes;
use parking_lot::Mutex;
use rustler::{Atom, Binary, Decoder, Encoder, Env, LocalPid, NifResult, ResourceArc, Term};

use crate::endpoint::{NodeHandle, Shared, directory, field, millis};
use crate::events;
use crate::signal::{self, atoms, build, failure, text};

/// Questions for the way to a node that Erlang has not answered yet.
type Ways = (u64, BTreeMap<u64, WayAnswer>);

/// The layer above the gossip of one endpoint. It must not hold the gossip itself.
struct Desk {
    shared: Weak<Shared>,
    /// Hears that events wait, and asks for ways.
    pid: LocalPid,
    ways: Arc<Mutex<Ways>>,
}

/// What a node handle keeps of its gossip.
pub(crate) struct Running {
    pub(crate) gossip: Gossip,
    /// Guards the questions.
    ways: Arc<Mutex<Ways>>,
}

impl Desk {
    fn tell(&self, signal: impl Encoder) {
        if let Some(shared) = self.shared.upgrade() {
            shared.tell(&self.pid, signal);
        }
    }
}

impl Above for Desk {
    fn way(&self, request: WayRequest) {
        let id = {
            let (next, asked) = &mut *self.ways.lock();
            *next += 1;
            // answers that nobody waits for any more
            asked.retain(|_, answer| !answer.is_closed());
            asked.insert(*next, request.answer);
            *next
        };
        let name = request.name.to_string();
        self.tell(build(|env| {
            (atoms::way(), id, text(env, &name)).encode(env)
        }));
    }

    fn bell(&self) {
        self.tell(atoms::events());
    }

    fn addresses_changed(&self) {
        self.tell(atoms::addresses());
    }
}

/// The settings of the node, from the map of the contract.
fn config(opts: Term<'_>) -> NifResult<barrel_node::Config> {
    let mut config = barrel_node::Config::default();
    let active: Term<'_> = opts.map_get(atoms::active_size())?;
    config.overlay.active_size = active.decode::<usize>().ok();
    config.overlay.small_cluster_size = field(opts, atoms::small_cluster_size())?;
    config.overlay.passive_size = field(opts, atoms::passive_size())?;
    config.overlay.arwl = field(opts, atoms::arwl())?;
    config.overlay.prwl = field(opts, atoms::prwl())?;
    config.overlay.shuffle_period = millis(opts, atoms::shuffle_period_ms())?;
    // the sender, three of its neighbours, and the rest from its address book
    let shuffle: usize = field(opts, atoms::shuffle_length())?;
    config.overlay.shuffle_active = shuffle.saturating_sub(1).min(3);
    config.overlay.shuffle_passive = shuffle.saturating_sub(4);
    config.members.probe_period = millis(opts, atoms::probe_period_ms())?;
    config.members.suspect_base = millis(opts, atoms::suspect_timeout_ms())?;
    config.members.link_timeout = millis(opts, atoms::idle_timeout_ms())?;
    config.members.max_members = field(opts, atoms::max_members())?;
    config.members.drop_after = millis(opts, atoms::departed_ttl_ms())?;
    config.max_drift_ms = field(opts, atoms::max_clock_drift_ms())?;
    config.contact_retry = millis(opts, atoms::contact_retry_ms())?;
    let contacts: Vec<Binary<'_>> = field(opts, atoms::contacts())?;
    let contacts = contacts.iter().map(|name| Bytes::copy_from_slice(name));
    config.lasting_contacts = contacts.collect();
    Ok(config)
}

/// `[{Ip, Port}]`.
pub(crate) struct Addresses(pub(crate) Vec<SocketAddr>);

impl<'a> Decoder<'a> for Addresses {
    fn decode(term: Term<'a>) -> NifResult<Self> {
        let list: Vec<Term<'a>> = term.decode()?;
        let addresses = list.into_iter().map(signal::parse_socket_address);
        addresses.collect::<NifResult<_>>().map(Self)
    }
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
        None => shared.own.alone.then(Weak::new),
    };
    let (Some(endpoint), Some(name)) = (endpoint, shared.own.name.member()) else {
        return Ok((atoms::error(), atoms::closed()).encode(env));
    };
    let Addresses(addresses) = field(opts, atoms::addresses())?;
    let ways: Arc<Mutex<Ways>> = Arc::default();
    let desk = Arc::new(Desk {
        shared: Arc::downgrade(shared),
        pid: field(opts, atoms::owner())?,
        ways: Arc::clone(&ways),
    });
    let dir = directory(opts.map_get(atoms::data_dir())?)?;
    // a gossip that this one replaces has the file open
    drop(shared.gossip.lock().take());
    let settings = Settings {
        node: config(opts)?,
        identity: Arc::clone(&shared.own.identity),
        name: name.clone(),
        incarnation: shared.own.incarnation,
        addresses,
        hidden: field(opts, atoms::hidden())?,
        trust: Arc::clone(&shared.own.trust),
        saved: None,
        disk: disk(dir),
        seed: rand_seed(),
        dial_timeout: millis(opts, atoms::handshake_timeout_ms())?,
        drain_timeout: millis(opts, atoms::drain_timeout_ms())?,
    };
    match Gossip::start(settings, endpoint, desk) {
        Ok(gossip) => {
            let running = Running { gossip, ways };
            *shared.gossip.lock() = Some(running);
            Ok(atoms::ok().encode(env))
        }
        Err(error) => Ok(failure(env, "system", &error.to_string())),
    }
}

/// The file of the stores. A node whose disk is out of order runs without it until it can be
/// used.
fn disk(dir: Option<PathBuf>) -> Result<StoreFile, Arc<str>> {
    let dir = dir.ok_or("this node has no barrel_p2p_map_data_dir")?;
    StoreFile::open_now_or_later(&dir).map_err(|error| {
        tracing::error!(cause = %error, remedy = error.remedy(), "stores have no file until the node starts again");
        error.to_string().into()
    })
}

/// Different at each start; what it feeds are dice, and no secrets.
fn rand_seed() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(std::process::id())
}

/// Does something with the gossip of a node, or says that there is none.
pub(crate) fn with<'a>(
    env: Env<'a>,
    node: &NodeHandle,
    act: impl FnOnce(&Running) -> Result<Term<'a>, barrel_quic::gossip::Busy>,
) -> Term<'a> {
    match node.shared().gossip.lock().as_ref().map(act) {
        Some(Ok(answer)) => answer,
        Some(Err(_)) => (atoms::error(), atoms::busy()).encode(env),
        None => (atoms::error(), atoms::closed()).encode(env),
    }
}

#[rustler::nif]
fn gossip_way<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    addresses: Addresses,
    secret: Binary<'a>,
) -> Term<'a> {
    with(env, &node, |running| {
        if let Some(answer) = running.ways.lock().1.remove(&id) {
            // whoever asked may have given up
            let _ = answer.send(Way {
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
    with(env, &node, |running| {
        let join = move |node: &mut barrel_node::Node, now| node.join(now, Contact::Seed(seed));
        running.gossip.ask(join)?;
        Ok(atoms::ok().encode(env))
    })
}

#[rustler::nif]
fn gossip_leave<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>) -> Term<'a> {
    with(env, &node, |running| {
        running.gossip.ask(|node, now| node.leave(now))?;
        Ok(atoms::ok().encode(env))
    })
}

#[rustler::nif]
fn gossip_forget<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, id: u64, name: &str) -> Term<'a> {
    with(env, &node, |running| {
        running.gossip.forget(id, name.into())?;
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
    let announcement = Announcement {
        addresses: addresses.0,
        outside: outside.0.first().copied(),
        hidden,
    };
    with(env, &node, |running| {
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
    with(env, &node, |running| {
        running.gossip.write(id, move |node, now| {
            node.broadcast(now, body)
                .map(|_| ())
                .map_err(|refused| match refused {
                    barrel_node::NotSent::TooLarge => WriteError::TooLarge,
                    barrel_node::NotSent::Busy => WriteError::Full,
                })
        })?;
        Ok(atoms::ok().encode(env))
    })
}

#[rustler::nif]
fn gossip_register<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    key: Binary<'a>,
    value: Binary<'a>,
) -> Term<'a> {
    let (key, value) = (key.as_slice().to_vec(), value.as_slice().to_vec());
    with(env, &node, |running| {
        running
            .gossip
            .write(id, move |node, now| node.register(now, &key, &value))?;
        Ok(atoms::ok().encode(env))
    })
}

#[rustler::nif]
fn gossip_unregister<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    key: Binary<'a>,
) -> Term<'a> {
    let key = key.as_slice().to_vec();
    with(env, &node, |running| {
        running.gossip.write(id, move |node, now| {
            node.unregister(now, &key);
            Ok(())
        })?;
        Ok(atoms::ok().encode(env))
    })
}

/// Answers the caller with `{barrel_p2p, Node, {views, Ref, Active, Passive}}`.
#[rustler::nif]
fn gossip_views<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, tag: u64) -> Term<'a> {
    let (caller, handle) = (env.pid(), node.clone());
    with(env, &node, |running| {
        running.gossip.ask(move |node, _| {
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

/// Answers the caller with `{barrel_p2p, Node, {tree, Ref, Stats}}`.
#[rustler::nif]
fn gossip_tree<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, tag: u64) -> Term<'a> {
    let (caller, handle) = (env.pid(), node.clone());
    with(env, &node, |running| {
        running.gossip.ask(move |node, _| {
            let stats = node.tree().stats();
            let figures = [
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
                (atoms::lost(), stats.lost),
            ];
            signal::send(
                &caller,
                handle,
                build(|env| {
                    let figures = figures.map(|(name, figure)| (name, figure.encode(env)));
                    (atoms::tree(), tag, signal::map(env, &figures)).encode(env)
                }),
            );
        })?;
        Ok(atoms::ok().encode(env))
    })
}

/// Answers the caller with `{barrel_p2p, Node, {sync_lags, Ref, [{Store, Ms}]}}`.
#[rustler::nif]
fn gossip_sync_lags<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, tag: u64) -> Term<'a> {
    let (caller, handle) = (env.pid(), node.clone());
    with(env, &node, |running| {
        running.gossip.ask(move |node, now| {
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

fn texts<'a>(env: Env<'a>, texts: &[Arc<str>]) -> Vec<Term<'a>> {
    texts.iter().map(|one| text(env, one)).collect()
}

#[rustler::nif]
fn gossip_take<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, most: usize) -> Term<'a> {
    with(env, &node, |running| {
        let taken = running.gossip.take(most);
        let terms: Vec<Term<'a>> = taken.iter().map(|one| events::told(env, one)).collect();
        Ok(terms.encode(env))
    })
}
