//! The sockets of an endpoint, and what moves a link from one path to another.
//!
//! quinn moves all connections of a socket or none, and QUIC lets the end alone move
//! that dialled (RFC 9000 section 9). Here any link moves, from either end:
//!
//! ```text
//! dialler moves                            acceptor moves
//!   new socket ── challenge ─────► peer      new socket ┐
//!              ◄── response ──────           old socket ┴─ invitation ──► peer
//!   packets leave the new socket             new socket ◄── challenge ───
//!                                                       ──── response ──►
//!                                                       ◄── packets
//! ```
//!
//! Nothing leaves the old path before the new one has worked both ways. To QUIC it is
//! always the dialler who turns up elsewhere, so the acceptor does all that RFC 9000
//! asks for then: it validates the path itself, and begins anew with the window and the
//! size of datagrams. See [`routes`](crate::socket::routes) for what quinn is told.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use crate::link::migration::Session;
use crate::socket;
use crate::socket::challenge::{self, Token};
use crate::socket::routes::{MAIN, Path, Routes, fit, marked, outlives, plain};
use crate::socket::udp::{Icmp, Wire};

/// Starts the task that reads a new socket.
type Reader = Box<dyn Fn(u32, Arc<Wire>) -> Option<AbortHandle> + Send + Sync>;

/// All sockets of an endpoint.
pub(crate) struct Paths {
    main: Arc<Wire>,
    icmp: Option<Arc<Icmp>>,
    /// There are other sockets, or routes.
    moved: AtomicBool,
    /// Guards them.
    table: Mutex<Table>,
    /// Some have come.
    more: Notify,
    reader: OnceLock<Reader>,
    /// Guards the links that challenges may be about.
    sessions: Mutex<BTreeMap<Token, Weak<Session>>>,
    /// Guards the sockets that are tried by links whose path is silent.
    refuges: Mutex<Vec<Weak<Tried>>>,
    migrations: Migrations,
}

/// How moves of this end of a link ended.
#[derive(Debug, Default)]
struct Migrations {
    moved: AtomicU64,
    failed: AtomicU64,
}

#[derive(Default)]
struct Table {
    others: BTreeMap<u32, Other>,
    latest: u32,
    routes: Routes,
}

/// A socket beside the main one.
struct Other {
    wire: Arc<Wire>,
    reading: Option<AbortHandle>,
    /// Somebody tries it.
    held: bool,
    /// The latest sweep found it unused.
    idle: bool,
}

/// A socket that is tried. Dropped, it is closed unless a link uses it by then.
pub(crate) struct Tried {
    paths: Arc<Paths>,
    pub(crate) wire: u32,
    pub(crate) address: SocketAddr,
    /// Guards for whom: of several links to one address only those that quinn does not tell
    /// apart at either end.
    serves: Mutex<BTreeMap<SocketAddr, Kind>>,
}

/// What links to one address of a peer have in common that move together: the address by which quinn knows
/// it, whether this end dialled, and where the peer did.
pub(crate) type Kind = (SocketAddr, bool, Option<IpAddr>);

impl Tried {
    /// Whether a link can move here, to which the peer is at `remote`.
    pub(crate) fn takes(&self, remote: SocketAddr, kind: Kind) -> bool {
        *self.serves.lock().entry(remote).or_insert(kind) == kind
    }
}

impl Drop for Tried {
    fn drop(&mut self) {
        if let Some(other) = self.paths.table.lock().others.get_mut(&self.wire) {
            other.held = false;
        }
    }
}

impl Paths {
    pub(crate) fn new(main: Arc<Wire>, icmp: Option<Arc<Icmp>>) -> Self {
        Self {
            main,
            icmp,
            moved: AtomicBool::new(false),
            table: Mutex::default(),
            more: Notify::new(),
            reader: OnceLock::new(),
            sessions: Mutex::default(),
            refuges: Mutex::default(),
            migrations: Migrations::default(),
        }
    }

    /// Sets how sockets beside the main one are read, once.
    pub(crate) fn set_reader(
        &self,
        reader: impl Fn(u32, Arc<Wire>) -> Option<AbortHandle> + Send + Sync + 'static,
    ) {
        self.reader.get_or_init(|| Box::new(reader));
    }

    /// The socket that all links begin with.
    pub(crate) fn main(&self) -> &Arc<Wire> {
        &self.main
    }

    /// What is said of closed ports, if anybody wants to hear it.
    pub(crate) fn icmp(&self) -> Option<Arc<Icmp>> {
        self.icmp.clone()
    }

