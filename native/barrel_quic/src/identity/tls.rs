//! The TLS 1.3 configuration for QUIC.
//!
//! Both sides accept any certificate, because a node is identified by its Ed25519 key, which the
//! hello proves. The handshake signature *is* verified against the presented certificate. That
//! fixes the two ends of the session, and only they know the exporter to which the hello is bound.
//!
//! Disabled on purpose: TLS 1.2; session tickets and resumption, because every connection is
//! authenticated in full; 0-RTT, because its data could be replayed; node names in the
//! ClientHello, because it is not encrypted.

use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme,
};

use crate::identity::certs::TlsMaterial;
use crate::identity::hello::EXPORTER_SIZE;
use crate::identity::key_exchange::X25519MlKem768;

/// The application protocol with the hello that proves the secret.
pub const ALPN: &[u8] = b"barrel-p2p/1";

/// The application protocol with the hello that shows a token.
pub const ALPN_TOKEN: &[u8] = b"barrel-p2p/3";

/// The protocols of a node without a token.
pub const WITHOUT_TOKEN: &[&[u8]] = &[ALPN];

/// The protocols of a node with a token, the preferred one first. It names [`ALPN`] even if it
/// exchanges no such hello, so that both ends learn why they get no link.
pub const WITH_TOKEN: &[&[u8]] = &[ALPN_TOKEN, ALPN];

/// The server name that every initiator sends. It is the same for all nodes, so that it reveals
/// nothing to an eavesdropper.
pub const SERVER_NAME: &str = "barrel-p2p";

/// Label of the exporter that a hello is bound to. Labels with this prefix need no registration
/// (RFC 5705).
const EXPORTER_LABEL: &[u8] = b"EXPERIMENTAL barrel_p2p hello";

/// Why TLS cannot be set up with a certificate.
#[derive(Debug, thiserror::Error)]
pub enum TlsSetupError {
    /// rustls refuses the certificate or the key.
    #[error(
        "TLS refuses the certificate or its key: {0}; replace the pair, or remove it to have one generated"
    )]
    Material(#[from] rustls::Error),
    /// The crypto provider lacks the cipher suite for QUIC's Initial packets.
    #[error("the library was built without AES-128-GCM; build it again from source")]
    NoInitialSuite,
}

/// The connection has no exporter: its handshake is not complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the TLS handshake of the connection is not complete; dial again")]
pub struct NoExporter;

/// Builds the TLS configuration of the acceptor.
pub fn server_crypto(
    material: &TlsMaterial,
    protocols: &[&[u8]],
) -> Result<Arc<QuicServerConfig>, TlsSetupError> {
    let provider = provider();
    let mut config = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(Arc::new(AnyChain { provider }))
        .with_single_cert(material.chain.clone(), material.key.clone_key())?;
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    let quic = QuicServerConfig::try_from(config).map_err(|_| TlsSetupError::NoInitialSuite)?;
    Ok(Arc::new(quic))
}

/// Builds the TLS configuration of the initiator.
pub fn client_crypto(
    material: &TlsMaterial,
    protocols: &[&[u8]],
) -> Result<Arc<QuicClientConfig>, TlsSetupError> {
    let provider = provider();
    let mut config = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyChain { provider }))
        .with_client_auth_cert(material.chain.clone(), material.key.clone_key())?;
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    let quic = QuicClientConfig::try_from(config).map_err(|_| TlsSetupError::NoInitialSuite)?;
    Ok(Arc::new(quic))
}

/// A connection whose TLS session exports keys (RFC 5705).
pub trait KeyingMaterial {
    /// Fills `output` with the key for `label`.
    fn export(&self, output: &mut [u8], label: &[u8]) -> Result<(), NoExporter>;
}

impl KeyingMaterial for quinn::Connection {
    fn export(&self, output: &mut [u8], label: &[u8]) -> Result<(), NoExporter> {
        let exported = self.export_keying_material(output, label, b"");
        exported.map_err(|_| NoExporter)
    }
}

/// Returns the exporter for the hello: a value that only the two ends of this TLS session know.
pub fn exporter(connection: &impl KeyingMaterial) -> Result<[u8; EXPORTER_SIZE], NoExporter> {
    export(connection, EXPORTER_LABEL)
}

/// Exports a session-bound value for the given label.
pub(crate) fn export<const N: usize>(
    connection: &impl KeyingMaterial,
    label: &[u8],
) -> Result<[u8; N], NoExporter> {
    let mut value = [0; N];
    connection.export(&mut value, label)?;
    Ok(value)
}

