//! Uses the [record of closed ports](crate::socket::closed_ports) for addresses without a link.

use std::net::SocketAddr;
use std::time::Instant;

use quinn::udp::Transmit;

use super::Hub;
use crate::seam::OpenError;
use crate::socket::routes::{MAIN, Path, canonical};
use crate::socket::{interfaces, probe};

impl Hub {
    /// Ends when a port that was reported as closed stays silent while its host may not report again.
    ///
    /// # Cancel safety
    /// Holds no state.
    pub(super) async fn await_presumed_refusal(&self, address: SocketAddr) -> OpenError {
        if let Some(icmp) = self.paths.icmp() {
            icmp.await_presumed_refusal(address).await;
            // Reports within this machine have no limit, so a silent port is open.
            if !interfaces::is_local(address.ip()) {
                return OpenError::ClosedPort(address);
            }
        }
        std::future::pending().await
    }

    pub(super) fn is_host_reporting(&self, address: SocketAddr) -> bool {
        let icmp = self.paths.icmp();
        icmp.is_some_and(|icmp| icmp.ports.lock().is_host_reporting(Instant::now(), address))
    }

    /// Whether the reports of its host show that no process has this port.
    ///
    /// Also sends a datagram to a reported port, which brings the next report or an answer. A refused
    /// dial sends none while it tries tunnels.
    pub(crate) fn check_closed_port(&self, address: SocketAddr) -> bool {
        let Some(icmp) = self.paths.icmp() else {
            return false;
        };
        let sleeper = self.sleepers.find_at(address);
        if sleeper.is_some_and(|sleeper| sleeper.is_behind_middlebox) {
            return false;
        }
        let is_due = icmp.ports.lock().poll_check(Instant::now(), address);
        if is_due && let Some(request) = probe::version_request() {
            let (socket_id, remote) = (MAIN, canonical(address));
            let transmit = Transmit {
                destination: remote,
                ecn: None,
                contents: &request,
                segment_size: None,
                src_ip: None,
            };
            // If the socket is full, the next call sends another.
            let _ = self.paths.send(Path { socket_id, remote }, &transmit);
        }
        // A report alone is no vacancy here, because a firewall may reject all new flows.
        let has_vanished = icmp.ports.lock().has_vanished(Instant::now(), address);
        if has_vanished {
            self.witness_on_sleeper(address, |_| true);
        }
        let stays_closed = icmp.ports.lock().shows_death(Instant::now(), address);
        stays_closed && !self.awaits_witness(address)
    }
}
