//! Replicated maps: the functions `map_*`.

use std::sync::Arc;
use std::time::Duration;

use barrel_gossip::{Answer, Busy, NotQueued};
use barrel_node::{Edit, Goal, LwwMap, MapConfig, Mark, Node, Now, Pair, Topic, WriteError};
use rustler::{Atom, Binary, Encoder, Env, NifResult, ResourceArc, Term};

use crate::args::{field, millis};
use crate::gossip::with_gossip;
use crate::node_handle::NodeHandle;
use crate::signal::{self, atoms, build};

/// The atoms of the reply to `map_stats`.
mod stat_atoms {
    rustler::atoms! {
        map_stats, values, max_values, value_bytes, max_value_bytes,
        removals, max_removals, removal_bytes, max_removal_bytes, forgotten,
        parked, full_comparisons, divergent, clock_lead_ms, far_ahead,
    }
}

/// Returns the id that identifies a map between nodes.
#[rustler::nif]
fn map_id(name: Binary<'_>) -> u64 {
    Topic::of_map(name.as_slice()).0
}

/// Converts a map id to its topic. Reserved topic numbers are `badarg`.
fn topic(map: u64) -> NifResult<Topic> {
    let topic = Topic(map);
    topic
        .is_map()
        .then_some(topic)
        .ok_or(rustler::Error::BadArg)
}

#[rustler::nif]
fn map_open<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    map: u64,
    opts: Term<'a>,
) -> NifResult<Term<'a>> {
    let map = topic(map)?;
    let holds_removals = field(opts, signal::atom(env, "hold_removals"))?;
    let config = MapConfig {
        persist: field(opts, atoms::persist())?,
        prune_on_peer_down: field(opts, atoms::prune_on_peer_down())?,
        horizon: millis(opts, atoms::tombstone_ttl_ms())?,
        max_hold: if holds_removals {
            MapConfig::WEEK
        } else {
            Duration::ZERO
        },
        awaits_keepers: field(opts, signal::atom(env, "awaits_keepers"))?,
        ..MapConfig::default()
    };
    Ok(with_gossip(env, &node, |running| {
        running.gossip.open_map(id, map, config)?;
        Ok(atoms::ok().encode(env))
    }))
}

#[rustler::nif]
fn map_load<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    skipped: Vec<u64>,
) -> Term<'a> {
    let skipped = skipped.into_iter().map(Topic).collect();
    with_gossip(env, &node, |running| {
        running.gossip.load_stored_maps(id, skipped)?;
        Ok(atoms::ok().encode(env))
    })
}

/// Reports when all that the map has is durable.
#[rustler::nif]
fn map_flush<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    map: u64,
) -> NifResult<Term<'a>> {
    let map = topic(map)?;
    Ok(with_gossip(env, &node, |running| {
        running.gossip.write_map(id, map, |_, _| Ok(()))?;
        Ok(atoms::ok().encode(env))
    }))
}

#[rustler::nif]
fn map_close<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    map: u64,
) -> NifResult<Term<'a>> {
    let map = topic(map)?;
    Ok(with_gossip(env, &node, |running| {
        running.gossip.close_map(id, map)?;
        Ok(atoms::ok().encode(env))
    }))
}

#[rustler::nif]
fn map_put<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    map: u64,
    key: Binary<'a>,
    value: Binary<'a>,
) -> NifResult<Term<'a>> {
    write(env, &node, (id, map), (key, value), Node::map_put)
}

/// Queues a write that needs no answer. `change` is a value, `if_present` or `always`.
#[rustler::nif]
fn map_edit<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    number: u64,
    map: u64,
    key: Binary<'a>,
    change: Term<'a>,
) -> NifResult<Term<'a>> {
    let map = topic(map)?;
    let edit = match change.decode::<Binary<'a>>() {
        Ok(value) => Edit::Put(Pair::new(&key, &value)),
        Err(_) => match change.atom_to_string()?.as_str() {
            "if_present" => Edit::Remove(key.as_slice().into()),
            "always" => Edit::Erase(key.as_slice().into()),
            _ => return Err(rustler::Error::BadArg),
        },
    };
    Ok(with_gossip(env, &node, |running| {
        let queued = running.gossip.edit_map(map, number, edit);
        queued.map_err(|NotQueued| Busy)?;
        Ok(atoms::ok().encode(env))
    }))
}

