//! Finds a [tunnel](crate::socket::tunnels) to a member whose direct path does not answer.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use barrel_base::{Rate, RateLimiter};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Hub;
use super::dial::LinkRequest;
use crate::identity::name::{NodeName, PeerName};
use crate::link::circuit::{CircuitMessage, RELAY_TAG, RelayStream};
use crate::link::{Link, Member};
use crate::seam::OpenError;
use crate::socket::interfaces;
use crate::socket::paths::HeldTunnel;
use crate::socket::tcp::TcpIo;
use crate::socket::tunnels::{Hop, TunnelIo};
use crate::util::panics::catch_panic_async;

/// A TCP connection needs no third node, so it gets this head start on the relays.
const TCP_LEAD: Duration = Duration::from_millis(250);

/// Relays that are remembered because they have worked.
const RECENT_RELAYS: usize = 2;

/// Linked members that a search asks for a link that they have. More than a usual active view.
const LINKED_RELAYS: usize = 8;

/// Members that a search asks to dial, in waves. Each may cost two handshakes, also if the target has
/// just died.
const CANDIDATES: usize = 9;
const WAVE: usize = 3;
const WAVE_INTERVAL: Duration = Duration::from_millis(300);

/// Most remembered TCP contacts. They come from the configuration.
const MAX_TCP_CONTACTS: usize = 64;

/// Which relays may be asked for a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    /// None: the link is needed as a hop of a circuit.
    OneHop,
    /// Those that the member or this node keeps, and those that have worked.
    Known,
    /// Any member.
    Search,
}

/// A tunnel that is worth a try.
#[derive(Clone, Debug)]
pub(super) enum Detour {
    Tcp(SocketAddr),
    /// A search for a relay, which starts after a delay.
    Circuit(NodeName, Scope, Duration),
}

/// The tunnels that have worked.
#[derive(Default)]
pub(super) struct KnownDetours {
    /// The latest first.
    relays: VecDeque<NodeName>,
    /// Where members were identified over TCP. A forwarded port is not in their records.
    tcp_contacts: VecDeque<(NodeName, SocketAddr)>,
    /// Limits [`Hub::search_later`].
    searches: RateLimiter,
}

impl KnownDetours {
    pub(super) fn note_tcp_contact(&mut self, name: &NodeName, address: SocketAddr) {
        self.tcp_contacts.retain(|(known, _)| known != name);
        self.tcp_contacts.push_front((name.clone(), address));
        self.tcp_contacts.truncate(MAX_TCP_CONTACTS);
    }

    fn note_relay(&mut self, name: &NodeName) {
        self.relays.retain(|known| known != name);
        self.relays.push_front(name.clone());
        self.relays.truncate(RECENT_RELAYS);
    }
}

impl Hub {
    pub(super) fn member(&self, name: &NodeName) -> Option<Member> {
        self.upper.directory()?.member(name)
    }

    /// Whether a test has cut this member off.
    pub(super) fn is_cut_off(&self, name: &NodeName) -> bool {
        let cut = self.paths.cut();
        let is_cut = |member: Member| cut.separates(&member.addresses);
        cut.is_set() && self.member(name).is_some_and(is_cut)
    }

    /// The tunnels that may lead to a member with these addresses.
    pub(super) fn detours(
        &self,
        name: &NodeName,
        addresses: &[SocketAddr],
        scope: Scope,
    ) -> Vec<Detour> {
        if self.is_cut_off(name) || self.paths.cut().separates(addresses) {
            return Vec::new();
        }
        let member = self.member(name);
        let tcp = self.tcp_addresses(name, addresses, member.as_ref());
        let lead = if tcp.is_empty() {
            Duration::ZERO
        } else {
            TCP_LEAD
        };
        // A node that depends on a TCP contact knows little after an outage, and lets that member decide.
        let has_contact = scope == Scope::Search && self.latest_tcp_contact().is_some();
        let is_up = has_contact || member.map_or(self.tunnels.via.is_some(), |member| member.is_up);
        let circuit = Detour::Circuit(name.clone(), scope, lead);
        let circuit = (is_up && scope > Scope::OneHop).then_some(circuit);
        tcp.into_iter().map(Detour::Tcp).chain(circuit).collect()
    }

