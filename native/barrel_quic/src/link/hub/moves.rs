//! Moves a link to a [tunnel](crate::socket::tunnels) when its path fails, and back to a direct path.
//!
//! Only the initiator can move a link. The acceptor reports a silence, which may have only one
//! direction, and sends to the initiator's addresses, which opens its own NAT or firewall.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Hub;
use super::detours::Scope;
use crate::identity::name::NodeName;
use crate::link::Link;
use crate::link::migration::Migrator;
use crate::socket::interfaces;
use crate::socket::paths::CandidateSocket;
use crate::socket::routes::{MAIN, Path, PathKind};

/// The time for the answer to a challenge, plus two round trips. Also the first pause between tries.
const ANSWER_TIME: Duration = Duration::from_millis(250);

/// The longest pause between two tries. A NAT keeps an unanswered mapping for at least 30 seconds.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// The pauses between tries.
fn pauses() -> impl Iterator<Item = Duration> {
    let next = |pause: &Duration| Some((*pause * 2).clamp(4 * ANSWER_TIME, MAX_PAUSE));
    std::iter::successors(Some(ANSWER_TIME), next)
}

impl Hub {
    /// Watches the path of a link. Never ends.
    pub(crate) async fn steer(self: &Arc<Self>, link: &Arc<Link>) -> Infallible {
        let (Some(migrator), Some(name)) = (link.tunnel_migrator(), link.peer.name.member()) else {
            self.watch_tcp_port(link, link.path()).await;
            return std::future::pending().await;
        };
        loop {
            let path = link.path();
            self.apply_cut(link);
            let watch = async {
                match link.peer.dialled {
                    true => tokio::join!(
                        self.leave_failed_path(link, migrator, name, path),
                        self.try_direct_paths(link, migrator, name, path),
                    ),
                    false => tokio::join!(
                        self.report_silence(link, migrator),
                        self.open_direct_paths(migrator, name, path),
                    ),
                }
            };
            let renew = self.renew_circuit(link, migrator, name, path);
            tokio::select! {
                biased;
                () = migrator.left(&self.paths, path) => {}
                _ = async { tokio::join!(watch, renew, self.watch_tcp_port(link, path)) } => {
                    std::future::pending().await
                }
            }
            if path.kind() != PathKind::Direct || link.path().kind() != PathKind::Direct {
                tracing::info!(peer = %name, path = %link.link_path(), "a link has changed its path");
            }
        }
    }

    /// Searches for a tunnel whenever the path does not answer.
    async fn leave_failed_path(
        self: &Arc<Self>,
        link: &Link,
        migrator: &Migrator,
        name: &NodeName,
        path: Path,
    ) {
        loop {
            let has_ended = tokio::select! {
                biased;
                () = self.paths.tunnel_ended(path) => true,
                () = link.conn.unanswered() => false,
                () = link.conn.narrowed() => false,
                () = migrator.doubted() => false,
            };
            let answer_time = ANSWER_TIME + 2 * link.conn.rtt();
            let has_lost_tcp = has_ended && path.kind() == PathKind::Tcp;
            let search = async {
                if !has_ended {
                    sleep(answer_time).await;
                }
                for pause in pauses() {
                    let scope = loop {
                        match scope_of(link, path) {
                            Some(scope) => break scope,
                            None => sleep(ANSWER_TIME).await,
                        }
                    };
                    let moving = self.move_to_tunnel(link, migrator, name, scope, has_lost_tcp);
                    let _ = timeout(self.attempt_time() / 2 + answer_time, moving).await;
                    // A refused connect is cheap, and the peer may be back soon.
                    sleep(if has_lost_tcp { 2 * ANSWER_TIME } else { pause }).await;
                }
            };
            tokio::select! {
                biased;
                () = migrator.verify(&self.paths, path, answer_time), if !has_ended => {}
                () = search => {}
            }
            // The link's own packets get their answer, too.
            sleep(answer_time).await;
        }
    }

    /// Challenges each tunnel that opens. The first answer moves the link.
    ///
    /// A link that has lost its TCP connection takes a new one at once. A peer that has restarted would
    /// answer no challenge, but resets the link's own packets.
    async fn move_to_tunnel(
        self: &Arc<Self>,
        link: &Link,
        migrator: &Migrator,
        name: &NodeName,
        scope: Scope,
        has_lost_tcp: bool,
    ) {
        // A closed port on this machine is that of a dead process.
        if link.has_closed_port() && interfaces::is_local(link.remote().ip()) {
            return;
        }
        let mut opening = JoinSet::new();
        for detour in self.detours(name, &self.addresses_of(name), scope) {
            let hub = Arc::clone(self);
            opening.spawn(async move { hub.open_detour(detour).await });
        }
        let mut tunnels = Vec::new();
        loop {
            tokio::select! {
                Some(opened) = opening.join_next() => tunnels.extend(opened.ok().flatten()),
                () = sleep(ANSWER_TIME), if !tunnels.is_empty() => {}
                else => return,
            }
            for tunnel in &tunnels {
                if has_lost_tcp && tunnel.path.kind() == PathKind::Tcp {
                    return migrator.move_to(&self.paths, tunnel.path);
                }
                migrator.challenge(&self.paths, tunnel.path, 0);
            }
        }
    }

