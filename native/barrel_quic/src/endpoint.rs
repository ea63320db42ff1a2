//! The endpoint of a node: opens and closes the transport.
//!
//! A thread named `barrel io` runs all network code of this crate on its own tokio runtime. Only
//! small messages of direct streams and the bulk of several links bypass it. Other threads use
//! [`Endpoint`], whose asynchronous operations spawn a task on that runtime and return.

mod accept;
mod accept_tcp;
mod callback;
mod certificate;
mod io_thread;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::mpsc as std_mpsc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use self::callback::Callback;
use self::certificate::Certificate;
use self::io_thread::run_io_thread;
pub use crate::config::{Config, StartError, TunnelConfig};
pub use crate::congestion::Congestion;
pub use crate::engine::SILENT_AFTER;
use crate::identity::PublicKey;
use crate::identity::certs::TlsMaterial;
use crate::identity::hello::Secret;
use crate::identity::keydir::KeyDirError;
use crate::identity::name::{NodeName, PeerName};
use crate::link::Upper;
use crate::link::hub::{CLOSE_REPEATED, Hub};
pub use crate::link::hub::{MemberNews, OnWithdrawal, SleepRule, Sleeper};
pub use crate::link::losses::{Cause, LossCounts};
use crate::seam::{
    LinkEnd, LinkStats, MigrateError, OpenError, OpenRequest, PathReport, Peer, Protocol,
    TunnelStats,
};
use crate::socket;
pub use crate::socket::cut::CutPaths;
pub use crate::socket::own::OwnSocketRule;
use crate::stream::Stream;
use crate::util::panics::catch_panic_async;
use crate::util::pool::BACKGROUND;

/// An I/O thread that still runs this long after the shutdown limit is considered stuck.
const STUCK_AFTER: Duration = Duration::from_secs(1);

/// A running endpoint. Dropping it closes it without notifying the peers; see
/// [`shut_down`](Self::shut_down).
pub struct Endpoint {
    /// Guards the hub, which keeps the socket open. It is taken out at shutdown, so that the port is
    /// released even if references to the endpoint remain.
    hub: Mutex<Option<Arc<Hub>>>,
    runtime: Handle,
    address: SocketAddr,
    small_buffer: Option<usize>,
    tcp_port: Option<u16>,
    is_relay: bool,
    counters: Arc<socket::Counters>,
    certificate: Arc<Certificate>,
    /// Guards the handle of the I/O thread. `None` after shutdown.
    running: Mutex<Option<IoThread>>,
}

/// The handle of the I/O thread.
struct IoThread {
    /// Dropped to end the thread.
    stop: mpsc::Sender<()>,
    /// Disconnects when the thread has released all its resources.
    ended: std_mpsc::Receiver<()>,
}

impl Endpoint {
    /// Binds the socket and starts the I/O thread.
    ///
    /// # Errors
    /// Nothing is left running.
    pub fn start(config: Config, upper: Arc<dyn Upper>) -> Result<Self, StartError> {
        #[cfg(feature = "faults")]
        crate::util::faults::arm_from_environment();
        BACKGROUND.reserve().map_err(StartError::System)?;
        let is_relay = config.tunnels.relay;
        let (report_start, started) = std_mpsc::sync_channel(1);
        let (stop, stopping) = mpsc::channel(1);
        let (ending, ended) = std_mpsc::sync_channel(0);
        std::thread::Builder::new()
            .name("barrel io".into())
            .spawn(move || {
                run_io_thread(config, upper, report_start, stopping);
                drop(ending);
            })
            .map_err(StartError::System)?;
        let (hub, runtime, address, small_buffer, (tcp_port, counters, certificate)) = started
            .recv()
            .map_err(|_| StartError::System(std::io::Error::other("the I/O thread died")))??;
        Ok(Self {
            hub: Mutex::new(Some(hub)),
            runtime,
            address,
            small_buffer,
            tcp_port,
            is_relay,
            counters,
            certificate,
            running: Mutex::new(Some(IoThread { stop, ended })),
        })
    }

    /// Where the socket is bound.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The source address of what the socket sends to `remote` by the current route.
    pub fn address_towards(&self, remote: SocketAddr) -> Option<SocketAddr> {
        let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
        let ip = match self.address.ip() {
            any if any.is_unspecified() => socket::interfaces::source_to(remote)?,
            bound => bound,
        };
        Some(SocketAddr::new(ip, self.address.port()))
    }

