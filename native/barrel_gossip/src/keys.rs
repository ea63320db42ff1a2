//! Implements [`Keys`] for the gossip node with this node's identity, trust store and token.

use std::sync::Arc;
use std::time::SystemTime;

use barrel_node::{KeyTrust, Keys, NodeId, RecordClaims, Signature};
use barrel_quic::identity::name::{NodeName, PeerName};
use barrel_quic::identity::token::{Chain, TokenTrust};
use barrel_quic::identity::trust::{Mode, TrustStore};
use barrel_quic::identity::voucher::Vouchers;
use barrel_quic::identity::{self, Identity, PublicKey};
use bytes::Bytes;

use super::Settings;
use super::pinned::PinnedKeyCache;

/// Signs with the key of this node and checks other keys against the trust store.
pub(super) struct NodeKeys {
    pub(super) identity: Arc<Identity>,
    pub(super) trust: Arc<TrustStore>,
    tokens: Option<Arc<TokenTrust>>,
    pinned: PinnedKeyCache,
}

impl NodeKeys {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            identity: Arc::clone(&settings.identity),
            trust: Arc::clone(&settings.trust),
            tokens: settings.tokens.clone(),
            pinned: PinnedKeyCache::default(),
        }
    }

    fn requires_token(&self) -> bool {
        let tokens = self.tokens.as_ref();
        tokens.is_some_and(|tokens| !tokens.accepts_without_token())
    }
}

/// The node id of a key: the first 16 bytes of its digest.
pub(super) fn id(key: &PublicKey) -> NodeId {
    let mut id = NodeId::default();
    id.0.copy_from_slice(&key.digest()[..16]);
    id
}

impl Keys for NodeKeys {
    fn sign(&self, bytes: &[u8]) -> Signature {
        #[cfg(feature = "faults")]
        if barrel_quic::util::faults::POSE.forges {
            return [1; 64];
        }
        self.identity.sign(bytes)
    }

    fn verify(&self, key: &[u8; 32], bytes: &[u8], signature: &Signature) -> bool {
        identity::verify(&PublicKey(*key), bytes, signature).is_ok()
    }

    fn id(&self, key: &[u8; 32]) -> NodeId {
        id(&PublicKey(*key))
    }

    fn vouchers(&self) -> Bytes {
        match &self.tokens {
            Some(tokens) => tokens.own_chain(&self.identity.public()).into(),
            None => self.identity.vouchers().encode().into(),
        }
    }

    fn apply_vouchers(&self, claims: &RecordClaims) -> Vec<NodeId> {
        if self.requires_token() {
            return Vec::new();
        }
        let (key, vouchers) = (PublicKey(claims.key), Vouchers::decode(&claims.vouchers));
        let (Some(vouchers), Ok(name)) = (vouchers, NodeName::parse(claims.name.as_bytes())) else {
            return Vec::new();
        };
        // On an error the store keeps the old key and checks against that.
        let _ = self
            .trust
            .follow_vouchers(&PeerName::Member(name), &key, &vouchers);
        let before = vouchers.predecessors(&key, SystemTime::now());
        before.iter().map(id).collect()
    }

    fn are_checked(&self) -> bool {
        self.trust.mode() != Mode::Off && !self.requires_token()
    }

    fn record_trust(&self, claims: &RecordClaims) -> KeyTrust {
        let has_chain = |_: &_| self.requires_token() || Chain::is_in(&claims.vouchers);
        let Some(tokens) = self.tokens.as_ref().filter(has_chain) else {
            return self.key_trust(&claims.name, &claims.key);
        };
        // Only links check the expiry. The clock may be wrong, and the member must stay a voter.
        let is_admitted = PeerName::parse(false, &*claims.name).is_ok_and(|name| {
            let checked = tokens.check(&claims.vouchers, &name, &PublicKey(claims.key), 0);
            checked.is_ok()
        });
        // A token signs for any number of keys, so the limits for unplaced keys apply.
        if is_admitted {
            KeyTrust::Unknown
        } else {
            KeyTrust::Refused
        }
    }

    /// A record is not refused because the trust store cannot be read: the peer is checked
    /// again when it is dialled.
    fn key_trust(&self, name: &str, key: &[u8; 32]) -> KeyTrust {
        let Ok(name) = NodeName::parse(name) else {
            return KeyTrust::Refused;
        };
        let key = PublicKey(*key);
        let mode = self.trust.mode();
        if mode == Mode::Off {
            return KeyTrust::Unknown;
        }
        // Same rules as `TrustStore::check`, without taking its lock or reading all pins.
        match self.trust.lookup(&name) {
            Ok(Some(known)) if known == key => {
                self.trust.confirm(&PeerName::Member(name), &key);
                KeyTrust::Placed
            }
            Ok(None) if mode == Mode::Tofu && !self.pinned.contains(&self.trust, &key) => {
                KeyTrust::Unknown
            }
            Ok(_) => KeyTrust::Refused,
            Err(_) => KeyTrust::Unknown,
        }
    }
}

#[cfg(test)]
mod tests;
