// SPDX-License-Identifier: Apache-2.0

//! Replicated maps: opening, writing and persisting them, and tracking their replicas.
//!
//! Only nodes that have opened a map replicate it. Each replica announces itself in the registry
//! under a reserved key. So every node knows its sync partners for a map.

use std::collections::BTreeMap;
use std::time::Duration;

use barrel_members::Claim;
use barrel_ormap::LwwMap;
use barrel_ormap::hlc::Clock;
use barrel_ormap::map::{self, Edit, PutError};
use bytes::Bytes;

use super::Node;
use super::map_loader::{CorruptMap, MapLoader};
use crate::event::{Event, Output, Table, Write};
use crate::registry_keys::replica_key;
use crate::stores::WriteError;
use crate::sync::limit::find_limit;
use crate::topic::Topic;
use crate::{NodeId, Now, wire};

/// How long an opened map waits for its first sync. A restarted node should recover its earlier
/// writes before it acknowledges new ones. An estimate: a dial and a few round trips.
const SYNC_WAIT: Duration = Duration::from_secs(2);

impl Node {
    /// Opens a map. `persisted` holds the rows that [`Output::Persist`] wrote to its table, if
    /// any. No event reports them. Does nothing if the map is open.
    ///
    /// # Errors
    /// If the rows are invalid. The map was not opened.
    pub fn open_map(
        &mut self,
        now: Now,
        map: Topic,
        config: map::Config,
        persisted: impl IntoIterator<Item = (Bytes, Bytes)>,
    ) -> Result<(), CorruptMap> {
        let mut rows: Vec<_> = persisted.into_iter().collect();
        if rows.is_empty() {
            self.open_empty_map(now, map, config);
            return Ok(());
        }
        rows.sort_by_key(|(key, _)| wire::is_entry_key(key));
        let mut loader = MapLoader::new(now, self.id(), config);
        loader.add(rows);
        self.open_loaded_map(now, map, loader)
    }

    /// Like [`Node::open_map`], for a table without rows.
    pub fn open_empty_map(&mut self, now: Now, map: Topic, config: map::Config) {
        if self.stores.maps.contains_key(&map) {
            return;
        }
        if config.awaits_keepers {
            self.stores.blank.insert(map, BTreeMap::new());
        }
        let closed = self.stores.closed.get(&map).copied();
        let (inc, written) = closed.unwrap_or((self.members.incarnation(), 0));
        self.add_store(now, map, LwwMap::reopen(self.id(), inc, written, config));
    }

    /// Like [`Node::open_map`], for a table whose rows are all in `loader`.
    ///
    /// # Errors
    /// If the rows are invalid. The map was not opened.
    pub fn open_loaded_map(
        &mut self,
        now: Now,
        map: Topic,
        loader: MapLoader,
    ) -> Result<(), CorruptMap> {
        if !self.stores.maps.contains_key(&map) {
            let store = loader.finish(self.members.incarnation())?;
            self.add_store(now, map, store);
        }
        Ok(())
    }

    fn add_store(&mut self, now: Now, map: Topic, mut store: LwwMap) {
        debug_assert!(map.is_map());
        store.start_log(self.members.incarnation());
        self.stores.closed.remove(&map);
        self.stores.unsynced.insert(map);
        self.start_replica(now, map, store);
    }

    /// Gives a map that was opened with [`map::Config::provisional`] its settings, which must have
    /// `persist`. [`Event::MapReady`] follows as after [`Node::open_map`].
    pub fn configure_map(&mut self, now: Now, map: Topic, config: map::Config) {
        if let Some(mut store) = self.stores.maps.remove(&map) {
            store.configure(config);
            self.start_replica(now, map, store);
        }
    }

    fn start_replica(&mut self, now: Now, map: Topic, mut store: LwwMap) {
        let me = self.id();
        let members = self.members.iter().map(|(member, _)| member);
        let is_shown = |id: &NodeId| self.members.is_up(*id) && !self.older.is_member(*id);
        store.show_at_start(members.filter(is_shown));
        self.stores.maps.insert(map, store);
        self.stores.opening.insert(map, now.mono + SYNC_WAIT);
        self.announce_map(now, map);
        self.pump(now);
        let others: Vec<NodeId> = self
            .stores
            .replicas
            .of(map)
            .filter(|replica| *replica != me)
            .collect();
        for peer in &others {
            self.stores.follow_presence(*peer);
            self.with_syncs(now, |syncs, cx| syncs.track_replica(cx, map, *peer));
            self.start_sync(now, *peer, map);
        }
        // There is no other replica, and no first sync is pending that could reveal one.
        if others.is_empty()
            && (self.syncs.is_initial_sync_done() || !self.joined && self.contacts.is_empty())
        {
            self.mark_map_ready(map);
        }
        self.pump(now);
    }

    /// Announces that this node may have further maps, until [`Node::finish_loading`].
    pub fn begin_loading(&mut self, now: Now) {
        self.announce_map(now, Topic::loading());
    }

