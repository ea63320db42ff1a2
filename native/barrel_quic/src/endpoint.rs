//! The endpoint of one node: its socket, its I/O thread, its life.
//!
//! One thread named `barrel io` runs everything of this crate that touches the
//! network, on a tokio runtime of its own; only small messages of direct streams bypass it. Others talk to it through
//! [`Endpoint`], whose calls hand a task to that runtime and return.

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
use crate::link::gate::{Gate, Pressure, Verdict};
use crate::link::hub::{Hub, REPEATED};
use crate::seam::{LinkEnd, LinkStats, MigrateError, OpenError, OpenRequest, Peer, Upper};
use crate::socket::cut::Cut;
use crate::socket::paths::Paths;
use crate::socket::udp::Icmp;
use crate::socket::{self, EndpointSocket};
use crate::stream::Stream;
use crate::util::panics::{guarded, watched};

/// Pause between looks at closed ports: a flood of forged reports keeps nobody busy.
const HINTS: Duration = Duration::from_millis(5);

/// Pause between looks for sockets that links have left. What was on its way to one has
/// come by the second.
const SWEEP: Duration = Duration::from_secs(3);

/// How long the end waits for other threads of the runtime to let go.
const SETTLE: Duration = Duration::from_millis(50);

/// An I/O thread that does not end this long after its time is stuck.
const STUCK: Duration = Duration::from_secs(1);

