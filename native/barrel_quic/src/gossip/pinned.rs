//! All pinned keys, as they were a moment ago.
//!
//! Whether an unknown key is pinned under another name, only a look at all pins can tell. The records of all members
//! are judged several times each. So a node that joins a large cluster would read each pin thousands of times, and
//! all nodes that start together with it as well.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::identity::PublicKey;
use crate::identity::trust::TrustStore;

/// How old the answer may be. Links are judged by the trust store itself, and so is a key whose own name has a pin.
const VALID: Duration = Duration::from_secs(1);

/// The keys, and when they were read.
#[derive(Default)]
pub(super) struct Pinned {
    /// Held while the pins are read, so that they are read once.
    keys: Mutex<Option<(Instant, BTreeSet<PublicKey>)>>,
}

impl Pinned {
    /// Whether a member's key is pinned, under any name. A store that cannot be read has none.
    pub(super) fn contains(&self, trust: &TrustStore, key: &PublicKey) -> bool {
        let now = Instant::now();
        let mut read = self.keys.lock();
        let (_, keys) = match read.take() {
            Some((at, keys)) if now.saturating_duration_since(at) < VALID => {
                read.insert((at, keys))
            }
            _ => read.insert((now, members(trust))),
        };
        keys.contains(key)
    }
}

fn members(trust: &TrustStore) -> BTreeSet<PublicKey> {
    let trusted = trust
        .list()
        .map_or_else(|_| Vec::new(), |list| list.trusted);
    let members = trusted.iter().filter(|one| !one.client);
    members.map(|one| one.key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::name::NodeName;
    use crate::identity::trust::Mode;

    #[test]
    fn the_pins_are_read_once_for_many_questions() {
        let trust = TrustStore::open(None, Mode::Tofu, 16).expect("a store in memory");
        let key = |seed| crate::identity::Identity::from_seed(&[seed; 32]).public();
        let pin = |name: &str, key: PublicKey| {
            let name = NodeName::parse(name).expect("a good name");
            trust.pin(&name, &key).expect("room");
        };
        pin("a@h", key(1));
        let pinned = Pinned::default();
        assert!(pinned.contains(&trust, &key(1)));
        pin("b@h", key(2));
        assert!(!pinned.contains(&trust, &key(2)));
        if let Some((at, _)) = &mut *pinned.keys.lock() {
            *at -= VALID;
        }
        assert!(pinned.contains(&trust, &key(2)));
    }
}
