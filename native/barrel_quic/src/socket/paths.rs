//! The sockets of an endpoint, and the path that each link uses.
//!
//! quinn migrates either all connections of a socket or none, and QUIC lets only the initiator
//! migrate (RFC 9000 section 9). Here a single link can migrate, from either end:
//!
//! ```text
//! initiator moves                          acceptor moves
//!   new socket ── challenge ─────► peer      new socket ┐
//!              ◄── response ──────           old socket ┴─ invitation ──► peer
//!   packets leave the new socket             new socket ◄── challenge ───
//!                                                       ──── response ──►
//!                                                       ◄── packets
//! ```
//!
//! A link stays on the old path until the new one has worked both ways. For QUIC it is always the
//! initiator that appears at a new address. So the acceptor does what RFC 9000 requires: it
//! validates the path, and resets its congestion window and datagram size. See
//! [`routes`](crate::socket::routes) for the addresses that quinn sees.

mod tunnelled;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

pub(crate) use self::tunnelled::{HeldTunnel, OpenTunnel};
use crate::socket;
use crate::socket::challenge::{self, Token};
use crate::socket::cut::Cut;
use crate::socket::drops::Drops;
use crate::socket::forwarding::Forwarding;
use crate::socket::icmp::Icmp;
use crate::socket::own::{OwnSocketRule, OwnSockets};
use crate::socket::routes::{
    KIND_SHIFT, MAIN, Path, PathKind, Routes, canonical, for_socket, survives_sweep,
    unrouted_address,
};
use crate::socket::tunnels::{Ticket, Tunnel, TunnelIo};
use crate::socket::udp::UdpIo;
use crate::socket::used_paths::{UsedPath, UsedPaths};

/// Starts the task that reads a new socket.
type Reader = Box<dyn Fn(u32, Arc<UdpIo>) -> Option<AbortHandle> + Send + Sync>;

/// Receives the datagrams that test the paths of one link.
pub(crate) trait ChallengeHandler: Send + Sync {
    /// Handles a challenge, response or invitation that arrived on `path`.
    fn handle_datagram(&self, paths: &Paths, path: Path, datagram: &[u8]);
}

/// All sockets of an endpoint.
pub(crate) struct Paths {
    main: Arc<UdpIo>,
    icmp: Option<Arc<Icmp>>,
    used: Arc<UsedPaths>,
    own: OwnSockets,
    drops: Drops,
    /// There are additional sockets or routes. If not, datagrams need no table lookup.
    moved: AtomicBool,
    /// Guards the additional sockets and the routes.
    table: Mutex<Table>,
    /// A socket or route was added.
    added: Notify,
    reader: OnceLock<Reader>,
    /// Guards the migration state of each link, by the token in its challenges.
    migrators: Mutex<BTreeMap<Token, Weak<dyn ChallengeHandler>>>,
    /// Guards the candidate sockets of links whose path is silent.
    fallbacks: Mutex<Vec<Weak<CandidateSocket>>>,
    migrations: Migrations,
    /// The addresses that a test has cut off.
    cut: Cut,
    forwarding: Forwarding,
}

/// Counts of successful and failed migrations.
#[derive(Debug, Default)]
struct Migrations {
    moved: AtomicU64,
    failed: AtomicU64,
}

#[derive(Default)]
struct Table {
    extra_sockets: BTreeMap<u32, ExtraSocket>,
    latest: u32,
    routes: Routes,
    /// The circuits that end here, by the path to their relay and their ticket.
    circuits: BTreeMap<(Path, Ticket), Path>,
}

impl Table {
    /// Adds a held socket, and returns its number.
    fn insert(&mut self, kind: PathKind, open: impl FnOnce(u32) -> SocketIo) -> u32 {
        let number = loop {
            self.latest = ((self.latest + 1) % (1 << KIND_SHIFT)).max(MAIN + 1);
            let number = (kind as u32) << KIND_SHIFT | self.latest;
            if !self.extra_sockets.contains_key(&number) {
                break number;
            }
        };
        let extra = ExtraSocket {
            io: open(number),
            held: true,
            idle: false,
        };
        self.extra_sockets.insert(number, extra);
        number
    }
}

