//! When a link searches for its MTU.

use super::PATIENT;
use super::line::{Line, Path};

const RTT: f64 = 0.02;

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