#[allow(
    deprecated,
    reason = "the provider is deprecated for its lack of the key exchange that is added here"
)]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    use rustls::crypto::ring::{default_provider, kx_group};
    Arc::new(CryptoProvider {
        // A classical group gives no link. It lets TLS succeed, so that both ends learn why.
        // Without P-384: rustls prefers it to X25519 in any position, and it costs more than all other
        // cryptography of a handshake together.
        kx_groups: vec![&X25519MlKem768, kx_group::X25519, kx_group::SECP256R1],
        ..default_provider()
    })
}

/// Accepts any certificate, and checks that its key signed the handshake.
#[derive(Debug)]
struct AnyChain {
    provider: Arc<CryptoProvider>,
}

impl AnyChain {
    fn verify(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, signature, algorithms)
    }

    fn schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

fn tls12() -> Result<HandshakeSignatureValid, rustls::Error> {
    Err(rustls::PeerIncompatible::Tls13RequiredForQuic.into())
}

impl ServerCertVerifier for AnyChain {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        tls12()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes()
    }
}

impl ClientCertVerifier for AnyChain {
    fn client_auth_mandatory(&self) -> bool {
        true
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        tls12()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verify(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes()
    }
}

impl TlsSetupError {
    /// The error code for Erlang.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Material(_) => "tls_material",
            Self::NoInitialSuite => "tls_no_suite",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::certs;
    use quinn::{Connection, ConnectionError, Endpoint};
    use rustls::NamedGroup;
    use rustls::client::ResolvesClientCert;
    use rustls::server::{ClientHello, ResolvesServerCert};
    use rustls::sign::CertifiedKey;
    use std::net::{Ipv4Addr, SocketAddr};
    use std::time::{Duration, SystemTime};

    /// Time limit of a test, far longer than a handshake.
    const DEADLINE: Duration = Duration::from_secs(20);

    fn material() -> TlsMaterial {
        certs::ephemeral(SystemTime::now()).unwrap()
    }

    /// Shows the certificate of one node and signs with the key of another.
    #[derive(Debug)]
    struct Impostor(Arc<CertifiedKey>);

    impl Impostor {
        fn new() -> Arc<Self> {
            let load =
                |m: &TlsMaterial| provider().key_provider.load_private_key(m.key.clone_key());
            let (victim, own) = (material(), material());
            Arc::new(Self(Arc::new(CertifiedKey::new(
                victim.chain,
                load(&own).unwrap(),
            ))))
        }
    }

    impl ResolvesServerCert for Impostor {
        fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
            Some(self.0.clone())
        }
    }

    impl ResolvesClientCert for Impostor {
        fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
            Some(self.0.clone())
        }

