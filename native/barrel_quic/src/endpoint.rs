//! The endpoint of a node: opens and closes the transport.
//!
//! A thread named `barrel io` runs all network code of this crate on its own tokio runtime. Only
//! small messages of direct streams bypass it. Other threads use [`Endpoint`], whose asynchronous
//! operations spawn a task on that runtime and return.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::mpsc as std_mpsc;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

pub use crate::congestion::Congestion;
use crate::engine::Engine;
use crate::identity::Identity;
use crate::identity::certs::{self, TlsMaterial};
use crate::identity::hello::Secret;
use crate::identity::keydir::KeyDirError;
use crate::identity::name::{NodeName, PeerName};
use crate::identity::newkey::NewKey;
use crate::identity::tls;
use crate::identity::trust::TrustStore;
use crate::link::gate::{Gate, GateDecision, Pressure};
use crate::link::hub::{CLOSE_REPEATED, Hub};
use crate::seam::{LinkEnd, LinkStats, MigrateError, OpenError, OpenRequest, Peer, Upper};
use crate::socket::cut::Cut;
use crate::socket::paths::Paths;
use crate::socket::udp::Icmp;
use crate::socket::{self, EndpointSocket};
use crate::stream::Stream;
use crate::util::panics::{guarded, watched};

/// Pause after each closed-port report, so that a flood of forged reports costs little.
const ICMP_PAUSE: Duration = Duration::from_millis(5);

/// Interval between sweeps of unused sockets. A socket is closed by the second sweep that finds it
/// unused, when the datagrams in flight to it have arrived.
const SWEEP_INTERVAL: Duration = Duration::from_secs(3);

/// How long the shutdown waits for the other threads of the runtime.
const RUNTIME_SHUTDOWN: Duration = Duration::from_millis(50);

/// An I/O thread that still runs this long after the shutdown limit is considered stuck.
const STUCK_AFTER: Duration = Duration::from_secs(1);

/// Everything an endpoint needs to start.
pub struct Config {
    /// Node name of a member, host part of a client.
    pub name: PeerName,
    /// The key of this node.
    pub identity: Arc<Identity>,
    /// Set if the key is new and not yet written to disk.
    pub new_key: Option<Arc<NewKey>>,
    /// Grows with every start.
    pub incarnation: u64,
    /// Certificate and key for TLS.
    pub tls: TlsMaterial,
    /// The certificate's directory, and the interval at which the certificate is renewed or reloaded
    /// from it. `None` if the certificate exists only in memory.
    pub cert_dir: Option<(PathBuf, Duration)>,
    /// The trusted keys.
    pub trust: Arc<TrustStore>,
    /// Address to bind; `None` is every address of both IP versions.
    pub ip: Option<IpAddr>,
    /// Ports to try, in order; 0 is any free port.
    pub ports: Vec<u16>,
    /// Accept connections.
    pub listen: bool,
    /// Time limit for the TLS handshake, and again for the exchange of hellos.
    pub handshake_timeout: Duration,
    /// Interval of keep-alive packets on a silent link.
    pub keep_alive: Duration,
    /// Silence after which a link is dead.
    pub idle_timeout: Duration,
    /// Start a liveness check when ICMP reports a peer's port as closed.
    pub icmp_hints: bool,
    /// Either end of a link may migrate to another address.
    pub migration: bool,
    /// Silence after which this end of a link is moved to another port; `None`: never.
    pub path_watchdog: Option<Duration>,
    /// How long the [shutdown](Endpoint::shut_down) waits for a peer that reads nothing.
    pub patience: Duration,
    /// Most bytes sent and not acknowledged, per link.
    pub send_window: u64,
    /// Most bytes received and not read, per stream. The limit of a link is four times this.
    pub receive_window: u32,
    /// Largest datagram tried, bytes of UDP payload.
    pub max_datagram: u16,
    /// The congestion controller.
    pub congestion: Congestion,
    /// I/O threads.
    pub threads: usize,
}

/// Why an endpoint did not start. Nothing is left running.
#[derive(Debug)]
pub enum StartError {
    /// No port of the list could be bound.
    Bind(socket::BindError),
    /// The operating system refused a thread, a runtime or a socket option.
    System(std::io::Error),
    /// The certificate cannot be used.
    Tls(String),
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bind(error) => write!(f, "{error}"),
            Self::System(error) => write!(f, "the system refused: {error}"),
            Self::Tls(cause) => write!(f, "TLS: {cause}"),
        }
    }
}