/// A socket in addition to the main one.
struct ExtraSocket {
    io: SocketIo,
    /// A [`CandidateSocket`] refers to it.
    held: bool,
    /// The latest sweep found it unused.
    idle: bool,
}

enum SocketIo {
    /// With the task that reads it.
    Udp(Arc<UdpIo>, Option<AbortHandle>),
    Tunnel(Arc<Tunnel>),
}

impl ExtraSocket {
    fn udp(&self) -> Option<&Arc<UdpIo>> {
        match &self.io {
            SocketIo::Udp(udp, _) => Some(udp),
            SocketIo::Tunnel(_) => None,
        }
    }

    fn close(&self) {
        match &self.io {
            SocketIo::Udp(_, reading) => reading.iter().for_each(AbortHandle::abort),
            SocketIo::Tunnel(tunnel) => tunnel.end(),
        }
    }
}

/// A socket that links may migrate to. Once this is dropped, a sweep closes the socket unless a link
/// uses it.
pub(crate) struct CandidateSocket {
    paths: Arc<Paths>,
    pub(crate) socket_id: u32,
    pub(crate) address: SocketAddr,
    /// Guards the group that the socket serves for each peer address. Links to one address can share
    /// it only if quinn sees the same addresses for them at both ends.
    serves: Mutex<BTreeMap<SocketAddr, MigrationGroup>>,
}

/// Identifies links that migrate together: quinn's address of the peer, whether this end is the
/// initiator, and the local address that the peer has dialled.
pub(crate) type MigrationGroup = (SocketAddr, bool, Option<IpAddr>);

impl CandidateSocket {
    /// Reserves the socket for a group of links to `remote`. Returns false if another group has it.
    pub(crate) fn reserve(&self, remote: SocketAddr, group: MigrationGroup) -> bool {
        *self.serves.lock().entry(remote).or_insert(group) == group
    }

    /// Closes a socket or tunnel that no link has used, without waiting for a sweep.
    pub(crate) fn close(self) {
        let removed = self
            .paths
            .table
            .lock()
            .extra_sockets
            .remove(&self.socket_id);
        removed.iter().for_each(ExtraSocket::close);
    }
}

impl Drop for CandidateSocket {
    fn drop(&mut self) {
        if let Some(extra) = self
            .paths
            .table
            .lock()
            .extra_sockets
            .get_mut(&self.socket_id)
        {
            extra.held = false;
        }
    }
}

impl Paths {
    pub(crate) fn new(
        main: Arc<UdpIo>,
        icmp: Option<Arc<Icmp>>,
        used: Arc<UsedPaths>,
        rule: OwnSocketRule,
    ) -> Self {
        Self {
            drops: Drops::new(&main),
            main,
            icmp,
            used,
            own: OwnSockets::new(rule),
            moved: AtomicBool::new(false),
            table: Mutex::default(),
            added: Notify::new(),
            reader: OnceLock::new(),
            migrators: Mutex::default(),
            fallbacks: Mutex::default(),
            migrations: Migrations::default(),
            cut: Cut::default(),
            forwarding: Forwarding::new(),
        }
    }

    /// Sets the function that starts the reading task of an additional socket. Only the first call counts.
    pub(crate) fn set_reader(
        &self,
        reader: impl Fn(u32, Arc<UdpIo>) -> Option<AbortHandle> + Send + Sync + 'static,
    ) {
        self.reader.get_or_init(|| Box::new(reader));
    }

    /// The socket that all links begin with.
    pub(crate) fn main(&self) -> &Arc<UdpIo> {
        &self.main
    }

    pub(crate) fn used(&self) -> &UsedPaths {
        &self.used
    }

    pub(crate) fn own(&self) -> &OwnSockets {
        &self.own
    }

    pub(crate) fn drops(&self) -> &Drops {
        &self.drops
    }

    /// The socket that sends on a path, for a connection that was accepted at `local_ip`.
    pub(crate) fn socket_of(
        &self,
        used: &UsedPath,
        local_ip: Option<IpAddr>,
    ) -> Option<Arc<UdpIo>> {
        let own = used.own_socket(used.path.source(local_ip));
        own.or_else(|| self.numbered_socket(used.path.socket_id))
    }

