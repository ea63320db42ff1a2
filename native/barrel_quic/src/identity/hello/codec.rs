//! Encodes and decodes hellos.
//!
//! The layout of version 1. Integers are big-endian. Vouchers are present only after a key
//! change; their number follows from the length of the hello.
//!
//! ```text
//!  offset  bytes  field
//!       0     16  label "barrel_p2p hello"
//!      16      1  version, 1
//!      17      8  features
//!      25      1  role: 1 initiator, 2 acceptor
//!      26     32  TLS exporter
//!      58     32  own public key
//!      90      8  incarnation
//!      98      1  client: 0 or 1
//!      99      1  N, length of the own name
//!     100      N  own name: node name, of a client its host
//!       .      1  E, length of the expected name, 0 = none
//!       .      E  expected name
//!       .  104 V  vouchers, 0 to 3, see the module `voucher`
//!       .     64  Ed25519 signature by the own key over all of the above
//!       .     32  proof: HMAC-SHA-256(secret, "barrel_p2p proof" ++ role
//!                 ++ exporter ++ all of the above)
//! ```
//!
//! Version 3 has the same fields up to the expected name, and then these:
//!
//! ```text
//!              8  id of the authority
//!             16  digest of the sender's revocations
//!           1, A  the sender's affiliation
//!              .  chain, see the module `token`
//!             64  Ed25519 signature by the own key over all of the above
//! ```
//!
//! All versions must begin with the label and the version.

use bytes::{Buf, TryGetError};

use super::{
    Credential, Hello, LABEL, MAX_HELLO, PROOF_SIZE, Reject, Role, Secret, SignedHello,
    TOKEN_VERSION, TokenClaim, UnverifiedHello, proof, version,
};
use crate::identity::name::{NodeName, PeerName};
use crate::identity::token::{Affiliation, KeyId, MAX_CHAIN, TokenRefusal};
use crate::identity::voucher::Vouchers;
use crate::identity::{Identity, PublicKey, SIGNATURE_SIZE};

impl Hello {
    /// Encodes the hello, signs it with `identity` and appends the proof of `secret`.
    pub fn seal(&self, identity: &Identity, secret: &Secret) -> Vec<u8> {
        let mut bytes = self.encode_head(version(), identity);
        bytes.extend_from_slice(&identity.vouchers().encode());
        let signature = identity.sign(&bytes);
        bytes.extend_from_slice(&signature);
        bytes.extend_from_slice(&proof(secret, self.role, &self.exporter, &bytes));
        debug_assert!(bytes.len() <= MAX_HELLO);
        bytes
    }

    /// Encodes the hello with a token, and signs it with `identity`.
    pub fn seal_with_token(&self, identity: &Identity, claim: &TokenClaim) -> Vec<u8> {
        let mut bytes = self.encode_head(TOKEN_VERSION, identity);
        bytes.extend_from_slice(&claim.authority.0);
        bytes.extend_from_slice(&claim.revocations);
        let affiliation = claim.affiliation.encode();
        bytes.push(affiliation.len() as u8);
        bytes.extend(affiliation);
        bytes.extend_from_slice(&claim.chain);
        let signature = identity.sign(&bytes);
        bytes.extend_from_slice(&signature);
        bytes
    }

    fn encode_head(&self, version: u8, identity: &Identity) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(MAX_HELLO);
        bytes.extend_from_slice(LABEL);
        bytes.push(version);
        bytes.extend_from_slice(&self.features.to_be_bytes());
        bytes.push(self.role.to_byte());
        bytes.extend_from_slice(&self.exporter);
        bytes.extend_from_slice(&identity.public().0);
        bytes.extend_from_slice(&self.incarnation.to_be_bytes());
        bytes.push(u8::from(self.name.is_client()));
        push_name(&mut bytes, self.name.as_str());
        push_name(
            &mut bytes,
            self.expected.as_ref().map_or("", NodeName::as_str),
        );
        bytes
    }
}

impl SignedHello {
    /// Parses a hello. Never panics, whatever the input.
    pub fn decode(bytes: &[u8]) -> Result<UnverifiedHello, Reject> {
        Self::decode_as(bytes, false)
    }

    /// Parses a hello with a token. Never panics, whatever the input.
    pub fn decode_with_token(bytes: &[u8]) -> Result<UnverifiedHello, Reject> {
        Self::decode_as(bytes, true)
    }

