//! Opens [tunnels](crate::socket::tunnels), and the links that circuits need as their hops.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::time::timeout;

use super::Hub;
use super::candidates::Scope;
use super::dial::LinkRequest;
use super::relay::Leg;
use crate::identity::name::{NodeName, PeerName};
use crate::link::circuit::{CircuitMessage, RELAY_TAG};
use crate::link::policy::Attempt;
use crate::link::{Link, Member};
use crate::seam::{Candidate, PathFailure};
use crate::socket::interfaces;
use crate::socket::paths::{CandidateSocket, HeldTunnel};
use crate::socket::routes::Path;
use crate::socket::tcp::TcpIo;
use crate::socket::tunnels::TunnelIo;
use crate::util::panics::catch_panic_async;

/// A path that no link uses yet. Dropping this closes a socket or tunnel that was opened for it.
pub(super) struct NewPath {
    pub(super) path: Path,
    hold: Option<CandidateSocket>,
}

impl NewPath {
    pub(super) fn existing(path: Path) -> Self {
        Self { path, hold: None }
    }

    fn of_tunnel(HeldTunnel { path, hold }: HeldTunnel) -> Self {
        let hold = Some(hold);
        Self { path, hold }
    }

    /// Leaves the path open while a link uses it, or the result is held.
    pub(super) fn keep(mut self) -> Option<CandidateSocket> {
        self.hold.take()
    }
}

impl Drop for NewPath {
    fn drop(&mut self) {
        if let Some(hold) = self.hold.take() {
            hold.close();
        }
    }
}

impl Hub {
    /// # Cancel safety
    /// The tunnel is closed.
    pub(super) async fn open_tunnel(
        self: &Arc<Self>,
        target: &NodeName,
        attempt: &Attempt,
    ) -> Result<NewPath, PathFailure> {
        match &attempt.candidate {
            Candidate::Direct(_) => Err(PathFailure::NoRoute),
            Candidate::Tcp(address) => {
                self.open_tcp(*address)
                    .await
                    .map_err(|cause| match cause.kind() {
                        ErrorKind::ConnectionRefused => PathFailure::ClosedPort,
                        ErrorKind::TimedOut => PathFailure::NoAnswer,
                        _ => PathFailure::NoRoute,
                    })
            }
            Candidate::Relay(relay) if relay == target => self.share_path(target).await,
            Candidate::Relay(relay) => self.request_circuit(relay, target, attempt.may_dial).await,
        }
    }

    /// Opens a direct path from another port.
    pub(super) fn open_socket(&self, remote: SocketAddr) -> io::Result<NewPath> {
        let socket = self.paths.open(None)?;
        let socket_id = socket.socket_id;
        Ok(NewPath {
            path: Path { socket_id, remote },
            hold: Some(socket),
        })
    }

    /// # Errors
    /// There is no connection.
    pub(super) async fn open_tcp(&self, address: SocketAddr) -> io::Result<NewPath> {
        let connecting = TcpIo::connect(self.paths.main(), address);
        let connected = timeout(self.attempt_time(), connecting).await;
        let tcp = connected.map_err(|_| io::Error::new(ErrorKind::TimedOut, "no answer"))??;
        let (open, held) = self.paths.open_tunnel(TunnelIo::Tcp(tcp), address);
        let engine = Arc::clone(&self.engine);
        // After an error or a panic the tunnel closes, which its link notices.
        let serving = async move { engine.serve_tcp(&open, |_| true).await };
        tokio::spawn(catch_panic_async("tcp", serving));
        Ok(NewPath::of_tunnel(held))
    }

    /// Asks one relay for a circuit. `may_dial`: the relay may dial the target.
    pub(super) async fn request_circuit(
        self: &Arc<Self>,
        relay: &NodeName,
        target: &NodeName,
        may_dial: bool,
    ) -> Result<NewPath, PathFailure> {
        let leg = self.request_grant(relay, target, may_dial).await?;
        self.start_circuit(leg, target)
    }

    pub(super) async fn request_grant(
        self: &Arc<Self>,
        relay: &NodeName,
        target: &NodeName,
        may_dial: bool,
    ) -> Result<Leg, PathFailure> {
        let target = target.clone();
        let request = CircuitMessage::Open { target, may_dial };
        let sending = async {
            let link = self.hop_link(relay, true).await?;
            Some((link.hop()?, link.open_relay_stream(&request).await?))
        };
        let (hop, mut stream) = sending.await.ok_or(PathFailure::RelayUnreachable)?;
        match stream.read().await {
            Some(CircuitMessage::Grant(ticket, address)) => Ok(Leg {
                stream,
                hop,
                ticket,
                address,
            }),
            _ => Err(PathFailure::RelayRefused),
        }
    }

    /// Opens a circuit without a relay, on the path of another link to the target. Two links cannot
    /// share a tunnel in any other way, because it has only one quinn address.
    async fn share_path(self: &Arc<Self>, target: &NodeName) -> Result<NewPath, PathFailure> {
        let sibling = self.hop_link(target, false).await;
        let path = sibling.ok_or(PathFailure::RelayUnreachable)?.path();
        let mut own = self.paths.local(path);
        if own.ip().is_unspecified() {
            own.set_ip(interfaces::source_to(path.remote).ok_or(PathFailure::NoRoute)?);
        }
        let leg = self
            .offer_circuit((self.name.member(), own), target, false)
            .await;
        self.start_circuit(leg.ok_or(PathFailure::RelayRefused)?, target)
    }

    fn start_circuit(
        self: &Arc<Self>,
        leg: Leg,
        target: &NodeName,
    ) -> Result<NewPath, PathFailure> {
        let (open, held) = self.open_circuit(&leg).ok_or(PathFailure::RelayRefused)?;
        let (hub, target) = (Arc::clone(self), target.clone());
        let serving = async move { hub.serve_circuit(open, leg, Some(target)).await };
        tokio::spawn(catch_panic_async("circuit", serving));
        Ok(NewPath::of_tunnel(held))
    }

    /// Returns the link to a member. A new one passes no relay.
    pub(super) fn hop_link<'a>(
        self: &'a Arc<Self>,
        name: &'a NodeName,
        may_dial: bool,
    ) -> std::pin::Pin<Box<dyn Future<Output = Option<Arc<Link>>> + Send + 'a>> {
        // Boxed, because a dial may need another dial.
        Box::pin(async move {
            let known = self.table.lock().preferred(name);
            if known.is_some() || !may_dial {
                return known;
            }
            let is_wanted =
                |member: &Member| member.is_up || self.entrances.own_tcp_address(name).is_some();
            let member = self.member(name).filter(is_wanted)?;
            self.dial_member(name, member, Scope::OneHop).await
        })
    }

    /// Returns a link that the transport itself needs. The member need not be up.
    pub(super) async fn dial_member(
        self: &Arc<Self>,
        name: &NodeName,
        member: Member,
        scope: Scope,
    ) -> Option<Arc<Link>> {
        let peer = PeerName::Member(name.clone());
        let request = LinkRequest {
            name,
            key: Some(member.key),
            addresses: &member.addresses,
            secrets: self.request_secrets(&peer).await.ok()?,
            tag: RELAY_TAG,
            scope,
        };
        Some(self.link_to(&request).await.ok()??.0)
    }
}
