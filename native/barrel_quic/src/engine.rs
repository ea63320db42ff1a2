//! Drives quinn's protocol state machines. Each connection has one lock, and a datagram reaches the
//! layer above by plain function calls, without a future in between.
//!
//! ```text
//! socket ─► reader ─┐
//! socket ─► reader ─┴► router ─► mailbox of a connection ─► turn ─► pump ◄─► StreamEvents
//!                                                             └───► socket
//! ```
//!
//! A *turn* does all pending work of a connection: it handles datagrams, delivers data and sends. Each
//! connection has a task that takes its turns and owns its timer. A scheduler of the VM may take a turn
//! too, under three rules:
//!
//! 1. It only tries the lock. If that fails it wakes the task, which waits for the lock.
//! 2. Its turn is limited in bytes. It wakes the task for the rest.
//! 3. It serves only streams that are [direct](Stream::set_direct).
//!
//! The lock of the router and that of a connection are never held together.
//!
//! # Terms
//!
//! - *reader*: the state with which one thread at a time reads a socket.
//! - *watch*: the right of a driver port to read a socket on the schedulers.

mod addresses;
mod bulk_links;
mod close_repeat;
mod connection;
mod credit;
mod delayed_ack;
mod halves;
mod handle;
mod ids;
#[cfg(test)]
mod line_tests;
mod outlet;
mod pending;
mod pipes;
mod pump;
mod quic;
mod reader;
mod readers;
mod reassembly;
mod receive_window;
mod router;
mod sender;
mod settings;
mod silence;
mod sizes;
mod small_probes;
mod socket_task;
mod state;
mod task;
mod timer;
mod tunnelled;
mod turn;
mod watcher;
mod workers;

use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quinn_proto::{ConnectError, ConnectionHandle, Incoming};
use tokio::sync::Notify;

use self::bulk_links::BulkLinks;
pub(crate) use self::close_repeat::MAX_CLOSE_TIME;
pub(crate) use self::connection::Connection;
pub(crate) use self::halves::{RecvStream, SendStream, Source, into_control};
pub(crate) use self::handle::serve;
pub use self::handle::{OWN_TAGS, Stream};
pub(crate) use self::pipes::{Loan, Pipes};
use self::readers::Readers;
use self::router::Router;
use self::settings::Settings;
pub(crate) use self::settings::{RESTART_AFTER, Start};
pub use self::silence::SILENT_AFTER;
use self::silence::Silence;
use self::sizes::{Search, Sizes};
use self::state::State;
pub(crate) use self::turn::Core;
use self::watcher::Watches;
pub use self::watcher::{Demand, Watch};
use self::workers::Workers;
pub(crate) use self::workers::configure_runtime;
use crate::config::{Config, StartError};
use crate::congestion::Meter;
use crate::identity::certs::TlsMaterial;
use crate::identity::key_exchange;
use crate::identity::tls::{self, TlsSetupError};
use crate::seam::Code;
use crate::socket::EndpointSocket;
use crate::util::panics::catch_panic_async;

/// All connections of an endpoint.
pub(crate) struct Engine {
    socket: Arc<EndpointSocket>,
    settings: Settings,
    readers: Arc<Readers>,
    /// Guards the connection ids and the attempts.
    router: Mutex<Router>,
    /// Guards the datagram sizes of known paths.
    sizes: Mutex<Sizes>,
    watches: Watches,
    /// Guards the latest bulk turns.
    bulk_links: Mutex<BulkLinks>,
    workers: Workers,
    /// A connection attempt has arrived, or the endpoint has failed.
    attempted: Notify,
    /// A closed connection has nothing more to send.
    settled: Notify,
}

impl Engine {
    /// Starts to read the socket, on the current runtime.
    ///
    /// # Errors
    /// The certificate cannot be used.
    pub(crate) fn start(
        config: &Config,
        socket: Arc<EndpointSocket>,
    ) -> Result<Arc<Self>, StartError> {
        let settings = Settings::new(config).map_err(|error| StartError::Tls(error.to_string()))?;
        let endpoint = quinn_proto::Endpoint::new(
            Arc::new(settings::endpoint_config(config)),
            config.listen.then(|| Arc::new(settings.server())),
            !socket.may_fragment(),
            None,
        );
        let engine = Arc::new(Self {
            readers: Readers::new(Arc::clone(socket.paths().main())),
            socket,
            settings,
            router: Mutex::new(Router::new(endpoint, config.listen)),
            sizes: Mutex::new(Sizes::new(config.max_datagram)),
            watches: Watches::new(),
            bulk_links: Mutex::default(),
            workers: Workers::new(),
            attempted: Notify::new(),
            settled: Notify::new(),
        });
        socket_task::start(&engine);
        Ok(engine)
    }

    /// Ends [`next_attempt`](Self::next_attempt), and with it the endpoint.
    fn fail(&self) {
        self.router.lock().failed = true;
        self.attempted.notify_one();
    }

    /// Uses this certificate for all later connections.
    ///
    /// # Errors
    /// The certificate cannot be used. The previous one stays in use.
    pub(crate) fn set_certificate(&self, material: &TlsMaterial) -> Result<(), TlsSetupError> {
        self.settings.set_certificate(material)
    }

