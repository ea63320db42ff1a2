// SPDX-License-Identifier: Apache-2.0

//! The record in which a node publishes its name and addresses, signed with its key.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::NodeId;
use crate::keys::{KeyTrust, Keys};
use crate::wire::{self, RecordClaims};

/// A signed record, both encoded and decoded.
///
/// Its bytes have passed [`Record::sign`] or [`Record::verify`].
#[derive(Clone, PartialEq, Eq)]
pub struct Record {
    id: NodeId,
    bytes: Bytes,
    claims: Arc<RecordClaims>,
}

/// Why a record was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadRecord {
    /// The bytes cannot be decoded.
    #[error("the record cannot be read")]
    Malformed,
    /// The signature does not match the record's key.
    #[error("the record's signature is not by its key")]
    Forged,
    /// The operator placed another key for this name, or trusts placed keys only, or no token admits it.
    #[error("the record's key is not trusted for its name")]
    Untrusted,
}

impl Record {
    /// Signs a record of this node.
    #[must_use]
    pub fn sign(claims: RecordClaims, keys: &dyn Keys) -> Self {
        let mut bytes = wire::encode_claims(&claims);
        let signature = keys.sign(&wire::signed_bytes(&bytes));
        bytes.extend_from_slice(&signature);
        Self {
            id: keys.id(&claims.key),
            bytes: bytes.into(),
            claims: Arc::new(claims),
        }
    }

    /// Decodes a received record and checks its signature and the trust in its key.
    ///
    /// # Errors
    /// See [`BadRecord`].
    pub fn verify(bytes: Bytes, keys: &dyn Keys) -> Result<Self, BadRecord> {
        let (claims, signature) = wire::decode_record(&bytes).ok_or(BadRecord::Malformed)?;
        let signed = wire::signed_bytes(&bytes[..bytes.len() - signature.len()]);
        if !keys.verify(&claims.key, &signed, &signature) {
            return Err(BadRecord::Forged);
        }
        Self::check_trust(claims, bytes, keys)
    }

    /// Like [`Record::verify`], for bytes whose signature this node has checked before. Trust is
    /// checked again, because it may have changed.
    pub(crate) fn reread(bytes: Bytes, keys: &dyn Keys) -> Result<Self, BadRecord> {
        let (claims, _) = wire::decode_record(&bytes).ok_or(BadRecord::Malformed)?;
        Self::check_trust(claims, bytes, keys)
    }

    fn check_trust(claims: RecordClaims, bytes: Bytes, keys: &dyn Keys) -> Result<Self, BadRecord> {
        if !claims.vouchers.is_empty() {
            keys.apply_vouchers(&claims);
        }
        if keys.record_trust(&claims) == KeyTrust::Refused {
            return Err(BadRecord::Untrusted);
        }
        Ok(Self {
            id: keys.id(&claims.key),
            claims: Arc::new(claims),
            bytes,
        })
    }

    /// The id of the node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The encoded record, ending with the signature.
    #[must_use]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The content.
    #[must_use]
    pub fn claims(&self) -> &RecordClaims {
        &self.claims
    }

    /// Whether it supersedes `other`, a record of the same node.
    #[must_use]
    pub fn is_newer_than(&self, other: &Self) -> bool {
        (self.claims.incarnation, self.claims.seq) > (other.claims.incarnation, other.claims.seq)
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Record({:?} {} {}/{})",
            self.id, self.claims.name, self.claims.incarnation, self.claims.seq
        )
    }
}