#[rustler::nif]
fn map_recall<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    map: u64,
    key: Binary<'a>,
    value: Binary<'a>,
    alone: bool,
) -> NifResult<Term<'a>> {
    let recall = move |node: &mut Node, now, map, key: &[u8], value: &[u8]| {
        node.map_recall(now, map, key, value, alone)
    };
    write(env, &node, (id, map), (key, value), recall)
}

fn write<'a>(
    env: Env<'a>,
    node: &NodeHandle,
    (id, map): (u64, u64),
    (key, value): (Binary<'a>, Binary<'a>),
    write: impl FnOnce(&mut Node, Now, Topic, &[u8], &[u8]) -> Result<(), WriteError> + Send + 'static,
) -> NifResult<Term<'a>> {
    let map = topic(map)?;
    let (key, value) = (key.as_slice().to_vec(), value.as_slice().to_vec());
    Ok(with_gossip(env, node, |running| {
        running.gossip.write_map(id, map, move |node, now| {
            write(node, now, map, &key, &value)
        })?;
        Ok(atoms::ok().encode(env))
    }))
}

#[rustler::nif]
fn map_remove<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    map: u64,
    key: Binary<'a>,
) -> NifResult<Term<'a>> {
    let map = topic(map)?;
    let key = key.as_slice().to_vec();
    Ok(with_gossip(env, &node, |running| {
        running.gossip.write_map(id, map, move |node, now| {
            node.map_remove(now, map, &key).map(|_| ())
        })?;
        Ok(atoms::ok().encode(env))
    }))
}

#[rustler::nif]
fn map_erase<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    map: u64,
    key: Binary<'a>,
) -> NifResult<Term<'a>> {
    let map = topic(map)?;
    let key = key.as_slice().to_vec();
    Ok(with_gossip(env, &node, |running| {
        let erase = move |node: &mut Node, now| node.map_erase(now, map, &key);
        running.gossip.write_map(id, map, erase)?;
        Ok(atoms::ok().encode(env))
    }))
}

/// Removes one write of a key, which is given by its value or by its stamp.
#[rustler::nif]
fn map_remove_exact<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    map: u64,
    key: Binary<'a>,
    write: Term<'a>,
) -> NifResult<Term<'a>> {
    let map = topic(map)?;
    let key = key.as_slice().to_vec();
    let write = match write.decode::<Binary<'a>>() {
        Ok(value) => Write::Value(value.as_slice().to_vec()),
        Err(_) => Write::Stamp(write.decode()?),
    };
    let remove = move |node: &mut Node, now| {
        let value = match write {
            Write::Value(value) => value,
            Write::Stamp(wanted) => match find_stamped(node, map, &key) {
                Some((stamp, value)) if stamp == wanted => value,
                _ => return Ok(()),
            },
        };
        node.map_remove_exact(now, map, &key, &value)
    };
    Ok(with_gossip(env, &node, |running| {
        running.gossip.write_map(id, map, remove)?;
        Ok(atoms::ok().encode(env))
    }))
}

/// What identifies the write that `map_remove_exact` removes.
enum Write {
    Value(Vec<u8>),
    Stamp(u64),
}

/// Reports the value of a key with the stamp of its write.
#[rustler::nif]
fn map_stamp<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    map: u64,
    key: Binary<'a>,
) -> NifResult<Term<'a>> {
    let map = topic(map)?;
    let key = key.as_slice().to_vec();
    let find = move |node: &mut Node, _| Answer::Stamped(find_stamped(node, map, &key));
    Ok(with_gossip(env, &node, |running| {
        running.gossip.query(id, find)?;
        Ok(atoms::ok().encode(env))
    }))
}

/// All recalled values have one stamp at the time 0, which therefore identifies no write.
fn find_stamped(node: &Node, map: Topic, key: &[u8]) -> Option<(u64, Vec<u8>)> {
    let map = node.map(map)?;
    let (stamp, _writer) = map.stamp(key)?;
    let value = map.get(key)?;
    (stamp.wall_time() > 0).then(|| (stamp.to_u64(), value.to_vec()))
}

