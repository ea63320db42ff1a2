//! Finds out whether the address of a link is one of the peer's machine, or that of a NAT.
//!
//! A NAT that rejects packets reports a closed port from the same address as the machine behind it does
//! after a kill. The record of a member does not tell the two apart: it may advertise a forwarded port, and
//! a peer need not be a member. So each end reports with `SEEN` where it sees the other, which answers
//! with `TRANSLATED` if it does not have that address.

use std::net::IpAddr;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Link;
use crate::socket::interfaces;

/// Feature bit: the sender reads `SEEN` as an acceptor too, and answers it with `TRANSLATED`.
pub(super) const FEATURE_TRANSLATED: u64 = 1 << 14;

/// The translated addresses of one link.
#[derive(Debug, Default)]
pub(super) struct Translation {
    /// Guards the latest address that the peer has reported as not its own.
    of_peer: Mutex<Option<IpAddr>>,
    /// Guards the address that this end has yet to report.
    unreported: Mutex<Option<IpAddr>>,
    /// `unreported` is set. Awaited only by `write_control`.
    found: Notify,
}

impl Translation {
    pub(super) fn note_report(&self, ip: IpAddr) {
        *self.of_peer.lock() = Some(ip);
    }

    /// # Cancel safety
    /// No report is lost.
    pub(super) async fn next_report(&self) -> IpAddr {
        loop {
            if let Some(ip) = self.unreported.lock().take() {
                return ip;
            }
            self.found.notified().await;
        }
    }
}

impl Link {
    /// Handles the address at which the peer sees this end.
    pub(super) fn check_translation(&self, seen: IpAddr) {
        let is_destination = self.conn.local_ip().map(|ip| ip.to_canonical()) == Some(seen);
        if self.has_feature(FEATURE_TRANSLATED) && !is_destination && !interfaces::is_local(seen) {
            *self.translation.unreported.lock() = Some(seen);
            self.translation.found.notify_one();
        }
    }

    /// Whether the peer has reported that it does not have the current address of the link.
    pub(super) fn is_translated(&self) -> bool {
        let reported = *self.translation.of_peer.lock();
        reported == Some(self.remote().ip())
    }
}
