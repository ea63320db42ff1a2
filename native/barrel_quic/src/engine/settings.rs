//! The configuration of an endpoint in quinn's terms.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{
    ClientConfig, EndpointConfig, MtuDiscoveryConfig, ServerConfig, TransportConfig, VarInt,
};
use ring::hmac;

use super::ids::ConnectionIds;
use super::silence::Timeouts;
use super::sizes::PRECISION;
use crate::config::{Config, MAX_HANDSHAKES};
use crate::congestion::{self, Congestion, Meter};
use crate::identity::certs::TlsMaterial;
use crate::identity::tls::{self, TlsSetupError};

/// Bytes that a peer may send on all streams before it is admitted: a hello with room to spare.
const UNAUTHENTICATED_WINDOW: u32 = 16 << 10;

/// Streams that a peer may open before it is admitted: that of its hello, and one that an
/// initiator opens while the answer is on its way.
const UNAUTHENTICATED_STREAMS: u32 = 2;

const QUIC_VERSION: u32 = 1;

/// A packet is lost when a later one is acknowledged and this many round trips have passed. TCP's RACK
/// (RFC 8985) adapts this between 1.25 and 2, which quinn cannot.
const LOST_AFTER_ROUND_TRIPS: f32 = 1.6;

/// A packet is also lost when this many have overtaken it, because quinn discards it then.
const LOST_AFTER_PACKETS: u32 = 130;

/// When large datagrams seem not to arrive, quinn falls back to 1200 bytes, and searches again after
/// this time. A burst of loss can cause that too, and quinn's default is a minute.
const SEARCH_AFTER_LOSS: Duration = Duration::from_secs(3);

/// What the key exchange and the signatures add to the round trip of a handshake on a busy node.
const HANDSHAKE_WORK: Duration = Duration::from_millis(10);

/// An initiator starts a new connection if the peer has not begun its handshake after this time. QUIC
/// repeats its first packet ever more rarely, and the token of a Retry expires after 15 s.
pub(crate) const RESTART_AFTER: Duration = Duration::from_secs(10);

/// How a connection begins.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Start {
    Dial,
    /// The previous connection to this address had no answer, or only a Retry.
    Redial,
    Accept,
    /// Either end, if a former link to this address had that round trip.
    Wake(Duration),
}

impl Start {
    /// The estimate of the round trip until the first acknowledgement. The first flight, of about
    /// 2.5 kB, is repeated after three times this, and then with pauses that double.
    fn initial_rtt(self) -> Duration {
        match self {
            // A NAT may drop the flight until the peer dials back.
            Self::Dial => Duration::from_millis(100),
            // One copy in an attempt. With three, the dials alone keep a slow line too full for an answer.
            Self::Redial => Duration::from_millis(700),
            // As RFC 9002 recommends. On a slow line, earlier copies would delay the hello by seconds.
            Self::Accept => Duration::from_millis(333),
            Self::Wake(rtt) => (rtt + HANDSHAKE_WORK).min(Self::Accept.initial_rtt()),
        }
    }
}

/// The settings of new connections.
pub(super) struct Settings {
    pub(super) receive_window: u32,
    send_window: u64,
    /// Guards the timeouts, which also apply to existing connections.
    pub(super) timeouts: Mutex<Timeouts>,
    /// The idle timeout before a peer is admitted.
    pub(super) handshake_timeout: Duration,
    max_datagram: u16,
    congestion: Congestion,
    protocols: &'static [&'static [u8]],
    /// Guards the configurations that hold the certificate.
    tls: Mutex<(ServerConfig, ClientConfig)>,
}

impl Settings {
    pub(super) fn new(config: &Config) -> Result<Self, TlsSetupError> {
        let protocols = match config.tokens {
            Some(_) => tls::WITH_TOKEN,
            None => tls::WITHOUT_TOKEN,
        };
        let mut server = ServerConfig::with_crypto(tls::server_crypto(&config.tls, protocols)?);
        server
            .migration(config.migration)
            .max_incoming(MAX_HANDSHAKES)
            .incoming_buffer_size(16 << 10)
            .incoming_buffer_size_total(4 << 20);
        let client = ClientConfig::new(tls::client_crypto(&config.tls, protocols)?);
        Ok(Self {
            receive_window: config.receive_window,
            send_window: config.send_window,
            timeouts: Mutex::new(Timeouts {
                keep_alive: config.keep_alive,
                idle: config.idle_timeout,
            }),
            handshake_timeout: config.handshake_timeout,
            max_datagram: config.max_datagram,
            congestion: config.congestion,
            protocols,
            tls: Mutex::new((server, client)),
        })
    }