    fn has_moved(&self) -> bool {
        self.moved.load(Ordering::SeqCst)
    }

    /// The path behind an address of quinn, of a connection that was dialled or accepted.
    pub(crate) fn path(&self, known: SocketAddr, dialled: bool) -> Path {
        if self.has_moved() {
            return self.table.lock().routes.path(known, dialled);
        }
        Path {
            wire: MAIN,
            remote: plain(known),
        }
    }

    /// The address of this end of a path.
    pub(crate) fn local(&self, path: Path) -> SocketAddr {
        let other = self.other(path.wire);
        other.as_ref().unwrap_or(&self.main).address()
    }

    fn other(&self, wire: u32) -> Option<Arc<Wire>> {
        let table = self.table.lock();
        Some(Arc::clone(&table.others.get(&wire)?.wire))
    }

    /// Opens another socket, at this address or wherever the main one is, on any port.
    ///
    /// # Errors
    /// It cannot be bound.
    pub(crate) fn open(self: &Arc<Self>, local: Option<SocketAddr>) -> io::Result<Tried> {
        let local = match local {
            Some(local) => local,
            None => SocketAddr::new(self.main.address().ip(), 0),
        };
        let bound = socket::bind_at(local)?;
        let address = bound.address;
        let wire = Arc::new(Wire::new(bound, self.icmp.clone())?);
        let number = {
            let mut table = self.table.lock();
            table.latest = table.latest.wrapping_add(1).max(MAIN + 1);
            let number = table.latest;
            let reader = self.reader.get();
            let reading = reader.and_then(|start| start(number, Arc::clone(&wire)));
            let other = Other {
                wire,
                reading,
                held: true,
                idle: false,
            };
            table.others.insert(number, other);
            number
        };
        self.has_more();
        Ok(Tried {
            paths: Arc::clone(self),
            wire: number,
            address,
            serves: Mutex::default(),
        })
    }

    /// A socket for a link whose path is silent: another one than it has, and the same for
    /// as many as fall silent together.
    ///
    /// # Errors
    /// It cannot be bound.
    pub(crate) fn refuge(self: &Arc<Self>, from: Path, kind: Kind) -> io::Result<Arc<Tried>> {
        let mut refuges = self.refuges.lock();
        refuges.retain(|tried| tried.strong_count() > 0);
        let mut tried = refuges.iter().filter_map(Weak::upgrade);
        let fits = |to: &Arc<Tried>| to.wire != from.wire && to.takes(from.remote, kind);
        if let Some(found) = tried.find(fits) {
            return Ok(found);
        }
        let opened = Arc::new(self.open(None)?);
        opened.takes(from.remote, kind);
        refuges.push(Arc::downgrade(&opened));
        Ok(opened)
    }

    fn has_more(&self) {
        self.moved.store(true, Ordering::SeqCst);
        self.more.notify_one();
    }

    /// From now on the path behind that address is this one.
    pub(crate) fn lead(&self, known: SocketAddr, path: Path) {
        self.table.lock().routes.lead(known, path);
        self.has_more();
    }

