//! Serves the [streams of circuits](crate::link::circuit) that peers open: as a relay, and as a target.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ring::rand::{SystemRandom, generate};
use tokio::time::{sleep, timeout};

use super::Hub;
use crate::identity::name::NodeName;
use crate::link::Link;
use crate::link::circuit::{CircuitMessage, RelayStream};
use crate::socket::paths::{HeldTunnel, OpenTunnel};
use crate::socket::tunnels::{Circuit, Hop, Ticket, TunnelIo};

/// How long a message may take, plus two round trips. A target that is slower is probably dead.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Datagrams still pass for this time after the end of a circuit. A node that stops closes its link to
/// the relay together with the relayed one.
const LINGER: Duration = Duration::from_secs(1);

impl Hub {
    /// Returns `None` if the request was refused.
    pub(crate) async fn serve_relay_stream(
        self: &Arc<Self>,
        link: &Link,
        mut stream: RelayStream,
    ) -> Option<()> {
        let request = timeout(message_time(link), stream.read()).await.ok()??;
        let hop = link.hop()?;
        match request {
            CircuitMessage::Keep if self.tunnels.relay => {
                stream.write(&CircuitMessage::Accept).await?;
                stream.ended().await;
            }
            CircuitMessage::Open { target, may_dial } if self.tunnels.relay => {
                let offered = tokio::select! {
                    offered = self.offer_circuit((link, hop), &target, may_dial) => offered?,
                    () = stream.ended() => return None,
                };
                self.forward(stream, hop, offered).await?;
            }
            CircuitMessage::Offer(ticket, address, from) => {
                if from.is_some_and(|from| self.is_cut_off(&from)) {
                    return None;
                }
                let (open, _held) = self.open_circuit(link, hop, ticket, address)?;
                stream.write(&CircuitMessage::Accept).await?;
                self.serve_circuit(open, stream).await;
            }
            _ => return None,
        }
        Some(())
    }

    async fn offer_circuit(
        self: &Arc<Self>,
        (requester, hop): (&Link, Hop),
        target: &NodeName,
        may_dial: bool,
    ) -> Option<(RelayStream, Hop, Ticket)> {
        let from = requester.peer.name.member();
        if from == Some(target) {
            return None;
        }
        let ticket: Ticket = generate(&SystemRandom::new()).ok()?.expose();
        let offer = CircuitMessage::Offer(ticket, hop.path.remote, from.cloned());
        let (link, hop, mut stream) = self.open_relay_stream(target, may_dial, &offer).await?;
        let answer = timeout(message_time(&link), stream.read()).await.ok()??;
        // The answer proves only an address that the offer was sent to.
        (answer == CircuitMessage::Accept && link.hop() == Some(hop))
            .then_some((stream, hop, ticket))
    }

    async fn forward(
        &self,
        mut requester: RelayStream,
        requester_hop: Hop,
        (mut target, target_hop, ticket): (RelayStream, Hop, Ticket),
    ) -> Option<()> {
        let forwarding = self.paths.forwarding();
        if !forwarding.insert(ticket, requester_hop, target_hop) {
            return None;
        }
        let grant = CircuitMessage::Grant(ticket, target_hop.path.remote);
        if requester.write(&grant).await.is_some() {
            let (ended, hop, end, other) = tokio::select! {
                end = requester.ended_with() => (&requester, requester_hop, end, &mut target),
                end = target.ended_with() => (&target, target_hop, end, &mut requester),
            };
            if end.is_some_and(|end| self.shows_death(ended.link(), hop.path, &end)) {
                let _ = timeout(MESSAGE_TIMEOUT, other.write(&CircuitMessage::Dead)).await;
            }
        }
        drop((requester, target));
        sleep(LINGER).await;
        forwarding.remove(&ticket);
        Some(())
    }

    /// Ends the circuit together with its stream.
    pub(super) async fn serve_circuit(&self, open: OpenTunnel, mut stream: RelayStream) {
        let last = tokio::select! {
            last = stream.read() => last,
            () = open.tunnel.ended() => None,
        };
        if last == Some(CircuitMessage::Dead) {
            self.handle_death_report(|link| link.path() == open.path);
        }
        open.tunnel.end();
        drop(stream);
        sleep(LINGER).await;
    }

    /// Opens this end of a circuit through the peer of `link`. `None` if that peer is a client.
    pub(super) fn open_circuit(
        &self,
        link: &Link,
        hop: Hop,
        ticket: Ticket,
        address: SocketAddr,
    ) -> Option<(OpenTunnel, HeldTunnel)> {
        let relay = link.peer.name.member()?.clone();
        let circuit = TunnelIo::Circuit(Circuit { relay, hop, ticket });
        Some(self.paths.open_tunnel(circuit, address))
    }
}

fn message_time(link: &Link) -> Duration {
    MESSAGE_TIMEOUT + 2 * link.conn.rtt()
}
