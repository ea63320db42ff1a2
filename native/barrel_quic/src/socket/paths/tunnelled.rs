//! Enters [tunnels](crate::socket::tunnels) into the table of sockets, and finds the one of a datagram.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::{CandidateSocket, Paths, SocketIo};
use crate::socket::forwarding::Forwarding;
use crate::socket::routes::{MAIN, Path, PathKind, canonical, is_tunnel, unrouted_address};
use crate::socket::tunnels::{Hop, Ticket, Tunnel, TunnelIo};

/// A tunnel for the task that serves it. Dropping this closes the tunnel.
pub(crate) struct OpenTunnel {
    paths: Arc<Paths>,
    pub(crate) path: Path,
    pub(crate) tunnel: Arc<Tunnel>,
}

/// A tunnel that a link may use. Once this is dropped, a sweep ends the tunnel unless a link uses it.
pub(crate) struct HeldTunnel {
    pub(crate) path: Path,
    pub(crate) hold: CandidateSocket,
}

impl Drop for OpenTunnel {
    fn drop(&mut self) {
        self.tunnel.end();
        let mut table = self.paths.table.lock();
        table.extra_sockets.remove(&self.path.socket_id);
        if let Some(circuit) = self.tunnel.circuit() {
            table.circuits.remove(&(circuit.hop.path, circuit.ticket));
        }
    }
}

impl Paths {
    /// Opens a tunnel. `remote` is the address of the peer, for a circuit as its relay sees it.
    pub(crate) fn open_tunnel(
        self: &Arc<Self>,
        io: TunnelIo,
        remote: SocketAddr,
    ) -> (OpenTunnel, HeldTunnel) {
        let tunnel = Arc::new(Tunnel::new(io));
        let kind = tunnel
            .circuit()
            .map_or(PathKind::Tcp, |_| PathKind::Circuit);
        let path = {
            let mut table = self.table.lock();
            let path = Path {
                socket_id: table.insert(kind, |_| SocketIo::Tunnel(Arc::clone(&tunnel))),
                remote: canonical(remote),
            };
            if let Some(circuit) = tunnel.circuit() {
                let key = (circuit.hop.path, circuit.ticket);
                table.circuits.insert(key, path);
            }
            path
        };
        let (paths, hold) = (Arc::clone(self), self.hold(path.socket_id, path.remote));
        let open = OpenTunnel {
            paths,
            path,
            tunnel,
        };
        (open, HeldTunnel { path, hold })
    }

    /// The tunnel of a path, unless the path is direct or the tunnel is closed.
    pub(crate) fn tunnel(&self, path: Path) -> Option<Arc<Tunnel>> {
        match &self.table.lock().extra_sockets.get(&path.socket_id)?.io {
            SocketIo::Tunnel(tunnel) => Some(Arc::clone(tunnel)),
            SocketIo::Udp(..) => None,
        }
    }

    /// The direct path that carries the datagrams of a connection: its own, or the hop of its circuit.
    /// `None` over TCP.
    pub(crate) fn direct_below(&self, path: Path, local_ip: Option<IpAddr>) -> Option<Hop> {
        let hop = match path.kind() {
            PathKind::Circuit => self.tunnel(path)?.circuit()?.hop,
            PathKind::Direct | PathKind::Tcp => Hop { path, local_ip },
        };
        (hop.path.kind() == PathKind::Direct).then_some(hop)
    }

    /// Waits until the tunnel of a path has ended. Never returns for a direct path.
    ///
    /// # Cancel safety
    /// Holds no state.
    pub(crate) async fn tunnel_ended(&self, path: Path) {
        if path.kind() == PathKind::Direct {
            std::future::pending::<()>().await;
        }
        if let Some(tunnel) = self.tunnel(path) {
            tunnel.ended().await;
        }
    }

    /// The circuits that pass through this node.
    pub(crate) fn forwarding(&self) -> &Forwarding {
        &self.forwarding
    }

    /// Takes datagrams with the header of a circuit. Returns the path of that circuit if it ends here.
    /// Otherwise the datagrams are forwarded or dropped.
    pub(crate) fn receive_wrapped(
        &self,
        (from, ticket): (Path, Ticket),
        run: &[u8],
        stride: usize,
    ) -> Option<Path> {
        let Some(path) = self.table.lock().circuits.get(&(from, ticket)).copied() else {
            self.forwarding.forward(self, (from, &ticket), run, stride);
            return None;
        };
        let tunnel = self.tunnel(path)?;
        tunnel.note_received();
        (!tunnel.is_cut()).then_some(path)
    }

    /// Whether a circuit uses this path, at one of its ends or at its relay.
    pub(crate) fn is_hop(&self, path: Path) -> bool {
        let tickets = (path, [u8::MIN; 8])..=(path, [u8::MAX; 8]);
        let ends_here = self.table.lock().circuits.range(tickets).next().is_some();
        ends_here || self.forwarding.has_hop(path)
    }

    /// Whether a link that this end dialled at `known` may move to `remote` on the main socket. All
    /// datagrams from there then get that quinn address, see [`routes`](crate::socket::routes). So
    /// `is_dialled` must deny that another connection of this end needs the usual one.
    pub(crate) fn may_use_main(
        &self,
        known: SocketAddr,
        remote: SocketAddr,
        is_dialled: impl FnOnce(SocketAddr) -> bool,
    ) -> bool {
        let socket_id = MAIN;
        let path = Path { socket_id, remote };
        let (usual, current) = (unrouted_address(path), self.quinn_address(path));
        current == known || current == usual && is_tunnel(known) && !is_dialled(usual)
    }
}
