//! Lists the paths that may lead to a member, for the [policy](crate::link::policy) of a link or a dial.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::Hub;
use crate::identity::name::NodeName;
use crate::link::policy::{Listed, PathPolicy, Rank, backoff};
use crate::link::{Link, Member};
use crate::seam::Candidate;
use crate::socket::interfaces;
use crate::socket::routes::{Path, PathKind};

/// Linked members that a search asks. More than a usual active view.
const LINKED_RELAYS: usize = 8;

/// Linked members with which a working link compares its path. Each costs 2.4 kB every 40 s.
const COMPARED_LINKS: usize = 4;

/// Most links among which the nearest ones are chosen. Each costs the lock of its connection.
const MEASURED_LINKS: usize = 32;

/// Other members that are asked by a link without a path, and by a relayed link that compares.
const SEARCHED_RELAYS: usize = 9;
const COMPARED_RELAYS: usize = 2;

/// The first and the longest time for which the same other members are asked.
const CHOICE_TIMES: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(20));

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

/// Lists the candidates for one member. A candidate that is listed twice has its first rank.
pub(super) struct CandidateFinder {
    name: NodeName,
    /// The directory's choice of relays, which is partly random.
    chosen: Vec<NodeName>,
    choices: u32,
    chosen_until: Duration,
}

fn listed(candidate: Candidate, rank: Rank) -> Listed {
    let least_rtt = Duration::ZERO;
    Listed {
        candidate,
        rank,
        least_rtt,
    }
}

impl CandidateFinder {
    pub(super) fn new(name: NodeName) -> Self {
        Self {
            name,
            chosen: Vec::new(),
            choices: 0,
            chosen_until: Duration::ZERO,
        }
    }

    /// The tunnels of a dial to these addresses.
    pub(super) fn for_dial(
        &mut self,
        hub: &Hub,
        addresses: &[SocketAddr],
        scope: Scope,
    ) -> Vec<Listed> {
        if hub.is_cut_off(&self.name) || hub.paths.cut().separates(addresses) {
            return Vec::new();
        }
        hub.entrances.recheck();
        self.tunnels(hub, addresses, scope, (LINKED_RELAYS, SEARCHED_RELAYS))
    }

    pub(super) fn for_link(
        &mut self,
        hub: &Hub,
        link: &Link,
        policy: &PathPolicy,
        offered: Option<Path>,
    ) -> Vec<Listed> {
        // A closed port on this machine is that of a dead process.
        let is_dead = link.has_closed_port() && interfaces::is_local(link.remote().ip());
        let is_hopeless = is_dead || hub.is_cut_off(&self.name);
        let Some(scope) = hub.scope_of(link).filter(|_| !is_hopeless) else {
            return Vec::new();
        };
        let path = link.path();
        if !policy.has_path() {
            hub.entrances.recheck();
        }
        let counts = match path.kind() {
            _ if !policy.has_path() => (LINKED_RELAYS, SEARCHED_RELAYS),
            PathKind::Circuit if link.has_lasting_streams() => (COMPARED_LINKS, COMPARED_RELAYS),
            _ => (COMPARED_LINKS, 0),
        };
        let addresses = hub.addresses_of(&self.name);
        let mut found = Vec::new();
        if hub
            .sibling_of(&self.name)
            .is_some_and(|sibling| sibling.path() != path)
        {
            found.push(listed(Candidate::Relay(self.name.clone()), Rank::Sibling));
        }
        if let Some(Candidate::Relay(relay)) = policy.current() {
            found.push(hub.listed_relay(relay.clone(), Rank::KnownRelay));
        }
        found.extend(self.tunnels(hub, &addresses, scope, counts));
        let direct = addresses.into_iter().map(Candidate::Direct);
        for candidate in direct.chain(offered.and_then(|path| link.candidate_of(path))) {
            let rank = Rank::of(&candidate);
            found.push(listed(candidate, rank));
        }
        // The address of a direct link may be that of an external relay, which the user has chosen.
        if path.kind() == PathKind::Direct || hub.tunnels.via.is_some() {
            found.retain(|one| one.rank != Rank::Direct);
        }
        found
    }

