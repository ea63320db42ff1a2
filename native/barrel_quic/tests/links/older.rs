//! Peers with the TLS of the releases before 0.3.0 are refused for their release, and for no other cause.

use std::sync::Arc;
use std::time::SystemTime;

use barrel_quic::identity::{certs, tls};
use barrel_quic::seam::{Code, OpenError};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, SignatureScheme};

use crate::common::attack::{close_code, in_time};
use crate::common::tokens::Issuer;
use crate::common::{Node, Plan, Raw, node};

/// The application protocols of those releases, without a token and with one.
const PROTOCOLS: [&[&[u8]]; 2] = [&[b"barrel-p2p/1"], &[b"barrel-p2p/2", b"barrel-p2p/1"]];

#[allow(deprecated, reason = "it lacks ML-KEM, as those releases do")]
fn classical_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn older_acceptor(protocols: &[&[u8]]) -> quinn::ServerConfig {
    let material = certs::ephemeral(SystemTime::now()).unwrap();
    let mut config = rustls::ServerConfig::builder_with_provider(classical_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(material.chain, material.key)
        .unwrap();
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(config).unwrap()))
}

fn older_initiator(protocols: &[&[u8]]) -> quinn::ClientConfig {
    let material = certs::ephemeral(SystemTime::now()).unwrap();
    let mut config = rustls::ClientConfig::builder_with_provider(classical_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServer))
        .with_client_auth_cert(material.chain, material.key)
        .unwrap();
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(config).unwrap()))
}

#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}

/// A node with a secret, and one that requires tokens.
fn current_nodes() -> [Node; 2] {
    let with_token = Plan::with_token("b@h", &Issuer::new().token());
    [Node::start("a@h"), with_token.start()]
}

#[test]
fn a_dial_to_an_older_acceptor_fails_for_its_release() {
    let raw = Raw::new();
    for current in current_nodes() {
        for protocols in PROTOCOLS {
            let listener = raw.listen();
            listener.set_server_config(Some(older_acceptor(protocols)));
            let address = listener.local_addr().unwrap();
            let (request, handle) = current.request(&node("older@h"), &[address]);
            let opening = current.opening(request, handle);
            in_time(&raw, async {
                // The close may overtake the end of the handshake.
                if let Ok(conn) = listener.accept().await.unwrap().await {
                    assert!(conn.accept_bi().await.is_err(), "no hello is sent");
                }
            });
            assert_eq!(opening.wait().err(), Some(OpenError::OlderRelease));
        }
        assert_eq!(current.events(), []);
    }
}

#[test]
fn an_older_initiator_is_refused_for_its_version() {
    let raw = Raw::new();
    for current in current_nodes() {
        for protocols in PROTOCOLS {
            let conn = in_time(&raw, async {
                let (config, address) = (older_initiator(protocols), current.address());
                let connecting = raw.endpoint.connect_with(config, address, tls::SERVER_NAME);
                connecting.unwrap().await.unwrap()
            });
            let end = in_time(&raw, conn.closed());
            assert_eq!(close_code(&end), Some(Code::Version.to_wire()));
        }
        assert_eq!(current.events(), []);
    }
}
