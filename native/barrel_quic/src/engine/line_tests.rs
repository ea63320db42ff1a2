//! Tests of congestion control: real QUIC connections with the settings of a link, on a simulated
//! line in virtual time. `grid` is the long form.

mod flow;
mod grid;
mod handshake;
mod line;
mod search;

use std::fmt::Debug;
use std::ops::RangeBounds;
use std::time::Duration;

use self::flow::Kind;
use self::line::{Line, Path, Period};
use crate::congestion::Congestion;

const PATIENT: Kind = Kind::Link(Congestion::Patient);

/// What disturbs a link for a while.
#[derive(Clone, Copy, Debug)]
enum Disturbance {
    Loss(f64),
    PausedPeer,
    StalledReader,
}

const DISTURBANCES: [Disturbance; 5] = [
    Disturbance::Loss(0.15),
    Disturbance::Loss(0.4),
    Disturbance::Loss(1.0),
    Disturbance::PausedPeer,
    Disturbance::StalledReader,
];

/// Runs flows that start together, and measures after `seconds.0` for `seconds.1`.
fn measure(path: Path, kinds: &[Kind], seconds: (f64, f64), seed: u8) -> Period {
    let mut line = Line::busy(path, kinds, seed);
    line.run(seconds.0);
    line.run(seconds.1)
}

/// The rate of a flow that starts when a reference flow has had four seconds to fill the queue.
fn late_rate(path: Path, kind: Kind, seconds: f64, seed: u8) -> f64 {
    let mut line = Line::idle(path, &[kind, Kind::Reference], None, seed);
    line.flows[1].start();
    line.run(4.0);
    line.flows[0].start();
    line.run(seconds).rates[0]
}

/// The rate in the seconds 7 to 10 after the path of a busy link has changed.
fn rate_after_change(paths: [Path; 2], seed: u8) -> f64 {
    let mut line = Line::busy(paths[0], &[PATIENT], seed);
    line.run(1.5);
    line.path = paths[1];
    line.run(7.0);
    line.run(3.0).rates[0]
}

/// The rate in the second that begins `seconds` after a disturbance of one second.
fn rate_after(disturbance: Disturbance, path: Path, seconds: f64, seed: u8) -> f64 {
    let mut line = Line::busy(path, &[PATIENT], seed);
    line.run(path.rtt_ms / 40.0);
    let flow = &mut line.flows[0];
    match disturbance {
        Disturbance::Loss(loss) => line.path.loss = loss,
        Disturbance::PausedPeer => flow.receiver.paused_until = line.now + Duration::from_secs(1),
        Disturbance::StalledReader => flow.is_reading = false,
    }
    line.run(1.0);
    (line.path, line.flows[0].is_reading) = (path, true);
    line.run(seconds);
    line.run(1.0).rates[0]
}

#[track_caller]
fn assert_within(value: f64, range: impl RangeBounds<f64> + Debug) {
    assert!(range.contains(&value), "{value:.3} is not in {range:?}");
}

#[test]
fn late_packets_are_not_lost() {
    for (part, late_ms) in [(0.1, 3.0), (0.25, 10.0)] {
        let path = Path::new(20.0, 20.0, 50.0).reordering(part, late_ms);
        assert_within(measure(path, &[PATIENT], (0.5, 1.5), 1).rates[0], 0.9..);
    }
}

#[test]
fn random_loss_costs_little_also_between_machines_that_pause() {
    for loss in [0.01, 0.03] {
        let path = Path::new(30.0, 40.0, 40.0).losing(loss).pausing(10.0);
        let rate = |kind| measure(path, &[kind], (1.5, 2.0), 1).rates[0];
        assert_within(rate(PATIENT), 0.75..);
        assert_within(rate(Kind::Reference), ..0.2);
    }
}

#[test]
fn a_lossy_route_that_becomes_longer_is_filled_again() {
    let paths = [10.0, 30.0].map(|rtt_ms| Path::new(25.0, rtt_ms, 80.0).losing(0.005));
    assert_within(rate_after_change(paths, 1), 0.8..);
}

#[test]
fn a_longer_route_raises_the_limits_of_flight_and_receive_window() {
    // The long route holds 2.25 MB, and both limits start at 1 MiB.
    let paths = [Path::new(10.0, 2.0, 100.0), Path::new(60.0, 300.0, 100.0)];
    assert_within(rate_after_change(paths, 1), 0.75..);
}

#[test]
fn a_queue_that_cubic_has_filled_leaves_as_much_as_to_a_second_cubic_flow() {
    let rate = |kind| late_rate(Path::new(10.0, 20.0, 600.0), kind, 12.0, 1);
    assert_within(rate(PATIENT), rate(Kind::Reference).max(0.2)..);
}