    /// Where a member was identified over TCP.
    pub(super) fn tcp_contact(&self, name: &NodeName) -> Option<SocketAddr> {
        let contacts = &self.known_detours.lock().tcp_contacts;
        let contact = contacts.iter().find(|(known, _)| known == name);
        contact.map(|(_, address)| *address)
    }

    fn latest_tcp_contact(&self) -> Option<NodeName> {
        let contacts = &self.known_detours.lock().tcp_contacts;
        contacts.front().map(|(name, _)| name.clone())
    }

    fn tcp_addresses(
        &self,
        name: &NodeName,
        addresses: &[SocketAddr],
        member: Option<&Member>,
    ) -> Vec<SocketAddr> {
        let mut found = Vec::from_iter(self.tcp_contact(name));
        // A contact has no record here yet, but most likely the configuration of this node.
        let own_port = self.tunnels.tcp_port.filter(|port| *port != 0);
        let Some(port) = member.map_or(own_port, |member| member.tcp_port) else {
            return found;
        };
        for mut address in addresses.iter().copied() {
            address.set_port(port);
            let is_own = Some(port) == own_port && self.has_ip(address.ip());
            if !is_own && !found.contains(&address) {
                found.push(address);
            }
        }
        found
    }

    /// Whether these errors show that no process of this machine is the member, so that no tunnel helps.
    pub(super) fn is_dead_here(errors: &[OpenError]) -> bool {
        let is_local = |error: &OpenError| matches!(error, OpenError::ClosedPort(address) if interfaces::is_local(address.ip()));
        !errors.is_empty() && errors.iter().all(is_local)
    }

    /// # Cancel safety
    /// An unused tunnel is swept.
    pub(super) async fn open_detour(self: &Arc<Self>, detour: Detour) -> Option<HeldTunnel> {
        match detour {
            Detour::Tcp(address) => self.open_tcp(address).await.ok(),
            Detour::Circuit(target, scope, delay) => {
                sleep(delay).await;
                self.find_circuit(&target, scope).await
            }
        }
    }

    /// # Errors
    /// There is no connection.
    pub(super) async fn open_tcp(&self, address: SocketAddr) -> Result<HeldTunnel, OpenError> {
        let connecting = TcpIo::connect(self.paths.main(), address);
        let tcp = match timeout(self.attempt_time(), connecting).await {
            Ok(Ok(tcp)) => tcp,
            Ok(Err(cause)) => return Err(OpenError::Tcp(format!("{address}: {cause}"))),
            Err(_) => return Err(OpenError::Tcp(format!("{address}: no answer"))),
        };
        let (open, held) = self.paths.open_tunnel(TunnelIo::Tcp(tcp), address);
        let engine = Arc::clone(&self.engine);
        // After an error or a panic the tunnel closes, which its link notices.
        let serving = async move { engine.serve_tcp(&open, |_| true).await };
        tokio::spawn(catch_panic_async("tcp", serving));
        Ok(held)
    }

    /// Asks relays in parallel, and returns the first circuit.
    async fn find_circuit(self: &Arc<Self>, target: &NodeName, scope: Scope) -> Option<HeldTunnel> {
        let mut asking = JoinSet::new();
        let ask = |asking: &mut JoinSet<_>, relay: NodeName, may_dial| {
            let (hub, target) = (Arc::clone(self), target.clone());
            asking.spawn(async move { hub.request_circuit(&relay, &target, may_dial).await });
        };
        let known = self.known_relays(target);
        let is_new = |relay: &NodeName| relay != target && !known.contains(relay);
        let mut candidates = Vec::new();
        for relay in &known {
            ask(&mut asking, relay.clone(), true);
        }
        if let Some(directory) = self.upper.directory().filter(|_| scope == Scope::Search) {
            let linked = self.hop_links();
            let linked = linked.iter().filter_map(|link| link.peer.name.member());
            for relay in linked.filter(|relay| is_new(relay)).take(LINKED_RELAYS) {
                ask(&mut asking, relay.clone(), false);
            }
            candidates = directory.relay_candidates(Some(target), CANDIDATES);
            candidates.retain(is_new);
        }
        let mut waves = candidates.chunks(WAVE);
        loop {
            let first = async {
                while let Some(answer) = asking.join_next().await {
                    if let Ok(Some(tunnel)) = answer {
                        return Some(tunnel);
                    }
                }
                None
            };
            let found = match waves.len() {
                0 => return first.await,
                _ => timeout(WAVE_INTERVAL, first).await.ok().flatten(),
            };
            if found.is_some() {
                return found;
            }
            for relay in waves.next().unwrap_or_default() {
                ask(&mut asking, relay.clone(), true);
            }
        }
    }

