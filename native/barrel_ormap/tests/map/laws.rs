// SPDX-License-Identifier: Apache-2.0

//! Merging replicas is commutative, associative and idempotent while nothing is collected.

use std::collections::BTreeMap;

use barrel_ormap::map::{Config, Record, RecordId};
use barrel_ormap::{Clock, LwwMap, MapDelta, NodeId, Now};
use proptest::prelude::*;

use crate::cluster::{Cluster, NODES, START, Step, key_of, requests, schedules};

const NOW: Now = Now {
    mono: std::time::Duration::from_secs(1),
    wall_ms: START + 10_000,
    micros: 0,
};

/// Returns a replica's records without the epoch and the births, which only affect collection.
fn state(map: &LwwMap) -> BTreeMap<RecordId, Record> {
    let records = map.snapshot().filter(|(id, _)| *id != RecordId::Map);
    let plain = records.map(|(id, record)| match record {
        Record::Entry {
            pair,
            hlc,
            writer,
            parked,
            ..
        } => {
            let births = Vec::new();
            let entry = Record::Entry {
                pair,
                hlc,
                writer,
                births,
                parked,
            };
            (id, entry)
        }
        record => (id, record),
    });
    plain.collect()
}

fn apply(map: &mut LwwMap, from: NodeId, delta: MapDelta) {
    let applied = map.apply(NOW, &mut Clock::default(), from, delta);
    assert!(applied.is_ok(), "{applied:?}");
}

/// Returns `a` after it has pulled everything from `b`.
fn join(a: &LwwMap, b: &LwwMap) -> LwwMap {
    let mut joined = a.clone();
    let from = b.me().origin;
    loop {
        let wants = requests(&mut joined, NOW, &mut Clock::default(), b);
        let deltas: Vec<_> = wants.iter().flat_map(|want| b.answer(want, 300)).collect();
        if deltas.is_empty() {
            return joined;
        }
        deltas
            .into_iter()
            .for_each(|delta| apply(&mut joined, from, delta));
    }
}

fn node() -> impl Strategy<Value = usize> {
    0..NODES
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (node(), any::<u8>()).prop_map(|(node, key)| Step::Put(node, key)),
        2 => (node(), any::<u8>()).prop_map(|(node, key)| Step::Remove(node, key)),
        6 => any::<usize>().prop_map(Step::Deliver),
        4 => any::<usize>().prop_map(Step::Lose),
        1 => (node(), node()).prop_map(|(to, from)| Step::Sync(to, from)),
        1 => (0u64..50).prop_map(Step::Pass),
    ];
    prop::collection::vec(step, 1..60)
}

fn replicas(steps: &[Step]) -> Vec<LwwMap> {
    let mut cluster = Cluster::new(Config::default());
    steps.iter().for_each(|step| cluster.run(step));
    cluster.nodes.into_iter().map(|node| node.map).collect()
}

proptest! {
    #![proptest_config(schedules())]

    #[test]
    fn joining_is_commutative_associative_and_idempotent(steps in steps()) {
        let maps = replicas(&steps);
        let (a, b, c) = (&maps[0], &maps[1], &maps[2]);
        let ab = join(a, b);
        prop_assert_eq!(state(&ab), state(&join(b, a)));
        prop_assert_eq!(ab.root(), join(b, a).root());
        prop_assert_eq!(state(&join(&ab, c)), state(&join(a, &join(b, c))));
        prop_assert_eq!(state(&join(&ab, b)), state(&ab));
        prop_assert_eq!(state(&join(a, a)), state(a));
    }

    #[test]
    fn chunks_in_any_order_and_duplicated_give_the_same_state(
        steps in steps(),
        order in prop::collection::vec(any::<usize>(), 0..64),
        budget in 1usize..400,
    ) {
        let maps = replicas(&steps);
        let empty = || LwwMap::new(key_of(9), 99, Config::default());
        for map in &maps {
            let mut copy = empty();
            let mut deltas = Vec::new();
            for want in requests(&mut copy, NOW, &mut Clock::default(), map) {
                let mut want = want;
                // Request piece by piece, like a replica that applies each answer.
                loop {
                    let answer = map.answer(&want, budget);
                    let Some(last) = answer.last() else { break };
                    if last.delta.from < want.base {
                        break;
                    }
                    want.base = last.delta.to;
                    deltas.extend(answer);
                }
            }
            for at in &order {
                if !deltas.is_empty() {
                    let at = at % deltas.len();
                    apply(&mut copy, map.me().origin, deltas[at].clone());
                    deltas.rotate_left(at);
                }
            }
            deltas.into_iter().for_each(|delta| apply(&mut copy, map.me().origin, delta));
            prop_assert_eq!(state(&copy), state(&join(&empty(), map)));
            prop_assert_eq!(state(&copy), state(map));
        }
    }

    #[test]
    fn restoring_a_snapshot_gives_the_same_state(steps in steps()) {
        for map in replicas(&steps) {
            let inc = map.me().inc + 100;
            let restored = LwwMap::restore(map.me().origin, inc, Config::default(), NOW, map.snapshot());
            let restored = restored.expect("a snapshot is consistent");
            prop_assert_eq!(state(&restored), state(&map));
            prop_assert_eq!(restored.root(), map.root());
        }
    }
}
