//! The operations of an operator: place, replace, delete, count and list keys.

use std::path::PathBuf;

use super::storage::{Pin, now_secs};
use super::{Mode, Origin, PinError, TrustStore};
use crate::identity::PublicKey;
use crate::identity::name::NodeName;
use crate::util::fsutil::FileFault;

/// One key of the store.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Trusted {
    /// The node name, or for a client the file name without its suffix.
    pub name: String,
    /// Whether it is a client's key.
    pub client: bool,
    /// The key.
    pub key: PublicKey,
    /// When it was stored, in seconds since the epoch.
    pub added_at_secs: u64,
    /// Whether it was pinned on first contact or placed by an operator.
    pub origin: Origin,
    /// When its node was last seen, in seconds since the epoch.
    pub last_seen_secs: Option<u64>,
    /// `false` for a pending pin, which exists only in memory.
    pub written: bool,
}

/// A file in the store's directory that is not a valid pin.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Skipped {
    /// The file.
    pub path: PathBuf,
    /// What is wrong with it, with a remedy.
    pub why: String,
}

/// Everything in the store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// The keys: members before clients, by name.
    pub trusted: Vec<Trusted>,
    /// Invalid files, sorted by path.
    pub skipped: Vec<Skipped>,
}

/// The number of member keys in a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counts {
    /// Written pins.
    pub pins: usize,
    /// Pending pins, which are held in memory.
    pub held: usize,
    /// The limit of pins.
    pub max_pins: usize,
}

impl TrustStore {
    /// Places a key under a name that has none. Succeeds if the same key is already pinned.
    pub fn pin(&self, node: &NodeName, key: &PublicKey) -> Result<(), PinError> {
        self.check_no_fingerprint(key, None)?;
        let mut storage = self.storage.lock();
        if let Some((held, _)) = self.pending.find(node).filter(|(held, _)| held != key) {
            return Err(PinError::KeyMismatch { pinned: held });
        }
        if let Some(other) = self.pending.other_name(node, key) {
            return Err(PinError::PinnedElsewhere(other));
        }
        storage.pin(node, key, self.capacity(node), Origin::Placed)?;
        self.pending.remove(node);
        Ok(())
    }

    /// Places a key under a name, replacing any existing key. Vouchers cannot bring the replaced
    /// key back.
    pub fn replace(&self, node: &NodeName, key: &PublicKey) -> Result<(), PinError> {
        let mut storage = self.storage.lock();
        // An unreadable pin file may be replaced, even in a full store.
        let before = self.find(&storage, node);
        let known = before.as_ref().ok().copied().flatten().map(|pin| pin.key);
        self.check_no_fingerprint(key, known)?;
        key.check().map_err(PinError::BadKey)?;
        let _lock = match storage.lock_for_write() {
            // A node that may not write holds all its pins in memory.
            Err(fault)
                if fault.is_denied()
                    && self.mode() == Mode::Tofu
                    && matches!(storage.find(node), Ok(None)) =>
            {
                if known != Some(*key) {
                    drop(self.pending.add(node, key, now_secs(), (true, true)));
                }
                tracing::warn!(peer = %node, cause = %fault, "the placed key is only in memory, and is not known after a restart");
                return Ok(());
            }
            locked => locked?,
        };
        let others = storage.pins()?.0.len() + self.pending.linked(node);
        if matches!(before, Ok(None)) && others >= self.max_pins() {
            return Err(PinError::TooManyPins {
                limit: self.max_pins(),
            });
        }
        storage.record_replaced(known.filter(|known| known != key), key)?;
        storage.write(node, key, Origin::Placed)?;
        self.pending.remove(node);
        Ok(())
    }

    /// Refuses a known fingerprint that was given in place of its key. Both have 32 bytes and
    /// half of all fingerprints are valid keys, so the mistake would lock the node out.
    fn check_no_fingerprint(
        &self,
        key: &PublicKey,
        known: Option<PublicKey>,
    ) -> Result<(), PinError> {
        let known = known.filter(|known| known.digest() == key.0);
        match known.or_else(|| self.refused.lock().with_fingerprint(&key.0)) {
            Some(of) => Err(PinError::Fingerprint { of }),
            None => Ok(()),
        }
    }

    /// Removes the key of a name. Succeeds if there is none.
    pub fn delete(&self, node: &NodeName) -> Result<(), FileFault> {
        let mut storage = self.storage.lock();
        self.pending.remove(node);
        storage.remove(node)
    }

    /// Counts the keys of members.
    pub fn counts(&self) -> Result<Counts, FileFault> {
        Ok(Counts {
            pins: self.storage.lock().count()?,
            held: self.pending.list().len(),
            max_pins: self.max_pins(),
        })
    }

    /// Lists all keys, and the files that are not valid pins.
    pub fn list(&self) -> Result<Listing, FileFault> {
        let storage = self.storage.lock();
        let (pins, mut skipped) = storage.pins()?;
        let (clients, more) = storage.clients()?;
        skipped.extend(more);
        skipped.sort();
        let entry = |name: String, client, pin: Pin| Trusted {
            name,
            client,
            key: pin.key,
            added_at_secs: pin.added_at_secs,
            origin: Origin::Placed,
            last_seen_secs: None,
            written: true,
        };
        let held = self.pending.list().into_iter();
        let held = held.filter(|(node, ..)| !pins.contains_key(node));
        let held = held.map(|(node, key, added_at_secs)| Trusted {
            origin: Origin::Tofu,
            last_seen_secs: Some(added_at_secs),
            written: false,
            ..entry(node.to_string(), false, Pin { key, added_at_secs })
        });
        let records = storage.records(&pins);
        let members = pins.iter().map(|(node, pin)| {
            let record = records.get(node);
            let seen = record.map(|record| record.last_seen_secs);
            Trusted {
                origin: record.map_or(Origin::Placed, |record| record.origin),
                last_seen_secs: seen.filter(|seen| *seen > 0),
                ..entry(node.to_string(), false, *pin)
            }
        });
        let clients = clients.into_iter();
        let clients = clients.map(|(name, pin)| entry(name, true, pin));
        let mut trusted: Vec<_> = held.chain(members).chain(clients).collect();
        trusted.sort_by(|a, b| (a.client, &a.name).cmp(&(b.client, &b.name)));
        Ok(Listing { trusted, skipped })
    }
}
