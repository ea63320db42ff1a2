//! Which path stands behind an address that quinn knows.
//!
//! A *path* is a socket of this node and an address of the peer. quinn knows
//! addresses alone, so each path has one that stands for it:
//!
//! * On the main socket it is the address that a datagram came from. An IPv4 address stays one,
//!   because only then quinn keeps what it knows of a path when a router changes the port.
//! * On another socket it is that address as one of IPv6, with the number of the
//!   socket where IPv6 has its flow label. UDP does not look at that. So to
//!   quinn a peer that turns to another socket has another address.
//! * An end that dialled takes packets from one address alone (RFC 9000 section 9
//!   lets nobody else move). That address stays, and a *route* says which path it
//!   is now. The peer may have dialled too, from that very address: to connections
//!   that were accepted it means itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, SocketAddrV6};

/// The number of the main socket.
pub(crate) const MAIN: u32 = 0;

/// One way to a peer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Path {
    /// The socket here, by its number.
    pub(crate) wire: u32,
    /// The address there.
    pub(crate) remote: SocketAddr,
}

/// The routes. What nobody uses is forgotten by the second [sweep](Self::sweep) after
/// that, because datagrams may still be on their way.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    there: BTreeMap<SocketAddr, Aged<Path>>,
    back: BTreeMap<Path, Aged<SocketAddr>>,
}

#[derive(Debug)]
struct Aged<T> {
    value: T,
    /// The latest sweep found it unused.
    idle: bool,
}

impl<T> Aged<T> {
    fn new(value: T) -> Self {
        Self { value, idle: false }
    }
}

/// Whether something outlives a sweep.
pub(crate) fn outlives(idle: &mut bool, used: bool) -> bool {
    let was_idle = std::mem::replace(idle, !used);
    used || !was_idle
}

impl Routes {
    pub(crate) fn is_empty(&self) -> bool {
        self.there.is_empty() && self.back.is_empty()
    }

    /// The path behind an address of quinn, of a connection that was dialled or accepted.
    pub(crate) fn path(&self, known: SocketAddr, dialled: bool) -> Path {
        if let Some(route) = self.there.get(&known).filter(|_| dialled) {
            return route.value;
        }
        let wire = match known {
            SocketAddr::V6(v6) => v6.flowinfo(),
            SocketAddr::V4(_) => MAIN,
        };
        Path {
            wire,
            remote: plain(known),
        }
    }

    /// The address of quinn for a path.
    pub(crate) fn known(&self, path: Path) -> SocketAddr {
        let back = self.back.get(&path);
        back.map_or_else(|| marked(path), |known| known.value)
    }

    /// Whether an address of quinn has come to mean another path.
    pub(crate) fn has(&self, known: SocketAddr) -> bool {
        self.there.contains_key(&known)
    }

    /// From now on the path behind that address is this one.
    pub(crate) fn lead(&mut self, known: SocketAddr, path: Path) {
        self.there.insert(known, Aged::new(path));
        self.back.insert(path, Aged::new(known));
    }

    /// Forgets what is not used any more, when `used` are the addresses of all connections that
    /// were dialled.
    pub(crate) fn sweep(&mut self, used: &BTreeSet<SocketAddr>) {
        let Self { there, back } = self;
        there.retain(|known, route| outlives(&mut route.idle, used.contains(known)));
        back.retain(|path, known| {
            let route = there.get(&known.value).filter(|route| !route.idle);
            outlives(
                &mut known.idle,
                route.is_some_and(|route| route.value == *path),
            )
        });
    }
}

/// An address as it is written, whatever kind of socket shows it.
pub(crate) fn plain(address: SocketAddr) -> SocketAddr {
    match (address.ip().to_canonical(), address) {
        (IpAddr::V6(ip), SocketAddr::V6(v6)) => {
            SocketAddrV6::new(ip, v6.port(), 0, v6.scope_id()).into()
        }
        (ip, _) => SocketAddr::new(ip, address.port()),
    }
}

