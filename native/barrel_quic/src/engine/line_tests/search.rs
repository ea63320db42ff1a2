//! When a link searches for its MTU.

use super::PATIENT;
use super::line::{Line, Path};

const RTT: f64 = 0.02;

/// The probes of a search on a path that carries them all.
const PROBES: [u16; 9] = [5050, 6975, 7937, 8418, 8659, 8779, 8839, 8869, 8900];

fn idle_line(mtu: usize, known: Option<u16>) -> Line {
    let mut path = Path::new(20.0, RTT * 1000.0, 50.0);
    path.mtu = mtu;
    Line::idle(path, &[PATIENT], known, 1)
}

/// Sends one large message, and returns the datagram size after some round trips.
fn size_after_bulk(line: &mut Line, round_trips: f64) -> u16 {
    line.flows[0].send_message(30_000);
    line.run(round_trips * RTT);
    line.flows[0].stats().current_mtu
}

#[test]
fn messages_of_every_small_size_leave_at_once_and_start_no_search() {
    for known in [None, Some(1452)] {
        let (mut line, mut total) = (idle_line(1500, known), 0);
        for bytes in (1..3000).step_by(7) {
            line.flows[0].send_message(bytes);
            total += bytes as u64;
            line.run(0.7 * RTT);
            assert_eq!(line.flows[0].delivered(), total, "{bytes}");
            line.run(3.0);
        }
        assert_eq!(line.flows[0].probes(), 0);
    }
}

#[test]
fn lost_messages_are_repeated_before_the_next_keep_alive() {
    let mut line = idle_line(1500, None);
    for count in 1..50 {
        line.path.loss = 1.0;
        line.flows[0].send_message(100);
        line.run(RTT);
        line.path.loss = 0.0;
        line.run(10.0 * RTT);
        assert_eq!(line.flows[0].delivered(), count * 100);
    }
    assert_eq!(line.flows[0].probes(), 0);
}

#[test]
fn one_large_message_starts_a_search_that_is_completed() {
    assert!(size_after_bulk(&mut idle_line(9000, None), 15.0) > 8800);
    assert!(size_after_bulk(&mut idle_line(1500, None), 100.0) > 1430);
}

/// Runs a search on a wide path that drops the first `losses` probes of `size`.
fn search_with_lost_probes(size: u16, losses: usize) -> Line {
    let mut line = idle_line(9000, None);
    line.sizes_to_drop = vec![size.into(); losses];
    size_after_bulk(&mut line, 100.0);
    assert_eq!(line.sizes_to_drop, [], "{size}");
    line
}

#[test]
fn a_search_reaches_the_full_size_although_a_probe_is_lost_twice() {
    for size in PROBES {
        let line = search_with_lost_probes(size, 2);
        assert_eq!(line.flows[0].stats().current_mtu, 8900, "{size}");
    }
}

/// quinn cannot tell a probe that congestion has dropped from one that is too large.
#[test]
fn a_probe_that_is_lost_three_times_limits_the_size_until_the_next_search() {
    let results = [5049, 6974, 7936, 8417, 8658, 8778, 8838, 8839, 8869];
    for (size, result) in PROBES.into_iter().zip(results) {
        let mut line = search_with_lost_probes(size, 3);
        assert_eq!(size_after_bulk(&mut line, 100.0), result);
        line.run(600.0);
        assert!(size_after_bulk(&mut line, 15.0) > 8880, "{size}");
    }
}

#[test]
fn a_search_is_completed_while_bulk_fills_the_line() {
    for (mtu, sizes) in [(1500, 1430..=1472), (9000, 8900..=8900)] {
        let mut line = idle_line(mtu, None);
        line.flows[0].start();
        line.run(150.0 * RTT);
        let size = line.flows[0].stats().current_mtu;
        assert!(sizes.contains(&size), "{size}");
    }
}

#[test]
fn a_link_starts_with_a_remembered_size_and_its_bulk_finds_a_wider_path() {
    let mut line = idle_line(9000, Some(1452));
    assert_eq!(line.flows[0].stats().current_mtu, 1452);
    assert!(size_after_bulk(&mut line, 15.0) > 8800);
}

#[test]
fn a_repeated_search_and_that_of_a_new_path_wait_for_bulk() {
    for has_moved in [false, true] {
        let mut line = idle_line(1500, None);
        size_after_bulk(&mut line, 1000.0);
        let probes = line.flows[0].probes();
        line.path.mtu = 9000;
        if has_moved {
            line.flows[0].reset_path(line.now);
        }
        line.run(700.0);
        assert_eq!(line.flows[0].probes(), probes);
        assert!(size_after_bulk(&mut line, 15.0) > 8800);
    }
}
