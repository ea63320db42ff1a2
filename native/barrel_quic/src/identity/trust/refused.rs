//! Keys that were refused lately, in memory.
//!
//! The log shows the fingerprint of a refused key, which is not the key itself. With this list an
//! operator can accept a key by its fingerprint.

use std::collections::VecDeque;

use crate::identity::PublicKey;
use crate::identity::name::PeerName;

/// Keys that are remembered; the oldest are forgotten. A peer gets here only after it has proven
/// the cluster secret.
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
pub(super) struct Refused(VecDeque<RefusedKey>);

impl Refused {
    /// Remembers a key; one that is known under this name is the newest again.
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

    /// All of them, the newest first.
    pub(super) fn newest_first(&self) -> Vec<RefusedKey> {
        self.0.iter().rev().cloned().collect()
    }

    /// The key whose fingerprint these bytes are.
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
        let mut refused = Refused::default();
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
        let (mut refused, key) = (Refused::default(), PublicKey([2; 32]));
        refused.note(&name(1), &key, 0);
        assert_eq!(refused.with_fingerprint(&key.digest()), Some(key));
        assert_eq!(refused.with_fingerprint(&key.0), None);
    }
}
