//! The long form, which `make prove` runs with optimization: every kind of line at every rate and
//! round trip. Each test prints a table, and fails at its end if a figure is out of its range.

#![allow(clippy::print_stdout, reason = "the tables are the result")]

use super::*;

const MBITS: [f64; 4] = [1.0, 10.0, 100.0, 1000.0];
const RTTS_MS: [f64; 4] = [1.0, 20.0, 100.0, 300.0];

/// Two runs that differ only in their seed can differ by a factor of two, where flows compete or
/// packets are lost at random.
const SEEDS: u8 = 8;

#[derive(Default)]
struct Table {
    missed: Vec<String>,
}

impl Table {
    fn add(&mut self, name: String, value: f64, range: impl RangeBounds<f64> + Debug) {
        let row = format!("{name}: {value:.2} ({range:.2?})");
        println!("{row}");
        if !range.contains(&value) {
            self.missed.push(row);
        }
    }

    #[track_caller]
    fn finish(self) {
        assert!(self.missed.is_empty(), "{:#?}", self.missed);
    }
}

/// The lines without random faults. A queue holds at least ten packets.
fn clean_lines(mbit: f64, rtt_ms: f64) -> [(&'static str, Path); 3] {
    let path = |queue_ms: f64| Path::new(mbit, rtt_ms, queue_ms.max(120.0 / mbit));
    [
        ("shallow", path(rtt_ms / 4.0)),
        ("deep", path((2.0 * rtt_ms).max(500.0 / mbit.sqrt()))),
        ("policed", path(rtt_ms.max(10.0)).policed()),
    ]
}

/// The times before and of a measurement: many round trips, and many packets.
fn seconds(path: Path) -> (f64, f64) {
    let time = (path.rtt_ms / 25.0).max(20.0 / path.mbit.sqrt());
    (time, 2.0 * time)
}

fn mean(seeds: u8, run: impl Fn(u8) -> f64) -> f64 {
    (1..=seeds).map(run).sum::<f64>() / f64::from(seeds)
}

fn cells() -> impl Iterator<Item = (f64, f64)> {
    MBITS
        .into_iter()
        .flat_map(|mbit| RTTS_MS.map(|rtt_ms| (mbit, rtt_ms)))
}

#[test]
#[ignore = "takes minutes"]
fn a_link_alone_is_about_as_fast_as_cubic_on_every_line() {
    let mut table = Table::default();
    for (mbit, rtt_ms) in cells() {
        let [shallow, deep, policed] = clean_lines(mbit, rtt_ms);
        let lossy = ("lossy", deep.1.losing(0.01));
        // quinn discards a packet that more than 128 others have overtaken.
        let late_ms = (rtt_ms / 4.0).min(1000.0 / mbit);
        let late = ("reordering", deep.1.reordering(0.1, late_ms));
        for (name, path) in [shallow, deep, policed, lossy, late] {
            let rate = |kind, path| measure(path, &[kind], seconds(path), 1).rates[0];
            // TCP is hardly slowed by reordering, which the reference takes for loss.
            let ratio = rate(PATIENT, path) / rate(Kind::Reference, path.reordering(0.0, 0.0));
            table.add(format!("{mbit} Mbit/s, {rtt_ms} ms, {name}"), ratio, 0.8..);
        }
    }
    table.finish();
}

#[test]
#[ignore = "takes minutes"]
fn a_link_and_cubic_both_get_a_part_of_every_line() {
    let mut table = Table::default();
    for (mbit, rtt_ms) in cells() {
        for (name, path) in clean_lines(mbit, rtt_ms) {
            // One run of the fastest lines takes as long as those of all others.
            let seeds = if mbit < 1000.0 { SEEDS } else { 1 };
            let slower_rate = |kind| {
                mean(seeds, |seed| {
                    let rates = measure(path, &[kind, Kind::Reference], seconds(path), seed).rates;
                    rates[0].min(rates[1])
                })
            };
            // Two Cubic flows do not share evenly either, so the slower of them is the measure.
            let ratio = slower_rate(PATIENT) / slower_rate(Kind::Reference);
            table.add(format!("{mbit} Mbit/s, {rtt_ms} ms, {name}"), ratio, 0.4..);
        }
    }
    table.finish();
}

#[test]
#[ignore = "takes minutes"]
fn a_link_follows_its_route_within_ten_seconds() {
    let mut table = Table::default();
    for (from, to) in [(10.0, 30.0), (2.0, 150.0), (100.0, 300.0), (150.0, 2.0)] {
        for (mbit, loss) in [(10.0, 0.0), (10.0, 0.005), (150.0, 0.0), (150.0, 0.005)] {
            let paths = [from, to].map(|rtt_ms| Path::new(mbit, rtt_ms, 80.0).losing(loss));
            let seeds = if loss > 0.0 { SEEDS } else { 1 };
            let new_rate = |seed| measure(paths[1], &[PATIENT], (7.0, 3.0), seed).rates[0];
            let ratio = mean(seeds, |seed| rate_after_change(paths, seed)) / mean(seeds, new_rate);
            let name = format!("{mbit} Mbit/s, {from} to {to} ms, loss {loss}");
            table.add(name, ratio, 0.75..);
        }
    }
    table.finish();
}

#[test]
#[ignore = "takes a minute"]
fn a_link_recovers_from_every_disturbance() {
    let mut table = Table::default();
    for (mbit, rtt_ms, seconds) in [(500.0, 2.0, 1.0), (100.0, 20.0, 2.0), (50.0, 200.0, 5.0)] {
        for (disturbance, loss) in DISTURBANCES
            .into_iter()
            .flat_map(|one| [(one, 0.0), (one, 0.01)])
        {
            let path = Path::new(mbit, rtt_ms, rtt_ms.max(10.0)).losing(loss);
            let name = format!("{mbit} Mbit/s, {rtt_ms} ms, loss {loss}, {disturbance:?}");
            table.add(name, rate_after(disturbance, path, seconds, 1), 0.6..);
        }
    }
    table.finish();
}

#[test]
#[ignore = "takes a minute"]
fn the_named_paths_hold_for_many_seeds() {
    let mut table = Table::default();
    let (mut ours, mut theirs) = (0.0, 0.0);
    for seed in 1..=6 {
        let late = Path::new(40.0, 20.0, 50.0).reordering(0.1, 3.0);
        let rate = measure(late, &[PATIENT], (2.0, 4.0), seed).rates[0];
        table.add(format!("reordering, seed {seed}"), rate, 0.9..);
        let kinds = [PATIENT, Kind::Reference];
        let share = measure(Path::new(20.0, 40.0, 10.0), &kinds, (5.0, 20.0), seed).share();
        table.add(format!("short queue, seed {seed}"), share, 0.3..0.7);
        let lossy = Path::new(1000.0, 20.0, 30.0).losing(0.03).pausing(8.0);
        let rate = measure(lossy, &[PATIENT], (1.0, 2.0), seed).rates[0];
        table.add(format!("3 % lost, seed {seed}"), rate, 0.5..);
        let radio = Path::new(100.0, 20.0, 40.0).losing(0.01).jittering(5.0);
        let rate = measure(radio, &[PATIENT], (4.0, 6.0), seed).rates[0];
        table.add(format!("1 % lost with jitter, seed {seed}"), rate, 0.4..);
        let deep = Path::new(20.0, 20.0, 600.0);
        ours += late_rate(deep, PATIENT, 12.0, seed);
        theirs += late_rate(deep, Kind::Reference, 12.0, seed);
    }
    table.add("full queue, all seeds".into(), ours / theirs, 1.0..);
    table.finish();
}