/// Reports when `others` other replicas have the current entry of a key, or after `ms`. `None` stands
/// for all that are reachable.
#[rustler::nif]
fn map_await_copies<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    map: u64,
    key: Binary<'a>,
    replicas: (Option<usize>, Option<Vec<String>>),
    ms: u64,
) -> NifResult<Term<'a>> {
    let (others, excluded) = replicas;
    let map = topic(map)?;
    let key = key.as_slice().to_vec();
    let timeout = Duration::from_millis(ms);
    Ok(with_gossip(env, &node, |running| {
        running.gossip.call(move |node, now| {
            let entry = (map, key.as_slice());
            match (others, excluded) {
                (Some(others), Some(excluded)) => {
                    node.await_reachable_copies(now, id, entry, others, timeout, &excluded);
                }
                (Some(others), None) => node.await_copies(now, id, entry, others, timeout),
                (None, excluded) => {
                    node.await_all_copies(now, id, entry, timeout, &excluded.unwrap_or_default());
                }
            }
        })?;
        Ok(atoms::ok().encode(env))
    }))
}

#[rustler::nif]
fn map_reject<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    map: u64,
    key: Binary<'a>,
    value: Binary<'a>,
) -> NifResult<Term<'a>> {
    let map = topic(map)?;
    let (key, value) = (key.as_slice().to_vec(), value.as_slice().to_vec());
    Ok(with_gossip(env, &node, |running| {
        let reject = move |node: &mut Node, now| {
            node.map_reject(now, map, &key, &value);
        };
        running.gossip.call(reject)?;
        Ok(atoms::ok().encode(env))
    }))
}

/// Reports up to 1000 visible entries of the map as events, starting after the key `after`.
#[rustler::nif]
fn map_show<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    map: u64,
    after: Binary<'a>,
) -> NifResult<Term<'a>> {
    let map = topic(map)?;
    let after = after.as_slice().into();
    Ok(with_gossip(env, &node, |running| {
        running.gossip.read_map_page(id, map, after)?;
        Ok(atoms::ok().encode(env))
    }))
}

/// Sorts keys by the time when their values were written, the newest first.
#[rustler::nif]
fn map_sort<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    map: u64,
    keys: Vec<Binary<'a>>,
) -> NifResult<Term<'a>> {
    let map = topic(map)?;
    let keys = keys.iter().map(|key| key.as_slice().into()).collect();
    Ok(with_gossip(env, &node, |running| {
        running.gossip.sort_keys(id, map, keys)?;
        Ok(atoms::ok().encode(env))
    }))
}

/// Reports the mark of each open map.
#[rustler::nif]
fn map_marks<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, id: u64) -> Term<'a> {
    with_gossip(env, &node, |running| {
        running.gossip.query(id, |node, _| {
            let marks = node.maps().map(|(topic, map)| (topic, map.mark().encode()));
            Answer::Marks(marks.collect())
        })?;
        Ok(atoms::ok().encode(env))
    })
}

/// Reports the state of a goal, and starts the syncs that it needs.
#[rustler::nif]
fn map_pursue<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    id: u64,
    map: u64,
    ticket: u64,
    goal: Term<'a>,
) -> NifResult<Term<'a>> {
    let map = topic(map)?;
    let Some(goal) = decode_goal(env, goal) else {
        return Ok((atoms::error(), signal::atom(env, "bad_goal")).encode(env));
    };
    Ok(with_gossip(env, &node, |running| {
        running.gossip.pursue_goal(id, map, ticket, goal)?;
        Ok(atoms::ok().encode(env))
    }))
}