    /// Withdraws the announcement of [`Node::begin_loading`]. Returns `false`, and must be called
    /// again, while the registry has no room to announce all open maps.
    pub fn finish_loading(&mut self, now: Now) -> bool {
        let maps: Vec<Topic> = self.stores.maps.keys().copied().collect();
        let are_announced = maps.into_iter().all(|map| self.announce_map(now, map));
        if are_announced {
            self.stores.registry.remove(&replica_key(Topic::loading()));
            self.pump(now);
        }
        are_announced
    }

    /// Announces that this node replicates an open map. Returns `false` while the registry has no
    /// room for that, and must then be called again.
    pub fn announce_map(&mut self, now: Now, map: Topic) -> bool {
        let is_presence = self
            .map(map)
            .is_some_and(|store| store.config().is_presence());
        let first = self.stores.first_incarnation.to_be_bytes();
        if is_presence && !self.announce(now, map.presence(), &first) {
            return false;
        }
        self.announce(now, map, &self.stores.announcement(map, &[]))
    }

    fn announce(&mut self, now: Now, map: Topic, value: &[u8]) -> bool {
        let key = replica_key(map);
        if self.stores.registry.own_value(&key).is_some() {
            return true;
        }
        let stamp = self.clock.now(now.wall_ms);
        let is_announced = self.room().has_room_for(&key, value)
            && self.stores.registry.insert(&key, value, stamp).is_ok();
        self.pump(now);
        is_announced
    }

    /// Changes the value of this node's announcement, and keeps its stamp.
    pub(super) fn announce_sources(&mut self, map: Topic, sources: &[u8]) {
        let key = replica_key(map);
        let value = self.stores.announcement(map, sources);
        if let Some(stamp) = self.stores.replicas.opened_at(map, self.id())
            && self.stores.registry.own_value(&key) != Some(&value)
            && self.room().has_room_for(&key, &value)
        {
            // If the registry is full, the next request of the first sync tries again.
            let _ = self.stores.registry.insert(&key, &value, stamp);
        }
    }

    /// Emits [`Event::MapReady`] if the map was waiting for its first sync.
    pub(super) fn mark_map_ready(&mut self, map: Topic) {
        if self.stores.opening.remove(&map).is_some() {
            self.emit(Event::MapReady(map));
        }
    }

    /// Marks maps as ready whose first sync has not finished within [`SYNC_WAIT`].
    pub(super) fn expire_opening_maps(&mut self, now: Now) {
        let late = self
            .stores
            .opening
            .iter()
            .filter(|(_, until)| **until <= now.mono);
        for map in late.map(|(map, _)| *map).collect::<Vec<_>>() {
            self.mark_map_ready(map);
        }
    }

    /// Closes a map. Its entries stay on the other replicas.
    pub fn close_map(&mut self, now: Now, map: Topic) {
        self.copies.drop_map(map);
        self.pump_copies(now);
        self.syncs.drop_map(map);
        self.stores.unread.remove(&map);
        self.stores.blank.remove(&map);
        if let Some(store) = self.stores.maps.remove(&map) {
            let written = (store.me().inc, store.written());
            self.stores.closed.insert(map, written);
            self.stores.registry.remove(&replica_key(map));
            self.stores.registry.remove(&replica_key(map.presence()));
            self.stores.opening.remove(&map);
            self.stores.unsynced.remove(&map);
        }
        self.pump(now);
    }

    /// Writes a value. It supersedes all values of the key that this node knows.
    ///
    /// # Errors
    /// See [`WriteError`]. Nothing has changed.
    pub fn map_put(
        &mut self,
        now: Now,
        map: Topic,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), WriteError> {
        self.write_map(now, map, |store, clock| store.put(now, clock, key, value))
    }

    /// Applies writes that the application already shows, each at the time when it was made. No event
    /// reports them, and those of a closed map are dropped. See [`LwwMap::apply_edit`].
    pub fn apply_edits(&mut self, now: Now, edits: impl IntoIterator<Item = (Now, Topic, Edit)>) {
        for (made_at, map, edit) in edits {
            if let Some(store) = self.stores.maps.get_mut(&map) {
                store.apply_edit(made_at, &mut self.clock, edit);
            }
        }
        self.pump(now);
    }

    /// Restores a value that a reader has kept from before the gossip node restarted. Any other
    /// write of the key supersedes it. With `alone`, nothing is written once the map has data
    /// from other writers: a key that they lack counts as removed.
    ///
    /// # Errors
    /// See [`WriteError`]. Nothing has changed.
    pub fn map_recall(
        &mut self,
        now: Now,
        map: Topic,
        key: &[u8],
        value: &[u8],
        alone: bool,
    ) -> Result<(), WriteError> {
        let me = self.id();
        self.write_map(now, map, |store, clock| {
            if alone && store.writers().any(|writer| writer != me) {
                return Ok(());
            }
            store.recall(now, clock, key, value)
        })
    }

    fn write_map(
        &mut self,
        now: Now,
        map: Topic,
        write: impl FnOnce(&mut LwwMap, &mut Clock) -> Result<(), PutError>,
    ) -> Result<(), WriteError> {
        let store = self
            .stores
            .maps
            .get_mut(&map)
            .ok_or(WriteError::NoSuchMap)?;
        write(store, &mut self.clock).map_err(|error| match error {
            PutError::Empty => WriteError::Reserved,
            PutError::TooLarge => WriteError::TooLarge,
            PutError::Full => WriteError::Full,
        })?;
        self.pump(now);
        Ok(())
    }

