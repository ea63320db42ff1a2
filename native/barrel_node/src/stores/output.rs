// SPDX-License-Identifier: Apache-2.0

//! Turns the changes of the stores into events, and into inputs for the other parts.

use barrel_ormap::{Hlc, LwwMap, Pair, RemovalCause};

use super::Stores;
use super::replicas::RegistryChange;
use crate::NodeId;
use crate::event::Event;
use crate::registry_keys::is_internal;
use crate::topic::Topic;

/// A change of a store.
#[derive(Clone, Debug)]
pub(crate) enum StoreOutput {
    /// A service, an internal entry or a map entry has changed.
    Event(Event),
    /// The directory has a new record.
    Record(Pair),
    /// A peer has operations under this node's key, of this incarnation, that this node lacks.
    Clash(u64),
    /// A node has announced that it replicates a map.
    NewReplica { map: Topic, replica: NodeId },
    /// The announcement of a replica is gone.
    LostReplica {
        map: Topic,
        replica: NodeId,
        cause: RemovalCause,
    },
}

impl Stores {
    /// The next change: first of the directory, then of the registry, then of the maps.
    pub(crate) fn poll_output(&mut self) -> Option<StoreOutput> {
        let output = self
            .poll_directory()
            .or_else(|| self.poll_registry())
            .or_else(|| self.poll_maps());
        self.may_be_reused |= matches!(output, Some(StoreOutput::Clash(_)));
        output
    }

    fn poll_directory(&mut self) -> Option<StoreOutput> {
        let directory = self.directory.as_mut()?;
        if let Some(theirs) = directory.poll_clash() {
            return Some(StoreOutput::Clash(theirs));
        }
        loop {
            match directory.poll_change()? {
                barrel_ormap::Change::Added { pair, .. }
                | barrel_ormap::Change::Replaced { pair, .. } => {
                    return Some(StoreOutput::Record(pair));
                }
                // Membership decides when a member is gone, not the store.
                barrel_ormap::Change::Removed { .. }
                | barrel_ormap::Change::Reset
                | barrel_ormap::Change::Complete => {}
            }
        }
    }

    fn poll_registry(&mut self) -> Option<StoreOutput> {
        if let Some(theirs) = self.registry.poll_clash() {
            return Some(StoreOutput::Clash(theirs));
        }
        loop {
            let change = self.registry.poll_change()?;
            let stamp = match change {
                barrel_ormap::Change::Added { hlc, .. }
                | barrel_ormap::Change::Replaced { hlc, .. } => hlc,
                _ => Hlc::ZERO,
            };
            let event = match change {
                barrel_ormap::Change::Added { origin, pair, .. }
                | barrel_ormap::Change::Replaced { origin, pair, .. }
                    if is_internal(pair.key()) =>
                {
                    return Some(StoreOutput::Event(Event::EntryUp { origin, pair }));
                }
                barrel_ormap::Change::Removed { origin, pair, .. } if is_internal(pair.key()) => {
                    return Some(StoreOutput::Event(Event::EntryDown { origin, pair }));
                }
                barrel_ormap::Change::Added { origin, pair, .. }
                | barrel_ormap::Change::Replaced { origin, pair, .. } => {
                    Event::ServiceUp { origin, pair }
                }
                barrel_ormap::Change::Removed { origin, pair, gone } => {
                    Event::ServiceDown { origin, pair, gone }
                }
                barrel_ormap::Change::Reset => Event::ServicesReset,
                barrel_ormap::Change::Complete => Event::ServicesComplete,
            };
            let change = self.replicas.on_event(&event, stamp);
            if change != RegistryChange::Service
                && let Event::ServiceUp { origin, .. } = event
            {
                self.follow_presence(origin);
            }
            match change {
                RegistryChange::Service => return Some(StoreOutput::Event(event)),
                RegistryChange::NewReplica { map, replica } => {
                    return Some(StoreOutput::NewReplica { map, replica });
                }
                RegistryChange::LostReplica {
                    map,
                    replica,
                    cause,
                } => {
                    return Some(StoreOutput::LostReplica {
                        map,
                        replica,
                        cause,
                    });
                }
                RegistryChange::Nothing => {}
            }
        }
    }

    fn poll_maps(&mut self) -> Option<StoreOutput> {
        if let Some(theirs) = self.maps.values_mut().find_map(LwwMap::poll_clash) {
            return Some(StoreOutput::Clash(theirs));
        }
        self.maps.iter_mut().find_map(|(&map, store)| {
            Some(StoreOutput::Event(match store.poll_change() {
                Some(barrel_ormap::map::Change::Put(pair)) => Event::MapPut { map, pair },
                Some(barrel_ormap::map::Change::Removed { key }) => Event::MapRemoved { map, key },
                None => Event::MapDamage {
                    map,
                    keys: store.poll_damage()?,
                },
            }))
        })
    }
}
