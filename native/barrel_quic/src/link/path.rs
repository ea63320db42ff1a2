//! The path of a link: its addresses, its migration, and the watchdog that leaves a silent path.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::Link;
use super::translation::FEATURE_TRANSLATED;
use crate::link::hub::Hub;
use crate::link::policy::traffic::SAMPLE_INTERVAL;
use crate::seam::{Candidate, LinkPath, MigrateError};
use crate::socket::interfaces;
use crate::socket::paths::{CandidateSocket, MigrationGroup};
use crate::socket::routes::{MAIN, Path, PathKind};
use crate::socket::tunnels::{Hop, Tunnel, TunnelIo};

/// The longest extra wait for the peer to follow after a migration has timed out.
const MIGRATION_GRACE: Duration = Duration::from_secs(1);

/// How often a link checks whether its peer has another address, as after a restart of its router.
/// The checks fall on the traffic samples, so they need no wake-up of their own.
const ADDRESS_CHECK_SECS: u64 = 2 * SAMPLE_INTERVAL.as_secs();

impl Link {
    /// The address by which quinn knows the peer now.
    pub(crate) fn quinn_address(&self) -> SocketAddr {
        self.conn.remote_address()
    }

    pub(super) fn path(&self) -> Path {
        self.paths.path(self.quinn_address(), self.peer.dialled)
    }

    /// Whether the link uses neither a tunnel nor a known load balancer.
    pub(super) fn is_direct(&self) -> bool {
        self.path().kind() == PathKind::Direct && !self.is_balanced.load(Ordering::Relaxed)
    }

    /// What carries the datagrams now.
    pub(super) fn link_path(&self) -> LinkPath {
        let mut path = self.path();
        if let Some(circuit) = self.paths.tunnel(path).as_deref().and_then(Tunnel::circuit) {
            if self.peer.name.member() != Some(&circuit.relay) {
                return LinkPath::Relay(Some(circuit.relay.clone()));
            }
            path = circuit.hop.path;
        }
        match path.kind() {
            PathKind::Direct => LinkPath::Direct,
            PathKind::Tcp => LinkPath::Tcp,
            PathKind::Circuit => LinkPath::Relay(None),
        }
    }

    /// The candidate that a path stands for. `None` if its tunnel is closed.
    pub(super) fn candidate_of(&self, path: Path) -> Option<Candidate> {
        if path.kind() == PathKind::Direct {
            return Some(Candidate::Direct(path.remote));
        }
        Some(match &self.paths.tunnel(path)?.io {
            TunnelIo::Tcp(tcp) if tcp.is_initiator => Candidate::Tcp(path.remote),
            // Each connection of the peer comes from another port.
            TunnelIo::Tcp(_) => Candidate::Tcp(SocketAddr::new(path.remote.ip(), 0)),
            TunnelIo::Circuit(circuit) => Candidate::Relay(circuit.relay.clone()),
        })
    }

    /// Whether the link uses a TCP connection that this node has opened.
    pub(super) fn has_opened_tcp(&self) -> bool {
        let path = self.path();
        path.kind() == PathKind::Tcp && self.candidate_of(path) == Some(Candidate::Tcp(path.remote))
    }

    /// The current path, if a circuit can use it.
    pub(super) fn hop(&self) -> Option<Hop> {
        let (path, local_ip) = (self.path(), self.conn.local_ip());
        let is_usable = path.kind() != PathKind::Circuit && !self.has_lost_tunnel();
        is_usable.then_some(Hop { path, local_ip })
    }

    /// The peer's current address. That of a relayed link is the one that the relay sees.
    pub(crate) fn remote(&self) -> SocketAddr {
        self.path().remote
    }

    /// The address of this machine that the link uses, if the peer is on another one.
    pub(crate) fn source(&self) -> Option<IpAddr> {
        let path = Some(self.path()).filter(|path| path.kind() != PathKind::Circuit)?;
        let source = interfaces::source_to_other_host(path.remote)?;
        // On the main socket, an accepted link uses the address that the peer dialled.
        let dialled = self.conn.local_ip().filter(|ip| path.may_send_from(*ip));
        Some(dialled.map_or(source, |ip| ip.to_canonical()))
    }

