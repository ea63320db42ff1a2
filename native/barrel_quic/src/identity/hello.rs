//! The hello, which authenticates the peer of a connection.
//!
//! After the TLS 1.3 handshake each side sends one hello on the first stream. The initiator sends
//! first, and the acceptor replies only after accepting that hello. A hello is bound to its
//! connection by the TLS exporter (RFC 8446 section 7.5), which only the two ends of one TLS
//! session can compute. It carries two proofs:
//!
//! - a signature: the sender holds the secret key for the public key it presents;
//! - a MAC under the cluster secret: the sender belongs to the cluster.
//!
//! Both cover the role, which prevents reflection, and the exporter, which prevents replay and
//! relay. The initiator also signs the name it dialled, so that an acceptor cannot forward the
//! hello to another node.
//!
//! The types enforce the order of the checks:
//!
//! ```text
//! SignedHello::decode(bytes)        syntax              -> UnverifiedHello
//! UnverifiedHello::verify(context)  key and signature   -> Verified
//! Verified::prove(secret)           cluster secret      -> Proven
//! ```
//!
//! Between two nodes with tokens the hello has version 3. It carries a chain of signatures in place
//! of the MAC, and [`Verified::prove_token`] is the last step.
//!
//! The secret may depend on the peer's name, so [`Verified`] exposes the name. The next check is
//! that of the [`trust`](super::trust) store. This module uses no socket and no clock.

mod codec;
mod reject;
mod secret;

use std::sync::Arc;

use ring::hmac;

pub use self::reject::Reject;
pub use self::secret::Secret;
use crate::identity::name::{MAX_NAME, NodeName, PeerName};
use crate::identity::token::{
    Affiliation, DIGEST_SIZE, Grant, KeyId, MAX_AFFILIATION, MAX_CHAIN, TokenRefusal, TokenTrust,
};
use crate::identity::voucher::{self, Vouchers};
use crate::identity::{self, BadSignature, KEY_SIZE, PublicKey, SIGNATURE_SIZE};

/// First bytes of every hello. Separates its signature from any other use of the key.
const LABEL: &[u8; 16] = b"barrel_p2p hello";

/// First bytes under the MAC.
const PROOF_LABEL: &[u8; 16] = b"barrel_p2p proof";

/// The version that this code speaks.
pub const VERSION: u8 = 1;

/// The version of a hello with a token.
const TOKEN_VERSION: u8 = 3;

/// The version in use: [`VERSION`], unless a test overrides it.
fn version() -> u8 {
    #[cfg(feature = "faults")]
    if let Some(posed) = crate::util::faults::POSE.hello {
        return posed;
    }
    VERSION
}

/// Length of the TLS exporter in a hello.
pub const EXPORTER_SIZE: usize = 32;

/// Length of the proof in a hello.
pub const PROOF_SIZE: usize = 32;

/// Maximum length of a hello in bytes.
pub const MAX_HELLO: usize = FIXED_SIZE + MAX_NAME + MAX_NAME + MAX_CLAIM + SIGNATURE_SIZE;

/// The most bytes of a [`TokenClaim`].
const MAX_CLAIM: usize = size_of::<KeyId>() + DIGEST_SIZE + 1 + MAX_AFFILIATION + MAX_CHAIN;

// A hello with vouchers and a proof is no longer than one with a token.
const _: () = assert!(voucher::MAX_SIZE + PROOF_SIZE <= MAX_CLAIM);

/// Everything before the signature except the two names and the vouchers.
const FIXED_SIZE: usize = LABEL.len() + 1 + 8 + 1 + EXPORTER_SIZE + KEY_SIZE + 8 + 1 + 1 + 1;

/// The end of the connection that sends a hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The end that opened the connection.
    Initiator,
    /// The end that was dialled.
    Acceptor,
}

/// The fields of a hello that the sender chooses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The sender's feature bits. A link uses the features that both ends have.
    pub features: u64,
    /// The sender's end of the connection.
    pub role: Role,
    /// The TLS exporter of the connection.
    pub exporter: [u8; EXPORTER_SIZE],
    /// The sender's incarnation.
    pub incarnation: u64,
    /// The sender's name.
    pub name: PeerName,
    /// The node that was dialled; `None` for an acceptor, or when only an
    /// address is known.
    pub expected: Option<NodeName>,
}

