//! A signature cache that all nodes of a world share.
//!
//! Every node checks every record, but the result depends only on the record. So each valid
//! signature is verified once. The requests are counted, because a real node pays for each.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use barrel_node::{KeyTrust, Keys, NodeId, PublicKey, Signature};

use crate::adapter::{id_of_key, key, signature};
use crate::kernel::{LogHash, NodeNo};

/// Signature counters of a world.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checks {
    /// Records that were signed.
    pub signed: u64,
    /// Verifications that nodes requested.
    pub asked: u64,
    /// Verifications that were performed.
    pub verified: u64,
    /// Invalid signatures.
    pub forged: u64,
}

/// The signatures that are known to be valid.
#[derive(Debug, Default)]
pub struct SignatureCache {
    // Guards the cache and its counters. Nodes lock it in mid-call; nothing blocks under it.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    good: BTreeSet<u128>,
    checks: Checks,
}

impl SignatureCache {
    /// The counters so far.
    pub fn checks(&self) -> Checks {
        self.with(|state| state.checks)
    }

    /// The keys of one node.
    #[must_use]
    pub fn keys(self: &Arc<Self>, node: NodeNo) -> Arc<dyn Keys> {
        Arc::new(CachedKeys {
            own: key(node),
            signature_cache: self.clone(),
        })
    }

    fn with<T>(&self, access: impl FnOnce(&mut State) -> T) -> T {
        access(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The keys of one node, backed by the shared cache.
struct CachedKeys {
    own: PublicKey,
    signature_cache: Arc<SignatureCache>,
}

impl Keys for CachedKeys {
    fn sign(&self, bytes: &[u8]) -> Signature {
        self.signature_cache.with(|state| state.checks.signed += 1);
        signature(&self.own, bytes)
    }

    fn verify(&self, key: &PublicKey, bytes: &[u8], given: &Signature) -> bool {
        let mut hash = LogHash::default();
        [&key[..], bytes, &given[..]]
            .iter()
            .for_each(|part| hash.bytes(part));
        self.signature_cache.with(|state| {
            state.checks.asked += 1;
            if state.good.contains(&hash.value()) {
                return true;
            }
            state.checks.verified += 1;
            let is_good = signature(key, bytes) == *given;
            if is_good {
                state.good.insert(hash.value());
            } else {
                state.checks.forged += 1;
            }
            is_good
        })
    }

    fn id(&self, key: &PublicKey) -> NodeId {
        id_of_key(key)
    }

    fn key_trust(&self, _name: &str, _key: &PublicKey) -> KeyTrust {
        KeyTrust::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_valid_signature_is_verified_once() {
        let signature_cache = Arc::new(SignatureCache::default());
        let (one, other) = (signature_cache.keys(1), signature_cache.keys(2));
        let good = one.sign(b"text");
        for _ in 0..5 {
            assert!(other.verify(&key(1), b"text", &good));
        }
        let checks = signature_cache.checks();
        assert_eq!((checks.signed, checks.asked, checks.verified), (1, 5, 1));
    }

    #[test]
    fn an_invalid_signature_is_refused_every_time() {
        let signature_cache = Arc::new(SignatureCache::default());
        let (one, other) = (signature_cache.keys(1), signature_cache.keys(2));
        let good = one.sign(b"text");
        assert!(!other.verify(&key(1), b"test", &good));
        assert!(!other.verify(&key(3), b"text", &good));
        assert!(!other.verify(&key(3), b"text", &good));
        assert_eq!(signature_cache.checks().forged, 3);
    }
}