    pub(super) fn set_certificate(&self, material: &TlsMaterial) -> Result<(), TlsSetupError> {
        let crypto = (
            tls::server_crypto(material, self.protocols)?,
            tls::client_crypto(material, self.protocols)?,
        );
        let (server, client) = &mut *self.tls.lock();
        server.crypto = crypto.0;
        *client = ClientConfig::new(crypto.1);
        Ok(())
    }

    pub(super) fn server(&self) -> ServerConfig {
        self.tls.lock().0.clone()
    }

    pub(super) fn client(&self) -> ClientConfig {
        self.tls.lock().1.clone()
    }

    /// The transport of one connection, which starts with a `known` datagram size.
    pub(super) fn transport(
        &self,
        start: Start,
        meter: &Arc<Meter>,
        known: Option<u16>,
    ) -> Arc<TransportConfig> {
        let mut transport = TransportConfig::default();
        let mut search = MtuDiscoveryConfig::default();
        let full = known.filter(|size| self.max_datagram.saturating_sub(*size) <= PRECISION);
        search
            .upper_bound(full.unwrap_or(self.max_datagram))
            .black_hole_cooldown(SEARCH_AFTER_LOSS);
        if let Some(size) = known {
            transport.initial_mtu(size);
        }
        let controllers = congestion::Factory::new(self.congestion, Arc::clone(meter));
        transport
            // See `silence`. quinn still applies a timeout that the peer announces.
            .max_idle_timeout(None)
            .initial_rtt(start.initial_rtt())
            .packet_threshold(LOST_AFTER_PACKETS)
            .time_threshold(LOST_AFTER_ROUND_TRIPS)
            .congestion_controller_factory(Arc::new(controllers))
            .mtu_discovery_config(Some(search))
            .send_window(self.send_window)
            .stream_receive_window(VarInt::from_u32(self.receive_window))
            .receive_window(VarInt::from_u32(UNAUTHENTICATED_WINDOW))
            .max_concurrent_bidi_streams(VarInt::from_u32(UNAUTHENTICATED_STREAMS))
            .max_concurrent_uni_streams(VarInt::from_u32(0))
            .datagram_receive_buffer_size(None);
        Arc::new(transport)
    }
}

#[cfg(test)]
impl Settings {
    /// The default settings of a node.
    pub(super) fn with_defaults(material: &TlsMaterial, congestion: Congestion) -> Self {
        let server = ServerConfig::with_crypto(
            tls::server_crypto(material, tls::WITHOUT_TOKEN).expect("TLS"),
        );
        let client =
            ClientConfig::new(tls::client_crypto(material, tls::WITHOUT_TOKEN).expect("TLS"));
        Self {
            protocols: tls::WITHOUT_TOKEN,
            receive_window: 8 << 20,
            send_window: 8 << 20,
            timeouts: Mutex::new(Timeouts {
                keep_alive: Duration::from_secs(1),
                idle: Duration::from_secs(5),
            }),
            handshake_timeout: Duration::from_secs(10),
            max_datagram: 8900,
            congestion,
            tls: Mutex::new((server, client)),
        }
    }
}

pub(super) fn endpoint_config(config: &Config) -> EndpointConfig {
    // Both keys survive a restart. A packet for a connection of the former process gets a stateless
    // reset that the peer accepts (RFC 9000 section 10.3).
    let key = |purpose: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, &config.identity.derive(purpose));
    let ids = key(b"connection ids");
    let mut endpoint = EndpointConfig::new(Arc::new(key(b"stateless reset")));
    endpoint.cid_generator(move || Box::new(ConnectionIds::new(ids.clone())));
    // All peers of a restarted node need a reset at once. A reset amplifies nothing: it is shorter
    // than the packet that it answers, which must have a connection id of this node.
    endpoint.min_reset_interval(Duration::ZERO);
    // Only RFC 9000. By default quinn also offers the drafts before it.
    endpoint.supported_versions(vec![QUIC_VERSION]);
    // A datagram without the fixed bit is not QUIC, see `challenge`.
    endpoint.grease_quic_bit(false);
    // Refuses only sizes under 1200, which the configuration excludes.
    let _ = endpoint.max_udp_payload_size(config.max_datagram.max(1472));
    endpoint
}
