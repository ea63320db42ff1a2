// SPDX-License-Identifier: Apache-2.0

//! A value that moves again, after the log of its birth was closed, while a replica first fetches it.

use crate::cluster::difference;
use crate::replica::{Node, config, three};

/// What else has happened. The test tries every combination.
#[derive(Clone, Copy, Debug)]
struct Case {
    /// The late replica has the log of the birth, up to the operation before it.
    has_first_log: bool,
    /// The stale replica lacks the end of the log that the value leaves.
    lacks_last_write: bool,
    /// The late replica has collected a removal, so the others need a reset.
    has_collected: bool,
    /// The late replica restarts after its interrupted sync.
    restarts: bool,
    /// It then reaches no other replica for a horizon.
    stays_apart: bool,
}

fn pass(replicas: &mut [Node; 3], seconds: u64) {
    replicas.iter_mut().for_each(|node| node.pass(seconds));
}

/// Returns the writer, a stale replica with the earlier copy, and a late one with neither copy.
fn interrupt_first_sync(case: Case) -> [Node; 3] {
    let mut replicas = three();
    let [writer, _, late] = &mut replicas;
    writer.put("replaced", "value");
    if case.has_first_log {
        late.pull(writer);
    }
    writer.put("moved", "value");
    if case.has_collected {
        late.put("removed", "value");
        assert!(late.remove("removed"));
    }
    for _ in 0..=config().max_logs_per_origin {
        replicas[0].restart();
        replicas[0].put("replaced", "value");
        pass(&mut replicas, 10);
        let [writer, stale, _] = &mut replicas;
        stale.pull(writer);
        writer.pull(stale);
        stale.pull(writer);
    }
    let [writer, _, late] = &mut replicas;
    if case.lacks_last_write {
        writer.put("last", "value");
    }
    let summaries = difference(&writer.map, &late.map);
    let wants = late.map.wants(writer.map.me().origin, &summaries);
    writer.restart();
    pass(&mut replicas, 1);
    let [writer, _, late] = &mut replicas;
    for want in wants {
        for delta in writer.map.answer(&want, usize::MAX) {
            assert!(late.apply_from(writer, delta).is_ok());
        }
    }
    assert_eq!(late.get("moved"), None);
    if case.restarts {
        late.restart();
    }
    if case.stays_apart {
        pass(&mut replicas, config().horizon.as_secs());
    }
    replicas
}

#[test]
fn a_value_between_two_logs_survives_whichever_replicas_sync_first() {
    const PULLS: [[usize; 2]; 6] = [[0, 1], [0, 2], [1, 0], [1, 2], [2, 0], [2, 1]];
    for bits in 0..32 {
        let case = Case {
            has_first_log: bits & 1 != 0,
            lacks_last_write: bits & 2 != 0,
            has_collected: bits & 4 != 0,
            restarts: bits & 8 != 0,
            stays_apart: bits & 16 != 0,
        };
        let start = interrupt_first_sync(case);
        for number in 0..6 * 6 {
            let order = [PULLS[number / 6], PULLS[number % 6]];
            let mut replicas = start.clone();
            for pulls in [&order[..], &PULLS, &PULLS, &PULLS] {
                for pull in pulls {
                    let [to, from] = replicas.get_disjoint_mut(*pull).expect("two replicas");
                    to.pull(from);
                }
                pass(&mut replicas, config().horizon.as_secs() / 2);
            }
            for replica in &replicas {
                assert_eq!(replica.get("moved"), Some("value"), "{case:?} {order:?}");
                assert_eq!(
                    replica.map.root(),
                    replicas[0].map.root(),
                    "{case:?} {order:?}"
                );
            }
        }
    }
}
