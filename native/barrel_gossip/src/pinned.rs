//! A short-lived cache of all pinned keys.
//!
//! Finding out whether an unknown key is pinned under another name requires reading all pins, and
//! each member record is checked several times. Without the cache, each node that joins a large
//! cluster would read every pin thousands of times.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use barrel_quic::identity::PublicKey;
use barrel_quic::identity::trust::TrustStore;
use parking_lot::Mutex;

/// Maximum age of the cache. Links, and keys whose name has a pin, are checked without it.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The keys, and when they were read.
#[derive(Default)]
pub(super) struct PinnedKeyCache {
    /// Held while the pins are read, so that they are read once.
    keys: Mutex<Option<(Instant, BTreeSet<PublicKey>)>>,
}

impl PinnedKeyCache {
    /// Whether `key` is pinned for any member. An unreadable store counts as empty.
    pub(super) fn contains(&self, trust: &TrustStore, key: &PublicKey) -> bool {
        let now = Instant::now();
        let mut read = self.keys.lock();
        let (_, keys) = match read.take() {
            Some((at, keys)) if now.saturating_duration_since(at) < MAX_AGE => {
                read.insert((at, keys))
            }
            _ => read.insert((now, read_member_keys(trust))),
        };
        keys.contains(key)
    }
}

fn read_member_keys(trust: &TrustStore) -> BTreeSet<PublicKey> {
    let trusted = trust
        .list()
        .map_or_else(|_| Vec::new(), |list| list.trusted);
    let members = trusted.iter().filter(|one| !one.client);
    members.map(|one| one.key).collect()
}

#[cfg(test)]
mod tests {
    use barrel_quic::identity::name::NodeName;
    use barrel_quic::identity::trust::Mode;

    use super::*;

    #[test]
    fn the_pins_are_read_once_for_many_lookups() {
        let trust = TrustStore::open(None, Mode::Tofu, 16).expect("a store in memory");
        let key = |seed| barrel_quic::identity::Identity::from_seed(&[seed; 32]).public();
        let pin = |name: &str, key: PublicKey| {
            let name = NodeName::parse(name).expect("a good name");
            trust.pin(&name, &key).expect("room");
        };
        pin("a@h", key(1));
        let pinned = PinnedKeyCache::default();
        assert!(pinned.contains(&trust, &key(1)));
        pin("b@h", key(2));
        assert!(!pinned.contains(&trust, &key(2)));
        if let Some((at, _)) = &mut *pinned.keys.lock() {
            *at -= MAX_AGE;
        }
        assert!(pinned.contains(&trust, &key(2)));
    }
}
