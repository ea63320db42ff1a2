//! Serves the [streams of circuits](crate::link::circuit) that peers open: as a relay, and as a target.
//!
//! A relay that has no hop to the target asks the target's own relays, and forwards under their
//! ticket. It does not allow them to dial, so a circuit has at most two relays.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ring::rand::{SystemRandom, generate};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::kept_relays::KEPT;
use super::{Hub, first_answer};
use crate::identity::name::NodeName;
use crate::link::Link;
use crate::link::circuit::{CircuitMessage, RelayStream};
use crate::link::policy::{ANSWER_TIME, Rank, Trouble};
use crate::seam::Candidate;
use crate::socket::paths::{HeldTunnel, OpenTunnel};
use crate::socket::routes::PathKind;
use crate::socket::tunnels::{Circuit, Hop, Ticket, TunnelIo};

/// How long a message may take, plus two round trips. A target that is slower is probably dead.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Datagrams still pass for this time after the end of a circuit. A node that stops closes its link to
/// the relay together with the relayed one.
const LINGER: Duration = Duration::from_secs(1);

/// One hop of a circuit, with the stream that keeps it.
pub(super) struct Leg {
    pub(super) stream: RelayStream,
    pub(super) hop: Hop,
    pub(super) ticket: Ticket,
    /// The address of the node at the far end, as its relay sees it.
    pub(super) address: SocketAddr,
}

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
                let from = link.peer.name.member();
                let finding = async {
                    tokio::select! {
                        Some(leg) = self.offer_circuit((from, hop.path.remote), &target, may_dial) => Some(leg),
                        Some(leg) = self.ask_relays_of(&target, from), if may_dial => Some(leg),
                        else => None,
                    }
                };
                let leg = tokio::select! {
                    leg = finding => leg?,
                    () = stream.ended() => return None,
                };
                self.forward((stream, hop), leg, &target).await?;
            }
            CircuitMessage::Offer(ticket, address, from) => {
                if from.as_ref().is_some_and(|from| self.is_cut_off(from)) {
                    return None;
                }
                let mut leg = Leg {
                    stream,
                    hop,
                    ticket,
                    address,
                };
                let (open, _held) = self.open_circuit(&leg)?;
                leg.stream.write(&CircuitMessage::Accept).await?;
                self.serve_circuit(open, leg, from).await;
            }
            _ => return None,
        }
        Some(())
    }

    /// Offers the target a circuit from a node with this name and address.
    pub(super) async fn offer_circuit(
        self: &Arc<Self>,
        (from, address): (Option<&NodeName>, SocketAddr),
        target: &NodeName,
        may_dial: bool,
    ) -> Option<Leg> {
        if from == Some(target) {
            return None;
        }
        let ticket: Ticket = generate(&SystemRandom::new()).ok()?.expose();
        let link = self.hop_link(target, may_dial).await?;
        let hop = link.hop()?;
        let offer = CircuitMessage::Offer(ticket, address, from.cloned());
        let mut stream = link.open_relay_stream(&offer).await?;
        let answer = timeout(message_time(&link), stream.read()).await.ok()??;
        // The answer proves only an address that the offer was sent to.
        let is_proven = answer == CircuitMessage::Accept && link.hop() == Some(hop);
        let address = hop.path.remote;
        is_proven.then_some(Leg {
            stream,
            hop,
            ticket,
            address,
        })
    }

    /// Asks the relays of a target that cannot be dialled, after a head start for shorter circuits.
    async fn ask_relays_of(
        self: &Arc<Self>,
        target: &NodeName,
        from: Option<&NodeName>,
    ) -> Option<Leg> {
        let mut relays = self.relays_of(target);
        relays.retain(|relay| ![from, self.name.member()].contains(&Some(relay)));
        if relays.is_empty() || from == Some(target) {
            return None;
        }
        sleep(ANSWER_TIME).await;
        let mut asking = JoinSet::new();
        for relay in relays {
            let (hub, target) = (Arc::clone(self), target.clone());
            asking.spawn(async move {
                let grant = hub.request_grant(&relay, &target, false);
                timeout(hub.attempt_time(), grant).await.ok()?.ok()
            });
        }
        first_answer(asking).await
    }

    /// The relays in the target's record. If it lacks one, any linked member may be the new one.
    fn relays_of(&self, target: &NodeName) -> Vec<NodeName> {
        let mut relays = self
            .member(target)
            .map_or(Vec::new(), |member| member.relays);
        let link = self.table.lock().preferred(target);
        let is_tunnelled = link.is_some_and(|link| link.path().kind() != PathKind::Direct);
        if relays.len() < KEPT && (is_tunnelled || !relays.is_empty()) {
            for linked in self.linked_relays(target) {
                if let (Candidate::Relay(name), Rank::LinkedRelay) = (linked.candidate, linked.rank)
                    && !relays.contains(&name)
                {
                    relays.push(name);
                }
            }
        }
        relays
    }

    async fn forward(
        &self,
        (mut requester, hop): (RelayStream, Hop),
        mut leg: Leg,
        target: &NodeName,
    ) -> Option<()> {
        let (forwarding, ticket) = (self.paths.forwarding(), leg.ticket);
        if !forwarding.insert(ticket, hop, leg.hop) {
            return None;
        }
        let grant = CircuitMessage::Grant(ticket, leg.address);
        if requester.write(&grant).await.is_some() {
            let is_last = leg.stream.link().peer.name.member() == Some(target);
            let target_end = async {
                match is_last {
                    true => self.ends_with_death(&mut leg.stream, leg.hop).await,
                    false => leg.stream.read().await == Some(CircuitMessage::Dead),
                }
            };
            let (has_died, other) = tokio::select! {
                has_died = self.ends_with_death(&mut requester, hop) => (has_died, &mut leg.stream),
                has_died = target_end => (has_died, &mut requester),
            };
            if has_died {
                let _ = timeout(MESSAGE_TIMEOUT, other.write(&CircuitMessage::Dead)).await;
            }
        }
        drop((requester, leg));
        sleep(LINGER).await;
        forwarding.remove(&ticket);
        Some(())
    }

    async fn ends_with_death(&self, stream: &mut RelayStream, hop: Hop) -> bool {
        let end = stream.ended_with().await;
        end.is_some_and(|end| self.shows_death(stream.link(), hop.path, &end))
    }

    /// Ends the circuit together with its stream or its hop. `far_end`: the member whose death the
    /// relay would report. That may be another relay.
    pub(super) async fn serve_circuit(
        &self,
        open: OpenTunnel,
        mut leg: Leg,
        far_end: Option<NodeName>,
    ) {
        let hop_link = Arc::clone(leg.stream.link());
        let watch_hop = async {
            sleep(message_time(&hop_link)).await;
            // The small packets of the stream have passed, and the large ones of the circuit have not.
            if !open.tunnel.has_received() {
                hop_link.doubt_path(Trouble::Silence);
            }
            std::future::pending().await
        };
        let last = tokio::select! {
            last = leg.stream.read() => last,
            () = open.tunnel.ended() => None,
            () = hop_link.wait_hop_replaced(leg.hop.path) => None,
            () = watch_hop => None,
        };
        if last == Some(CircuitMessage::Dead) {
            self.handle_death_report(|link| {
                link.path() == open.path && link.peer.name.member() == far_end.as_ref()
            });
        }
        open.tunnel.end();
        drop((leg, hop_link));
        sleep(LINGER).await;
    }

    /// Opens this end of a circuit. `None` if the peer of its hop is a client.
    pub(super) fn open_circuit(&self, leg: &Leg) -> Option<(OpenTunnel, HeldTunnel)> {
        let circuit = Circuit {
            relay: leg.stream.link().peer.name.member()?.clone(),
            hop: leg.hop,
            ticket: leg.ticket,
        };
        Some(
            self.paths
                .open_tunnel(TunnelIo::Circuit(circuit), leg.address),
        )
    }
}

fn message_time(link: &Link) -> Duration {
    MESSAGE_TIMEOUT + 2 * link.conn.rtt()
}