    fn tunnels(
        &mut self,
        hub: &Hub,
        addresses: &[SocketAddr],
        scope: Scope,
        (linked, others): (usize, usize),
    ) -> Vec<Listed> {
        let tcp = hub.tcp_addresses(&self.name, addresses).into_iter();
        let mut found: Vec<_> = tcp
            .map(|address| listed(Candidate::Tcp(address), Rank::Tcp))
            .collect();
        let (member, entries) = (hub.member(&self.name), hub.members_at_entrances());
        // A node behind an entrance knows little after an outage, and lets the members there decide.
        let is_up = scope == Scope::Search && !entries.is_empty()
            || member.as_ref().is_some_and(|member| member.is_up);
        if !is_up || scope == Scope::OneHop {
            return found;
        }
        let mut known = member.map_or(Vec::new(), |member| member.relays);
        known.extend(entries);
        known.extend(hub.known_relays());
        found.extend(
            known
                .into_iter()
                .map(|relay| hub.listed_relay(relay, Rank::KnownRelay)),
        );
        if scope == Scope::Search {
            found.extend(hub.linked_relays(&self.name).into_iter().take(linked));
        }
        if scope == Scope::Search && others > 0 {
            let chosen = self.choose_others(hub).iter().take(others);
            found.extend(chosen.map(|relay| hub.listed_relay(relay.clone(), Rank::OtherRelay)));
        }
        let is_end = |relay| relay == self.name || Some(&relay) == hub.name.member();
        found.retain(
            |one| !matches!(&one.candidate, Candidate::Relay(relay) if is_end(relay.clone())),
        );
        found
    }

    fn choose_others(&mut self, hub: &Hub) -> &[NodeName] {
        if let Some(directory) = hub
            .upper
            .directory()
            .filter(|_| self.chosen_until <= hub.now())
        {
            self.chosen = directory.relay_candidates(Some(&self.name), SEARCHED_RELAYS);
            self.choices = self.choices.saturating_add(1);
            self.chosen_until = hub.now() + backoff(CHOICE_TIMES.0, CHOICE_TIMES.1, self.choices);
        }
        &self.chosen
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

    /// How much a link is worth. A direct one that only the gossip node uses is left to fail: that node
    /// then finds a direct neighbour, and the death of many members causes no searches.
    pub(super) fn scope_of(&self, link: &Link) -> Option<Scope> {
        let path = link.path();
        if link.has_lasting_streams() || path.kind() == PathKind::Circuit {
            Some(Scope::Search)
        } else if self.entrances.is_forwarded(path) {
            Some(Scope::Known)
        } else {
            (link.has_relay_streams() || path.kind() == PathKind::Tcp).then_some(Scope::OneHop)
        }
    }

    pub(super) fn addresses_of(&self, name: &NodeName) -> Vec<SocketAddr> {
        let mut addresses = self
            .member(name)
            .map_or(Vec::new(), |member| member.addresses);
        addresses
            .retain(|address| !self.is_own(*address) && interfaces::source_to(*address).is_some());
        addresses
    }

    /// The member's own TCP port at each of these IP addresses.
    pub(super) fn tcp_addresses(
        &self,
        name: &NodeName,
        addresses: &[SocketAddr],
    ) -> Vec<SocketAddr> {
        // A contact has no record here yet, but most likely the configuration of this node.
        let own_port = self.tunnels.tcp_port.filter(|port| *port != 0);
        let mut found = Vec::from_iter(self.entrances.own_tcp_address(name));
        let Some(port) = self.member(name).map_or(own_port, |member| member.tcp_port) else {
            return found;
        };
        for mut address in addresses.iter().copied() {
            address.set_port(port);
            let is_own = Some(port) == own_port && self.has_ip(address.ip());
            if !is_own && !found.contains(&address) && !self.entrances.is_tcp_forwarder(address) {
                found.push(address);
            }
        }
        found
    }

    /// The links to members that can be a hop of a circuit.
    pub(super) fn hop_links(&self) -> Vec<Arc<Link>> {
        let mut links = self.links();
        links.retain(|link| {
            !link.peer.name.is_client() && !link.is_draining() && link.hop().is_some()
        });
        links
    }

    /// The nearest linked members other than `target`.
    pub(super) fn linked_relays(&self, target: &NodeName) -> Vec<Listed> {
        let links = self.hop_links();
        let names = links.iter().filter_map(|link| link.peer.name.member());
        let relays = names.filter(|name| *name != target).take(MEASURED_LINKS);
        let mut found: Vec<_> = relays
            .map(|name| self.listed_relay(name.clone(), Rank::LinkedRelay))
            .collect();
        found.sort_by_key(|one| (one.rank, one.least_rtt));
        found.truncate(LINKED_RELAYS);
        found
    }

    fn sibling_of(&self, name: &NodeName) -> Option<Arc<Link>> {
        let link = self.table.lock().preferred(name);
        link.filter(|link| link.hop().is_some())
    }

    fn listed_relay(&self, name: NodeName, rank: Rank) -> Listed {
        let needs_relays = |member: Member| {
            member.outside.is_some() || !member.relays.is_empty() && member.tcp_port.is_none()
        };
        let link = self.table.lock().preferred(&name);
        Listed {
            rank: if self.member(&name).is_some_and(needs_relays) {
                Rank::NatRelay
            } else {
                rank
            },
            least_rtt: link.map_or(Duration::ZERO, |link| link.conn.least_rtt()),
            candidate: Candidate::Relay(name),
        }
    }
}
