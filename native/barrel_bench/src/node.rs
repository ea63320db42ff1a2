//! An endpoint configured like a node's, with its key, certificate and pins in memory.

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::{Duration, SystemTime};

use barrel_quic::endpoint::{Config, Endpoint, OwnSocketRule};
use barrel_quic::identity::Identity;
use barrel_quic::identity::certs;
use barrel_quic::identity::name::{NodeName, PeerName};
use barrel_quic::identity::trust::{Mode, TrustStore};
use barrel_quic::link::Upper;
use barrel_quic::seam::{LinkStats, OpenRequest, StreamEvents};
use barrel_quic::stream::Stream;

use crate::Failure;
use crate::args::Options;

/// The secret that all processes of a run share.
pub(crate) const SECRET: &[u8] = b"barrel_bare measures barrel_quic";

/// The windows and timeouts of a node's default configuration.
const SEND_WINDOW: u64 = 1 << 20;
const RECEIVE_WINDOW: u32 = 2 << 20;
const KEEP_ALIVE: Duration = Duration::from_secs(1);
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A running endpoint.
pub(crate) struct Node {
    endpoint: Endpoint,
}

/// A stream handler that needs its stream once that is open.
pub(crate) trait StreamHandler: StreamEvents {
    /// Called when the stream is open, before any data is delivered.
    fn attach(&self, stream: Stream);
}

impl Node {
    /// Starts an endpoint at an address; port 0 is any.
    ///
    /// # Errors
    /// Nothing is left running.
    pub(crate) fn start(
        at: &SocketAddr,
        name: &str,
        options: &Options,
        upper: Arc<dyn Upper>,
    ) -> Result<Self, Failure> {
        let identity = Identity::generate().map_err(|error| format!("{error:?}"))?;
        let trust =
            TrustStore::shared(None, Mode::Tofu, 1000).map_err(|fault| format!("{fault:?}"))?;
        let config = Config {
            name: PeerName::Member(node_name(name, at)?),
            identity: Arc::new(identity),
            new_key: None,
            hidden: false,
            tokens: None,
            incarnation: 1,
            tls: certs::ephemeral(SystemTime::now()).map_err(|error| error.to_string())?,
            cert_dir: None,
            trust,
            ip: Some(at.ip()),
            device: None,
            ports: vec![at.port()],
            listen: true,
            handshake_timeout: HANDSHAKE_TIMEOUT,
            longest_dial: HANDSHAKE_TIMEOUT,
            longest_hang: HANDSHAKE_TIMEOUT,
            keep_alive: KEEP_ALIVE,
            is_keep_alive_fixed: false,
            idle_timeout: IDLE_TIMEOUT,
            own_sockets: OwnSocketRule::from_environment(),
            icmp_hints: true,
            migration: true,
            path_watchdog: None,
            shutdown_stall_timeout: IDLE_TIMEOUT,
            send_window: SEND_WINDOW,
            receive_window: RECEIVE_WINDOW,
            max_datagram: options.max_datagram,
            congestion: options.congestion,
            threads: 1,
            tunnels: Default::default(),
        };
        let endpoint = Endpoint::start(config, upper).map_err(|error| error.to_string())?;
        Ok(Self { endpoint })
    }

    /// Returns the local address.
    pub(crate) fn address(&self) -> SocketAddr {
        self.endpoint.address()
    }

    /// Opens a stream to the listener at an address, and waits until it is open.
    ///
    /// # Errors
    /// The stream could not be opened.
    pub(crate) fn open<A: StreamHandler>(
        &self,
        to: SocketAddr,
        tag: &'static [u8],
        handler: &Arc<A>,
    ) -> Result<(), Failure> {
        let (opened, answer) = mpsc::channel();
        let failed = opened.clone();
        let attached = Arc::clone(handler);
        let request = OpenRequest {
            name: node_name("bare", &to)?,
            key: None,
            addresses: vec![to],
            secret: SECRET.to_vec(),
            tag: tag.to_vec(),
            timeout: HANDSHAKE_TIMEOUT,
            events: Arc::clone(handler) as _,
        };
        self.endpoint.open(
            request,
            move |stream, _peer| {
                attached.attach(stream);
                // `open` waits for exactly one of the two results.
                let _ = opened.send(Ok(()));
            },
            move |error| {
                let _ = failed.send(Err(error));
            },
        );
        answer
            .recv()?
            .map_err(|error| format!("no stream to {to}: {error}").into())
    }

    /// Returns the statistics of the only link.
    pub(crate) fn link(&self) -> Option<LinkStats> {
        self.endpoint.links().into_iter().next()
    }

    /// Closes all links gracefully.
    pub(crate) fn close(&self) {
        self.endpoint.shut_down(Duration::from_millis(200));
    }
}

fn node_name(name: &str, at: &SocketAddr) -> Result<NodeName, Failure> {
    NodeName::parse(format!("{name}@{}", at.ip()))
        .map_err(|error| format!("no name for {at}: {error:?}").into())
}