/// Everything an endpoint needs to start.
pub struct Config {
    /// Node name of a member, host part of a client.
    pub name: PeerName,
    /// The key of this node.
    pub identity: Arc<Identity>,
    /// That key as long as it is in memory alone.
    pub new_key: Option<Arc<NewKey>>,
    /// Grows with every start.
    pub incarnation: u64,
    /// Certificate and key for TLS.
    pub tls: TlsMaterial,
    /// Where the certificate came from, and how often it is renewed or replaced from there;
    /// `None` if it is in memory.
    pub cert_dir: Option<(PathBuf, Duration)>,
    /// Who is trusted.
    pub trust: Arc<TrustStore>,
    /// Address to bind; `None` is every address of both IP versions.
    pub ip: Option<IpAddr>,
    /// Ports to try, in order; 0 is any free port.
    pub ports: Vec<u16>,
    /// Accept connections.
    pub listen: bool,
    /// Bound on each of TLS and hello.
    pub handshake_timeout: Duration,
    /// Interval of keep-alive packets on a silent link.
    pub keep_alive: Duration,
    /// Silence after which a link is dead.
    pub idle_timeout: Duration,
    /// Ask a peer at once when ICMP says that its port is closed.
    pub icmp_hints: bool,
    /// Links may move to other addresses, of either end.
    pub migration: bool,
    /// Silence after which this end of a link is moved to another port; `None`: never.
    pub path_watchdog: Option<Duration>,
    /// How long the [end](Endpoint::shut_down) waits for a peer that takes nothing.
    pub patience: Duration,
    /// Most bytes sent and not acknowledged, per link.
    pub send_window: u64,
    /// Most bytes received and not taken, per stream; four times as much per link.
    pub receive_window: u32,
    /// Largest datagram tried, bytes of UDP payload.
    pub max_datagram: u16,
    /// How the sending rate of a link is found.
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

/// A running endpoint. Dropping it closes it without goodbye; see
/// [`shut_down`](Self::shut_down).
pub struct Endpoint {
    /// Guards what the socket hangs on: taken when the endpoint closes, so that
    /// its port is free then, whoever still holds this value.
    hub: Mutex<Option<Arc<Hub>>>,
    runtime: Handle,
    address: SocketAddr,
    small_buffer: Option<usize>,
    cut: Arc<Cut>,
    counters: Arc<socket::Counters>,
    certificate: Arc<Certificate>,
    /// Guards the hold on the I/O thread.
    running: Mutex<Option<Running>>,
}

/// The hold on the I/O thread.
struct Running {
    /// Dropped to end the thread.
    stop: mpsc::Sender<()>,
    /// Closed when the thread has let go of everything.
    ended: std_mpsc::Receiver<()>,
}

/// What [`Endpoint`] keeps of what was started.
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
        let (tell, started) = std_mpsc::sync_channel(1);
        let (stop, stopping) = mpsc::channel(1);
        let (ending, ended) = std_mpsc::sync_channel(0);
        std::thread::Builder::new()
            .name("barrel io".into())
            .spawn(move || {
                io_thread(config, upper, tell, stopping);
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
            running: Mutex::new(Some(Running { stop, ended })),
        })
    }

    /// Where the socket is bound.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Bytes of the socket buffers, when the system gave less than asked for.
    pub fn small_buffer(&self) -> Option<usize> {
        self.small_buffer
    }

    /// What has gone through the socket.
    pub fn counters(&self) -> &socket::Counters {
        &self.counters
    }

    /// Drops all datagrams to and from these addresses from now on, and no others: a network
    /// that is cut, for tests.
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
            failed.run();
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
            done.run();
            if let Some(hub) = hub {
                let result = hub.identify(address, secrets).await;
                done.call(result);
            }
        }));
    }

    /// Runs a task on a thread of this endpoint, if it is open.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // a panic is logged; what the task was for hears of it by what it holds
        self.runtime.spawn(watched("task", task));
    }

    /// Runs something on a thread of this endpoint, or on one of its own when the endpoint
    /// has closed. It must not compute.
    pub fn run(&self, task: impl FnOnce() + Send + 'static) {
        let mut task = Callback::new(|()| task(), || ());
        self.runtime.spawn(async move {
            task.run();
            task.call(());
        });
    }

    /// Uses another certificate for all later connections; those that are up stay.
    ///
    /// # Errors
    /// It cannot be used, and the one before stays.
    pub fn set_certificate(&self, material: &TlsMaterial) -> Result<(), String> {
        let set = self.certificate.set(material);
        set.map_err(|error| error.to_string())
    }

    /// Writes the key of this node, if it is in memory alone, and the pins that waited for it. Waits
    /// for the disk.
    ///
    /// # Errors
    /// The key is in memory still.
    pub fn write_key(&self) -> Result<(), KeyDirError> {
        let hub = self.hub.lock().clone();
        hub.map_or(Ok(()), |hub| hub.write_key())
    }

    /// Closes the links whose key is not trusted any more, after a change of the trust store:
    /// to that member, or to anybody. Waits for the disk of the store.
    pub fn distrust(&self, name: Option<&NodeName>) {
        let hub = self.hub.lock().clone();
        if let Some(hub) = hub {
            hub.distrust(name);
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
            done.run();
            if let Some(hub) = hub {
                let result = hub.migrate(&name, local, limit).await;
                done.call(result);
            }
        }));
    }

    /// How many migrations moved this end of a link, and how many left it where it was.
    pub fn migrations(&self) -> (u64, u64) {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.migrations()).unwrap_or_default()
    }

    /// How many links are up.
    pub fn link_count(&self) -> usize {
        let hub = self.hub.lock().clone();
        hub.map_or(0, |hub| hub.link_count())
    }

    /// Says goodbye on every link from the calling thread, for a process that crashes and whose other
    /// threads may be suspended. Waits for no lock beyond `deadline`.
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

    /// Figures of every link. Waits for the lock of each.
    pub fn links(&self) -> Vec<LinkStats> {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.stats()).unwrap_or_default()
    }

    /// The addresses of this machine that links to other machines use, that of most links first, then those
    /// by which it would reach `others`. Sends nothing.
    pub fn sources(&self, others: &[SocketAddr]) -> Vec<IpAddr> {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.sources(others)).unwrap_or_default()
    }

    /// The addresses at which peers on other machines see this endpoint, that of the latest link first.
    pub fn seen(&self) -> Vec<SocketAddr> {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.seen()).unwrap_or_default()
    }

    /// How many handshakes ended how: `accepted`, or the name of the [code](crate::seam::Code).
    pub fn handshakes(&self) -> BTreeMap<&'static str, u64> {
        let hub = self.hub.lock().clone();
        hub.map(|hub| hub.handshakes()).unwrap_or_default()
    }

    /// Streams send what was taken, for `limit` at most and as long as peers take it;
    /// links say goodbye, the socket closes and the I/O thread ends. Waits for all
    /// this. Only the first call does anything; others wait for it.
    pub fn shut_down(&self, limit: Duration) {
        let mut running = self.running.lock();
        let (Some(Running { stop, ended }), Some(hub)) = (running.take(), self.hub.lock().take())
        else {
            return;
        };
        self.runtime.spawn(async move {
            // A panic is logged; the thread must end all the same.
            let _ = watched("shutdown", hub.shut_down(limit)).await;
            drop((hub, stop));
        });
        // Closed, not sent to.
        let _ = ended.recv_timeout(limit + REPEATED + STUCK);
    }
}

/// Calls back once, also when its task panics or is dropped with the runtime.
struct Callback<T: 'static, F: FnOnce(T) + Send + 'static> {
    call: Option<F>,
    /// What it is called with then.
    closed: fn() -> T,
    /// The task has run. Else a runtime that is gone refused it, on the thread
    /// of the caller, who must not be called back from within its own call.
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

    fn run(&mut self) {
        self.on_io_thread = true;
    }

    fn disarm(&mut self) {
        self.call = None;
    }