    fn decode_as(bytes: &[u8], has_token: bool) -> Result<UnverifiedHello, Reject> {
        let mut rest = bytes;
        let input = &mut rest;
        if get_array(input)? != *LABEL {
            return Err(Reject::NotAHello);
        }
        let theirs = input.try_get_u8()?;
        if has_token && theirs != TOKEN_VERSION {
            return Err(Reject::Token(TokenRefusal::NoToken));
        }
        if !has_token && theirs != version() {
            return Err(Reject::Version { theirs });
        }
        let features = input.try_get_u64()?;
        let role = Role::from_byte(input.try_get_u8()?).ok_or(Reject::Field("role"))?;
        let exporter = get_array(input)?;
        let key = PublicKey(get_array(input)?);
        let incarnation = input.try_get_u64()?;
        let client = match input.try_get_u8()? {
            0 => false,
            1 => true,
            _ => return Err(Reject::Field("client")),
        };
        let name = PeerName::parse(client, get_prefixed(input)?).map_err(Reject::Name)?;
        let expected = match get_prefixed(input)? {
            [] => None,
            _ if role == Role::Acceptor => return Err(Reject::Field("expected")),
            expected => Some(NodeName::parse(expected).map_err(Reject::Expected)?),
        };
        let (vouchers, claim) = if has_token {
            (Vouchers::default(), Some(get_claim(input)?))
        } else {
            let vouchers = Vouchers::decode(get_all_but(input, SIGNATURE_SIZE + PROOF_SIZE)?);
            (vouchers.ok_or(Reject::Trailing)?, None)
        };
        let signature = get_array(input)?;
        let signed = bytes[..bytes.len() - input.remaining()].to_vec();
        let credential = match claim {
            Some(claim) => Credential::Token(claim),
            None => Credential::Proof(get_array(input)?),
        };
        let hello = Hello {
            features,
            role,
            exporter,
            incarnation,
            name,
            expected,
        };
        Ok(UnverifiedHello {
            hello,
            key,
            vouchers,
            signed,
            signature,
            credential,
        })
    }
}

impl Role {
    fn to_byte(self) -> u8 {
        match self {
            Self::Initiator => 1,
            Self::Acceptor => 2,
        }
    }

    pub(super) fn bytes(self) -> &'static [u8] {
        match self {
            Self::Initiator => &[1],
            Self::Acceptor => &[2],
        }
    }

    fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Initiator),
            2 => Some(Self::Acceptor),
            _ => None,
        }
    }
}

fn push_name(bytes: &mut Vec<u8>, name: &str) {
    let length = u8::try_from(name.len()).expect("a checked name has at most 255 bytes");
    bytes.push(length);
    bytes.extend_from_slice(name.as_bytes());
}

impl From<TryGetError> for Reject {
    fn from(_: TryGetError) -> Self {
        Self::Truncated
    }
}

fn get_array<const N: usize>(input: &mut &[u8]) -> Result<[u8; N], Reject> {
    let mut array = [0; N];
    input.try_copy_to_slice(&mut array)?;
    Ok(array)
}

/// Reads one byte of length, and that many bytes.
fn get_prefixed<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], Reject> {
    let length = usize::from(input.try_get_u8()?);
    input.split_off(..length).ok_or(Reject::Truncated)
}

/// Reads all but the last `last` bytes.
fn get_all_but<'a>(input: &mut &'a [u8], last: usize) -> Result<&'a [u8], Reject> {
    let length = input.len().checked_sub(last).ok_or(Reject::Truncated)?;
    input.split_off(..length).ok_or(Reject::Truncated)
}

fn get_claim(input: &mut &[u8]) -> Result<TokenClaim, Reject> {
    let authority = KeyId(get_array(input)?);
    let revocations = get_array(input)?;
    let affiliation = Affiliation::decode(get_prefixed(input)?).ok_or(Reject::Field("cluster"))?;
    let chain = get_all_but(input, SIGNATURE_SIZE)?;
    if chain.len() > MAX_CHAIN {
        return Err(Reject::Trailing);
    }
    Ok(TokenClaim {
        authority,
        revocations,
        affiliation,
        chain: chain.to_vec(),
    })
}
