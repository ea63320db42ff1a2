//! Remembers the ports that their own hosts have reported as closed, until a datagram comes from them.
//!
//! After a burst of six, Linux sends one report a second to each host, for all its ports together.
//! In between, a closed port is silent. The record answers two questions:
//!
//! - May a dial take a short silence as a refusal? Only in the second after a report of that host.
//!   A wrong guess fails one dial.
//! - Has the process behind the port ended? Only reports count for that, never a silence.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use crate::socket::routes::canonical;

/// How long a host may stay silent after a report: `icmp_ratelimit`, and two ticks of its clock.
const SILENT_TIME: Duration = Duration::from_millis(1020);

/// The time that a restarted node gets for its first datagram, beside two round trips.
const ANSWER_TIME: Duration = Duration::from_millis(50);

/// Reports for this long show a death. A firewall reload rejects datagrams for a second.
pub(crate) const SERIES_TIME: Duration = Duration::from_millis(1200);

/// A series still goes on for this long after a report, as in the liveness check of a link.
const REPORT_LIFETIME: Duration = Duration::from_millis(600);

/// A longer pause in the reports of a host is not due to its limit, so its series begin again.
const MAX_PAUSE: Duration = Duration::from_millis(1500);

/// A port without a report for this long is unknown. Other ports of its host may use up several.
const PORT_LIFETIME: Duration = Duration::from_secs(10);

/// The least time between two checks of a port, however many callers ask for them.
const CHECK_PAUSE: Duration = Duration::from_millis(50);

/// Most ports remembered. Beyond it the one with the oldest report is forgotten.
const MAX_PORTS: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct ClosedPorts {
    ports: BTreeMap<SocketAddr, Port>,
}

#[derive(Debug)]
struct Port {
    /// The arrival of the first report of the current series.
    series_from: Option<Instant>,
    /// When the datagram of the latest report was sent. A series is measured up to this time, so
    /// that a delayed report does not extend it.
    sent_at: Instant,
    reported_at: Instant,
    /// The longest of the recent round trips.
    rtt: Duration,
    next_check: Instant,
}

impl ClosedPorts {
    /// The host of `address` has refused a datagram that was sent within `sent_at`.
    pub(crate) fn note_report(
        &mut self,
        now: Instant,
        address: SocketAddr,
        sent_at: Range<Instant>,
    ) {
        let address = canonical(address);
        (self.ports).retain(|_, port| now - port.reported_at <= PORT_LIFETIME);
        if !self.is_host_reporting(now, address) {
            let ports = self.ports.iter_mut();
            for (_, port) in ports.filter(|(other, _)| other.ip() == address.ip()) {
                port.series_from = None;
            }
        }
        let port = self.ports.entry(address).or_insert(Port {
            series_from: None,
            sent_at: sent_at.start,
            reported_at: now,
            rtt: Duration::ZERO,
            next_check: now,
        });
        port.series_from.get_or_insert(now);
        (port.sent_at, port.reported_at) = (sent_at.start, now);
        port.rtt = (now - sent_at.end).max(port.rtt * 3 / 4);
        if self.ports.len() > MAX_PORTS {
            let oldest = self.ports.iter().min_by_key(|(_, port)| port.reported_at);
            if let Some(oldest) = oldest.map(|(address, _)| *address) {
                self.ports.remove(&oldest);
            }
        }
    }

    /// A datagram has come from `address`.
    pub(crate) fn note_answer(&mut self, address: SocketAddr) {
        self.ports.remove(&canonical(address));
    }

    /// When a dial that began at `start` counts as refused, unless an answer comes first.
    pub(crate) fn refusal_time(&self, start: Instant, address: SocketAddr) -> Option<Instant> {
        let port = self.port(start, address)?;
        let is_limited = start < self.latest_of_host(address)? + SILENT_TIME;
        is_limited.then(|| start + ANSWER_TIME + 2 * port.rtt)
    }

    /// Whether the reports about `address` have gone on for [`SERIES_TIME`], and still do.
    pub(crate) fn shows_death(&self, now: Instant, address: SocketAddr) -> bool {
        self.port(now, address).is_some_and(|port| {
            let is_long = |from: Instant| port.sent_at >= from + SERIES_TIME;
            port.series_from.is_some_and(is_long) && now - port.reported_at < REPORT_LIFETIME
        })
    }

    /// Whether a reported port has not answered since, and its host has stopped reporting.
    pub(crate) fn has_vanished(&self, now: Instant, address: SocketAddr) -> bool {
        self.port(now, address).is_some() && !self.is_host_reporting(now, address)
    }

    /// Returns true if the caller should send a datagram to a reported port, to continue its series.
    pub(crate) fn poll_check(&mut self, now: Instant, address: SocketAddr) -> bool {
        match self.ports.get_mut(&canonical(address)) {
            Some(port) if port.next_check <= now && now - port.reported_at <= PORT_LIFETIME => {
                port.next_check = now + CHECK_PAUSE;
                true
            }
            _ => false,
        }
    }