    fn numbered_socket(&self, socket_id: u32) -> Option<Arc<UdpIo>> {
        match socket_id {
            MAIN => Some(Arc::clone(&self.main)),
            _ => self.extra_socket(socket_id),
        }
    }

    /// The closed-port reports, if `icmp_hints` is on.
    pub(crate) fn icmp(&self) -> Option<&Arc<Icmp>> {
        self.icmp.as_ref()
    }

    /// The addresses that a test has cut off.
    pub(crate) fn cut(&self) -> &Cut {
        &self.cut
    }

    /// Whether any path may be another than the usual one on the main socket.
    pub(crate) fn has_moved(&self) -> bool {
        self.moved.load(Ordering::SeqCst)
    }

    /// The path that a quinn address stands for. `dialled`: this end is the initiator.
    pub(crate) fn path(&self, known: SocketAddr, dialled: bool) -> Path {
        if self.has_moved() {
            return self.table.lock().routes.path(known, dialled);
        }
        Path {
            socket_id: MAIN,
            remote: canonical(known),
        }
    }

    /// The address of this end of a path.
    pub(crate) fn local(&self, path: Path) -> SocketAddr {
        let below = self.tunnel(path).and_then(|tunnel| match &tunnel.io {
            TunnelIo::Tcp(tcp) => tcp.local_address(),
            TunnelIo::Circuit(circuit) => Some(self.local(circuit.hop.path)),
        });
        let extra = self.extra_socket(path.socket_id);
        below.unwrap_or_else(|| extra.as_ref().unwrap_or(&self.main).address())
    }

    fn extra_socket(&self, socket_id: u32) -> Option<Arc<UdpIo>> {
        let table = self.table.lock();
        table.extra_sockets.get(&socket_id)?.udp().cloned()
    }

    /// Opens an additional socket at `local`, or on any port of the main socket's IP address.
    ///
    /// # Errors
    /// It cannot be bound.
    pub(crate) fn open(self: &Arc<Self>, local: Option<SocketAddr>) -> io::Result<CandidateSocket> {
        let local = match local {
            Some(local) => local,
            None => SocketAddr::new(self.main.address().ip(), 0),
        };
        let bound = socket::bind_at(self.main.device(), local)?;
        let address = bound.address;
        let udp = Arc::new(UdpIo::new(bound, self.icmp.clone())?);
        let number = self.table.lock().insert(PathKind::Direct, |number| {
            let reader = self.reader.get();
            let reading = reader.and_then(|start| start(number, Arc::clone(&udp)));
            SocketIo::Udp(udp, reading)
        });
        Ok(self.hold(number, address))
    }

    fn hold(self: &Arc<Self>, socket_id: u32, address: SocketAddr) -> CandidateSocket {
        self.note_added();
        CandidateSocket {
            paths: Arc::clone(self),
            socket_id,
            address,
            serves: Mutex::default(),
        }
    }

    /// A new socket for a link whose path is silent. Links that fall silent together share one.
    ///
    /// # Errors
    /// It cannot be bound.
    pub(crate) fn fallback_socket(
        self: &Arc<Self>,
        from: Path,
        group: MigrationGroup,
    ) -> io::Result<Arc<CandidateSocket>> {
        let mut fallbacks = self.fallbacks.lock();
        fallbacks.retain(|candidate| candidate.strong_count() > 0);
        let mut candidate = fallbacks.iter().filter_map(Weak::upgrade);
        let fits = |to: &Arc<CandidateSocket>| {
            to.socket_id != from.socket_id && to.reserve(from.remote, group)
        };
        if let Some(found) = candidate.find(fits) {
            return Ok(found);
        }
        let opened = Arc::new(self.open(None)?);
        opened.reserve(from.remote, group);
        fallbacks.push(Arc::downgrade(&opened));
        Ok(opened)
    }

    fn note_added(&self) {
        self.moved.store(true, Ordering::SeqCst);
        self.added.notify_one();
    }

    /// Routes the quinn address `quinn_address` over `path` from now on.
    pub(crate) fn set_route(&self, known: SocketAddr, path: Path) {
        self.table.lock().routes.set_route(known, path);
        self.note_added();
    }

