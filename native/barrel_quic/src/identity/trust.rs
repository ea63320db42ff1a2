//! Which key belongs to which name, and who may come in.
//!
//! The truth is on the disk, so that an operator can look, place and remove
//! keys with ordinary tools while the node runs:
//!
//! ```text
//! <dir>/trusted/<node>.pub        32 bytes: the key of a member
//! <dir>/trusted/clients/<any>.pub 32 bytes: the key of a client, by value
//! <dir>/trusted/.replaced         32 bytes each: keys that an operator has replaced
//! <dir>/trusted/.records          where keys come from, and when their nodes were seen
//! ```
//!
//! ```text
//! shelf     the pins on the disk or in memory, and room for new ones
//!   records   origin and last-seen date of each pin
//! held      keys of new names that are not written yet
//! refused   keys that were refused lately
//! ```
//!
//! A known member costs one file read. A first contact reads all pins once,
//! to find the key under another name: their number is bounded, and a peer
//! gets this far only after it has proven the cluster secret.
//!
//! The store judges keys that are already proven; it proves nothing itself.

mod held;
mod records;
mod refused;
mod shelf;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use parking_lot::{Mutex, RwLock};

use self::held::Held;
pub use self::held::{Hold, MAX_LEFT};
pub use self::records::Origin;
use self::refused::Refused;
pub use self::refused::{MAX_REFUSED, RefusedKey};
use self::shelf::{Bound, CLIENTS, Pin, Room, SUFFIX, Shelf, TRUSTED, now_secs};
use crate::identity::name::{NodeName, PeerName};
use crate::identity::voucher::Vouchers;
use crate::identity::{BadKey, PublicKey};
use crate::util::fsutil::FileFault;

/// How keys are believed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The first key seen under a name is pinned.
    Tofu,
    /// Only keys that the operator placed.
    Strict,
    /// The same, and those that placed keys vouch for.
    StrictVouched,
    /// Pins are not consulted.
    Off,
}

/// Why a peer may come in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Its key is pinned or placed.
    Known,
    /// Nobody had this name before: its key is to be pinned.
    FirstSeen,
    /// The mode asks for no pin: trust is off, or this is a client in `tofu`.
    Unchecked,
}

/// Why a peer may not come in.
#[derive(Debug)]
pub enum Distrust {
    /// Its name has another key.
    Changed {
        /// The key that its name has.
        pinned: PublicKey,
    },
    /// `strict`, and the operator placed no key for it.
    Unknown,
    /// Its key has another name.
    PinnedElsewhere(NodeName),
    /// First contact, and the store is full.
    TooManyPins {
        /// The limit that is reached.
        limit: usize,
    },
    /// The store cannot be read or written.
    Storage(FileFault),
}

/// Why a key was not written. Nothing was changed.
#[derive(Debug)]
pub enum PinError {
    /// The name has another key.
    KeyMismatch {
        /// The key that the name has.
        pinned: PublicKey,
    },
    /// The key has another name.
    PinnedElsewhere(NodeName),
    /// The store is full.
    TooManyPins {
        /// The limit that is reached.
        limit: usize,
    },
    /// The bytes are no public key.
    BadKey(BadKey),
    /// The bytes are the fingerprint of a key.
    Fingerprint {
        /// That key.
        of: PublicKey,
    },
    /// The store cannot be read or written.
    Storage(FileFault),
}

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
    /// Who stored it.
    pub origin: Origin,
    /// When its node was last seen, in seconds since the epoch.
    pub last_seen_secs: Option<u64>,
    /// `false`: it is in memory until its node has shown that it stays.
    pub written: bool,
}

/// A file that is no key of the store.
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
    /// Files that were passed over, by path.
    pub skipped: Vec<Skipped>,
}

/// How many keys of members a store has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counts {
    /// Pins.
    pub pins: usize,
    /// Keys that are held in memory.
    pub held: usize,
    /// The limit of pins.
    pub max_pins: usize,
}

/// How a peer was met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contact {
    /// This node dialled it.
    pub dialled: bool,
    /// Its key is on its disk, so that it keeps it after a restart.
    pub lasting: bool,
}

/// The keys of others.
#[derive(Debug)]
pub struct TrustStore {
    /// Guards the mode alone; read once for each judgement.
    mode: RwLock<Mode>,
    /// Guards the pins in memory, and on disk the order of look and write
    /// among the threads of this process. Other processes are kept out of a
    /// write by the directory lock.
    shelf: Mutex<Shelf>,
    /// The directory of the pins, unless they are in memory.
    trusted: Option<PathBuf>,
    held: Arc<Held>,
    /// Guards the list alone.
    refused: Mutex<Refused>,
    max_pins: AtomicUsize,
}