#[test]
fn a_short_queue_and_a_policer_are_shared_with_cubic() {
    let short = Path::new(20.0, 40.0, 10.0);
    for path in [short, Path::new(10.0, 40.0, 20.0).policed()] {
        let period = measure(path, &[PATIENT, Kind::Reference], (3.0, 10.0), 1);
        assert_within(period.share(), 0.3..0.7);
        assert_within(period.overflow, ..0.02);
    }
}

#[test]
fn a_slow_line_is_full_and_its_deep_queue_is_not() {
    let period = measure(Path::new(1.0, 20.0, 2000.0), &[PATIENT], (2.0, 30.0), 1);
    assert_within(period.rates[0], 0.9..);
    assert_within(period.queued_ms, ..180.0);
}

#[test]
fn the_queue_of_a_slow_line_shrinks_again_when_cubic_has_left() {
    let kinds = [PATIENT, Kind::Reference];
    let mut line = Line::busy(Path::new(1.0, 20.0, 1000.0), &kinds, 1);
    assert_within(line.run(20.0).queued_ms, 500.0..);
    line.flows[1].is_sending = false;
    line.run(70.0);
    assert_within(line.run(10.0).queued_ms, ..180.0);
}

#[test]
fn the_rate_returns_within_seconds_after_a_disturbance() {
    let path = Path::new(20.0, 40.0, 40.0).losing(0.01);
    for disturbance in DISTURBANCES {
        let rate = rate_after(disturbance, path, 2.0, 1);
        assert!(rate > 0.75, "{rate:.2} after {disturbance:?}");
    }
}

#[test]
fn the_window_does_not_grow_beyond_what_is_used() {
    for congestion in [Congestion::Patient, Congestion::Cubic] {
        // The limit of bytes in flight stops the sender before this queue overflows.
        let path = Path::new(100.0, 2.0, 1000.0);
        let mut line = Line::busy(path, &[Kind::Link(congestion)], 1);
        line.run(0.5);
        assert_within(line.flows[0].stats().cwnd as f64, 1e6..2.5e6);
    }
}

#[test]
fn neither_a_past_stall_nor_delayed_acknowledgements_lengthen_the_shortest_round_trip() {
    let mut line = Line::idle(Path::new(1000.0, 1.0, 10.0), &[PATIENT], None, 1);
    line.flows[0].send_message(100);
    line.run(0.0001);
    line.flows[0].sender.paused_until = line.now + Duration::from_secs(3);
    line.run(3.1);
    line.flows[0].take_shortest_rtt();
    for _ in 0..2 {
        line.flows[0].send_message(100);
        line.run(0.2);
    }
    let shortest = line.flows[0].take_shortest_rtt().unwrap();
    assert_within(line.flows[0].stats().rtt.as_secs_f64(), 0.1..);
    assert_within(shortest.as_secs_f64(), 0.001..0.005);
}

#[test]
fn a_receiver_that_reports_the_overflows_of_its_socket_keeps_the_rate() {
    let rate = |reports_overflows, seed| {
        let path = Path::new(100.0, 20.0, 40.0).pausing(10.0);
        let mut line = Line::busy(path, &[PATIENT], seed);
        line.flows[0].socket_room = 24;
        line.flows[0].reports_overflows = reports_overflows;
        line.run(1.0);
        line.run(3.0).rates[0]
    };
    let mean = |reports| (1..=3).map(|seed| rate(reports, seed)).sum::<f64>() / 3.0;
    assert_within(mean(true), (1.15 * mean(false)).max(0.75)..);
}

#[test]
fn reports_of_overflows_do_not_hide_a_full_line() {
    let path = Path::new(20.0, 40.0, 20.0).policed().pausing(10.0);
    let mut line = Line::busy(path, &[PATIENT], 1);
    line.flows[0].socket_room = 12;
    line.run(2.0);
    assert_within(line.run(8.0).overflow, ..0.05);
}

#[test]
fn a_lossy_path_keeps_its_rate_when_the_reports_of_overflows_end() {
    let path = Path::new(50.0, 40.0, 40.0).losing(0.01).pausing(5.0);
    let mut line = Line::busy(path, &[PATIENT], 1);
    line.run(4.0);
    line.flows[0].socket_room = 12;
    line.run(1.0);
    line.flows[0].socket_room = usize::MAX;
    line.run(1.5);
    assert_within(line.run(1.5).rates[0], 0.7..);
}