    /// The address at which the peer sees the endpoint's port. `None` for a link that uses another
    /// port: that one closes with the link.
    pub(crate) fn observed_address(&self) -> Option<SocketAddr> {
        self.seen_address()
            .filter(|_| self.path().socket_id == MAIN)
    }

    /// The address at which the peer has seen this end of a direct path.
    pub(super) fn seen_address(&self) -> Option<SocketAddr> {
        *self.seen.lock()
    }

    /// The group of links that migrate together with this one.
    pub(crate) fn group(&self) -> MigrationGroup {
        (
            self.quinn_address(),
            self.peer.dialled,
            self.conn.local_ip(),
        )
    }

    /// Reports each new address of a non-loopback peer to it. Never ends.
    pub(super) async fn watch_address(&self, hub: &Hub) {
        let is_understood = !self.peer.dialled || self.has_feature(FEATURE_TRANSLATED);
        if !is_understood || self.remote().ip().is_loopback() {
            return std::future::pending().await;
        }
        loop {
            let reported = self.path();
            if reported.kind() == PathKind::Direct {
                self.report_address.notify_one();
            }
            while self.path() == reported {
                let next = (hub.now().as_secs() + 1).next_multiple_of(ADDRESS_CHECK_SECS);
                sleep(Duration::from_secs(next).saturating_sub(hub.now())).await;
            }
        }
    }

    /// Moves this end to another socket.
    ///
    /// # Errors
    /// The link stays on its path.
    pub(crate) async fn migrate(
        &self,
        to: &CandidateSocket,
        limit: Duration,
    ) -> Result<(), MigrateError> {
        let migrator = self.migrator.as_ref().ok_or(MigrateError::Unsupported)?;
        if self.path().kind() != PathKind::Direct {
            return Err(MigrateError::Tunnelled);
        }
        let is_migrated = || self.path().socket_id == to.socket_id;
        let moved = tokio::select! {
            moved = timeout(limit, migrator.migrate(&self.paths, to)) => moved,
            _ = self.conn.closed() => return Err(MigrateError::NotConnected),
        };
        if moved.is_err() && !is_migrated() {
            // The peer may have received the response just before the timeout.
            sleep(self.conn.rtt().min(MIGRATION_GRACE)).await;
        }
        let result = if moved.is_ok() || is_migrated() {
            Ok(())
        } else {
            Err(MigrateError::Timeout)
        };
        self.paths.count(&result);
        result
    }

    /// Migrates this end whenever no frame has arrived for `max_silence`. Never ends.
    pub(crate) async fn watch_path(&self, max_silence: Duration) {
        let step = max_silence / 4;
        let (mut received, mut silent) = (self.frames_received(), Duration::ZERO);
        loop {
            let began = Instant::now();
            sleep(step).await;
            let now = self.frames_received();
            // If this thread woke up late, the peer's packets may still be unread.
            if now != received || began.elapsed() > 2 * step {
                (received, silent) = (now, Duration::ZERO);
                continue;
            }
            silent += step;
            if silent < max_silence {
                continue;
            }
            silent = Duration::ZERO;
            let moved = match self.paths.fallback_socket(self.path(), self.group()) {
                Ok(to) => self.migrate(&to, max_silence).await,
                Err(cause) => Err(MigrateError::Bind(cause.to_string())),
            };
            match moved {
                Ok(()) => tracing::info!(peer = %self.peer.name, "a silent path was left"),
                Err(cause) => {
                    tracing::info!(peer = %self.peer.name, %cause, "a path is silent, and no other path answers");
                }
            }
        }
    }

    /// Sends a PING after each migration, so that the peer sees the new address at once. Never ends.
    pub(super) async fn announce_moves(&self) {
        let Some(migrator) = &self.migrator else {
            return std::future::pending().await;
        };
        let mut before = self.path();
        loop {
            migrator.moved().await;
            let paths = [std::mem::replace(&mut before, self.path()), before];
            if paths[0] != paths[1] && paths.iter().any(|path| path.kind() != PathKind::Direct) {
                self.conn.reset_path();
            }
            self.elicit_answer();
        }
    }
}