/// A running endpoint. Dropping it closes it without notifying the peers; see
/// [`shut_down`](Self::shut_down).
pub struct Endpoint {
    /// Guards the hub, which keeps the socket open. It is taken out at shutdown, so that the port is
    /// released even if references to the endpoint remain.
    hub: Mutex<Option<Arc<Hub>>>,
    runtime: Handle,
    address: SocketAddr,
    small_buffer: Option<usize>,
    cut: Arc<Cut>,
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

/// What the I/O thread returns to [`Endpoint::start`].
type Started = (
    Arc<Hub>,
    Handle,
    SocketAddr,
    Option<usize>,
    (Arc<Cut>, Arc<socket::Counters>, Arc<Certificate>),
);

impl Endpoint {
    /// Binds the socket and starts the I/O thread.
    ///
    /// # Errors
    /// Nothing is left running.
    pub fn start(config: Config, upper: Arc<dyn Upper>) -> Result<Self, StartError> {
        #[cfg(feature = "faults")]
        crate::util::faults::arm_from_environment();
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
        let (hub, runtime, address, small_buffer, (cut, counters, certificate)) =
            started
                .recv()
                .map_err(|_| StartError::System(std::io::Error::other("the I/O thread died")))??;
        Ok(Self {
            hub: Mutex::new(Some(hub)),
            runtime,
            address,
            small_buffer,
            cut,
            counters,
            certificate,
            running: Mutex::new(Some(IoThread { stop, ended })),
        })
    }

    /// Where the socket is bound.
    pub fn address(&self) -> SocketAddr {
        self.address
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
    /// previous set.
    pub fn cut(&self, addresses: impl IntoIterator<Item = SocketAddr>) {
        self.cut.set(addresses);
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
            match watched("open", hub.open(&request, started)).await {
                Ok(Ok(())) => failed.disarm(),
                Ok(Err(error)) => failed.call(error),
                Err(_) => failed.call(OpenError::Link(LinkEnd::Panicked)),
            }
        });
    }

    /// Makes a link to whichever member is at an address. `done` is called with its name, on a thread
    /// of this endpoint.
    pub fn identify(
        &self,
        address: SocketAddr,
        secret: &[u8],
        done: impl FnOnce(Result<PeerName, OpenError>) + Send + 'static,
    ) {
        let (hub, secrets) = (self.hub.lock().clone(), Secret::spellings(secret));
        let mut done = Callback::new(done, || Err(OpenError::Closed));
        self.runtime.spawn(watched("identify", async move {
            done.mark_started();
            if let Some(hub) = hub {
                let result = hub.identify(address, secrets).await;
                done.call(result);
            }
        }));
    }

    /// Runs a task on a thread of this endpoint, if it is open.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // A panic is logged. The waiter is notified because the task's values are dropped.
        self.runtime.spawn(watched("task", task));
    }

    /// Runs a closure on a thread of this endpoint, or on a new thread if the endpoint has closed.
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

    /// After a trust change, closes the links whose key is no longer trusted. Checks the links to
    /// `name`, or all links for `None`. Blocks on the disk.
    pub fn distrust(&self, name: Option<&NodeName>) {
        let hub = self.hub.lock().clone();
        if let Some(hub) = hub {
            hub.close_distrusted(name);
        }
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
        self.runtime.spawn(watched("migrate", async move {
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

    /// Sends CONNECTION_CLOSE on every link from the calling thread. This is for a crashing process,
    /// whose other threads may be suspended, so it waits for no lock beyond `deadline`.
    pub fn abort(&self, deadline: Instant) {
        if let Some(hub) = self
            .hub
            .try_lock_until(deadline)
            .and_then(|hub| hub.clone())
        {
            hub.engine.abort(deadline);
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

    /// The local addresses used by links to other machines, the most used first. They are followed by
    /// the source addresses of the routes to `others`. Sends nothing.
    pub fn sources(&self, others: &[SocketAddr]) -> Vec<IpAddr> {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.source_addresses(others))
            .unwrap_or_default()
    }

    /// The addresses at which peers on other machines see this endpoint, that of the latest link first.
    pub fn seen(&self) -> Vec<SocketAddr> {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.observed_addresses()).unwrap_or_default()
    }

    /// Handshake counts by outcome: `accepted`, or the name of a [code](crate::seam::Code).
    pub fn handshakes(&self) -> BTreeMap<&'static str, u64> {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.handshakes()).unwrap_or_default()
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
            let _ = watched("shutdown", hub.shut_down(limit)).await;
            drop((hub, stop));
        });
        // Returns when the I/O thread drops the sender.
        let _ = ended.recv_timeout(limit + CLOSE_REPEATED + STUCK_AFTER);
    }
}

/// A callback that is called exactly once, even if its task panics or is dropped with the runtime.
struct Callback<T: 'static, F: FnOnce(T) + Send + 'static> {
    call: Option<F>,
    /// Makes the argument for the case that the callback is dropped.
    closed: fn() -> T,
    /// The task has started. If not, a stopped runtime has dropped it on the caller's thread. The
    /// callback then needs a new thread, because it must not run inside the caller's own call.
    on_io_thread: bool,
}

