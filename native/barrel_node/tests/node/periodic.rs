// SPDX-License-Identifier: Apache-2.0

//! Periodic syncs: what they cost in a quiet cluster, and how soon they repair a loss.

use std::collections::BTreeSet;
use std::time::Duration;

use barrel_node::{Config, Contact, Event, MapConfig, NodeId, Topic};

use crate::net::Net;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

/// A period with the most jitter.
const PERIOD: Duration = Duration::from_secs(19);

const MAP: Topic = Topic(1000);

const ROOT: u8 = 64;
const DIGEST: u8 = 83;

/// Twelve nodes with three neighbours each.
fn cluster(seed: u64) -> (Net, Vec<NodeId>) {
    let (mut net, mut ids) = (Net::default(), Vec::new());
    for number in 1..=12 {
        let mut config = Config::default();
        config.overlay.active_size = Some(3);
        let id = net.start_as(number, &format!("n{number}@host"), seed, config);
        if let Some(contact) = ids.first() {
            net.join(id, *contact);
        }
        ids.push(id);
    }
    net.run(2 * MINUTE);
    (net, ids)
}

fn open(net: &mut Net, replicas: &[NodeId], map: Topic, config: &MapConfig) {
    let now = net.now;
    for id in replicas {
        net.act(*id, |node| {
            assert_eq!(node.open_map(now, map, config.clone(), []), Ok(()));
            node.commit(now);
        });
    }
}

fn put(net: &mut Net, writer: NodeId, key: &[u8]) {
    let now = net.now;
    net.act(writer, |node| {
        assert_eq!(node.map_put(now, MAP, key, b"value"), Ok(()));
        node.commit(now);
    });
}

fn pass_quietly(net: &mut Net, time: Duration) {
    net.run(time);
    net.frames.clear();
    net.events.values_mut().for_each(Vec::clear);
}

fn are_neighbours(net: &Net, a: NodeId, b: NodeId) -> bool {
    net.nodes[&a].overlay().is_active(b)
}

/// Two pairs of neighbours with no link between the pairs.
fn two_pairs(net: &Net, ids: &[NodeId]) -> Vec<NodeId> {
    let pairs = ids.iter().flat_map(|a| ids.iter().map(|b| [*a, *b]));
    let pairs: Vec<_> = pairs.filter(|[a, b]| are_neighbours(net, *a, *b)).collect();
    for one in &pairs {
        let is_apart = |b: &NodeId| one.iter().all(|a| !are_neighbours(net, *a, *b));
        if let Some(other) = pairs.iter().find(|other| other.iter().all(is_apart)) {
            return [*one, *other].concat();
        }
    }
    panic!("all pairs are linked");
}

/// Counts the syncs between nodes that are no neighbours, and calls `each_second`.
fn count_distant_syncs(net: &mut Net, time: Duration, each_second: impl Fn(&mut Net)) -> usize {
    let mut count = 0;
    for _ in 0..time.as_secs() {
        net.frames.clear();
        each_second(net);
        net.run(SECOND);
        let syncs = net
            .frames
            .iter()
            .filter(|(.., frame)| matches!(frame[0], ROOT | DIGEST));
        let pairs: BTreeSet<_> = syncs.map(|(a, b, _)| (*a.min(b), *a.max(b))).collect();
        count += pairs
            .iter()
            .filter(|(a, b)| !are_neighbours(net, *a, *b))
            .count();
    }
    count
}

fn time_until_equal(net: &mut Net) -> Duration {
    let start = net.now.mono;
    loop {
        let maps = net.nodes.values().filter_map(|node| node.map(MAP));
        let roots: BTreeSet<_> = maps.map(|map| map.root()).collect();
        let time = net.now.mono - start;
        if roots.len() == 1 {
            return time;
        }
        assert!(time < 5 * MINUTE, "the replicas stay different");
        net.run(SECOND / 4);
    }
}