/// An address as a socket of IPv6, or one of IPv4, takes it, if it can.
pub(crate) fn fit(address: SocketAddr, ipv6: bool) -> Option<SocketAddr> {
    match (address, ipv6) {
        (SocketAddr::V4(v4), true) => {
            Some(SocketAddrV6::new(v4.ip().to_ipv6_mapped(), v4.port(), 0, 0).into())
        }
        (SocketAddr::V6(_), false) => Some(plain(address)).filter(SocketAddr::is_ipv4),
        _ => Some(address),
    }
}

/// The address of quinn for a path without a route.
pub(crate) fn marked(path: Path) -> SocketAddr {
    if path.wire == MAIN {
        return plain(path.remote);
    }
    match fit(path.remote, true) {
        Some(SocketAddr::V6(v6)) => {
            SocketAddrV6::new(*v6.ip(), v6.port(), path.wire, v6.scope_id()).into()
        }
        _ => path.remote,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> SocketAddr {
        text.parse().expect("an address")
    }

    fn path(wire: u32, remote: &str) -> Path {
        Path {
            wire,
            remote: address(remote),
        }
    }

    #[test]
    fn without_a_route_every_path_has_an_address_of_its_own_that_leads_back() {
        let routes = Routes::default();
        let mut seen = BTreeSet::new();
        for remote in ["10.0.0.1:7", "10.0.0.1:8", "[fd00::1]:7"] {
            for wire in [MAIN, 1, 2, 0xf_ffff] {
                let known = routes.known(path(wire, remote));
                assert!(seen.insert(known));
                assert_eq!(routes.path(known, true), path(wire, remote));
                assert_eq!(routes.path(known, false), path(wire, remote));
            }
        }
    }

    #[test]
    fn a_route_leads_there_and_back_and_the_path_before_it_still_comes_back() {
        let mut routes = Routes::default();
        let known = address("[::ffff:10.0.0.1]:7");
        let (one, two) = (path(1, "10.0.0.1:7"), path(1, "10.0.0.1:8"));
        routes.lead(known, one);
        assert_eq!(routes.path(known, true), one);
        let itself = path(MAIN, "10.0.0.1:7");
        assert_eq!(routes.path(known, false), itself, "who dialled from there");
        assert_eq!(routes.known(one), known);
        routes.lead(known, two);
        assert_eq!(routes.path(known, true), two);
        assert_eq!([one, two].map(|path| routes.known(path)), [known; 2]);
        // Others are who they are.
        let other = address("10.0.0.2:7");
        assert_eq!(routes.path(other, true), path(MAIN, "10.0.0.2:7"));
    }

    #[test]
    fn what_is_unused_outlives_one_sweep_and_not_two() {
        let mut routes = Routes::default();
        let known = address("[::ffff:10.0.0.1]:7");
        let (one, two) = (path(1, "10.0.0.1:7"), path(2, "10.0.0.1:7"));
        routes.lead(known, one);
        routes.lead(known, two);
        let used = BTreeSet::from([known]);
        for comes_back in [true, false] {
            routes.sweep(&used);
            assert!(routes.has(known));
            assert_eq!(routes.known(one) == known, comes_back, "the old path");
        }
        for left in [false, false, true] {
            assert_eq!(routes.is_empty(), left);
            routes.sweep(&BTreeSet::new());
        }
        assert_eq!(routes.path(known, true), path(MAIN, "10.0.0.1:7"));
    }

    #[test]
    fn an_address_fits_a_socket_that_can_reach_it() {
        let (v4, mapped) = (address("10.0.0.1:7"), address("[::ffff:10.0.0.1]:7"));
        let v6 = address("[fd00::1]:7");
        assert_eq!((fit(v4, true), fit(v4, false)), (Some(mapped), Some(v4)));
        assert_eq!(
            (fit(mapped, true), fit(mapped, false)),
            (Some(mapped), Some(v4))
        );
        assert_eq!((fit(v6, true), fit(v6, false)), (Some(v6), None));
    }
}
