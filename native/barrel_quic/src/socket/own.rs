//! Gives a busy direct path a socket of its own, and with it its own buffers and its own reader.
//!
//! An *own socket* shares the port of the main socket, and is connected to the peer. Linux passes it
//! the datagrams of that peer. Nothing changes on the wire, and the path keeps its number.
//!
//! ```text
//! main socket ── busy ──► own socket ── quiet, unused, new source ──► disconnected ──► closed
//!                                       address, or a failed send     and read to its end
//! ```
//!
//! Until it is connected, the socket also gets the datagrams of other peers. That is harmless,
//! because every datagram is routed by its connection id.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use socket2::SockRef;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use super::load::{Busy, Traffic};
use super::routes::{MAIN, Path, for_socket};
use super::udp::UdpIo;
use super::used_paths::UsedPath;
use super::{Bound, enlarge_buffers, new_socket};
use crate::util::descriptors;

/// The most own sockets of an endpoint. Before 6.13, Linux compares each datagram with all of them.
const MAX_SOCKETS: usize = 64;

/// The sockets that only bulk may take. Small messages lose little on the main socket.
const RESERVED_FOR_BULK: usize = 16;

/// How often a socket's load and source address are checked.
const CHECK: Duration = Duration::from_secs(1);

const VARIABLE: &str = "BARREL_P2P_OWN_SOCKETS";

/// Which direct paths of admitted links get an own socket. Only Linux has such sockets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OwnSocketRule {
    /// The busy ones.
    #[default]
    Busy,
    /// All that have any traffic, for tests.
    Always,
    /// None, as on other systems.
    Never,
}

impl OwnSocketRule {
    /// Reads `BARREL_P2P_OWN_SOCKETS`. An invalid value is logged, and the default applies.
    pub fn from_environment() -> Self {
        match std::env::var_os(VARIABLE).unwrap_or_default().to_str() {
            Some("" | "busy") => Self::Busy,
            Some("always") => Self::Always,
            Some("never") => Self::Never,
            _ => {
                tracing::warn!(
                    variable = VARIABLE,
                    remedy = "set it to busy, always or never",
                    "an environment variable has an invalid value, and is ignored"
                );
                Self::Busy
            }
        }
    }
}

/// Opens the own sockets of an endpoint.
pub(crate) struct OwnSockets {
    rule: OwnSocketRule,
    /// Guards the requests. Each path adds at most one in a second.
    requests: Mutex<VecDeque<Request>>,
    requested: Notify,
    /// Each open socket holds a clone.
    open: Arc<()>,
}

struct Request {
    used: Weak<UsedPath>,
    /// The local address that the peer has dialled. `None`: the route decides.
    source: Option<IpAddr>,
    busy: Busy,
}

/// An own socket for the task that reads it.
pub(crate) struct OwnSocket {
    pub(crate) path: Path,
    pub(crate) udp: Arc<UdpIo>,
    used: Weak<UsedPath>,
    /// The local address that the route to the peer had at the start.
    route_source: IpAddr,
    /// Ends when the path drops its [`OwnSender`].
    released: oneshot::Receiver<()>,
    _counted: Arc<()>,
}

/// An own socket for the senders on its path. It does not keep the port bound.
pub(super) struct OwnSender {
    udp: Weak<UdpIo>,
    /// The socket is bound to the address that the route to the peer chooses.
    follows_route: bool,
    _release: oneshot::Sender<()>,
}

impl OwnSender {
    /// The socket, unless it would send from another address than the main socket does.
    pub(super) fn socket_for(&self, source: Option<IpAddr>) -> Option<Arc<UdpIo>> {
        if source.is_some() || self.follows_route {
            self.udp.upgrade()
        } else {
            None
        }
    }
}

impl OwnSockets {
    pub(super) fn new(rule: OwnSocketRule) -> Self {
        Self {
            rule,
            requests: Mutex::default(),
            requested: Notify::new(),
            open: Arc::default(),
        }
    }

    pub(crate) fn count(&self) -> usize {
        Arc::strong_count(&self.open) - 1
    }

    /// Counts the traffic of an admitted peer, and requests a socket if its path is busy. `source` is
    /// the local address that the peer has dialled.
    pub(crate) fn note_traffic(
        &self,
        now: Instant,
        used: &Arc<UsedPath>,
        source: Option<IpAddr>,
        traffic: Traffic,
    ) {
        if !cfg!(target_os = "linux") || used.path.socket_id != MAIN {
            return;
        }
        let traffic = match self.rule {
            OwnSocketRule::Busy => traffic,
            OwnSocketRule::Always => Traffic::BULK,
            OwnSocketRule::Never => return,
        };
        let Some(busy) = used.load.lock().add(now, traffic) else {
            return;
        };
        if used.own.lock().is_none() {
            self.requests.lock().push_back(Request {
                used: Arc::downgrade(used),
                source: used.path.source(source),
                busy,
            });
            self.requested.notify_one();
        }
    }