/// Guards the table of open stores: one per directory, so that a change of
/// mode reaches every user of it.
static OPEN: Mutex<BTreeMap<PathBuf, Weak<TrustStore>>> = Mutex::new(BTreeMap::new());

impl TrustStore {
    /// Opens the store of a key directory, or one in memory. The directory
    /// need not exist; it is made with the first pin of an operator, or with the key of this node.
    pub fn open(dir: Option<&Path>, mode: Mode, max_pins: usize) -> Result<Self, FileFault> {
        let dir = dir.map(absolute).transpose()?;
        let shelf = match &dir {
            None => Shelf::in_memory(),
            Some(dir) => Shelf::on_disk(dir)?,
        };
        Ok(Self {
            mode: RwLock::new(mode),
            shelf: Mutex::new(shelf),
            trusted: dir.map(|dir| dir.join(TRUSTED)),
            held: Arc::default(),
            refused: Mutex::default(),
            max_pins: AtomicUsize::new(max_pins),
        })
    }

    /// As [`TrustStore::open`], but one store for each directory however often
    /// it is opened. The newest `mode` and `max_pins` hold for all.
    pub fn shared(dir: Option<&Path>, mode: Mode, max_pins: usize) -> Result<Arc<Self>, FileFault> {
        let Some(dir) = dir else {
            return Ok(Arc::new(Self::open(None, mode, max_pins)?));
        };
        let dir = absolute(dir)?;
        let mut open = OPEN.lock();
        open.retain(|_, store| store.strong_count() > 0);
        if let Some(store) = open.get(&dir).and_then(Weak::upgrade) {
            store.set_mode(mode);
            store.max_pins.store(max_pins, Ordering::Relaxed);
            return Ok(store);
        }
        let store = Arc::new(Self::open(Some(&dir), mode, max_pins)?);
        open.insert(dir, Arc::downgrade(&store));
        Ok(store)
    }

    fn max_pins(&self) -> usize {
        self.max_pins.load(Ordering::Relaxed)
    }

    /// Changes the mode, for every judgement from now on.
    pub fn set_mode(&self, mode: Mode) {
        *self.mode.write() = mode;
    }

    /// The mode now.
    pub fn mode(&self) -> Mode {
        *self.mode.read()
    }

    /// Whether a peer with this proven name and key may come in. Changes
    /// nothing.
    pub fn judge(&self, name: &PeerName, key: &PublicKey) -> Result<Verdict, Distrust> {
        self.judge_on(&self.shelf.lock(), name, key)
    }

    /// Judges the peer of a new link, and gives its name to its key if this is a first contact: of two
    /// peers that come at once with one name and two keys, one gets in.
    ///
    /// Such a key is held in memory, unless this node has dialled the peer and both have their keys on
    /// the disk. While the link lives its task keeps the answer, and calls [`TrustStore::settle`] when
    /// it is time.
    pub fn meet(
        &self,
        name: &PeerName,
        key: &PublicKey,
        contact: Contact,
    ) -> Result<Option<Hold>, Distrust> {
        let mut shelf = self.shelf.lock();
        let verdict = self.judge_on(&shelf, name, key)?;
        let Some(node) = name.member() else {
            return Ok(None);
        };
        match verdict {
            Verdict::Unchecked => Ok(None),
            Verdict::Known => {
                // the disk may have room again
                if self.held.is_due(node)
                    && shelf.has_home()
                    && self.write(&mut shelf, node, key)?
                {
                    self.held.remove(node);
                }
                let hold = self.held.share(node, key, contact.lasting);
                if hold.is_none() {
                    shelf.saw(node);
                }
                Ok(hold)
            }
            Verdict::FirstSeen => {
                shelf.check_name(node)?;
                let sought = contact.dialled && contact.lasting;
                if sought && shelf.has_home() && self.write(&mut shelf, node, key)? {
                    return Ok(None);
                }
                let kind = (contact.lasting, sought);
                Ok(Some(self.held.add(node, key, now_secs(), kind)))
            }
        }
    }

