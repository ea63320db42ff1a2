//! Translates between paths and the peer addresses that quinn sees.
//!
//! A *path* is a local socket and an address of the peer. quinn knows only addresses, so each path is
//! represented by one, its *quinn address*:
//!
//! * On the main socket it is the datagram's source address. An IPv4 address stays IPv4, because only
//!   then does quinn keep its path state when a NAT changes the port.
//! * On another socket it is the source address in IPv6 form, with the socket's number as the flow
//!   label, which UDP ignores. So a peer that sends to another socket has a new quinn address.
//! * An initiator accepts packets from only one address (RFC 9000 section 9). That quinn address never
//!   changes, and a *route* maps it to the current path. Routes do not apply to accepted connections,
//!   because the peer may also have dialled from that address.
//! * A [tunnel](super::tunnels) counts as another socket. A link that was dialled through one keeps that
//!   quinn address when it moves to the main socket. Accepted connections on the same path then get
//!   the address too, so for them it stands for that path.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, SocketAddrV6};

/// The number of the main socket.
pub(crate) const MAIN: u32 = 0;

/// The upper two bits of a socket's number hold its [`PathKind`].
pub(crate) const KIND_SHIFT: u32 = 30;

/// What carries the datagrams of a path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PathKind {
    Direct = 0,
    Tcp = 1,
    Circuit = 2,
}

/// One way to a peer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Path {
    /// The number of the local socket.
    pub(crate) socket_id: u32,
    /// The peer's address.
    pub(crate) remote: SocketAddr,
}

impl Path {
    pub(crate) fn kind(&self) -> PathKind {
        match self.socket_id >> KIND_SHIFT {
            0 => PathKind::Direct,
            1 => PathKind::Tcp,
            _ => PathKind::Circuit,
        }
    }

    /// Whether the local address at which a connection was accepted also suits this path.
    pub(crate) fn may_send_from(&self, ip: IpAddr) -> bool {
        let is_same_version = ip.to_canonical().is_ipv4() == self.remote.is_ipv4();
        self.socket_id == MAIN && !ip.is_unspecified() && is_same_version
    }

    /// The source address of a datagram, for a connection that was accepted at `local_ip`. That is an
    /// address of the original path, and may no longer exist. `None`: the system chooses.
    pub(crate) fn source(&self, local_ip: Option<IpAddr>) -> Option<IpAddr> {
        let source = local_ip.filter(|ip| self.may_send_from(*ip));
        // Only Linux accepts an IPv4 source in the mapped form.
        source.map(|ip| ip.to_canonical())
    }
}

/// Whether a quinn address is that of a tunnel.
pub(crate) fn is_tunnel(known: SocketAddr) -> bool {
    matches!(known, SocketAddr::V6(v6) if v6.flowinfo() >> KIND_SHIFT != 0)
}

/// The routes. An unused route is removed only by the second [sweep](Self::sweep), because datagrams
/// may still be in flight.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    paths: BTreeMap<SocketAddr, Aged<Path>>,
    addresses: BTreeMap<Path, Aged<SocketAddr>>,
    /// The paths on the main socket that have the quinn address of a tunnel.
    accepted: BTreeMap<SocketAddr, Path>,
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

/// Updates an entry's `idle` mark, and returns whether the entry survives this sweep.
pub(crate) fn survives_sweep(idle: &mut bool, used: bool) -> bool {
    let was_idle = std::mem::replace(idle, !used);
    used || !was_idle
}

impl Routes {
    pub(crate) fn is_empty(&self) -> bool {
        self.paths.is_empty() && self.addresses.is_empty()
    }

    /// The path that a quinn address stands for. `dialled`: this end is the initiator.
    pub(crate) fn path(&self, known: SocketAddr, dialled: bool) -> Path {
        if let Some(route) = self.paths.get(&known).filter(|_| dialled) {
            return route.value;
        }
        if let Some(path) = self.accepted.get(&known).filter(|_| !dialled) {
            return *path;
        }
        let socket_id = match known {
            SocketAddr::V6(v6) => v6.flowinfo(),
            SocketAddr::V4(_) => MAIN,
        };
        Path {
            socket_id,
            remote: canonical(known),
        }
    }

    /// The quinn address of a path.
    pub(crate) fn quinn_address(&self, path: Path) -> SocketAddr {
        let addresses = self.addresses.get(&path);
        addresses.map_or_else(|| unrouted_address(path), |known| known.value)
    }

    /// Whether a quinn address has a route.
    pub(crate) fn has(&self, known: SocketAddr) -> bool {
        self.paths.contains_key(&known)
    }

    /// Routes the quinn address `quinn_address` over `path` from now on.
    pub(crate) fn set_route(&mut self, known: SocketAddr, path: Path) {
        if unrouted_address(path) == known {
            self.paths.remove(&known);
            return;
        }
        if is_tunnel(known) && path.socket_id == MAIN {
            self.accepted.insert(known, path);
        }
        self.paths.insert(known, Aged::new(path));
        self.addresses.insert(path, Aged::new(known));
    }

    /// Removes unused routes. `used` holds the quinn addresses of the connections that this end dialled.
    pub(crate) fn sweep(&mut self, used: &BTreeSet<SocketAddr>) {
        let Self {
            paths,
            addresses,
            accepted,
        } = self;
        paths.retain(|known, route| survives_sweep(&mut route.idle, used.contains(known)));
        addresses.retain(|path, known| {
            let route = paths.get(&known.value).filter(|route| !route.idle);
            survives_sweep(
                &mut known.idle,
                route.is_some_and(|route| route.value == *path),
            )
        });
        accepted.retain(|known, path| addresses.get(path).is_some_and(|one| one.value == *known));
    }
}