    /// The size of the socket buffers in bytes, if the system granted less than requested.
    pub fn small_buffer(&self) -> Option<usize> {
        self.small_buffer
    }

    /// The traffic counters of the socket.
    pub fn counters(&self) -> &socket::Counters {
        &self.counters
    }

    /// Simulates a partition for tests: drops all datagrams to and from these addresses. Replaces the
    /// previous set of the same kind.
    pub fn cut(&self, paths: CutPaths, addresses: impl IntoIterator<Item = SocketAddr>) {
        let hub = self.hub.lock().clone();
        if let Some(hub) = hub {
            hub.paths.cut().set(paths, addresses);
            hub.apply_cuts();
        }
    }

    /// Whether the host of a dialled address keeps reporting its port as closed, for longer than a
    /// firewall reload. Call it several times a second: each call also probes the port. Never blocks.
    pub fn check_closed_port(&self, address: SocketAddr) -> bool {
        let hub = self.hub.lock().clone();
        hub.is_some_and(|hub| hub.check_closed_port(address))
    }

    /// The port at which TCP is accepted.
    pub fn tcp_port(&self) -> Option<u16> {
        self.tcp_port
    }

    /// Whether this node forwards the datagrams of others.
    pub fn is_relay(&self) -> bool {
        self.is_relay
    }