    /// Pins the key of a first contact. `false`: the disk does not take it. A peer is not refused for
    /// that, its key is held in memory.
    fn write(&self, shelf: &mut Shelf, node: &NodeName, key: &PublicKey) -> Result<bool, Distrust> {
        match shelf.pin(node, key, self.bound(node), Origin::Tofu) {
            Ok(()) => Ok(true),
            Err(PinError::Storage(fault)) => {
                tracing::warn!(
                    peer = %node,
                    cause = %fault,
                    "the key of a new peer cannot be written: it is held in memory, and is not known after a restart"
                );
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Writes a key that is held. While this node has no key directory nothing is written and the
    /// answer is `false`: ask again.
    pub fn settle(&self, node: &NodeName, key: &PublicKey) -> Result<bool, PinError> {
        let mut shelf = self.shelf.lock();
        if self.held.find(node).is_none_or(|(held, _)| held != *key) {
            return Ok(true); // written, or removed by an operator
        }
        if !shelf.has_home() {
            self.held.set_due(node);
            return Ok(false);
        }
        if let Err(error) = shelf.pin(node, key, self.bound(node), Origin::Tofu) {
            self.held.set_due(node);
            return Err(error);
        }
        self.held.remove(node);
        Ok(true)
    }

    /// This node has a key directory now: writes what waited for it.
    pub fn settle_due(&self) -> Result<(), PinError> {
        let mut due = self.held.due().into_iter();
        due.try_for_each(|(node, key)| self.settle(&node, &key).map(drop))
    }

    /// The member record of a node has arrived, and its key is trusted: it has shown that it stays.
    pub(crate) fn confirm(&self, name: &PeerName, key: &PublicKey) {
        if let Some(node) = name.member().filter(|node| self.held.confirm(node, key)) {
            // it stays in memory, and the next record or link tries again
            let _ = self.settle(node, key);
        }
    }

    /// Remembers a key that was refused, for an operator who wants to accept it.
    pub fn note_refused(&self, name: &PeerName, key: &PublicKey) {
        self.refused.lock().note(name, key, now_secs());
    }

    /// Keys that were refused lately, the newest first.
    pub fn refused(&self) -> Vec<RefusedKey> {
        self.refused.lock().newest_first()
    }

    /// Whom the vouchers of a proven key make trusted: if the name has one of the keys that
    /// vouch for it, it has this one from now on. Under `strict` only where the operator
    /// wants that. [`TrustStore::meet`] judges afterwards.
    pub fn follow(
        &self,
        name: &PeerName,
        key: &PublicKey,
        vouchers: &Vouchers,
    ) -> Result<(), FileFault> {
        let (Some(node), Mode::Tofu | Mode::StrictVouched) = (name.member(), self.mode()) else {
            return Ok(());
        };
        let mut way = vouchers.predecessors(key, SystemTime::now());
        if way.is_empty() {
            return Ok(());
        }
        let mut shelf = self.shelf.lock();
        let Some(pin) = self.find(&shelf, node)?.filter(|pin| pin.key != *key) else {
            return Ok(());
        };
        let Some(known) = way.iter().position(|before| *before == pin.key) else {
            return Ok(());
        };
        // An operator who has put an earlier key back does not want the later ones.
        way.truncate(known);
        way.push(*key);
        let replaced = shelf.replaced()?;
        if way.iter().any(|later| replaced.contains(later)) {
            return Ok(());
        }
        let origin = match self.held.find(node) {
            Some(_) if !shelf.has_home() => {
                // nothing is written yet, so the new key comes as a first contact
                self.held.remove(node);
                return Ok(());
            }
            Some(_) => Origin::Tofu,
            None => shelf.origin(node, pin),
        };
        let _lock = shelf.lock_for_write()?;
        shelf.write(node, key, origin)?;
        self.held.remove(node);
        tracing::warn!(
            peer = %node,
            fingerprint = %key.fingerprint(),
            before = %pin.key.fingerprint(),
            "a node has a new key, for which its old one vouches"
        );
        Ok(())
    }

    /// Whether a link whose peer was admitted may stay, now that the store has changed. What
    /// cannot be read says nothing against it.
    pub fn still_trusts(&self, name: &PeerName, key: &PublicKey) -> bool {
        match self.judge(name, key) {
            Ok(Verdict::Known | Verdict::Unchecked) => true,
            Ok(Verdict::FirstSeen) => false,
            Err(Distrust::Storage(_)) => true,
            // Its name has no pin, or another one.
            Err(_) => false,
        }
    }

    /// Places a key under a name that has none; the same key again is fine.
    pub fn pin(&self, node: &NodeName, key: &PublicKey) -> Result<(), PinError> {
        self.check_no_fingerprint(key, None)?;
        let mut shelf = self.shelf.lock();
        if let Some((held, _)) = self.held.find(node).filter(|(held, _)| held != key) {
            return Err(PinError::KeyMismatch { pinned: held });
        }
        if let Some(other) = self.held.other_name(node, key) {
            return Err(PinError::PinnedElsewhere(other));
        }
        shelf.pin(node, key, self.bound(node), Origin::Placed)?;
        self.held.remove(node);
        Ok(())
    }

    /// Places a key under a name, whatever was there: for an operator. No voucher brings back
    /// what was there.
    pub fn replace(&self, node: &NodeName, key: &PublicKey) -> Result<(), PinError> {
        let mut shelf = self.shelf.lock();
        // A file that cannot be read as a key may be replaced, not counted.
        let before = self.find(&shelf, node);
        let known = before.as_ref().ok().copied().flatten().map(|pin| pin.key);
        self.check_no_fingerprint(key, known)?;
        key.check().map_err(PinError::BadKey)?;
        let _lock = shelf.lock_for_write()?;
        let others = shelf.pins()?.0.len() + self.held.linked(node);
        if matches!(before, Ok(None)) && others >= self.max_pins() {
            return Err(PinError::TooManyPins {
                limit: self.max_pins(),
            });
        }
        shelf.note_replaced(known.filter(|known| known != key), key)?;
        shelf.write(node, key, Origin::Placed)?;
        self.held.remove(node);
        Ok(())
    }

    /// A fingerprint looks like a key, and half of them would pass for one: its node would be
    /// refused from then on.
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

    /// The key of a name.
    pub fn lookup(&self, node: &NodeName) -> Result<Option<PublicKey>, FileFault> {
        // The shelf is locked while a pin is synced to the disk, and the gossip node must not wait for
        // that. A held key is written before it is released, so this order misses none.
        let held = self.held.find(node).map(|(key, _)| key);
        let pin = match &self.trusted {
            Some(trusted) => shelf::find_file(trusted, node)?,
            None => self.shelf.lock().find(node)?,
        };
        Ok(pin.map(|pin| pin.key).or(held))
    }

    /// Forgets the key of a name; one that has none is forgotten already.
    pub fn delete(&self, node: &NodeName) -> Result<(), FileFault> {
        let mut shelf = self.shelf.lock();
        self.held.remove(node);
        shelf.remove(node)
    }

    /// These nodes are here now. Writes that down, with all that were seen since the last time.
    pub fn saw(&self, nodes: &[NodeName]) -> Result<(), FileFault> {
        let mut shelf = self.shelf.lock();
        for node in nodes {
            shelf.saw(node);
        }
        shelf.save_records()
    }

    /// How many keys there are.
    pub fn counts(&self) -> Result<Counts, FileFault> {
        Ok(Counts {
            pins: self.shelf.lock().count()?,
            held: self.held.list().len(),
            max_pins: self.max_pins(),
        })
    }

    /// Everything in the store, and the files in it that are no keys.
    pub fn list(&self) -> Result<Listing, FileFault> {
        let shelf = self.shelf.lock();
        let (pins, mut skipped) = shelf.pins()?;
        let (clients, more) = shelf.clients()?;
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
        let held = self.held.list().into_iter();
        let held = held.filter(|(node, ..)| !pins.contains_key(node));
        let held = held.map(|(node, key, added_at_secs)| Trusted {
            origin: Origin::Tofu,
            last_seen_secs: Some(added_at_secs),
            written: false,
            ..entry(node.to_string(), false, Pin { key, added_at_secs })
        });
        let records = shelf.records(&pins);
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

    /// The key of a name, pinned or held.
    fn find(&self, shelf: &Shelf, node: &NodeName) -> Result<Option<Pin>, FileFault> {
        let held = || {
            let (key, added_at_secs) = self.held.find(node)?;
            Some(Pin { key, added_at_secs })
        };
        Ok(shelf.find(node)?.or_else(held))
    }

    /// The room in the store for a key of this name.
    fn bound(&self, node: &NodeName) -> Bound {
        Bound {
            max_pins: self.max_pins(),
            held: self.held.linked(node),
            replaces: self.mode() == Mode::Tofu,
        }
    }

    fn judge_on(
        &self,
        shelf: &Shelf,
        name: &PeerName,
        key: &PublicKey,
    ) -> Result<Verdict, Distrust> {
        match (self.mode(), name) {
            (Mode::Off, _) | (Mode::Tofu, PeerName::Client(_)) => Ok(Verdict::Unchecked),
            (Mode::Strict | Mode::StrictVouched, PeerName::Client(_)) => {
                let (clients, _) = shelf.clients()?;
                let placed = clients.values().any(|pin| pin.key == *key);
                if placed {
                    Ok(Verdict::Known)
                } else {
                    Err(Distrust::Unknown)
                }
            }
            (mode, PeerName::Member(node)) => match self.find(shelf, node)? {
                Some(pin) if pin.key == *key => Ok(Verdict::Known),
                Some(pin) => Err(Distrust::Changed { pinned: pin.key }),
                None if mode != Mode::Tofu => Err(Distrust::Unknown),
                None => {
                    if let Some(other) = self.held.other_name(node, key) {
                        return Err(Distrust::PinnedElsewhere(other));
                    }
                    match shelf.room_for(key, self.bound(node))? {
                        Room::Free | Room::InPlaceOf(..) => Ok(Verdict::FirstSeen),
                        Room::Full => Err(Distrust::TooManyPins {
                            limit: self.max_pins(),
                        }),
                        Room::Elsewhere(other) => Err(Distrust::PinnedElsewhere(other)),
                    }
                }
            },
        }
    }
}

/// The same directory has one name, wherever the process stands later.
fn absolute(dir: &Path) -> Result<PathBuf, FileFault> {
    std::path::absolute(dir).map_err(FileFault::io("look at", dir))
}

impl Mode {
    /// Its name in the configuration.
    pub fn code(self) -> &'static str {
        match self {
            Self::Tofu => "tofu",
            Self::Strict | Self::StrictVouched => "strict",
            Self::Off => "off",
        }
    }
}

impl Distrust {
    /// A short name for the BEAM.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Changed { .. } => "key_changed",
            Self::Unknown => "key_unknown",
            Self::PinnedElsewhere(_) => "key_of_another",
            Self::TooManyPins { .. } => "too_many_pins",
            Self::Storage(_) => "trust_storage",
        }
    }
}

impl fmt::Display for Distrust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Changed { pinned } => write!(f, "its name is pinned to another key ({pinned})"),
            Self::Unknown => write!(
                f,
                "trust is strict and its key is not placed; if it belongs here, put its node.pub into {TRUSTED}/ as \
                 <node>{SUFFIX}, for a client into {TRUSTED}/{CLIENTS}/"
            ),
            Self::PinnedElsewhere(other) => write!(
                f,
                "its key is pinned as that of {other}; if the node was renamed, delete that pin, else give each node \
                 a key directory of its own"
            ),
            Self::TooManyPins { limit } => write!(
                f,
                "{limit} keys are pinned, as many as max_pins allows; remove those of nodes that are gone with \
                 barrel_p2p trust prune, or raise max_pins"
            ),
            Self::Storage(fault) => write!(f, "the trust store fails: {fault}"),
        }
    }
}