/// The fields of a hello with a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenClaim {
    /// The authority of the token. It only explains a refusal.
    pub authority: KeyId,
    /// The digest of the revocations that the sender knows.
    pub revocations: [u8; DIGEST_SIZE],
    /// The sender's cluster.
    pub affiliation: Affiliation,
    /// The encoded chain for the sender's key and name.
    pub chain: Vec<u8>,
}

impl TokenClaim {
    /// The claim of the node with this trust and key.
    pub fn of(tokens: &TokenTrust, key: &PublicKey) -> Self {
        Self {
            authority: tokens.authority(),
            revocations: tokens.digest().1,
            affiliation: tokens.affiliation(),
            chain: tokens.own_chain(key),
        }
    }
}

/// What a hello offers for its admission.
#[derive(Clone, Debug)]
enum Credential {
    Proof([u8; PROOF_SIZE]),
    Token(TokenClaim),
}

/// The receiver's own values, against which a hello is verified.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    /// The role that the sender must have: the opposite of ours.
    pub expected_role: Role,
    /// The TLS exporter of the connection.
    pub exporter: &'a [u8; EXPORTER_SIZE],
    /// Our key.
    pub own_key: &'a PublicKey,
    /// Our name.
    pub own_name: &'a PeerName,
}

/// The decoder of hellos.
#[derive(Clone, Copy, Debug)]
pub struct SignedHello;

/// A well-formed hello whose signature and proof are not checked yet.
#[derive(Clone, Debug)]
pub struct UnverifiedHello {
    hello: Hello,
    key: PublicKey,
    vouchers: Vouchers,
    /// Everything before the proof.
    signed: Vec<u8>,
    signature: [u8; SIGNATURE_SIZE],
    credential: Credential,
}

/// A hello with a valid signature, made for this connection and this node.
#[derive(Clone, Debug)]
pub struct Verified(UnverifiedHello);

/// A hello whose sender has also proven the cluster secret, or a token with this grant.
#[derive(Clone, Debug)]
pub struct Proven(UnverifiedHello, Option<Arc<Grant>>);

impl UnverifiedHello {
    /// Checks that the sender is the other end of this connection, holds its key and, if it
    /// names the node it dialled, names this one.
    pub fn verify(self, context: &Context<'_>) -> Result<Verified, Reject> {
        let Hello {
            role,
            exporter,
            name,
            expected,
            ..
        } = &self.hello;
        if *role != context.expected_role {
            return Err(Reject::Role);
        }
        if exporter != context.exporter {
            return Err(Reject::Exporter);
        }
        if self.key == *context.own_key {
            return Err(Reject::OwnKey);
        }
        let unsigned = &self.signed[..self.signed.len() - SIGNATURE_SIZE];
        identity::verify(&self.key, unsigned, &self.signature).map_err(|bad| match bad {
            BadSignature::Key(bad) => Reject::BadKey(bad),
            BadSignature::Wrong => Reject::Signature,
        })?;
        if name.member().is_some() && name == context.own_name {
            return Err(Reject::OwnName);
        }
        if expected.is_some() && expected.as_ref() != context.own_name.member() {
            return Err(Reject::NotMe);
        }
        Ok(Verified(self))
    }

    /// The claimed name and key. They are not authenticated: use them only for logging.
    pub fn unproven(&self) -> (&PeerName, &PublicKey) {
        (&self.hello.name, &self.key)
    }
}

impl Verified {
    /// The feature bits, which the secret has not proven yet.
    pub fn features(&self) -> u64 {
        self.0.hello.features
    }

    /// Checks the proof against `secret` in constant time.
    pub fn prove(self, secret: &Secret) -> Result<Proven, Reject> {
        self.prove_any(std::slice::from_ref(secret))
            .map(|(proven, _)| proven)
    }

    /// Checks the proof against several secrets and returns the one that matches. All are
    /// compared in constant time, so that timing does not reveal which one matched.
    pub fn prove_any(self, secrets: &[Secret]) -> Result<(Proven, &Secret), Reject> {
        let mut matching = None;
        for secret in secrets {
            if self.proves(secret) {
                matching = Some(secret);
            }
        }
        match matching {
            Some(secret) => Ok((Proven(self.0, None), secret)),
            None => Err(Reject::Secret),
        }
    }