#[test]
fn equal_stores_cost_two_digests_whatever_the_number_of_maps() {
    let (mut net, ids) = cluster(1);
    for map in 0..20 {
        open(&mut net, &ids, Topic(MAP.0 + map), &MapConfig::default());
    }
    put(&mut net, ids[0], b"key");
    pass_quietly(&mut net, 5 * MINUTE);
    net.run(5 * MINUTE);
    let count = |kind| {
        net.frames
            .iter()
            .filter(|(.., frame)| frame[0] == kind)
            .count()
    };
    // Only new neighbours send roots: 23 and 20.
    let ups = ids
        .iter()
        .map(|id| net.count(*id, |event| matches!(event, Event::PeerUp(_))));
    assert!(count(ROOT) <= 43 * ups.sum::<usize>() / 2);
    // Each node has one or two partners in each of 20 periods.
    assert!((2 * 20..=4 * 20).contains(&(count(DIGEST) / ids.len())));
    for node in net.nodes.values() {
        assert_eq!(
            node.sync_lags(net.now)
                .filter(|(_, lag)| *lag < PERIOD)
                .count(),
            22
        );
    }
}

#[test]
fn writes_to_a_map_of_all_nodes_cause_no_dials_and_lingering_links_carry_no_syncs() {
    let (mut net, ids) = cluster(1);
    open(&mut net, &ids, MAP, &MapConfig::default());
    pass_quietly(&mut net, 5 * MINUTE);
    let distant = count_distant_syncs(&mut net, 10 * MINUTE, |net| {
        put(net, ids[0], b"key");
        for peer in &ids[1..] {
            net.dial(ids[0], Contact::Peer(*peer), Some(*peer));
        }
    });
    // Each node still chooses a random member about once in an hour.
    assert!(distant <= 7, "{distant}");
}

#[test]
fn quiet_sparse_maps_cause_few_dials_and_show_no_lag() {
    let (mut net, ids) = cluster(1);
    for map in 0..36 {
        let replicas = [ids[map % 12], ids[(map + 1 + map / 12) % 12]];
        open(
            &mut net,
            &replicas,
            Topic(MAP.0 + map as u64),
            &MapConfig::default(),
        );
    }
    pass_quietly(&mut net, HOUR);
    let distant = count_distant_syncs(&mut net, HOUR, |net| {
        let mut lags = net.nodes.values().flat_map(|node| node.sync_lags(net.now));
        assert!(lags.all(|(_, lag)| lag < PERIOD));
    });
    assert!((ids.len()..=5 * ids.len()).contains(&distant), "{distant}");
}

#[test]
fn a_difference_from_an_unlinked_replica_is_reported_until_it_ends() {
    let (mut net, ids) = cluster(1);
    let pairs = two_pairs(&net, &ids);
    let (writer, full) = (pairs[0], pairs[2]);
    open(&mut net, &[writer], MAP, &MapConfig::default());
    open(
        &mut net,
        &[full],
        MAP,
        &MapConfig {
            max_entries: 2,
            ..MapConfig::default()
        },
    );
    for key in [b"a", b"b", b"c"] {
        put(&mut net, writer, key);
    }
    net.run(20 * MINUTE);
    let reports =
        |net: &Net| [writer, full].map(|id| net.nodes[&id].divergent_replicas(MAP).count());
    assert_eq!(reports(&net), [1, 1]);
    let now = net.now;
    for id in [writer, full] {
        assert!(
            net.nodes[&id]
                .sync_lags(now)
                .any(|(_, lag)| lag > 15 * MINUTE)
        );
    }
    assert_eq!(
        net.act(writer, |node| node.map_remove(now, MAP, b"b")),
        Ok(true)
    );
    net.run(MINUTE);
    assert_eq!(reports(&net), [0, 0]);
}

