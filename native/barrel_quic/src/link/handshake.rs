//! The exchange of hellos over a fresh QUIC connection.
//!
//! ```text
//! initiator                       acceptor
//!    │── stream 0: length, hello ──►│  runs all checks,
//!    │◄── length, hello ────────────│  and only then answers
//!    │  runs the same checks        │
//! ```
//!
//! [`refusal`](super::refusal) lists the checks. The stream stays open as the control stream of the
//! link. No other stream is read until both hellos are accepted.

use crate::engine::{Connection, SendStream, Source};
use crate::identity::hello::{
    Context, EXPORTER_SIZE, Hello, MAX_HELLO, Proven, Role, Secret, SignedHello, TokenClaim,
    Verified,
};
use crate::identity::name::{NodeName, PeerName};
use crate::identity::tls;
use crate::identity::token::{TokenTrust, unix_time};
use crate::link::refusal::HandshakeFailure;
use crate::seam::StreamEnd;

/// The local values that go into a hello.
pub(crate) struct LocalNode<'a> {
    pub(crate) identity: &'a crate::identity::Identity,
    pub(crate) name: &'a PeerName,
    pub(crate) incarnation: u64,
    pub(crate) features: u64,
    /// Set if the connection uses the hello with a token.
    pub(crate) claim: Option<TokenClaim>,
}

impl LocalNode<'_> {
    /// This side's hello for a connection. One with a token does not use the secret.
    pub(crate) fn seal(
        &self,
        role: Role,
        exporter: [u8; EXPORTER_SIZE],
        expected: Option<&NodeName>,
        secret: &Secret,
    ) -> Vec<u8> {
        let hello = Hello {
            features: self.features,
            role,
            exporter,
            incarnation: self.incarnation,
            name: self.name.clone(),
            expected: expected.cloned(),
        };
        match &self.claim {
            Some(claim) => hello.seal_with_token(self.identity, claim),
            None => hello.seal(self.identity, secret),
        }
    }

    /// Decodes and verifies the peer's hello, up to its signature.
    pub(crate) fn verify(
        &self,
        bytes: &[u8],
        expected_role: Role,
        exporter: &[u8; EXPORTER_SIZE],
    ) -> Result<Verified, HandshakeFailure> {
        let decoded = match self.claim {
            Some(_) => SignedHello::decode_with_token(bytes),
            None => SignedHello::decode(bytes),
        };
        let claim = decoded.map_err(|reject| HandshakeFailure::Rejected(reject, None))?;
        let (name, key) = claim.unproven();
        let claimed = (name.clone(), *key);
        let own_key = self.identity.public();
        let context = Context {
            expected_role,
            exporter,
            own_key: &own_key,
            own_name: self.name,
        };
        claim
            .verify(&context)
            .map_err(|reject| HandshakeFailure::Rejected(reject, Some(claimed)))
    }
}

/// Checks that the sender of a verified hello holds one of these secrets, and returns that secret.
pub(crate) fn prove(
    verified: Verified,
    secrets: &[Secret],
) -> Result<(Proven, &Secret), HandshakeFailure> {
    let claimed = (verified.name().clone(), *verified.key());
    verified
        .prove_any(secrets)
        .map_err(|reject| HandshakeFailure::Rejected(reject, Some(claimed)))
}

/// Checks that a token admits the sender of a verified hello.
pub(crate) fn prove_token(
    verified: Verified,
    tokens: &TokenTrust,
) -> Result<Proven, HandshakeFailure> {
    let claimed = (verified.name().clone(), *verified.key());
    verified
        .prove_token(tokens, unix_time())
        .map_err(|reject| HandshakeFailure::Rejected(reject, Some(claimed)))
}

/// Refuses a peer without the post-quantum key exchange, which the releases before 0.3.0 lack.
///
/// Their hellos could fail as if they had a wrong secret or no token, and they close a link at a
/// control message that they do not know. Later releases get a link, and the gossip node refuses them.
pub(crate) fn check_key_exchange(conn: &Connection) -> Result<(), HandshakeFailure> {
    if conn.is_post_quantum() {
        Ok(())
    } else {
        Err(HandshakeFailure::OlderRelease)
    }
}

/// The keying material that binds a hello to this connection.
pub(crate) fn exporter(conn: &Connection) -> Result<[u8; EXPORTER_SIZE], HandshakeFailure> {
    tls::exporter(conn).map_err(|_| HandshakeFailure::Internal("TLS gave no keying material"))
}

/// Writes one hello.
pub(crate) async fn write_hello(
    send: &mut SendStream,
    hello: &[u8],
) -> Result<(), HandshakeFailure> {
    let mut message = Vec::with_capacity(2 + hello.len());
    message.extend_from_slice(&(hello.len() as u16).to_be_bytes());
    message.extend_from_slice(hello);
    send.write_all(message).await.map_err(|error| match error {
        StreamEnd::Link(end) => HandshakeFailure::Ended(end),
        _ => HandshakeFailure::Malformed("the peer stopped the hello stream"),
    })
}

/// Reads the hello of the acceptor, and calls `confirm` for each [empty one](super::vm_check) before it.
pub(crate) async fn read_answer(
    recv: &mut impl Source,
    confirm: impl Fn(),
) -> Result<Vec<u8>, HandshakeFailure> {
    loop {
        let hello = read_hello(recv).await?;
        if !hello.is_empty() {
            return Ok(hello);
        }
        confirm();
        // A stranger may send thousands.
        tokio::task::yield_now().await;
    }
}

/// Reads one hello.
pub(crate) async fn read_hello(recv: &mut impl Source) -> Result<Vec<u8>, HandshakeFailure> {
    let mut len = [0; 2];
    read(recv, &mut len).await?;
    let len = usize::from(u16::from_be_bytes(len));
    if len > MAX_HELLO {
        return Err(HandshakeFailure::Malformed("the hello is too long"));
    }
    let mut hello = vec![0; len];
    read(recv, &mut hello).await?;
    Ok(hello)
}

async fn read(recv: &mut impl Source, target: &mut [u8]) -> Result<(), HandshakeFailure> {
    recv.fill(target).await.map_err(|end| match end {
        StreamEnd::Link(end) => HandshakeFailure::Ended(end),
        _ => HandshakeFailure::Malformed("the peer ended the hello stream"),
    })
}