    /// Whether the hello has a proof of this secret. The comparison takes constant time.
    pub(crate) fn proves(&self, secret: &Secret) -> bool {
        let Credential::Proof(proof) = &self.0.credential else {
            return false;
        };
        let hello = &self.0.hello;
        let input = proof_input(hello.role, &hello.exporter, &self.0.signed).concat();
        hmac::verify(&secret.mac_key(), &input, proof).is_ok()
    }

    /// Whether the hello has a token, which is not checked yet.
    pub(crate) fn has_token(&self) -> bool {
        matches!(self.0.credential, Credential::Token(_))
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.0.hello.incarnation
    }

    /// Checks that the chain admits the sender at `now` seconds since 1970.
    pub fn prove_token(self, tokens: &TokenTrust, now: u64) -> Result<Proven, Reject> {
        let Credential::Token(claim) = &self.0.credential else {
            return Err(Reject::Token(TokenRefusal::NoToken));
        };
        if claim.authority != tokens.authority() {
            return Err(Reject::Token(TokenRefusal::OtherAuthority(claim.authority)));
        }
        let grant = tokens.check(&claim.chain, self.name(), self.key(), now);
        Ok(Proven(self.0, Some(grant.map_err(Reject::Token)?)))
    }

    /// For the initiator: checks that the reply comes from the node that was dialled.
    pub fn check_dialled(&self, dialled: &NodeName) -> Result<(), Reject> {
        check_dialled(&self.0, dialled)
    }

    /// The sender's name. It is signed, but the cluster secret is not proven yet.
    pub fn name(&self) -> &PeerName {
        &self.0.hello.name
    }

    /// The sender's key.
    pub fn key(&self) -> &PublicKey {
        &self.0.key
    }
}

impl Proven {
    /// For the initiator: checks that the reply comes from the node that was dialled.
    pub fn check_dialled(&self, dialled: &NodeName) -> Result<(), Reject> {
        check_dialled(&self.0, dialled)
    }

    /// The sender's name.
    pub fn name(&self) -> &PeerName {
        &self.0.hello.name
    }

    /// The sender's key.
    pub fn key(&self) -> &PublicKey {
        &self.0.key
    }

    /// The vouchers that the sender's earlier keys have signed for this one.
    pub fn vouchers(&self) -> &Vouchers {
        &self.0.vouchers
    }

    /// The claim of a hello with a token, and its verified grant.
    pub fn token(&self) -> Option<(&TokenClaim, &Arc<Grant>)> {
        match &self.0.credential {
            Credential::Token(claim) => Some((claim, self.1.as_ref()?)),
            Credential::Proof(_) => None,
        }
    }

    /// The sender's feature bits.
    pub fn features(&self) -> u64 {
        self.0.hello.features
    }

    /// The sender's incarnation.
    pub fn incarnation(&self) -> u64 {
        self.0.hello.incarnation
    }

    /// The fields of the hello.
    pub fn hello(&self) -> &Hello {
        &self.0.hello
    }
}

fn check_dialled(unverified: &UnverifiedHello, dialled: &NodeName) -> Result<(), Reject> {
    if unverified.hello.name.member() == Some(dialled) {
        Ok(())
    } else {
        Err(Reject::NotDialled)
    }
}

/// Computes the MAC that proves that the signer of `signed` holds the secret.
pub(crate) fn proof(
    secret: &Secret,
    role: Role,
    exporter: &[u8; EXPORTER_SIZE],
    signed: &[u8],
) -> [u8; PROOF_SIZE] {
    let mut mac = hmac::Context::with_key(&secret.mac_key());
    for part in proof_input(role, exporter, signed) {
        mac.update(part);
    }
    let mut proof = [0; PROOF_SIZE];
    proof.copy_from_slice(mac.sign().as_ref());
    proof
}

fn proof_input<'a>(
    role: Role,
    exporter: &'a [u8; EXPORTER_SIZE],
    signed: &'a [u8],
) -> [&'a [u8]; 4] {
    [PROOF_LABEL, role.bytes(), exporter, signed]
}

#[cfg(test)]
mod tests;
