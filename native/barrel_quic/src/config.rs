//! The configuration of an endpoint, and the errors of its start.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::congestion::Congestion;
use crate::identity::Identity;
use crate::identity::certs::TlsMaterial;
use crate::identity::name::PeerName;
use crate::identity::newkey::NewKey;
use crate::identity::token::TokenTrust;
use crate::identity::trust::TrustStore;
use crate::socket;
use crate::socket::own::OwnSocketRule;

/// Most handshakes under way.
pub const MAX_HANDSHAKES: usize = 256;

/// Everything an endpoint needs to start.
pub struct Config {
    /// Node name of a member, host part of a client.
    pub name: PeerName,
    /// The key of this node.
    pub identity: Arc<Identity>,
    /// Set if the key is new and not yet written to disk.
    pub new_key: Option<Arc<NewKey>>,
    /// The node is hidden. Until it joins a cluster, it asks its peers not to pin its key.
    pub hidden: bool,
    /// Grows with every start.
    pub incarnation: u64,
    /// Certificate and key for TLS.
    pub tls: TlsMaterial,
    /// The certificate's directory, and the interval at which the certificate is renewed or reloaded
    /// from it. `None` if the certificate exists only in memory.
    pub cert_dir: Option<(PathBuf, Duration)>,
    /// The trusted keys.
    pub trust: Arc<TrustStore>,
    /// The token of this node and the revocations, if it has a token.
    pub tokens: Option<Arc<TokenTrust>>,
    /// Address to bind; `None` is every address of both IP versions.
    pub ip: Option<IpAddr>,
    /// The network interface to which all sockets are bound. Linux only.
    pub device: Option<String>,
    /// Ports to try, in order; 0 is any free port.
    pub ports: Vec<u16>,
    /// Accept connections.
    pub listen: bool,
    /// An acceptor's time limit for the TLS handshake, and again for the hello. An initiator allows a
    /// silence of this length.
    pub handshake_timeout: Duration,
    /// Time limit of a dial whose peer keeps answering.
    pub longest_dial: Duration,
    /// How long a dial waits for a peer that answers while its VM does not.
    pub longest_hang: Duration,
    /// Interval of keep-alive packets on a silent link.
    pub keep_alive: Duration,
    /// That interval also holds for the links whose peer other members watch.
    pub is_keep_alive_fixed: bool,
    /// The longest outage that a link survives.
    pub idle_timeout: Duration,
    /// Start a liveness check when ICMP reports a peer's port as closed.
    pub icmp_hints: bool,
    /// The paths that get a socket of their own.
    pub own_sockets: OwnSocketRule,
    /// Either end of a link may migrate to another address.
    pub migration: bool,
    /// Silence after which this end of a link is moved to another port; `None`: never.
    pub path_watchdog: Option<Duration>,
    /// How long the [shutdown](crate::endpoint::Endpoint::shut_down) waits for a peer that reads nothing.
    pub shutdown_stall_timeout: Duration,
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
    /// TCP and relays.
    pub tunnels: TunnelConfig,
}

/// How an endpoint helps where direct UDP does not work.
#[derive(Clone, Debug, Default)]
pub struct TunnelConfig {
    /// Accept datagrams over TCP at this port; 0 is any free port.
    pub tcp_port: Option<u16>,
    /// Forward the datagrams of other nodes.
    pub relay: bool,
    /// Most bytes forwarded in a second.
    pub relay_rate: Option<u64>,
    /// The host and the TCP port through which all links are dialled.
    pub via: Option<(String, u16)>,
}

/// Why an endpoint did not start. Nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// No port of the list could be bound.
    #[error("{0}")]
    Bind(socket::BindError),
    /// The TCP port could not be bound.
    #[error("cannot bind TCP port {0} (tcp_port): {1}")]
    BindTcp(u16, std::io::Error),
    /// The operating system refused a thread, a runtime or a socket option.
    #[error("the system refused: {0}")]
    System(std::io::Error),
    /// The certificate cannot be used.
    #[error("TLS: {0}")]
    Tls(String),
}

/// How long one address may take to answer. 4 s by default, independent of the idle timeout: the
/// caller has other addresses to try within `net_setuptime` (7 s).
pub(crate) fn attempt_time(handshake_timeout: Duration) -> Duration {
    handshake_timeout * 2 / 5
}
