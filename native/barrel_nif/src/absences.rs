//! What the replicas of a map may lack: `map_absences` and `map_note_dropped`.

use barrel_node::{LwwMap, Node, Now, Topic};
use rustler::{Encoder, Env, ResourceArc, Term};

use crate::gossip::with_gossip;
use crate::node_handle::NodeHandle;
use crate::signal::{self, atoms, build};

/// The most keys that a return lists, and their most bytes. The others follow when these are settled.
const MAX_KEYS: usize = 1_000;
const MAX_KEY_BYTES: usize = 128 << 10;

/// A replica that has returned, with the keys that it wrote while it was away.
struct Returned {
    /// Empty if the node is no longer known.
    name: String,
    since_ms: u64,
    at_ms: u64,
    count: usize,
    keys: Vec<Box<[u8]>>,
}

/// Replies with `{barrel_p2p, Node, {map_absences, Tag, [{Map, NeededSinceMs, Returns}]}}`.
#[rustler::nif]
fn map_absences<'a>(env: Env<'a>, node: ResourceArc<NodeHandle>, tag: u64) -> Term<'a> {
    let (caller, handle) = (env.pid(), node.clone());
    with_gossip(env, &node, |running| {
        running.gossip.call(move |node, now| {
            let maps = collect(node, now);
            let reply = build(|env| {
                let maps = maps.iter().map(|(map, needed_since_ms, returns)| {
                    let returns: Vec<_> = returns.iter().map(|one| encode(env, one)).collect();
                    (map.0, needed_since_ms, returns)
                });
                let maps: Vec<_> = maps.collect();
                (signal::atom(env, "map_absences"), tag, maps).encode(env)
            });
            signal::send(&caller, handle, reply);
        })?;
        Ok(atoms::ok().encode(env))
    })
}

#[rustler::nif]
fn map_note_dropped<'a>(
    env: Env<'a>,
    node: ResourceArc<NodeHandle>,
    map: u64,
    stamp_ms: u64,
) -> Term<'a> {
    with_gossip(env, &node, |running| {
        let note = move |node: &mut Node, now| node.map_note_dropped(now, Topic(map), stamp_ms);
        running.gossip.call(note)?;
        Ok(atoms::ok().encode(env))
    })
}

fn collect(node: &Node, now: Now) -> Vec<(Topic, u64, Vec<Returned>)> {
    let maps = node.maps();
    maps.map(|(topic, map)| (topic, map.needed_since_ms(now), list_returns(node, map)))
        .collect()
}

fn list_returns(node: &Node, map: &LwwMap) -> Vec<Returned> {
    let returns = map.absences().returns().map(|one| {
        let mut bytes = 0;
        let listed = map.keys_written_away(one).take(MAX_KEYS).take_while(|key| {
            bytes += key.len();
            bytes <= MAX_KEY_BYTES
        });
        Returned {
            name: node.name(one.member).unwrap_or_default().to_string(),
            since_ms: one.since_ms,
            at_ms: one.at_ms,
            count: map.keys_written_away(one).count(),
            keys: listed.map(Box::from).collect(),
        }
    });
    returns.collect()
}

fn encode<'a>(env: Env<'a>, one: &Returned) -> Term<'a> {
    let keys = one.keys.iter().map(|key| signal::binary(env, key));
    let keys: Vec<_> = keys.collect();
    (&one.name, one.since_ms, one.at_ms, one.count, keys).encode(env)
}
