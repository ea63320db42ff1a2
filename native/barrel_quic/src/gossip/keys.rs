//! The cryptography of the gossip node: our identity and our trust store.

use std::sync::Arc;
use std::time::SystemTime;

use barrel_node::{Claims, Keys, NodeId, Signature, Standing};
use bytes::Bytes;

use super::Settings;
use super::pinned::Pinned;
use crate::identity::name::{NodeName, PeerName};
use crate::identity::trust::{Mode, TrustStore};
use crate::identity::voucher::Vouchers;
use crate::identity::{self, Identity, PublicKey};

/// Signs with the key of this node, and asks its trust store about others.
pub(super) struct OwnKeys {
    pub(super) identity: Arc<Identity>,
    pub(super) trust: Arc<TrustStore>,
    pinned: Pinned,
}

impl OwnKeys {
    pub(super) fn of(settings: &Settings) -> Self {
        Self {
            identity: Arc::clone(&settings.identity),
            trust: Arc::clone(&settings.trust),
            pinned: Pinned::default(),
        }
    }
}

/// The short name of a key.
pub(super) fn id(key: &PublicKey) -> NodeId {
    let mut id = NodeId::default();
    id.0.copy_from_slice(&key.digest()[..16]);
    id
}

impl Keys for OwnKeys {
    fn sign(&self, bytes: &[u8]) -> Signature {
        #[cfg(feature = "faults")]
        if crate::util::faults::AS.forges {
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

    fn follow(&self, claims: &Claims) -> Vec<NodeId> {
        let (key, vouchers) = (PublicKey(claims.key), Vouchers::decode(&claims.vouchers));
        let (Some(vouchers), Ok(name)) = (vouchers, NodeName::parse(claims.name.as_bytes())) else {
            return Vec::new();
        };
        // a store that fails has the old key still, and judges by it
        let _ = self.trust.follow(&PeerName::Member(name), &key, &vouchers);
        let before = vouchers.predecessors(&key, SystemTime::now());
        before.iter().map(id).collect()
    }

    fn are_checked(&self) -> bool {
        self.trust.mode() != Mode::Off
    }

    /// A store that cannot be read says nothing against a record: the peer itself is
    /// judged again when it is dialled.
    fn standing(&self, name: &str, key: &[u8; 32]) -> Standing {
        let Ok(name) = NodeName::parse(name) else {
            return Standing::Refused;
        };
        let key = PublicKey(*key);
        let mode = self.trust.mode();
        if mode == Mode::Off {
            return Standing::Unknown;
        }
        // As the trust store judges, but without its lock and without reading all pins for each record.
        match self.trust.lookup(&name) {
            Ok(Some(known)) if known == key => {
                self.trust.confirm(&PeerName::Member(name), &key);
                Standing::Placed
            }
            Ok(None) if mode == Mode::Tofu && !self.pinned.contains(&self.trust, &key) => {
                Standing::Unknown
            }
            Ok(_) => Standing::Refused,
            Err(_) => Standing::Unknown,
        }
    }
}