    /// Whether the host of `address` has just reported any port, and so is up.
    pub(crate) fn is_host_reporting(&self, now: Instant, address: SocketAddr) -> bool {
        let latest = self.latest_of_host(address);
        latest.is_some_and(|at| now - at <= MAX_PAUSE)
    }

    fn port(&self, now: Instant, address: SocketAddr) -> Option<&Port> {
        let port = self.ports.get(&canonical(address));
        port.filter(|port| now - port.reported_at <= PORT_LIFETIME)
    }

    fn latest_of_host(&self, address: SocketAddr) -> Option<Instant> {
        let ip = address.ip().to_canonical();
        let following = self.ports.range(SocketAddr::new(ip, 0)..);
        let ports = following.take_while(|(other, _)| other.ip() == ip);
        ports.map(|(_, port)| port.reported_at).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::LazyLock;

    fn at(ms: u64) -> Instant {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        *START + Duration::from_millis(ms)
    }

    fn address(port: u16) -> SocketAddr {
        ([192, 0, 2, 1], port).into()
    }

    /// A record with reports about port 1 at these times.
    fn reported(times: impl IntoIterator<Item = u64>) -> ClosedPorts {
        let mut ports = ClosedPorts::default();
        for ms in times {
            ports.note_report(at(ms), address(1), at(ms)..at(ms));
        }
        ports
    }

    #[test]
    fn a_silence_is_a_refusal_only_while_the_host_may_not_report() {
        let ports = reported([0]);
        assert_eq!(ports.refusal_time(at(990), address(1)), Some(at(1040)));
        assert_eq!(ports.refusal_time(at(1100), address(1)), None);
        assert_eq!(ports.refusal_time(at(10), address(2)), None);
    }

    #[test]
    fn a_port_has_vanished_only_if_neither_a_report_nor_an_answer_follows() {
        assert!(!reported([0, 1000]).has_vanished(at(2000), address(1)));
        let mut ports = reported([0]);
        assert!(ports.has_vanished(at(2000), address(1)));
        ports.note_answer(address(1));
        assert!(!ports.has_vanished(at(2000), address(1)));
    }

    #[test]
    fn a_distant_node_has_two_round_trips_for_its_answer() {
        let mut ports = ClosedPorts::default();
        ports.note_report(at(300), address(1), at(0)..at(0));
        assert_eq!(ports.refusal_time(at(400), address(1)), Some(at(1050)));
    }

    #[test]
    fn the_ports_of_a_host_share_its_limit() {
        let mut ports = reported([0]);
        for ms in [1000, 2000] {
            ports.note_report(at(ms), address(2), at(ms)..at(ms));
        }
        assert!(ports.refusal_time(at(2500), address(1)).is_some());
        assert!(!ports.shows_death(at(2000), address(1)));
        ports.note_report(at(3000), address(1), at(3000)..at(3000));
        assert!(ports.shows_death(at(3000), address(1)));
    }

    #[test]
    fn one_report_a_second_shows_a_death_while_the_reports_go_on() {
        let ports = reported([0, 1000, 2000]);
        assert!(ports.shows_death(at(2000), address(1)));
        assert!(!ports.shows_death(at(2600), address(1)));
    }

    #[test]
    fn a_second_of_reports_shows_no_death_even_if_one_is_late() {
        let mut ports = reported((0..=1000).step_by(10));
        assert!((1000..5000).all(|ms| !ports.shows_death(at(ms), address(1))));
        ports.note_report(at(1900), address(1), at(1000)..at(1000));
        assert!(!ports.shows_death(at(1900), address(1)));
    }

    #[test]
    fn separate_series_do_not_add_up() {
        let ports = reported([0, 1000, 3000, 4000]);
        assert!(!ports.shows_death(at(4000), address(1)));
    }

    #[test]
    fn an_answer_clears_the_port_also_on_a_dual_stack_socket() {
        let mut ports = reported([0, 1000, 2000]);
        ports.note_answer("[::ffff:192.0.2.1]:1".parse().unwrap());
        assert_eq!(ports.refusal_time(at(2000), address(1)), None);
        ports.note_report(at(2100), address(1), at(2100)..at(2100));
        assert!(!ports.shows_death(at(2100), address(1)));
    }

    #[test]
    fn only_a_reported_port_is_checked_and_not_too_often() {
        let mut ports = reported([0]);
        assert!(!ports.poll_check(at(0), address(2)));
        let checks = [0, 10, 100, 20_000].map(|ms| ports.poll_check(at(ms), address(1)));
        assert_eq!(checks, [true, false, true, false]);
    }

    #[test]
    fn the_oldest_port_makes_room() {
        let mut ports = reported([0]);
        for port in (2..).take(MAX_PORTS) {
            ports.note_report(at(1), address(port), at(1)..at(1));
        }
        assert_eq!(ports.ports.len(), MAX_PORTS);
        assert!(!ports.ports.contains_key(&address(1)));
    }
}
