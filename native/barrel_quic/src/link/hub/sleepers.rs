//! Lets a channel give up its link, and get another one on the terms of the first.
//!
//! A link outlives a change of the secret and a pause of the layer above. So while a channel sleeps,
//! the same start of its peer may prove the secret of the former link, and the layer above is not
//! asked. Tokens and the trust store are checked as for any link.
//!
//! A change of trust that would close that link *withdraws* the sleeper. Its channel ends, and its
//! secret then only lets the peer learn of that.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::Hub;
use crate::engine::Start;
use crate::identity::PublicKey;
use crate::identity::hello::Secret;
use crate::identity::name::NodeName;
use crate::link::{Link, Member};
use crate::seam::{Code, LinkEnd, LinkStats, Peer};
use crate::socket::routes::{canonical, is_tunnel};
use crate::stream::Stream;

/// Ends the channel of a withdrawn sleeper. Any thread may call it, and it must not block.
pub type OnWithdrawal = Box<dyn FnOnce(Code) + Send>;

/// The peer of a sleeping channel. It is admitted again until this value is dropped or withdrawn.
pub struct Sleeper {
    /// Where the peer listens, on the path of the former link.
    pub address: SocketAddr,
    pub(super) peer: Peer,
    pub(super) secret: Secret,
    pub(super) has_token: bool,
    /// The address is that of a NAT or a load balancer.
    pub(super) is_behind_middlebox: bool,
    pub(super) since: Instant,
    rtt: Duration,
    /// Guards the callback, which a withdrawal takes.
    on_withdrawal: Mutex<Option<OnWithdrawal>>,
    /// Guards the statistics of the latest link that has ended.
    last_link: Mutex<Option<LinkStats>>,
}

impl Sleeper {
    pub(super) fn is(&self, key: &PublicKey, incarnation: u64) -> bool {
        self.peer.key == *key && self.peer.incarnation == incarnation
    }

    pub(super) fn withdraw(&self, code: Code) {
        let callback = self.on_withdrawal.lock().take();
        if let Some(callback) = callback {
            callback(code);
        }
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        self.on_withdrawal.lock().is_none()
    }
}

/// Which channels may sleep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SleepRule {
    /// Those whose link would then close, and whose peer is a member that can be dialled.
    IfUseful,
    /// All on a direct path, for tests.
    Forced,
}

/// Guards the sleepers. There is at most one for each channel.
#[derive(Default)]
pub(super) struct Sleepers(Mutex<BTreeMap<NodeName, Weak<Sleeper>>>);

impl Sleepers {
    pub(super) fn find(&self, name: Option<&NodeName>) -> Option<Arc<Sleeper>> {
        self.0.lock().get(name?)?.upgrade()
    }

    pub(super) fn all(&self) -> Vec<Arc<Sleeper>> {
        self.0.lock().values().filter_map(Weak::upgrade).collect()
    }

    pub(super) fn find_at(&self, address: SocketAddr) -> Option<Arc<Sleeper>> {
        let all = self.0.lock();
        let sleepers = all.values().filter_map(Weak::upgrade);
        sleepers
            .filter(|one| one.address == address)
            .max_by_key(|one| one.since)
    }

    /// Withdraws the sleeper of a link that either end has closed because it no longer trusts the other.
    pub(super) fn withdraw_after(&self, peer: &Peer, end: &LinkEnd) {
        if let LinkEnd::Local(code) | LinkEnd::PeerClosed(code) = *end
            && (matches!(code, Code::Distrusted | Code::UnknownKey) || code.is_about_token())
            && let Some(sleeper) = self.find(peer.name.member())
            && sleeper.is(&peer.key, peer.incarnation)
        {
            sleeper.withdraw(code);
        }
    }

    /// Keeps the statistics of a link that ends, if its peer is a sleeper.
    pub(super) fn record_end(&self, link: &Link) {
        if let Some(sleeper) = self.find(link.peer.name.member()) {
            let stats = link.stats();
            *sleeper.last_link.lock() = Some(stats);
        }
    }

    fn insert(&self, name: &NodeName, sleeper: &Arc<Sleeper>) {
        let mut all = self.0.lock();
        all.retain(|_, other| other.strong_count() > 0);
        all.insert(name.clone(), Arc::downgrade(sleeper));
    }
}

