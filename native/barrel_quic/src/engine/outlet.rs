//! Follows the direct path below a connection: reports its traffic, and sizes its own socket.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn_proto::{Connection, ConnectionStats, PathStats};

use crate::socket::load::Traffic;
use crate::socket::paths::Paths;
use crate::socket::routes::Path;
use crate::socket::udp::{OWN_SEND_BUFFER, UdpIo};
use crate::socket::used_paths::UsedPath;

/// An own socket holds what its link sends in this time. The buffers of all sockets add up in the
/// queue of the interface, where the datagrams of other links wait behind them.
const BUFFER_TIME: Duration = Duration::from_millis(4);

/// Datagrams that an own socket holds in addition. They give a slow link more than its rate does, so
/// the links of one interface converge on equal shares.
const BASE_DATAGRAMS: usize = 6;

/// The least time between two changes of the size.
const RESIZE_PAUSE: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct Outlet {
    /// `None` over TCP, and when the connection is drained.
    used: Option<Arc<UsedPath>>,
    /// The local address that the other end of the path has dialled.
    source: Option<IpAddr>,
    /// The quinn address of the peer, unless a tunnel lies in between.
    direct_to: Option<SocketAddr>,
    /// The totals of the connection at the latest report.
    reported: Traffic,
    resized_at: Option<Instant>,
    /// The most bytes in flight since then.
    peak_flight: u64,
}

impl Outlet {
    pub(super) fn path(&self) -> Option<Path> {
        self.used.as_ref().map(|used| used.path)
    }

    /// Call it before the connection sends.
    pub(super) fn follow(&mut self, paths: &Paths, quic: &Connection) {
        let path = paths.path(quic.remote_address(), quic.side().is_client());
        let below = paths.direct_below(path, quic.local_ip());
        let Some(hop) = below.filter(|_| !quic.is_drained()) else {
            self.used = None;
            return;
        };
        self.source = hop.local_ip;
        self.direct_to = (hop.path == path).then(|| quic.remote_address());
        if self.path() != Some(hop.path) {
            self.used = Some(paths.used().acquire(hop.path));
        }
    }

    /// The path of the datagrams for this quinn address, if they need no header and no other route.
    pub(super) fn direct_path(&self, destination: SocketAddr) -> Option<&UsedPath> {
        let is_direct = self.direct_to == Some(destination);
        self.used.as_deref().filter(|_| is_direct)
    }

    /// The UDP socket through which the connection sends now.
    pub(super) fn socket(&self, paths: &Paths) -> Option<Arc<UdpIo>> {
        paths.socket_of(self.used.as_ref()?, self.source)
    }

    /// Reports the traffic since the previous call. The peer must be admitted.
    pub(super) fn report_traffic(&mut self, paths: &Paths, now: Instant, stats: &ConnectionStats) {
        let total = Traffic {
            datagrams: stats.udp_rx.datagrams + stats.udp_tx.datagrams,
            bytes: stats.udp_rx.bytes + stats.udp_tx.bytes,
        };
        let before = std::mem::replace(&mut self.reported, total);
        let added = Traffic {
            datagrams: total.datagrams - before.datagrams,
            bytes: total.bytes - before.bytes,
        };
        self.report(paths, now, added);
    }

    /// A link that waits for room is busy, however little it could send. The peer must be admitted.
    pub(super) fn report_wait(&self, paths: &Paths, now: Instant) {
        self.report(paths, now, Traffic::BULK);
    }

    fn report(&self, paths: &Paths, now: Instant, traffic: Traffic) {
        if let Some(used) = &self.used {
            paths.own().note_traffic(now, used, self.source, traffic);
        }
    }

    /// Sizes an own socket by the rate of the link. A link with little in flight leaves the size as
    /// it is, for its next burst and for the other links of its path.
    pub(super) fn resize(
        &mut self,
        paths: &Paths,
        now: Instant,
        in_flight: u64,
        stats: &PathStats,
    ) {
        let base = BASE_DATAGRAMS * usize::from(stats.current_mtu);
        self.peak_flight = self.peak_flight.max(in_flight);
        let is_early = self.resized_at.is_some_and(|at| now < at + RESIZE_PAUSE);
        if is_early || self.peak_flight < base as u64 / 2 {
            return;
        }
        self.resized_at = Some(now);
        let flight = std::mem::take(&mut self.peak_flight);
        let (Some(path), Some(udp)) = (self.path(), self.socket(paths)) else {
            return;
        };
        if !udp.is_own() {
            return;
        }
        // A relay does not know the rates of the links that it forwards.
        let base = if paths.forwarding().has_hop(path) {
            OWN_SEND_BUFFER
        } else {
            base
        };
        let needed = (flight as f64 * BUFFER_TIME.div_duration_f64(stats.rtt)) as usize;
        udp.set_send_buffer(base.saturating_add(needed));
    }
}