        fn has_certs(&self) -> bool {
            true
        }
    }

    /// Our client configuration with other ALPN values, and client authentication set by `auth`.
    fn custom_client(
        auth: impl FnOnce(
            rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert>,
        ) -> ClientConfig,
        alpn: &[&[u8]],
    ) -> Arc<QuicClientConfig> {
        let provider = provider();
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyChain { provider }));
        let mut config = auth(builder);
        config.alpn_protocols = alpn.iter().map(|p| p.to_vec()).collect();
        Arc::new(config.try_into().unwrap())
    }

    fn with_own_cert(
        builder: rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert>,
    ) -> ClientConfig {
        let own = material();
        builder.with_client_auth_cert(own.chain, own.key).unwrap()
    }

    fn custom_server(
        resolver: Arc<dyn ResolvesServerCert>,
        alpn: &[&[u8]],
    ) -> Arc<QuicServerConfig> {
        let provider = provider();
        let mut config = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_client_cert_verifier(Arc::new(AnyChain { provider }))
            .with_cert_resolver(resolver);
        config.alpn_protocols = alpn.iter().map(|p| p.to_vec()).collect();
        Arc::new(config.try_into().unwrap())
    }

    /// A resolver whose key matches its certificate, for the ALPN tests.
    fn honest() -> Arc<dyn ResolvesServerCert> {
        let own = material();
        let key = CertifiedKey::from_der(own.chain, own.key, &provider()).unwrap();
        Arc::new(Impostor(Arc::new(key)))
    }

    struct Handshake {
        dialled: Result<Connection, ConnectionError>,
        accepted: Result<Connection, ConnectionError>,
        // Keeps the connections alive.
        _endpoints: [Endpoint; 2],
    }

    impl Handshake {
        /// Waits until both ends have failed, and checks that one error contains `word`.
        async fn refusal(self, word: &str) {
            // The initiator's handshake completes before its certificate is checked, so the
            // refusal arrives as a close of the connection.
            let initiator = match self.dialled {
                Ok(connection) => connection.closed().await,
                Err(error) => error,
            };
            let acceptor = match self.accepted {
                Ok(connection) => connection.closed().await,
                Err(error) => error,
            };
            let errors = format!("{initiator} / {acceptor}");
            assert!(errors.contains(word), "{errors}");
        }
    }

    async fn run_handshake(
        server: Arc<QuicServerConfig>,
        client: Arc<QuicClientConfig>,
    ) -> Handshake {
        let local = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let listener = Endpoint::server(quinn::ServerConfig::with_crypto(server), local).unwrap();
        let initiator = Endpoint::client(local).unwrap();
        let connecting = initiator
            .connect_with(
                quinn::ClientConfig::new(client),
                listener.local_addr().unwrap(),
                SERVER_NAME,
            )
            .unwrap();
        let accept = async { listener.accept().await.unwrap().accept()?.await };
        let (dialled, accepted) = tokio::join!(connecting, accept);
        Handshake {
            dialled,
            accepted,
            _endpoints: [listener, initiator],
        }
    }

    fn run(test: impl Future<Output = ()>) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            tokio::time::timeout(DEADLINE, test)
                .await
                .expect("the test hangs");
        });
    }

    fn ours() -> (Arc<QuicServerConfig>, Arc<QuicClientConfig>) {
        (
            server_crypto(&material(), WITHOUT_TOKEN).unwrap(),
            client_crypto(&material(), WITHOUT_TOKEN).unwrap(),
        )
    }

    /// The key exchange that an acceptor completes from the first ClientHello.
    fn first_key_exchange(
        initiator: Arc<CryptoProvider>,
        acceptor: Arc<CryptoProvider>,
    ) -> Option<NamedGroup> {
        let material = material();
        let server = ServerConfig::builder_with_provider(acceptor)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(material.chain, material.key)
            .unwrap();
        let client = ClientConfig::builder_with_provider(initiator)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let name = SERVER_NAME.try_into().unwrap();
        let mut client = rustls::ClientConnection::new(client.into(), name).unwrap();
        let mut server = rustls::ServerConnection::new(server.into()).unwrap();
        let mut hello = Vec::new();
        client.write_tls(&mut hello).unwrap();
        server.read_tls(&mut hello.as_slice()).unwrap();
        server.process_new_packets().unwrap();
        Some(server.negotiated_key_exchange_group()?.name())
    }

    #[test]
    fn two_nodes_agree_on_a_post_quantum_key_in_the_first_flight() {
        let group = first_key_exchange(provider(), provider());
        assert_eq!(group, Some(NamedGroup::X25519MLKEM768));
    }

    #[test]
    fn a_node_without_ml_kem_gets_x25519_in_the_first_flight_in_both_roles() {
        let mut classical = Arc::unwrap_or_clone(provider());
        classical
            .kx_groups
            .retain(|group| group.name() != NamedGroup::X25519MLKEM768);
        let classical = Arc::new(classical);
        let groups = [
            first_key_exchange(provider(), classical.clone()),
            first_key_exchange(classical, provider()),
        ];
        assert_eq!(groups, [Some(NamedGroup::X25519); 2]);
    }

    #[test]
    fn both_ends_share_an_exporter_that_no_other_session_has() {
        run(async {
            let (server, client) = ours();
            let mut seen = Vec::new();
            for _ in 0..2 {
                let handshake = run_handshake(server.clone(), client.clone()).await;
                let (dialled, accepted) = (handshake.dialled.unwrap(), handshake.accepted.unwrap());
                let value = exporter(&dialled).unwrap();
                assert_eq!(value, exporter(&accepted).unwrap());
                seen.push(value);
            }
            assert_ne!(seen[0], seen[1]);
        });
    }

    #[test]
    fn each_end_sees_the_certificate_of_the_other() {
        run(async {
            let (us, them) = (material(), material());
            let handshake = run_handshake(
                server_crypto(&us, WITHOUT_TOKEN).unwrap(),
                client_crypto(&them, WITHOUT_TOKEN).unwrap(),
            )
            .await;
            let shown = |connection: Connection| {
                let identity = connection.peer_identity().unwrap();
                *identity.downcast::<Vec<CertificateDer<'static>>>().unwrap()
            };
            assert_eq!(shown(handshake.dialled.unwrap()), us.chain);
            assert_eq!(shown(handshake.accepted.unwrap()), them.chain);
        });
    }

    #[test]
    fn an_operators_key_of_another_algorithm_works() {
        run(async {
            let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
            let params = rcgen::CertificateParams::new(["x".to_owned()]).unwrap();
            let mut own = material();
            own.chain = vec![params.self_signed(&key).unwrap().der().clone()];
            own.key = key.serialize_der().try_into().unwrap();
            let handshake = run_handshake(
                server_crypto(&own, WITHOUT_TOKEN).unwrap(),
                client_crypto(&own, WITHOUT_TOKEN).unwrap(),
            )
            .await;
            assert!(handshake.dialled.is_ok() && handshake.accepted.is_ok());
        });
    }

    #[test]
    fn a_server_that_does_not_hold_the_key_of_its_certificate_is_refused() {
        run(async {
            let server = custom_server(Impostor::new(), &[ALPN]);
            let handshake =
                run_handshake(server, client_crypto(&material(), WITHOUT_TOKEN).unwrap()).await;
            assert!(handshake.dialled.is_err());
            handshake.refusal("BadSignature").await;
        });
    }

    #[test]
    fn a_client_that_does_not_hold_the_key_of_its_certificate_is_refused() {
        run(async {
            let client = custom_client(|b| b.with_client_cert_resolver(Impostor::new()), &[ALPN]);
            let handshake =
                run_handshake(server_crypto(&material(), WITHOUT_TOKEN).unwrap(), client).await;
            assert!(handshake.accepted.is_err());
            handshake.refusal("BadSignature").await;
        });
    }

    #[test]
    fn a_client_without_a_certificate_is_refused() {
        run(async {
            let client = custom_client(|b| b.with_no_client_auth(), &[ALPN]);
            let handshake =
                run_handshake(server_crypto(&material(), WITHOUT_TOKEN).unwrap(), client).await;
            assert!(handshake.accepted.is_err());
            handshake.refusal("no certificates").await;
        });
    }

    #[test]
    fn a_client_of_another_protocol_or_of_none_is_refused() {
        run(async {
            let others: [&[&[u8]]; 2] = [&[b"h3"], &[]];
            for alpn in others {
                let client = custom_client(with_own_cert, alpn);
                let handshake =
                    run_handshake(server_crypto(&material(), WITHOUT_TOKEN).unwrap(), client).await;
                assert!(
                    handshake.dialled.is_err() && handshake.accepted.is_err(),
                    "{alpn:?}"
                );
            }
        });
    }

    #[test]
    fn a_server_of_another_protocol_or_of_none_is_refused() {
        run(async {
            let others: [&[&[u8]]; 2] = [&[b"h3"], &[]];
            for alpn in others {
                let server = custom_server(honest(), alpn);
                let handshake =
                    run_handshake(server, client_crypto(&material(), WITHOUT_TOKEN).unwrap()).await;
                assert!(handshake.dialled.is_err(), "{alpn:?}");
                handshake.refusal("protocol").await;
            }
        });
    }

    #[test]
    fn a_client_that_asks_for_early_data_gets_no_ticket_for_it() {
        run(async {
            let local = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
            let server = server_crypto(&material(), WITHOUT_TOKEN).unwrap();
            let greedy = |builder| {
                let mut config = with_own_cert(builder);
                config.enable_early_data = true;
                config
            };
            let client = custom_client(greedy, &[ALPN]);
            let listener =
                Endpoint::server(quinn::ServerConfig::with_crypto(server), local).unwrap();
            let initiator = Endpoint::client(local).unwrap();
            for _ in 0..2 {
                let connecting = initiator
                    .connect_with(
                        quinn::ClientConfig::new(client.clone()),
                        listener.local_addr().unwrap(),
                        SERVER_NAME,
                    )
                    .unwrap();
                let connecting = connecting.into_0rtt().err().expect("early data is offered");
                let accept = async { listener.accept().await.unwrap().accept().unwrap().await };
                let (dialled, accepted) = tokio::join!(connecting, accept);
                let (dialled, accepted) = (dialled.unwrap(), accepted.unwrap());
                // A session ticket, if the server sent one, arrives before this stream.
                let mut stream = accepted.open_uni().await.unwrap();
                stream.write_all(b"x").await.unwrap();
                stream.finish().unwrap();
                let mut stream = dialled.accept_uni().await.unwrap();
                assert_eq!(stream.read_to_end(1).await.unwrap(), b"x");
            }
        });
    }

    #[test]
    fn tls_1_2_signatures_are_refused() {
        assert!(tls12().is_err());
    }
}