    /// The relays to which this node keeps links, because others cannot dial it.
    pub fn kept_relays(&self) -> Vec<(NodeName, PublicKey)> {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.kept_relays()).unwrap_or_default()
    }

    /// Checks whether this node needs relays, after a change of its addresses.
    pub fn recheck_relays(&self) {
        if let Some(hub) = &*self.hub.lock() {
            hub.recheck_relays();
        }
    }

    /// The counts of the relay and of the TCP port.
    pub fn tunnel_stats(&self) -> TunnelStats {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.tunnel_stats()).unwrap_or_default()
    }

    /// The paths that do not work, and why.
    pub fn path_report(&self) -> PathReport {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.path_report()).unwrap_or_default()
    }

    /// Changes the idle timeout, also of the links that are up.
    pub fn set_idle_timeout(&self, timeout: Duration) {
        if let Some(hub) = &*self.hub.lock() {
            hub.engine.set_idle_timeout(timeout);
        }
    }

    /// Prepares for the end of the stream of a channel that falls asleep. Returns `None` if the
    /// channel must stay awake.
    pub fn prepare_sleep(
        &self,
        peer: &Peer,
        stream: &Stream,
        rule: SleepRule,
        on_withdrawal: OnWithdrawal,
    ) -> Option<Arc<Sleeper>> {
        let hub = self.hub.lock().clone()?;
        hub.prepare_sleep(&peer.key, stream, rule, on_withdrawal)
    }

    /// Opens a tagged stream. `started` gets the stream before its first event,
    /// or `failed` the error; both are called on a thread of this endpoint.
    pub fn open(
        &self,
        request: OpenRequest,
        started: impl Fn(Stream, &Peer) + Send + Sync + 'static,
        failed: impl FnOnce(OpenError) + Send + 'static,
    ) {
        let hub = self.hub.lock().clone();
        let mut failed = Callback::new(failed, || OpenError::Closed);
        self.runtime.spawn(async move {
            failed.mark_started();
            let Some(hub) = hub else {
                return failed.call(OpenError::Closed);
            };
            match catch_panic_async("open", hub.open(&request, started)).await {
                Ok(Ok(())) => failed.disarm(),
                Ok(Err(error)) => failed.call(error),
                Err(_) => failed.call(OpenError::Link(LinkEnd::Panicked)),
            }
        });
    }

    /// Whether this member has answered the dial under way.
    pub fn is_dial_answered(&self, name: &NodeName) -> bool {
        let hub = self.hub.lock().clone();
        hub.is_some_and(|hub| hub.is_dial_answered(name))
    }

    /// Whether this member has answered the dial under way, or keeps sending on a link. A wait for it is
    /// then slow, and not in vain, unless the member is deaf.
    pub fn is_answering(&self, name: &NodeName) -> bool {
        let hub = self.hub.lock().clone();
        hub.is_some_and(|hub| hub.is_answering(name))
    }

    /// Like [`is_answering`](Self::is_answering), but not while the VM of the member is stuck. Poll it:
    /// each call also asks the member for the next confirmation.
    pub fn poll_vm(&self, name: &NodeName) -> bool {
        let hub = self.hub.lock().clone();
        hub.is_some_and(|hub| hub.poll_vm(name))
    }

    /// Makes a link to whichever member is at an address. `done` is called with its name, on a thread
    /// of this endpoint.
    pub fn identify(
        &self,
        address: (Protocol, SocketAddr),
        secret: &[u8],
        done: impl FnOnce(Result<PeerName, OpenError>) + Send + 'static,
    ) {
        let hub = self.hub.lock().clone();
        let secrets = Vec::from_iter(Secret::new(secret));
        let mut done = Callback::new(done, || Err(OpenError::Closed));
        self.runtime
            .spawn(catch_panic_async("identify", async move {
                done.mark_started();
                if let Some(hub) = hub {
                    let result = hub.identify(address, secrets).await;
                    done.call(result);
                }
            }));
    }

    /// Runs a task on a thread of this endpoint, if it is open.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // A panic is logged. The waiter is notified because the task's values are dropped.
        self.runtime.spawn(catch_panic_async("task", task));
    }

    /// Runs a closure on a thread of this endpoint, or on another thread if the endpoint has closed.
    /// The closure must be short.
    pub fn run(&self, task: impl FnOnce() + Send + 'static) {
        let mut task = Callback::new(|()| task(), || ());
        self.runtime.spawn(async move {
            task.mark_started();
            task.call(());
        });
    }

    /// Uses another certificate for all later connections; those that are up stay.
    ///
    /// # Errors
    /// The certificate cannot be used. The previous one stays in use.
    pub fn set_certificate(&self, material: &TlsMaterial) -> Result<(), String> {
        let set = self.certificate.set(material);
        set.map_err(|error| error.to_string())
    }

    /// Writes the key of this node if it exists only in memory, and then the pending pins. Blocks on
    /// the disk.
    ///
    /// # Errors
    /// The key still exists only in memory.
    pub fn write_key(&self) -> Result<(), KeyDirError> {
        let hub = self.hub.lock().clone();
        hub.map_or(Ok(()), |hub| hub.write_key())
    }

    /// After a trust change, ends the links and sleeping channels whose key is no longer trusted.
    /// Checks `name`, or all peers for `None`. Blocks on the disk.
    pub fn close_distrusted(&self, name: Option<&NodeName>) {
        let hub = self.hub.lock().clone();
        if let Some(hub) = hub {
            hub.close_distrusted(name);
        }
    }

    /// Closes the links to a member, or to the clients of a host, with [`crate::seam::Code::Refused`].
    pub fn close_excluded(&self, name: &str) {
        let hub = self.hub.lock().clone();
        if let Some(hub) = hub {
            hub.close_excluded(name);
        }
    }

    /// The cluster has given a name to this key and incarnation. Closes the links to a former node
    /// of that name that a token has admitted, so that new streams do not wait on them.
    pub fn close_superseded(&self, name: &NodeName, key: &PublicKey, incarnation: u64) {
        let hub = self.hub.lock().clone();
        if let Some(hub) = hub {
            hub.close_superseded(name, key, incarnation);
        }
    }

    /// Handles the report of another member that this start of a member has died. A link to that
    /// member ends if its port is closed, and a tunnelled one unless the member answers.
    pub fn handle_death_report(&self, name: &NodeName, incarnation: u64) {
        let hub = self.hub.lock().clone();
        if let Some(hub) = hub {
            hub.record_death(name);
            // The incarnation of a gossip node starts at or above that of its endpoint.
            hub.handle_death_report(|link| {
                link.peer.name.member() == Some(name) && link.peer.incarnation <= incarnation
            });
        }
    }

    /// Has the links to a member check it, and updates the evidence of its death.
    pub fn handle_member_news(&self, name: &NodeName, news: MemberNews) {
        let hub = self.hub.lock().clone();
        if let Some(hub) = hub {
            hub.handle_member_news(name, news);
        }
    }

    /// Returns whether an unreachable member has given no sign of life since a vacancy. Its links
    /// then end unless it answers a last check, and the caller must do the same for its sleeping channel.
    pub fn check_unreachable(&self, name: &NodeName) -> bool {
        let hub = self.hub.lock().clone();
        hub.is_some_and(|hub| hub.check_unreachable(name))
    }

    /// Moves this end of the links to a member to another socket, at this address or on any
    /// port. `done` is called with the result on a thread of this endpoint.
    pub fn migrate(
        &self,
        name: NodeName,
        local: Option<SocketAddr>,
        limit: Duration,
        done: impl FnOnce(Result<(), MigrateError>) + Send + 'static,
    ) {
        let hub = self.hub.lock().clone();
        let mut done = Callback::new(done, || Err(MigrateError::NotConnected));
        self.runtime.spawn(catch_panic_async("migrate", async move {
            done.mark_started();
            if let Some(hub) = hub {
                let result = hub.migrate(&name, local, limit).await;
                done.call(result);
            }
        }));
    }

    /// The numbers of successful and of failed migrations.
    pub fn migrations(&self) -> (u64, u64) {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.migrations()).unwrap_or_default()
    }

    /// How many links are up.
    pub fn link_count(&self) -> usize {
        let hub = self.hub.lock().clone();
        hub.map_or(0, |hub| hub.link_count())
    }

    /// How many paths have a socket of their own.
    pub fn own_sockets(&self) -> usize {
        let hub = self.hub.lock().clone();
        hub.map_or(0, |hub| hub.paths.own().count())
    }

    /// The datagrams that Linux has dropped at the port of this endpoint.
    pub fn socket_drops(&self) -> Option<u64> {
        let hub = self.hub.lock().clone()?;
        hub.paths.drops().read()
    }

    /// Sends CONNECTION_CLOSE on every link from the calling thread. This is for a crashing process,
    /// whose other threads may be suspended, so it waits for no lock beyond `deadline`. Then calls
    /// `close` for each socket.
    pub fn abort(&self, deadline: Instant, close: impl Fn(BorrowedFd<'_>)) {
        if let Some(hub) = self
            .hub
            .try_lock_until(deadline)
            .and_then(|hub| hub.clone())
        {
            hub.engine.abort(deadline, close);
        }
    }

    /// [`shut_down`](Self::shut_down) for a VM that halts. Its schedulers neither read nor release
    /// the socket any more.
    pub fn halt(&self, limit: Duration) {
        if let Some(hub) = &*self.hub.lock() {
            hub.engine.abandon_watches();
        }
        self.shut_down(limit);
    }

    /// The statistics of every link. Waits for the lock of each.
    pub fn links(&self) -> Vec<LinkStats> {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.stats()).unwrap_or_default()
    }

    /// For each [`Sleeper`], the statistics of the latest link that has ended.
    pub fn last_links(&self) -> Vec<LinkStats> {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.last_links()).unwrap_or_default()
    }

    /// The local addresses used by links to other machines, the most used first. They are followed by
    /// the source addresses of the routes to `others`. Sends nothing.
    pub fn source_addresses(&self, others: &[SocketAddr]) -> Vec<IpAddr> {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.source_addresses(others))
            .unwrap_or_default()
    }

    /// The addresses at which peers on other machines see this endpoint, that of the latest link first.
    pub fn observed_addresses(&self) -> Vec<SocketAddr> {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.observed_addresses()).unwrap_or_default()
    }

    /// Handshake counts by outcome: `accepted`, or the name of a [code](crate::seam::Code).
    pub fn handshakes(&self) -> BTreeMap<&'static str, u64> {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.handshakes()).unwrap_or_default()
    }

    /// The address of the last peer that was refused because it has the name of this node.
    pub fn namesake(&self) -> Option<SocketAddr> {
        self.hub.lock().clone()?.namesake()
    }

    /// The links and channels that ended without an orderly close.
    pub fn losses(&self) -> LossCounts {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.losses.counts()).unwrap_or_default()
    }

    /// Shuts down and waits for it. Streams send their queued data for at most `limit`, as long as
    /// the peers read. Then the links and the socket close, and the I/O thread ends. Later calls only
    /// wait for the first one.
    pub fn shut_down(&self, limit: Duration) {
        let mut running = self.running.lock();
        let (Some(IoThread { stop, ended }), Some(hub)) = (running.take(), self.hub.lock().take())
        else {
            return;
        };
        self.runtime.spawn(async move {
            // A panic is logged; the thread must end all the same.
            let _ = catch_panic_async("shutdown", hub.shut_down(limit)).await;
            drop((hub, stop));
        });
        // Returns when the I/O thread drops the sender.
        let _ = ended.recv_timeout(limit + CLOSE_REPEATED + STUCK_AFTER);
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint")
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}
