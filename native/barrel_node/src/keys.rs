// SPDX-License-Identifier: Apache-2.0

//! The interface to signatures and trust.

use bytes::Bytes;

use crate::NodeId;
use crate::wire::{PublicKey, RecordClaims, Signature};

/// Cryptography and trust, supplied by the driver, which holds the private key.
pub trait Keys: Send + Sync {
    /// Signs with the key of this node.
    fn sign(&self, bytes: &[u8]) -> Signature;

    /// Whether `signature` is a valid signature of `bytes` by `key`.
    fn verify(&self, key: &PublicKey, bytes: &[u8], signature: &Signature) -> bool;

    /// The node id of a key: the first 16 bytes of its SHA-256.
    fn id(&self, key: &PublicKey) -> NodeId;

    /// The vouchers of this node's earlier keys for its current key, or the chain of its token, to
    /// publish in its record.
    fn vouchers(&self) -> Bytes {
        Bytes::new()
    }

    /// Verifies the vouchers in a signed record and returns the ids of the earlier keys. If one
    /// of those keys was trusted, the record's key is trusted from now on.
    fn apply_vouchers(&self, _claims: &RecordClaims) -> Vec<NodeId> {
        Vec::new()
    }

    /// Whether keys are checked. If not, a name belongs to the node that started last.
    fn are_checked(&self) -> bool {
        true
    }

    /// Looks up the trust in `key` for `name`.
    fn key_trust(&self, name: &str, key: &PublicKey) -> KeyTrust;

    /// The trust in a signed record: that in its key, unless its vouchers decide.
    fn record_trust(&self, claims: &RecordClaims) -> KeyTrust {
        self.key_trust(&claims.name, &claims.key)
    }
}

/// The trust in a key for a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyTrust {
    /// The operator placed this key for this name.
    Placed,
    /// No key was placed for this name. The first key that claims the name gets it.
    Unknown,
    /// Another key was placed for this name, or only placed keys are trusted, or no token admits it.
    Refused,
}
