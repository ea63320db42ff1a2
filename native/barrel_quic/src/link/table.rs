//! The rules that choose one link per peer. Does no I/O.
//!
//! Both ends apply the same rules to the same facts, so they choose the same link:
//!
//! * A restarted peer has a **newer incarnation**. Its link displaces the links of the older
//!   incarnation at once: they are dead, even if no close has arrived. An older one is refused.
//! * Both ends may dial **at the same time**. With equal incarnations, the link whose initiator has
//!   the smaller key, compared as bytes, wins. The loser is *drained*: it closes with its last
//!   stream. Until then the hub may use it for new streams, if the winner has none.
//! * A peer may dial **again** because it has dropped its first link. Of two links with the same
//!   initiator, the newer wins.
//!
//! Before these rules apply, the hub drains a silent link, and a relayed one if the new link is not.
//!
//! While a link lives, its name belongs to one key and its key to one name.
//!
//! These rules do not apply among clients. A client claims no name, and all shells of an operator
//! share one key.

use std::collections::BTreeMap;

use crate::identity::PublicKey;
use crate::identity::name::{NodeName, PeerName};
use crate::seam::{LinkId, Peer};

/// Most links of one peer at once. A tie needs two, a series of reconnects three or four. Beyond
/// the limit the oldest link is displaced.
pub const MAX_PER_PEER: usize = 8;

/// The result of admitting a link.
#[derive(Debug, PartialEq, Eq)]
pub struct Admission {
    /// The id of the new link.
    pub id: LinkId,
    /// Links of an older incarnation, or beyond [`MAX_PER_PEER`]. The caller must close them before
    /// it uses the new link.
    pub displaced: Vec<LinkId>,
    /// The loser of a tie, which may be the new link. The caller must drain it.
    pub loser: Option<LinkId>,
}

/// Why a link is not admitted. The table did not change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TableConflict {
    /// A newer incarnation of this peer has a link.
    Stale {
        /// The incarnation that is known.
        known: u64,
    },
    /// Another key has a link under this name.
    NameHeld {
        /// That key.
        by: PublicKey,
    },
    /// This key has a link under another name.
    KeyHeld {
        /// That name.
        by: PeerName,
    },
}

/// All live links of one endpoint.
#[derive(Debug)]
pub struct LinkTable {
    own_key: PublicKey,
    slots: Vec<Slot>,
    by_key: BTreeMap<PublicKey, Vec<LinkId>>,
    by_name: BTreeMap<NodeName, PublicKey>,
}

#[derive(Debug, Default)]
struct Slot {
    generation: u32,
    entry: Option<Entry>,
}

#[derive(Debug)]
struct Entry {
    key: PublicKey,
    name: PeerName,
    incarnation: u64,
    dialled: bool,
    draining: bool,
}

impl LinkTable {
    /// An empty table of the node with this key.
    pub fn new(own_key: PublicKey) -> Self {
        Self {
            own_key,
            slots: Vec::new(),
            by_key: BTreeMap::new(),
            by_name: BTreeMap::new(),
        }
    }

    /// Inserts the link of an authenticated peer.
    ///
    /// # Errors
    /// The link must be closed; the table did not change.
    pub fn admit(&mut self, peer: &Peer) -> Result<Admission, TableConflict> {
        if let PeerName::Member(name) = &peer.name
            && let Some(holder) = self.by_name.get(name).filter(|holder| **holder != peer.key)
        {
            return Err(TableConflict::NameHeld { by: *holder });
        }
        let rivals = self.by_key.get(&peer.key).cloned().unwrap_or_default();
        let is_client = |name: &PeerName| matches!(name, PeerName::Client(_));
        if is_client(&peer.name)
            && rivals
                .iter()
                .filter_map(|id| self.entry(*id))
                .all(|rival| is_client(&rival.name))
        {
            let id = self.insert(peer);
            let too_many = (rivals.len() + 1).saturating_sub(MAX_PER_PEER);
            return Ok(Admission {
                id,
                displaced: rivals.into_iter().take(too_many).collect(),
                loser: None,
            });
        }
        for rival in rivals.iter().filter_map(|id| self.entry(*id)) {
            if rival.name != peer.name {
                return Err(TableConflict::KeyHeld {
                    by: rival.name.clone(),
                });
            }
            if rival.incarnation > peer.incarnation {
                return Err(TableConflict::Stale {
                    known: rival.incarnation,
                });
            }
        }
        let id = self.insert(peer);
        let (mut displaced, equal): (Vec<LinkId>, Vec<LinkId>) =
            rivals.into_iter().partition(|rival| {
                self.entry(*rival)
                    .is_some_and(|e| e.incarnation < peer.incarnation)
            });
        let too_many = (equal.len() + 1).saturating_sub(MAX_PER_PEER);
        let (used, draining): (Vec<LinkId>, Vec<LinkId>) = equal
            .into_iter()
            .partition(|rival| self.entry(*rival).is_some_and(|e| !e.draining));
        let excess = draining.into_iter().take(too_many);
        let rival = used.into_iter().next();
        let loser = rival.map(|rival| if self.wins_tie(id, rival) { rival } else { id });
        displaced.extend(excess);
        for id in displaced.iter().chain(&loser) {
            self.drain(*id);
        }
        Ok(Admission {
            id,
            displaced,
            loser,
        })
    }