    /// The address that quinn must dial to reach `remote`.
    ///
    /// The dial uses a new socket if `own_port` is set, or if a migrated link has a route for that
    /// address. The caller must hold the returned socket until the new link uses it.
    ///
    /// # Errors
    /// The main socket's IP version cannot reach the address, or the new socket cannot be bound.
    pub(crate) fn dial(
        self: &Arc<Self>,
        remote: SocketAddr,
        own_port: bool,
    ) -> io::Result<(SocketAddr, Option<CandidateSocket>)> {
        if for_socket(remote, self.main.address().is_ipv6()).is_none() {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        let path = Path {
            socket_id: MAIN,
            remote,
        };
        let known = unrouted_address(path);
        let is_routed = || self.quinn_address(path) != known || self.table.lock().routes.has(known);
        if !(own_port || self.has_moved() && is_routed()) {
            return Ok((known, None));
        }
        let candidate = self.open(None)?;
        let socket_id = candidate.socket_id;
        Ok((
            unrouted_address(Path { socket_id, remote }),
            Some(candidate),
        ))
    }

    /// Waits until there are sockets or routes to [sweep](Self::sweep).
    pub(crate) async fn wait_moved(&self) {
        while !self.has_moved() {
            self.added.notified().await;
        }
    }

    /// Removes the sockets and routes that two consecutive calls found unused. `used` holds the quinn
    /// address of each connection, and whether this end is its initiator. Circuits use their hops.
    pub(crate) fn sweep(&self, used: &BTreeSet<(SocketAddr, bool)>) {
        let mut sockets = self.forwarding.hop_sockets();
        let mut table = self.table.lock();
        let Table {
            extra_sockets,
            routes,
            circuits,
            ..
        } = &mut *table;
        let dialled = used.iter().filter(|(_, dialled)| *dialled);
        routes.sweep(&dialled.map(|(known, _)| *known).collect());
        let current = used
            .iter()
            .map(|(known, dialled)| routes.path(*known, *dialled).socket_id);
        sockets.extend(current);
        sockets.extend(circuits.keys().map(|(hop, _)| hop.socket_id));
        extra_sockets.retain(|number, extra| {
            let stays = survives_sweep(&mut extra.idle, extra.held || sockets.contains(number));
            if !stays {
                extra.close();
            }
            stays
        });
        // A link whose tunnel has closed must not become a direct one to the address of that tunnel.
        let is_all_main = sockets.iter().all(|number| *number == MAIN);
        if is_all_main && extra_sockets.is_empty() && routes.is_empty() {
            self.moved.store(false, Ordering::SeqCst);
        }
    }

    /// Counts the result of a migration.
    pub(crate) fn count<E>(&self, result: &Result<(), E>) {
        let Migrations { moved, failed } = &self.migrations;
        let count = if result.is_ok() { moved } else { failed };
        count.fetch_add(1, Ordering::Relaxed);
    }

    /// The numbers of successful and of failed migrations.
    pub(crate) fn migrations(&self) -> (u64, u64) {
        let Migrations { moved, failed } = &self.migrations;
        (
            moved.load(Ordering::Relaxed),
            failed.load(Ordering::Relaxed),
        )
    }

    // Datagrams

    /// Sends over a path. If its socket is closed, the datagrams are dropped.
    ///
    /// # Errors
    /// The socket is full.
    pub(crate) fn send(&self, path: Path, transmit: &Transmit<'_>) -> io::Result<()> {
        if path.kind() != PathKind::Direct {
            let (contents, tunnel) = (transmit.contents, self.tunnel(path));
            let stride = transmit.segment_size.unwrap_or(contents.len()).max(1);
            return tunnel.map_or(Ok(()), |tunnel| tunnel.send(self, contents, stride));
        }
        if let Some(used) = self.used.get(path) {
            let udp = self.socket_of(&used, transmit.src_ip);
            return udp.map_or(Ok(()), |udp| {
                self.send_used(&used, &udp, transmit, Instant::now())
            });
        }
        if self.cut.is_off(path.remote) {
            return Ok(());
        }
        if self.icmp.is_some() {
            self.used.note_sent(None, transmit, Instant::now());
        }
        self.send_shared(path, transmit)
    }

    /// Like [`send`](Self::send), with the result of [`socket_of`](Self::socket_of).
    pub(crate) fn send_used(
        &self,
        used: &UsedPath,
        udp: &UdpIo,
        transmit: &Transmit<'_>,
        now: Instant,
    ) -> io::Result<()> {
        let path = used.path;
        if self.cut.is_off(path.remote) {
            return Ok(());
        }
        if self.icmp.is_some() {
            // Record before sending: the report may arrive during the call.
            self.used.note_sent(Some(used), transmit, now);
        }
        match send_direct(udp, path, transmit) {
            Err(cause) if udp.is_own() && cause.kind() != io::ErrorKind::WouldBlock => {
                tracing::debug!(%cause, remote = %path.remote, "a link returns to the main socket");
                used.close_own_socket();
                self.send_shared(path, transmit)
            }
            sent => sent,
        }
    }

    fn send_shared(&self, path: Path, transmit: &Transmit<'_>) -> io::Result<()> {
        match self.numbered_socket(path.socket_id) {
            Some(udp) => send_direct(&udp, path, transmit),
            None => Ok(()),
        }
    }

    /// Sends a challenge, response or invitation. Errors are only logged, because the protocol retries.
    pub(crate) fn send_challenge(&self, path: Path, from: Option<IpAddr>, datagram: &[u8]) {
        let transmit = Transmit {
            destination: path.remote,
            ecn: None,
            contents: datagram,
            segment_size: None,
            src_ip: from,
        };
        if let Err(cause) = self.send(path, &transmit) {
            tracing::debug!(%cause, remote = %path.remote, "a challenge was not sent");
        }
    }

    /// Passes received challenges to their links, and translates the source addresses for quinn.
    pub(crate) fn demultiplex(
        &self,
        socket_id: u32,
        bufs: &[IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) {
        for (meta, buf) in meta.iter_mut().zip(bufs) {
            if meta.addr.port() == 0 {
                // Port 0 cannot be answered. quinn-udp would take the failed send for a lack of
                // segmentation offload.
                meta.len = 0;
            }
            let received = &buf[..meta.len];
            // Of coalesced datagrams only the last may be shorter than the stride.
            let from = match meta.stride {
                challenge::SIZE | challenge::HOP_SIZE => 0,
                stride => meta.len.saturating_sub(1) / stride.max(1) * stride,
            };
            let last = received.get(from..).unwrap_or_default();
            let path = Path {
                socket_id,
                remote: canonical(meta.addr),
            };
            // Challenges stay in the buffer. quinn drops them because they are not QUIC.
            for datagram in last.chunks(meta.stride.max(1)) {
                self.handle_challenge(path, datagram);
            }
            meta.addr = self.quinn_address(path);
        }
    }

    /// Passes a datagram to its link if it is a challenge.
    pub(crate) fn handle_challenge(&self, path: Path, datagram: &[u8]) {
        if let Some(token) = challenge::token(datagram)
            && let Some(migrator) = self.migrator(token)
        {
            migrator.handle_datagram(self, path, datagram);
        }
    }

    /// The address that quinn sees for the datagrams of a path.
    pub(crate) fn quinn_address(&self, path: Path) -> SocketAddr {
        if self.has_moved() {
            return self.table.lock().routes.quinn_address(path);
        }
        unrouted_address(path)
    }

    // Links

    /// Passes the challenges of a link to `migrator`, until that is dropped.
    pub(crate) fn register_migrator(&self, token: Token, migrator: Weak<dyn ChallengeHandler>) {
        let mut migrators = self.migrators.lock();
        migrators.retain(|_, migrator| migrator.strong_count() > 0);
        migrators.insert(token, migrator);
    }

    fn migrator(&self, token: Token) -> Option<Arc<dyn ChallengeHandler>> {
        self.migrators.lock().get(&token)?.upgrade()
    }
}

fn send_direct(udp: &UdpIo, path: Path, transmit: &Transmit<'_>) -> io::Result<()> {
    let Some(destination) = for_socket(path.remote, udp.address().is_ipv6()) else {
        return Ok(());
    };
    udp.send(&Transmit {
        destination,
        src_ip: path.source(transmit.src_ip),
        ..*transmit
    })
}