impl std::error::Error for Distrust {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Storage(fault) => Some(fault),
            _ => None,
        }
    }
}

impl From<FileFault> for Distrust {
    fn from(fault: FileFault) -> Self {
        Self::Storage(fault)
    }
}

impl From<PinError> for Distrust {
    fn from(error: PinError) -> Self {
        match error {
            PinError::KeyMismatch { pinned } => Self::Changed { pinned },
            PinError::PinnedElsewhere(other) => Self::PinnedElsewhere(other),
            PinError::TooManyPins { limit } => Self::TooManyPins { limit },
            PinError::BadKey(_) | PinError::Fingerprint { .. } => Self::Unknown,
            PinError::Storage(fault) => Self::Storage(fault),
        }
    }
}

impl PinError {
    /// A short name for the BEAM.
    pub fn code(&self) -> &'static str {
        match self {
            Self::KeyMismatch { .. } => "key_mismatch",
            Self::PinnedElsewhere(_) => "key_of_another",
            Self::TooManyPins { .. } => "too_many_pins",
            Self::BadKey(_) => "bad_key",
            Self::Fingerprint { .. } => "is_fingerprint",
            Self::Storage(fault) => fault.code(),
        }
    }
}

impl fmt::Display for PinError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::KeyMismatch { pinned } => {
                write!(
                    f,
                    "the name has another key ({pinned}); delete that one first if the change is wanted"
                )
            }
            Self::PinnedElsewhere(other) => {
                write!(
                    f,
                    "the key is that of {other}; delete that pin first if the node was renamed"
                )
            }
            Self::TooManyPins { limit } => {
                write!(
                    f,
                    "{limit} keys are pinned, as many as max_pins allows; delete some or raise max_pins"
                )
            }
            Self::BadKey(bad) => write!(f, "{bad}; give the content of the node's node.pub"),
            Self::Fingerprint { of } => write!(
                f,
                "this is the fingerprint of a key and not the key, which is {}",
                of.hex()
            ),
            Self::Storage(fault) => fault.fmt(f),
        }
    }
}

impl std::error::Error for PinError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Storage(fault) => Some(fault),
            _ => None,
        }
    }
}

impl From<FileFault> for PinError {
    fn from(fault: FileFault) -> Self {
        Self::Storage(fault)
    }
}

#[cfg(test)]
mod tests;
