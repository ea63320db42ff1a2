// SPDX-License-Identifier: Apache-2.0

//! The replicas of each map, as their announcements in the registry describe them.

use std::collections::BTreeMap;

use barrel_ormap::{Hlc, Pair, RemovalCause};

use crate::NodeId;
use crate::event::Event;
use crate::registry_keys::RESERVED;
use crate::topic::Topic;

/// The most sources of one map. One that is lost is enough to show that entries are missing.
const MAX_SOURCES: usize = 8;

/// The bytes of a source in an announcement: its id and its incarnation.
const SOURCE_BYTES: usize = 24;

/// The nodes that replicate each map. Bounded by the registry, which has an entry for each pair.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replicas {
    /// Each with the stamp and the content of its announcement.
    by_map: BTreeMap<Topic, BTreeMap<NodeId, (Hlc, Pair)>>,
}

/// The meaning of a registry change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RegistryChange {
    /// It concerns services.
    Service,
    /// A node has announced that it replicates a map.
    NewReplica { map: Topic, replica: NodeId },
    /// The announcement of a replica is gone.
    LostReplica {
        map: Topic,
        replica: NodeId,
        cause: RemovalCause,
    },
    /// It concerns a reserved key and needs no further action.
    Nothing,
}

impl Replicas {
    /// Classifies a registry event, and updates the replicas if it concerns a map.
    pub(crate) fn on_event(&mut self, event: &Event, stamp: Hlc) -> RegistryChange {
        match event {
            Event::ServiceUp { origin, pair } => self.update(*origin, pair, Ok(stamp)),
            Event::ServiceDown { origin, pair, gone } => self.update(*origin, pair, Err(*gone)),
            Event::ServicesReset => {
                *self = Self::default();
                RegistryChange::Service
            }
            _ => RegistryChange::Service,
        }
    }

    fn update(
        &mut self,
        origin: NodeId,
        pair: &Pair,
        opened_at: Result<Hlc, RemovalCause>,
    ) -> RegistryChange {
        let Some((&RESERVED, name)) = pair.key().split_first() else {
            return RegistryChange::Service;
        };
        let Ok(name) = name.try_into() else {
            return RegistryChange::Nothing;
        };
        let map = Topic(u64::from_be_bytes(name));
        let replicas = self.by_map.entry(map).or_default();
        match opened_at {
            Ok(stamp) => match replicas.insert(origin, (stamp, pair.clone())) {
                None => RegistryChange::NewReplica {
                    map,
                    replica: origin,
                },
                Some(_) => RegistryChange::Nothing,
            },
            Err(cause) => {
                replicas.remove(&origin);
                if replicas.is_empty() {
                    self.by_map.remove(&map);
                }
                RegistryChange::LostReplica {
                    map,
                    replica: origin,
                    cause,
                }
            }
        }
    }

    /// The replicas of a map, ordered by id.
    pub(crate) fn of(&self, map: Topic) -> impl Iterator<Item = NodeId> {
        self.by_map
            .get(&map)
            .into_iter()
            .flat_map(BTreeMap::keys)
            .copied()
    }

    pub(crate) fn contains(&self, map: Topic, node: NodeId) -> bool {
        self.opened_at(map, node).is_some()
    }

    pub(crate) fn opened_at(&self, map: Topic, node: NodeId) -> Option<Hlc> {
        Some(self.by_map.get(&map)?.get(&node)?.0)
    }

    /// The value of a node's announcement.
    pub(crate) fn announced(&self, map: Topic, node: NodeId) -> Option<&[u8]> {
        Some(self.by_map.get(&map)?.get(&node)?.1.value())
    }

    pub(crate) fn sources(&self, map: Topic, node: NodeId) -> Sources {
        self.announced(map, node)
            .map_or_else(Sources::default, Sources::decode)
    }

    /// Whether a node has a replica that is not blank.
    pub(crate) fn is_keeper(&self, map: Topic, node: NodeId) -> bool {
        self.announced(map, node)
            .is_some_and(|value| !announces_blank(value))
    }
}

/// The announcement of a blank replica has one byte after its sources.
pub(crate) fn announces_blank(value: &[u8]) -> bool {
    value.len() % SOURCE_BYTES == 1
}

/// The sources of one map (`sync/sources.rs`), each with the incarnation that had the entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sources(pub(crate) BTreeMap<NodeId, u64>);

impl Sources {
    pub(crate) fn decode(announcement: &[u8]) -> Self {
        let decode_one = |bytes: &[u8]| {
            let (id, incarnation) = bytes.split_first_chunk()?;
            Some((
                NodeId(*id),
                u64::from_be_bytes(incarnation.try_into().ok()?),
            ))
        };
        let all = announcement.chunks(SOURCE_BYTES).take(MAX_SOURCES);
        Self(all.filter_map(decode_one).collect())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (id, incarnation) in &self.0 {
            bytes.extend(id.0);
            bytes.extend(incarnation.to_be_bytes());
        }
        bytes
    }

    pub(crate) fn insert(&mut self, source: NodeId, incarnation: u64) {
        if self.0.len() < MAX_SOURCES {
            self.0.entry(source).or_insert(incarnation);
        }
    }
}
