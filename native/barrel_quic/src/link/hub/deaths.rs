//! Finds out that the peer of a tunnelled link has died. No ICMP report passes a tunnel.
//!
//! The end of a tunnel is no evidence, because a relay or a load balancer may have died instead.
//! Neither is a silence, because the peer may be paused. Two things start a
//! [liveness check](crate::link::liveness): the peer's own TCP port refuses connections, or a member
//! reports the death.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::Hub;
use crate::link::translation::FEATURE_TRANSLATED;
use crate::link::{Link, Member};
use crate::seam::{Code, LinkEnd};
use crate::socket::routes::{Path, PathKind};
use crate::socket::tcp::TcpIo;

/// The pause before each connect. A liveness check needs a refusal every 0.6 s.
const CONNECT_PAUSE: Duration = Duration::from_millis(250);

/// The additional pause after a connect that was not refused.
const OPEN_PORT_PAUSE: Duration = Duration::from_secs(1);

impl Hub {
    /// After the end of a TCP path, counts each refusal at the peer's own port as a closed-port report.
    ///
    /// # Cancel safety
    /// Holds no state. The caller drops the future when the link leaves the path.
    pub(super) async fn watch_tcp_port(self: &Arc<Self>, link: &Arc<Link>, path: Path) {
        if path.kind() != PathKind::Tcp || self.paths.icmp().is_none() {
            return;
        }
        self.paths.tunnel_ended(path).await;
        let member = self.member_of(link);
        let Some(address) = member.and_then(|member| own_tcp_address(&member, path)) else {
            return;
        };
        // The link has dialled a forwarder, so a firewall may refuse the port of the record.
        if link.peer.dialled && address != path.remote || self.entrances.is_tcp_forwarder(address) {
            return;
        }
        loop {
            sleep(CONNECT_PAUSE).await;
            if self.is_refused(address).await {
                self.handle_closed_port(link);
            } else {
                sleep(OPEN_PORT_PAUSE).await;
            }
        }
    }

    async fn is_refused(&self, address: SocketAddr) -> bool {
        let connecting = TcpIo::connect(self.paths.main(), address);
        let result = timeout(self.attempt_time(), connecting).await;
        matches!(result, Ok(Err(cause)) if cause.kind() == ErrorKind::ConnectionRefused)
    }

    /// Starts a liveness check on the links whose peer a member has reported as dead, if no closed port
    /// can show that to them.
    pub(crate) fn handle_death_report(&self, is_reported: impl Fn(&Link) -> bool) {
        if self.paths.icmp().is_none() {
            return;
        }
        let links = self.links();
        for link in links {
            if is_reported(&link)
                && (link.path().kind() != PathKind::Direct || self.ends_at_middlebox(&link))
            {
                link.reported_dead.notify_one();
            }
        }
    }

    /// Whether the end of a link on this path shows that the process of its peer has ended.
    pub(super) fn shows_death(&self, link: &Link, path: Path, end: &LinkEnd) -> bool {
        match end {
            LinkEnd::Reset | LinkEnd::Local(Code::Superseded | Code::ReportedDead) => true,
            // A closed port on another host is that of a load balancer or an external relay.
            LinkEnd::Local(Code::Unanswered) => self.member_of(link).is_some_and(|member| {
                let mut addresses = member.addresses.iter();
                addresses.any(|address| address.ip() == path.remote.ip())
            }),
            _ => false,
        }
    }

    /// Whether the address of a direct link is that of a NAT or a load balancer. Its closed port says
    /// nothing about the peer, because it may only be loading its rules, or restarting.
    pub(super) fn ends_at_middlebox(&self, link: &Link) -> bool {
        if link.is_translated() {
            return true;
        }
        let ip = link.remote().ip();
        let is_balanced = link.is_balanced.load(Ordering::Relaxed);
        // An older peer reports no translation, so only its record shows one.
        let is_unconfirmed = !link.has_feature(FEATURE_TRANSLATED) && !ip.is_loopback();
        match self.member_of(link) {
            Some(member) if is_balanced || is_unconfirmed => !is_own_host(&member, ip),
            Some(member) => member.outside.is_some_and(|outside| outside.ip() == ip),
            None => is_balanced,
        }
    }

    fn member_of(&self, link: &Link) -> Option<Member> {
        self.member(link.peer.name.member()?)
    }
}

fn is_own_host(member: &Member, ip: IpAddr) -> bool {
    let is_there = |address: &SocketAddr| address.ip() == ip;
    member.addresses.iter().any(is_there) && !member.outside.iter().any(is_there)
}

/// The TCP port of a member, if the path ends at its host and not at a router or a load balancer.
fn own_tcp_address(member: &Member, path: Path) -> Option<SocketAddr> {
    if !is_own_host(member, path.remote.ip()) {
        return None;
    }
    let mut address = path.remote;
    address.set_port(member.tcp_port?);
    Some(address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::PublicKey;

    #[test]
    fn the_port_of_a_router_or_a_balancer_is_not_that_of_the_member() {
        let address = |host, port| SocketAddr::from(([192, 0, 2, host], port));
        let (own, router, balancer) = (1, 2, 3);
        let member = Member {
            key: PublicKey([0; 32]),
            addresses: vec![address(own, 9100), address(router, 40_000)],
            outside: Some(address(router, 40_000)),
            is_up: true,
            tcp_port: Some(443),
            relays: Vec::new(),
            is_open_relay: false,
        };
        let found = [own, router, balancer].map(|host| {
            let (socket_id, remote) = (1, address(host, 50_000));
            own_tcp_address(&member, Path { socket_id, remote })
        });
        assert_eq!(found, [Some(address(own, 443)), None, None]);
    }
}