    /// The address to have quinn dial. For a dial from a port of its own, and when a link to a peer that was
    /// there has moved, that is one of another socket, to be held until the new link uses it.
    ///
    /// # Errors
    /// No socket here reaches such an address.
    pub(crate) fn dial(
        self: &Arc<Self>,
        remote: SocketAddr,
        own_port: bool,
    ) -> io::Result<(SocketAddr, Option<Tried>)> {
        if fit(remote, self.main.address().is_ipv6()).is_none() {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        let path = Path { wire: MAIN, remote };
        let known = marked(path);
        if !own_port && (!self.has_moved() || !self.table.lock().routes.has(known)) {
            return Ok((known, None));
        }
        let tried = self.open(None)?;
        let wire = tried.wire;
        Ok((marked(Path { wire, remote }), Some(tried)))
    }

    /// Waits until something can be [swept](Self::sweep) away.
    pub(crate) async fn wait_moved(&self) {
        while !self.has_moved() {
            self.more.notified().await;
        }
    }

    /// Closes and forgets what two calls in a row found unused; `used` are the addresses of
    /// all connections, and whether they were dialled.
    pub(crate) fn sweep(&self, used: &BTreeSet<(SocketAddr, bool)>) {
        let mut table = self.table.lock();
        let Table { others, routes, .. } = &mut *table;
        let dialled = used.iter().filter(|(_, dialled)| *dialled);
        routes.sweep(&dialled.map(|(known, _)| *known).collect());
        let current = used
            .iter()
            .map(|(known, dialled)| routes.path(*known, *dialled).wire);
        let wires: BTreeSet<u32> = current.collect();
        others.retain(|number, other| {
            let stays = outlives(&mut other.idle, other.held || wires.contains(number));
            if let Some(reading) = other.reading.as_ref().filter(|_| !stays) {
                reading.abort();
            }
            stays
        });
        if others.is_empty() && routes.is_empty() {
            self.moved.store(false, Ordering::SeqCst);
        }
    }

    /// Counts how a move of this end ended.
    pub(crate) fn count<E>(&self, result: &Result<(), E>) {
        let Migrations { moved, failed } = &self.migrations;
        let count = if result.is_ok() { moved } else { failed };
        count.fetch_add(1, Ordering::Relaxed);
    }

    /// How many moved this end of a link, and how many left it where it was.
    pub(crate) fn migrations(&self) -> (u64, u64) {
        let Migrations { moved, failed } = &self.migrations;
        (
            moved.load(Ordering::Relaxed),
            failed.load(Ordering::Relaxed),
        )
    }

    // Datagrams

    /// Sends over a path. A path whose socket is closed loses everything.
    pub(crate) fn send(&self, path: Path, transmit: &Transmit<'_>) -> io::Result<()> {
        let other = match path.wire {
            MAIN => None,
            number => match self.other(number) {
                Some(other) => Some(other),
                None => return Ok(()),
            },
        };
        let wire = other.as_ref().unwrap_or(&self.main);
        let Some(destination) = fit(path.remote, wire.address().is_ipv6()) else {
            return Ok(());
        };
        wire.send(&Transmit {
            destination,
            ecn: transmit.ecn,
            contents: transmit.contents,
            segment_size: transmit.segment_size,
            // Where the connection began, which may be gone when it has left that socket.
            src_ip: transmit.src_ip.filter(|_| path.wire == MAIN),
        })
    }

    /// Sends one datagram, or loses it: whoever waits for the answer sends another.
    pub(crate) fn tell(&self, path: Path, from: Option<IpAddr>, datagram: &[u8]) {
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

    /// Waits until the sockets that were full take a datagram again.
    pub(crate) async fn writable(&self) {
        let full: Vec<Arc<Wire>> = {
            let table = self.table.lock();
            let wires = table
                .others
                .values()
                .map(|other| &other.wire)
                .chain([&self.main]);
            wires.filter(|wire| wire.is_full()).cloned().collect()
        };
        for wire in full {
            wire.writable().await;
        }
    }

    /// Takes challenges out of what a socket received, and gives the rest the addresses that
    /// quinn knows.
    pub(crate) fn sort(&self, wire: u32, bufs: &[IoSliceMut<'_>], meta: &mut [RecvMeta]) {
        for (meta, buf) in meta.iter_mut().zip(bufs) {
            if meta.addr.port() == 0 {
                // Nobody can be answered there, and quinn-udp would take the system's refusal for a
                // lack of segmentation offload.
                meta.len = 0;
            }
            let received = &buf[..meta.len];
            // Of datagrams that came as one only the last may be shorter.
            let from = match meta.stride {
                challenge::SIZE => 0,
                stride => meta.len.saturating_sub(1) / stride.max(1) * stride,
            };
            let last = received.get(from..).unwrap_or_default();
            let path = Path {
                wire,
                remote: plain(meta.addr),
            };
            // quinn drops them, as it does all that is no QUIC.
            for datagram in last.chunks(challenge::SIZE) {
                if let Some(token) = challenge::token(datagram)
                    && let Some(session) = self.session(token)
                {
                    session.hear(self, path, datagram);
                }
            }
            meta.addr = if self.has_moved() {
                self.table.lock().routes.known(path)
            } else {
                marked(path)
            };
        }
    }

    // Links

    /// Hears what is said about the paths of a link, as long as that lives.
    pub(crate) fn listen(&self, session: &Arc<Session>) {
        let mut sessions = self.sessions.lock();
        sessions.retain(|_, session| session.strong_count() > 0);
        sessions.insert(session.token(), Arc::downgrade(session));
    }

    fn session(&self, token: Token) -> Option<Arc<Session>> {
        self.sessions.lock().get(&token)?.upgrade()
    }
}
