//! Opens the maps of the file before the application does.
//!
//! Such a map is *provisional*: it is announced, synced and persisted, but has no reader and not yet
//! its settings.

use std::collections::BTreeSet;
use std::sync::Arc;

use barrel_node::{MapConfig, Topic};

use super::incoming::{Incoming, page_sink};
use super::{DiskCopy, Opening};
use crate::driver::{Driver, Input};
use crate::persist::{DiskError, FILE, NO_DIRECTORY, Skipped, StoredMaps};
use crate::{Notification, Shared, WriteFailure};

/// The running load. Concurrent requests share it.
#[derive(Default)]
pub(super) struct Load {
    /// The ids of the requests. Bounded by the number of callers.
    requests: Vec<u64>,
    /// Maps that the application has deleted meanwhile, or keeps in memory only.
    skipped: BTreeSet<Topic>,
    /// Maps that were left to the requests which open them.
    loading: BTreeSet<Topic>,
}

impl Load {
    pub(super) fn skip(&mut self, map: Topic) {
        if !self.requests.is_empty() {
            self.skipped.insert(map);
        }
    }
}

impl Driver {
    pub(crate) fn is_provisional(&self, map: Topic) -> bool {
        let store = self.node.map(map);
        store.is_some_and(|store| store.config().is_provisional)
    }

    pub(super) fn load_stored(&mut self, shared: &Arc<Shared>, id: u64, skipped: Vec<Topic>) {
        let load = &mut self.persistence.stored;
        load.skipped.extend(skipped);
        load.requests.push(id);
        if load.requests.len() == 1 {
            self.node.begin_loading(self.now());
            self.read_stored(shared);
        }
    }

    fn read_stored(&mut self, shared: &Arc<Shared>) {
        let disk = match &self.persistence.disk {
            Ok(disk) => disk,
            Err(cause) if **cause == *NO_DIRECTORY => return self.finish_load(None),
            Err(cause) => return self.finish_load(Some(Arc::clone(cause))),
        };
        let load = &mut self.persistence.stored;
        load.loading = self.persistence.loading.keys().copied().collect();
        let open = self.node.maps().map(|(map, _)| map);
        let read = open.filter(|map| !self.node.is_map_unread(*map));
        let skipped = Skipped {
            always: read.chain(load.skipped.iter().copied()).collect(),
            loading: load.loading.clone(),
        };
        let (inputs, started_at) = (shared.inputs.clone(), self.started_at());
        let sink = page_sink(shared, MapConfig::provisional());
        disk.load_all(skipped, sink, move |stored| {
            // Sending fails only if the node has stopped.
            let _ = inputs.send(Input::Stored(started_at, stored));
        });
    }

    pub(crate) fn on_stored(&mut self, shared: &Arc<Shared>, stored: StoredMaps) {
        let mut error = stored.error;
        let copy = if stored.is_writable {
            DiskCopy::Current
        } else {
            DiskCopy::Unknown
        };
        let mut incoming = std::mem::take(&mut self.persistence.incoming);
        for map in stored.maps {
            if !self.persistence.stored.skipped.contains(&map)
                && !self.open_stored(map, &mut incoming, copy)
            {
                error = Some(DiskError::Corrupt(FILE.into(), "invalid records".into()));
            }
        }
        // The requests that open these maps may have failed, or have set their rows aside.
        if error.is_none() && !self.persistence.stored.loading.is_empty() {
            return self.read_stored(shared);
        }
        self.finish_load(error.map(|error| error.to_string().into()));
    }

    /// Returns `false` if the rows are invalid. They stay in the file until the application opens the map.
    fn open_stored(&mut self, map: Topic, incoming: &mut Incoming, copy: DiskCopy) -> bool {
        let now = self.now();
        if self.node.is_map_unread(map) {
            let rows = incoming.rows.remove(&map).unwrap_or_default();
            // The map is merged again, and written, when the disk works.
            let is_valid = self.node.merge_map(now, map, rows).is_ok();
            self.process_outputs();
            self.events.push(Notification::MapRead(map));
            return is_valid;
        }
        if self.node.map(map).is_none()
            && let Some(loader) = incoming.loaders.remove(&map)
        {
            if self.node.open_loaded_map(now, map, loader).is_err() {
                return false;
            }
            self.persistence.persistent.insert(map, copy);
            self.process_outputs();
        }
        true
    }

    fn finish_load(&mut self, error: Option<Arc<str>>) {
        let are_announced = self.node.finish_loading(self.now());
        let result = match error {
            _ if !are_announced => Err(WriteFailure::Busy),
            Some(cause) => Err(WriteFailure::Disk(cause)),
            None => Ok(()),
        };
        self.process_outputs();
        for id in std::mem::take(&mut self.persistence.stored).requests {
            self.reply(id, result.clone());
        }
    }

    /// Handles the application's request to open a provisional map.
    pub(super) fn open_provisional(&mut self, opening: Opening) {
        let (map, now) = (opening.map, self.now());
        self.process_outputs();
        if opening.config.persist {
            self.persistence.loading.remove(&map);
            self.node.configure_map(now, map, opening.config);
            self.process_outputs();
            self.reply(opening.id, Ok(()));
        } else {
            // Without `persist` a map neither shows nor changes what the file has.
            self.node.close_map(now, map);
            self.persistence.persistent.remove(&map);
            self.reply_awaiting_read(map, &Ok(()));
            self.open(opening, None);
        }
    }
}