impl<T: 'static, F: FnOnce(T) + Send + 'static> Callback<T, F> {
    fn new(call: F, closed: fn() -> T) -> Self {
        Self {
            call: Some(call),
            closed,
            on_io_thread: false,
        }
    }

    fn mark_started(&mut self) {
        self.on_io_thread = true;
    }

    fn disarm(&mut self) {
        self.call = None;
    }

    fn call(&mut self, value: T) {
        if let Some(call) = self.call.take() {
            // A panic in the callback is logged and has no other effect.
            let _ = guarded("callback", || call(value));
        }
    }
}

impl<T: 'static, F: FnOnce(T) + Send + 'static> Drop for Callback<T, F> {
    fn drop(&mut self) {
        let closed = self.closed;
        if self.on_io_thread {
            return self.call(closed());
        }
        let Some(call) = self.call.take() else {
            return;
        };
        let notify = move || {
            let _ = guarded("callback", || call(closed()));
        };
        if std::thread::Builder::new().spawn(notify).is_err() {
            tracing::error!("cannot start a thread to report that the endpoint is closed");
        }
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint")
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

fn run_io_thread(
    config: Config,
    upper: Arc<dyn Upper>,
    report_start: std_mpsc::SyncSender<Result<Started, StartError>>,
    mut stop: mpsc::Receiver<()>,
) {
    let runtime = match build_runtime(config.threads) {
        Ok(runtime) => runtime,
        Err(error) => {
            let _ = report_start.send(Err(StartError::System(error)));
            return;
        }
    };
    runtime.block_on(async {
        match start_tasks(&config, Arc::clone(&upper)) {
            Ok((started, serve)) => {
                if report_start.send(Ok(started)).is_err() {
                    return;
                }
                tokio::select! {
                    reason = serve => {
                        // A panic is logged. The endpoint ends in either case.
                        let _ = guarded("endpoint", || upper.failed(&reason));
                    }
                    _ = stop.recv() => {}
                }
            }
            Err(error) => {
                let _ = report_start.send(Err(error));
            }
        }
    });
    // Tasks of the pool may be in a file operation; they end by themselves.
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN);
}

/// Tasks that run between two polls of the socket. This bounds the wait of an incoming datagram on a
/// busy link: each task may take 50 us, and tokio's default is 61.
const TASKS_PER_POLL: u32 = 4;

/// Tasks that run between two checks for tasks woken by other threads, such as a sending scheduler.
/// tokio's default is 31.
const TASKS_PER_REMOTE_CHECK: u32 = 2;

fn build_runtime(threads: usize) -> std::io::Result<tokio::runtime::Runtime> {
    let mut builder = if threads > 1 {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(threads);
        builder
    } else {
        tokio::runtime::Builder::new_current_thread()
    };
    builder
        .enable_io()
        .enable_time()
        .thread_name("barrel io")
        .event_interval(TASKS_PER_POLL)
        .global_queue_interval(TASKS_PER_REMOTE_CHECK)
        .max_blocking_threads(4)
        .build()
}

/// Binds the socket and starts the engine, the hub and the background tasks. Also returns the accept
/// loop, which ends only when the endpoint fails.
fn start_tasks(
    config: &Config,
    upper: Arc<dyn Upper>,
) -> Result<(Started, impl Future<Output = String> + use<>), StartError> {
    let bound = socket::bind(config.ip, &config.ports).map_err(StartError::Bind)?;
    let (address, small_buffer) = (bound.address, bound.small_buffer);
    let socket = EndpointSocket::new(bound, config.icmp_hints).map_err(StartError::System)?;
    let socket = Arc::new(socket);
    let engine = Engine::start(config, Arc::clone(&socket))?;
    let paths = Arc::clone(socket.paths());
    let hub = Hub::new(config, engine, Arc::clone(&paths), upper);
    let certificate = Arc::new(Certificate {
        hub: Arc::downgrade(&hub),
        chain: Mutex::new(config.tls.chain.clone()),
    });
    if let Some((dir, period)) = &config.cert_dir {
        // A panic is logged; the certificate in use stays.
        let renewal = renew_periodically(Arc::clone(&certificate), dir.clone(), *period);
        tokio::spawn(watched("renewal", renewal));
    }
    let shared = (socket.cut(), Arc::clone(socket.counters()), certificate);
    if let Some(icmp) = paths.icmp() {
        // A panic is logged; a dead peer is noticed by the idle timeout then.
        tokio::spawn(watched(
            "hints",
            forward_closed_ports(icmp, Arc::downgrade(&hub)),
        ));
    }
    // A panic is logged. Unused sockets then stay open.
    tokio::spawn(watched("sweep", sweep(paths, Arc::downgrade(&hub))));
    let serve = {
        let hub = Arc::clone(&hub);
        async move {
            match watched("accept", accept_loop(hub)).await {
                Ok(()) => "the UDP socket failed".to_owned(),
                Err(_) => "the accept task panicked".to_owned(),
            }
        }
    };
    Ok((
        (hub, Handle::current(), address, small_buffer, shared),
        serve,
    ))
}

/// Accepts connections until the socket fails.
async fn accept_loop(hub: Arc<Hub>) {
    let mut gate = Gate::default();
    let (ended, mut finished) = mpsc::unbounded_channel();
    loop {
        let incoming = tokio::select! {
            Some(ticket) = finished.recv() => {
                gate.release(ticket);
                continue;
            }
            incoming = hub.engine.next_attempt() => incoming,
        };
        let Some(incoming) = incoming else {
            return;
        };
        match gate.decide(hub.now(), incoming.remote_address_validated()) {
            GateDecision::Admit => {}
            GateDecision::Retry => {
                hub.report_pressure(Pressure::Retry, &gate);
                hub.engine.retry(incoming);
                continue;
            }
            GateDecision::Ignore => {
                hub.report_pressure(Pressure::Ignore, &gate);
                hub.engine.ignore(incoming);
                continue;
            }
        }
        let Some(connecting) = hub.engine.accept(incoming) else {
            continue; // The first packet was invalid.
        };
        let ticket = gate.ticket();
        let (acceptor, guard) = (
            Arc::clone(&hub),
            TicketGuard {
                ticket,
                finished: ended.clone(),
            },
        );
        let from = connecting.remote_address().ip().to_canonical();
        let task = tokio::spawn(async move {
            let _guard = guard;
            // A panic is logged, and the connection closes with the future.
            let _ = watched("handshake", acceptor.accept_connection(connecting)).await;
        });
        if gate.register(ticket, task.abort_handle(), from) {
            hub.report_pressure(Pressure::GiveUp, &gate);
        }
    }
}

/// Passes closed-port reports to the hub. Ends when the hub is gone.
async fn forward_closed_ports(icmp: Arc<Icmp>, hub: Weak<Hub>) {
    loop {
        let address = icmp.port_closed().await;
        let Some(hub) = hub.upgrade() else {
            return;
        };
        hub.port_closed(address);
        tokio::time::sleep(ICMP_PAUSE).await;
    }
}

/// Closes the sockets that no link uses any more. Ends when the hub is gone.
async fn sweep(paths: Arc<Paths>, hub: Weak<Hub>) {
    loop {
        paths.wait_moved().await;
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let Some(hub) = hub.upgrade() else {
            return;
        };
        hub.sweep();
    }
}

/// Releases a handshake's slot in the gate when dropped, also when the task is aborted. The channel
/// is bounded by the number of handshakes.
struct TicketGuard {
    ticket: u64,
    finished: mpsc::UnboundedSender<u64>,
}

impl Drop for TicketGuard {
    fn drop(&mut self) {
        // Fails only if the accept loop has ended.
        let _ = self.finished.send(self.ticket);
    }
}

/// Replaces the certificate of an endpoint for all later connections.
struct Certificate {
    hub: Weak<Hub>,
    /// Guards the certificate chain in use.
    chain: Mutex<Vec<CertificateDer<'static>>>,
}

impl Certificate {
    fn set(&self, material: &TlsMaterial) -> Result<(), tls::TlsSetupError> {
        let Some(hub) = self.hub.upgrade() else {
            return Ok(());
        };
        hub.engine.set_certificate(material)?;
        self.chain.lock().clone_from(&material.chain);
        tracing::info!("the certificate was renewed");
        Ok(())
    }
}

/// Renews the certificate before it expires, and loads one that the operator has installed.
async fn renew_periodically(certificate: Arc<Certificate>, dir: PathBuf, period: Duration) {
    let mut last_warning = None;
    loop {
        tokio::time::sleep(period).await;
        let dir = dir.clone();
        let load = move || certs::load_or_generate(&dir, SystemTime::now());
        let loaded = tokio::task::spawn_blocking(load).await;
        if certificate.hub.strong_count() == 0 {
            return;
        }
        match loaded {
            Ok(Ok(material)) => {
                let is_new = material.chain != *certificate.chain.lock();
                if is_new && let Err(error) = certificate.set(&material) {
                    tracing::warn!(cause = %error, "the renewed certificate cannot be used");
                }
                let warning = material.warning.map(|warning| warning.to_string());
                if let Some(cause) = warning.as_ref().filter(|_| warning != last_warning) {
                    tracing::warn!(%cause, "the certificate needs attention");
                }
                last_warning = warning;
            }
            Ok(Err(error)) => tracing::warn!(cause = %error, "the certificate was not renewed"),
            Err(_) => tracing::error!("the renewal of the certificate panicked"),
        }
    }
}