/// A mark comes from another node, so an invalid goal is a result and raises nothing.
fn decode_goal<'a>(env: Env<'a>, goal: Term<'a>) -> Option<Goal> {
    let is = |tag: Atom, name| tag == signal::atom(env, name);
    if let Ok((tag, name, mark)) = goal.decode::<(Atom, &str, Binary<'a>)>() {
        let mark = Mark::decode(mark.as_slice())?;
        is(tag, "fetch").then(|| Goal::Fetch(name.into(), mark))
    } else if let Ok((tag, preferred, others)) = goal.decode() {
        is(tag, "collect").then_some(Goal::Collect { preferred, others })
    } else if let Ok((tag, names)) = goal.decode::<(Atom, Vec<&str>)>() {
        is(tag, "copy").then(|| Goal::Copy(names.into_iter().map(Arc::from).collect()))
    } else {
        match goal.atom_to_string().ok()?.as_str() {
            "catch_up" => Some(Goal::CatchUp),
            "first_sync" => Some(Goal::FirstSync),
            "forget_sources" => Some(Goal::ForgetSources),
            _ => None,
        }
    }
}

/// Replies with `{barrel_p2p, Node, {map_stats, Tag, [{Map, Stats}]}}`.
#[rustler::nif]
fn map_stats<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, tag: u64) -> Term<'a> {
    let (caller, handle) = (env.pid(), node.clone());
    with_gossip(env, &node, |running| {
        running.gossip.call(move |node, now| {
            let lead_ms = node.clock().lead_ms(now.wall_ms).unwrap_or(0);
            let maps: Vec<_> = node
                .maps()
                .map(|(topic, map)| {
                    let ahead = writers_far_ahead(node, map, now.wall_ms);
                    (
                        topic.0,
                        stats_of(map),
                        divergent_replicas(node, topic),
                        ahead,
                    )
                })
                .collect();
            signal::send(
                &caller,
                handle,
                build(|env| {
                    let maps = maps.iter().map(|(map, stats, divergent, ahead)| {
                        let mut stats = stats
                            .map(|(name, value)| (name, value.encode(env)))
                            .to_vec();
                        stats.push((stat_atoms::divergent(), divergent.encode(env)));
                        stats.push((stat_atoms::far_ahead(), ahead.encode(env)));
                        stats.push((stat_atoms::clock_lead_ms(), lead_ms.encode(env)));
                        (*map, signal::map(env, &stats))
                    });
                    let maps: Vec<_> = maps.collect();
                    (stat_atoms::map_stats(), tag, maps).encode(env)
                }),
            );
        })?;
        Ok(atoms::ok().encode(env))
    })
}

/// The names of the replicas that stay different from this one, each with the milliseconds for
/// which it has.
fn divergent_replicas(node: &Node, map: Topic) -> Vec<(String, u64)> {
    let replicas = node.divergent_replicas(map);
    replicas
        .filter_map(|(peer, time)| Some((node.name(peer)?.to_string(), time.as_millis() as u64)))
        .collect()
}

/// The writers of [`LwwMap::far_ahead`], each with the milliseconds until its entries are due. The
/// name of a writer that is no longer known is empty.
fn writers_far_ahead(node: &Node, map: &LwwMap, wall_ms: u64) -> Vec<(String, u64)> {
    let name = |writer| node.name(writer).map(|name| name.to_string());
    let logs = map.far_ahead(wall_ms).into_iter();
    logs.map(|(log, (_, ms))| (name(log.origin).unwrap_or_default(), ms))
        .collect()
}

fn stats_of(map: &LwwMap) -> [(Atom, u64); 11] {
    let (stats, limits) = (map.stats(), map.config());
    [
        (
            stat_atoms::values(),
            (stats.entries - stats.removals) as u64,
        ),
        (stat_atoms::max_values(), limits.max_entries as u64),
        (
            stat_atoms::value_bytes(),
            (stats.bytes - stats.removal_bytes) as u64,
        ),
        (stat_atoms::max_value_bytes(), limits.max_bytes as u64),
        (stat_atoms::removals(), stats.removals as u64),
        (stat_atoms::max_removals(), limits.max_removals as u64),
        (stat_atoms::removal_bytes(), stats.removal_bytes as u64),
        (
            stat_atoms::max_removal_bytes(),
            limits.max_removal_bytes as u64,
        ),
        (stat_atoms::forgotten(), stats.shed),
        (stat_atoms::parked(), stats.parked as u64),
        (stat_atoms::full_comparisons(), stats.full_comparisons),
    ]
}