/// The canonical form of an address: without IPv4 mapping and without a flow label.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    match (address.ip().to_canonical(), address) {
        (IpAddr::V6(ip), SocketAddr::V6(v6)) => {
            SocketAddrV6::new(ip, v6.port(), 0, v6.scope_id()).into()
        }
        (ip, _) => SocketAddr::new(ip, address.port()),
    }
}

/// The address in the form that an IPv6 or IPv4 socket needs. `None` if that socket cannot reach it.
pub(crate) fn for_socket(address: SocketAddr, ipv6: bool) -> Option<SocketAddr> {
    match (address, ipv6) {
        (SocketAddr::V4(v4), true) => {
            Some(SocketAddrV6::new(v4.ip().to_ipv6_mapped(), v4.port(), 0, 0).into())
        }
        (SocketAddr::V6(_), false) => Some(canonical(address)).filter(SocketAddr::is_ipv4),
        _ => Some(address),
    }
}

/// The quinn address of a path that has no route.
pub(crate) fn unrouted_address(path: Path) -> SocketAddr {
    if path.socket_id == MAIN {
        return canonical(path.remote);
    }
    match for_socket(path.remote, true) {
        Some(SocketAddr::V6(v6)) => {
            SocketAddrV6::new(*v6.ip(), v6.port(), path.socket_id, v6.scope_id()).into()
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

    fn path(socket_id: u32, remote: &str) -> Path {
        Path {
            socket_id,
            remote: address(remote),
        }
    }

    #[test]
    fn without_a_route_paths_and_addresses_map_one_to_one() {
        let routes = Routes::default();
        let mut seen = BTreeSet::new();
        for remote in ["10.0.0.1:7", "10.0.0.1:8", "[fd00::1]:7"] {
            for socket_id in [MAIN, 1, 2, 0xf_ffff] {
                let known = routes.quinn_address(path(socket_id, remote));
                assert!(seen.insert(known));
                assert_eq!(routes.path(known, true), path(socket_id, remote));
                assert_eq!(routes.path(known, false), path(socket_id, remote));
            }
        }
    }

    #[test]
    fn a_route_maps_both_ways_and_the_previous_path_still_receives() {
        let mut routes = Routes::default();
        let known = address("[::ffff:10.0.0.1]:7");
        let (one, two) = (path(1, "10.0.0.1:7"), path(1, "10.0.0.1:8"));
        routes.set_route(known, one);
        assert_eq!(routes.path(known, true), one);
        let itself = path(MAIN, "10.0.0.1:7");
        assert_eq!(routes.path(known, false), itself, "an accepted connection");
        assert_eq!(routes.quinn_address(one), known);
        routes.set_route(known, two);
        assert_eq!(routes.path(known, true), two);
        assert_eq!(
            [one, two].map(|path| routes.quinn_address(path)),
            [known; 2]
        );
        // Other addresses are not affected.
        let other = address("10.0.0.2:7");
        assert_eq!(routes.path(other, true), path(MAIN, "10.0.0.2:7"));
    }

    #[test]
    fn an_unused_route_survives_one_sweep_but_not_two() {
        let mut routes = Routes::default();
        let known = address("[::ffff:10.0.0.1]:7");
        let (one, two) = (path(1, "10.0.0.1:7"), path(2, "10.0.0.1:7"));
        routes.set_route(known, one);
        routes.set_route(known, two);
        let used = BTreeSet::from([known]);
        for still_receives in [true, false] {
            routes.sweep(&used);
            assert!(routes.has(known));
            assert_eq!(
                routes.quinn_address(one) == known,
                still_receives,
                "the old path"
            );
        }
        for left in [false, false, true] {
            assert_eq!(routes.is_empty(), left);
            routes.sweep(&BTreeSet::new());
        }
        assert_eq!(routes.path(known, true), path(MAIN, "10.0.0.1:7"));
    }

    #[test]
    fn accepted_connections_keep_their_path_when_a_tunnelled_link_moves_to_it() {
        let mut routes = Routes::default();
        let circuit = |number: u32| path(2 << KIND_SHIFT | number, "10.0.0.1:7");
        let (known, direct) = (unrouted_address(circuit(1)), path(MAIN, "10.0.0.1:7"));
        routes.set_route(known, direct);
        assert_eq!(routes.quinn_address(direct), known);
        routes.set_route(known, circuit(2));
        let paths = [true, false].map(|dialled| routes.path(known, dialled));
        assert_eq!(paths, [circuit(2), direct]);
        (0..2).for_each(|_| routes.sweep(&BTreeSet::from([known])));
        assert_eq!(routes.quinn_address(direct), direct.remote);
        assert!(routes.accepted.is_empty());
    }

    #[test]
    fn a_link_that_returns_to_its_first_path_needs_no_route() {
        let (mut routes, direct) = (Routes::default(), path(MAIN, "10.0.0.1:7"));
        routes.set_route(direct.remote, path(2 << KIND_SHIFT, "10.0.0.1:7"));
        routes.set_route(direct.remote, direct);
        (0..2).for_each(|_| routes.sweep(&BTreeSet::from([direct.remote])));
        assert!(routes.is_empty());
    }

    #[test]
    fn an_address_fits_a_socket_that_can_reach_it() {
        let (v4, mapped) = (address("10.0.0.1:7"), address("[::ffff:10.0.0.1]:7"));
        let v6 = address("[fd00::1]:7");
        assert_eq!(
            (for_socket(v4, true), for_socket(v4, false)),
            (Some(mapped), Some(v4))
        );
        assert_eq!(
            (for_socket(mapped, true), for_socket(mapped, false)),
            (Some(mapped), Some(v4))
        );
        assert_eq!(
            (for_socket(v6, true), for_socket(v6, false)),
            (Some(v6), None)
        );
    }
}