    /// Waits until a path is busy, and opens its socket. The caller must read that from now on. Only
    /// one task may call this.
    ///
    /// # Cancel safety
    /// No request is lost.
    pub(crate) async fn next(&self, main: &UdpIo) -> OwnSocket {
        loop {
            let request = self.requests.lock().pop_front();
            let Some(request) = request else {
                self.requested.notified().await;
                continue;
            };
            if let Some(socket) = self.handle_request(main, &request) {
                return socket;
            }
        }
    }

    fn handle_request(&self, main: &UdpIo, request: &Request) -> Option<OwnSocket> {
        let limit = match request.busy {
            Busy::SmallMessages => MAX_SOCKETS - RESERVED_FOR_BULK,
            Busy::Bulk => MAX_SOCKETS,
        };
        let used = request.used.upgrade()?;
        if self.count() >= limit || used.own.lock().is_some() {
            return None;
        }
        match self.open(main, &used, request.source) {
            Ok(socket) => Some(socket),
            Err(cause) => {
                let remote = used.path.remote;
                tracing::debug!(%cause, %remote, "a busy link stays on the main socket");
                None
            }
        }
    }

    fn open(
        &self,
        main: &UdpIo,
        used: &Arc<UsedPath>,
        source: Option<IpAddr>,
    ) -> io::Result<OwnSocket> {
        descriptors::check_reserve()?;
        let route_source = route_source(main, used.path.remote)?;
        let source = source.unwrap_or(route_source);
        let udp = Arc::new(connect(main, source, used.path.remote)?);
        let (release, released) = oneshot::channel();
        *used.own.lock() = Some(OwnSender {
            udp: Arc::downgrade(&udp),
            follows_route: source == route_source,
            _release: release,
        });
        Ok(OwnSocket {
            path: used.path,
            udp,
            used: Arc::downgrade(used),
            route_source,
            released,
            _counted: Arc::clone(&self.open),
        })
    }
}

impl OwnSocket {
    /// Returns when the path no longer needs this socket.
    ///
    /// # Cancel safety
    /// Holds no state.
    pub(crate) async fn await_end(&mut self, main: &UdpIo) {
        while timeout(CHECK, &mut self.released).await.is_err() {
            let Some(used) = self.used.upgrade() else {
                return;
            };
            let is_quiet = used.load.lock().is_quiet(Instant::now());
            // The main socket follows a new route by itself. A lost route fails the next send.
            let source = route_source(main, self.path.remote);
            if is_quiet || source.is_ok_and(|source| source != self.route_source) {
                return;
            }
        }
    }

    /// Returns the path to the main socket. The caller must then read what has arrived.
    ///
    /// A close would drop those datagrams, and would have no effect while the VM holds a descriptor.
    pub(crate) fn disconnect(&self) {
        if let Some(used) = self.used.upgrade() {
            let is_this = |own: &mut OwnSender| own.udp.as_ptr() == Arc::as_ptr(&self.udp);
            used.own.lock().take_if(is_this);
        }
        // A socket without a peer would get the datagrams of all peers, so it becomes its own.
        // That fails if its address has vanished, and then nothing arrives there anyway.
        let _ = SockRef::from(&self.udp.descriptor()).connect(&self.udp.address().into());
    }
}

/// The address from which the main socket sends to `remote`, unless a datagram names one.
fn route_source(main: &UdpIo, remote: SocketAddr) -> io::Result<IpAddr> {
    let bound = main.address().ip().to_canonical();
    if !bound.is_unspecified() {
        return Ok(bound);
    }
    let socket = new_socket(main.device(), remote, false)?;
    socket.connect(&remote.into())?;
    Ok(std::net::UdpSocket::from(socket).local_addr()?.ip())
}

fn connect(main: &UdpIo, source: IpAddr, remote: SocketAddr) -> io::Result<UdpIo> {
    // With the IP version of the main socket, quinn sees the same local address on both.
    let convert = |address| {
        for_socket(address, main.address().is_ipv6()).ok_or(io::ErrorKind::AddrNotAvailable)
    };
    // A link-local source has the scope of the peer's address.
    let mut local = remote;
    local.set_ip(source);
    local.set_port(main.address().port());
    let (local, remote) = (convert(local)?, convert(remote)?);
    let socket = new_socket(main.device(), local, source.is_ipv4())?;
    socket.set_reuse_port(true)?;
    let unbound = Bound {
        small_buffer: enlarge_buffers(&SockRef::from(&socket)),
        socket: socket.into(),
        address: local,
        device: main.device().map(str::to_owned),
    };
    // All options are set first, because datagrams arrive from the bind on.
    let udp = main.new_own(unbound)?;
    let (descriptor, main) = (udp.descriptor(), main.descriptor());
    let (socket, main) = (SockRef::from(&descriptor), SockRef::from(&main));
    // The main socket has the option only for this bind, so the port is exclusive again when the last
    // own socket has closed. A second node binds without the option, and is always refused.
    main.set_reuse_port(true)?;
    let bound = socket.bind(&local.into());
    main.set_reuse_port(false)?;
    bound?;
    socket.connect(&remote.into())?;
    Ok(udp)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;
