//! An in-memory list of recently refused keys.
//!
//! The log shows only the fingerprint of a refused key. This list lets an operator accept the key
//! by that fingerprint.

use std::collections::VecDeque;

use crate::identity::PublicKey;
use crate::identity::name::PeerName;

/// Maximum length of the list; the oldest entry is dropped first. Only peers that have proven the
/// cluster secret are listed.
pub const MAX_REFUSED: usize = 256;

/// A key that was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedKey {
    /// The name that its holder used.
    pub name: PeerName,
    /// The key.
    pub key: PublicKey,
    /// When it was refused last, in seconds since the epoch.
    pub at_secs: u64,
}

/// The list, the newest last.
#[derive(Debug, Default)]
pub(super) struct RefusedKeys(VecDeque<RefusedKey>);

impl RefusedKeys {
    /// Adds a key. An existing entry for the same name and key moves to the end.
    pub(super) fn note(&mut self, name: &PeerName, key: &PublicKey, at_secs: u64) {
        self.0
            .retain(|known| known.name != *name || known.key != *key);
        if self.0.len() >= MAX_REFUSED {
            self.0.pop_front();
        }
        self.0.push_back(RefusedKey {
            name: name.clone(),
            key: *key,
            at_secs,
        });
    }

    /// Returns all entries, newest first.
    pub(super) fn newest_first(&self) -> Vec<RefusedKey> {
        self.0.iter().rev().cloned().collect()
    }

    /// Returns the key with this fingerprint.
    pub(super) fn with_fingerprint(&self, bytes: &[u8; 32]) -> Option<PublicKey> {
        let mut keys = self.0.iter().map(|refused| refused.key);
        keys.find(|key| key.digest() == *bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::name::NodeName;

    fn name(n: usize) -> PeerName {
        PeerName::Member(NodeName::parse(format!("n{n}@h").as_bytes()).unwrap())
    }

    #[test]
    fn the_list_is_bounded_and_the_newest_come_first() {
        let mut refused = RefusedKeys::default();
        for n in 0..=MAX_REFUSED {
            refused.note(&name(n), &PublicKey([1; 32]), n as u64);
        }
        refused.note(&name(7), &PublicKey([1; 32]), 1000);
        let all = refused.newest_first();
        assert_eq!(all.len(), MAX_REFUSED);
        assert_eq!((&all[0].name, all[0].at_secs), (&name(7), 1000));
        assert!(all.iter().all(|one| one.name != name(0)));
    }

    #[test]
    fn a_fingerprint_finds_its_key() {
        let (mut refused, key) = (RefusedKeys::default(), PublicKey([2; 32]));
        refused.note(&name(1), &key, 0);
        assert_eq!(refused.with_fingerprint(&key.digest()), Some(key));
        assert_eq!(refused.with_fingerprint(&key.0), None);
    }
}