    /// Changes the idle timeout of all connections.
    pub(crate) fn set_idle_timeout(&self, timeout: Duration) {
        self.settings.timeouts.lock().idle = timeout;
    }

    /// Starts the handshake of an initiator.
    ///
    /// # Errors
    /// The address cannot be dialled, or the endpoint is closing.
    pub(crate) fn connect(
        self: &Arc<Self>,
        remote: SocketAddr,
        start: Start,
    ) -> Result<Connection, ConnectError> {
        let (now, meter) = (Instant::now(), Arc::default());
        let search = self.sizes.lock().plan_search(now, remote);
        let mut config = self.settings.client();
        let known = search.known();
        config.transport_config(self.settings.transport(start, &meter, known));
        let mut router = self.router.lock();
        if router.closed {
            return Err(ConnectError::EndpointStopping);
        }
        let created = (router.endpoint).connect(now, config, remote, tls::SERVER_NAME)?;
        Ok(self.register(&mut router, created, false, meter, search))
    }

    /// Waits for a connection attempt, which the caller must accept, retry or ignore. `None`: the
    /// endpoint has failed.
    ///
    /// # Cancel safety
    /// No attempt is lost.
    pub(crate) async fn next_attempt(&self) -> Option<Incoming> {
        loop {
            {
                let mut router = self.router.lock();
                if router.failed {
                    return None;
                }
                if let Some(attempt) = router.attempts.pop_front() {
                    return Some(*attempt);
                }
            }
            self.attempted.notified().await;
        }
    }

    /// Starts the handshake of an acceptor. `None`: the first packet is invalid.
    pub(crate) fn accept(self: &Arc<Self>, attempt: Incoming, start: Start) -> Option<Connection> {
        let (now, meter) = (Instant::now(), Arc::default());
        let search = self.sizes.lock().plan_search(now, attempt.remote_address());
        let mut config = self.settings.server();
        let known = search.known();
        config.transport_config(self.settings.transport(start, &meter, known));
        let (mut router, mut buffer) = (self.router.lock(), Vec::new());
        if !router.listening {
            router.endpoint.ignore(attempt);
            return None;
        }
        let config = Some(Arc::new(config));
        let (accepted, is_post_quantum) = key_exchange::observe(|| {
            let accepted = router.endpoint.accept(attempt, now, &mut buffer, config);
            accepted.map_err(|error| error.response)
        });
        match accepted {
            Ok(created) => {
                Some(self.register(&mut router, created, is_post_quantum, meter, search))
            }
            Err(response) => {
                self.socket.send_or_drop(&response?, &buffer);
                None
            }
        }
    }

    /// Asks the sender to prove its address first.
    pub(crate) fn retry(&self, attempt: Incoming) {
        let (mut router, mut buffer) = (self.router.lock(), Vec::new());
        match router.endpoint.retry(attempt, &mut buffer) {
            Ok(transmit) => self.socket.send_or_drop(&transmit, &buffer),
            Err(error) => router.endpoint.ignore(error.into_incoming()),
        }
    }

    /// Drops an attempt without an answer.
    pub(crate) fn ignore(&self, attempt: Incoming) {
        self.router.lock().endpoint.ignore(attempt);
    }

    fn register(
        self: &Arc<Self>,
        router: &mut Router,
        (handle, quic): (ConnectionHandle, quinn_proto::Connection),
        is_post_quantum: bool,
        meter: Arc<Meter>,
        search: Search,
    ) -> Connection {
        let silence = Silence::new(Instant::now(), *self.settings.timeouts.lock());
        let core = Core::new(
            self,
            State::new(quic, is_post_quantum, meter, search, silence),
        );
        router.connections.insert(handle, Arc::clone(&core));
        let task = task::run(Arc::clone(self), handle, Arc::clone(&core));
        let engine = Arc::clone(self);
        tokio::spawn(async move {
            // Turns catch their own panics, so this one comes from the router.
            if catch_panic_async("connection", task).await.is_err() {
                engine.fail();
            }
        });
        Connection::new(core)
    }

    /// Accepts no more connections.
    pub(crate) fn stop_listening(&self) {
        let mut router = self.router.lock();
        router.listening = false;
        router.endpoint.set_server_config(None);
    }

    /// Closes every connection, and waits until the peers have answered and the VM has released the
    /// sockets.
    ///
    /// # Cancel safety
    /// The connections stay closed.
    pub(crate) async fn close(&self) {
        self.close_watches();
        let cores = self.router.lock().close();
        for core in &cores {
            core.close(Code::Shutdown);
        }
        loop {
            let mut settled = pin!(self.settled.notified());
            settled.as_mut().enable();
            if cores.iter().all(|core| core.is_settled()) && self.watches.are_released() {
                return;
            }
            settled.await;
        }
    }

    /// Sends CONNECTION_CLOSE on every connection from the calling thread, for a crashing VM. Its other
    /// threads may be suspended while they hold a lock, so no wait goes beyond `deadline`. Then calls
    /// `close` for each socket.
    pub(crate) fn abort(&self, deadline: Instant, close: impl Fn(BorrowedFd<'_>)) {
        self.watches.close();
        let router = self.router.try_lock_until(deadline);
        for core in router.map(|mut router| router.close()).unwrap_or_default() {
            core.abort(self, deadline);
        }
        self.readers.for_each_socket(deadline, close);
    }
}
