//! Keeps links to two members behind the [entrances](crate::link::policy::entrances) that this node needs.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};

use super::Hub;
use super::kept_relays::KEPT;
use crate::identity::name::{NodeName, PeerName};
use crate::link::policy::entrances::{Address, Entrance, EntrancePolicy, Need, Owner};
use crate::link::{Link, Member};
use crate::seam::{Balancer, Candidate, Protocol};
use crate::socket::routes::{Path, PathKind};
use crate::util::panics::catch_panic_async;

/// Limits the work that many failing links cause.
const CHECK_PAUSE: Duration = Duration::from_millis(50);

/// How often the needs are checked without an event, because records change without one.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Members among which a second relay is looked for.
const CANDIDATES: usize = 8;

pub(super) struct Entrances {
    /// Guards the entrances and their pauses.
    pub(super) policy: Mutex<EntrancePolicy>,
    changed: Notify,
    /// Held from the end of a TLS handshake until there is a link, so that no member gets two.
    pub(super) linking: Semaphore,
    /// Held while the address `via` is dialled, so that all dials share the link.
    pub(super) dialling_via: Semaphore,
}

fn address_of(path: Path) -> Option<Address> {
    match path.kind() {
        PathKind::Direct => Some((Protocol::Udp, path.remote)),
        PathKind::Tcp => Some((Protocol::Tcp, path.remote)),
        PathKind::Circuit => None,
    }
}

fn announces(member: &Member, (protocol, address): Address) -> bool {
    member.addresses.iter().any(|own| match protocol {
        Protocol::Udp => *own == address,
        Protocol::Tcp => own.ip() == address.ip() && member.tcp_port == Some(address.port()),
    })
}

impl Entrances {
    pub(super) fn new() -> Self {
        Self {
            policy: Mutex::default(),
            changed: Notify::new(),
            linking: Semaphore::new(1),
            dialling_via: Semaphore::new(1),
        }
    }

    /// A link or a dial may need an entrance, or no longer.
    pub(super) fn recheck(&self) {
        self.changed.notify_one();
    }

    fn any(&self, is_wanted: impl Fn(&Entrance) -> bool) -> bool {
        self.policy.lock().all().any(is_wanted)
    }

    /// Whether a path leads to a load balancer or a forwarded port.
    pub(super) fn is_forwarded(&self, path: Path) -> bool {
        self.any(|one| Some(one.address) == address_of(path) && one.is_forwarded())
    }

    /// Whether a TCP address is known not to belong to one member, whatever a record says.
    pub(super) fn is_tcp_forwarder(&self, address: SocketAddr) -> bool {
        self.any(|one| one.address == (Protocol::Tcp, address) && one.owner == Owner::Forwarder)
    }

    /// The entrances that are needed and do not answer.
    pub(super) fn unanswered(&self) -> Vec<Candidate> {
        let policy = self.policy.lock();
        let failing = policy
            .all()
            .filter(|one| one.is_urgent() && one.is_unanswered);
        let to_candidate = |one: &Entrance| match one.address {
            (Protocol::Udp, address) => Candidate::Direct(address),
            (Protocol::Tcp, address) => Candidate::Tcp(address),
        };
        failing.map(to_candidate).collect()
    }

    pub(super) fn has_led_to(&self, name: &NodeName) -> bool {
        self.any(|one| one.is_indirect() && one.members.contains(name))
    }

    /// Whether the dial of an entrance may soon give a path to this member.
    pub(super) fn may_help(&self, name: &NodeName) -> bool {
        self.any(|one| one.is_forwarded() && (one.is_urgent() || one.is_only_for(name)))
    }

    /// Where a member was identified at its own TCP port. That outlasts its record.
    pub(super) fn own_tcp_address(&self, name: &NodeName) -> Option<SocketAddr> {
        let policy = self.policy.lock();
        let own = policy
            .all()
            .find(|one| one.owner == Owner::Member && one.latest() == name);
        own.map(|one| one.address.1)
    }

    pub(super) fn sticky(&self) -> Vec<(Protocol, SocketAddr, NodeName)> {
        let policy = self.policy.lock();
        let sticky = policy.all().filter(|one| one.is_sticky());
        sticky
            .map(|one| (one.address.0, one.address.1, one.latest().clone()))
            .collect()
    }
}

/// What the links and dials of this node mean for its entrances.
struct Situation {
    /// The peers of the answering links that are not relayed, with the address of each link.
    linked: Vec<(NodeName, Address)>,
    /// How many of them can relay for this node.
    relays: usize,
    /// The members to which a dial, or a link that may need an entrance, has no path.
    pathless: Vec<NodeName>,
    has_circuits: bool,
}

impl Hub {
    pub(super) fn balancer(&self) -> Balancer {
        if self.entrances.any(Entrance::has_just_failed) {
            Balancer::Silent
        } else if self.entrances.any(Entrance::is_forwarded) && !self.kept_relays().is_empty() {
            Balancer::Used
        } else {
            Balancer::Unused
        }
    }

    /// The members that are linked at an entrance, and those at their own TCP port.
    pub(super) fn members_at_entrances(&self) -> Vec<NodeName> {
        let mut members = Vec::new();
        if self.entrances.any(Entrance::is_forwarded) {
            let links = self.hop_links().into_iter();
            let links = links.filter(|link| self.entrances.is_forwarded(link.path()));
            members.extend(links.filter_map(|link| link.peer.name.member().cloned()));
        }
        let policy = self.entrances.policy.lock();
        let own = policy.all().find(|one| one.owner == Owner::Member);
        members.extend(own.map(|one| one.latest().clone()));
        members
    }