    /// Follows a failed dial that asked only the known relays. If the member is still up when a death
    /// would be known, it is dialled with a search, and later dials ask the relay that was found.
    ///
    /// By default the search follows after 15 s, and at most once a minute.
    pub(super) fn search_later(self: &Arc<Self>, name: NodeName) {
        let delay = self.handshake_timeout * 3 / 2;
        let rate = Rate::every(delay * 4, 1);
        if !self.member(&name).is_some_and(|member| member.is_up)
            || !self
                .known_detours
                .lock()
                .searches
                .try_take(self.now(), rate)
        {
            return;
        }
        let hub = Arc::downgrade(self);
        tokio::spawn(catch_panic_async("search", async move {
            sleep(delay).await;
            let hub = hub.upgrade()?;
            let member = hub.member(&name).filter(|member| member.is_up)?;
            hub.dial_member(&name, member, Scope::Search).await
        }));
    }

    fn known_relays(&self, target: &NodeName) -> Vec<NodeName> {
        let mut relays = self
            .member(target)
            .map_or(Vec::new(), |member| member.relays);
        relays.extend(self.kept_relays().into_iter().map(|(name, _)| name));
        relays.extend(self.known_detours.lock().relays.iter().cloned());
        relays.extend(self.latest_tcp_contact());
        relays.retain(|relay| relay != target && self.name.member() != Some(relay));
        relays.sort();
        relays.dedup();
        relays
    }

    /// The links to members that can be a hop of a circuit.
    pub(super) fn hop_links(&self) -> Vec<Arc<Link>> {
        let mut links: Vec<Arc<Link>> = self.table.lock().live.values().cloned().collect();
        links.retain(|link| {
            !link.peer.name.is_client() && !link.is_draining() && link.hop().is_some()
        });
        links
    }

    /// Asks one relay for a circuit. `may_dial`: the relay may dial the target.
    pub(super) async fn request_circuit(
        self: &Arc<Self>,
        relay: &NodeName,
        target: &NodeName,
        may_dial: bool,
    ) -> Option<HeldTunnel> {
        let target = target.clone();
        let request = CircuitMessage::Open { target, may_dial };
        let (link, hop, mut stream) = self.open_relay_stream(relay, true, &request).await?;
        let CircuitMessage::Grant(ticket, address) = stream.read().await? else {
            return None;
        };
        let (open, held) = self.open_circuit(&link, hop, ticket, address)?;
        self.known_detours.lock().note_relay(relay);
        let hub = Arc::clone(self);
        let serving = async move { hub.serve_circuit(open, stream).await };
        tokio::spawn(catch_panic_async("circuit", serving));
        Some(held)
    }

    /// Sends a request to a member over a link that can be a hop, and returns that hop.
    pub(super) async fn open_relay_stream(
        self: &Arc<Self>,
        name: &NodeName,
        may_dial: bool,
        request: &CircuitMessage,
    ) -> Option<(Arc<Link>, Hop, RelayStream)> {
        let link = self.hop_link(name, may_dial).await?;
        let hop = link.hop()?;
        let stream = link.open_relay_stream(request).await?;
        Some((link, hop, stream))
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
            let is_wanted = |member: &Member| member.is_up || self.tcp_contact(name).is_some();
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
