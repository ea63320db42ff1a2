//! The I/O thread: its runtime, and the background tasks of an endpoint.

use std::net::SocketAddr;
use std::sync::mpsc as std_mpsc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::accept::accept_loop;
use super::accept_tcp::accept_tcp;
use super::certificate::{Certificate, renew_periodically};
use super::{Config, StartError};
use crate::engine::{Engine, configure_runtime};
use crate::link::Upper;
use crate::link::hub::{Hub, maintain_token_files};
use crate::socket::icmp::Icmp;
use crate::socket::paths::Paths;
use crate::socket::{self, EndpointSocket, tcp};
use crate::util::panics::{catch_panic, catch_panic_async};

/// Pause after each closed-port report, so that a flood of forged reports costs little.
const ICMP_PAUSE: Duration = Duration::from_millis(5);

/// Interval between sweeps of unused sockets. A socket is closed by the second sweep that finds it
/// unused, when the datagrams in flight to it have arrived.
const SWEEP_INTERVAL: Duration = Duration::from_secs(3);

/// How long the shutdown waits for the other threads of the runtime.
const RUNTIME_SHUTDOWN: Duration = Duration::from_millis(50);

/// A thread of a new runtime that has not run within this time was refused by the system.
const THREAD_START: Duration = Duration::from_secs(10);

/// What the I/O thread returns to [`Endpoint::start`](super::Endpoint::start).
pub(super) type Started = (
    Arc<Hub>,
    Handle,
    SocketAddr,
    Option<usize>,
    (Option<u16>, Arc<socket::Counters>, Arc<Certificate>),
);

pub(super) fn run_io_thread(
    config: Config,
    upper: Arc<dyn Upper>,
    report_start: std_mpsc::SyncSender<Result<Started, StartError>>,
    mut stop: mpsc::Receiver<()>,
) {
    let runtime = match start_runtime(config.threads) {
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
                        let _ = catch_panic("endpoint", || upper.failed(&reason));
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

/// Builds the runtime and starts one thread of its blocking pool. That thread never ends, so a
/// handshake can read the trust store while the system refuses new threads.
fn start_runtime(threads: usize) -> std::io::Result<tokio::runtime::Runtime> {
    let refused = || std::io::Error::other("a thread cannot be started");
    // tokio panics if its first thread is refused, and queues the work of a later one.
    let start = || {
        let runtime = build_runtime(threads)?;
        let (report, started) = std_mpsc::sync_channel(1);
        runtime.spawn_blocking(move || report.send(()));
        if started.recv_timeout(THREAD_START).is_err() {
            runtime.shutdown_background();
            return Err(refused());
        }
        Ok(runtime)
    };
    std::panic::catch_unwind(start).unwrap_or_else(|_| Err(refused()))
}

fn build_runtime(threads: usize) -> std::io::Result<tokio::runtime::Runtime> {
    let mut builder = if threads > 1 {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(threads);
        builder
    } else {
        tokio::runtime::Builder::new_current_thread()
    };
    configure_runtime(&mut builder)
        .thread_name("barrel io")
        .max_blocking_threads(4)
        .thread_keep_alive(Duration::MAX)
        .build()
}

/// Binds the socket and starts the engine, the hub and the background tasks. Also returns the accept
/// loop, which ends only when the endpoint fails.
fn start_tasks(
    config: &Config,
    upper: Arc<dyn Upper>,
) -> Result<(Started, impl Future<Output = String> + use<>), StartError> {
    let bound = socket::bind_on(config.device.as_deref(), config.ip, &config.ports)
        .map_err(StartError::Bind)?;
    let (address, small_buffer) = (bound.address, bound.small_buffer);
    let socket = EndpointSocket::new(bound, config.icmp_hints, config.own_sockets)
        .map_err(StartError::System)?;
    let socket = Arc::new(socket);
    let paths = Arc::clone(socket.paths());
    let listen = |port| {
        let listener = tcp::listen(paths.main(), port, config.ip.is_none());
        listener.map_err(|cause| StartError::BindTcp(port, cause))
    };
    let tcp_port = config.tunnels.tcp_port.filter(|_| config.listen);
    let listener = tcp_port.map(listen).transpose()?;
    let tcp_port =
        (listener.as_ref()).and_then(|listener| Some(listener.local_addr().ok()?.port()));
    paths.forwarding().set_rate(config.tunnels.relay_rate);
    let engine = Engine::start(config, Arc::clone(&socket))?;
    let hub = Hub::new(config, engine, Arc::clone(&paths), upper);
    if let Some(listener) = listener {
        // A panic is logged, and closes the port.
        let accepting = accept_tcp(listener, Arc::clone(&hub), Arc::clone(&paths));
        tokio::spawn(catch_panic_async("accept tcp", accepting));
    }
    // A panic is logged. Other members must then search for a relay.
    tokio::spawn(catch_panic_async("relays", Arc::clone(&hub).keep_relays()));
    tokio::spawn(catch_panic_async(
        "entrances",
        Arc::clone(&hub).keep_entrances(),
    ));
    let certificate = Arc::new(Certificate {
        hub: Arc::downgrade(&hub),
        chain: Mutex::new(config.tls.chain.clone()),
    });
    if let Some((dir, period)) = &config.cert_dir {
        // A panic is logged; the certificate in use stays.
        let renewal = renew_periodically(Arc::clone(&certificate), dir.clone(), *period);
        tokio::spawn(catch_panic_async("renewal", renewal));
    }
    if let Some(tokens) = &config.tokens {
        // A panic is logged. Each link still checks the token of its peer.
        let recheck = Hub::recheck_members(Arc::downgrade(&hub), Arc::clone(tokens));
        tokio::spawn(catch_panic_async("tokens", recheck));
        let upkeep = maintain_token_files(Arc::clone(tokens));
        tokio::spawn(catch_panic_async("token files", upkeep));
    }
    let shared = (tcp_port, Arc::clone(socket.counters()), certificate);
    if let Some(icmp) = paths.icmp().cloned() {
        // A panic is logged; a dead peer is noticed by the idle timeout then.
        tokio::spawn(catch_panic_async(
            "hints",
            forward_closed_ports(icmp, Arc::downgrade(&hub)),
        ));
    }
    // A panic is logged. Unused sockets then stay open.
    tokio::spawn(catch_panic_async(
        "sweep",
        sweep(paths, Arc::downgrade(&hub)),
    ));
    let serve = {
        let hub = Arc::clone(&hub);
        async move {
            match catch_panic_async("accept", accept_loop(hub)).await {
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

/// Passes closed-port reports to the hub. Ends when the hub is gone.
async fn forward_closed_ports(icmp: Arc<Icmp>, hub: Weak<Hub>) {
    loop {
        let report = icmp.port_closed().await;
        let Some(hub) = hub.upgrade() else {
            return;
        };
        hub.port_closed(report);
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
