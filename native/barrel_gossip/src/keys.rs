//! Implements [`Keys`] for the gossip node with this node's identity and trust store.

use std::sync::Arc;
use std::time::SystemTime;

use barrel_node::{KeyTrust, Keys, NodeId, RecordClaims, Signature};
use barrel_quic::identity::name::{NodeName, PeerName};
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
    pinned: PinnedKeyCache,
}

impl NodeKeys {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            identity: Arc::clone(&settings.identity),
            trust: Arc::clone(&settings.trust),
            pinned: PinnedKeyCache::default(),
        }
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
        self.identity.vouchers().encode().into()
    }

    fn apply_vouchers(&self, claims: &RecordClaims) -> Vec<NodeId> {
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
        self.trust.mode() != Mode::Off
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