#[test]
fn a_sparse_map_is_merged_soon_after_a_netsplit_of_any_length() {
    let (mut quiet, ids) = cluster(1);
    let replicas = two_pairs(&quiet, &ids);
    open(&mut quiet, &replicas, MAP, &MapConfig::default());
    pass_quietly(&mut quiet, HOUR);
    for seconds in [3, 8, 15, 60, 900] {
        let mut net = quiet.clone();
        net.partition(&replicas[..2]);
        put(&mut net, replicas[0], b"early");
        net.run(seconds * SECOND);
        put(&mut net, replicas[2], b"late");
        net.heal();
        let deadline = net.now.mono + 5 * MINUTE;
        while net
            .nodes
            .values()
            .any(|node| node.members().up() < ids.len())
        {
            assert!(net.now.mono < deadline, "{seconds} s");
            net.run(SECOND);
        }
        assert!(time_until_equal(&mut net) <= 2 * PERIOD, "{seconds} s");
    }
}

#[derive(Clone, Copy, Debug)]
enum Loss {
    /// One replica misses the write.
    One,
    /// The same, and the writer dies at once.
    OneAndWriter,
    /// The same, and no dial reaches the replica for two seconds.
    OneAndDials,
    /// Only the writer has the write.
    All,
}

fn time_to_repair(mut net: Net, writer: NodeId, other: NodeId, loss: Loss) -> Duration {
    net.missing_broadcasts = match loss {
        Loss::All => net.nodes.keys().copied().collect(),
        _ => [other].into(),
    };
    put(&mut net, writer, b"key");
    match loss {
        Loss::OneAndWriter => net.kill(writer),
        Loss::OneAndDials => net.cut = [other].into(),
        Loss::One | Loss::All => {}
    }
    net.run(2 * SECOND);
    net.missing_broadcasts.clear();
    net.heal();
    2 * SECOND + time_until_equal(&mut net)
}

/// Loses writes after a quiet hour. `means` has the limit of the mean time to repair, in seconds,
/// for each [`Loss`]. The limits are the means that a dial of a random replica in each period gives.
/// A map of all nodes has the same means without dials, so its limits leave room for chance.
fn assert_repairs(choose: fn(&Net, &[NodeId]) -> Vec<NodeId>, means: [f64; 4]) {
    const SEEDS: u32 = 4;
    const TRIALS: u32 = 20;
    let losses = [Loss::One, Loss::OneAndWriter, Loss::OneAndDials, Loss::All];
    let mut times = losses.map(|_| Vec::new());
    for seed in 1..=SEEDS {
        let (mut net, ids) = cluster(seed.into());
        let replicas = choose(&net, &ids);
        open(&mut net, &replicas, MAP, &MapConfig::default());
        pass_quietly(&mut net, HOUR);
        for trial in 0..TRIALS as usize {
            pass_quietly(&mut net, PERIOD);
            let mut others = replicas.clone();
            let writer = others.remove(trial % others.len());
            let other = others[trial % others.len()];
            for (loss, times) in losses.iter().zip(&mut times) {
                times.push(time_to_repair(net.clone(), writer, other, *loss));
            }
        }
    }
    for ((loss, times), limit) in losses.iter().zip(times).zip(means) {
        let mean = times.iter().sum::<Duration>() / (SEEDS * TRIALS);
        assert!(mean.as_secs_f64() <= limit, "{loss:?}: {mean:?}");
        assert!(
            times.iter().all(|time| *time <= 3 * PERIOD),
            "{loss:?}: {times:?}"
        );
    }
}

#[test]
fn a_lost_write_to_a_map_of_all_nodes_is_repaired_soon() {
    assert_repairs(|_, ids| ids.to_vec(), [6.0, 6.0, 6.0, 9.0]);
}

#[test]
fn a_lost_write_to_a_map_of_most_nodes_is_repaired_soon() {
    assert_repairs(|_, ids| ids[..8].to_vec(), [4.8, 5.0, 5.7, 9.0]);
}

#[test]
fn a_lost_write_to_a_map_of_few_nodes_is_repaired_soon() {
    assert_repairs(|_, ids| ids[..3].to_vec(), [5.1, 6.5, 6.3, 9.5]);
}

#[test]
fn a_lost_write_to_a_map_of_two_unlinked_pairs_is_repaired_soon() {
    assert_repairs(two_pairs, [4.9, 5.8, 6.1, 10.0]);
}