    /// The link that new streams to this member use.
    pub fn preferred(&self, name: &NodeName) -> Option<LinkId> {
        let links = self.by_key.get(self.by_name.get(name)?)?;
        links
            .iter()
            .copied()
            .find(|id| self.entry(*id).is_some_and(|entry| !entry.draining))
    }

    /// Every link to the peer with this key, the oldest first.
    pub fn links_of(&self, key: &PublicKey) -> &[LinkId] {
        self.by_key.get(key).map_or(&[], Vec::as_slice)
    }

    /// The key that has a link under this name.
    pub fn holder(&self, name: &NodeName) -> Option<PublicKey> {
        self.by_name.get(name).copied()
    }

    /// Marks a link as draining, so that new streams do not use it.
    pub fn drain(&mut self, id: LinkId) {
        if let Some(entry) = self.slot_mut(id).and_then(|slot| slot.entry.as_mut()) {
            entry.draining = true;
        }
    }

    /// Removes a link that has ended.
    pub fn remove(&mut self, id: LinkId) {
        let Some(entry) = self.slot_mut(id).and_then(|slot| slot.entry.take()) else {
            return;
        };
        if let Some(links) = self.by_key.get_mut(&entry.key) {
            links.retain(|other| *other != id);
            if links.is_empty() {
                self.by_key.remove(&entry.key);
                if let PeerName::Member(name) = &entry.name {
                    self.by_name.remove(name);
                }
            }
        }
        self.check_invariants();
    }

    fn insert(&mut self, peer: &Peer) -> LinkId {
        let index = match self.slots.iter().position(|slot| slot.entry.is_none()) {
            Some(free) => free,
            None => {
                self.slots.push(Slot::default());
                self.slots.len() - 1
            }
        };
        let slot = &mut self.slots[index];
        slot.generation += 1;
        slot.entry = Some(Entry {
            key: peer.key,
            name: peer.name.clone(),
            incarnation: peer.incarnation,
            dialled: peer.dialled,
            draining: false,
        });
        let id = LinkId {
            index: index as u32,
            generation: slot.generation,
        };
        self.by_key.entry(peer.key).or_default().push(id);
        if let PeerName::Member(name) = &peer.name {
            self.by_name.insert(name.clone(), peer.key);
        }
        self.check_invariants();
        id
    }

    /// Whether `new` wins the tie against `old`, which has the same incarnation.
    fn wins_tie(&self, new: LinkId, old: LinkId) -> bool {
        let (Some(new), Some(old)) = (self.entry(new), self.entry(old)) else {
            return true;
        };
        if new.dialled == old.dialled {
            return true;
        }
        let initiator = if new.dialled { self.own_key } else { new.key };
        let other = if old.dialled { self.own_key } else { old.key };
        initiator < other
    }

    fn entry(&self, id: LinkId) -> Option<&Entry> {
        let slot = self.slots.get(id.index as usize)?;
        slot.entry
            .as_ref()
            .filter(|_| slot.generation == id.generation)
    }

    fn slot_mut(&mut self, id: LinkId) -> Option<&mut Slot> {
        self.slots
            .get_mut(id.index as usize)
            .filter(|slot| slot.generation == id.generation)
    }

    /// Checks the invariants, in debug builds only.
    fn check_invariants(&self) {
        if !cfg!(debug_assertions) {
            return;
        }
        for (key, links) in &self.by_key {
            assert!(!links.is_empty(), "a key without links is forgotten");
            for id in links {
                assert_eq!(self.entry(*id).map(|entry| entry.key), Some(*key));
            }
        }
        for (name, key) in &self.by_name {
            let links = self.by_key.get(key).expect("a name is held by a live key");
            assert!(links.iter().all(|id| {
                self.entry(*id)
                    .is_some_and(|entry| entry.name == PeerName::Member(name.clone()))
            }));
        }
    }
}

#[cfg(test)]
mod tests;
