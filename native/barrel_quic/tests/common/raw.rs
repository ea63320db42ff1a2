//! A QUIC peer that runs the protocol by hand.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::SystemTime;

use barrel_quic::identity::hello::{Hello, Role, Secret};
use barrel_quic::identity::name::PeerName;
use barrel_quic::identity::{Identity, certs, tls};

use super::{Node, SECRET, TAG, node};

/// A plain QUIC client, for behaviour that a real endpoint never shows.
pub(crate) struct Raw {
    pub(crate) runtime: tokio::runtime::Runtime,
    pub(crate) endpoint: quinn::Endpoint,
}

impl Raw {
    pub(crate) fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let endpoint = {
            let _inside = runtime.enter();
            let material = certs::ephemeral(SystemTime::now()).unwrap();
            let mut endpoint = quinn::Endpoint::client((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
            let crypto = tls::client_crypto(&material, tls::WITHOUT_TOKEN).unwrap();
            // No node announces an idle timeout. The probes of its peer rely on that, and would run
            // such a timer early.
            let mut transport = quinn::TransportConfig::default();
            transport.max_idle_timeout(None);
            let mut config = quinn::ClientConfig::new(crypto);
            config.transport_config(transport.into());
            endpoint.set_default_client_config(config);
            endpoint
        };
        Self { runtime, endpoint }
    }

    /// A connection without a hello.
    pub(crate) fn connect(
        &self,
        to: SocketAddr,
    ) -> Result<quinn::Connection, quinn::ConnectionError> {
        self.runtime.block_on(async {
            let connecting = self.endpoint.connect(to, tls::SERVER_NAME).unwrap();
            connecting.await
        })
    }

    /// A connection whose hello was accepted, with its control stream.
    pub(crate) fn link(
        &self,
        to: &Node,
        name: &str,
        identity: &Identity,
    ) -> (quinn::Connection, quinn::SendStream, quinn::RecvStream) {
        let conn = self.connect(to.address()).unwrap();
        let hello = Hello {
            features: 0,
            role: Role::Initiator,
            exporter: tls::exporter(&conn).unwrap(),
            incarnation: 1,
            name: PeerName::Member(node(name)),
            expected: Some(to.name()),
        };
        let hello = hello.seal(identity, &Secret::new(SECRET).unwrap());
        self.runtime.block_on(async {
            let (mut send, mut recv) = conn.open_bi().await.unwrap();
            send.write_all(&(hello.len() as u16).to_be_bytes())
                .await
                .unwrap();
            send.write_all(&hello).await.unwrap();
            let mut len = [0; 2];
            recv.read_exact(&mut len).await.unwrap();
            let mut answer = vec![0; usize::from(u16::from_be_bytes(len))];
            recv.read_exact(&mut answer).await.unwrap();
            (conn, send, recv)
        })
    }

    /// Creates a plain QUIC server with the TLS settings of a node.
    pub(crate) fn listen(&self) -> quinn::Endpoint {
        let _inside = self.runtime.enter();
        let material = certs::ephemeral(SystemTime::now()).unwrap();
        let crypto = tls::server_crypto(&material, tls::WITHOUT_TOKEN).unwrap();
        quinn::Endpoint::server(
            quinn::ServerConfig::with_crypto(crypto),
            (Ipv4Addr::LOCALHOST, 0).into(),
        )
        .unwrap()
    }

    /// Accepts the next connection and answers its hello.
    pub(crate) fn accept(
        &self,
        listener: &quinn::Endpoint,
        name: &str,
        identity: &Identity,
    ) -> (quinn::Connection, quinn::SendStream, quinn::RecvStream) {
        self.runtime.block_on(async {
            let conn = listener.accept().await.unwrap().await.unwrap();
            let (mut send, mut recv) = conn.accept_bi().await.unwrap();
            let mut len = [0; 2];
            recv.read_exact(&mut len).await.unwrap();
            let mut hello = vec![0; usize::from(u16::from_be_bytes(len))];
            recv.read_exact(&mut hello).await.unwrap();
            let answer = Hello {
                features: 0,
                role: Role::Acceptor,
                exporter: tls::exporter(&conn).unwrap(),
                incarnation: 1,
                name: PeerName::Member(node(name)),
                expected: None,
            };
            let answer = answer.seal(identity, &Secret::new(SECRET).unwrap());
            send.write_all(&(answer.len() as u16).to_be_bytes())
                .await
                .unwrap();
            send.write_all(&answer).await.unwrap();
            (conn, send, recv)
        })
    }

    /// A stream with its preamble sent and accepted.
    pub(crate) fn stream(
        &self,
        conn: &quinn::Connection,
    ) -> (quinn::SendStream, quinn::RecvStream) {
        self.runtime.block_on(async {
            let (mut send, mut recv) = conn.open_bi().await.unwrap();
            send.write_all(&[TAG.len() as u8]).await.unwrap();
            send.write_all(TAG).await.unwrap();
            let mut answer = [9];
            recv.read_exact(&mut answer).await.unwrap();
            assert_eq!(answer, [0], "accepted");
            (send, recv)
        })
    }
}
