//! Follows the direct path below a connection: reports its traffic, and sizes its own socket.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn_proto::{Connection, ConnectionStats};

use crate::socket::load::Traffic;
use crate::socket::paths::Paths;
use crate::socket::routes::Path;
use crate::socket::udp::{OWN_SEND_BUFFER, UdpIo};
use crate::socket::used_paths::UsedPath;

/// An own socket holds what its link sends in this time. The buffers of all sockets add up in the
/// queue of the interface, where the datagrams of other links wait behind them.
const BUFFER_TIME: Duration = Duration::from_millis(2);

/// The smallest send buffer. Its share has room for the largest datagram.
const MIN_BUFFER: usize = 32 << 10;

/// The least time between two changes of the size.
const RESIZE_PAUSE: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct Outlet {
    /// `None` over TCP, and when the connection is drained.
    used: Option<Arc<UsedPath>>,
    /// The local address that the other end of the path has dialled.
    source: Option<IpAddr>,
    /// The totals of the connection at the latest report.
    reported: Traffic,
    /// The time of the latest change of the size, and the total bytes then.
    resized: Option<(Instant, u64)>,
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
        if self.path() != Some(hop.path) {
            self.used = Some(paths.used().acquire(hop.path));
        }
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

    /// Sizes an own socket by the link's `rate`, in bytes a second. A link with little traffic
    /// leaves the size to the other links of its path.
    pub(super) fn resize(&mut self, paths: &Paths, now: Instant, rate: impl FnOnce() -> f64) {
        let (resized_at, bytes) = *self.resized.get_or_insert((now, 0));
        if self.reported.bytes < bytes + MIN_BUFFER as u64 || now < resized_at + RESIZE_PAUSE {
            return;
        }
        self.resized = Some((now, self.reported.bytes));
        let (Some(path), Some(udp)) = (self.path(), self.socket(paths)) else {
            return;
        };
        if !udp.is_own() {
            return;
        }
        // A relay does not know the rates of the links that it forwards.
        let least = if paths.forwarding().has_hop(path) {
            OWN_SEND_BUFFER
        } else {
            MIN_BUFFER
        };
        let needed = (rate() * BUFFER_TIME.as_secs_f64()) as usize;
        udp.set_send_buffer(needed.max(least));
    }
}