    fn call(&mut self, value: T) {
        if let Some(call) = self.call.take() {
            // A panic in it is logged; there is nobody else to tell.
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
        let tell = move || {
            let _ = guarded("callback", || call(closed()));
        };
        if std::thread::Builder::new().spawn(tell).is_err() {
            tracing::error!("no thread to tell that the endpoint is closed");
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

fn io_thread(
    config: Config,
    upper: Arc<dyn Upper>,
    tell: std_mpsc::SyncSender<Result<Started, StartError>>,
    mut stop: mpsc::Receiver<()>,
) {
    let runtime = match build_runtime(config.threads) {
        Ok(runtime) => runtime,
        Err(error) => {
            let _ = tell.send(Err(StartError::System(error)));
            return;
        }
    };
    runtime.block_on(async {
        match begin(&config, Arc::clone(&upper)) {
            Ok((started, serve)) => {
                if tell.send(Ok(started)).is_err() {
                    return;
                }
                tokio::select! {
                    reason = serve => {
                        // A panic in it is logged; the end is the same.
                        let _ = guarded("endpoint", || upper.failed(&reason));
                    }
                    _ = stop.recv() => {}
                }
            }
            Err(error) => {
                let _ = tell.send(Err(error));
            }
        }
    });
    // Tasks of the pool may be in a file operation; they end by themselves.
    runtime.shutdown_timeout(SETTLE);
}

/// Tasks that run before the socket is looked at again. What arrives on a busy link waits for no
/// more of them than this: each may take 50 us, and tokio would run 61.
const TASKS_A_LOOK: u32 = 4;

/// The same for what other threads have woken, such as the stream of a process that sends; tokio has 31.
const TASKS_A_WAKE: u32 = 2;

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
        .event_interval(TASKS_A_LOOK)
        .global_queue_interval(TASKS_A_WAKE)
        .max_blocking_threads(4)
        .build()
}

/// Starts everything; answers what the caller needs and the task that ends
/// only when the endpoint fails.
fn begin(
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
        let renewal = renew(Arc::clone(&certificate), dir.clone(), *period);
        tokio::spawn(watched("renewal", renewal));
    }
    let shared = (socket.cut(), Arc::clone(socket.counters()), certificate);
    if let Some(icmp) = paths.icmp() {
        // A panic is logged; a dead peer is noticed by the idle timeout then.
        tokio::spawn(watched("hints", hear(icmp, Arc::downgrade(&hub))));
    }
    // A panic is logged; sockets that links have left stay open then.
    tokio::spawn(watched("sweep", sweep(paths, Arc::downgrade(&hub))));
    let serve = {
        let hub = Arc::clone(&hub);
        async move {
            match watched("accept", accept(hub)).await {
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
async fn accept(hub: Arc<Hub>) {
    let mut gate = Gate::default();
    let (tell, mut over) = mpsc::unbounded_channel();
    loop {
        let incoming = tokio::select! {
            Some(ticket) = over.recv() => {
                gate.ended(ticket);
                continue;
            }
            incoming = hub.engine.next_attempt() => incoming,
        };
        let Some(incoming) = incoming else {
            return;
        };
        match gate.judge(hub.now(), incoming.remote_address_validated()) {
            Verdict::Admit => {}
            Verdict::Retry => {
                hub.pressed(Pressure::Retry, &gate);
                hub.engine.retry(incoming);
                continue;
            }
            Verdict::Ignore => {
                hub.pressed(Pressure::Ignore, &gate);
                hub.engine.ignore(incoming);
                continue;
            }
        }
        let Some(connecting) = hub.engine.accept(incoming) else {
            continue; // a first packet that was no QUIC after all
        };
        let ticket = gate.ticket();
        let (welcoming, tell) = (
            Arc::clone(&hub),
            Ticket {
                ticket,
                over: tell.clone(),
            },
        );
        let from = connecting.remote_address().ip().to_canonical();
        let task = tokio::spawn(async move {
            let _ticket = tell;
            // A panic is logged, and the connection closes with the future.
            let _ = watched("handshake", welcoming.welcome(connecting)).await;
        });
        if gate.began(ticket, task.abort_handle(), from) {
            hub.pressed(Pressure::GiveUp, &gate);
        }
    }
}

/// Tells the hub of closed ports as long as there is one.
async fn hear(icmp: Arc<Icmp>, hub: Weak<Hub>) {
    loop {
        let address = icmp.port_closed().await;
        let Some(hub) = hub.upgrade() else {
            return;
        };
        hub.port_closed(address);
        tokio::time::sleep(HINTS).await;
    }
}

/// Closes sockets that links have left, as long as there is a hub.
async fn sweep(paths: Arc<Paths>, hub: Weak<Hub>) {
    loop {
        paths.wait_moved().await;
        tokio::time::sleep(SWEEP).await;
        let Some(hub) = hub.upgrade() else {
            return;
        };
        hub.sweep();
    }
}

/// Gives its place at the gate back, also when the task is aborted. The queue
/// behind it is bounded by the number of handshakes.
struct Ticket {
    ticket: u64,
    over: mpsc::UnboundedSender<u64>,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        // Nobody counts any more when the endpoint is gone.
        let _ = self.over.send(self.ticket);
    }
}

/// What it takes to replace the certificate of an endpoint, for all later connections.
struct Certificate {
    hub: Weak<Hub>,
    /// Guards the one in use.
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

/// Replaces the certificate before it expires, and takes one that the operator has placed.
async fn renew(certificate: Arc<Certificate>, dir: PathBuf, period: Duration) {
    let mut told = None;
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
                if let Some(cause) = warning.as_ref().filter(|_| warning != told) {
                    tracing::warn!(%cause, "the certificate needs attention");
                }
                told = warning;
            }
            Ok(Err(error)) => tracing::warn!(cause = %error, "the certificate was not renewed"),
            Err(_) => tracing::error!("the renewal of the certificate panicked"),
        }
    }
}