impl Hub {
    /// Returns `None` if the channel on this stream must stay awake.
    pub(crate) fn prepare_sleep(
        &self,
        key: &PublicKey,
        stream: &Stream,
        rule: SleepRule,
        on_withdrawal: OnWithdrawal,
    ) -> Option<Arc<Sleeper>> {
        let mut links = self.links();
        links.retain(|link| link.peer.key == *key);
        let link = links.iter().find(|link| link.carries(stream))?;
        let name = link.peer.name.member()?;
        let users: usize = links.iter().map(|link| link.stream_count()).sum();
        let address = match rule {
            _ if self.name.is_client() || !link.is_direct() => return None,
            // A new link would not take the path that the application has chosen.
            _ if link.is_moved_on_request.load(Ordering::Relaxed) => return None,
            SleepRule::Forced => link.remote(),
            SleepRule::IfUseful if users > 1 => return None,
            SleepRule::IfUseful => self.listening_address(name, link)?,
        };
        let sleeper = Arc::new(Sleeper {
            address,
            peer: link.peer.clone(),
            secret: link.secret.clone(),
            has_token: link.token.is_some(),
            is_behind_middlebox: self.ends_at_middlebox(link),
            since: Instant::now(),
            rtt: *link.rtt.lock(),
            on_withdrawal: Mutex::new(Some(on_withdrawal)),
            last_link: Mutex::default(),
        });
        self.sleepers.insert(name, &sleeper);
        // A link that has ended meanwhile could not withdraw this sleeper.
        let has_ended = link.counts.lock().ended;
        (!has_ended).then_some(sleeper)
    }

    /// How a connection begins if its quinn address is that of a sleeper.
    pub(crate) fn wake_start(&self, address: SocketAddr) -> Option<Start> {
        let sleeper = self.sleepers.find_at(canonical(address))?;
        (!is_tunnel(address)).then_some(Start::Wake(sleeper.rtt))
    }

    /// Closes the links and withdraws the sleepers whose peer `is_refused`. That function also learns
    /// whether a token has admitted the peer.
    pub(super) fn shut_out(&self, code: Code, is_refused: impl Fn(&Peer, bool) -> bool) {
        for link in self.links() {
            if is_refused(&link.peer, link.token.is_some()) {
                link.close(code);
            }
        }
        for sleeper in self.sleepers.all() {
            if is_refused(&sleeper.peer, sleeper.has_token) {
                sleeper.withdraw(code);
            }
        }
    }

    pub(crate) fn last_links(&self) -> Vec<LinkStats> {
        let sleepers = self.sleepers.all().into_iter();
        sleepers
            .filter_map(|one| one.last_link.lock().clone())
            .collect()
    }

    fn listening_address(&self, name: &NodeName, link: &Link) -> Option<SocketAddr> {
        let member = self.member(name)?;
        if !member.is_up || member.key != link.peer.key {
            return None;
        }
        let remote = link.remote();
        let own = own_addresses(&member, remote);
        if own.contains(&remote) {
            Some(remote)
        } else if link.peer.dialled {
            None
        } else {
            // An initiator may send from another port than that at which it listens.
            own.last().copied()
        }
    }
}

/// Whether the member itself listens at this address, and no NAT or forwarder that it has not named.
pub(super) fn is_own_address(member: &Member, address: SocketAddr) -> bool {
    own_addresses(member, address).contains(&address)
}

/// The interface and `advertise` addresses of a member on the host `seen`. A record rarely has the
/// loopback address, at which a member of this machine listens too.
fn own_addresses(member: &Member, seen: SocketAddr) -> Vec<SocketAddr> {
    let all = member.addresses.iter();
    all.filter(|address| member.outside != Some(**address))
        .filter(|address| address.ip() == seen.ip() || seen.ip().is_loopback())
        .map(|address| SocketAddr::new(seen.ip(), address.port()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_a_router_is_not_that_of_the_member() {
        let parse = |text: &str| text.parse::<SocketAddr>().unwrap();
        let (own, router) = (parse("10.0.0.1:9100"), parse("192.0.2.1:40000"));
        let member = Member {
            key: PublicKey([0; 32]),
            addresses: vec![own, router],
            outside: Some(router),
            is_up: true,
            tcp_port: None,
            relays: Vec::new(),
            is_open_relay: false,
        };
        assert_eq!(own_addresses(&member, parse("10.0.0.1:5")), [own]);
        assert_eq!(own_addresses(&member, router), []);
        assert_eq!(own_addresses(&member, parse("192.0.2.2:9100")), []);
        let local = own_addresses(&member, parse("127.0.0.1:5"));
        assert_eq!(local, [parse("127.0.0.1:9100")]);
    }
}