    /// Removes a key. Returns whether it had a value.
    ///
    /// # Errors
    /// If the map is not open, or is unread and has too many pending removals.
    pub fn map_remove(&mut self, now: Now, map: Topic, key: &[u8]) -> Result<bool, WriteError> {
        let store = self
            .stores
            .maps
            .get_mut(&map)
            .ok_or(WriteError::NoSuchMap)?;
        let had = store.remove(now, &mut self.clock, key);
        if !had {
            self.note_removed(map, key)?;
        }
        self.pump(now);
        Ok(had)
    }

    /// Removes one value of a key, and no later write. See [`LwwMap::remove_exact`].
    ///
    /// # Errors
    /// If the map is not open.
    pub fn map_remove_exact(
        &mut self,
        now: Now,
        map: Topic,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), WriteError> {
        let store = self.stores.maps.get_mut(&map);
        let store = store.ok_or(WriteError::NoSuchMap)?;
        store.remove_exact(now, &self.clock, key, value);
        self.pump(now);
        Ok(())
    }

    /// Hides a remote value that the application's validator has refused. The value is still
    /// stored and replicated.
    pub fn map_reject(&mut self, now: Now, map: Topic, key: &[u8], value: &[u8]) {
        if let Some(store) = self.stores.maps.get_mut(&map) {
            store.reject(key, value);
        }
        self.pump(now);
    }

    /// Stops reporting the damaged entries of all maps, and returns their number.
    pub fn give_up_damaged(&mut self, now: Now) -> usize {
        let stores = self.stores.maps.values_mut();
        let count = stores.map(LwwMap::give_up_damaged).sum();
        self.pump(now);
        count
    }

    /// Stops holding removals for a member whose incarnation has ended, if it has left or was
    /// forgotten. A restart and the expiry of a record make no such claim.
    pub(super) fn release_removals(&mut self, now: Now, member: NodeId, incarnation: u64) {
        let is_leave = |claim: Claim<NodeId>| {
            claim.member == member && claim.is_leave() && claim.incarnation >= incarnation
        };
        if !self.stores.maps.is_empty() && self.members.exceptions().any(is_leave) {
            for store in self.stores.maps.values_mut() {
                store.update_absences(|absences| absences.handle_departed(now, member));
            }
        }
    }

    /// Records that the application has dropped values of a map that stood for removals. The newest
    /// was written at `stamp_ms`. The return of a replica that may lack them is then reported.
    pub fn map_note_dropped(&mut self, now: Now, map: Topic, stamp_ms: u64) {
        if let Some(store) = self.stores.maps.get_mut(&map) {
            let age = Duration::from_millis(now.wall_ms.saturating_sub(stamp_ms));
            let arrival = now.mono.saturating_sub(age);
            store.update_absences(|absences| absences.handle_dropped(arrival, stamp_ms));
        }
    }

    /// Returns an open map.
    #[must_use]
    pub fn map(&self, map: Topic) -> Option<&LwwMap> {
        self.stores.maps.get(&map)
    }

    /// The limit because of which this node lacks operations of a map, if there is one.
    #[must_use]
    pub fn map_limit(&self, now: Now, map: Topic) -> Option<map::Limit> {
        find_limit(now, self.map(map)?, &self.clock, &self.links)
    }

    /// All open maps.
    pub fn maps(&self) -> impl Iterator<Item = (Topic, &LwwMap)> {
        self.stores.maps.iter().map(|(topic, map)| (*topic, map))
    }

    /// Whether the map is open and [`Event::MapReady`] has been emitted.
    #[must_use]
    pub fn is_map_ready(&self, map: Topic) -> bool {
        self.stores.maps.contains_key(&map) && !self.stores.opening.contains_key(&map)
    }

    /// The nodes that are known to replicate a map.
    pub fn replicas(&self, map: Topic) -> impl Iterator<Item = NodeId> {
        self.stores.replicas.of(map)
    }

    /// Emits the pending changes of the persistent state as one [`Output::Persist`].
    pub(super) fn emit_persist_batch(&mut self) {
        let mut batch = std::mem::take(&mut self.unsaved);
        for (topic, map) in &mut self.stores.maps {
            while let Some((id, record)) = map.poll_record() {
                let (key, value) = wire::encode_persisted(&id, record.as_ref());
                batch.push(Write {
                    table: Table::Map(*topic),
                    key,
                    value,
                });
            }
        }
        if let Some(floor) = self.clock.poll_floor() {
            batch.push(Write {
                table: Table::Node,
                key: Bytes::from_static(b"clock_floor_ms"),
                value: Some(Bytes::copy_from_slice(&floor.to_be_bytes())),
            });
        }
        if !batch.is_empty() {
            self.persist_token += 1;
            self.outputs.push_back(Output::Persist {
                token: self.persist_token,
                batch,
            });
        }
    }
}