    /// Returns to the relay of a failed circuit. That may be the only one, and have restarted: it then
    /// knows no member and counts as unreachable, so both ends must dial it.
    async fn renew_circuit(
        self: &Arc<Self>,
        link: &Link,
        migrator: &Migrator,
        name: &NodeName,
        path: Path,
    ) {
        let tunnel = self.paths.tunnel(path);
        let Some(relay) = tunnel.and_then(|tunnel| Some(tunnel.circuit()?.relay.clone())) else {
            return;
        };
        // An orderly stop also removes its record.
        let former = self.member(&relay);
        let renew = async || {
            let member = self.member(&relay).or(former.clone());
            let member = member.filter(|_| !self.is_cut_off(name))?;
            self.dial_member(&relay, member, Scope::OneHop)
                .await
                .filter(|_| link.peer.dialled)?;
            let circuit = self.request_circuit(&relay, name, false).await?;
            migrator.challenge(&self.paths, circuit.path, 0);
            sleep(ANSWER_TIME + 2 * link.conn.rtt()).await;
            Some(())
        };
        loop {
            tokio::select! {
                () = self.paths.tunnel_ended(path) => {}
                () = link.conn.unanswered() => {}
            }
            let _ = timeout(self.attempt_time(), renew()).await;
            sleep(ANSWER_TIME).await;
        }
    }

    /// Tries the direct paths of a tunnelled link. While the tunnel does not answer, any path is better.
    async fn try_direct_paths(
        &self,
        link: &Link,
        migrator: &Migrator,
        name: &NodeName,
        path: Path,
    ) {
        if path.kind() == PathKind::Direct || self.tunnels.via.is_some() {
            return;
        }
        let mut socket = None;
        for pause in pauses() {
            let failed = async {
                sleep(ANSWER_TIME).await;
                link.conn.unanswered().await;
            };
            let (addresses, has_failed) = tokio::select! {
                biased;
                opened = migrator.opened() => (vec![opened], link.is_silent()),
                () = failed => (self.addresses_of(name), true),
                () = sleep(pause) => (self.addresses_of(name), false),
            };
            for remote in addresses {
                match self.choose_socket(link, remote, &mut socket) {
                    Some(socket_id) if has_failed => {
                        migrator.challenge(&self.paths, Path { socket_id, remote }, 0)
                    }
                    Some(socket_id) => migrator.try_path(&self.paths, Path { socket_id, remote }),
                    None => {}
                }
            }
        }
    }

    /// The main socket is preferred, because the peer's NAT or firewall is open for its port.
    fn choose_socket(
        &self,
        link: &Link,
        remote: SocketAddr,
        other: &mut Option<CandidateSocket>,
    ) -> Option<u32> {
        let is_dialled = |known| {
            let has_it = |link: &Arc<Link>| link.peer.dialled && link.quinn_address() == known;
            self.table.lock().live.values().any(has_it)
        };
        if (self.paths).may_use_main(link.quinn_address(), remote, is_dialled) {
            return Some(MAIN);
        }
        if other.is_none() {
            *other = self.paths.open(None).ok();
        }
        other.as_ref().map(|socket| socket.socket_id)
    }

    async fn report_silence(&self, link: &Link, migrator: &Migrator) {
        loop {
            tokio::select! {
                () = link.conn.unanswered() => {}
                () = link.conn.narrowed() => {}
            }
            migrator.report_silence(&self.paths);
            sleep(4 * ANSWER_TIME).await;
        }
    }

    async fn open_direct_paths(&self, migrator: &Migrator, name: &NodeName, path: Path) {
        if path.kind() == PathKind::Direct {
            return;
        }
        for pause in pauses() {
            sleep(pause).await;
            migrator.open_paths(&self.paths, &self.addresses_of(name));
        }
    }

    fn addresses_of(&self, name: &NodeName) -> Vec<SocketAddr> {
        let mut addresses = self
            .member(name)
            .map_or(Vec::new(), |member| member.addresses);
        addresses
            .retain(|address| !self.is_own(*address) && interfaces::source_to(*address).is_some());
        addresses
    }

    /// Cuts or restores the tunnels of all links, after a test has changed the set of addresses.
    pub(crate) fn apply_cuts(&self) {
        let links: Vec<Arc<Link>> = self.table.lock().live.values().cloned().collect();
        links.iter().for_each(|link| self.apply_cut(link));
    }

    fn apply_cut(&self, link: &Link) {
        if let (Some(tunnel), Some(name)) =
            (self.paths.tunnel(link.path()), link.peer.name.member())
        {
            tunnel.set_cut(self.is_cut_off(name));
        }
    }
}

/// How much a link is worth. A direct one that only the gossip node uses is left to fail: that node
/// then finds a direct neighbour, and the death of many members causes no searches.
fn scope_of(link: &Link, path: Path) -> Option<Scope> {
    if link.has_lasting_streams() || path.kind() == PathKind::Circuit {
        return Some(Scope::Search);
    }
    (link.has_relay_streams() || path.kind() == PathKind::Tcp).then_some(Scope::OneHop)
}
