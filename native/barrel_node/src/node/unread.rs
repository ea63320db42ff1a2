// SPDX-License-Identifier: Apache-2.0

//! Maps whose persisted entries could not be read when they were opened.
//!
//! Such a map holds the entries of other replicas and new local writes. When the disk is readable
//! again, [`Node::merge_map`] merges the persisted entries. The same call updates a disk that has
//! missed writes.

use std::collections::{BTreeMap, BTreeSet};

use barrel_ormap::map;
use bytes::Bytes;

use super::Node;
use super::map_loader::CorruptMap;
use crate::event::{Table, Write};
use crate::stores::WriteError;
use crate::topic::Topic;
use crate::{NodeId, Now, wire};

/// The most removals of keys without a value that an unread map remembers.
const MAX_REMOVED: usize = 100_000;

impl Node {
    /// Opens a map whose persisted records cannot be read now. Until [`Node::merge_map`], removals
    /// of keys without a value are remembered too.
    pub fn open_unread_map(&mut self, now: Now, map: Topic, config: map::Config) {
        if self.map(map).is_none() {
            self.stores.unread.insert(map, BTreeSet::new());
            self.open_empty_map(now, map, config);
        }
    }

    /// Whether the map was opened without its records, and they have not been merged yet.
    #[must_use]
    pub fn is_map_unread(&self, map: Topic) -> bool {
        self.stores.unread.contains_key(&map)
    }

    /// Remembers the removal of a key without a value, if the map is unread.
    pub(super) fn note_removed(&mut self, map: Topic, key: &[u8]) -> Result<(), WriteError> {
        match self.stores.unread.get_mut(&map) {
            Some(removed) if removed.len() >= MAX_REMOVED => Err(WriteError::Full),
            Some(removed) => {
                removed.insert(key.into());
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Merges persisted records into an open map as if they came from another replica: the later
    /// value of each key wins, and removed keys stay removed. Returns the writes that bring the
    /// disk up to date, including all changes that were not persisted before.
    ///
    /// # Errors
    /// If the records are invalid or the map refuses them. The map stays open with its entries.
    pub fn merge_map(
        &mut self,
        now: Now,
        map: Topic,
        persisted: Vec<(Bytes, Bytes)>,
    ) -> Result<Vec<Write>, CorruptMap> {
        let removed = self.stores.unread.remove(&map).unwrap_or_default();
        let Some(store) = self.stores.maps.get_mut(&map) else {
            return Ok(Vec::new());
        };
        let records = persisted.iter();
        let records =
            records.map(|(key, value)| wire::decode_persisted(key.clone(), value.clone()));
        let records = records.collect::<Option<Vec<_>>>().ok_or(CorruptMap)?;
        if !records.is_empty() {
            let joined = store.rejoin(now, &mut self.clock, records, &removed);
            joined.map_err(|_| CorruptMap)?;
            self.stores.blank.remove(&map);
        }
        let batch = self.missing_records(map, persisted);
        self.pump(now);
        let me = self.id();
        let others: Vec<NodeId> = self
            .replicas(map)
            .filter(|replica| *replica != me)
            .collect();
        for peer in others {
            self.start_sync(now, peer, map);
        }
        self.pump(now);
        Ok(batch)
    }

    /// The writes that turn `persisted` into the current state of the map.
    fn missing_records(&mut self, map: Topic, persisted: Vec<(Bytes, Bytes)>) -> Vec<Write> {
        let Some(store) = self.stores.maps.get_mut(&map) else {
            return Vec::new();
        };
        // The snapshot includes the pending changes.
        while store.poll_record().is_some() {}
        let write = |key, value| Write {
            table: Table::Map(map),
            key,
            value,
        };
        let mut left: BTreeMap<Bytes, Bytes> = persisted.into_iter().collect();
        let mut batch = Vec::new();
        for (id, record) in store.snapshot() {
            let (key, value) = wire::encode_persisted(&id, Some(&record));
            if left.remove(&key) != value {
                batch.push(write(key, value));
            }
        }
        batch.extend(left.into_keys().map(|key| write(key, None)));
        batch
    }
}