    /// Never ends.
    pub(crate) async fn keep_entrances(self: Arc<Self>) {
        loop {
            self.update_owners();
            self.update_needs();
            let wake_at = self.dial_due_entrances();
            sleep(CHECK_PAUSE).await;
            tokio::select! {
                () = self.entrances.changed.notified() => {}
                () = self.sleep_until(wake_at) => {}
            }
        }
    }

    fn all_entrances(&self) -> Vec<Entrance> {
        self.entrances.policy.lock().all().cloned().collect()
    }

    fn update_owners(&self) {
        for entrance in self.all_entrances() {
            let Some(member) = self.member(entrance.latest()) else {
                continue;
            };
            let is_shared = || {
                let mut others = self
                    .some_relays()
                    .into_iter()
                    .filter(|other| other.key != member.key);
                others.any(|other| announces(&other, entrance.address))
            };
            let owner = match announces(&member, entrance.address)
                && (entrance.address.0 == Protocol::Udp || !is_shared())
            {
                true => Owner::Member,
                false => Owner::Forwarder,
            };
            self.entrances
                .policy
                .lock()
                .set_owner(entrance.address, owner);
        }
    }

    fn update_needs(&self) {
        let situation = self
            .entrances
            .any(Entrance::is_forwarded)
            .then(|| self.situation());
        for entrance in self.all_entrances() {
            let need = situation
                .as_ref()
                .and_then(|situation| self.need_of(&entrance, situation));
            self.entrances
                .policy
                .lock()
                .set_need(entrance.address, need);
        }
    }

    fn situation(&self) -> Situation {
        let mut situation = Situation {
            linked: Vec::new(),
            relays: 0,
            pathless: self.dials_without_answer(),
            has_circuits: false,
        };
        for link in self.links() {
            let (Some(name), path) = (link.peer.name.member().cloned(), link.path()) else {
                continue;
            };
            let is_forwarded = self.entrances.is_forwarded(path);
            situation.has_circuits |= path.kind() == PathKind::Circuit;
            if !link.is_answering() {
                if is_forwarded || path.kind() != PathKind::Direct {
                    situation.pathless.push(name);
                }
            } else if let Some(address) = address_of(path).filter(|_| !link.is_draining()) {
                let is_relay = || self.member(&name).is_none_or(|member| member.is_open_relay);
                situation.relays +=
                    usize::from((is_forwarded || link.has_opened_tcp()) && is_relay());
                situation.linked.push((name, address));
            }
        }
        situation
    }

    fn need_of(&self, entrance: &Entrance, situation: &Situation) -> Option<Need> {
        let Situation {
            linked,
            relays,
            pathless,
            has_circuits,
        } = situation;
        let is_bypassed = linked.iter().any(|(name, address)| {
            entrance.members.contains(name)
                && !self
                    .entrances
                    .any(|one| one.address == *address && one.is_forwarded())
        });
        if !entrance.is_forwarded() || is_bypassed || self.is_cut_off(entrance.latest()) {
            return None;
        }
        let is_linked = |name| linked.iter().any(|(peer, _)| peer == name);
        if pathless
            .iter()
            .any(|name| *relays == 0 || entrance.is_only_for(name) && !is_linked(name))
        {
            return Some(Need::Urgent);
        }
        // A node inside the cluster's network may have joined at the UDP port of a service.
        let is_outside = entrance.address.0 == Protocol::Tcp || *has_circuits;
        ((1..KEPT).contains(relays) && is_outside && self.has_spare_relay(entrance))
            .then_some(Need::Spare)
    }

    /// A few members that are up and relay, those without a NAT first.
    fn some_relays(&self) -> Vec<Member> {
        let Some(directory) = self.upper.directory() else {
            return Vec::new();
        };
        let names = directory.relay_candidates(None, CANDIDATES);
        names
            .iter()
            .filter_map(|name| directory.member(name))
            .collect()
    }

    /// Whether the cluster has enough members that could be behind this entrance.
    fn has_spare_relay(&self, entrance: &Entrance) -> bool {
        let members = self.some_relays().into_iter();
        let backends = members.filter(|member| match entrance.address.0 {
            Protocol::Tcp => member.is_open_relay && member.tcp_port.is_some(),
            Protocol::Udp => member.is_open_relay && member.relays.is_empty(),
        });
        backends.count() >= KEPT
    }

    /// Returns the time of the next check.
    fn dial_due_entrances(self: &Arc<Self>) -> Option<Duration> {
        let mut policy = self.entrances.policy.lock();
        while let Some(entrance) = policy.poll_dial(self.now()) {
            tokio::spawn(catch_panic_async(
                "entrance",
                Arc::clone(self).dial_again(entrance),
            ));
        }
        let check_at = policy.all().next().map(|_| self.now() + CHECK_INTERVAL);
        policy.poll_timeout().into_iter().chain(check_at).min()
    }

    async fn dial_again(self: Arc<Self>, entrance: Entrance) -> Option<Arc<Link>> {
        if self.is_closing() {
            return None;
        }
        let former = PeerName::Member(entrance.latest().clone());
        let requesting = timeout(self.handshake_timeout, self.request_secrets(&former));
        let secrets = requesting.await.ok()?.ok()?;
        let link = self.dial_entrance_in_time(entrance.address, secrets).await;
        link.ok()
    }
}
